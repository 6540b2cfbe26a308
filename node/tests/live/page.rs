//! Tests the admin port's web page in a real browser: light and dark, on a desktop and a phone, with few shards and a
//! thousand, and with a conflict that the operator resolves there.

use crate::browser::Browser;
use crate::failover::conflicts::{name_of, other_node};
use crate::polling::{Polling, pause};
use crate::subscribing::Subscribing;
use crate::{cluster, run_cli, serving};
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use tokio::time::sleep;
use understudy_client::tls::{Files, Tls};
use understudy_client::{Client, DeclineCause};
use understudy_devcluster::local_cluster::{LocalCluster, Shape, http_get};
use understudy_proto::v1::namespace_policy::Mode;

const TIMEOUT: Duration = Duration::from_secs(60);
/// A key that would run as a script if the page did not escape it.
const KEY: &str = "<img src=x onerror=\"document.title='run'\">&";

/// A script that finds text with too little contrast (WCAG 2 AA for small text), and form fields without a label.
const HARD_TO_READ: &str = "(() => {
  const light = (color) => { const [r, g, b] = color.map((part) => { part /= 255; return part <= 0.04045 ? part / 12.92 : ((part + 0.055) / 1.055) ** 2.4; });
    return 0.2126 * r + 0.7152 * g + 0.0722 * b; };
  const parts = (color) => color.match(/[0-9.]+/g).map(Number);
  const behind = (element) => { for (; element; element = element.parentElement) {
      const color = parts(getComputedStyle(element).backgroundColor); if (color.length < 4 || color[3] > 0) return color.slice(0, 3); }
    return [255, 255, 255]; };
  const faint = [...document.querySelectorAll('body *')].filter((element) => {
    const own = [...element.childNodes].some((node) => node.nodeType === 3 && node.data.trim());
    if (!own || !element.getClientRects().length || element.closest('svg, script, [disabled]')) return false;
    const [a, b] = [light(parts(getComputedStyle(element).color).slice(0, 3)), light(behind(element))].sort((a, b) => b - a);
    return (a + 0.05) / (b + 0.05) < 4.5; });
  const unnamed = [...document.querySelectorAll('input:not([type=hidden]), select')].filter((field) => !field.labels.length);
  return [...faint, ...unnamed].map((element) => element.outerHTML.slice(0, 200)); })()";

struct Site {
    address: String,
    browser: Browser,
}

impl Site {
    async fn of(cluster: &LocalCluster, member: &str) -> Site {
        let port = cluster.member(member).unwrap().ports.admin;
        Site {
            address: format!("http://127.0.0.1:{port}"),
            browser: Browser::start().await,
        }
    }

    async fn open(&self, path: &str) {
        let path = path.trim_start_matches('/');
        self.browser.open(&format!("{}/{path}", self.address)).await;
    }

    /// Checks a page in both colour schemes and both widths.
    async fn check_rendering(&self, path: &str, name: &str) {
        for (colour, dark) in [("light", false), ("dark", true)] {
            self.browser.set_dark(dark).await;
            for (device, width) in [("screen", 1_280), ("telephone", 375)] {
                self.browser.set_width(width).await;
                self.open(path).await;
                self.browser
                    .screenshot(&format!("{name}-{colour}-{device}"))
                    .await;
                let what = format!("{path}, {colour}, {device}");
                assert_eq!(self.browser.eval(HARD_TO_READ).await, json!([]), "{what}");
                // Absolute links would break behind a proxy with a path prefix.
                let absolute = "document.querySelectorAll('[href^=\"/\"], [action^=\"/\"]').length";
                assert_eq!(self.browser.eval(absolute).await, json!(0), "{what}");
                let wide = self
                    .browser
                    .eval("document.documentElement.scrollWidth")
                    .await;
                assert!(wide.as_u64() <= Some(width.into()), "{what}: {wide} wide");
            }
        }
        self.browser.set_width(1_280).await;
        assert_eq!(self.browser.errors().await, [""; 0], "{path}");
    }
}

