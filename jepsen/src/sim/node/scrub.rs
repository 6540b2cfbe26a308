//! Runs the scrub, which compares replicas with their primary page by page. Simulated disks never alter an object, so
//! any difference that a primary reports is a false alarm, whatever else is happening.

use super::platform::Platform;
use super::running::{INTERVAL, Running};
use crate::sim::env::Env;
use bytes::Bytes;
use std::collections::BTreeMap;
use understudy_proto::ShardId;
use understudy_proto::failure::Failure;
use understudy_protocol::shard::effect::{Caller, Input, ScrubPage};
use understudy_protocol::shard::{ScrubbedPage, ScrubbedReplica};

/// Small, so that few objects make several pages.
const PAGE_BYTES: usize = 256;
/// A process scrubs one page every `PAGE_TICKS` ticks.
const PAGE_TICKS: u64 = 8;

/// The scrub progress of one process.
#[derive(Debug, Default)]
pub struct Scrubs {
    ticks: u64,
    /// The key after which each shard's next page begins. Without an entry, the page begins at the first key.
    after: BTreeMap<ShardId, Bytes>,
    in_flight: BTreeMap<Caller, ShardId>,
}

impl Running {
    /// Scrubs the next page of a shard whose primary is here, if a page is due. The shards take turns.
    pub(super) fn scrub(&mut self, platform: &mut Platform) {
        self.scrubs.ticks += 1;
        let mut shards = self.shards();
        shards.retain(|shard| self.copies.claim(*shard).is_some());
        if shards.is_empty() || !self.scrubs.ticks.is_multiple_of(PAGE_TICKS) {
            return;
        }
        let shard = shards[(self.scrubs.ticks / PAGE_TICKS) as usize % shards.len()];
        let caller = self.next_caller();
        self.scrubs.in_flight.insert(caller, shard);
        let page = ScrubPage {
            primary_wins: false,
            caller,
            after: self.scrubs.after.get(&shard).cloned(),
            bytes_max: PAGE_BYTES,
            deadline: platform.now() + INTERVAL.scale(10, 1),
        };
        self.step(shard, Input::Scrub(page), platform);
    }

    /// Checks a page's result, and counts the replicas that matched the primary.
    pub(super) fn on_scrubbed(
        &mut self,
        caller: Caller,
        response: Result<ScrubbedPage, Failure>,
        env: &mut Env,
    ) {
        let (Some(shard), Ok(page)) = (self.scrubs.in_flight.remove(&caller), response) else {
            return;
        };
        match page.next {
            Some(key) => self.scrubs.after.insert(shard, key),
            None => self.scrubs.after.remove(&shard),
        };
        let results = page.copies;
        if results
            .values()
            .any(|it| matches!(it, ScrubbedReplica::Differs { .. }))
        {
            let what = format!("shard {shard}: a scrub found what is not there: {results:?}");
            return env.fail("SCRUB", what);
        }
        let same = results.values().filter(|it| **it == ScrubbedReplica::Same);
        env.statistics.compared += same.count() as u64;
    }
}
