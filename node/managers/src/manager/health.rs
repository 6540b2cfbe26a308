//! A manager's health checks, published as conditions on the admin port.
//!
//! A manager can work while it reaches a leader that has a majority. Each check makes a linearizable read, because a
//! partitioned manager still believes in its old leader. Only the leader reports problems of nodes and shards. An
//! outage that heals within one election is not reported.

use super::missing::{NAMES, find_problems};
use crate::raft::Group;
use std::time::Duration;
use tokio::time::Instant;
use understudy_runtime::admin::Admin;
use understudy_runtime::process::Stop;

/// The interval between checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const READ_TIMEOUT: Duration = Duration::from_millis(750);
/// The time for which reads must fail before the manager reports it. With the default settings this is one lease.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

const MAJORITY: &str = "majority";
const SLOW_DISK: &str = "slow_disk";

pub(super) async fn run(group: Group, admin: Admin, stop: Stop) {
    let mut last_ok_at = Instant::now();
    while !stop.is_stopping() {
        let started_at = Instant::now();
        match group.read(READ_TIMEOUT).await {
            Ok(_) => {
                last_ok_at = started_at;
                admin.clear(MAJORITY);
            }
            Err(_) if last_ok_at.elapsed() < GRACE_PERIOD => {}
            Err(failure) => {
                admin.set_blocking(MAJORITY, no_majority_message(&group, &failure.message))
            }
        }
        report_problems(&group, &admin);
        match group.slow_disk() {
            Some(why) => admin.set_warning(SLOW_DISK, why),
            None => admin.clear(SLOW_DISK),
        }
        tokio::select! {
            () = stop.wait() => {}
            () = tokio::time::sleep_until(started_at + CHECK_INTERVAL) => {}
        }
    }
}

fn no_majority_message(group: &Group, why: &str) -> String {
    let silent = group.silent_managers();
    match group.leader().here {
        true => format!(
            "this manager is the leader, but no majority of the managers answers it: {} unreachable; start them, or repair the network",
            list(&silent)
        ),
        false => format!("cannot reach a manager that leads a majority: {why}"),
    }
}

fn list(managers: &[u64]) -> String {
    let ids: Vec<String> = managers.iter().map(u64::to_string).collect();
    match ids.len() {
        0 => "some of them are".to_string(),
        1 => format!("manager {} is", ids[0]),
        _ => format!("managers {} are", ids.join(", ")),
    }
}

/// Publishes the cluster's problems. Only the leader knows them, and one report is enough.
fn report_problems(group: &Group, admin: &Admin) {
    let found = match (group.leader().here, group.stale()) {
        (true, Ok(view)) => {
            let silent = group.silent_managers();
            view.with(|tables| find_problems(tables, &silent))
        }
        _ => Vec::new(),
    };
    for name in NAMES.iter().copied() {
        match found.iter().find(|problem| problem.name == name) {
            Some(problem) => admin.set_warning(name, &problem.why),
            None => admin.clear(name),
        }
    }
}
