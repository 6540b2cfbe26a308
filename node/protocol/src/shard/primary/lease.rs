//! The lease from the witnesses, at the primary: whose answers it needs, and who is asked to be one.
//!
//! A primary has this lease while every copy of the witness set in the newest row that it has seen, and every copy that it
//! asked to add, answered a beacon: from when the beacon was sent, less the drift allowance. Beacons are the pulses of a primary,
//! and the answers the acknowledgements of its copies.
//!
//! A silent witness goes only beside one that answers. That another one has not been silent for as long is not enough: both may have
//! failed, and if the primary fails, too, whichever comes back first is to say that the lease is over.

use super::asking::Asking;
use super::tracker::Tracker;
use crate::assignment::Assignment;
use crate::shard::effect::{Ask, Context, Effect};
use crate::shard::local::LocalCopy;
use crate::shard::message::BeaconAnswer;
use crate::tables::ClusterSettings;
use crate::time::{Duration, Instant};
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::{CopyId, Revision};

/// A witness that left so many beacons unanswered, one an interval, is asked to be dropped.
const UNANSWERED_MAX: u32 = 10;
/// One that left no more than so many unanswered counts as one that answers.
const UNANSWERED_FEW: u32 = 3;

/// What a primary knows of its witnesses beyond the row.
#[derive(Debug)]
pub struct Witnesses {
    /// Up to when the answers of each give a lease.
    answers: BTreeMap<CopyId, Instant>,
    /// Beacons sent to each witness since its last answer.
    unanswered: BTreeMap<CopyId, u32>,
    next_count: Instant,
    /// Asked to be added.
    adding: Asking,
    /// Asked to be dropped, upon this row.
    dropping: BTreeSet<CopyId>,
    /// The last witness was asked to be dropped at that revision: until a newer row answers there is no lease from it.
    given_up: Option<Revision>,
}

impl Witnesses {
    pub fn new(now: Instant) -> Witnesses {
        Witnesses {
            answers: BTreeMap::new(),
            unanswered: BTreeMap::new(),
            next_count: now,
            adding: Asking::default(),
            dropping: BTreeSet::new(),
            given_up: None,
        }
    }

    /// Whether their lease holds.
    pub fn hold(&self, row: &Assignment, now: Instant) -> bool {
        if row.witnesses.is_empty() {
            return false;
        }
        let mut demanded = self.demanded(row).into_iter();
        !self.gave_up() && demanded.all(|copy| gives(&self.answers, copy, now))
    }

    /// Whose answers the lease needs: those of the newest row, and those that this primary asked to add.
    pub fn demanded(&self, row: &Assignment) -> BTreeSet<CopyId> {
        let mut demanded = row.witnesses.clone();
        demanded.extend(self.adding.copies());
        demanded
    }

    /// The primary asked to let its last witness go and waits for the row that says so.
    pub fn gave_up(&self) -> bool {
        self.given_up.is_some()
    }

    pub fn answered(&mut self, copy: CopyId, answer: BeaconAnswer) {
        let length = answer.lease;
        let until = answer.sent + length.saturating_sub(ClusterSettings::drift_allowance(length));
        let known = self.answers.entry(copy).or_insert(until);
        *known = until.max(*known);
        self.unanswered.remove(&copy);
    }

    /// A newer row answers what was asked at an older revision.
    ///
    /// Where it leaves only a witness that joins, the lease is given up before anything of the same step is answered: given back
    /// for that long it would be told to the witness, which then waits on, and answers would go out under it.
    pub fn on_row(&mut self, row: &Assignment) {
        let (set, revision) = (&row.witnesses, row.revision);
        self.adding.on_row(set, revision);
        self.dropping.clear();
        let last_joins = set.len() == 1 && !set.iter().any(|copy| row.secondaries.contains(copy));
        let asked = self.given_up.filter(|asked| *asked >= revision);
        self.given_up = asked.or(last_joins.then_some(revision));
    }

    /// Once an interval: asks to drop who is silent or no secondary any more, and to add who answers.
    /// `sent`: a beacon went out just now.
    pub fn keep(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        tracker: &Tracker,
        sent: bool,
        out: &mut Vec<Effect>,
    ) {
        let (now, interval) = (context.now, local.interval());
        let row = local.row();
        let (set, revision, epoch) = (&row.witnesses, row.revision, row.epoch);
        if sent {
            self.count(set, interval, now);
        }
        let answers = set.iter().any(|copy| self.missed(*copy) <= UNANSWERED_FEW);
        for copy in set.iter().copied() {
            let last = set.len() == 1;
            let joins = !row.secondaries.contains(&copy);
            if last && joins {
                self.given_up = Some(revision);
            }
            let silent = answers && self.missed(copy) > UNANSWERED_MAX;
            let ask = Ask::DropWitness {
                epoch,
                revision,
                copy,
            };
            if joins || silent {
                self.dropping.insert(copy);
                out.push(Effect::Ask(ask));
            } else {
                out.extend(self.dropping.take(&copy).map(|_| Effect::Unask(ask)));
            }
        }
        let answers = &self.answers;
        let ready = |copy: &CopyId| {
            // Demanded while its answer is over, it would end the lease in the middle of a step.
            let gives = gives(answers, *copy, now) && tracker.answers(local, *copy, now);
            !set.contains(copy) && gives
        };
        self.adding.begin(local, context, epoch, ready);
        for copy in self.adding.tell(|_| true, |_| true) {
            out.push(Effect::Ask(Ask::AddWitness {
                epoch,
                revision,
                copy,
            }));
        }
    }

    /// A beacon went to each of the set; a pause of this process is nobody's silence.
    fn count(&mut self, set: &BTreeSet<CopyId>, interval: Duration, now: Instant) {
        if now < self.next_count {
            return;
        }
        self.next_count = now.next_beat(interval);
        self.unanswered.retain(|copy, _| set.contains(copy));
        for copy in set {
            *self.unanswered.entry(*copy).or_default() += 1;
        }
    }

    /// Beacons since its last answer. Time would not do: a shard that rests sends few.
    fn missed(&self, copy: CopyId) -> u32 {
        self.unanswered.get(&copy).copied().unwrap_or(0)
    }
}

/// Whether the copy's last answer gives a lease now.
fn gives(answers: &BTreeMap<CopyId, Instant>, copy: CopyId, now: Instant) -> bool {
    answers.get(&copy).is_some_and(|until| now < *until)
}
