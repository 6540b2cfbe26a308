//! How a world begins: the members of its cluster, its settings and its two namespaces.

use super::sites::Sites;
use crate::dice::{Dice, Purpose};
use understudy_protocol::policy::{ConflictPolicy, DedupRetention, ReplicationFormat};
use understudy_protocol::shard::Steps;
use understudy_protocol::tables::{Command, NamespaceSettings, ReplicationMode, SettingsChange};
use understudy_protocol::time::Duration;

#[derive(Clone, Debug)]
pub struct Cluster {
    pub nodes: usize,
    pub managers: usize,
    pub clients: usize,
    /// Half of them are the first namespace's, half the second's.
    pub shards: u32,
    pub copies: usize,
    /// For each of the two namespaces.
    pub in_sync: [bool; 2],
    pub min_in_sync: u32,
    pub conflicts: [ConflictPolicy; 2],
    pub formats: [ReplicationFormat; 2],
    pub near_writers: bool,
    /// Of nodes to managers, and of primaries to copies.
    pub interval: Duration,
    pub lease: Option<Duration>,
    pub replace_after: Duration,
    pub election_timeout_max: Duration,
    /// Which outcomes are kept.
    pub keep: DedupRetention,
    /// Logs are kept for so many bytes, and for so long.
    pub log_bytes: u64,
    pub log_age: Duration,
    pub steps: Steps,
}

/// The namespace that is made again.
pub const AGAIN: &str = "again";

/// Small, so that logs are trimmed and full copies happen.
const LOG_BYTES: u64 = 4_000;
const LOG_AGE: Duration = Duration::from_millis(1_000);

impl Cluster {
    /// A usual one, and for how many microseconds faults begin.
    pub fn draw(seed: u64) -> (Cluster, u64) {
        let mut dice = Dice::new(seed, Purpose::Setup, 0);
        let nodes = dice.between(3, 5) as usize;
        let managers = if dice.permille(700) { 3 } else { 5 };
        let clients = dice.between(4, 6) as usize;
        let copies = dice.between(2, 3) as usize;
        let faults_us = dice.between(5_000_000, 12_000_000);
        let election_timeout_max = Duration::from_millis(*dice.pick(&[300, 300, 600, 1_000]));
        let replace_after = if dice.permille(500) {
            dice.between(1_500, 6_000)
        } else {
            30_000
        };
        // Not drawn, so that every other seed stays the run that it was.
        let interval = Duration::from_millis(match seed % 7 {
            3 => 50,
            5 => 400,
            _ => 100,
        });
        let least = least_lease(election_timeout_max, interval);
        let drawn = dice.permille(500);
        let drawn = drawn.then(|| dice.between(least, least + 1_000));
        let lease = drawn.or((least > 1_000).then_some(least));
        // In three of five worlds one half of the shards is in_sync; any minimum that all copies together can meet.
        let (mixed, first) = (dice.permille(600), dice.permille(500));
        let min_in_sync = dice.between(1, copies as u64) as u32;
        let mut keep = DedupRetention::default();
        if dice.permille(600) {
            keep = DedupRetention {
                entries: dice.between(3, 12) as u32,
                age: Duration::from_millis(dice.between(500, 6_000)),
            };
        }
        let cluster = Cluster {
            nodes,
            managers,
            clients,
            shards: 8,
            copies,
            in_sync: [mixed && first, mixed && !first],
            min_in_sync,
            conflicts: conflict_policies(seed),
            formats: replication_formats(seed),
            near_writers: Sites::draw(seed).is_some(),
            interval,
            lease: lease.map(Duration::from_millis),
            replace_after: Duration::from_millis(replace_after),
            election_timeout_max,
            keep,
            log_bytes: LOG_BYTES,
            log_age: LOG_AGE,
            steps: Steps::default(),
        };
        (cluster, faults_us)
    }

