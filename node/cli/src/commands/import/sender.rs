//! Sends one entry under the import's identity, and decides what an error means for the rest of the import.

use super::identity::Identity;
use super::lanes::Job;
use super::large_object;
use super::window::SendWindow;
use crate::commands::exit::{CommandError, Exit};
use crate::commands::origin::Origin;
use crate::commands::output::note;
use crate::commands::show::failed_text;
use crate::commands::write::cut_off;
use prost::Message;
use std::mem::take;
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use understudy_client::{Error, Outcome, Written, check, v1};
use understudy_proto::failure::Reason;

#[derive(Debug)]
pub struct Sender {
    pub origin: Origin,
    /// Whether a server has refused a line because it knew no such namespace.
    pub was_unknown: AtomicBool,
    pub identity: Identity,
    pub window: SendWindow,
}

/// The error of one line.
#[derive(Debug)]
pub struct LineError {
    pub error: CommandError,
    /// Set if the import sends no further entries.
    pub stop: Option<Stop>,
    /// Whether the shard has an outcome under the line's idempotency key, so that the key's next line needs another.
    pub is_stored: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// The import can be repeated under its id.
    Interrupted,
    /// Nothing more runs under the import's id.
    Expired,
    /// The namespace no longer exists, although another one may have its name.
    Deleted,
}

impl Sender {
    /// Runs the entry, and returns whether it had run before.
    pub async fn send(&self, mut job: Job) -> Result<bool, LineError> {
        let what = format!("line {}", job.line);
        let remembered = self.identity.check_remembered(job.number);
        remembered.map_err(|error| LineError {
            stop: Some(Stop::Expired),
            ..error.into()
        })?;
        self.announce();
        let bytes: usize = job.ops.iter().map(Message::encoded_len).sum();
        let (number, mut is_stored) = (job.number, false);
        let second = large_object::split(&mut job.ops);
        if !second.is_empty() {
            note!(
                "note: the object in {what} needs two requests, so readers can see a part of it until the line has run"
            );
        }
        let sending = self.run(job, second, &mut is_stored);
        let result = match self.window.send(bytes as u64, sending).await {
            Ok(Some(written)) => outcome(what, &written).map_err(LineError::from),
            Ok(None) => Ok(true),
            Err(error) => {
                let reason = error.failure().map(|it| it.reason);
                (self.was_unknown).fetch_or(reason == Some(Reason::NamespaceUnknown), Relaxed);
                Err(line_error(&what, error))
            }
        };
        if matches!(result, Ok(true)) {
            self.identity.on_duplicate(number);
        }
        result.map_err(|failed| LineError {
            is_stored: is_stored || failed.is_stored,
            ..failed
        })
    }

    /// Asks the managers after the last line. A false alarm would make the user run the lines again, so a missing
    /// namespace counts only if a line has also found it missing.
    pub async fn is_namespace_deleted(&self) -> bool {
        (self.was_unknown.load(Relaxed) && self.origin.is_unknown_to_managers().await)
            || self.origin.check_at_managers().await.is_err()
    }

    /// Prints a new id before its first use, because the process may be killed.
    fn announce(&self) {
        static ANNOUNCED: Once = Once::new();
        ANNOUNCED.call_once(|| {
            let id = self.identity.id;
            if self.identity.is_new {
                note!("note: to repeat this import without running a line twice, add --request-id {id}");
            }
            if self.identity.lacks_managers && !self.identity.is_of_session() {
                note!("note: no manager responded, so the import assumes the default --dedup-age-ms; if the namespace has a lower one, do not repeat the import after that time");
            }
        });
    }

    /// Returns `None` if an earlier import has run the line, and the shard has forgotten its outcome.
    async fn run(
        &self,
        mut job: Job,
        second: Vec<v1::Op>,
        is_stored: &mut bool,
    ) -> Result<Option<Written>, Error> {
        // An invalid line gets no claim, so that it can be corrected.
        check::request(&job.ops, &[]).map_err(Error::Invalid)?;
        self.origin.check_cached().await.map_err(Error::NotFound)?;
        let namespace = &self.origin.namespace;
        let mut was_claimed = false;
        if let Some(claim) = self.identity.claim(namespace, &job) {
            match claim.await {
                Ok(claimed) => (was_claimed, *is_stored) = (claimed.duplicate, true),
                // The claim only reads. The refusal of the line itself names the permission that is needed.
                Err(Error::RefusedAfterUnknown { failure, .. })
                    if failure.reason == Reason::PermissionDenied => {}
                Err(error) => return Err(error),
            }
        }
        let (id, ops) = (self.identity.request_id(&job), take(&mut job.ops));
        let write = namespace.transaction().wire(ops, []);
        let first = match write
            .request_id(id)
            .key_is_unused(self.identity.is_new)
            .await
        {
            Err(error) if *is_stored && is_forgotten(&error) && !self.identity.has_expired() => {
                return match self.identity.verdict(namespace, &job, was_claimed).await {
                    Ok(_) if was_claimed => Ok(None),
                    Err(failed) if !is_reused(&failed) => Err(failed),
                    _ => Err(error),
                };
            }
            first => first?,
        };
        *is_stored = true;
        let written = large_object::complete(namespace, first, second).await;
        written.map(Some)
    }
}

