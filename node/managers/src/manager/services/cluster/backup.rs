//! Exports the tables for a backup, and restores them from one.
//!
//! A restore takes two `RestoreTables` calls. The first begins the restore, restores clients and grants, and returns a
//! revision that identifies the restore. The second passes that revision with the restored shards, and creates the
//! namespaces with the *final command*.

use super::grants::check_level;
use crate::manager::services::tables::TablesAccess;
use crate::raft::TablesView;
use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::time::Duration;
use tonic::{Status, Streaming};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::SHARDS_MAX;
use understudy_proto::limits::{COMMAND_BYTES_MAX, RESTORED_TABLES_BYTES_MAX};
use understudy_proto::v1::{
    self, ReadTablesRequest, RestoreTablesRequest, RestoreTablesResponse, TablesPart,
};
use understudy_proto::{
    ClientId, Epoch, Incarnation, NamespaceId, NodeId, ProcessId, Revision, ShardId,
};
use understudy_protocol::control::message;
use understudy_protocol::features::{Feature, FeatureLevel};
use understudy_protocol::tables::access::Administrator;
use understudy_protocol::tables::{Command, RestoreStep, RestoredReplica, SavedTables, Tables};
use understudy_wire::to_store_id;

const PART_BYTES: usize = 1024 * 1024;
/// The number of sessions that are read at once. The tables are locked meanwhile.
const PAGE_SESSIONS: usize = 100_000;
/// The size of the namespaces in one command. The rest is for the replicas' process ids, and for field names.
const STEP_BYTES_MAX: usize = COMMAND_BYTES_MAX - 128 * 1024;

pub(super) type Parts = Pin<Box<dyn Stream<Item = Result<TablesPart, Status>> + Send>>;

/// Streams the encoded tables in parts: all at once, in pages, or only their changes.
pub(super) fn read(view: TablesView, request: ReadTablesRequest) -> Parts {
    if request.checks_only {
        return Box::pin(stream::empty());
    }
    let ids = |ids: &[u64]| BTreeSet::from_iter(ids.iter().copied().map(NamespaceId));
    let (selected, known) = (ids(&request.namespaces), ids(&request.since_namespaces));
    let page_sessions = match request.takes_updates {
        true => PAGE_SESSIONS,
        false => usize::MAX,
    };
    let (mut first, saved) = view.with(|tables| {
        let existing = selected
            .iter()
            .filter(|id| tables.namespace(**id).is_some());
        let mut first = TablesPart {
            namespaces: existing.map(|id| id.0).collect(),
            ..TablesPart::default()
        };
        let mut update = None;
        if request.takes_updates {
            first.revision = tables.revision().0;
            first.wrong_clock_revision = tables.wrong_clock_revision().0;
            let since = (request.since_revision > 0).then_some(Revision(request.since_revision));
            update = since.and_then(|since| tables.saved_since(&selected, (since, &known)));
        }
        let whole = || tables.saved_page(&selected, page_sessions);
        (first, update.ok_or_else(|| Box::new(whole())))
    });
    let (encoded, continues_after) = match saved {
        Ok(update) => {
            first.begins_update = true;
            (message::encode(&update), None)
        }
        Err(whole) => (message::encode(&whole), page_end(&whole, page_sessions)),
    };
    // The operator must learn this now, and not after the cluster is lost.
    if let Err(refused) = check_size("part", encoded.len()) {
        first.too_large = refused.message;
    }
    let pages = std::iter::successors(
        Some((to_parts(first, encoded), continues_after)),
        move |(_, after)| {
            let after = (*after)?;
            let update = view.with(|tables| tables.sessions_after(after, PAGE_SESSIONS));
            let first = TablesPart {
                begins_update: true,
                ..TablesPart::default()
            };
            let parts = to_parts(first, message::encode(&update));
            Some((parts, page_end(&update.tables, PAGE_SESSIONS)))
        },
    );
    Box::pin(stream::iter(pages.flat_map(|(parts, _)| parts)).map(Ok))
}

