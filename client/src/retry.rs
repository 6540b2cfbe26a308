//! The retry policy. After each failed attempt it decides whether to follow a redirect, try the next cached replica,
//! refresh the route from the managers, back off, or return an error.
//!
//! The code uses no clock, randomness or I/O. The remaining time and the jitter are arguments, so the simulator runs
//! the same code. A request keeps its id across retries. The policy never reports an unknown outcome as a failure, and
//! never retries invalid input.

use crate::error::{AttemptError, Error};
use crate::route::{CopyOrder, Redirect, ShardRoute};
use smallvec::SmallVec;
use std::time::Duration;
use understudy_proto::failure::{Advice, Applied, Failure, Reason};
use understudy_proto::{Epoch, NodeId, RequestId};

/// The maximum number of redirects per round, after which the next cached replica is tried. Each redirect raises the epoch
/// or names an untried replica, so only servers that contradict each other come near this limit.
const REDIRECTS_MAX: u32 = 8;

/// The backoff between two rounds over the replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    pub first: Duration,
    pub max: Duration,
}

impl Backoff {
    /// Returns the delay after a round, which doubles from `first` up to `max`. Half of it is fixed and half is scaled
    /// by `jitter` (0 to `u32::MAX`), so that clients that failed together do not retry together.
    pub fn after(self, round: u32, jitter: u32) -> Duration {
        let doubled = self.first.saturating_mul(1 << round.min(16)).min(self.max);
        let half = doubled / 2;
        half + half.mul_f64(f64::from(jitter) / f64::from(u32::MAX))
    }
}

/// The state of a request after its attempts so far: the last error, and whether the request may have run.
#[derive(Clone, Debug)]
pub struct Attempts {
    request_id: Option<RequestId>,
    /// Whether the request changes anything.
    changes: bool,
    may_have_run: bool,
    last: Option<AttemptError>,
}

impl Attempts {
    /// `changes` is whether the request changes anything. A read never has an unknown outcome.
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

    /// Whether the last attempt ended without a response from an Understudy server.
    #[cfg(feature = "grpc")]
    pub(crate) fn got_no_response(&self) -> bool {
        !matches!(self.last, Some(AttemptError::Failure(_)))
    }

    /// Records a failed attempt. Returns the final error if a retry cannot help.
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
            Advice::Stop => Some(self.final_error(failure)),
            Advice::TellUnknown | Advice::NewClientId => Some(self.expiry_error(failure)),
            Advice::Follow | Advice::TryElsewhere => failure.ends_retries().then(|| self.give_up()),
        }
    }

    /// Whether to record an attempt of a later round that ended at the call's deadline. Usually the deadline merely
    /// interrupted it, and the previous attempt's error is more useful.
    pub(crate) fn is_informative(&self, error: &AttemptError) -> bool {
        let may_have_run = self.changes && error.applied() == Applied::Unknown;
        error.failure().is_some() || may_have_run || self.last.is_none()
    }

    /// Returns the error for a request whose deadline has passed.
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
            AttemptError::Failure(failure) if is_storage(failure.reason) => Error::Storage(failure),
            other => Error::Unavailable(other),
        }
    }

    fn final_error(&self, failure: Failure) -> Error {
        self.finalize(Error::certain(failure.for_request(self.may_have_run)))
    }

    /// Returns the request's final error, given that `error` ends its attempts. If an attempt may have run, the error
    /// says so.
    fn finalize(&self, error: Error) -> Error {
        match self.may_have_run {
            true => error.after_possible_run(self.request_id),
            false => error,
        }
    }

    fn expiry_error(&self, failure: Failure) -> Error {
        if self.changes && (self.may_have_run || failure.applied == Applied::Unknown) {
            return Error::Expired {
                request_id: self.request_id,
                failure,
            };
        }
        Error::Refused(failure)
    }
}

fn is_storage(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::StorageFull | Reason::StorageFailed | Reason::StorageCorrupt
    )
}

