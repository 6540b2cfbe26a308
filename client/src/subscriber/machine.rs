//! What a subscriber does with what servers tell it, and in which order: without clock, disk and network, so that the simulator runs it
//! too.
//!
//! Whoever drives it carries out one [`Action`] at a time, and says when it is done:
//!
//! ```text
//! a newer state   told    -> Check -> checked -> Keep -> kept -> Show
//! an open update  offered -> Check -> checked -> Keep -> kept -> Answer
//! it took effect  settled -> Keep  -> kept    -> Show
//! ```
//!
//! So nothing is shown that the application rejected, or that is open; and nothing is accepted that is not on the disk. An update that
//! took effect is checked once more when something else changed since it was accepted.

mod coming;
mod states;

use bytes::Bytes;
use coming::Coming;
pub use states::{Action, Breach, Mark, Offer, Part, Saved, State};
use understudy_proto::limits::OPEN_UPDATES_MAX;
use understudy_proto::scope::Scope;
use understudy_proto::{LogPosition, RequestId};

/// One subscriber.
#[derive(Debug)]
pub struct Machine<V> {
    /// What is wanted.
    scope: Scope,
    saved: Saved<V>,
    /// What came of a state whose last part is still missing.
    coming: Option<Coming<V>>,
    /// Open updates that are kept and were accepted, at most `OPEN_UPDATES_MAX`.
    accepted: Vec<Accepted<V>>,
    step: Step<V>,
    /// Why the newest state is not shown.
    rejected: Option<String>,
    /// A server listed an object as unchanged that the saved state lacks.
    is_incomplete: bool,
}

#[derive(Debug)]
struct Accepted<V> {
    offer: Offer<V>,
    /// The newest state is still the one with which it was checked.
    is_checked: bool,
}

/// What the driver does at the moment.
#[derive(Debug)]
enum Step<V> {
    Idle,
    Checking(Candidate<V>),
    Keeping(Candidate<V>),
}

#[derive(Debug)]
enum Candidate<V> {
    State {
        state: State<V>,
        scope: Scope,
        put: usize,
        removed: Vec<Bytes>,
        shown: bool,
    },
    Offer(Offer<V>),
    Taken {
        update: RequestId,
        state: State<V>,
        shown: bool,
    },
}

impl<V: Clone> Machine<V> {
    pub fn new(scope: Scope, saved: Saved<V>) -> Machine<V> {
        let mut saved = saved;
        if !saved.scope.as_ref().is_some_and(|had| had.covers(&scope)) {
            // The application would miss what it never had.
            saved.shown = None;
        }
        Machine {
            scope,
            saved,
            coming: None,
            accepted: Vec::new(),
            step: Step::Idle,
            rejected: None,
            is_incomplete: false,
        }
    }

    /// What is kept.
    pub fn saved(&self) -> &Saved<V> {
        &self.saved
    }

    /// The position and scope that a new stream starts from. `None`: no state has been received.
    ///
    /// An incomplete state is reported at position zero, so that the server sends every object. Otherwise each server would list the
    /// missing object as unchanged again, and the subscriber would never get another state.
    pub fn has(&self) -> Option<(LogPosition, &Scope)> {
        let at = match self.is_incomplete {
            true => LogPosition::ZERO,
            false => self.saved.newest.at,
        };
        Some((at, self.saved.scope.as_ref()?))
    }

    pub fn shown(&self) -> Option<&State<V>> {
        self.saved.shown.as_ref()
    }

    /// Why the newest state is not shown.
    pub fn rejected(&self) -> Option<&str> {
        self.rejected.as_deref()
    }

    /// Whether the application has the newest state that came.
    pub fn shows_newest(&self) -> bool {
        self.saved.shows_newest()
    }

    /// After a start: a state that was rejected may suit the application of today.
    pub fn try_again(&mut self) -> Option<Action<V>> {
        let scope = self.saved.scope.clone()?;
        if !scope.covers(&self.scope) || self.shows_newest() {
            return None;
        }
        Some(self.check(self.saved.newest.clone(), scope, 0, Vec::new()))
    }

