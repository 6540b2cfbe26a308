//! Checks that docs/reference/metrics.md lists every metric that a cluster's processes export, and that no other page
//! names an unknown one.

use crate::calls::pages;
use crate::generated::{assert_up_to_date, row};
use crate::run_cli::{ask, command};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};
use understudy_devcluster::local_cluster::free_ports;
use understudy_devcluster::local_cluster::{LocalCluster, MemberRole, Shape, http_get_over};
use understudy_runtime::tls::{Authority, CertificateRequest, Files, Role, Tls};

const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Metrics that are exported only in certain states, so a scrape does not reveal which processes can export them. Each
/// is listed with those processes.
const CONDITIONAL: [(&str, &str); 3] = [
    ("understudy_condition", "all"),
    ("understudy_relay_age_seconds", "relays"),
    (
        "understudy_manager_round_trip_seconds",
        "the leading manager",
    ),
];

/// A metric as the processes describe it.
#[derive(Default)]
struct Metric {
    help: String,
    /// The name as used in a query: with the suffix of its type, and the names of its labels.
    name: String,
    exported_by: BTreeSet<&'static str>,
}

/// Parses a response in the OpenMetrics format.
fn read(text: &str, role: &'static str, metrics: &mut BTreeMap<String, Metric>) {
    for line in text.lines() {
        if let Some((family, help)) = line.strip_prefix("# HELP ").and_then(|l| l.split_once(' ')) {
            let metric = metrics.entry(family.to_string()).or_default();
            metric.help = help.trim_end_matches('.').to_string();
            metric.exported_by.insert(role);
            // A family with labels has no sample in a healthy cluster.
            if metric.name.is_empty() {
                metric.name = family.to_string();
            }
        } else if !line.starts_with('#') {
            let end = line.find(['{', ' ']).expect("a sample has a value");
            let name = &line[..end];
            let family = metrics
                .iter_mut()
                .rev()
                .find(|(family, _)| name.starts_with(family.as_str()));
            let (_, metric) = family.unwrap_or_else(|| panic!("nothing explains {line}"));
            let labels = line[end..]
                .split("=\"")
                .map(|part| part.rsplit(['{', ',']).next());
            let labels: Vec<&str> = labels.flatten().collect();
            metric.name = match labels.split_last() {
                Some((_, labels)) if !labels.is_empty() => {
                    format!("{name}{{{}}}", labels.join(","))
                }
                _ => name.to_string(),
            };
        }
    }
}

