//! Keeps reads from a slow disk off the data thread. A replica reads its store synchronously, so an input whose keys are
//! not in the cache is *parked* while other threads load them.
//!
//! Parking only delays an input before the replica has seen it, as the network may, and the step then reads the store as
//! always. So no invariant depends on this file. A shard's replication messages keep their order, because a gap would make
//! the follower subscribe again.
//!
//! Checking the cache doubles the lookups, and a read from the kernel's page cache costs less than a change of threads. So
//! only a sample of the inputs is checked, until their loads turn out to be slow.

use super::Driver;
use crate::shard::command::{Command, Lane, Ticket};
use bytes::Bytes;
use futures::StreamExt;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};
use understudy_etcd::{Keys, named_keys};
use understudy_proto::limits::COMPUTED_OBJECTS_MAX;
use understudy_proto::{NodeId, ShardId};
use understudy_protocol::computed::DELETE_PREFIX;
use understudy_protocol::record::Record;
use understudy_protocol::record::replication_format::SentRecord;
use understudy_protocol::request::{Call, Request};
use understudy_protocol::shard::message::Message;
use understudy_protocol::store::Generation;
use understudy_protocol::transaction::Kind;
use understudy_store::storage::{Database, Lookup, ObjectRange};

/// One of this many inputs is sampled. The number is prime, so that the sample follows no pattern of requests.
const SAMPLE_EVERY: u32 = 61;
const SLOW_LOAD: Duration = Duration::from_micros(75);
/// A slow load raises the disk's score by this much, and a quick load lowers it by one.
const SLOW_LOAD_SCORE: u32 = 8;
const SLOW_DISK_SCORE: u32 = 24;
const SCORE_MAX: u32 = 256;
/// After this many inputs in a row whose keys were cached, only samples are checked again.
const CACHED_STREAK_MAX: u32 = 10_000;
/// With this many parked inputs, further ones read the disk on the data thread.
const PARKED_MAX: usize = 4_096;
/// The concurrent loads for one input.
const LOADS_MAX: usize = 16;
/// No further load starts for an input after this many bytes. An input may name far more objects than its step reads or
/// the cache holds.
const LOAD_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The size of one load of a range.
const RANGE_PAGE_BYTES: usize = 128 * 1024;
/// An input continues after this long without a finished load. A hung disk thus stalls the thread, and its shards fail over.
const LOAD_TIMEOUT: Duration = Duration::from_secs(1);

type Ranges = Vec<(ShardId, ObjectRange)>;

#[derive(Default)]
pub(super) struct ColdReads {
    /// The parked inputs, each with whether its keys are loaded.
    parked: BTreeMap<Ticket, (Parked, bool)>,
    last_number: u64,
    score: Arc<AtomicU32>,
    since_sample: u32,
    cached_streak: u32,
}

pub(super) enum Parked {
    Command(Box<Command>),
    Message(ShardId, NodeId, Message),
}

impl ColdReads {
    fn may_park(&self) -> bool {
        self.score.load(Relaxed) >= SLOW_DISK_SCORE && self.parked.len() < PARKED_MAX
    }

    /// Whether to check the cache for the next input.
    #[inline]
    fn is_check_due(&mut self) -> bool {
        self.since_sample = (self.since_sample + 1) % SAMPLE_EVERY;
        // One slow load is reason enough to check the next inputs.
        self.since_sample == 1
            || (self.score.load(Relaxed) > 0 && self.cached_streak < CACHED_STREAK_MAX)
    }

    fn first_in(&self, lane: Lane) -> Option<(Ticket, bool)> {
        let (ticket, (_, is_loaded)) = self.parked.range(Ticket { lane, number: 0 }..).next()?;
        (ticket.lane == lane).then_some((*ticket, *is_loaded))
    }
}

impl Driver {
    /// Handles the command, or parks it.
    pub(super) fn handle_or_park(&mut self, command: Command) {
        // A range is not looked up in the cache first, because that would cost as much as the call.
        let ranges = match &command {
            Command::Write { shard, write, .. } if self.cold_reads.may_park() => {
                let ranges = write.request.call.iter().flat_map(|call| ranges_of(call));
                ranges.map(|range| (*shard, range)).collect()
            }
            _ => Vec::new(),
        };
        let missing = match &command {
            Command::Write { shard, write, .. } if self.cold_reads.is_check_due() => self
                .missing(*shard, |generation| {
                    request_lookups(*shard, generation, &write.request)
                }),
            Command::Read { shard, keys, .. } if self.cold_reads.is_check_due() => {
                self.missing_objects(*shard, keys)
            }
            Command::Dedup { shard, id, .. } if self.cold_reads.is_check_due() => self
                .missing(*shard, |generation| {
                    vec![Lookup::dedup(*shard, generation, *id)]
                }),
            _ => Vec::new(),
        };
        match missing.is_empty() && ranges.is_empty() {
            true => self.handle(command),
            false => self.park(None, Parked::Command(Box::new(command)), missing, ranges),
        }
    }

