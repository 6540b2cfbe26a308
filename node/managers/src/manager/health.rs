//! A manager's health checks, published as conditions on the admin port.
//!
//! A manager can work while it reaches a leader that has a majority. Each check makes a linearizable read, because a
//! partitioned manager still believes in its old leader. Only the leader reports problems of nodes and shards. An
//! outage that heals within one election is not reported.

use super::problems::{MAJORITY, Observed, conditions, find_problems};
use super::services::wrong_clock::WrongClock;
use crate::raft::{Group, LeaderRequest, LeaderResponse};
use std::time::Duration;
use tokio::time::Instant;
use understudy_protocol::control::NodeProblems;
use understudy_runtime::admin::Admin;
use understudy_runtime::process::Stop;

/// The interval between checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const READ_TIMEOUT: Duration = Duration::from_millis(750);
/// The time for which reads must fail before the manager reports it. With the default settings this is one lease.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

const DISK: &str = "disk";
const SLOW_DISK: &str = "slow_disk";

pub(super) async fn run(group: Group, admin: Admin, stop: Stop) {
    let mut last_ok_at = Instant::now();
    let mut reported = NodeProblems::default();
    let mut has_majority = false;
    let mut wrong_clock = WrongClock::new(group.clone());
    while !stop.is_stopping() {
        let started_at = Instant::now();
        match group.read(READ_TIMEOUT).await {
            Ok(_) => {
                last_ok_at = started_at;
                has_majority = true;
                admin.clear(MAJORITY);
            }
            Err(_) if last_ok_at.elapsed() < GRACE_PERIOD => {}
            Err(failure) => {
                has_majority = false;
                admin.set_blocking(MAJORITY, no_majority_message(&group, &failure.message))
            }
        }
        // After a timeout the last report stays, so that its conditions do not flap.
        reported = node_problems(&group).await.unwrap_or(reported);
        report_problems(&group, &admin, &reported, has_majority);
        wrong_clock.observe(reported.clock_error_ms).await;
        match super::disk_reserve::warning(&group) {
            Some(why) => admin.set_warning(DISK, why),
            None => admin.clear(DISK),
        }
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
            list(group, &silent)
        ),
        false => format!("cannot reach a manager that leads a majority: {why}"),
    }
}

fn list(group: &Group, managers: &[u64]) -> String {
    let names: Vec<String> = managers
        .iter()
        .map(|id| group.describe_manager(*id))
        .collect();
    match names.len() {
        0 => "some of them are".to_string(),
        1 => format!("{} is", names[0]),
        _ => format!("{} are", names.join(", ")),
    }
}

async fn node_problems(group: &Group) -> Option<NodeProblems> {
    if !group.leader().here {
        return Some(NodeProblems::default());
    }
    match group
        .ask_leader(LeaderRequest::NodeProblems, CHECK_INTERVAL)
        .await
    {
        Ok(LeaderResponse::NodeProblems(problems)) => Some(problems),
        _ => None,
    }
}

/// Publishes the cluster's problems. Only a leader with a majority knows them, and one report is enough.
fn report_problems(group: &Group, admin: &Admin, reported: &NodeProblems, has_majority: bool) {
    let found = match (group.leader().here && has_majority, group.stale()) {
        (true, Ok(view)) => {
            let silent = group.silent_managers();
            view.with(|tables| {
                find_problems(&Observed {
                    tables,
                    silent: &silent,
                    reported,
                })
            })
        }
        _ => Vec::new(),
    };
    for condition in conditions() {
        let problems = found.iter().filter(|it| it.condition == condition);
        let texts: Vec<&str> = problems.map(|it| it.text.as_str()).collect();
        match texts.is_empty() {
            true => admin.clear(condition),
            false => admin.set_warning(condition, texts.join("; ")),
        }
    }
}
