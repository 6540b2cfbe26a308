//! Read-only queries of the replicas: objects, the state of a log, the outcome of a request, and reports.

use super::{Driver, PendingReply};
use crate::shard::command::{Command, DedupLookup, PrimaryState, ReadMode, ShardView};
use crate::shard::counts::ReadKind;
use crate::shard::environment::context;
use crate::shard::responder::ReadResponder;
use crate::shard::tail::Tail;
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::watch;
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::{RequestId, ShardId};
use understudy_protocol::shard::effect::{self, Caller, Input};
use understudy_protocol::shard::subscriber_call::DistributionReport;
use understudy_protocol::shard::{Freshness, LogView, ReadLevel, ShardReadResponse};
use understudy_protocol::store::StoreError;
use understudy_protocol::time::Instant;
use understudy_runtime::clock;

impl Driver {
    pub(super) fn on_read(
        &mut self,
        shard: ShardId,
        keys: Vec<Bytes>,
        mode: ReadMode,
        responder: ReadResponder,
    ) {
        let kind = ReadKind::from(&mode);
        let response = match mode {
            ReadMode::Now(level) => self.read(shard, &keys, level),
            ReadMode::BeforeScan(freshness, deadline, range) => {
                let pending = PendingReply::Read(responder, kind);
                return self.fresh_read(shard, keys, Some(range), freshness, deadline, pending);
            }
            ReadMode::Fresh(freshness, deadline) => {
                // Most reads at the primary meet no due object and no transaction, and so need not wait in the replica.
                let response = matches!(freshness, Freshness::Unexpired)
                    .then(|| self.read(shard, &keys, ReadLevel::Primary));
                match response {
                    Some(Ok(response)) if !self.has_due_object(shard, &response) => Ok(response),
                    Some(Err(failure)) if !self.must_defer_read(shard, &keys) => Err(failure),
                    _ => {
                        let pending = PendingReply::Read(responder, kind);
                        return self.fresh_read(shard, keys, None, freshness, deadline, pending);
                    }
                }
            }
        };
        self.report_corruption(shard, &response);
        self.environment.counts.reads.record(kind, &response);
        responder.send(response);
    }

    fn report_corruption<T>(&self, shard: ShardId, result: &Result<T, Failure>) {
        if let Err(failure) = result
            && failure.reason == Reason::StorageCorrupt
        {
            let what = failure.message.clone();
            self.mailbox.push(Command::Corrupt { shard, what });
        }
    }

    /// Whether the primary should delete one of the objects first. No clock is read unless an object expires.
    fn has_due_object(&self, shard: ShardId, response: &ShardReadResponse) -> bool {
        let mut objects = response.objects.iter().flatten();
        objects.any(|object| object.expires_at_ms().is_some())
            && self.replicas.get(shard).is_some_and(|replica| {
                self.with_context(|context| replica.has_due_object(context, response))
            })
    }

    fn must_defer_read(&self, shard: ShardId, keys: &[Bytes]) -> bool {
        let context = context(&self.environment, self.now, self.wall_ms);
        let replica = self.replicas.get(shard);
        replica.is_some_and(|replica| replica.must_defer_read(&context, keys))
    }

    fn read(
        &mut self,
        shard: ShardId,
        keys: &[Bytes],
        level: ReadLevel,
    ) -> Result<ShardReadResponse, Failure> {
        let replica = self.replica(shard)?;
        let context = context(&self.environment, self.now, self.wall_ms);
        let response = replica.read(&context, keys, level)?;
        if level == ReadLevel::Primary {
            // The lease is checked again after the values were read.
            self.with_context(|context| replica.check_primary(context))?;
        }
        Ok(response)
    }

    /// Starts a read that may wait in its replica until the replica is fresh enough.
    fn fresh_read(
        &mut self,
        shard: ShardId,
        keys: Vec<Bytes>,
        range: Option<Box<effect::ObjectRange>>,
        freshness: Freshness,
        deadline: Instant,
        pending: PendingReply,
    ) {
        if let Some(failure) = self.no_replica_failure(shard) {
            if let PendingReply::Read(responder, _) = pending {
                responder.send(Err(failure));
            }
            return;
        }
        let caller = self.register_caller(pending);
        let input = Input::Read(effect::Read {
            caller,
            keys,
            range,
            freshness,
            deadline,
        });
        self.step(shard, input);
    }

