//! Tests what an operator meets: the results of commands, lost and damaged disks, and the memory limit.

mod commands;
mod disks;
mod growth;
mod import;
mod memory;
mod prefixes;
mod recreation;
mod transactions;

use crate::polling::{Polling, pause};
use crate::run_cli::{Ended, ask};
use std::time::Duration;
use understudy_devcluster::local_cluster::{LocalCluster, http_get};

const TIMEOUT: Duration = Duration::from_secs(90);

fn try_run(cluster: &LocalCluster, command: &str, input: &str) -> Ended {
    let args: Vec<&str> = command.split(' ').collect();
    ask(&cluster.endpoints().join(","), &args, input.as_bytes())
}

fn feed(cluster: &LocalCluster, command: &str, input: &str, status: i32) -> Ended {
    let ended = try_run(cluster, command, input);
    assert_eq!(ended.status, status, "{command}: {}", ended.stderr);
    ended
}

fn run(cluster: &LocalCluster, command: &str, status: i32) -> Ended {
    feed(cluster, command, "", status)
}

async fn until_success(cluster: &LocalCluster, command: &str) {
    let polling = Polling::every_ms(200, TIMEOUT);
    while try_run(cluster, command, "").status != 0 {
        pause!(polling, "{command}");
    }
}

async fn until_metric(cluster: &LocalCluster, line: &str) {
    let (port, polling) = (
        cluster.member("node-1").unwrap().ports.admin,
        Polling::every_ms(200, TIMEOUT),
    );
    while !http_get(port, "/metrics")
        .await
        .unwrap()
        .1
        .lines()
        .any(|it| it == line)
    {
        pause!(polling, "{line}");
    }
}
