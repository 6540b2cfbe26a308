//! A test double for a node's view of client sessions and namespace settings.

use crate::policy::{
    CompactionRule, ConflictPolicy, DedupRetention, LogHold, LogRetention, ReplicationFormat,
};
use crate::shard::effect::{ClientSession, Clients};
use crate::transaction::Layout;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::{ClientId, ReplicaId, Revision, ShardId};

/// All sessions are open, except those in `ended`.
#[derive(Clone, Default, Debug)]
pub struct KnownClients {
    pub ended: BTreeSet<ClientId>,
    pub revision: Revision,
    pub dedup_retention: DedupRetention,
    /// The default for shards without an entry in `conflict_policies`.
    pub conflict_policy: ConflictPolicy,
    pub conflict_policies: BTreeMap<ShardId, ConflictPolicy>,
    /// The default for shards without an entry in `replication_formats`.
    pub replication_format: ReplicationFormat,
    pub replication_formats: BTreeMap<ShardId, ReplicationFormat>,
    /// Applies to all shards.
    pub log_retention: LogRetention,
    /// Applies to all shards.
    pub log_holds: Vec<LogHold>,
    /// Applies to all shards.
    pub compaction_rule: Option<CompactionRule>,
    /// The shards that may have subscribers and updates with consent.
    pub distributions: BTreeSet<ShardId>,
    /// Applies to all shards.
    pub expiry_paused: bool,
    /// The shards of the one namespace whose requests may span shards.
    pub layout: Option<Layout>,
    /// Whether the namespace of `layout` allows transactions across shards.
    pub transactions: bool,
    /// The stores that have each child's first contents.
    pub heirs: BTreeMap<ShardId, BTreeSet<ReplicaId>>,
}

impl Clients for KnownClients {
    fn session(&self, client: ClientId) -> ClientSession {
        match self.ended.contains(&client) {
            true => ClientSession::Ended,
            false => ClientSession::Open,
        }
    }

    fn revision(&self) -> Revision {
        self.revision
    }

    fn dedup_retention(&self, _: ShardId) -> DedupRetention {
        self.dedup_retention
    }

    fn conflict_policy(&self, shard: ShardId) -> ConflictPolicy {
        let named = self.conflict_policies.get(&shard);
        named.copied().unwrap_or(self.conflict_policy)
    }

    fn replication_format(&self, shard: ShardId) -> ReplicationFormat {
        let named = self.replication_formats.get(&shard);
        named.copied().unwrap_or(self.replication_format)
    }

    fn log_holds(&self, _: ShardId) -> Vec<LogHold> {
        self.log_holds.clone()
    }

    fn log_retention(&self, _: ShardId) -> LogRetention {
        self.log_retention
    }

    fn compaction_rule(&self, _: ShardId) -> Option<CompactionRule> {
        self.compaction_rule
    }

    fn is_expiry_paused(&self, _: ShardId) -> bool {
        self.expiry_paused
    }

    fn is_tied_to_position(&self, key: &[u8]) -> bool {
        key == b"tombstones"
    }

    fn layout(&self, shard: ShardId) -> Option<Layout> {
        let has_shard = |it: &Layout| (it.first..it.shard(it.shards)).contains(&shard);
        self.layout.filter(has_shard)
    }

    fn has_transactions(&self, shard: ShardId) -> bool {
        self.transactions && self.layout(shard).is_some()
    }

    fn is_heir(&self, shard: ShardId, replica: ReplicaId) -> bool {
        (self.heirs.get(&shard)).is_some_and(|heirs| heirs.contains(&replica))
    }

    fn is_distribution(&self, shard: ShardId) -> bool {
        self.distributions.contains(&shard)
    }
}
