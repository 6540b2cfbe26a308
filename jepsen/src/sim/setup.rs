//! The initial cluster of a world: its members, its settings and its namespaces.

use super::sites::Sites;
use crate::rng::{Purpose, SeededRng};
use understudy_protocol::policy::{ConflictPolicy, DedupRetention, ReplicationFormat};
use understudy_protocol::shard::Steps;
use understudy_protocol::tables::{Command, NamespaceSettings, ReplicationMode, SettingsChange};
use understudy_protocol::time::Duration;

#[derive(Clone, Debug)]
pub struct Cluster {
    pub nodes: usize,
    pub managers: usize,
    pub clients: usize,
    /// The total number of shards. Each namespace has half of them, unless there is only one.
    pub shards: u32,
    pub copies: usize,
    /// Whether each of the two namespaces begins in the mode `in_sync`.
    pub in_sync: [bool; 2],
    pub min_in_sync: u32,
    pub conflicts: [ConflictPolicy; 2],
    pub formats: [ReplicationFormat; 2],
    pub near_writers: bool,
    /// The heartbeat interval, from nodes to managers and from primaries to replicas.
    pub interval: Duration,
    pub lease: Option<Duration>,
    pub replace_after: Duration,
    pub election_timeout_max: Duration,
    /// The retention of dedup entries.
    pub keep: DedupRetention,
    /// The retention of logs, by size and by age.
    pub log_bytes: u64,
    pub log_age: Duration,
    /// The sizes of log trims, chunks and replication messages.
    pub steps: Steps,
}

/// The names of the namespaces that the clients use.
pub const NAMESPACES: [&str; 2] = ["first", "second"];
/// The name of the namespace that is deleted and recreated.
pub const RECREATED: &str = "again";

/// Small, so that logs are trimmed and snapshots happen.
pub const LOG_BYTES: u64 = 4_000;
const LOG_AGE: Duration = Duration::from_millis(1_000);

