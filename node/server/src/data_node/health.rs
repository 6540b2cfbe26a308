//! Whether this node can do its work: its disk, its threads, its leases and its links, and whether a manager leads.
//!
//! It looks all the time, and sets conditions at the admin port. It says nothing of what heals within a failover, nor of what
//! only one look sees: then this process, or the whole machine, stood still.

use super::heartbeat;
use super::node::Node;
use std::sync::Arc;
use std::time::Duration;
use understudy_ports::admin::{Admin, DISK_FULL};
use understudy_ports::clock;
use understudy_proto::failure::Reason;
use understudy_protocol::control::message::{Claim, Link};
use understudy_protocol::shard::ReadLevel;
use understudy_protocol::time::{Duration as Length, Instant};
use understudy_store::storage::State;

/// Between two looks.
const LOOK: Duration = Duration::from_millis(200);
/// How long something has to last at least; with the default settings that is one lease.
const PATIENCE: Length = Length::from_millis(1_000);
/// At how many looks in a row it has to be so.
const LOOKS: u32 = 3;
/// Shards without the managers' lease that are asked whether their copies give them one.
const ASKED_MAX: usize = 16;
/// How long they may take to tell.
const TELL_LIMIT: Duration = Duration::from_millis(500);

const DISK: &str = "disk";
const MANAGERS: &str = "managers";
const LEASES: &str = "leases";
const REPLICATION: &str = "replication";

pub(super) async fn run(node: Arc<Node>, admin: Admin) {
    let began = clock::now();
    let (mut hangs, mut unled) = (Debounce::new(began), Debounce::new(began));
    let mut unleased = Debounce::new(began);
    loop {
        tokio::time::sleep(LOOK).await;
        look_at_disk(&node, &admin, began, &mut hangs);
        look_at_managers(&node, &admin, began, &mut unled);
        look_at_links(&node, &admin);
        let without = without_lease(&node).await;
        let lasts = unleased.lasts(without.is_some(), clock::now(), patience(&node));
        match without {
            None => admin.clear(LEASES),
            Some(without) if lasts => without.tell(&admin),
            Some(_) => {}
        }
    }
}

/// Ends when a thread panicked without which this node cannot work; tells why the process has to end.
pub(super) async fn until_panic(node: &Node) -> &'static str {
    loop {
        if node.host.panicked() {
            return "a thread of its shards has panicked, as its last messages say: start this node again";
        }
        if node.writer.panicked() {
            return "the thread that writes its store has panicked, as its last messages say: start this node again";
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Tells what lasts from what is only for a moment.
struct Debounce {
    /// When it was last seen not to be there.
    well_at: Instant,
    /// Looks that saw it since.
    looks: u32,
}

impl Debounce {
    fn new(now: Instant) -> Debounce {
        Debounce {
            well_at: now,
            looks: 0,
        }
    }

    /// Takes in a look. Whether it lasts for so long by now.
    fn lasts(&mut self, is_there: bool, now: Instant, patience: Length) -> bool {
        if !is_there {
            *self = Debounce::new(now);
            return false;
        }
        self.looks += 1;
        self.looks >= LOOKS && now.since(self.well_at) >= patience
    }
}

/// As long as the default lease is for the interval that the managers set.
fn patience(node: &Node) -> Length {
    let control = node.control();
    control.interval().scale(5, 2).max(PATIENCE)
}

fn look_at_disk(node: &Node, admin: &Admin, began: Instant, hangs: &mut Debounce) {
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
            let stands = now.since(began) >= PATIENCE && !heartbeat::progresses(node, now);
            // It stood for a second before that was seen.
            if hangs.lasts(stands, now, Length::ZERO) {
                let why =
                    "its disk, or a thread of its shards, has not answered for more than a second";
                admin.set_blocking(DISK, why);
            } else if !stands {
                admin.clear(DISK);
            }
        }
    }
}

fn look_at_managers(node: &Node, admin: &Admin, began: Instant, unled: &mut Debounce) {
    let led_at = {
        let control = node.control();
        control.led_at().unwrap_or(began)
    };
    let now = clock::now();
    let silent = now.since(led_at) >= patience(node);
    if unled.lasts(silent, now, Length::ZERO) {
        admin.set_warning(
            MANAGERS,
            "no leading manager answers: a majority of them is missing, or this node is cut off; known clients go on while the copies \
             see each other, new ones and failovers wait",
        );
    } else if !silent {
        admin.clear(MANAGERS);
    }
}

/// The leader finds broken links, because that takes the observations of both ends.
fn look_at_links(node: &Node, admin: &Admin) {
    let links = node.control().broken_links().to_vec();
    if links.is_empty() {
        admin.clear(REPLICATION);
        return;
    }
    let directory = node.directory.read();
    let describe = |link: &Link| {
        let address = directory.internal_address(link.to).unwrap_or_default();
        format!("from node {} to node {} at {address}", link.from, link.to)
    };
    let links: Vec<String> = links.iter().map(describe).collect();
    drop(directory);
    let why = format!(
        "copies are degraded, because no replication traffic arrives {}: check the network and advertise.internal",
        links.join(", ")
    );
    admin.set_warning(REPLICATION, why);
}

/// What this process is the primary of and cannot serve.
struct WithoutLease {
    /// Whether that is everything that it is primary of.
    all: bool,
}

impl WithoutLease {
    fn tell(&self, admin: &Admin) {
        match self.all {
            true => admin.set_blocking(
                LEASES,
                "it has no lease as primary: neither a leading manager nor the other copies answer",
            ),
            false => admin.set_warning(
                LEASES,
                "it has no lease for some of the shards of which it is the primary: no manager leads, and copies of them are away",
            ),
        }
    }
}

/// The managers' lease covers all claims, as a rule; where it does not, a shard may have one from its copies.
async fn without_lease(node: &Node) -> Option<WithoutLease> {
    let (claims, open): (usize, Vec<Claim>) = {
        let control = node.control();
        let now = clock::now();
        let open = |claim: &Claim| !control.holds(claim.shard, claim.epoch, now);
        let leases = control.leases();
        (
            leases.claims().count(),
            leases.claims().filter(open).collect(),
        )
    };
    let asking = open.iter().take(ASKED_MAX).map(|claim| async move {
        let view = node.host.view(claim.shard, ReadLevel::Primary);
        match tokio::time::timeout(TELL_LIMIT, view).await {
            Ok(answer) => answer.is_err_and(|failure| failure.reason == Reason::NoLease),
            Err(_) => true,
        }
    });
    let asked = futures::future::join_all(asking).await;
    let without = asked.iter().filter(|without| **without).count();
    let all = without == asked.len() && open.len() == claims;
    (without > 0).then_some(WithoutLease { all })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_one_look_sees_after_a_pause_of_the_process_is_not_told() {
        let at = |ms| Instant::ZERO + Length::from_millis(ms);
        let mut trouble = Debounce::new(at(0));
        assert!(!trouble.lasts(true, at(9_000), PATIENCE), "it was frozen");
        assert!(!trouble.lasts(false, at(9_200), PATIENCE));
        let told = |trouble: &mut Debounce, ms| trouble.lasts(true, at(ms), PATIENCE);
        let looks = [9_400, 9_600, 9_800, 10_000, 10_200];
        let told = looks.map(|ms| told(&mut trouble, ms));
        assert_eq!(told, [false, false, false, false, true]);
    }
}