/// Returns the last client of a full page.
fn page_end(page: &SavedTables, page_sessions: usize) -> Option<ClientId> {
    let (client, _) = page.sessions.get(page_sessions - 1)?;
    Some(*client)
}

/// Splits one document. `first` has the other fields of its first part.
fn to_parts(mut first: TablesPart, encoded: Vec<u8>) -> Vec<TablesPart> {
    let (mut rest, mut parts) = (Bytes::from(encoded), Vec::new());
    while !rest.is_empty() {
        parts.push(TablesPart {
            part: rest.split_to(rest.len().min(PART_BYTES)),
            ..std::mem::take(&mut first)
        });
    }
    parts
}

fn check_size(field: &str, bytes: usize) -> Result<(), Failure> {
    match bytes <= RESTORED_TABLES_BYTES_MAX {
        true => Ok(()),
        false => Err(Failure::too_large(field, bytes, RESTORED_TABLES_BYTES_MAX)),
    }
}

/// Moves the namespaces that do not fit into the final command to earlier commands.
fn split_off_staged(last: &mut RestoreStep) -> Vec<RestoreStep> {
    let (mut steps, mut bytes) = (Vec::new(), 0);
    if let RestoreStep::Namespaces {
        restore,
        namespaces,
        ..
    } = last
    {
        for namespace in std::mem::take(namespaces) {
            let size = message::encode(&namespace).len() + 1;
            bytes += size;
            if bytes > STEP_BYTES_MAX {
                steps.push(RestoreStep::Staged {
                    restore: *restore,
                    namespaces: std::mem::take(namespaces),
                });
                bytes = size;
            }
            namespaces.push(namespace);
        }
    }
    steps
}

/// The contents of one `RestoreTables` call.
pub(super) struct RestoredTables {
    request_id: Option<v1::RequestId>,
    /// The revision that identifies a restore in progress, or zero in the first call.
    restore: Revision,
    tables: SavedTables,
    shards: BTreeMap<ShardId, RestoredReplica>,
    with_grants: bool,
}

impl RestoredTables {
    pub(super) async fn receive(
        mut parts: Streaming<RestoreTablesRequest>,
    ) -> Result<RestoredTables, Status> {
        let (mut bytes, mut newest) = (BytesMut::new(), BytesMut::new());
        let mut shards = BTreeMap::new();
        let (mut request_id, mut restore) = (None, Revision::ZERO);
        let mut with_grants = false;
        while let Some(part) = parts.message().await? {
            request_id = request_id.or(part.request_id);
            with_grants |= part.with_grants;
            restore = restore.max(Revision(part.restore));
            append_part("part", &mut bytes, &part.part)?;
            append_part("newest_part", &mut newest, &part.newest_part)?;
            let count = shards.len() + part.shards.len();
            if count > SHARDS_MAX {
                return Err(Failure::too_large("shards", count, SHARDS_MAX).into());
            }
            for shard in part.shards {
                shards.insert(ShardId(shard.shard), restored_replica(&shard)?);
            }
        }
        let tables = decode_tables(&bytes, &newest)?;
        Ok(RestoredTables {
            request_id,
            restore,
            tables,
            shards,
            with_grants,
        })
    }

    pub(super) fn request_id(&self) -> Option<&v1::RequestId> {
        self.request_id.as_ref()
    }

