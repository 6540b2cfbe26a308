//! What next? Pure decisions after each attempt: follow the named primary, ask the next cached copy, ask the managers,
//! wait, or tell the caller.
//!
//! No clock, no randomness, no I/O: time left and jitter are given from outside, so the simulator runs the same code.
//! A request keeps its id through all of it. What it never does: report *unknown* as failed, or retry wrong input.

use crate::error::{AttemptError, Error};
use crate::route::{CopyOrder, Redirect, ShardRoute};
use std::time::Duration;
use understudy_proto::failure::{Advice, Applied, Failure, Reason};
use understudy_proto::{Epoch, NodeId, RequestId};

/// Redirects followed in one round; beyond it the next cached copy is asked. Each raises the epoch or names a copy that
/// was not asked yet, so only servers that contradict each other come near it.
const FOLLOWS_MAX: u32 = 8;

/// How long to wait between two rounds over the copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    pub first: Duration,
    pub max: Duration,
}

impl Backoff {
    /// Doubles from `first` to `max`; half of it is fixed and half is the jitter (0 to `u32::MAX`), so that clients that
    /// failed together do not come back together.
    pub fn after(self, round: u32, jitter: u32) -> Duration {
        let doubled = self.first.saturating_mul(1 << round.min(16)).min(self.max);
        let half = doubled / 2;
        half + half.mul_f64(f64::from(jitter) / f64::from(u32::MAX))
    }
}

/// What is known about a request after some attempts.
#[derive(Clone, Debug)]
pub struct Attempts {
    request_id: Option<RequestId>,
    changes: bool,
    may_have_run: bool,
    last: Option<AttemptError>,
}

impl Attempts {
    /// `changes`: whether running the request changes anything; a read has no unknown outcome.
    pub fn new(request_id: Option<RequestId>, changes: bool) -> Attempts {
        Attempts {
            request_id,
            changes,
            may_have_run: false,
            last: None,
        }
    }

    /// Whether some attempt may have run.
    pub fn may_have_run(&self) -> bool {
        self.may_have_run
    }

    /// The last attempt met no server that said a word of ours.
    #[cfg(feature = "grpc")]
    pub(crate) fn nobody_answered(&self) -> bool {
        !matches!(self.last, Some(AttemptError::Failure(_)))
    }

    /// Writes down how an attempt failed. `Some`: no other attempt can do better.
    pub fn note(&mut self, error: AttemptError) -> Option<Error> {
        if self.changes && error.applied() == Applied::Unknown {
            self.may_have_run = true;
        }
        self.last = Some(error.clone());
        let failure = match error {
            AttemptError::Failure(failure) => failure,
            AttemptError::NotSent(_) | AttemptError::Lost(_) => return None,
        };
        match failure.reason.advice() {
            Advice::Stop => Some(self.stop(failure)),
            Advice::TellUnknown | Advice::NewClientId => Some(self.expired(failure)),
            Advice::Follow | Advice::TryElsewhere => failure.ends_retries().then(|| self.give_up()),
        }
    }

    /// Whether an attempt of a later round that ended with the call's time is worth noting. As a rule it was only cut short, and the attempt
    /// before it tells better what is wrong.
    pub(crate) fn learns_at_the_end(&self, error: &AttemptError) -> bool {
        let may_have_run = self.changes && error.applied() == Applied::Unknown;
        error.failure().is_some() || may_have_run || self.last.is_none()
    }

    /// The time is over.
    pub fn give_up(&self) -> Error {
        let last = self
            .last
            .clone()
            .unwrap_or_else(|| AttemptError::NotSent("no time was left".to_string()));
        if self.may_have_run {
            return Error::OutcomeUnknown {
                request_id: self.request_id,
                last,
            };
        }
        match last {
            AttemptError::Failure(failure) if storage(failure.reason) => Error::Storage(failure),
            other => Error::Unavailable(other),
        }
    }

    fn stop(&self, failure: Failure) -> Error {
        self.conclude(Error::certain(failure.for_request(self.may_have_run)))
    }

    /// The error of the request, if `error` ends its attempts.
    fn conclude(&self, error: Error) -> Error {
        match self.may_have_run {
            true => error.after_possible_run(self.request_id),
            false => error,
        }
    }

    fn expired(&self, failure: Failure) -> Error {
        if self.changes && (self.may_have_run || failure.applied == Applied::Unknown) {
            return Error::Expired {
                request_id: self.request_id,
                failure,
            };
        }
        Error::Refused(failure)
    }
}

