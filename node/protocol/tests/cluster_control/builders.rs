//! Builders for the commands and settings that many tests share.

use understudy_proto::ids::*;
use understudy_protocol::control::message::{AssignmentRequest, Claim};
use understudy_protocol::tables::*;
use understudy_protocol::time::Duration;

/// The default namespace settings, with the given replication mode.
pub fn with_mode(mode: ReplicationMode) -> NamespaceSettings {
    NamespaceSettings {
        mode,
        ..NamespaceSettings::default()
    }
}

/// The settings of an in-sync namespace with the given minimum.
pub fn in_sync_with_minimum(min_in_sync: u32) -> NamespaceSettings {
    NamespaceSettings {
        min_in_sync,
        ..with_mode(ReplicationMode::InSync)
    }
}

pub fn create_namespace(name: &str, shards: u32, settings: NamespaceSettings) -> Command {
    Command::CreateNamespace {
        name: name.to_string(),
        shards,
        settings,
    }
}

pub fn force_promotion(shard: ShardId, revision: Revision, forced: Forced) -> Command {
    Command::ForcePromotion {
        shard,
        revision,
        forced,
    }
}

/// A settings change that sets only the lease duration.
pub fn lease_change(ms: u64) -> SettingsChange {
    SettingsChange {
        lease: Some(Duration::from_millis(ms)),
        ..SettingsChange::default()
    }
}

pub fn placement(primary: ProcessId, secondaries: &[ProcessId]) -> RowOp {
    RowOp::Place {
        primary,
        secondaries: secondaries.iter().map(|process| process.copy()).collect(),
    }
}

/// The row change that completes the failover to `epoch`. The log of `promoted` ends at `last`.
pub fn promotion(
    epoch: Epoch,
    promoted: ProcessId,
    last: LogPosition,
    sealed: &[ProcessId],
) -> RowOp {
    RowOp::Promote {
        epoch,
        promoted,
        last,
        sealed: sealed.iter().map(|process| process.copy()).collect(),
        caught_up: Default::default(),
    }
}

/// The ID of the first request of `client`.
pub fn first_request(client: ClientId) -> RequestId {
    let sequence = Sequence(1);
    RequestId { client, sequence }
}

/// Replaces the settings of a namespace, whatever its revision.
pub fn alter_namespace(name: &str, settings: NamespaceSettings) -> Command {
    Command::AlterNamespace {
        name: name.to_string(),
        revision: None,
        settings,
    }
}

/// Binds `name` to one endpoint, whatever its revision.
pub fn bind_command(name: &str, endpoint: &str, lease_ms: Option<u64>) -> Command {
    Command::Bind {
        name: name.to_string(),
        endpoints: vec![endpoint.to_string()],
        lease_ms,
        revision: None,
    }
}

pub fn raise_clock(from_ms: u64, to_ms: u64, step: bool) -> Command {
    Command::RaiseClock {
        from_ms,
        to_ms,
        step,
    }
}

pub fn claim_of(shard: ShardId, epoch: Epoch) -> Claim {
    Claim { shard, epoch }
}

/// A primary's report that the joining `replica` has caught up.
pub fn complete_request(
    shard: ShardId,
    epoch: Epoch,
    revision: Revision,
    replica: ReplicaId,
) -> AssignmentRequest {
    AssignmentRequest::Complete {
        shard,
        epoch,
        revision,
        copy: replica,
    }
}

/// A primary's request to drop `replica` from the in-sync set.
pub fn drop_request(
    shard: ShardId,
    epoch: Epoch,
    revision: Revision,
    replica: ReplicaId,
) -> AssignmentRequest {
    AssignmentRequest::DropInSync {
        shard,
        epoch,
        revision,
        copy: replica,
    }
}