    /// Handles the message, parks it, or relays it to another node.
    pub(super) fn receive_or_park(&mut self, shard: ShardId, from: NodeId, mut message: Message) {
        if let Message::Transaction(relayed) = &mut message
            && relayed.route.on_arrival()
        {
            return self.router.send(shard, message);
        }
        let reads = matches!(message, Message::Records(_) | Message::Transaction(_));
        let missing = match reads && self.cold_reads.is_check_due() {
            true => self.missing(shard, |generation| {
                message_lookups(shard, generation, &message)
            }),
            false if self.cold_reads.parked.is_empty() => {
                return self.on_message(shard, from, message);
            }
            false => Vec::new(),
        };
        let lane =
            (!matches!(message, Message::Transaction(_))).then_some(Lane::Replication(shard));
        match missing.is_empty() && lane.is_none_or(|lane| self.cold_reads.first_in(lane).is_none())
        {
            true => self.on_message(shard, from, message),
            false => self.park(
                lane,
                Parked::Message(shard, from, message),
                missing,
                Vec::new(),
            ),
        }
    }

    /// Loads objects that the replica will read on its own initiative.
    pub(super) fn prefetch(&mut self, shard: ShardId, keys: &[Bytes]) {
        if self.cold_reads.is_check_due() {
            let missing = self.missing_objects(shard, keys);
            self.load_elsewhere(missing, Vec::new(), None);
        }
    }

    fn missing_objects(&mut self, shard: ShardId, keys: &[Bytes]) -> Vec<Lookup> {
        self.missing(shard, |generation| {
            keys.iter()
                .map(|key| Lookup::object(shard, generation, key))
                .collect()
        })
    }

    /// Handles the inputs that have waited for this load.
    pub(super) async fn on_loaded(&mut self, ticket: Ticket) {
        if let Some((_, is_loaded)) = self.cold_reads.parked.get_mut(&ticket) {
            *is_loaded = true;
        }
        while let Some((first, true)) = self.cold_reads.first_in(ticket.lane)
            && let Some((input, _)) = self.cold_reads.parked.remove(&first)
        {
            match input {
                Parked::Command(command) => self.handle(*command),
                Parked::Message(shard, from, message) => self.on_message(shard, from, message),
            }
            if self.is_slice_over() {
                self.next_slice().await;
            }
        }
    }

    /// Returns the lookups for which an input should be parked. Loads the others here, to measure the disk.
    fn missing(
        &mut self,
        shard: ShardId,
        lookups: impl FnOnce(Generation) -> Vec<Lookup>,
    ) -> Vec<Lookup> {
        let Some(meta) = self.replicas.get(shard).map(|replica| replica.meta()) else {
            return Vec::new();
        };
        let snapshot = meta.staging.as_ref().filter(|it| it.delta_since.is_none());
        let mut missing = lookups(snapshot.map_or(&meta.live, |it| &it.contents).generation);
        let (state, database) = (&mut self.cold_reads, &self.environment.database);
        missing.sort_unstable();
        missing.dedup();
        missing.retain(|lookup| !database.is_cached(lookup));
        if missing.is_empty() {
            state.cached_streak = state.cached_streak.saturating_add(1);
            return missing;
        }
        state.cached_streak = 0;
        let mut bytes = 0;
        while !state.may_park()
            && let Some(lookup) = missing.pop()
        {
            bytes += load(database, &lookup, &state.score);
            if bytes >= LOAD_BYTES_MAX {
                missing.clear();
            }
        }
        self.now = understudy_runtime::clock::now();
        missing
    }

    fn park(&mut self, lane: Option<Lane>, input: Parked, missing: Vec<Lookup>, ranges: Ranges) {
        let state = &mut self.cold_reads;
        state.last_number += 1;
        let number = state.last_number;
        let ticket = Ticket {
            lane: lane.unwrap_or(Lane::Own(number)),
            number,
        };
        state
            .parked
            .insert(ticket, (input, missing.is_empty() && ranges.is_empty()));
        self.load_elsewhere(missing, ranges, Some(ticket));
    }