fn storage(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::StorageFull | Reason::StorageFailed | Reason::StorageCorrupt
    )
}

/// What whoever sends the request does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Send the request there. `forward`: a copy that is not the primary may pass it on.
    Ask { node: NodeId, forward: bool },
    /// Every cached copy was asked: get a fresh list from the managers, then call [`RetryPolicy::on_managers`].
    AskManagers,
    /// Wait so long, or until the route changes, then call [`RetryPolicy::start`] again.
    Wait(Duration),
    /// The client id was refused and the request certainly ran nowhere: give it an id of a client made from this time,
    /// then call [`RetryPolicy::start`] again.
    NewClientId { table_time_ms: Option<u64> },
    /// Tell the caller.
    Stop(Error),
}

/// Decides for one request, after each attempt, which copy of its shard is asked next, and when. It goes in rounds over the copies.
#[derive(Clone, Debug)]
pub struct RetryPolicy {
    attempts: Attempts,
    backoff: Backoff,
    order: CopyOrder,
    /// Whether the session may give the request another client id.
    id_replaceable: bool,
    /// Rounds ended so far.
    round: u32,
    /// The epoch when this round began.
    epoch: Epoch,
    /// Copies asked in this round, with the epoch known then.
    asked: Vec<(NodeId, Epoch)>,
    follows: u32,
    /// The last one asked may pass the request on.
    passed_on: bool,
}

impl RetryPolicy {
    pub fn new(
        attempts: Attempts,
        order: CopyOrder,
        backoff: Backoff,
        id_replaceable: bool,
    ) -> RetryPolicy {
        RetryPolicy {
            attempts,
            backoff,
            order,
            id_replaceable,
            round: 0,
            epoch: Epoch::ZERO,
            asked: Vec::new(),
            follows: 0,
            passed_on: false,
        }
    }

    /// Begins a round over the shard's copies.
    pub fn start(&mut self, shard: &ShardRoute) -> Step {
        self.epoch = shard.epoch;
        self.asked.clear();
        self.follows = 0;
        self.next_copy(shard)
    }

    /// The attempt at `from` failed; `shard` is the route with what the failure taught already in it.
    pub fn on_error(
        &mut self,
        from: NodeId,
        error: AttemptError,
        shard: &ShardRoute,
        left: Duration,
        jitter: u32,
    ) -> Step {
        let reason = error.reason();
        let redirect = error.failure().and_then(Redirect::of);
        if let Some(step) = self.look_at_refusal(&error) {
            return step;
        }
        let is_cut_short = left.is_zero() && self.round > 0;
        if (!is_cut_short || self.attempts.learns_at_the_end(&error))
            && let Some(error) = self.attempts.note(error)
        {
            return Step::Stop(error);
        }
        if left.is_zero() {
            return Step::Stop(self.attempts.give_up());
        }
        match (reason, redirect) {
            // Only the primary says either, and no copy knows better.
            (Some(Reason::Overloaded | Reason::AwaitsConsent), _) => self.wait(left, jitter),
            (_, Some(redirect)) => self.follow(from, &redirect, shard),
            _ => self.next_copy(shard),
        }
    }

    /// As the first release called [`RetryPolicy::on_error`].
    #[doc(hidden)]
    pub fn on_trouble(
        &mut self,
        from: NodeId,
        error: AttemptError,
        shard: &ShardRoute,
        left: Duration,
        jitter: u32,
    ) -> Step {
        self.on_error(from, error, shard, left, jitter)
    }

    /// The managers were asked; `shard` is the route that they gave.
    pub fn on_managers(
        &mut self,
        answer: Result<(), AttemptError>,
        shard: &ShardRoute,
        left: Duration,
        jitter: u32,
    ) -> Step {
        if let Err(error) = answer {
            // Only the request's own attempts decide whether it may have run; a lost question to a manager does not.
            let error = match error {
                AttemptError::Lost(why) => AttemptError::NotSent(why),
                AttemptError::Failure(failure) => AttemptError::Failure(Failure {
                    applied: Applied::No,
                    ..failure
                }),
                other => other,
            };
            let stops = matches!(
                error.reason(),
                Some(Reason::NamespaceUnknown | Reason::FieldInvalid)
            );
            // The copies' own words say more than that the managers were away as well.
            if (stops || self.attempts.last.is_none())
                && let Some(error) = self.attempts.note(error)
            {
                return Step::Stop(error);
            }
        }
        if left.is_zero() {
            return Step::Stop(self.attempts.give_up());
        }
        if shard.epoch > self.epoch {
            self.round += 1;
            return self.start(shard);
        }
        self.wait(left, jitter)
    }

