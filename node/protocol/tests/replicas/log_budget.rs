//! Tests that the shards of a namespace share one log budget, and that the budget does not affect lagging replicas.

use crate::replicas::process::{Process, SHARD, assignment, process, put, settings};
use understudy_proto::limits::{LOG_BYTES_MIN, SHARDS_PER_NAMESPACE_MAX};
use understudy_proto::{NamespaceId, NodeId, Revision};
use understudy_protocol::control::message::AssignmentRequest;
use understudy_protocol::policy::{LOG_BUDGET_BYTES, LOG_BYTES_DEFAULT, LogRetention};
use understudy_protocol::replicas::Notice;
use understudy_protocol::shard::Settings;
use understudy_protocol::tables::{Namespace, NamespaceSettings};
use understudy_protocol::time::Duration;

pub const MIB: u64 = 1024 * 1024;

pub fn retention(shards: u32, log_bytes: Option<u64>) -> LogRetention {
    let namespace = Namespace {
        id: NamespaceId(1),
        revision: Revision(1),
        name: "main".to_string(),
        first_shard: SHARD,
        shards,
        settings: NamespaceSettings {
            log_bytes,
            ..NamespaceSettings::default()
        },
        origin: None,
        growth: None,
        earlier: Vec::new(),
    };
    namespace.log_retention()
}

/// One shard of a namespace, with a primary and a secondary.
pub struct Shard {
    pub replicas: [Process; 2],
    sequence: u64,
}

impl Shard {
    pub fn new(retention: LogRetention, node_bytes: u64) -> Shard {
        let replicas = [1, 2].map(|node| {
            let settings = Settings {
                log_bytes: node_bytes,
                log_age: Duration::from_millis(3_600_000),
                ..settings()
            };
            let mut replica = Process::with(process(node, 1), settings);
            replica.clients.log_retention = retention;
            replica.assign(assignment(1, 4, process(1, 1), &[process(2, 1).copy()]));
            replica
        });
        let mut shard = Shard {
            replicas,
            sequence: 0,
        };
        shard.run(2);
        shard
    }

    /// Logs at least `bytes`, in records of about 8 kB.
    pub fn write(&mut self, bytes: u64) {
        for _ in 0..bytes / 4_000 {
            self.sequence += 1;
            self.replicas[0].write(SHARD, self.sequence, vec![put(4_000)]);
        }
    }

    pub fn run(&mut self, seconds: u32) {
        let [first, second] = &mut self.replicas;
        for _ in 0..100 * seconds {
            first.wall_ms += 10;
            second.wall_ms += 10;
            first.pass_10_ms();
            second.pass_10_ms();
            first.deliver(NodeId(1), second);
            second.deliver(NodeId(2), first);
        }
    }

    pub fn log_bytes(&self) -> [u64; 2] {
        self.replicas.each_ref().map(|it| it.log_bytes(SHARD))
    }

    fn assert_within_budget(&self, shards: u32) {
        for bytes in self.log_bytes() {
            let total = bytes * u64::from(shards);
            let allowed = LOG_BUDGET_BYTES..=LOG_BUDGET_BYTES * 5 / 4;
            assert!(allowed.contains(&total), "{shards} shards keep {total}");
        }
    }
}

#[test]
fn logs_stay_within_a_quarter_above_the_budget() {
    for shards in [256, 1_000, SHARDS_PER_NAMESPACE_MAX] {
        let share = LOG_BUDGET_BYTES / u64::from(shards);
        let mut shard = Shard::new(retention(shards, None), LOG_BYTES_DEFAULT);
        shard.write(share);
        // The log ends at different distances from a trim point.
        for _ in 0..8 {
            shard.write(50_000);
            shard.run(12);
            shard.assert_within_budget(shards);
        }
    }
}

#[test]
fn only_more_than_16_shards_get_less_than_the_default_size() {
    let share = |shards| retention(shards, None).budget_share(LOG_BYTES_DEFAULT);
    assert_eq!([0, 1, 16].map(share), [None; 3]);
    assert_eq!(share(17), Some(LOG_BUDGET_BYTES / 17));
    assert_eq!(share(SHARDS_PER_NAMESPACE_MAX), Some(LOG_BYTES_MIN));
}

#[test]
fn a_configured_size_applies_to_each_shard() {
    for (log_bytes, node_bytes) in [
        (Some(LOG_BYTES_DEFAULT), LOG_BYTES_DEFAULT),
        (None, 8 * MIB),
    ] {
        let mut shard = Shard::new(retention(4_096, log_bytes), node_bytes);
        shard.write(MIB);
        let [written, _] = shard.log_bytes();
        shard.run(12);
        assert_eq!(shard.log_bytes(), [written; 2]);
    }
}

#[test]
fn a_new_primary_trims_an_inherited_log_to_its_share() {
    let mut shard = Shard::new(retention(16, None), LOG_BYTES_DEFAULT);
    shard.write(MIB);
    shard.run(12);
    for replica in &mut shard.replicas {
        replica.clients.log_retention = retention(4_096, None);
        replica.assign(assignment(2, 5, process(2, 1), &[process(1, 1).copy()]));
    }
    shard.run(20);
    shard.assert_within_budget(4_096);
}

fn is_demotion(notice: &Notice) -> bool {
    matches!(
        notice,
        Notice::Request(AssignmentRequest::MarkJoining { .. })
    )
}

/// The second case shows that the same lag demotes the secondary if the size is configured.
#[test]
fn a_secondary_may_lag_by_many_times_the_share() {
    for (log_bytes, is_demoted) in [(None, false), (Some(LOG_BYTES_MIN), true)] {
        let mut shard = Shard::new(retention(4_096, log_bytes), LOG_BYTES_DEFAULT);
        shard.write(8 * LOG_BYTES_MIN);
        let primary = &mut shard.replicas[0];
        let written = primary.log_bytes(SHARD);
        for _ in 0..5 {
            primary.pass_a_second();
            primary.outbox.clear();
        }
        assert_eq!(primary.notices.iter().any(is_demotion), is_demoted);
        assert!(primary.log_bytes(SHARD) + 1_000 > written);
        if !is_demoted {
            shard.run(20);
            shard.assert_within_budget(4_096);
        }
    }
}

#[test]
fn the_budget_spares_young_records() {
    let mut shard = Shard::new(retention(4_096, None), LOG_BYTES_DEFAULT);
    shard.write(MIB);
    let [written, _] = shard.log_bytes();
    shard.run(7);
    assert_eq!(shard.log_bytes(), [written; 2]);
    shard.run(5);
    shard.assert_within_budget(4_096);
}

#[test]
fn the_budget_waits_for_the_position_of_a_joining_replica() {
    let mut shard = Shard::new(retention(4_096, None), LOG_BYTES_DEFAULT);
    shard.write(MIB);
    let [written, _] = shard.log_bytes();
    for replica in &mut shard.replicas {
        let mut with_joining = assignment(2, 4, process(1, 1), &[process(2, 1).copy()]);
        with_joining.joining.push(process(3, 1).copy());
        replica.assign(with_joining);
    }
    shard.run(12);
    assert_eq!(shard.log_bytes(), [written; 2]);
}