    /// The stream ended: what came in part is worth nothing, and what is open is offered again.
    pub fn disconnected(&mut self) {
        self.coming = None;
        self.accepted.clear();
    }

    /// The open updates that are kept, and were accepted.
    pub fn accepted(&self) -> impl Iterator<Item = &Offer<V>> {
        self.accepted.iter().map(|accepted| &accepted.offer)
    }

    /// Up to there nothing changed that was not told.
    pub fn passed(&mut self, through: LogPosition) {
        self.assert_idle();
        // The stream says nothing about keys outside its scope, which a state of another scope may have.
        let is_same_scope = self.saved.scope.as_ref() == Some(&self.scope);
        if self.coming.is_some() || !is_same_scope || through <= self.saved.newest.at {
            return;
        }
        let shows_newest = self.shows_newest();
        self.saved.newest.at = through;
        if let Some(shown) = self.saved.shown.as_mut().filter(|_| shows_newest) {
            shown.at = through;
        }
    }

    /// A part of a newer state came.
    pub fn told(&mut self, part: Part<V>) -> Result<Option<Action<V>>, Breach> {
        self.assert_idle();
        let coming = self.coming.as_ref();
        let before = coming.map_or(self.saved.newest.at, |coming| coming.state.at);
        if part.through < before {
            let why = format!("state {} came after {before}", part.through);
            return Err(Breach(why));
        }
        if !part.whole && self.saved.scope.as_ref() != Some(&self.scope) {
            return Err(Breach("changes came before the whole state".to_string()));
        }
        let mut coming = match self.coming.take() {
            Some(coming) if !coming.is_held_back => coming,
            held_back => {
                if part.whole {
                    // What is open is offered again behind it.
                    self.accepted.clear();
                }
                Coming::behind(held_back, &part, &self.saved.newest)
            }
        };
        let more = part.more;
        self.is_incomplete |= coming.lacks_any(&part.unchanged);
        coming.add(part)?;
        if more {
            self.coming = Some(coming);
            return Ok(None);
        }
        Ok(self.came(coming))
    }

    /// The state that came last, of which no part said that it was the last one, is all there, but is not to be used before
    /// [`Machine::release`]. If another state comes first, this one is no more than a part of it.
    pub fn hold_back(&mut self) {
        if let Some(coming) = &mut self.coming {
            coming.is_held_back = true;
        }
    }

    /// Something of a state came that is not kept yet.
    pub fn is_coming(&self) -> bool {
        self.coming.is_some()
    }

    /// Parts of a state came, and more follow.
    pub fn is_in_parts(&self) -> bool {
        let coming = self.coming.as_ref();
        coming.is_some_and(|coming| !coming.is_held_back)
    }

    /// The state that is held back.
    pub fn held_back(&self) -> Option<&State<V>> {
        let coming = self.coming.as_ref().filter(|coming| coming.is_held_back);
        coming.map(|coming| &coming.state)
    }

    /// Nothing has to be waited for any more.
    pub fn release(&mut self) -> Option<Action<V>> {
        self.assert_idle();
        let coming = self.coming.take_if(|coming| coming.is_held_back)?;
        self.came(coming)
    }

    /// The last part is there.
    fn came(&mut self, coming: Coming<V>) -> Option<Action<V>> {
        self.is_incomplete = false;
        let removed = coming.removed(&self.saved.newest);
        let same = coming.put == 0 && removed.is_empty();
        let judged = self.shows_newest() || self.rejected.is_some();
        if same && judged && self.saved.scope.as_ref() == Some(&self.scope) {
            self.passed(coming.state.at);
            return None;
        }
        Some(self.check(coming.state, self.scope.clone(), coming.put, removed))
    }

    fn check(
        &mut self,
        state: State<V>,
        scope: Scope,
        put: usize,
        removed: Vec<Bytes>,
    ) -> Action<V> {
        let asked = state.clone();
        self.step = Step::Checking(Candidate::State {
            state,
            scope,
            put,
            removed,
            shown: false,
        });
        Action::Check(asked)
    }

