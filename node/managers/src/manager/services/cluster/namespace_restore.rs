//! Converts the calls that restore one namespace into commands of the tables (`tables/namespace_restore.rs` in the protocol).

use super::backup::{append_part, check_feature_level, decode_tables};
use crate::manager::services::tables::TablesAccess;
use bytes::BytesMut;
use std::time::Duration;
use tonic::{Status, Streaming};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::advance_namespace_restore_request::Step;
use understudy_proto::v1::{
    self, AdvanceNamespaceRestoreRequest, BeginNamespaceRestoreRequest,
    BeginNamespaceRestoreResponse,
};
use understudy_proto::{Epoch, NamespaceId, NodeId, ReplicaId, Revision};
use understudy_protocol::features::Feature;
use understudy_protocol::tables::access::Administrator;
use understudy_protocol::tables::namespace_restore::{PendingRestore, RestorePlan, StoredShard};
use understudy_protocol::tables::{
    Command, NamespaceRestoreStep, NamespaceSettings, SavedTables, Tables,
};

/// Reads the stream of a `BeginNamespaceRestore` call.
pub(super) async fn receive(
    mut messages: Streaming<BeginNamespaceRestoreRequest>,
) -> Result<(v1::NamespaceRestore, SavedTables), Status> {
    let (mut options, mut base, mut newest) = (None, BytesMut::new(), BytesMut::new());
    while let Some(message) = messages.message().await? {
        options = options.or(message.options);
        append_part("part", &mut base, &message.part)?;
        append_part("newest_part", &mut newest, &message.newest_part)?;
    }
    let options = options.ok_or_else(|| Failure::field("options", "is missing"))?;
    Ok((options, decode_tables(&base, &newest)?))
}

/// Starts or resumes a restore. `admin` is the caller, and is needed only for grants.
pub(super) async fn begin(
    access: &TablesAccess,
    (options, saved): (v1::NamespaceRestore, SavedTables),
    admin: Result<Administrator, Failure>,
    timeout: Duration,
) -> Result<BeginNamespaceRestoreResponse, Failure> {
    let view = access.group.read(timeout).await?;
    let level = saved.feature_level.max(Feature::NamespaceRestores.level());
    view.with(|tables| check_feature_level(tables, level))?;
    let mut plan = view.with(|tables| to_plan(&options, &saved, tables))?;
    let grants = saved.renamed_grants(&options.source, &options.name);
    let mut grants_left_out = 0;
    match options.with_grants && !grants.is_empty() {
        true => plan.grants = Some((admin?, grants)),
        false => grants_left_out = grants.len() as u32,
    }
    let begin = NamespaceRestoreStep::Begin(Box::new(plan));
    let mut attempt = commit(access, begin.clone(), timeout).await?;
    let sessions = view.with(|tables| saved.session_steps(tables));
    if !sessions.is_empty() {
        for step in sessions {
            commit(access, step, timeout).await?;
        }
        // The restored shards rely on the attempt's revision to include all ended sessions.
        attempt = commit(access, begin, timeout).await?;
    }
    let view = access.group.read(timeout).await?;
    view.with(|tables| {
        let pending = tables.pending_restore(&options.name);
        let pending = pending.filter(|it| it.reservation.attempt().0 == attempt);
        let why = "the restore was removed, or another command continues it";
        let pending = pending.ok_or_else(|| Failure::no(Reason::NotAllowed, why))?;
        Ok(to_response(pending, grants_left_out))
    })
}

/// Records a stored shard, or finishes the restore. Returns the revision of the tables.
pub(super) async fn advance(
    access: &TablesAccess,
    request: AdvanceNamespaceRestoreRequest,
    timeout: Duration,
) -> Result<u64, Failure> {
    let view = access.group.read(timeout).await?;
    view.with(|tables| check_feature_level(tables, Feature::NamespaceRestores.level()))?;
    let (namespace, attempt) = (NamespaceId(request.namespace_id), Revision(request.restore));
    let step = match request.step {
        Some(Step::Stored(stored)) => NamespaceRestoreStep::Stored {
            namespace,
            attempt,
            index: stored.index,
            shard: StoredShard {
                epoch: Epoch(stored.epoch),
                objects: stored.objects,
                reaches_ms: stored.reaches_ms,
            },
        },
        Some(Step::Finish(true)) => NamespaceRestoreStep::Finish { namespace, attempt },
        Some(Step::Finish(false)) | None => return Err(Failure::field("step", "is missing")),
    };
    commit(access, step, timeout).await
}

pub(super) fn progress(pending: &PendingRestore) -> v1::UnfinishedRestore {
    v1::UnfinishedRestore {
        name: pending.reservation.namespace.name.clone(),
        shards: pending.reservation.stores.len() as u32,
        stored: pending.stored.len() as u32,
    }
}

async fn commit(
    access: &TablesAccess,
    step: NamespaceRestoreStep,
    timeout: Duration,
) -> Result<u64, Failure> {
    access
        .commit(None, Command::RestoreNamespace(step), timeout)
        .await
}

fn to_plan(
    options: &v1::NamespaceRestore,
    saved: &SavedTables,
    tables: &Tables,
) -> Result<RestorePlan, Failure> {
    let source = saved.namespaces.iter().find(|it| it.name == options.source);
    let source =
        source.ok_or_else(|| Failure::field("source", "is not a namespace of the backup"))?;
    let stores = options
        .nodes
        .iter()
        .map(|node| Some(tables.node(NodeId(*node))?.process().copy()));
    let stores: Option<Vec<ReplicaId>> = stores.collect();
    let old = source.settings.clone();
    let min_in_sync = options
        .copies
        .map_or(old.min_in_sync, |it| it.min(old.min_in_sync));
    Ok(RestorePlan {
        name: options.name.clone(),
        shards: options.shards.unwrap_or(source.shards),
        settings: NamespaceSettings {
            copies: options.copies.unwrap_or(old.copies),
            min_in_sync: options.min_in_sync.unwrap_or(min_in_sync),
            sites: options.sites.clone(),
            expiry_paused: old.expiry_paused || options.pause_expiry,
            ..old
        },
        source: saved.restore_source(source, options.backup.clone()),
        stores: stores.ok_or_else(|| Failure::field("nodes", "has an unknown node"))?,
        grants: None,
    })
}

fn to_response(pending: &PendingRestore, grants_left_out: u32) -> BeginNamespaceRestoreResponse {
    let reservation = &pending.reservation;
    let stored = pending.stored.iter().map(|(index, shard)| v1::StoredShard {
        index: *index,
        epoch: shard.epoch.0,
        objects: shard.objects,
        reaches_ms: shard.reaches_ms,
    });
    BeginNamespaceRestoreResponse {
        restore: reservation.attempt().0,
        namespace: Some(understudy_wire::tables::namespace(
            &reservation.namespace,
            0,
        )),
        nodes: reservation
            .stores
            .iter()
            .map(|store| store.node.0)
            .collect(),
        stored: stored.collect(),
        grants_left_out,
    }
}
