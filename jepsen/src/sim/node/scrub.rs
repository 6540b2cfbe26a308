//! Runs the scrub, which compares replicas with their primary page by page. Simulated disks never alter an object, so
//! any difference that a primary reports is a false alarm, whatever else is happening.

use bytes::Bytes;
use std::collections::BTreeMap;
use understudy_proto::ShardId;
use understudy_proto::failure::Failure;
use understudy_protocol::invariants::{Checked, Violation};
use understudy_protocol::shard::effect::Caller;
use understudy_protocol::shard::{ScrubbedPage, ScrubbedReplica};

/// Small, so that few objects make several pages.
pub const PAGE_BYTES: usize = 256;
/// A process scrubs one page every `PAGE_TICKS` ticks.
const PAGE_TICKS: u64 = 8;

/// The scrub progress of one process.
#[derive(Debug)]
pub struct Scrubs {
    enabled: bool,
    ticks: u64,
    /// The key after which each shard's next page begins. Without an entry, the page begins at the first key.
    after: BTreeMap<ShardId, Bytes>,
    in_flight: BTreeMap<Caller, ShardId>,
}

impl Scrubs {
    /// Enables the scrub in one of three worlds.
    pub fn new(seed: u64) -> Scrubs {
        Scrubs {
            enabled: seed % 3 == 1,
            ticks: 0,
            after: BTreeMap::new(),
            in_flight: BTreeMap::new(),
        }
    }

    /// Returns the shard and start key of the next page, if one is due. `claimed` lists the shards whose primary is
    /// here.
    pub fn next(&mut self, claimed: &[ShardId]) -> Option<(ShardId, Option<Bytes>)> {
        self.ticks += 1;
        if !self.enabled || claimed.is_empty() || !self.ticks.is_multiple_of(PAGE_TICKS) {
            return None;
        }
        let index = (self.ticks / PAGE_TICKS) as usize % claimed.len();
        let shard = claimed[index];
        Some((shard, self.after.get(&shard).cloned()))
    }

    pub fn on_begun(&mut self, caller: Caller, shard: ShardId) {
        self.in_flight.insert(caller, shard);
    }

    /// Checks a page's result, and returns the number of replicas that matched the primary.
    pub fn on_response(
        &mut self,
        caller: Caller,
        response: Result<ScrubbedPage, Failure>,
    ) -> (Checked, u64) {
        let (Some(shard), Ok(page)) = (self.in_flight.remove(&caller), response) else {
            return (Ok(()), 0);
        };
        match &page.next {
            Some(key) => self.after.insert(shard, key.clone()),
            None => self.after.remove(&shard),
        };
        let differs = |result: &ScrubbedReplica| matches!(result, ScrubbedReplica::Differs { .. });
        if page.copies.values().any(differs) {
            let what = format!(
                "shard {shard}: a scrub found what is not there: {:?}",
                page.copies
            );
            let invariant = "SCRUB";
            return (Err(Violation { invariant, what }), 0);
        }
        let same = page
            .copies
            .values()
            .filter(|result| **result == ScrubbedReplica::Same);
        (Ok(()), same.count() as u64)
    }
}
