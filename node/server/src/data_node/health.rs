//! A node's health checks: its disk, threads, leases and links, and whether the managers have a leader.
//!
//! The checks run continuously and set conditions on the admin port. A problem is only reported if it lasts longer than
//! a failover, and if several checks in a row see it. A single failed check usually means that the process or the whole
//! machine has just stalled.

use super::heartbeat;
use super::node::Node;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use understudy_proto::failure::Reason;
use understudy_proto::member_name;
use understudy_protocol::control::message::{Claim, Link};
use understudy_protocol::shard::ReadLevel;
use understudy_protocol::time::{Duration as CoreDuration, Instant};
use understudy_runtime::admin::{Admin, DISK_FULL};
use understudy_runtime::clock;
use understudy_store::storage::State;

/// The interval between checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The minimum duration of a reported problem. With the default settings this is one lease.
const GRACE_PERIOD: CoreDuration = CoreDuration::from_millis(1_000);
/// The number of consecutive checks that must see a problem.
const CHECKS_MIN: u32 = 3;
/// The maximum number of shards without a managers' lease that are probed for a lease from their replicas.
const PROBED_SHARDS_MAX: usize = 16;
/// The timeout of such a probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

const DISK: &str = "disk";
const MANAGERS: &str = "managers";
const LEASES: &str = "leases";
const REPLICATION: &str = "replication";

pub(super) async fn run(node: Arc<Node>, admin: Admin) {
    tokio::join!(node.probe_suspects(), check(node.clone(), admin));
}

async fn check(node: Arc<Node>, admin: Admin) {
    let started_at = clock::now();
    let (mut disk_stall, mut leaderless) = (Debounce::new(started_at), Debounce::new(started_at));
    let mut lease_loss = Debounce::new(started_at);
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        check_disk(&node, &admin, started_at, &mut disk_stall);
        check_managers(&node, &admin, started_at, &mut leaderless);
        check_links(&node, &admin);
        let missing = without_lease(&node).await;
        let persists = lease_loss.observe(missing.is_some(), clock::now(), grace_period(&node));
        let lacks_all = persists && missing.as_ref().is_some_and(|missing| missing.all);
        node.lacks_leases.store(lacks_all, Relaxed);
        match missing {
            None => admin.clear(LEASES),
            Some(missing) if persists => missing.report(&admin),
            Some(_) => {}
        }
    }
}