    fn load_elsewhere(&self, missing: Vec<Lookup>, mut ranges: Ranges, ticket: Option<Ticket>) {
        if missing.is_empty() && ranges.is_empty() {
            return;
        }
        self.environment
            .counts
            .cold_reads
            .fetch_add(u64::from(ticket.is_some()), Relaxed);
        let (threads, database) = (
            self.environment.cache_loads.clone(),
            self.environment.database.clone(),
        );
        let (mailbox, score) = (self.mailbox.clone(), self.cold_reads.score.clone());
        tokio::spawn(async move {
            let loads = futures::stream::iter(missing).map(|lookup| {
                let (database, score) = (database.clone(), score.clone());
                threads.run(move || load(&database, &lookup, &score))
            });
            let mut loads = loads.buffer_unordered(LOADS_MAX);
            let mut bytes = 0;
            while bytes < LOAD_BYTES_MAX
                && let Ok(Some(loaded)) = tokio::time::timeout(LOAD_TIMEOUT, loads.next()).await
            {
                bytes += loaded.unwrap_or(0);
            }
            drop(loads);
            let mut objects_left = COMPUTED_OBJECTS_MAX;
            while bytes < LOAD_BYTES_MAX
                && objects_left > 0
                && let Some((shard, mut rest)) = ranges.pop()
            {
                let (database, range) = (database.clone(), rest.clone());
                let scan = threads.run(move || {
                    database.scan(shard, &range, None, objects_left, RANGE_PAGE_BYTES)
                });
                let Ok(Some(Ok(scanned))) = tokio::time::timeout(LOAD_TIMEOUT, scan).await else {
                    break;
                };
                let page = scanned.result;
                objects_left -= page.items.len().max(1);
                bytes += page.items.iter().map(|(_, it)| it.size()).sum::<usize>();
                if let Some((last, _)) = page.items.last().filter(|_| !page.done) {
                    rest.start = [&last[..], &[0]].concat().into();
                    ranges.push((shard, rest));
                }
            }
            if let Some(ticket) = ticket {
                mailbox.push(Command::Loaded(ticket));
            }
        });
    }
}

fn load(database: &Database, lookup: &Lookup, score: &AtomicU32) -> usize {
    let began = Instant::now();
    let bytes = database.load(lookup);
    let is_slow = began.elapsed() >= SLOW_LOAD;
    let _ = score.try_update(Relaxed, Relaxed, |score| match is_slow {
        true => Some(SCORE_MAX.min(score + SLOW_LOAD_SCORE)),
        false => score.checked_sub(1),
    });
    bytes
}

fn ranges_of(call: &Call) -> Vec<ObjectRange> {
    if call.function == DELETE_PREFIX {
        let prefix = call.input.clone();
        return vec![ObjectRange {
            prefix,
            ..ObjectRange::default()
        }];
    }
    let range = |keys| match keys {
        Keys::One(_) => None,
        Keys::Range(start, end) => Some(ObjectRange {
            start,
            end: Some(end),
            ..ObjectRange::default()
        }),
    };
    named_keys(call).into_iter().filter_map(range).collect()
}

fn request_lookups(shard: ShardId, generation: Generation, request: &Request) -> Vec<Lookup> {
    let in_call = Vec::from_iter(
        request
            .call
            .iter()
            .flat_map(|call| named_keys(call))
            .map(|(Keys::One(key) | Keys::Range(key, _))| key),
    );
    let objects = request
        .keys()
        .chain(&in_call)
        .map(|key| Lookup::object(shard, generation, key));
    // The primary knows from memory whether a session's request is new.
    let key = request
        .id
        .client
        .is_keyed()
        .then(|| Lookup::dedup(shard, generation, request.id));
    objects.chain(key).collect()
}

fn message_lookups(shard: ShardId, generation: Generation, message: &Message) -> Vec<Lookup> {
    let mut lookups = Vec::new();
    match message {
        Message::Records(message) => {
            for sent in &message.records {
                if let SentRecord::Record(encoded) | SentRecord::WithObjects(encoded, _) = sent
                    && let Ok((record, _)) = Record::decode(&encoded.bytes)
                {
                    // A follower need not read an object that the record replaces whole.
                    let known = record.old_objects();
                    let read = record
                        .changes()
                        .iter()
                        .filter(|it| it.is_write() && known.get(it).is_none());
                    lookups.extend(read.map(|it| Lookup::object(shard, generation, &it.key)));
                } else if let SentRecord::Operation(encoded) = sent
                    && let Ok(operation) = encoded.decode()
                {
                    let keys = operation.request.keys();
                    lookups.extend(keys.map(|key| Lookup::object(shard, generation, key)));
                }
            }
        }
        Message::Transaction(message) => {
            if let Kind::Prepare(prepare) = &message.kind {
                return request_lookups(shard, generation, &prepare.part);
            }
        }
        _ => {}
    }
    lookups
}