/// Scrapes all processes. Returns nothing unless all respond, because on a busy machine one may be late.
async fn scrape(tls: &Tls, ports: &[(&'static str, u16)]) -> BTreeMap<String, Metric> {
    let mut metrics = BTreeMap::new();
    for (role, port) in ports {
        match http_get_over(Some(tls), *port, "/metrics").await {
            Ok((200, text)) => read(&text, role, &mut metrics),
            _ => return BTreeMap::new(),
        }
    }
    metrics
}

/// One certificate for every process and command of this machine.
fn certificate(dir: &Path) -> Tls {
    Authority::create(dir, 1).unwrap();
    let request = CertificateRequest {
        name: "here".to_string(),
        // The test's commands create a namespace, which needs the admin role.
        roles: vec![Role::Manager, Role::Node, Role::Agent, Role::Admin],
        hosts: vec!["127.0.0.1".to_string(), "node-1".to_string()],
        days: 1,
        renew: false,
    };
    let authority = Authority::open(dir).unwrap();
    authority.issue(request).unwrap();
    Tls::load(Files::beside(dir.join("here.crt"))).unwrap()
}

/// A relay of the namespace `short`, which is killed on drop.
struct Relay {
    process: Child,
    admin: u16,
}

impl Relay {
    fn start(endpoints: &str, dir: &Path, certificate: &str) -> Relay {
        let admin = free_ports(1).unwrap()[0].admin;
        let listen = format!("127.0.0.1:{admin}");
        let what = ["relay", "--namespace", "short", "--follow", endpoints];
        let dir = ["--data-dir", dir.to_str().unwrap()];
        let how = ["--listen-public", "127.0.0.1:0", "--listen-admin", &listen];
        let args = [&what[..], &dir, &how, &["--tls-cert", certificate]].concat();
        let process = command("", &args).stderr(Stdio::null()).spawn().unwrap();
        Relay { process, admin }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn page_lists_every_exported_metric() {
    let dir = tempfile::tempdir().unwrap();
    // Some metrics exist only with TLS.
    let tls = certificate(&dir.path().join("certs"));
    let shape = Shape {
        port_base: 0,
        executable: Some(PathBuf::from(env!("CARGO_BIN_EXE_understudy"))),
        agent: true,
        tls: Some(tls.clone()),
        ..Shape::new(3, 1, dir.path())
    };
    let mut cluster = LocalCluster::start(&shape).unwrap();
    cluster.wait_ready(TIMEOUT).await.unwrap();
    // With one node the namespace lacks replicas, which raises a health condition.
    let endpoints = cluster.endpoints().join(",");
    let certificate = tls.files().certificate.display().to_string();
    let create = ["namespace", "create", "short", "--tls-cert", &certificate];
    let in_sync = ["--mode", "in_sync", "--min-in-sync", "1", "--shards", "1"];
    let created = ask(&endpoints, &[&create[..], &in_sync].concat(), b"");
    assert_eq!(created.status, 0, "{}{}", created.stdout, created.stderr);

    let members = cluster.members().iter().map(|member| match member.role {
        MemberRole::Manager => ("managers", member.ports.admin),
        MemberRole::Node => ("nodes", member.ports.admin),
    });
    let mut ports: Vec<(&'static str, u16)> = members.collect();
    ports.push(("agents", cluster.agent().unwrap().ports.admin));
    let relay = Relay::start(&endpoints, &dir.path().join("relay"), &certificate);
    ports.push(("relays", relay.admin));
    let began = Instant::now();
    let metrics = loop {
        // The labels of the request metrics appear only after a request has failed.
        let public = cluster.member("node-1").unwrap().ports.public;
        let refused = http_get_over(Some(&tls), public, "/v1/unknown/objects/key").await;
        let metrics = scrape(&tls, &ports).await;
        let has = |(name, _): &(&str, &str)| metrics.contains_key(*name);
        if matches!(refused, Ok((404, _))) && CONDITIONAL.iter().all(has) {
            break metrics;
        }
        assert!(
            began.elapsed() < TIMEOUT,
            "the processes do not export all of {CONDITIONAL:?}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    };

    let mut generated = row(["metric", "exported by", "meaning"]) + "|---|---|---|\n";
    for (family, metric) in &metrics {
        let conditional = CONDITIONAL.iter().find(|(name, _)| name == family);
        let exported_by: Vec<&str> = metric.exported_by.iter().copied().collect();
        let exported_by = match (conditional, exported_by.len()) {
            (Some((_, roles)), _) => roles.to_string(),
            (None, 4) => "all".to_string(),
            (None, _) => exported_by.join(", "),
        };
        generated += &row([&format!("`{}`", metric.name), &exported_by, &metric.help]);
    }
    assert_up_to_date("docs/reference/metrics.md", &generated);
}

/// Checks every name like `understudy_store_full`, also inside a command.
#[test]
fn metrics_that_other_pages_name_exist() {
    let pages = pages();
    let page = pages
        .iter()
        .find(|page| page.name == "docs/reference/metrics.md");
    let page = page.expect("the page of the metrics is there");
    let (_, table) = page
        .text
        .split_once("| metric | exported by |")
        .expect("its table");
    let rows = table
        .lines()
        .filter_map(|line| line.strip_prefix("| `understudy_"));
    let known: BTreeSet<&str> = rows
        .filter_map(|row| row.split(['`', '{']).next())
        .collect();
    assert!(known.len() > 20, "the metrics were not found");
    let mut unknown = Vec::new();
    for page in &pages {
        for (number, line) in (1..).zip(page.text.lines()) {
            for rest in line.split("understudy_").skip(1) {
                let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
                let name = &rest[..end.unwrap_or(rest.len())];
                // The exceptions are names of crates, and of the Python packages.
                if !name.is_empty()
                    && !known.contains(name)
                    && !["node", "client", "proto", "server"].contains(&name)
                {
                    unknown.push(format!("{}:{number}: understudy_{name}", page.name));
                }
            }
        }
    }
    assert!(
        unknown.is_empty(),
        "there are no such metrics: {unknown:#?}"
    );
}
