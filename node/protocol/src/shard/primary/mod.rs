//! The primary role: runs client writes, appends them to the log, replicates the log to its *followers* (the
//! secondaries and joining replicas), and responds when a write is durable enough.
//!
//! Each file owns one part of the state. Four files combine the parts and handle the inputs: `requests` for client
//! requests, `advance` for disk progress and ticks, `assignment` for assignment changes and replication heartbeats
//! (*pulses*), and `orphans` for the records that a failover left behind (*orphans*).
//!
//! - `write` deduplicates and runs a request, and `compute` runs a request that names a function. `log` assigns log
//!   positions. `responses` queues responses until they may be sent. `pending_bytes` limits the memory of pending writes.
//! - `tracker` records each follower's progress, and is the only source for which followers count. `lag` reports
//!   that progress for metrics.
//! - `lease` maintains the lease from the witnesses, and `commit` the commit point and the in-sync set. Both track
//!   their requests to the managers in `additions`. `pulses` schedules the heartbeats.
//! - `replication` streams records, using `cached_record` for the wire forms and `window` for flow control. `catch_up`
//!   handles subscriptions. `snapshot` and `delta` serve followers that are far behind, and `sent_chunk` avoids
//!   resending their chunks. `joining` decides when a joining replica becomes a secondary.
//! - `reconcile` decides the outcome of each orphan, using `deletions` for recent deletes, `same_effect` for
//!   duplicates, and `reconciled` for a follower's progress.
//! - `scrub` compares the replicas' objects. `hand_over` performs a planned change of primary.
//! - `distribution` collects the subscribers' consent to updates. `transactions` runs transactions across shards, with
//!   the table in `locks`. Both log their state with `own_records`.
//! - `dedup_expiry` expires dedup entries, `key_expiry` those of idempotency keys, and `client_sequences` caches each
//!   client's sequence numbers. `trim` trims the log to positions from `trim_points` and `compaction`.
//! - `object_expiry` deletes the objects whose time to live is over, and `expiry_cache` caches the next expiry times.
//! - `mutants` contains deliberate bugs that test the simulator's checks.

mod additions;
mod advance;
mod assignment;
mod cached_record;
mod catch_up;
mod client_sequences;
mod commit;
mod compaction;
mod compute;
mod dedup_expiry;
mod delta;
mod distribution;
mod expiry_cache;
mod hand_over;
mod joining;
mod key_expiry;
mod lag;
mod later_writes;
mod lease;
mod locks;
mod log;
mod log_holds;
#[cfg(feature = "mutants")]
pub mod mutants;
mod object_expiry;
mod orphans;
mod own_records;
mod pending_bytes;
mod pulses;
mod reconcile;
mod reconciled;
mod replication;
mod requests;
mod responses;
mod scrub;
mod sent_chunk;
mod snapshot;
mod tracker;
mod transactions;
mod trim;
mod trim_points;
mod window;
mod write;

use super::local::LocalReplica;
use super::message::{Ack, Message};
use crate::shard::effect::{Caller, Context};
use crate::shard::step::Step;
use crate::store::StoreError;
use crate::time::Instant;
use commit::InSyncChanges;
use dedup_expiry::DedupExpiry;
use delta::Deltas;
use distribution::Distribution;
use hand_over::HandingOver;
use joining::Joining;
pub use key_expiry::has_lost_keys;
pub use lag::Lag;
use lease::Witnesses;
use log::Log;
pub use log_holds::HeldLog;
use object_expiry::Sweeps;
pub(super) use object_expiry::{deletion_time, deletions_pending, is_due};
use pulses::Pulses;
use reconcile::Reconciler;
use replication::Streams;
use responses::ResponseQueue;
use scrub::Scrubs;
use std::collections::{BTreeMap, BTreeSet};
use tracker::Tracker;
pub use transactions::TransactionReport;
use transactions::Transactions;
use trim::Trimming;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::PENDING_RECORDS_MAX;
use understudy_proto::{Epoch, NodeId, ReplicaId};