async fn with_namespace(cluster: &LocalCluster, nodes: u16, shards: u32, copies: u32) -> Client {
    let client = serving::client(cluster, TIMEOUT).await;
    let policy = serving::policy(shards, copies);
    serving::create(&client, nodes, "orders", policy).await;
    client
}

fn json_of(cluster: &LocalCluster, args: &[&str]) -> Value {
    let args = [args, &["-n", "orders", "-o", "json"]].concat();
    let ended = run_cli::ask(&cluster.endpoints().join(","), &args, b"");
    assert_eq!(ended.status, 0, "{args:?}: {}", ended.stderr);
    serde_json::from_str(&ended.stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn operator_sees_a_failover_and_resolves_its_conflict() {
    let (mut cluster, _dir) = cluster::cluster(1, 2, &[]).await;
    let client = with_namespace(&cluster, 2, 3, 2).await;
    let orders = client.namespace("orders");
    let before = orders.put(KEY, "before").copies(1).await.unwrap();
    let primary = name_of(&cluster, &client, before.primary.0).await;
    let other = other_node(&cluster, &primary);
    cluster.kill(&other).await.unwrap();
    orders.put(KEY, "cut off").await.unwrap();
    cluster.kill(&primary).await.unwrap();
    serving::restart(&mut cluster, &other, TIMEOUT).await;
    let second = client.new_session();
    let put = second.namespace("orders").put(KEY, "here");
    put.await.unwrap();

    let site = Site::of(&cluster, &other).await;
    site.open("/").await;
    let text = site.browser.text().await;
    assert!(
        text.contains("no heartbeat from") && text.contains("1 of 2"),
        "{text}"
    );
    site.browser.screenshot("a-node-is-away").await;
    serving::restart(&mut cluster, &primary, TIMEOUT).await;
    // The page updates without a reload.
    site.browser
        .until("document.body.innerText.includes('1 conflict waits for a decision')")
        .await;

    let polling = Polling::every_ms(100, TIMEOUT);
    while json_of(&cluster, &["conflicts", "list"])["conflicts"] == json!([]) {
        pause!(polling, "there is no conflict");
    }
    site.browser.errors().await;
    for (path, name) in [
        ("/", "overview"),
        ("/load", "load"),
        ("/shards", "shards"),
        ("/failovers", "failovers"),
        ("/conflicts", "conflicts"),
        ("/subscribers", "no-subscribers"),
    ] {
        site.check_rendering(path, name).await;
    }
    let text = site.browser.text().await;
    assert!(text.contains("This cluster has no distribution."), "{text}");
    let failovers = json_of(&cluster, &["cluster", "failovers"]);
    let moved =
        |failover: &Value| failover["from"] != failover["to"] && failover["took_ms"].is_number();
    let mut all = failovers["failovers"].as_array().unwrap().iter();
    assert!(all.any(moved), "{failovers}");
    site.open("/failovers").await;
    assert_eq!(
        site.browser
            .eval("document.querySelectorAll('svg a').length > 0")
            .await,
        json!(true)
    );

    site.open("/conflicts").await;
    site.browser
        .until("document.querySelector('td a') !== null")
        .await;
    let link = site
        .browser
        .eval("document.querySelector('td a').getAttribute('href')")
        .await;
    let link = link.as_str().unwrap();
    site.check_rendering(&format!("/{link}"), "conflict").await;
    site.open("/conflicts").await;
    site.browser.click("td a").await;
    let shown = "document.querySelector('button[value=take]') !== null";
    site.browser.until(shown).await;
    let text = site.browser.text().await;
    assert!(
        [KEY, "cut off", "here"]
            .iter()
            .all(|part| text.contains(part)),
        "{text}"
    );

    // A write in between makes the displayed state stale.
    let put = second.namespace("orders").put(KEY, "later");
    put.await.unwrap();
    site.browser.click("button[value=take]").await;
    let refused = "document.body.innerText.includes('nothing was decided')";
    site.browser.until(refused).await;
    site.open(link).await;
    site.browser.click("button[value=take]").await;
    let decided = "document.body.innerText.includes('Decided')";
    site.browser.until(decided).await;
    let text = site.browser.text().await;
    assert!(
        text.contains("Decided") && text.contains("No conflict waits"),
        "{text}"
    );
    let object = orders.get(KEY).await.unwrap().unwrap();
    assert_eq!(object.value().unwrap(), "cut off");
    assert_eq!(
        site.browser.eval("document.title.includes('run')").await,
        json!(false)
    );
    drop(site);
    assert_eq!(cluster.stop().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_thousand_shards_are_as_quick_as_three() {
    let (mut cluster, _dir) = cluster::cluster(1, 2, &[]).await;
    let _client = with_namespace(&cluster, 2, 1_000, 1).await;
    let site = Site::of(&cluster, "manager-1").await;
    site.check_rendering("/", "thousand-overview").await;
    site.check_rendering("/shards", "thousand-shards").await;
    let text = site.browser.text().await;
    assert!(text.contains("1,000 shards, page 1 of 10"), "{text}");

    site.browser.write("input[type=search]", "orders/777").await;
    site.browser
        .until("document.querySelectorAll('tbody tr').length === 1")
        .await;
    assert!(site.browser.text().await.contains("orders/777"));
    let query = site.browser.eval("location.search").await;
    assert!(query.as_str().unwrap().contains("777"), "{query}");

    let port = cluster.member("manager-1").unwrap().ports.admin;
    let (status, text) = http_get(port, "/shards?q=orders&page=9").await.unwrap();
    assert!(status == 200 && text.len() < 100_000, "{status}");

    // Without managers, the page shows its last known state and says so.
    let node = Site::of(&cluster, "node-1").await;
    node.open("/").await;
    cluster.kill("manager-1").await.unwrap();
    node.browser
        .until("document.body.innerText.includes('No manager answers')")
        .await;
    assert!(node.browser.text().await.contains("1,000"));
    node.browser.screenshot("without-managers").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn operator_sees_which_subscriber_refused_and_cancels_an_update() {
    let (cluster, temp_dir) = cluster::cluster(1, 1, &[]).await;
    let client = serving::client(&cluster, TIMEOUT).await;
    let policy = serving::with_mode(Mode::InSync, 1, serving::policy(1, 1));
    serving::create(&client, 1, "config", policy).await;
    let config = client.namespace("config");
    config.put("all/motd", "hello\n").await.unwrap();
    config.put("all/threads", "4").await.unwrap();
    // This file is removed with the directory, so that no check script outlives the test.
    let wait = temp_dir.path().join("wait");
    let slow = format!("while test -e '{}'; do sleep 0.05; done", wait.display());
    let number = "grep -qx '[0-9]*' threads || { echo '<b>threads</b> is no number'; exit 1; }";
    let endpoints = cluster.endpoints().join(",");
    let subscribers =
        [("picky", KEY, number), ("slow", "slow", &slow)].map(|(dir, name, check)| {
            Subscribing::start(&endpoints, &temp_dir.path().join(dir), name, check)
        });
    for subscriber in &subscribers {
        subscriber.next("applied");
    }
    let polling = Polling::every_ms(50, TIMEOUT);
    loop {
        let listed = config.subscribers().await.unwrap().subscribers;
        if listed.iter().filter(|one| one.since.is_some()).count() == 2 {
            break;
        }
        pause!(polling, "{listed:?}");
    }

    let site = Site::of(&cluster, "manager-1").await;
    site.open("/subscribers").await;
    let has_text = |words: &str| format!("document.body.innerText.includes('{words}')");
    site.browser
        .until(&has_text("2 subscribers: 2 in step"))
        .await;
    config.put("all/threads", "many").await.unwrap();
    // The page updates without a reload.
    site.browser
        .until(&has_text("2 subscribers: 1 refused, 1 in step"))
        .await;
    let text = site.browser.text().await;
    assert!(text.contains(KEY), "{text}");
    assert!(text.contains("<b>threads</b> is no number"), "{text}");

    std::fs::write(&wait, "").unwrap();
    let put = config.put("all/threads", "8").consent(TIMEOUT);
    let putting = tokio::spawn(async move { put.await });
    site.browser
        .until(&has_text("1 of 2 subscribers accepted it"))
        .await;
    let text = site.browser.text().await;
    assert!(text.contains("slow has not answered"), "{text}");
    site.check_rendering("/subscribers", "subscribers").await;
    // A foreign page does not know the form's CSRF token (`word`).
    let strange = "fetch('/subscribers', { method: 'POST', body: new URLSearchParams({ namespace: 'config', \
                   request: document.querySelector('input[name=request]').value, word: 'strange' }) }).then((answer) => answer.status)";
    assert_eq!(site.browser.eval(strange).await, json!(403));
    site.browser.click("form button").await;
    site.browser
        .until(&has_text("Cancelled, and nothing was changed"))
        .await;
    let written = putting.await.unwrap().unwrap();
    let declined = written.declined.expect("it did not take effect");
    assert_eq!(declined.cause, DeclineCause::Cancelled);
    let text = site.browser.text().await;
    assert!(!text.contains("waits for consent"), "{text}");
    let title = site.browser.eval("document.title.includes('run')").await;
    assert_eq!(title, json!(false));
    drop(site);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn user_without_a_certificate_logs_in_with_a_token() {
    let dir = tempfile::tempdir().unwrap();
    let path_of = |name: &str| dir.path().join(name).display().to_string();
    let certificates = path_of("certs");
    for args in [
        &["create-ca"][..],
        &[
            "create-server",
            "here",
            "127.0.0.1",
            "node-1",
            "node-2",
            "node-3",
        ],
        &["create-client", "alice", "--admin"],
    ] {
        let args = [&["cert"], args, &["--dir", &certificates]].concat();
        let ended = run_cli::ask("", &args, b"");
        assert_eq!(ended.status, 0, "{}", ended.stderr);
    }
    let tls = Tls::load(Files::beside(path_of("certs/here.crt"))).unwrap();
    let shape = Shape {
        tls: Some(tls),
        ..cluster::shape(1, 1, dir.path())
    };
    let cluster = cluster::start(&shape).await;
    let token = path_of("carol.token");
    let began = Instant::now();
    for args in [
        &["token", "create", "carol", "--file", &token][..],
        &["grant", "carol", "read", "--cluster"],
    ] {
        let ended = loop {
            let mut command = run_cli::command(&cluster.endpoints().join(","), args);
            command.env("UNDERSTUDY_TLS_CERT", path_of("certs/alice.crt"));
            let ended = run_cli::run(&mut command, b"");
            // A newly founded cluster does not support grants yet.
            if ended.status == 0 || began.elapsed() > TIMEOUT {
                break ended;
            }
            sleep(Duration::from_millis(200)).await;
        };
        assert_eq!(ended.status, 0, "{args:?}: {}", ended.stderr);
    }
    let token = std::fs::read_to_string(token).unwrap();

    let mut site = Site::of(&cluster, "node-1").await;
    site.address = site.address.replace("http:", "https:");
    site.open("/shards").await;
    let metrics = "fetch('/metrics').then((answer) => answer.status)";
    assert_eq!(site.browser.eval(metrics).await, json!(401));
    site.browser.screenshot("log-in").await;
    let log_in = async |token: &str, then: &str| {
        site.browser.write("input[name=token]", token).await;
        site.browser.click("form[action='login'] button").await;
        let there = format!("document.querySelector('main').innerText.includes('{then}')");
        site.browser.until(&there).await;
    };
    log_in("understudy-nobodys", "the token").await;
    log_in(token.trim(), "1 of 1").await;
    site.browser.click("form[action='logout'] button").await;
    let has_login_form = "document.querySelector('input[name=token]') !== null";
    site.browser.until(has_login_form).await;
    site.open("/").await;
    site.browser.until(has_login_form).await;
    drop(site);
}