/// Whether the shard has forgotten the outcomes up to a higher sequence number.
fn is_forgotten(error: &Error) -> bool {
    matches!(error, Error::Expired { failure, .. } if failure.metadata.contains_key("floor"))
}

fn is_reused(error: &Error) -> bool {
    let failure = error.failure();
    failure.is_some_and(|it| it.reason == Reason::RequestIdReused)
}

fn outcome(what: String, written: &Written) -> Result<bool, CommandError> {
    if let Some((exit, why)) = cut_off(written) {
        return Err(CommandError::new(exit, what, why, ""));
    }
    match written.outcome {
        Outcome::Applied(_) => Ok(written.duplicate),
        Outcome::ConditionFailed { .. } => {
            let why = "the object was changed while the line ran";
            Err(CommandError::new(Exit::Failed, what, why, ""))
        }
        Outcome::Failed { why, .. } => {
            let why = failed_text(why);
            let why = format!("the operation cannot run on the object as it is ({why})");
            Err(CommandError::new(Exit::Failed, what, why, ""))
        }
    }
}

impl From<CommandError> for LineError {
    fn from(error: CommandError) -> LineError {
        LineError {
            error,
            stop: None,
            is_stored: false,
        }
    }
}

fn line_error(what: &str, error: Error) -> LineError {
    let mut failed = LineError::from(CommandError::of(what, &error));
    // The advice for a single write names the line's id, which must not be used for the import.
    failed.error.todo = match (&error, error.failure().map(|it| it.reason)) {
        (_, Some(Reason::RequestIdReused)) => {
            failed.error.what = format!("{what} was refused");
            failed.error.why =
                "an earlier input with this --request-id differed in this line, or in an earlier line with its key".into();
            "repeat the import with its original input. Then read this line's object, and import only the change that it lacks, without \
             --request-id. Do not import the other lines again"
        }
        (Error::Expired { failure, .. }, _) => {
            failed.is_stored = true;
            failed.stop = (failure.reason == Reason::ClientIdRefused).then_some(Stop::Expired);
            "read the object, and if the line is missing, import it without --request-id"
        }
        (Error::RefusedAfterUnknown { .. }, Some(Reason::PermissionDenied)) => {
            "fix the cause, and repeat the import with the same --request-id"
        }
        (
            Error::NotFound(_) | Error::RefusedAfterUnknown { .. },
            Some(Reason::NamespaceUnknown),
        ) => {
            failed.stop = Some(Stop::Deleted);
            ""
        }
        _ if failed.error.is_transient() => {
            failed.stop = Some(Stop::Interrupted);
            ""
        }
        _ => return failed,
    }
    .to_string();
    failed
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_client::{AttemptError, RequestId};
    use understudy_proto::failure::Failure;
    use understudy_proto::{ClientId, Sequence};

    #[test]
    fn a_denied_retry_of_a_line_that_may_have_run_stays_unknown() {
        let request_id = RequestId {
            client: ClientId(7),
            sequence: Sequence(1),
        };
        let denied = || Failure::no(Reason::PermissionDenied, "no grant");
        let exit = |error: &Error| {
            let failed = line_error("line 1", error.clone());
            assert!(!failed.error.todo.contains(&request_id.to_string()));
            (failed.error.exit, failed.stop)
        };
        let after_lost_response = Error::OutcomeUnknown {
            request_id: Some(request_id),
            last: AttemptError::Failure(denied()),
        };
        let stopped = (Exit::Unknown, Some(Stop::Interrupted));
        assert_eq!(exit(&after_lost_response), stopped);
        let refused = Error::RefusedAfterUnknown {
            request_id,
            failure: denied(),
        };
        assert_eq!(exit(&refused), (Exit::Unknown, None));
        assert_eq!(exit(&Error::Refused(denied())), (Exit::Failed, None));
    }
}
