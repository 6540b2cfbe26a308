//! The primary role: runs client writes, appends them to the log, replicates the log to its *followers* (the
//! secondaries and joining replicas), and responds when a write is durable enough.
//!
//! # Parts
//!
//! Each part owns its fields. A part that needs another one gets it as a parameter, and only `Primary` has them all.
//!
//! | part | owns | takes |
//! |---|---|---|
//! | `Transactions` | the locks, the attempts and parts of transactions across shards, and the requests that wait for them | `Writer` |
//! | `Reconciler` | the progress on *orphans*, the records that a failover left behind | `Writer`, the locks |
//! | `Sweeps` | the schedule for deleting objects whose time to live is over | `Writer`, the locks |
//! | `Writer` | the waiting responses, the hand-over, the subscribers' consent, and the four parts below | the locks |
//! | `Followers` | the followers' streams and progress, pulses, catch-up, scrubs and trimming | `Log`, `Authority`, `DedupExpiry` |
//! | `Authority` | whether the primary has taken over, and its lease | |
//! | `Log` | the positions of new records, and caches of the newest ones | |
//! | `DedupExpiry` | the lookup and the expiry of dedup entries | |
//!
//! `Primary` only passes the inputs to its parts, in the right order: messages in this file, client requests in `requests`,
//! disk progress, ticks and assignments in `advance`, and orphans in `orphans`.
//!
//! # Other files
//!
//! - `write` deduplicates and runs a request, and `compute` runs a request that names a function. `log` assigns log
//!   positions. `responses` queues responses until they may be sent. `pending_bytes` limits the memory of pending writes.
//! - `tracker` records each follower's progress, and is the only source for which followers count. `lag` reports
//!   that progress for metrics.
//! - `lease` maintains the lease from the witnesses, and `commit` the commit point and the in-sync set. Both track
//!   their requests to the managers in `additions`. `pulses` schedules the heartbeats.
//! - `replication` streams records, using `cached_record` for the wire forms and `window` for flow control.
//!   `snapshot` and `delta` serve followers that are far behind, and `sent_chunk` avoids resending their chunks.
//!   `joining` decides when a joining replica becomes a secondary.
//! - `reconcile` decides the outcome of each orphan, using `later_writes` for recent deletes, `same_effect` for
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
mod authority;
mod cached_record;
mod client_sequences;
mod commit;
mod compaction;
mod compute;
mod dedup_expiry;
mod delta;
mod distribution;
mod expiry_cache;
mod followers;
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
mod writer;

use super::local::LocalReplica;
use super::message::Message;
use crate::shard::effect::Caller;
use crate::shard::step::Step;
use crate::shard::subscriber_call::DistributionReport;
use crate::store::StoreError;
use crate::time::Instant;
use crate::transaction::TransactionMessage;
use authority::Authority;
use followers::{CatchUp, Followers};
pub use key_expiry::has_lost_keys;
pub use lag::Lag;
pub use lease::Witnesses;
use log::Log;
pub use log_holds::HeldLog;
use object_expiry::Sweeps;
pub(super) use object_expiry::{deletion_time, deletions_pending, is_due};
use reconcile::Reconciler;
use std::collections::BTreeMap;
pub use transactions::TransactionReport;
use transactions::Transactions;
use understudy_proto::{Epoch, NodeId};
use writer::Writer;

/// The state of a primary.
#[derive(Debug)]
pub struct Primary {
    /// The batch that writes the epoch-start record.
    start_batch: u64,
    writer: Writer,
    transactions: Transactions,
    reconciler: Reconciler,
    sweeps: Sweeps,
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
        Primary {
            start_batch,
            writer: Writer::new(step, log),
            transactions: Transactions::default(),
            reconciler: Reconciler::default(),
            sweeps: Sweeps::default(),
        }
    }

    /// Ends the role, and fails all pending requests with an error that says whether they may have been applied.
    pub fn step_down(mut self, step: &mut Step<'_>) {
        self.transactions.abort(step);
        self.writer.abort(step);
    }

    // ---- queries

    pub fn epoch(&self) -> Epoch {
        self.writer.log.epoch()
    }

    pub fn is_serving(&self) -> bool {
        self.authority().is_serving()
    }

    pub fn authority(&self) -> &Authority {
        &self.writer.authority
    }

    pub fn followers(&self) -> &Followers {
        &self.writer.followers
    }

    pub fn transactions(&self) -> &Transactions {
        &self.transactions
    }

    pub fn distribution(&self, now: Instant) -> DistributionReport {
        self.writer.distribution().report(now)
    }

    pub fn lag(&self, local: &LocalReplica) -> Option<Lag> {
        Lag::of(local, &self.writer.log, self.followers().tracker())
    }

    pub fn load(&self) -> Load {
        Load {
            delta_scans: self.followers().delta_scans(),
            pending_bytes: self.writer.pending_bytes() + self.transactions.bytes(),
        }
    }

    /// Passes in the load of the driver's shards, for the limits that they share.
    pub fn set_shared_load(&mut self, others: Load, catch_ups: &BTreeMap<NodeId, usize>) {
        let followers = &mut self.writer.followers;
        followers.set_other_delta_scans(others.delta_scans);
        followers.streams.set_catch_ups(catch_ups);
        self.writer.other_pending_bytes = others.pending_bytes;
    }

    // ---- messages

    /// Handles a message from the primary of another shard.
    pub fn on_transaction_message(
        &mut self,
        step: &mut Step<'_>,
        message: TransactionMessage,
    ) -> Result<(), StoreError> {
        let writer = &mut self.writer;
        self.transactions.on_message(step, writer, message)
    }

    pub fn on_message(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        message: Message,
    ) -> Result<(), StepDown> {
        let (epoch, writer) = (self.epoch(), &mut self.writer);
        match message {
            Message::Subscribe(subscribe) => {
                let (log, followers) = (&mut writer.log, &mut writer.followers);
                match followers.on_subscribe(step, log, &writer.authority, from, *subscribe)? {
                    CatchUp::Branched => self.on_stream_progress(step),
                    CatchUp::Pending => Ok(()),
                }
            }
            Message::Ack(ack) if ack.epoch == epoch => {
                if let Some(response) = ack.beacon {
                    writer.authority.witnesses.on_response(ack.copy, response);
                }
                match writer.followers.on_ack(step, &ack) {
                    true => self.on_stream_progress(step),
                    false => Ok(()),
                }
            }
            Message::Submit(submit) if submit.epoch == epoch => {
                Ok(self.on_submit(step, from, &submit)?)
            }
            Message::Scrubbed(scrubbed) if scrubbed.epoch == epoch => {
                Ok(writer.followers.on_scrubbed(step, scrubbed)?)
            }
            // The message is stale, or is meant for another role. The sender retries if it needs a response.
            _ => Ok(()),
        }
    }
}