    /// The deadline passed while nothing was under way.
    pub fn give_up(&self) -> Error {
        self.attempts.give_up()
    }

    /// Whether some attempt may have run.
    pub fn may_have_run(&self) -> bool {
        self.attempts.may_have_run()
    }

    /// The error of the request, if something other than an attempt ends it with `error`.
    #[cfg(feature = "grpc")]
    pub(crate) fn conclude(&self, error: Error) -> Error {
        self.attempts.conclude(error)
    }

    /// Like [`RetryPolicy::conclude`], after an attempt that was not passed to [`RetryPolicy::on_error`] yet.
    #[cfg(feature = "grpc")]
    pub(crate) fn conclude_after(&self, attempt: &AttemptError, error: Error) -> Error {
        let mut attempts = self.attempts.clone();
        attempts.note(attempt.clone());
        attempts.conclude(error)
    }

    /// Some refusals are no last word: a copy may not have heard of a new namespace yet, and a client id can be replaced while nothing
    /// ran under it, also one that the cluster ended because it was silent for a day.
    fn look_at_refusal(&mut self, error: &AttemptError) -> Option<Step> {
        let failure = error.failure()?;
        match failure.reason {
            Reason::NamespaceUnknown => {
                // Not final before the managers confirm it, but the attempt counts.
                self.attempts.note(error.clone());
                Some(Step::AskManagers)
            }
            Reason::ClientIdRefused | Reason::RequestExpired
                if self.id_replaceable && self.ran_nowhere(failure) =>
            {
                let table_time_ms = failure
                    .metadata
                    .get("table_time_ms")
                    .and_then(|text| text.parse().ok());
                // Once only: a second refusal of a fresh id is the caller's to know.
                self.id_replaceable = false;
                Some(Step::NewClientId { table_time_ms })
            }
            _ => None,
        }
    }

    /// Whether this refusal answers the only attempt that can have reached a copy. Nodes of earlier versions may pass a request on
    /// twice, and tell how the second time ended.
    fn ran_nowhere(&self, refused: &Failure) -> bool {
        let once = !self.passed_on || refused.attempt_applied() == Applied::No;
        once && !self.attempts.may_have_run()
    }

    /// The new id of a request that was given another client id.
    pub fn renamed(&mut self, request_id: RequestId) {
        self.attempts.request_id = Some(request_id);
    }

    fn follow(&mut self, from: NodeId, redirect: &Redirect, shard: &ShardRoute) -> Step {
        let Some(primary) = redirect.primary.filter(|primary| *primary != from) else {
            return self.next_copy(shard);
        };
        let older = redirect.epoch < shard.epoch;
        let asked_at = self.asked.iter().rfind(|(node, _)| *node == primary);
        let asked_since = asked_at.is_some_and(|(_, epoch)| *epoch >= redirect.epoch);
        if older || asked_since || self.follows >= FOLLOWS_MAX {
            return self.next_copy(shard);
        }
        self.follows += 1;
        self.ask(primary, shard)
    }

    /// The next server in the cached list, in its order, that this round has not asked; none left: the managers.
    fn next_copy(&mut self, shard: &ShardRoute) -> Step {
        let unasked = |node: &NodeId| !self.asked.iter().any(|(asked, _)| asked == node);
        match shard.order(self.order).find(unasked) {
            Some(node) => self.ask(node, shard),
            None => Step::AskManagers,
        }
    }

    fn ask(&mut self, node: NodeId, shard: &ShardRoute) -> Step {
        self.asked.push((node, shard.epoch));
        // The first round is to learn who the primary is; later ones also go through whoever still reaches it.
        let forward = self.round > 0 && shard.primary != Some(node);
        self.passed_on = forward;
        Step::Ask { node, forward }
    }

    /// Half of what is left stays for the attempt after the wait: one that begins at the last moment would turn a
    /// certain *no* into an unknown.
    fn wait(&mut self, left: Duration, jitter: u32) -> Step {
        if left < self.backoff.first * 2 {
            return Step::Stop(self.attempts.give_up());
        }
        let pause = self.backoff.after(self.round, jitter).min(left / 2);
        self.round += 1;
        Step::Wait(pause)
    }
}

/// Names of the first release.
#[doc(hidden)]
pub use self::{Attempts as Ledger, RetryPolicy as Walk};
#[doc(hidden)]
pub use crate::route::CopyOrder as Wanted;
