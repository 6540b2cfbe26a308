//! Tests updates that need the consent of subscribers, with real processes: one subscriber refuses, all accept while
//! the primary dies, and one is gone.

use crate::cluster;
use crate::distribution::document;
use crate::run_cli::{Ended, ask, command};
use crate::subscribing::Subscribing;
use serde_json::{Value, json};
use std::fs;
use std::process::Stdio;
use std::thread::JoinHandle;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

struct Publisher {
    endpoints: String,
}

impl Publisher {
    fn ask(&self, args: &[&str]) -> Ended {
        let all = [args, &["-n", "config", "-o", "json"]].concat();
        ask(&self.endpoints, &all, b"")
    }

    fn done(&self, args: &[&str]) -> Value {
        let ended = self.ask(args);
        assert_eq!(ended.status, 0, "{args:?}: {}", ended.stderr);
        document(&ended)
    }

    /// Starts a command in the background, because it waits for consent.
    fn begin(&self, args: &[&str]) -> JoinHandle<Ended> {
        let all = [args, &["-n", "config", "-o", "json"]].concat();
        let mut command = command(&self.endpoints, &all);
        let command = command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let child = command.spawn().unwrap();
        std::thread::spawn(move || {
            let output = child.wait_with_output().unwrap();
            Ended {
                status: output.status.code().expect("it ends by itself"),
                stdout: String::from_utf8(output.stdout).unwrap(),
                stderr: String::from_utf8(output.stderr).unwrap(),
            }
        })
    }