    pub(super) fn on_read_result(
        &mut self,
        shard: ShardId,
        caller: Caller,
        response: Result<ShardReadResponse, Failure>,
        as_primary: bool,
    ) {
        let Some(PendingReply::Read(responder, kind)) = self.pending.remove(&caller.0) else {
            return;
        };
        // The lease is checked again after the values were read.
        let checked = match (&response, self.replicas.get(shard)) {
            (Ok(_), Some(replica)) if as_primary => {
                self.with_context(|context| replica.check_primary(context))
            }
            _ => Ok(()),
        };
        let response = checked.and(response);
        self.report_corruption(shard, &response);
        self.environment.counts.reads.record(kind, &response);
        responder.send(response);
    }

    /// `level` is the read level that the replica must be able to serve. `None` is for inspection by the operator.
    pub fn view(&self, shard: ShardId, level: Option<ReadLevel>) -> Result<ShardView, Failure> {
        let replica = self.replica(shard)?;
        let context = context(&self.environment, clock::now(), self.wall_ms);
        match level {
            Some(ReadLevel::Primary) => replica.check_primary(&context)?,
            Some(ReadLevel::Any) => replica.check_readable()?,
            None => replica.check_contents()?,
        }
        Ok(ShardView {
            log: replica.log_view(),
            report: replica.report(),
            is_damaged: replica.is_damaged(),
            cut_off_tail: replica.cut_off_tail(),
            has_intents: replica.must_defer_read(&context, &[]),
            age: replica.age(&context),
        })
    }

    pub(super) fn dedup(&self, shard: ShardId, id: RequestId) -> Result<DedupLookup, Failure> {
        let replica = self.replica(shard)?;
        let lookup = self.with_context(|context| {
            Ok(match replica.durable_dedup(context, id)? {
                Some(entry) => DedupLookup::Entry(Box::new(entry)),
                None if replica.may_have_expired(context, id)? => DedupLookup::Forgotten,
                None if replica.is_in_progress(context, id)? => DedupLookup::InProgress,
                None => DedupLookup::Nothing,
            })
        });
        let lookup = lookup.map_err(|error| {
            let reason = match error {
                StoreError::Io(_) => Reason::StorageFailed,
                StoreError::Corrupt(_) => Reason::StorageCorrupt,
            };
            Failure::new(reason, Applied::No, error.to_string())
        });
        self.report_corruption(shard, &lookup);
        lookup
    }

    pub fn follow(&mut self, shard: ShardId) -> Result<watch::Receiver<LogView>, Failure> {
        let view = self.replica(shard)?.log_view();
        Ok(self.log_watchers.subscribe(shard, view))
    }

    pub fn tail(&mut self, shard: ShardId) -> Option<Arc<Tail>> {
        let committed = self.replicas.get(shard)?.committed()?;
        self.tails.open(shard, committed)
    }

    pub fn distribution(&self, shard: ShardId) -> Result<DistributionReport, Failure> {
        let replica = self.replica(shard)?;
        self.with_context(|context| replica.check_primary(context))?;
        Ok(replica.distribution(clock::now()).unwrap_or_default())
    }

    pub fn reports(&self) -> Vec<(ShardId, effect::Report)> {
        let replicas = self.replicas.iter();
        Vec::from_iter(replicas.map(|(shard, replica)| (shard, replica.report())))
    }

    pub fn primaries(&self) -> Vec<PrimaryState> {
        let context = context(&self.environment, self.now, self.wall_ms);
        let replicas = self.replicas.iter();
        let primaries = replicas.filter(|(_, replica)| replica.primary_epoch().is_some());
        let states = primaries.map(|(shard, replica)| PrimaryState {
            shard,
            generation: replica.meta().live.generation,
            applied: replica.report().applied,
            lag: replica.lag(),
            held_log: replica.held_log(),
            transactions: replica.transactions(&context),
            log_readers: self.log_watchers.readers(shard),
        });
        states.collect()
    }

    pub fn ahead_of_replicas(&self) -> usize {
        let (now, replicas) = (clock::now(), self.replicas.iter());
        let ahead = replicas.filter(|(_, replica)| replica.is_ahead_of_replicas(now));
        ahead.count()
    }
}
