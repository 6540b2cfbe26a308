//! Reads a page from the local replicas of a group of shards. The whole group takes one job on a store thread, and one
//! command per data thread before and after it.

use super::direction::Direction;
use super::page::{Page, Part, Share};
use super::{LOCAL_WAIT_DIVISOR, Scan, ScanLevel};
use crate::data_node::node::store_failure;
use crate::data_node::services::objects::range::{self, ReadState};
use crate::data_node::services::objects::shard_list::Shard;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::time::Instant;
use understudy_proto::failure::Failure;
use understudy_proto::{LogPosition, ShardId, v1};
use understudy_protocol::shard::ReadLevel;
use understudy_protocol::store::StoreError;
use understudy_store::storage::{Database, ObjectRange};
use understudy_wire as wire;

/// The shards of a group, sorted by whether the local replica can serve them.
struct Selection<'a> {
    scan: &'a Scan<'a>,
    /// Each shard has the log position that its state must include.
    readable: Vec<(Shard, LogPosition)>,
    refused: Vec<Shard>,
}

/// Returns the page for `query`, and the shards that the page leaves to their primaries.
pub(super) async fn read(
    scan: &Scan<'_>,
    shards: &[Shard],
    query: v1::ScanRequest,
) -> Result<(v1::ScanResponse, Vec<Shard>), Failure> {
    let (node, until) = (scan.node, Instant::now() + scan.deadline.left());
    let mut selection = Selection {
        scan,
        readable: Vec::from_iter(shards.iter().map(|shard| (*shard, LogPosition::ZERO))),
        refused: Vec::new(),
    };
    let last = Direction::of(&query).parse_token(&query.page_token)?;
    let mut keys = range::user_keys(&query.prefix, &query.start, &query.end);
    match (&last, Direction::of(&query)) {
        (Some(last), Direction::Forward) => keys.start = keys.start.max(last.clone()),
        (Some(_), Direction::Reverse) => keys.end = keys.end.min(last.clone()),
        (None, _) => {}
    }
    let level = match scan.level {
        ScanLevel::Now(level) => level,
        ScanLevel::Session | ScanLevel::Bounded(_) => {
            selection.wait_until_fresh(&keys).await?;
            ReadLevel::Any
        }
    };
    let required = selection.readable.iter();
    let required = Vec::from_iter(required.map(|((_, shard), minimum)| (*shard, *minimum)));
    selection.retain(range::check_before(node, level, &required, &keys, until).await?)?;
    loop {
        let (readable, query) = (selection.readable.clone(), query.clone());
        let last = last.clone();
        let read =
            move |database: &Database| Ok(merge(database, &readable, &query, last.as_deref()));
        let merged = node.read_store(read).await?;
        let merged = merged.map_err(|error| store_failure(&error))?;
        let (mut page, states) = merged.map_err(|(shard, error)| {
            node.host.corruption_reporter(shard)(&error);
            store_failure(&error)
        })?;
        selection.retain(range::check_after(node, level, &states, until).await?)?;
        // Otherwise the page may have objects of a refused shard, and is read again without that shard.
        if selection.readable.len() == states.len() {
            page.objects
                .iter_mut()
                .for_each(|object| node.fill_ttl(object));
            return Ok((page, selection.refused));
        }
    }
}

impl Selection<'_> {
    fn has_other_primary(&self, shard: ShardId) -> bool {
        self.scan.may_forward && self.scan.node.other_primary(shard).is_some()
    }

    /// Waits, like reads of no keys, until the replicas are fresh enough for a bounded or session scan. After that, the
    /// scan only checks that the position that a replica reached is still in its log.
    async fn wait_until_fresh(&mut self, keys: &ObjectRange) -> Result<(), Failure> {
        let scan = self.scan;
        let mut waits = Vec::with_capacity(self.readable.len());
        for &((index, shard), _) in &self.readable {
            let wait = match self.has_other_primary(shard) {
                true => scan.deadline.left() / LOCAL_WAIT_DIVISOR,
                false => scan.deadline.left(),
            };
            let mode = scan.level.read_mode(&scan.request, index, keys, wait);
            waits.push(range::wait_until_fresh(scan.node, shard, mode));
        }
        let reached = join_all(waits).await;
        let results = self.readable.iter_mut().zip(reached);
        let results = results.map(|((_, minimum), reached)| reached.map(|at| *minimum = at));
        let results = results.collect();
        self.retain(results)
    }

    /// Keeps the readable shards whose checks passed. Fails if no other node can serve one of the others.
    fn retain(&mut self, results: Vec<Result<(), Failure>>) -> Result<(), Failure> {
        let checked = std::mem::take(&mut self.readable).into_iter().zip(results);
        for ((shard, minimum), result) in checked {
            match result {
                Ok(()) => self.readable.push((shard, minimum)),
                Err(failure)
                    if range::is_for_primary(&failure) && self.has_other_primary(shard.1) =>
                {
                    self.refused.push(shard)
                }
                Err(failure) => {
                    let scan = self.scan;
                    return Err(scan.node.local_refusal(shard.1, failure, scan.may_forward));
                }
            }
        }
        Ok(())
    }
}

/// Reads the shards one after another, so that each narrows the range for the next. Returns the page after the key `last`,
/// and the state from which each shard was read.
fn merge(
    database: &Database,
    shards: &[(Shard, LogPosition)],
    query: &v1::ScanRequest,
    last: Option<&[u8]>,
) -> Result<(v1::ScanResponse, Vec<ReadState>), (ShardId, StoreError)> {
    let (direction, mut states) = (Direction::of(query), BTreeMap::new());
    let full = Share {
        objects: query.limit as usize,
        bytes: query.bytes as usize,
    };
    let mut page = Page::new(full, direction);
    let mut pending =
        Vec::from_iter((0..shards.len()).map(|source| (source, page.share(1, shards.len()))));
    while !pending.is_empty() {
        for (source, share) in pending {
            let ((index, shard), minimum) = shards[source];
            let (start, end) = page.narrow(&query.start, &query.end);
            let (keys, Share { objects, bytes }) =
                (range::user_keys(&query.prefix, &start, &end), share);
            let scanned = match direction {
                Direction::Forward => database.scan(shard, &keys, last, objects, bytes),
                Direction::Reverse => database.scan_reverse(shard, &keys, last, objects, bytes),
            };
            let scanned = scanned.map_err(|error| (shard, error))?;
            states.insert(source, ReadState::of(shard, minimum, &scanned));
            let items = scanned.result.items;
            let upto = items.last().filter(|_| !scanned.result.done);
            let upto = upto.map(|(key, _)| key.clone());
            let objects = items
                .into_iter()
                .map(|(key, object)| wire::object(&key, object));
            let part = Part {
                objects: objects.collect(),
                upto,
                tokens: vec![(index, wire::log_position(scanned.position))],
            };
            page.add(source, share, part);
        }
        pending = page.too_short();
    }
    Ok((page.finish(query.keys_only), states.into_values().collect()))
}
