//! Derives the outcome of a request from the failure of one attempt, given that the request may have been sent several
//! times under one id.
//!
//! A server sees only one attempt, so `applied = no` usually means "this attempt did not run". Only the sender knows whether there were
//! others. Every sender (the Rust client, the HTTP and etcd gateways) combines the two facts with the rule in this file.

use crate::failure::{Advice, Applied, Failure, Reason};

/// The metadata entry `attempt = refused` says that this attempt did not run, for a reason that depends on the server's
/// state. `applied` then refers to earlier attempts.
const ATTEMPT: &str = "attempt";
const REFUSED: &str = "refused";

impl Failure {
    /// Whether a client stops retrying under this request id after the failure.
    pub fn ends_retries(&self) -> bool {
        match self.reason.advice() {
            Advice::Stop | Advice::TellUnknown | Advice::NewClientId => true,
            Advice::Follow | Advice::TryElsewhere => {
                self.reason == Reason::NoManager && self.has_metadata("lasting", "true")
            }
        }
    }

    /// Whether the failure proves that no attempt of the request ran: the content or the id is refused in any state of the cluster.
    pub fn covers_all_attempts(&self) -> bool {
        let is_about_request = matches!(
            self.reason,
            Reason::FieldInvalid
                | Reason::TooLarge
                | Reason::CrossShard
                | Reason::RequestIdReused
                | Reason::ClientIdRefused
        );
        is_about_request && self.applied == Applied::No && !self.has_metadata(ATTEMPT, REFUSED)
    }

    /// Whether the attempt that received this failure was applied, regardless of other attempts.
    pub fn attempt_applied(&self) -> Applied {
        match self.has_metadata(ATTEMPT, REFUSED) {
            true => Applied::No,
            false => self.applied,
        }
    }

    /// For servers: marks a refusal that depends on the server's state, so that another attempt may have had another result.
    /// `earlier_may_have_run`: the server cannot rule out that an earlier attempt ran.
    #[must_use]
    pub fn for_this_attempt(mut self, earlier_may_have_run: bool) -> Failure {
        self.applied = match earlier_may_have_run {
            true => Applied::Unknown,
            false => Applied::No,
        };
        self.with(ATTEMPT, REFUSED)
    }

    /// For senders: the failure of the whole request. `earlier_may_have_run`: the sender cannot rule out that an earlier attempt ran.
    #[must_use]
    pub fn for_request(mut self, earlier_may_have_run: bool) -> Failure {
        if !earlier_may_have_run {
            self.applied = self.attempt_applied();
        } else if !self.covers_all_attempts() {
            self = self.into_unknown();
        }
        self
    }

    /// The same failure without any claim that something did not run.
    #[must_use]
    pub fn into_unknown(mut self) -> Failure {
        self.metadata.remove(ATTEMPT);
        self.applied = Applied::Unknown;
        self
    }

    /// For gateways: the failure of a write whose id the caller chose, and may have used before. An error that the caller retries under
    /// the same id still describes this attempt only.
    #[must_use]
    pub fn for_callers_id(self) -> Failure {
        match self.ends_retries() {
            true => self.for_request(true),
            false => self,
        }
    }

    fn has_metadata(&self, key: &str, value: &str) -> bool {
        self.metadata.get(key).is_some_and(|found| found == value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_refusal_of_content_or_id_rules_out_earlier_attempts() {
        let stays_no =
            |reason: &&Reason| Failure::no(**reason, "x").for_request(true).applied == Applied::No;
        let certain = Reason::ALL.iter().filter(stays_no).map(|it| it.as_str());
        let expected = "FIELD_INVALID TOO_LARGE CROSS_SHARD REQUEST_ID_REUSED CLIENT_ID_REFUSED";
        assert_eq!(certain.collect::<Vec<_>>().join(" "), expected);
    }

    #[test]
    fn a_refusal_that_depends_on_state_is_certain_only_without_earlier_attempts() {
        for doubt in [false, true] {
            let refused = Failure::no(Reason::TooLarge, "x").for_this_attempt(doubt);
            assert_eq!(refused.applied == Applied::Unknown, doubt);
            assert_eq!(refused.clone().for_request(false).applied, Applied::No);
            let repeated = refused.for_request(true);
            assert_eq!(repeated.applied, Applied::Unknown);
            assert_eq!(repeated.for_request(false).applied, Applied::Unknown);
        }
    }

    #[test]
    fn with_the_callers_id_only_errors_that_end_the_retries_become_unknown() {
        let applied = |failure: Failure| failure.for_callers_id().applied;
        let no = |reason| Failure::no(reason, "x");
        assert_eq!(applied(no(Reason::NoManager)), Applied::No);
        let lasting = no(Reason::NoManager).with("lasting", "true");
        assert_eq!(applied(lasting), Applied::Unknown);
        assert_eq!(applied(no(Reason::Unauthenticated)), Applied::Unknown);
    }
}
