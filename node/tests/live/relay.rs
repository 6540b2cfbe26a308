//! Tests a relay with real processes. Its subscribers take part in consent, and are still served after all nodes are
//! gone and the relay was killed.

use crate::cluster;
use crate::run_cli::{ask, command};
use crate::running::Running;
use crate::subscribing::Subscribing;
use serde_json::Value;
use std::path::Path;
use std::time::Duration;
use understudy_devcluster::local_cluster::free_ports;
use understudy_devcluster::local_cluster::http_get;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

struct Relay {
    process: Running,
    port: u16,
    admin: u16,
}

impl Relay {
    /// Starts a relay, possibly with the directory and the ports of an earlier one.
    async fn start(nodes: &str, dir: &Path, (port, admin): (u16, u16)) -> Relay {
        let (public, shown) = (format!("127.0.0.1:{port}"), format!("127.0.0.1:{admin}"));
        let listen = ["--listen-public", &public, "--listen-admin", &shown];
        let dir = dir.to_str().unwrap();
        let what = ["relay", "--namespace", "config", "--data-dir", dir];
        let args = [&what[..], &["--follow", nodes], &listen].concat();
        let process = Running(command("", &args).spawn().unwrap());
        let mut relay = Relay {
            process,
            port,
            admin,
        };
        while !matches!(http_get(relay.admin, "/readyz").await, Ok((200, _))) {
            let ended = relay.process.0.try_wait().unwrap();
            assert!(ended.is_none(), "the relay ended: {ended:?}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        relay
    }
}

/// Reserves two ports.
fn ports() -> (u16, u16) {
    let ports = free_ports(1).unwrap()[0];
    (ports.public, ports.admin)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; `make live` runs it"]
async fn relay_subscribers_give_consent_and_are_served_without_any_node() {
    let (cluster, dir) = cluster::cluster(1, 2, &[]).await;
    let endpoints = cluster.endpoints().join(",");
    let run = |args: &[&str]| {
        let all = [args, &["-n", "config", "-o", "json"]].concat();
        ask(&endpoints, &all, b"")
    };
    let done = |args: &[&str]| -> Value {
        let ended = run(args);
        assert_eq!(ended.status, 0, "{args:?}: {}", ended.stderr);
        serde_json::from_str(&ended.stdout).unwrap()
    };
    let create = ["namespace", "create", "config", "--mode", "in_sync"];
    let created = ask(&endpoints, &[&create[..], &["--shards", "1"]].concat(), b"");
    assert_eq!(created.status, 0, "{}", created.stderr);
    done(&["put", "all/motd", "one"]);

    let relay = Relay::start(&endpoints, &dir.path().join("relay"), ports()).await;
    let at_relay = format!("127.0.0.1:{}", relay.port);
    let check = "! grep -q bad motd";
    let subscribing = Subscribing::start(&at_relay, &dir.path().join("a"), "a", check);
    subscribing.next("applied");
    assert_eq!(subscribing.read("motd"), "one");

    // The nodes list the subscriber with its relay, and require its consent.
    let listed = loop {
        let listed = done(&["subscribers", "list"]);
        let all = listed["subscribers"].as_array().unwrap();
        let found = all.iter().find(|each| each["name"] == "a").cloned();
        if let Some(found) = found.filter(|found| !found["asked_since"].is_null()) {
            break found;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    assert!(listed["relay_id"].is_string(), "{listed}");
    let refused = run(&["put", "all/motd", "bad", "--consent-ms", "20000"]);
    assert_eq!(refused.status, 4, "{} {}", refused.stdout, refused.stderr);
    assert!(refused.stderr.contains("a refuses"), "{}", refused.stderr);
    subscribing.next("refused");
    done(&["put", "all/motd", "two", "--consent-ms", "20000"]);
    subscribing.next("applied");
    assert_eq!(subscribing.read("motd"), "two");

    // Only the relay is left, and it restarts. A new subscriber gets the relay's stored state.
    cluster.stop().await;
    let (ports, data) = ((relay.port, relay.admin), dir.path().join("relay"));
    relay.process.kill();
    let relay = Relay::start(&endpoints, &data, ports).await;
    let new = Subscribing::start(&at_relay, &dir.path().join("b"), "b", check);
    new.next("applied");
    assert_eq!(new.read("motd"), "two");
    new.kill();
    subscribing.kill();
    relay.process.kill();
}
