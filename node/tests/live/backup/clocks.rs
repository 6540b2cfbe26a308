//! Tests that `restore --until` gives the state at the true time, or refuses, whichever wall clocks are wrong.

use super::chains::{json, now};
use super::one_namespace::{fail, succeed};
use super::since::next_second;
use super::transactions::create_bank;
use crate::polling::{Polling, pause};
use crate::{cluster, preload, serving};
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;
use tempfile::TempDir;
use understudy_client::Client;
use understudy_devcluster::local_cluster::ready::{START_TIMEOUT, control_client};
use understudy_devcluster::local_cluster::{LocalCluster, Shape};
use understudy_proto::v1::ReadTablesRequest;

const DAY: i64 = 86_400;
const NAMES: [&str; 2] = ["bank", "shop"];
/// The clock of `node-1`, and that of all other servers.
const CLOCKS: [&str; 2] = ["first", "others"];

struct Machines {
    cluster: LocalCluster,
    dir: TempDir,
    client: Client,
    newest: String,
}

fn shift(dir: &TempDir, clocks: &[&str], seconds: i64) {
    for clock in clocks {
        let file = File::options()
            .append(true)
            .create(true)
            .open(dir.path().join(clock));
        file.unwrap().set_len((2 * DAY + seconds) as u64).unwrap();
    }
}