    /// Polls the subscriber list until it satisfies `predicate`.
    async fn listed(&self, predicate: impl Fn(&Value) -> bool) -> Value {
        loop {
            let listed = self.done(&["subscribers", "list"]);
            if predicate(&listed) {
                return listed;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until an open update lacks only the consent of `name`, and returns the update.
    async fn waits_for(&self, name: &str) -> Value {
        let predicate = |listed: &Value| {
            let missing = &listed["open"][0]["missing"];
            missing.as_array().is_some_and(|all| all.len() == 1) && missing[0]["name"] == name
        };
        self.listed(predicate).await["open"][0].clone()
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; `make live` runs it"]
async fn refused_update_reaches_no_subscriber_and_an_accepted_one_survives_a_failover() {
    let (mut cluster, dir) = cluster::cluster(1, 3, &[]).await;
    let endpoints = cluster.endpoints().join(",");
    let publisher = Publisher {
        endpoints: endpoints.clone(),
    };
    let create = ["namespace", "create", "config", "--mode", "in_sync"];
    let created = ask(&endpoints, &[&create[..], &["--shards", "1"]].concat(), b"");
    assert_eq!(created.status, 0, "{}", created.stderr);

    let files = dir.path().join("files");
    fs::create_dir(&files).unwrap();
    let write = |name: &str, text: &str| fs::write(files.join(name), text).unwrap();
    write("motd", "one\n");
    write("threads", "4");
    let publish = ["publish", files.to_str().unwrap(), "--prefix", "all/"];
    let with_consent = [&publish[..], &["--consent-ms", "50000"]].concat();
    publisher.done(&publish);
    // A subscriber may start at a secondary, which has to know that the files are committed.
    publisher.done(&["cluster", "verify"]);

    // One subscriber requires a number, and one is slow.
    let go = dir.path().join("go");
    fs::write(&go, "").unwrap();
    let number = "grep -qx '[0-9]*' threads || { echo threads is no number; exit 1; }";
    // The loop also ends when this test's directory is removed.
    let slow = format!(
        "while test -d '{}' && ! test -e '{}'; do sleep 0.05; done",
        dir.path().display(),
        go.display()
    );
    let checks = [("a", "true"), ("b", number), ("c", slow.as_str())];
    let subscribers = checks
        .map(|(name, check)| Subscribing::start(&endpoints, &dir.path().join(name), name, check));
    for subscriber in &subscribers {
        subscriber.next("applied");
    }
    let all_registered = |listed: &Value| {
        let all = listed["subscribers"].as_array().unwrap();
        all.len() == 3 && all.iter().all(|each| !each["asked_since"].is_null())
    };
    publisher.listed(all_registered).await;

    write("threads", "many");
    let refused = publisher.ask(&with_consent);
    assert_eq!(refused.status, 4, "{} {}", refused.stdout, refused.stderr);
    let why = "b refuses: 'grep -qx";
    assert!(refused.stderr.contains(why), "{}", refused.stderr);
    assert!(
        refused.stderr.contains("threads is no number"),
        "{}",
        refused.stderr
    );
    let written = &document(&refused)["written"];
    assert_eq!(written["outcome"], "declined", "{written}");
    assert_eq!(written["declined"]["cause"], "refused", "{written}");
    assert_eq!(written["declined"]["subscribers"][0]["name"], "b");
    let event = subscribers[1].next("refused");
    assert_eq!(event["waits_for_consent"], true, "{event}");

    // The corrected update is waiting for the slow subscriber when the primary dies.
    write("threads", "8");
    write("motd", "two\n");
    fs::remove_file(&go).unwrap();
    let publishing = publisher.begin(&with_consent);
    publisher.waits_for("c").await;
    for subscriber in &subscribers {
        assert_eq!(subscriber.read("threads"), "4");
    }
    let shards = publisher.done(&["cluster", "shards"]);
    let nodes = publisher.done(&["cluster", "nodes"]);
    let nodes = nodes["nodes"].as_array().unwrap();
    let primary = |node: &&Value| node["id"] == shards["shards"][0]["primary"];
    let name = nodes.iter().find(primary).unwrap()["name"].as_str();
    cluster.kill(name.unwrap()).await.unwrap();
    fs::write(&go, "").unwrap();
    let published = publishing.join().unwrap();
    assert_eq!(
        published.status, 0,
        "{} {}",
        published.stdout, published.stderr
    );
    for subscriber in &subscribers {
        subscriber.next("applied");
        let used = (subscriber.read("threads"), subscriber.read("motd"));
        assert_eq!(used, ("8".to_string(), "two\n".to_string()));
        // The refused update never came into use.
        assert_eq!(subscriber.read("../../told"), "one\ntwo\n");
    }

    // An open update can be cancelled, and a killed subscriber can be removed.
    fs::remove_file(&go).unwrap();
    let put = ["put", "all/threads", "9", "--consent-ms", "50000"];
    let putting = publisher.begin(&put);
    let open = publisher.waits_for("c").await;
    let request = open["request_id"].as_str().unwrap();
    let lookup = publisher.ask(&["request", request, "--look-only"]);
    assert_eq!(lookup.status, 6, "{}", lookup.stderr);
    assert_eq!(document(&lookup)["open"]["missing"][0]["name"], "c");
    let cancelled = publisher.done(&["request", request, "--cancel"]);
    assert_eq!(cancelled["found"][0]["outcome"], "declined", "{cancelled}");
    let put = putting.join().unwrap();
    assert_eq!(put.status, 4, "{}", put.stderr);
    assert_eq!(document(&put)["declined"]["cause"], "cancelled");

    let [a, b, c] = subscribers;
    c.kill();
    let away = |listed: &Value| {
        let all = listed["subscribers"].as_array().unwrap().clone();
        all.into_iter()
            .find(|each| each["name"] == "c" && each["node"] == json!(null))
    };
    let listed = publisher.listed(|listed| away(listed).is_some()).await;
    let id = away(&listed).unwrap()["subscriber_id"].clone();
    publisher.done(&["subscribers", "remove", id.as_str().unwrap()]);
    publisher.done(&["put", "all/threads", "10", "--consent-ms", "50000"]);
    for subscriber in [a, b] {
        subscriber.next("applied");
        assert_eq!(subscriber.read("threads"), "10");
    }
}
