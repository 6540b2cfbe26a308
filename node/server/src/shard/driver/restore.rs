//! Writes the batches of a shard that is being restored from a backup. The batches bypass the replica, which is closed
//! first.

use super::Driver;
use tokio::sync::oneshot;
use understudy_proto::ShardId;
use understudy_proto::failure::{Failure, Reason};
use understudy_protocol::store::{Batch, StoreChange};
use understudy_store::storage::State;

/// The lowest number of a restore batch. A replica's own batch numbers never reach this range, so the number shows
/// which kind of batch became durable.
pub(super) const RESTORE_BASE: u64 = 1 << 63;

impl Driver {
    pub fn restore(
        &mut self,
        shard: ShardId,
        changes: Vec<StoreChange>,
        reply: oneshot::Sender<Result<(), Failure>>,
    ) {
        let in_use = || Failure::no(Reason::NotAllowed, "the shard is in use on this node");
        let only_removes = changes.iter().all(|change| {
            matches!(
                change,
                StoreChange::DropReplica | StoreChange::DropOrphan { .. }
            )
        });
        let refusal = self.restore_refusal(only_removes).or_else(|| {
            let closed = self.replicas.close(shard, &mut self.out.notices);
            (!closed).then(in_use)
        });
        if let Some(failure) = refusal {
            drop(reply.send(Err(failure)));
            return;
        }
        self.flush_notices();
        self.restore_count += 1;
        let number = RESTORE_BASE + self.restore_count;
        self.restoring.insert((shard, number), reply);
        self.batches.push(Batch {
            shard,
            number,
            changes,
        });
        self.sync_awaited = true;
    }

    /// Returns the reason why the store accepts no restore batch now, if any. Batches that only remove data are
    /// accepted on a full disk, because they free space.
    pub(super) fn restore_refusal(&self, only_removes: bool) -> Option<Failure> {
        match &self.store_state {
            State::Failed(failure) => Some(Failure::no(failure.reason, failure.message.clone())),
            State::Full if !only_removes => {
                Some(Failure::no(Reason::StorageFull, "the node's disk is full"))
            }
            State::Full | State::Writing => None,
        }
    }

    /// Replies to the callers whose restore batches, up to number `upto`, are durable.
    pub(super) fn on_restore_persisted(&mut self, shard: ShardId, upto: u64) {
        let durable = (shard, RESTORE_BASE)..=(shard, upto);
        let durable: Vec<_> = self.restoring.range(durable).map(|(key, _)| *key).collect();
        for key in durable {
            if let Some(reply) = self.restoring.remove(&key) {
                drop(reply.send(Ok(())));
            }
        }
    }
}