    /// An open update came.
    pub fn offered(&mut self, offer: Offer<V>) -> Result<Option<Action<V>>, Breach> {
        self.assert_idle();
        if self.coming.is_some() || self.saved.scope.as_ref() != Some(&self.scope) {
            return Err(Breach(
                "an offer came before the state that it changes".to_string(),
            ));
        }
        if self.accepted.len() >= OPEN_UPDATES_MAX {
            let why = format!("more than {OPEN_UPDATES_MAX} updates are offered at once");
            return Err(Breach(why));
        }
        let newest = &self.saved.newest;
        let state = changed(newest, &offer.changes, newest.at);
        self.step = Step::Checking(Candidate::Offer(offer));
        Ok(Some(Action::Check(state)))
    }

    /// The values of an open update that this subscriber accepted are now these: what took effect may know more of them.
    pub fn complete(&mut self, update: RequestId, value: impl Fn(&V) -> V) {
        let mut accepted = self.accepted.iter_mut();
        let found = accepted.find(|accepted| accepted.offer.update == update);
        let changes = found.into_iter().flat_map(|it| &mut it.offer.changes);
        for (_, changed) in changes {
            *changed = changed.as_ref().map(&value);
        }
    }

    /// What was offered waits no more. `taken`: it took effect as it was accepted here, and makes the state at that position of the newest
    /// one.
    pub fn settled(
        &mut self,
        update: RequestId,
        through: LogPosition,
        taken: bool,
    ) -> Result<Option<Action<V>>, Breach> {
        self.assert_idle();
        let mut accepted = self.accepted.iter();
        let found = accepted.position(|accepted| accepted.offer.update == update);
        let accepted = found.map(|at| self.accepted.remove(at));
        if !taken {
            return Ok(None);
        }
        let Some(Accepted { offer, is_checked }) = accepted else {
            let why = format!("{update} is to be taken as it was accepted, and it was not");
            return Err(Breach(why));
        };
        let newest = &self.saved.newest;
        if self.coming.is_some() || through < newest.at {
            let why = format!("{update} took effect at {through}, after {}", newest.at);
            return Err(Breach(why));
        }
        let state = changed(newest, &offer.changes, through);
        let candidate = |state, shown| Candidate::Taken {
            update,
            state,
            shown,
        };
        if is_checked {
            self.step = Step::Keeping(candidate(state, true));
            let mark = Mark::Taken {
                update,
                at: through,
                shown: true,
            };
            return Ok(Some(Action::Keep(mark)));
        }
        self.step = Step::Checking(candidate(state.clone(), false));
        Ok(Some(Action::Check(state)))
    }

    /// What the application says of the state that it was asked about.
    pub fn checked(&mut self, verdict: Result<(), String>) -> Action<V> {
        let Step::Checking(candidate) = std::mem::replace(&mut self.step, Step::Idle) else {
            panic!("nothing is checked");
        };
        match (candidate, verdict) {
            (Candidate::Offer(offer), Err(why)) => answer(&offer, Some(why)),
            (Candidate::Offer(offer), Ok(())) => {
                let deleted = offer.changes.iter().filter(|(_, value)| value.is_none());
                let deleted: Vec<Bytes> = deleted.map(|(key, _)| key.clone()).collect();
                let mark = Mark::Offer {
                    update: offer.update,
                    put: offer.changes.len() - deleted.len(),
                    deleted,
                };
                self.step = Step::Keeping(Candidate::Offer(offer));
                Action::Keep(mark)
            }
            (
                Candidate::State {
                    state,
                    scope,
                    put,
                    removed,
                    ..
                },
                verdict,
            ) => {
                let shown = verdict.is_ok();
                self.rejected = verdict.err();
                let mark = Mark::State {
                    at: state.at,
                    scope: scope.clone(),
                    put,
                    removed,
                    shown,
                };
                self.step = Step::Keeping(Candidate::State {
                    state,
                    scope,
                    put,
                    removed: Vec::new(),
                    shown,
                });
                Action::Keep(mark)
            }
            (Candidate::Taken { update, state, .. }, verdict) => {
                let (at, shown) = (state.at, verdict.is_ok());
                self.rejected = verdict.err();
                self.step = Step::Keeping(Candidate::Taken {
                    update,
                    state,
                    shown,
                });
                Action::Keep(Mark::Taken { update, at, shown })
            }
        }
    }