    /// Proposes the restore's commands. `admin` is the caller, who has to be an admin only if grants are restored.
    pub(super) async fn apply(
        self,
        access: &TablesAccess,
        admin: Result<Administrator, Failure>,
        timeout: Duration,
    ) -> Result<RestoreTablesResponse, Failure> {
        let view = access.group.read(timeout).await?;
        let required = self.tables.feature_level.max(Feature::Restores.level());
        view.with(|tables| check_feature_level(tables, required))?;
        let run = |id, step| access.commit(id, Command::Restore(Box::new(step)), timeout);
        if self.restore > Revision::ZERO {
            let mut step = self.final_step()?;
            for staged in split_off_staged(&mut step) {
                view.with(|tables| check_feature_level(tables, staged.required_level()))?;
                // If the restore has ended, the final command is a retry, or is refused too.
                if let Err(refusal) = access
                    .run(None, Command::Restore(Box::new(staged)), timeout)
                    .await?
                    && view.with(|tables| tables.namespaces().next().is_none())
                {
                    return Err(refusal.into());
                }
            }
            return Ok(RestoreTablesResponse {
                restore: run(self.request_id, step).await?,
                ..RestoreTablesResponse::default()
            });
        }
        let admin = match self.with_grants {
            true => Some(admin?),
            false => None,
        };
        if admin.is_some() {
            view.with(check_level)?;
        }
        let restore = run(None, self.tables.begin_step()).await?;
        let level = view.with(|tables| tables.feature_level());
        let other_steps = self
            .tables
            .client_steps(Revision(restore), level)
            .into_iter();
        let grants = admin.iter();
        let grants = grants.flat_map(|admin| self.tables.grant_steps(Revision(restore), admin));
        for step in other_steps.chain(grants) {
            run(None, step).await?;
        }
        Ok(RestoreTablesResponse {
            restore,
            grants_left_out: match admin {
                Some(_) => 0,
                None => self.tables.grants.len() as u32,
            },
        })
    }

    fn final_step(&self) -> Result<RestoreStep, Failure> {
        let step = self.tables.final_step(self.restore, &self.shards);
        step.map_err(|why| Failure::field("shards", why))
    }
}

pub(super) fn check_feature_level(tables: &Tables, required: FeatureLevel) -> Result<(), Failure> {
    let current = tables.feature_level();
    if required <= current {
        return Ok(());
    }
    let why = format!("a restore needs feature level {required}, and this cluster has {current}");
    Err(Failure::no(Reason::NotAllowed, why))
}

/// Decodes a backup's tables. `newest` is empty, or has the tables of a later backup of the same chain.
pub(super) fn decode_tables(base: &[u8], newest: &[u8]) -> Result<SavedTables, Failure> {
    let tables: SavedTables = message::decode(base).map_err(|why| Failure::field("part", why))?;
    if newest.is_empty() {
        return Ok(tables);
    }
    let newest = message::decode(newest).map_err(|why| Failure::field("newest_part", why))?;
    Ok(tables.merged_with_newest(newest))
}

/// Appends a part to `bytes`, unless that exceeds the size limit.
pub(super) fn append_part(field: &str, bytes: &mut BytesMut, part: &[u8]) -> Result<(), Failure> {
    check_size(field, bytes.len() + part.len())?;
    bytes.extend_from_slice(part);
    Ok(())
}

fn restored_replica(shard: &v1::RestoredShard) -> Result<RestoredReplica, Failure> {
    Ok(RestoredReplica {
        epoch: Epoch(shard.epoch),
        process: ProcessId {
            node: NodeId(shard.node),
            store: to_store_id(&shard.store_id)?,
            incarnation: Incarnation(shard.incarnation),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    use understudy_protocol::tables::{Namespace, RestoredRow};

    #[test]
    fn the_most_namespaces_fit_into_commands() {
        let namespace = |id| Namespace {
            id: NamespaceId(id),
            revision: Revision(id),
            name: format!("{id:255}"),
            first_shard: ShardId(id),
            shards: 1,
            settings: Default::default(),
            origin: None,
            growth: None,
            earlier: Vec::new(),
        };
        let all: Vec<_> = (0..10_000)
            .map(|id| (namespace(id), vec![RestoredRow(Epoch(1), 0, false, None)]))
            .collect();
        let mut last = RestoreStep::Namespaces {
            restore: Revision(1),
            copies: Vec::new(),
            namespaces: all.clone(),
        };
        let mut passed = Vec::new();
        for step in split_off_staged(&mut last).into_iter().chain([last]) {
            assert!(message::encode(&step).len() < COMMAND_BYTES_MAX);
            if let RestoreStep::Staged { namespaces, .. }
            | RestoreStep::Namespaces { namespaces, .. } = step
            {
                passed.extend(namespaces);
            }
        }
        assert!(passed == all);
    }
}
