//! The node's part in range tombstones: finds them in records, derives their events, and requests the sweeps.
//! [`Tombstone`] and its module explain them.

use super::KvService;
use crate::data_node::etcd::caller::EtcdCaller;
use crate::data_node::etcd::object::{data, effective_changes, revision_of};
use crate::data_node::etcd::status::{failed, unexpected_response};
use bytes::Bytes;
use std::time::Duration;
use tokio::time::sleep;
use tonic::Status;
use understudy_etcd::index::View;
use understudy_etcd::messages::Sweep;
use understudy_etcd::messages::answer::Kind as ResponseKind;
use understudy_etcd::messages::command::Kind;
use understudy_etcd::messages::etcdserverpb::RangeRequest;
use understudy_etcd::messages::mvccpb::event::EventType;
use understudy_etcd::messages::mvccpb::{Event, KeyValue};
use understudy_etcd::{Keys, SWEEP_CURSOR, TOMBSTONES, Tombstone};
use understudy_proto::v1;
use understudy_protocol::features::Feature;
use understudy_protocol::shard::ReadLevel;
use understudy_protocol::store::Stored;
use understudy_runtime::memory::pool::Borrower;

/// The interval at which the primary's node looks for tombstones.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause when writes in flight keep a sweep from finding the next object.
const RETRY_DELAY: Duration = Duration::from_millis(20);

fn changed_components(record: &v1::LogRecord) -> impl Iterator<Item = &v1::ComponentChange> {
    let change = effective_changes(record).filter(|change| change.key == TOMBSTONES);
    change.flat_map(|change| &change.components)
}

pub fn added_tombstones(record: &v1::LogRecord) -> impl Iterator<Item = Tombstone> {
    changed_components(record).filter_map(|it| {
        Tombstone::decode(&it.name, &data(it.new.as_ref())?, revision_of(record.pair))
    })
}

pub fn removed_tombstones(record: &v1::LogRecord) -> impl Iterator<Item = Tombstone> {
    changed_components(record).filter_map(|it| {
        Tombstone::decode(&it.name, &data(it.old.as_ref())?, revision_of(it.old_pair))
    })
}

/// Whether the record only deletes objects that a tombstone already hides.
pub fn is_sweep(record: &v1::LogRecord) -> bool {
    changed_components(record).any(|it| it.name == SWEEP_CURSOR && it.new.is_some())
}

/// Returns the ranges that the record deletes with a tombstone. They are sorted, and do not overlap.
pub fn deleted_ranges(record: &v1::LogRecord) -> Vec<Keys> {
    added_tombstones(record)
        .flat_map(Tombstone::into_ranges)
        .collect()
}

/// Sweeps while this node holds the primary, for as long as the node runs.
pub async fn run(kv: &KvService) {
    loop {
        sleep(CHECK_INTERVAL).await;
        if kv.is_primary_with_tombstones().await == Some(true)
            && let Err(status) = kv.finish_sweeps().await
        {
            let error = status.message();
            tracing::debug!(
                error,
                "etcd: cannot remove the objects of a deleted range yet"
            );
        }
    }
}

impl KvService {
    /// Reads the local store, so that an idle namespace shows no requests.
    async fn is_primary_with_tombstones(&self) -> Option<bool> {
        let (node, shard) = (&self.shard.node, self.shard.shard_id()?);
        let view = node.host.view(shard, ReadLevel::Primary).await.ok()?;
        let generation = view.log.generation;
        let read = node.read_replica(shard, move |it| it.object(shard, generation, TOMBSTONES));
        Some(!Tombstone::all_in(&read.await.ok()?.ok()??).is_empty())
    }

    /// Sweeps until no tombstone is left.
    pub async fn finish_sweeps(&self) -> Result<(), Status> {
        if !self.shard.node.database.may_use(Feature::EtcdAtScale) {
            return Ok(());
        }
        let caller = EtcdCaller::without_user(self.shard.own_principal());
        let mut single = false;
        loop {
            let sweep = Kind::Sweep(Sweep { single });
            let (ResponseKind::Swept(swept), _) = self.shard.execute(&caller, sweep).await? else {
                return Err(unexpected_response());
            };
            if swept.pending == 0 {
                return Ok(());
            }
            if single && !swept.has_advanced {
                sleep(RETRY_DELAY).await;
            }
            single = !single && !swept.has_advanced;
        }
    }

    /// Returns the events of the tombstone at `revision` for a part of its ranges, each with its shard key.
    pub async fn deletion_events(
        &self,
        revision: i64,
        keys: &Keys,
        with_values: bool,
    ) -> Result<Vec<(Bytes, Event)>, Status> {
        let committed = self.shard.newest(&self.shard.own_principal()).await;
        let committed = committed.map_err(failed)?;
        let request = RangeRequest {
            keys_only: !with_values,
            ..RangeRequest::default()
        };
        let before = self
            .read_page(
                &Borrower::own(),
                keys,
                &request,
                &View::at(revision - 1),
                committed,
            )
            .await?;
        let events = before.entries.into_iter().map(|(key, entry)| {
            let previous = entry.into_key_value(&key);
            let event = Event {
                r#type: EventType::Delete.into(),
                kv: Some(KeyValue {
                    key: previous.key.clone(),
                    mod_revision: revision,
                    ..KeyValue::default()
                }),
                prev_kv: Some(previous),
            };
            (key, event)
        });
        Ok(events.collect())
    }
}