/// Completes when an essential thread has panicked. Returns the reason why the process has to exit.
pub(super) async fn wait_for_panic(node: &Node) -> &'static str {
    loop {
        if node.host.panicked() {
            return "a data thread has panicked (see the preceding log messages): start this node again";
        }
        if node.writer.panicked() {
            return "the store's writer thread has panicked (see the preceding log messages): start this node again";
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// A filter that separates lasting problems from momentary ones.
struct Debounce {
    /// The last time at which the problem was absent.
    healthy_at: Instant,
    /// The number of checks that have seen the problem since then.
    checks: u32,
}

impl Debounce {
    fn new(now: Instant) -> Debounce {
        Debounce {
            healthy_at: now,
            checks: 0,
        }
    }

    /// Records one check. Returns whether the problem has lasted for `grace` and for `CHECKS_MIN` checks.
    fn observe(&mut self, is_present: bool, now: Instant, grace: CoreDuration) -> bool {
        if !is_present {
            *self = Debounce::new(now);
            return false;
        }
        self.checks += 1;
        self.checks >= CHECKS_MIN && now.since(self.healthy_at) >= grace
    }
}

/// Returns the length of the default lease for the managers' heartbeat interval, and at least `GRACE_PERIOD`.
fn grace_period(node: &Node) -> CoreDuration {
    let control = node.control();
    control.interval().scale(5, 2).max(GRACE_PERIOD)
}

fn check_disk(node: &Node, admin: &Admin, started_at: Instant, disk_stall: &mut Debounce) {
    let now = clock::now();
    match node.writer.state() {
        State::Failed(failure) if failure.reason == Reason::StorageCorrupt => admin.set_blocking(
            DISK,
            format!(
                "its store is damaged, and takes no writes before a restart: {}",
                failure.message
            ),
        ),
        State::Failed(failure) => admin.set_blocking(
            DISK,
            format!(
                "its store takes no writes before a restart: {}",
                failure.message
            ),
        ),
        State::Full => admin.set_blocking(DISK, DISK_FULL),
        State::Writing => {
            let stalled =
                now.since(started_at) >= GRACE_PERIOD && !heartbeat::is_progressing(node, now);
            // `is_progressing` already allows one second, so no further grace is needed.
            if disk_stall.observe(stalled, now, CoreDuration::ZERO) {
                let why =
                    "its disk, or a thread of its shards, has not answered for more than a second";
                admin.set_blocking(DISK, why);
            } else if !stalled {
                admin.clear(DISK);
            }
        }
    }
}

fn check_managers(node: &Node, admin: &Admin, started_at: Instant, leaderless: &mut Debounce) {
    let last_response = {
        let control = node.control();
        control.accepted_at().unwrap_or(started_at)
    };
    let now = clock::now();
    let silent = now.since(last_response) >= grace_period(node);
    if leaderless.observe(silent, now, CoreDuration::ZERO) {
        admin.set_warning(
            MANAGERS,
            "no leading manager answers: a majority of them is missing, or this node is cut off; known clients are served while the copies \
             reach each other; new clients and failovers wait",
        );
    } else if !silent {
        admin.clear(MANAGERS);
    }
}

/// Publishes the broken links. The leader detects them, because that needs the observations of both ends.
fn check_links(node: &Node, admin: &Admin) {
    let links = node.control().broken_links().to_vec();
    if links.is_empty() {
        admin.clear(REPLICATION);
        return;
    }
    let directory = node.directory.read();
    let describe = |link: &Link| {
        let address = directory.internal_address(link.to).unwrap_or_default();
        let [from, to] = [link.from, link.to]
            .map(|id| member_name::node(id.0, directory.node(id).map_or("", |it| &it.name)));
        format!("from {from} to {to} at {address}")
    };
    let links: Vec<String> = links.iter().map(describe).collect();
    drop(directory);
    let why = format!(
        "copies are degraded, because no replication traffic arrives {}: check the network and advertise.internal",
        links.join(", ")
    );
    admin.set_warning(REPLICATION, why);
}

/// The finding that this process lacks a lease for shards of which it is the primary.
struct WithoutLease {
    /// Whether that affects all its primaries.
    all: bool,
}

impl WithoutLease {
    fn report(&self, admin: &Admin) {
        match self.all {
            true => admin.set_blocking(
                LEASES,
                "it has no lease as primary: neither a leading manager nor the other copies answer",
            ),
            false => admin.set_warning(
                LEASES,
                "it has no lease for some of the shards of which it is the primary: no manager leads, and other copies of these shards do not answer",
            ),
        }
    }
}

/// Finds primaries without a lease. The managers' lease normally covers all of them. Where it does not, a shard may
/// have a lease from its replicas.
async fn without_lease(node: &Node) -> Option<WithoutLease> {
    let (claims, unleased): (usize, Vec<Claim>) = {
        let control = node.control();
        let now = clock::now();
        let lacks_lease = |claim: &Claim| !control.holds(claim.shard, claim.epoch, now);
        let leases = control.leases();
        (
            leases.claims().count(),
            leases.claims().filter(lacks_lease).collect(),
        )
    };
    let probes = unleased
        .iter()
        .take(PROBED_SHARDS_MAX)
        .map(|claim| async move {
            let view = node.host.view(claim.shard, ReadLevel::Primary);
            match tokio::time::timeout(PROBE_TIMEOUT, view).await {
                Ok(response) => response.is_err_and(|failure| failure.reason == Reason::NoLease),
                Err(_) => true,
            }
        });
    let results = futures::future::join_all(probes).await;
    let lacking = results.iter().filter(|lacking| **lacking).count();
    let all = lacking == results.len() && unleased.len() == claims;
    (lacking > 0).then_some(WithoutLease { all })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problem_seen_once_after_a_process_stall_is_not_reported() {
        let at = |ms| Instant::ZERO + CoreDuration::from_millis(ms);
        let mut trouble = Debounce::new(at(0));
        assert!(
            !trouble.observe(true, at(9_000), GRACE_PERIOD),
            "it was frozen"
        );
        assert!(!trouble.observe(false, at(9_200), GRACE_PERIOD));
        let reported = |trouble: &mut Debounce, ms| trouble.observe(true, at(ms), GRACE_PERIOD);
        let checks = [9_400, 9_600, 9_800, 10_000, 10_200];
        let reported = checks.map(|ms| reported(&mut trouble, ms));
        assert_eq!(reported, [false, false, false, false, true]);
    }
}