/// The sender's next action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Send the request to this node. With `forward`, a replica that is not the primary may forward it.
    Ask { node: NodeId, forward: bool },
    /// Every cached replica was tried. Refresh the route from the managers, then call [`RetryPolicy::on_managers`].
    AskManagers,
    /// Wait for this time or until the route changes, then call [`RetryPolicy::start`] again.
    Wait(Duration),
    /// The client id was refused, and the request certainly did not run. Give the request a new client id with this
    /// timestamp, then call [`RetryPolicy::start`] again.
    NewClientId { table_time_ms: Option<u64> },
    /// Return this error to the caller.
    Stop(Error),
}

/// Decides which replica of a shard a request tries next, and when. Each *round* goes over all cached replicas.
#[derive(Clone, Debug)]
pub struct RetryPolicy {
    attempts: Attempts,
    backoff: Backoff,
    order: CopyOrder,
    /// Whether the session may give the request another client id.
    id_replaceable: bool,
    /// The number of completed rounds.
    round: u32,
    /// The epoch when this round began.
    epoch: Epoch,
    /// The replicas tried in this round, each with the epoch known at the time.
    tried: SmallVec<(NodeId, Epoch), 1>,
    redirects: u32,
    /// Whether the last attempt allowed forwarding.
    may_forward: bool,
    /// Whether the primary has refused the request in this round, other than with a redirect.
    primary_refused: bool,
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
            tried: SmallVec::new(),
            redirects: 0,
            may_forward: false,
            primary_refused: false,
        }
    }

    /// Begins a round over the shard's replicas.
    pub fn start(&mut self, shard: &ShardRoute) -> Step {
        self.epoch = shard.epoch;
        self.tried.clear();
        self.redirects = 0;
        self.primary_refused = false;
        self.next_replica(shard)
    }

    /// Handles a failed attempt at the node `from`. `shard` must already include any redirect from the failure.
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
        if let Some(step) = self.recover_from_refusal(&error) {
            return step;
        }
        let is_cut_short = left.is_zero() && self.round > 0;
        if shard.primary == Some(from) {
            self.primary_refused = reason.is_some() && redirect.is_none();
        }
        // The primary's reason says more than that another replica is unreachable or is not the primary.
        let says_less = self.primary_refused
            && error.applied() == Applied::No
            && matches!(reason, None | Some(Reason::NotPrimary));
        if !says_less
            && (!is_cut_short || self.attempts.is_informative(&error))
            && let Some(error) = self.attempts.note(error)
        {
            return Step::Stop(error);
        }
        if left.is_zero() {
            return Step::Stop(self.attempts.give_up());
        }
        match (reason, redirect) {
            // Only the primary returns these reasons, so trying another replica would not help.
            (Some(Reason::Overloaded | Reason::AwaitsConsent), _) => self.wait(left, jitter),
            (_, Some(redirect)) => self.follow(from, &redirect, shard),
            _ => self.next_replica(shard),
        }
    }

    /// The name of [`RetryPolicy::on_error`] in release 558b942.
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

    /// Handles the result of a route refresh. `shard` is the refreshed route.
    pub fn on_managers(
        &mut self,
        response: Result<(), AttemptError>,
        shard: &ShardRoute,
        left: Duration,
        jitter: u32,
    ) -> Step {
        if let Err(error) = response {
            // Only the request's own attempts decide whether it may have run. A lost route lookup does not.
            let error = match error {
                AttemptError::Lost(why) => AttemptError::NotSent(why),
                AttemptError::Failure(failure) => AttemptError::Failure(Failure {
                    applied: Applied::No,
                    ..failure
                }),
                other => other,
            };
            let is_final = matches!(
                error.reason(),
                Some(Reason::NamespaceUnknown | Reason::FieldInvalid)
            );
            // Prefer a replica's error, which says more than the failure to reach the managers.
            if (is_final || self.attempts.last.is_none())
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

    /// Returns the error for a deadline that passed between attempts.
    pub fn give_up(&self) -> Error {
        self.attempts.give_up()
    }

    /// Whether some attempt may have run.
    pub fn may_have_run(&self) -> bool {
        self.attempts.may_have_run()
    }

    /// Returns the shard's epoch when the last replica was chosen, or else when the round began.
    #[cfg(feature = "grpc")]
    pub(crate) fn last_epoch(&self) -> Epoch {
        self.tried.last().map_or(self.epoch, |(_, epoch)| *epoch)
    }

    /// Returns the request's final error, given that something other than an attempt ends it with `error`.
    #[cfg(feature = "grpc")]
    pub(crate) fn finalize(&self, error: Error) -> Error {
        self.attempts.finalize(error)
    }

    /// Like [`RetryPolicy::finalize`], after an attempt that was not passed to [`RetryPolicy::on_error`] yet.
    #[cfg(feature = "grpc")]
    pub(crate) fn finalize_after(&self, attempt: &AttemptError, error: Error) -> Error {
        let mut attempts = self.attempts.clone();
        attempts.note(attempt.clone());
        attempts.finalize(error)
    }

    /// Handles refusals that are not final. A replica may not know a new namespace yet. A client id can be replaced if the
    /// request has not run under it, including an id that expired after a day of inactivity.
    fn recover_from_refusal(&mut self, error: &AttemptError) -> Option<Step> {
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
                // Replace the id only once. If a fresh id is refused too, the caller gets the error.
                self.id_replaceable = false;
                Some(Step::NewClientId { table_time_ms })
            }
            _ => None,
        }
    }

    /// Whether the request has certainly not run: no earlier attempt may have run, and neither may the refused one. A
    /// refusal alone does not prove that for a forwarded attempt, because nodes of earlier versions may forward a
    /// request twice and report only the second result.
    fn ran_nowhere(&self, refusal: &Failure) -> bool {
        let sent_once = !self.may_forward || refusal.attempt_applied() == Applied::No;
        sent_once && !self.attempts.may_have_run()
    }

    /// Sets the request's new id after its client id was replaced.
    pub fn renamed(&mut self, request_id: RequestId) {
        self.attempts.request_id = Some(request_id);
    }

    fn follow(&mut self, from: NodeId, redirect: &Redirect, shard: &ShardRoute) -> Step {
        let Some(primary) = redirect.primary.filter(|primary| *primary != from) else {
            return self.next_replica(shard);
        };
        let is_stale = redirect.epoch < shard.epoch;
        let last_try = self.tried.iter().rfind(|(node, _)| *node == primary);
        let already_tried = last_try.is_some_and(|(_, epoch)| *epoch >= redirect.epoch);
        if is_stale || already_tried || self.redirects >= REDIRECTS_MAX {
            return self.next_replica(shard);
        }
        self.redirects += 1;
        self.send_to(primary, shard)
    }

    /// Chooses the next cached replica that this round has not tried, or the managers if none is left.
    fn next_replica(&mut self, shard: &ShardRoute) -> Step {
        let untried = |node: &NodeId| !self.tried.iter().any(|(tried, _)| tried == node);
        match shard.order(self.order).find(untried) {
            Some(node) => self.send_to(node, shard),
            None => Step::AskManagers,
        }
    }

    fn send_to(&mut self, node: NodeId, shard: &ShardRoute) -> Step {
        self.tried.push((node, shard.epoch));
        // The first round only looks for the primary. Later rounds also forward through replicas that may still reach it.
        let forward = self.round > 0 && shard.primary != Some(node);
        self.may_forward = forward;
        Step::Ask { node, forward }
    }

    /// Backs off for at most half of the remaining time. An attempt that starts at the last moment would turn a
    /// definite failure into an unknown outcome.
    fn wait(&mut self, left: Duration, jitter: u32) -> Step {
        if left < self.backoff.first * 2 {
            return Step::Stop(self.attempts.give_up());
        }
        let pause = self.backoff.after(self.round, jitter).min(left / 2);
        self.round += 1;
        Step::Wait(pause)
    }
}

/// Names of release 558b942.
#[doc(hidden)]
pub use self::{Attempts as Ledger, RetryPolicy as Walk};
#[doc(hidden)]
pub use crate::route::CopyOrder as Wanted;
