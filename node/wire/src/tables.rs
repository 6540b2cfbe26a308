//! Converts rows of the managers' tables to the messages that clients and tools see.

use understudy_proto::v1::namespace_policy::{CutOff, Forward, Mode};
use understudy_proto::{ReplicaId, v1};
use understudy_protocol::policy::{ConflictPolicy, ReplicationFormat};
use understudy_protocol::tables::{
    Binding, Namespace, NamespaceChange, NamespaceSettings, NodeRow, NodeState, ReplicationMode,
    ShardRow,
};

pub fn binding(name: &str, binding: &Binding) -> v1::Binding {
    v1::Binding {
        name: name.to_string(),
        endpoints: binding.endpoints.clone(),
        lease_ms: binding.lease_ms.unwrap_or(0),
        revision: binding.revision.0,
    }
}

pub fn namespace(namespace: &Namespace, shards_changing_mode: u32) -> v1::NamespaceInfo {
    let settings = &namespace.settings;
    let mode = match settings.mode {
        ReplicationMode::Lazy => Mode::Lazy,
        ReplicationMode::InSync => Mode::InSync,
    };
    let cut_off = match settings.conflicts {
        ConflictPolicy::ReapplyIfUnchanged => CutOff::ReapplyIfUnchanged,
        ConflictPolicy::Discard => CutOff::Discard,
        ConflictPolicy::HoldForAPerson => CutOff::Hold,
        ConflictPolicy::Merge => CutOff::Merge,
    };
    let forward = match settings.replication_format {
        ReplicationFormat::Components => Forward::Components,
        ReplicationFormat::Operation => Forward::Operation,
        ReplicationFormat::Object => Forward::Object,
    };
    v1::NamespaceInfo {
        id: namespace.id.0,
        name: namespace.name.clone(),
        policy: Some(v1::NamespacePolicy {
            mode: mode.into(),
            copies: settings.copies,
            shards: namespace.shards,
            sites: settings.sites.clone(),
            dedup_entries: settings.dedup_entries_per_client,
            dedup_age_ms: settings.dedup_age_ms,
            min_in_sync: settings.min_in_sync,
            cut_off: cut_off.into(),
            primary_near_writers: Some(settings.primary_near_writers),
            forward: forward.into(),
            log_bytes: settings.log_bytes.unwrap_or(0),
            log_age_ms: settings.log_age_ms.unwrap_or(0),
            expiry_paused: Some(settings.expiry_paused),
            transactions: Some(settings.transactions),
        }),
        revision: namespace.revision.0,
        shards_changing_mode,
        growth: namespace.growth.map(|growth| v1::NamespaceGrowth {
            shards: growth.shards,
            ..v1::NamespaceGrowth::default()
        }),
        earlier_ids: namespace.earlier.iter().map(|it| it.id.0).collect(),
    }
}

pub fn earlier_layouts(namespace: &Namespace) -> Vec<v1::EarlierLayout> {
    let layouts = namespace.earlier.iter().map(|it| v1::EarlierLayout {
        namespace_id: it.id.0,
        shard_count: it.shards,
    });
    layouts.collect()
}

/// Converts a policy to settings. Fields that are zero or empty keep their values from `base`.
pub fn namespace_settings(
    policy: &v1::NamespacePolicy,
    base: NamespaceSettings,
) -> NamespaceSettings {
    namespace_change(policy).apply_to(base)
}

/// Converts a policy to a change of an existing namespace.
pub fn namespace_change(policy: &v1::NamespacePolicy) -> NamespaceChange {
    let count = |count: u32| (count != 0).then_some(count);
    let nonzero = |nonzero: u64| (nonzero != 0).then_some(nonzero);
    NamespaceChange {
        mode: match policy.mode() {
            Mode::Unspecified => None,
            Mode::Lazy => Some(ReplicationMode::Lazy),
            Mode::InSync => Some(ReplicationMode::InSync),
        },
        copies: count(policy.copies),
        min_in_sync: count(policy.min_in_sync),
        conflicts: match policy.cut_off() {
            CutOff::Unspecified => None,
            CutOff::ReapplyIfUnchanged => Some(ConflictPolicy::ReapplyIfUnchanged),
            CutOff::Discard => Some(ConflictPolicy::Discard),
            CutOff::Hold => Some(ConflictPolicy::HoldForAPerson),
            CutOff::Merge => Some(ConflictPolicy::Merge),
        },
        sites: Some(policy.sites.clone()).filter(|sites| !sites.is_empty()),
        dedup_entries_per_client: count(policy.dedup_entries),
        dedup_age_ms: nonzero(policy.dedup_age_ms),
        primary_near_writers: policy.primary_near_writers,
        replication_format: match policy.forward() {
            Forward::Unspecified => None,
            Forward::Components => Some(ReplicationFormat::Components),
            Forward::Operation => Some(ReplicationFormat::Operation),
            Forward::Object => Some(ReplicationFormat::Object),
        },
        log_bytes: nonzero(policy.log_bytes),
        log_age_ms: nonzero(policy.log_age_ms),
        expiry_paused: policy.expiry_paused,
        transactions: policy.transactions,
    }
}

pub fn state_name(state_name: NodeState) -> &'static str {
    match state_name {
        NodeState::Joining => "joining",
        NodeState::Up => "up",
        NodeState::Suspect => "suspect",
        NodeState::Down => "down",
        NodeState::Draining => "draining",
        NodeState::Removed => "removed",
    }
}

pub fn node_ids<'a>(replicas: impl IntoIterator<Item = &'a ReplicaId>) -> Vec<u64> {
    replicas.into_iter().map(|replica| replica.node.0).collect()
}

/// Returns the node id of the shard's primary, or 0 if it has none.
pub fn primary_id(entry: &ShardRow) -> u64 {
    entry.primary.map_or(0, |process| process.node.0)
}

/// Returns the addresses of nodes as seen from the caller's site.
pub fn addresses<'a>(nodes: impl Iterator<Item = &'a NodeRow>, site: &str) -> Vec<v1::NodeAddress> {
    nodes
        .map(|node| v1::NodeAddress {
            node: node.id.0,
            name: node.name.clone(),
            site: node.site.clone(),
            address: node.public.seen_from(site, &node.site).to_string(),
        })
        .collect()
}