impl Machines {
    /// Boots all servers with clocks that are wrong by `seconds`.
    async fn start(seconds: i64) -> Machines {
        let dir = tempfile::tempdir().unwrap();
        shift(&dir, &CLOCKS, seconds);
        let shape = cluster::shape(1, 3, &dir.path().join("cluster"));
        let library = preload::compile(include_str!("wrong_clock.c"), dir.path());
        let (program, root, wrapper) = (
            shape.executable.as_ref().unwrap(),
            dir.path(),
            dir.path().join("shifted"),
        );
        let script = format!(
            "#!/bin/sh\ncase \"$*\" in */node-1*) clock=first ;; *) clock=others ;; esac\n\
             LD_PRELOAD={library:?} CLOCK_FILE={root:?}/$clock exec {program:?} \"$@\"\n"
        );
        fs::write(&wrapper, script).unwrap();
        fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).unwrap();
        let executable = Some(wrapper);
        let cluster = cluster::start(&Shape {
            executable,
            ..shape
        })
        .await;
        let client = control_client(cluster.endpoints()).await.unwrap();
        create_bank(&client, 3, serving::policy(3, 1)).await;
        serving::create(&client, 3, "shop", serving::policy(3, 1)).await;
        Machines {
            cluster,
            dir,
            client,
            newest: String::new(),
        }
    }

    async fn back_up(&mut self) -> serde_json::Value {
        next_second().await;
        let next = format!("backup next {}", self.dir.path().join("chains").display());
        let report = json(&self.cluster.endpoints(), &next).await;
        self.newest = report["folder"].as_str().unwrap().to_string();
        next_second().await;
        report
    }

    /// Writes 12 keys to each namespace, and returns a time that is more than a second from any write.
    async fn write(&self, prefix: &str) -> String {
        for name in NAMES {
            for number in 0..12 {
                self.client
                    .namespace(name)
                    .put(format!("{prefix}{number}"), "v")
                    .await
                    .unwrap();
            }
        }
        tokio::time::sleep(Duration::from_millis(1_100)).await;
        let time = now();
        tokio::time::sleep(Duration::from_millis(1_100)).await;
        time
    }

    fn restore(&self, name: &str, flags: &str) -> String {
        format!(
            "restore {} --only {name} --as copy --until {flags}",
            self.newest
        )
    }

    async fn assert_restores(&self, flags: &str, objects: u64) {
        let endpoints = self.cluster.endpoints();
        for name in NAMES {
            let report = json(&endpoints, &self.restore(name, flags)).await;
            assert_eq!(
                (&report["objects"], &report["earlier_shards"][0]),
                (&objects.into(), &().into()),
                "{name}"
            );
            succeed(&endpoints, "namespace delete copy").await;
        }
    }

    async fn assert_refuses(&self, time: &str, why: &str) {
        for name in NAMES {
            fail(&self.cluster.endpoints(), &self.restore(name, time), why).await;
        }
    }

    async fn wrong_clock_revision(&self) -> u64 {
        let request = ReadTablesRequest {
            takes_updates: true,
            ..ReadTablesRequest::default()
        };
        let mut parts = self
            .client
            .cluster()
            .read_tables_with(request)
            .await
            .unwrap();
        parts.next().await.unwrap().unwrap().wrong_clock_revision
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn one_wrong_clock_changes_no_restore_and_many_prevent_it() {
    let mut machines = Machines::start(0).await;
    machines.back_up().await;
    let mut times = Vec::new();
    for (prefix, seconds) in [("a", DAY), ("b", -DAY), ("c", 30), ("d", 0)] {
        shift(&machines.dir, &CLOCKS[..1], seconds);
        if seconds == DAY {
            machines.cluster.kill("node-1").await.unwrap();
            serving::restart(&mut machines.cluster, "node-1", START_TIMEOUT).await;
            serving::until_healthy(&machines.client, 3, START_TIMEOUT).await;
        }
        times.push(machines.write(prefix).await);
    }
    let report = machines.back_up().await;
    assert_eq!(report["gaps"][0], serde_json::Value::Null);
    for (round, time) in (1..).zip(&times[..3]) {
        machines.assert_restores(time, 12 * round).await;
    }

    // All clocks are wrong for a while, and are right again at the next backup.
    shift(&machines.dir, &CLOCKS, 600);
    let polling = Polling::every_ms(200, START_TIMEOUT);
    while machines.wrong_clock_revision().await == 0 {
        pause!(polling, "the managers record the wrong clocks");
    }
    shift(&machines.dir, &CLOCKS, 0);
    assert_eq!(
        machines.back_up().await["restorable"][0],
        serde_json::Value::Null
    );
    machines
        .assert_refuses(&times[0], "differed from most wall clocks")
        .await;
    machines
        .assert_restores(&format!("{} --allow-clock-error", times[0]), 12)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_cluster_that_boots_with_wrong_clocks_offers_no_time_until_its_clock_is_reset() {
    for (seconds, side) in [(-600, "behind"), (600, "ahead of")] {
        let mut machines = Machines::start(seconds).await;
        machines.back_up().await;
        let time = machines.write("a").await;
        shift(&machines.dir, &CLOCKS, 0);
        assert_eq!(
            machines.back_up().await["restorable"][0],
            serde_json::Value::Null
        );
        machines.assert_refuses(&time, side).await;
        // The record times of a namespace with transactions never go back.
        if seconds < 0 {
            succeed(
                &machines.cluster.endpoints(),
                "cluster settings --reset-clock --yes",
            )
            .await;
            let polling = Polling::every_ms(0, START_TIMEOUT);
            while machines.back_up().await["gaps"][0].is_object() {
                pause!(polling, "a backup leaves no gap");
            }
            let time = machines.write("b").await;
            machines.write("c").await;
            machines.back_up().await;
            machines.assert_restores(&time, 24).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_clock_that_is_started_twice_between_two_backups_is_not_trusted() {
    let mut machines = Machines::start(0).await;
    machines.back_up().await;
    for boots in [1, 1, 2] {
        for _ in 0..boots {
            let names = Vec::from_iter(machines.cluster.members().iter().map(|it| it.name.clone()));
            for name in &names {
                machines.cluster.kill(name).await.unwrap();
            }
            for name in &names {
                machines.cluster.restart(name).unwrap();
            }
            serving::until_healthy(&machines.client, 3, START_TIMEOUT).await;
            // A time to live needs the cluster's clock, whose next raise follows the note of its start.
            let (shop, polling) = (
                machines.client.namespace("shop"),
                Polling::every_ms(100, START_TIMEOUT),
            );
            while let Err(error) = shop.put("k", "v").ttl(Duration::from_secs(600)).await {
                pause!(polling, "{error}");
            }
            let time_ms = async || {
                machines
                    .client
                    .cluster()
                    .sessions(1)
                    .await
                    .unwrap()
                    .table_time_ms
            };
            let set_ms = time_ms().await;
            while time_ms().await < set_ms + 1_000 {
                pause!(polling, "the clock advances");
            }
        }
        let gaps = machines.back_up().await["gaps"].to_string();
        assert_eq!(gaps.contains("started twice"), boots == 2, "{gaps}");
    }
}