impl Cluster {
    /// Draws an ordinary cluster, and the length of the fault phase in microseconds.
    pub fn draw(seed: u64) -> (Cluster, u64) {
        let mut rng = SeededRng::new(seed, Purpose::Setup, 0);
        let nodes = rng.between(3, 5) as usize;
        let managers = if rng.permille(700) { 3 } else { 5 };
        let clients = rng.between(4, 6) as usize;
        let copies = rng.between(2, 3) as usize;
        let faults_us = rng.between(5_000_000, 12_000_000);
        let election_timeout_max = Duration::from_millis(*rng.pick(&[300, 300, 600, 1_000]));
        let replace_after = if rng.permille(500) {
            rng.between(1_500, 6_000)
        } else {
            30_000
        };
        // The interval uses no random draw, so that all other seeds replay unchanged.
        let interval = Duration::from_millis(match seed % 7 {
            3 => 50,
            5 => 400,
            _ => 100,
        });
        let min_lease = lease_min_ms(election_timeout_max, interval);
        let drawn = rng.permille(500);
        let drawn = drawn.then(|| rng.between(min_lease, min_lease + 1_000));
        let lease = drawn.or((min_lease > 1_000).then_some(min_lease));
        // In three of five worlds, half of the shards are `in_sync`, with any minimum that the replica count allows.
        let (mixed, first) = (rng.permille(600), rng.permille(500));
        let min_in_sync = rng.between(1, copies as u64) as u32;
        let mut keep = DedupRetention::default();
        if rng.permille(600) {
            keep = DedupRetention {
                entries: rng.between(3, 12) as u32,
                age: Duration::from_millis(rng.between(500, 6_000)),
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

    /// Draws extreme values: few shards with more writes each, more replicas, other modes, longer leases and smaller
    /// limits.
    pub fn make_extreme(&mut self, rng: &mut SeededRng) {
        self.shards = *rng.pick(&[2, 2, 4, 8]);
        self.copies = *rng.pick(&[2, 3, 3, 3, 3, self.nodes]);
        self.in_sync = *rng.pick(&[
            [true, true],
            [true, true],
            [true, false],
            [false, true],
            [false, false],
            [false, false],
        ]);
        self.min_in_sync = (*rng.pick(&[1, 2, 2, 2, 3])).min(self.copies as u32);
        let min_lease = lease_min_ms(self.election_timeout_max, self.interval).max(1_000);
        if rng.permille(500) {
            self.lease = Some(Duration::from_millis(
                rng.between(min_lease, min_lease.max(5_000)),
            ));
        }
        self.log_bytes = *rng.pick(&[200, 1_000, LOG_BYTES, 100_000]);
        self.log_age = *rng.pick(&[LOG_AGE, Duration::from_millis(60_000)]);
        let defaults = Steps::default();
        let trim_bytes = *rng.pick(&[1, 500]);
        let chunk_bytes = *rng.pick(&[100, 1_000, defaults.chunk_bytes]);
        self.steps = Steps {
            trim_bytes,
            chunk_bytes,
            records_bytes: chunk_bytes.min(defaults.records_bytes),
            catch_up_bytes: defaults.catch_up_bytes.min(16 * chunk_bytes as u64),
            object_bytes: 4 * chunk_bytes,
            pending_bytes: 64 * chunk_bytes,
        };
    }

    /// Uses two shards of one mode with tiny logs and default timing, so that the cluster recovers within seconds and
    /// the next fault can hit.
    pub fn make_dense(&mut self) {
        (self.shards, self.log_bytes) = (2, self.log_bytes.min(1_000));
        self.in_sync[1] = self.in_sync[0];
        (self.interval, self.lease) = (Duration::from_millis(100), None);
        self.election_timeout_max = Duration::from_millis(300);
    }

    /// Returns the operator's commands that set up the cluster. With `is_single`, the first namespace has all shards.
    pub fn commands(&self, is_single: bool, transactions: bool) -> Vec<Command> {
        let default = Duration::from_millis(100);
        let change = SettingsChange {
            heartbeat_interval: (self.interval != default).then_some(self.interval),
            replace_after: Some(self.replace_after),
            election_timeout_max: Some(self.election_timeout_max),
            lease: self.lease,
            ..SettingsChange::default()
        };
        let shards = self.shards / if is_single { 1 } else { 2 };
        let mut commands = vec![
            Command::SetSettings(change),
            self.namespace(0, shards, transactions),
        ];
        commands.extend((!is_single).then(|| self.namespace(1, shards, false)));
        commands
    }

    /// Returns the command that creates an unused namespace, which a fault deletes and recreates.
    pub fn recreated_namespace(&self) -> Command {
        small_namespace(RECREATED, 1)
    }

    /// Returns the command that creates a namespace while a node is broken.
    pub fn late_namespace(&self) -> Command {
        small_namespace("later", 2)
    }

    fn namespace(&self, half: usize, shards: u32, transactions: bool) -> Command {
        let mode = match self.in_sync[half] {
            true => ReplicationMode::InSync,
            false => ReplicationMode::Lazy,
        };
        // The namespaces are created before the feature level allows merging. The nodes take the policy from the world.
        let conflicts = match self.conflicts[half] {
            ConflictPolicy::Merge => ConflictPolicy::ReapplyIfUnchanged,
            policy => policy,
        };
        Command::CreateNamespace {
            name: NAMESPACES[half].to_string(),
            shards,
            settings: NamespaceSettings {
                copies: self.copies as u32,
                mode,
                min_in_sync: self.min_in_sync,
                conflicts,
                replication_format: self.formats[half],
                primary_near_writers: self.near_writers,
                transactions,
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

/// Returns the shortest allowed lease in milliseconds.
fn lease_min_ms(election_timeout_max: Duration, interval: Duration) -> u64 {
    election_timeout_max.as_millis() * 2 + interval.as_millis() * 2
}

/// In two of five worlds, one or both namespaces do not reapply orphans.
fn conflict_policies(seed: u64) -> [ConflictPolicy; 2] {
    let mut rng = SeededRng::new(seed, Purpose::Policies, 0);
    let reapply = ConflictPolicy::ReapplyIfUnchanged;
    let mut policies = [reapply; 2];
    if rng.permille(400) {
        let others = [ConflictPolicy::Discard, ConflictPolicy::HoldForAPerson];
        policies[rng.index(2)] = *rng.pick(&others);
        if rng.permille(300) {
            policies = [policies[0], *rng.pick(&others)];
        }
    }
    policies
}

/// Draws each namespace's replication format uniformly.
fn replication_formats(seed: u64) -> [ReplicationFormat; 2] {
    let mut rng = SeededRng::new(seed, Purpose::ReplicationFormat, 0);
    let forms = [
        ReplicationFormat::Components,
        ReplicationFormat::Operation,
        ReplicationFormat::Object,
    ];
    [0; 2].map(|_| *rng.pick(&forms))
}