    /// Few shards, which get more writes each, more copies, other modes, longer leases and smaller limits.
    pub fn go_to_extremes(&mut self, dice: &mut Dice) {
        self.shards = *dice.pick(&[2, 2, 4, 8]);
        self.copies = *dice.pick(&[2, 3, 3, 3, 3, self.nodes]);
        self.in_sync = *dice.pick(&[
            [true, true],
            [true, true],
            [true, false],
            [false, true],
            [false, false],
            [false, false],
        ]);
        self.min_in_sync = (*dice.pick(&[1, 2, 2, 2, 3])).min(self.copies as u32);
        let least = least_lease(self.election_timeout_max, self.interval).max(1_000);
        if dice.permille(500) {
            self.lease = Some(Duration::from_millis(dice.between(least, least.max(5_000))));
        }
        self.log_bytes = *dice.pick(&[200, 1_000, LOG_BYTES, 100_000]);
        self.log_age = *dice.pick(&[LOG_AGE, Duration::from_millis(60_000)]);
        let usual = Steps::default();
        let trim_bytes = *dice.pick(&[1, 500]);
        let chunk_bytes = *dice.pick(&[100, 1_000, usual.chunk_bytes]);
        self.steps = Steps {
            trim_bytes,
            chunk_bytes,
            records_bytes: chunk_bytes.min(usual.records_bytes),
            catch_up_bytes: usual.catch_up_bytes.min(16 * chunk_bytes as u64),
        };
    }

    /// Two shards of one mode with tiny logs, and the usual timing: what breaks is mended within seconds, and then something else can.
    pub fn make_dense(&mut self) {
        (self.shards, self.log_bytes) = (2, self.log_bytes.min(1_000));
        self.in_sync[1] = self.in_sync[0];
        (self.interval, self.lease) = (Duration::from_millis(100), None);
        self.election_timeout_max = Duration::from_millis(300);
    }

    /// What a person would do first.
    pub fn commands(&self) -> Vec<Command> {
        let usual = Duration::from_millis(100);
        let change = SettingsChange {
            heartbeat_interval: (self.interval != usual).then_some(self.interval),
            replace_after: Some(self.replace_after),
            election_timeout_max: Some(self.election_timeout_max),
            lease: self.lease,
            ..SettingsChange::default()
        };
        vec![
            Command::SetSettings(change),
            self.namespace("first", 0),
            self.namespace("second", 1),
        ]
    }

    /// One that nobody uses, and that is made again when it was deleted.
    pub fn again(&self) -> Command {
        small_namespace(AGAIN, 1)
    }

    /// One that is made while something is broken.
    pub fn later(&self) -> Command {
        small_namespace("later", 2)
    }

    fn namespace(&self, name: &str, half: usize) -> Command {
        let mode = match self.in_sync[half] {
            true => ReplicationMode::InSync,
            false => ReplicationMode::Lazy,
        };
        Command::CreateNamespace {
            name: name.to_string(),
            shards: self.shards / 2,
            settings: NamespaceSettings {
                copies: self.copies as u32,
                mode,
                min_in_sync: self.min_in_sync,
                conflicts: self.conflicts[half],
                replication_format: self.formats[half],
                primary_near_writers: self.near_writers,
                ..NamespaceSettings::default()
            },
        }
    }
}

fn small_namespace(name: &str, shards: u32) -> Command {
    Command::CreateNamespace {
        name: name.to_string(),
        shards,
        settings: NamespaceSettings {
            copies: 2,
            ..NamespaceSettings::default()
        },
    }
}

/// In milliseconds.
fn least_lease(election_timeout_max: Duration, interval: Duration) -> u64 {
    election_timeout_max.as_millis() * 2 + interval.as_millis() * 2
}

/// In two of five worlds one of the namespaces, or both, do not have orphans applied.
fn conflict_policies(seed: u64) -> [ConflictPolicy; 2] {
    let mut dice = Dice::new(seed, Purpose::Policies, 0);
    let reapply = ConflictPolicy::ReapplyIfUnchanged;
    let mut policies = [reapply; 2];
    if dice.permille(400) {
        let others = [ConflictPolicy::Discard, ConflictPolicy::HoldForAPerson];
        policies[dice.index(2)] = *dice.pick(&others);
        if dice.permille(300) {
            policies = [policies[0], *dice.pick(&others)];
        }
    }
    policies
}

/// In which format each of the namespaces sends its records to the copies: each as often as the others.
fn replication_formats(seed: u64) -> [ReplicationFormat; 2] {
    let mut dice = Dice::new(seed, Purpose::ReplicationFormat, 0);
    let forms = [
        ReplicationFormat::Components,
        ReplicationFormat::Operation,
        ReplicationFormat::Object,
    ];
    [0; 2].map(|_| *dice.pick(&forms))
}
