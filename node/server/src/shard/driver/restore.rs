//! Batches of a shard that is restored. They go to the writer past the replica, which is closed for them.

use super::Driver;
use tokio::sync::oneshot;
use understudy_proto::ShardId;
use understudy_proto::failure::{Failure, Reason};
use understudy_protocol::store::{Batch, StoreChange};
use understudy_store::storage::State;

/// Batches of restored shards have numbers that no replica reaches, whose batches may follow them.
pub(super) const FIRST_RESTORED: u64 = 1 << 63;

impl Driver {
    pub(super) fn restore(
        &mut self,
        shard: ShardId,
        changes: Vec<StoreChange>,
        reply: oneshot::Sender<Result<(), Failure>>,
    ) {
        let in_use = || Failure::no(Reason::NotAllowed, "the shard is in use on this node");
        let only_removes = changes.iter().all(|change| {
            matches!(
                change,
                StoreChange::DropCopy | StoreChange::DropOrphan { .. }
            )
        });
        let refused = self.refuses_restored(only_removes).or_else(|| {
            let closed = self.copies.close(shard, &mut self.out.notices);
            (!closed).then(in_use)
        });
        if let Some(failure) = refused {
            drop(reply.send(Err(failure)));
            return;
        }
        self.give_notices();
        self.last_restored += 1;
        let number = FIRST_RESTORED + self.last_restored;
        self.restoring.insert((shard, number), reply);
        self.batches.push(Batch {
            shard,
            number,
            changes,
        });
        self.awaited = true;
    }

    /// Why the store takes nothing of a restored shard now. What only removes makes room on a full disk.
    pub(super) fn refuses_restored(&self, only_removes: bool) -> Option<Failure> {
        match &self.store {
            State::Failed(failure) => Some(Failure::no(failure.reason, failure.message.clone())),
            State::Full if !only_removes => {
                Some(Failure::no(Reason::StorageFull, "the node's disk is full"))
            }
            State::Full | State::Writing => None,
        }
    }

    pub(super) fn restored(&mut self, shard: ShardId, upto: u64) {
        let durable = (shard, FIRST_RESTORED)..=(shard, upto);
        let durable: Vec<_> = self.restoring.range(durable).map(|(at, _)| *at).collect();
        for at in durable {
            if let Some(reply) = self.restoring.remove(&at) {
                drop(reply.send(Ok(())));
            }
        }
    }
}