/// The state of a primary.
#[derive(Debug)]
pub struct Primary {
    /// Whether the primary may respond to clients: its epoch-start record is durable and, in an `in_sync` shard,
    /// committed.
    serving: bool,
    /// The batch that writes the epoch-start record.
    start_batch: u64,
    pulses: Pulses,
    log: Log,
    responses: ResponseQueue,
    hand_over: HandingOver,
    streams: Streams,
    tracker: Tracker,
    joining: Joining,
    members: InSyncChanges,
    witnesses: Witnesses,
    deltas: Deltas,
    scrubs: Scrubs,
    reconciler: Reconciler,
    distribution: Distribution,
    transactions: Transactions,
    expiry: DedupExpiry,
    sweeps: Sweeps,
    trimming: Trimming,
    /// The memory of the pending writes of the driver's other shards.
    other_pending_bytes: usize,
}

/// The use of the limits that all primaries of a driver share.
#[derive(Clone, Copy, Default, Debug)]
pub struct Load {
    /// The number of log scans that are building deltas.
    pub delta_scans: usize,
    /// The memory of the writes that wait for other replicas, for locks or for a hand-over.
    pub pending_bytes: usize,
}

/// The reason for which a primary must step down.
#[derive(Debug)]
pub enum StepDown {
    /// The replica has failed.
    Broken(StoreError),
    /// The hand-over target has the whole log. The replica must promise this epoch, and respond to these seal requests.
    HandedOver(Vec<Caller>, Epoch),
}

impl From<StoreError> for StepDown {
    fn from(error: StoreError) -> StepDown {
        StepDown::Broken(error)
    }
}

impl Primary {
    /// Starts a new epoch in which this process is primary, by appending the epoch-start record.
    pub fn begin(step: &mut Step<'_>, epoch: Epoch) -> Result<Primary, StoreError> {
        step.local.refresh_clock(step.context);
        let (log, start_batch) = Log::begin(step, epoch)?;
        Ok(Primary::new(step, log, start_batch))
    }

    fn new(step: &Step<'_>, log: Log, start_batch: u64) -> Primary {
        let retention = step.clients.dedup_retention(step.shard());
        Primary {
            serving: false,
            start_batch,
            pulses: Pulses::new(step.now),
            responses: ResponseQueue::default(),
            hand_over: HandingOver::default(),
            streams: Streams::default(),
            tracker: Tracker::default(),
            joining: Joining::default(),
            members: InSyncChanges::default(),
            witnesses: Witnesses::new(step.now),
            deltas: Deltas::default(),
            scrubs: Scrubs::default(),
            reconciler: Reconciler::default(),
            distribution: Distribution::default(),
            transactions: Transactions::default(),
            expiry: DedupExpiry::new(log.start(), step.clients.revision(), step.now, retention),
            sweeps: Sweeps::default(),
            trimming: Trimming::default(),
            other_pending_bytes: 0,
            log,
        }
    }

    /// Ends the role, and fails all pending requests with an error that says whether they may have been applied.
    pub fn step_down(mut self, step: &mut Step<'_>) {
        self.abort_transactions(step);
        self.responses.abort(step.out);
        self.distribution.abort(step.out);
        self.scrubs.abort(&step.local.not_primary(), step.out);
        self.hand_over.abort(step);
    }

    // ---- queries

    pub fn epoch(&self) -> Epoch {
        self.log.epoch()
    }

    pub fn is_serving(&self) -> bool {
        self.serving
    }

    /// Checks that the primary is serving and holds a lease.
    pub fn check_serving(
        &self,
        local: &LocalReplica,
        context: &Context<'_>,
    ) -> Result<(), Failure> {
        let (reason, why) = match self.serving {
            true if self.is_leased(local, context) => return Ok(()),
            true => (
                Reason::NoLease,
                "the primary has no lease at the moment; retry",
            ),
            // The takeover ends when the epoch's first record commits, which needs more replicas.
            false if local.too_few_in_sync() => (
                Reason::InSyncTooFew,
                "too few copies are in sync for this namespace's min_in_sync, so the new primary can neither read nor write",
            ),
            false => (Reason::Starting, "the primary is taking over; retry"),
        };
        Err(Failure::no(reason, why))
    }