    /// What was to be kept is durable.
    pub fn kept(&mut self) -> Option<Action<V>> {
        let Step::Keeping(candidate) = std::mem::replace(&mut self.step, Step::Idle) else {
            panic!("nothing is being kept");
        };
        match candidate {
            Candidate::Offer(offer) => {
                let accepted = answer(&offer, None);
                self.accepted
                    .retain(|known| known.offer.update != offer.update);
                self.accepted.push(Accepted {
                    offer,
                    is_checked: true,
                });
                Some(accepted)
            }
            Candidate::State {
                state,
                scope,
                shown,
                ..
            } => {
                self.saved.scope = Some(scope);
                self.begin_with(&state);
                shown.then(|| self.show(state))
            }
            Candidate::Taken { state, shown, .. } => {
                self.begin_with(&state);
                if shown {
                    self.rejected = None;
                }
                shown.then(|| self.show(state))
            }
        }
    }

    /// From here on it is the newest state.
    fn begin_with(&mut self, state: &State<V>) {
        self.saved.newest = state.clone();
        for accepted in &mut self.accepted {
            accepted.is_checked = false;
        }
    }

    fn show(&mut self, state: State<V>) -> Action<V> {
        self.saved.shown = Some(state.clone());
        Action::Show(state)
    }

    /// The disk did not take it. An offer is declined with the reason; a state has to be asked for again.
    pub fn not_kept(&mut self, why: &str) -> Option<Action<V>> {
        let Step::Keeping(candidate) = std::mem::replace(&mut self.step, Step::Idle) else {
            panic!("nothing is being kept");
        };
        match candidate {
            Candidate::Offer(offer) => Some(answer(&offer, Some(why.to_string()))),
            Candidate::State { .. } | Candidate::Taken { .. } => None,
        }
    }

    /// The driver keeps the same objects elsewhere, and those of the accepted updates in their order.
    pub fn moved(&mut self, saved: Saved<V>, accepted: Vec<Offer<V>>) {
        self.assert_idle();
        let place = |saved: &Saved<V>| {
            let shown = saved
                .shown
                .as_ref()
                .map(|shown| (shown.at, shown.objects.len()));
            (saved.newest.at, saved.newest.objects.len(), shown)
        };
        assert_eq!(place(&saved), place(&self.saved), "it is another state");
        let known = self.accepted().map(|offer| offer.update);
        let same = known.eq(accepted.iter().map(|offer| offer.update));
        assert!(same, "they are other updates");
        self.saved = saved;
        for (known, offer) in self.accepted.iter_mut().zip(accepted) {
            known.offer = offer;
        }
    }

    fn assert_idle(&self) {
        let idle = matches!(self.step, Step::Idle);
        assert!(idle, "one thing at a time: the last action is not done");
    }
}

fn answer<V>(offer: &Offer<V>, declined: Option<String>) -> Action<V> {
    Action::Answer {
        update: offer.update,
        opened: offer.opened,
        declined,
    }
}

fn changed<V: Clone>(from: &State<V>, changes: &[(Bytes, Option<V>)], at: LogPosition) -> State<V> {
    let mut state = State {
        at,
        objects: from.objects.clone(),
    };
    for (key, value) in changes {
        match value {
            Some(value) => state.objects.insert(key.clone(), value.clone()),
            None => drop(state.objects.remove(key)),
        }
    }
    state
}

#[cfg(test)]
mod tests;
