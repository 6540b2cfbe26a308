//! Copies whose disk shows what nobody wrote while their process lives on, and whether they are trusted after that.
//!
//! The damage stays in the contents that had it. Until a full copy takes their place nobody but a primary answers from them, and no
//! failover is offered them as long as a sound copy may take over.

use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::{CopyId, ProcessId, ShardId};
use understudy_protocol::invariants::{Checked, Violation};
use understudy_protocol::shard::Replica;
use understudy_protocol::shard::effect::{Difference, Effect};
use understudy_protocol::shard::message::Subscribe;
use understudy_protocol::store::{Contents, Generation, StoreError};
use understudy_protocol::tables::ShardRow;
use understudy_protocol::time::{Duration, Instant};

/// So many heartbeat intervals others may take over before a damaged copy offers itself.
const OTHERS_MAY_INTERVALS: u64 = 50;

/// The damage that one process met.
#[derive(Debug, Default)]
pub struct Damage {
    /// Copies whose next reads find some, in so many steps.
    coming: BTreeMap<ShardId, u32>,
    found: BTreeMap<ShardId, DamagedContents>,
    /// When each copy last broke, by the world's clock.
    last_us: BTreeMap<ShardId, u64>,
    /// Copies whose logs have another checksum than they should.
    differing: BTreeSet<ShardId>,
}

#[derive(Clone, Copy, Debug)]
struct DamagedContents {
    generation: Generation,
    since: Instant,
}

impl Damage {
    /// The next reads of that copy find what nobody wrote: it breaks so many times.
    pub fn schedule(&mut self, shard: ShardId, times: u32) {
        *self.coming.entry(shard).or_default() += times;
    }

    /// All faults end. A damaged primary goes on though reads fail, so it would never have broken often enough.
    pub fn heal(&mut self) {
        self.coming
            .retain(|shard, _| !self.found.contains_key(shard));
    }

    /// The copy's next primary finds that its log differs, and lets it take a full copy.
    pub fn let_differ(&mut self, shard: ShardId) {
        self.differing.insert(shard);
    }

    pub fn on_subscribe(&mut self, shard: ShardId, subscribe: &mut Subscribe) {
        if subscribe.copying.is_some() {
            self.differing.remove(&shard);
        }
        subscribe.checksum ^= u64::from(self.differing.contains(&shard));
    }

    /// What the reads of a step of that copy fail with, and of its opening.
    pub fn read_error(&self, shard: ShardId) -> Option<StoreError> {
        let error = || StoreError::Corrupt("a block that nobody wrote".to_string());
        self.coming.contains_key(&shard).then(error)
    }

    /// An operation that needs what cannot be read is not run: that is no difference between two copies.
    pub fn drop_differences(&self, shard: ShardId, effects: &mut Vec<Effect>) {
        let not_run = |effect: &Effect| {
            let what = Difference::NotTaken;
            matches!(effect, Effect::Differs { what: found, .. } if *found == what)
        };
        if self.coming.contains_key(&shard) {
            effects.retain(|effect| !not_run(effect));
        }
    }

    /// The copy met it in a step, or could not be opened.
    pub fn on_broken(&mut self, shard: ShardId, copy: &Replica, now: Instant, now_us: u64) {
        if let Some(times) = self.coming.get_mut(&shard) {
            *times -= 1;
        }
        self.coming.retain(|_, times| *times > 0);
        let found = DamagedContents {
            generation: copy.meta().live.generation,
            since: now,
        };
        self.found.entry(shard).or_insert(found);
        self.last_us.insert(shard, now_us);
    }

    /// After each step of the copy: other contents, and none, have no damage.
    pub fn on_step(&mut self, shard: ShardId, copy: &Replica) {
        let contents = &copy.meta().live;
        let found = self.found.get(&shard);
        let gone = |found: &DamagedContents| {
            found.generation != contents.generation || *contents == Contents::default()
        };
        if found.is_some_and(gone) {
            self.found.remove(&shard);
            self.coming.remove(&shard);
        }
    }

    pub fn is_in(&self, shard: ShardId) -> bool {
        self.found.contains_key(&shard)
    }

    /// Whether the copy is damaged, or was since then.
    pub fn was_in(&self, shard: ShardId, since_us: u64) -> bool {
        self.is_in(shard) || self.last_us.get(&shard).is_some_and(|at| *at > since_us)
    }

    /// A copy says that it is damaged. That costs a full copy, and perhaps the shard its only candidate.
    pub fn check_broken(&self, process: ProcessId, shard: ShardId, error: &StoreError) -> Checked {
        match self.coming.contains_key(&shard) || self.is_in(shard) {
            true => Ok(()),
            false => Err(Violation {
                invariant: "DAMAGE",
                what: format!("shard {shard}: {process} takes a sound copy for damaged: {error}"),
            }),
        }
    }

    /// A copy that is no primary answered a read.
    pub fn check_read(&self, process: ProcessId, shard: ShardId) -> Checked {
        match self.is_in(shard) {
            true => wrong(process, shard, "answers a read"),
            false => Ok(()),
        }
    }

    /// A copy was sealed, and may be promoted by its own word.
    pub fn check_offer(
        &self,
        process: ProcessId,
        shard: ShardId,
        row: Option<&ShardRow>,
        interval: Duration,
        now: Instant,
    ) -> Checked {
        let Some(found) = self.found.get(&shard) else {
            return Ok(());
        };
        let me = process.copy();
        let others = row.is_some_and(|row| has_others(row, me));
        let others_may = interval.scale(OTHERS_MAY_INTERVALS, 1);
        match others && now.since(found.since) < others_may {
            true => wrong(process, shard, "offers itself for a promotion"),
            false => Ok(()),
        }
    }
}

/// Whether somebody else may take over.
fn has_others(row: &ShardRow, me: CopyId) -> bool {
    match row.is_in_sync() {
        true => row.in_sync.iter().any(|copy| *copy != me),
        false => !row.secondaries.is_empty(),
    }
}

fn wrong(process: ProcessId, shard: ShardId, what: &str) -> Checked {
    Err(Violation {
        invariant: "DAMAGE",
        what: format!("shard {shard}: {process} found damage in its copy, and {what}"),
    })
}