    fn may_respond(&self, step: &Step<'_>) -> bool {
        self.serving && self.is_leased(step.local, step.context)
    }

    /// Whether the primary holds a lease from the managers or from its witnesses.
    fn is_leased(&self, local: &LocalReplica, context: &Context<'_>) -> bool {
        let (lease, now) = (context.lease, context.now);
        let by_managers = || lease.holds(local.shard(), self.epoch(), now);
        let either = || by_managers() || self.has_witness_lease(local, now);
        !lease.is_retired() && either()
    }

    pub fn has_witness_lease(&self, local: &LocalReplica, now: Instant) -> bool {
        self.witnesses.has_lease(local.assignment(), now)
    }

    pub fn is_witness_lease_relinquished(&self) -> bool {
        self.witnesses.is_relinquished()
    }

    pub fn required_witnesses(&self, local: &LocalReplica) -> BTreeSet<ReplicaId> {
        self.witnesses.required(local.assignment())
    }

    /// Whether a secondary that is still making progress lacks records of this log.
    pub fn is_ahead_of_replicas(&self, local: &LocalReplica, now: Instant) -> bool {
        self.tracker.has_lagging_candidate(local, now)
    }

    pub fn load(&self) -> Load {
        Load {
            delta_scans: self.deltas.running(),
            pending_bytes: self.pending_bytes() + self.transaction_bytes(),
        }
    }

    fn pending_bytes(&self) -> usize {
        self.log.sizes().uncommitted() + self.hand_over.held_bytes() + self.responses.bytes()
    }

    /// Whether the limits on the number and the size of pending writes allow another one.
    fn has_room(&self, local: &LocalReplica) -> bool {
        let limit = local.settings().steps.pending_bytes;
        local.uncommitted() < PENDING_RECORDS_MAX
            && pending_bytes::has_room(self.pending_bytes(), self.other_pending_bytes, limit)
    }

    /// Returns the nodes that have catch-up records, read from the store, in flight.
    pub fn catch_up_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.streams.catch_up_nodes()
    }

    /// Passes in the load of the driver's shards, for the limits that they share.
    pub fn set_shared_load(&mut self, others: Load, catch_ups: &BTreeMap<NodeId, usize>) {
        self.deltas.set_other_scans(others.delta_scans);
        self.other_pending_bytes = others.pending_bytes;
        self.streams.set_catch_ups(catch_ups);
    }

    // ---- messages

    pub fn on_message(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        message: Message,
    ) -> Result<(), StepDown> {
        match message {
            Message::Subscribe(subscribe) => self.on_subscribe(step, from, *subscribe),
            Message::Ack(ack) if ack.epoch == self.epoch() => self.on_ack(step, &ack),
            Message::Submit(submit) if submit.epoch == self.epoch() => {
                Ok(self.on_submit(step, from, &submit)?)
            }
            Message::Scrubbed(scrubbed) if scrubbed.epoch == self.epoch() => {
                let streams = &self.streams;
                let result = self.scrubs.on_scrubbed(step, streams, scrubbed);
                Ok(result?)
            }
            // The message is stale, or is meant for another role. The sender retries if it needs a response.
            _ => Ok(()),
        }
    }

    fn on_ack(&mut self, step: &mut Step<'_>, ack: &Ack) -> Result<(), StepDown> {
        match ack.beacon {
            Some(response) => {
                self.witnesses.on_response(ack.copy, response);
                self.tracker
                    .on_beacon_response(ack.copy, response, step.now);
                self.tracker.on_space_report(ack);
            }
            // An acknowledgement that no pulse prompted requests a pulse, so that the follower can bound its staleness.
            None if self.pulses.is_idle() => self.pulses.send_now(step.now),
            None => {}
        }
        if !self.streams.is_current(ack) || !self.tracker.on_ack(step.local, ack, step.now) {
            return Ok(());
        }
        self.streams.on_ack(ack);
        self.replicate(step)?;
        self.on_follower_progress(step)
    }
}
