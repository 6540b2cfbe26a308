//! Answers from a copy as it stands: values, its log, and what became of a request.

use super::{Driver, PendingReply};
use crate::shard::command::{DedupLookup, ShardView};
use bytes::Bytes;
use tokio::sync::watch;
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::{RequestId, ShardId};
use understudy_protocol::shard::effect::{self, Caller, Input};
use understudy_protocol::shard::{Freshness, LogView, ReadAnswer, ReadLevel};
use understudy_protocol::store::StoreError;
use understudy_protocol::time::Instant;

impl Driver {
    pub(super) fn read(
        &mut self,
        shard: ShardId,
        keys: &[Bytes],
        level: ReadLevel,
    ) -> Result<ReadAnswer, Failure> {
        let replica = self.replica(shard)?;
        let answer = self.with_context(|context| replica.read(context, keys, level))?;
        if level == ReadLevel::Primary {
            // The lease is checked again after the values were read.
            self.with_context(|context| replica.check_primary(context))?;
        }
        Ok(answer)
    }

    /// A read that may wait in its replica.
    pub(super) fn fresh_read(
        &mut self,
        shard: ShardId,
        keys: Vec<Bytes>,
        freshness: Freshness,
        deadline: Instant,
        waiting: PendingReply,
    ) {
        if let Some(failure) = self.unknown(shard) {
            if let PendingReply::Read(responder, _) = waiting {
                responder.send(Err(failure));
            }
            return;
        }
        let caller = self.caller(waiting);
        let input = Input::Read(effect::Read {
            caller,
            keys,
            freshness,
            deadline,
        });
        self.step(shard, input);
    }

    pub(super) fn read_answered(
        &mut self,
        shard: ShardId,
        caller: Caller,
        answer: Result<ReadAnswer, Failure>,
        as_primary: bool,
    ) {
        let Some(PendingReply::Read(responder, asked)) = self.waiting.remove(&caller.0) else {
            return;
        };
        // The lease is checked again after the values were read.
        let checked = match (&answer, self.copies.get(shard)) {
            (Ok(_), Some(replica)) if as_primary => {
                self.with_context(|context| replica.check_primary(context))
            }
            _ => Ok(()),
        };
        let answer = checked.and(answer);
        self.environment.counts.reads.note(asked, &answer);
        responder.send(answer);
    }

    pub(super) fn view(
        &self,
        shard: ShardId,
        level: Option<ReadLevel>,
    ) -> Result<ShardView, Failure> {
        let replica = self.replica(shard)?;
        self.with_context(|context| match level {
            Some(ReadLevel::Primary) => replica.check_primary(context),
            Some(ReadLevel::Any) => replica.check_readable(),
            None => replica.check_contents(),
        })?;
        Ok(ShardView {
            log: replica.log_view(),
            report: replica.report(),
        })
    }

    pub(super) fn dedup(&self, shard: ShardId, id: RequestId) -> Result<DedupLookup, Failure> {
        let replica = self.replica(shard)?;
        let known = self.with_context(|context| {
            Ok(match replica.durable_dedup(context, id)? {
                Some(entry) => DedupLookup::Entry(Box::new(entry)),
                None if replica.is_forgotten(context, id)? => DedupLookup::Forgotten,
                None => DedupLookup::Nothing,
            })
        });
        known.map_err(|error| {
            let reason = match error {
                StoreError::Io(_) => Reason::StorageFailed,
                StoreError::Corrupt(_) => Reason::StorageCorrupt,
            };
            Failure::new(reason, Applied::No, error.to_string())
        })
    }

    pub(super) fn follow(&mut self, shard: ShardId) -> Result<watch::Receiver<LogView>, Failure> {
        let view = self.replica(shard)?.log_view();
        let sender = self
            .followers
            .entry(shard)
            .or_insert_with(|| watch::Sender::new(view.clone()));
        sender.send_if_modified(|known| std::mem::replace(known, view.clone()) != view);
        Ok(sender.subscribe())
    }
}
