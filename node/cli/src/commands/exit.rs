//! The result of a command: its exit status, and an error that says what failed, why, and what to do.
//!
//! A usage error is one line. A failure in the cluster is three lines, because the user has to decide what to do. An
//! unknown outcome always includes the request id with which to retry safely.

use std::fmt;
use std::io;
use understudy_client::proto::failure::{Failure, Reason};
use understudy_client::proto::shell::{namespace_command, namespace_flag};
use understudy_client::{Class, Error, RequestId};

/// The exit statuses of all client commands, as documented in docs/reference/cli/README.md.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    Done = 0,
    Failed = 1,
    /// The command or its input is wrong; nothing changed.
    Usage = 2,
    NotFound = 3,
    ConditionNotMet = 4,
    /// No server could run the request, and it certainly did not run.
    Unavailable = 5,
    /// The request may have run. A retry with the same request id is safe.
    Unknown = 6,
}

/// The reason why a command failed. Empty parts are not printed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandError {
    pub exit: Exit,
    /// The action that failed.
    pub what: String,
    /// The cause of the failure.
    pub why: String,
    /// The advice to the user.
    pub todo: String,
    /// Print nothing, because the output is closed or the error was already reported.
    pub silent: bool,
}

/// The result of a command.
pub type CommandResult = Result<Exit, CommandError>;

impl CommandError {
    pub fn new(
        exit: Exit,
        what: impl Into<String>,
        why: impl Into<String>,
        todo: impl Into<String>,
    ) -> CommandError {
        CommandError {
            exit,
            what: what.into(),
            why: why.into(),
            todo: todo.into(),
            silent: false,
        }
    }

    /// Whether a command that polls should continue after this error. The managers may be electing a leader.
    pub fn is_transient(&self) -> bool {
        matches!(self.exit, Exit::Unavailable | Exit::Unknown)
    }

    /// Returns a one-line error for invalid input.
    pub fn usage(what: impl Into<String>, todo: impl Into<String>) -> CommandError {
        CommandError::new(Exit::Usage, what, "", todo)
    }

    /// Converts a client error. `what` names the attempted action, such as "the put of 'apple'".
    pub fn of(what: impl fmt::Display, error: &Error) -> CommandError {
        let what = printable(&what.to_string());
        let why = cause_text(error);
        match error.class() {
            Class::Invalid => CommandError::new(
                Exit::Usage,
                what.to_string(),
                why,
                "correct it; nothing was changed",
            ),
            Class::NotFound => CommandError::new(
                Exit::NotFound,
                what.to_string(),
                // The advice names the command that creates a namespace.
                why.replace("; create it first", ""),
                not_found_advice(error),
            ),
            Class::Refused => CommandError::new(
                Exit::Failed,
                format!("{what} was refused"),
                format!("{why}; nothing was changed"),
                "",
            ),
            Class::Forked => {
                let todo = "read again without the old position; what was cut off is in `understudy orphans`";
                CommandError::new(Exit::Failed, format!("{what} stopped"), why, todo)
            }
            Class::Compacted => {
                let todo = "begin without a position, or with the first one that is kept";
                CommandError::new(Exit::Failed, format!("{what} stopped"), why, todo)
            }
            Class::Unavailable => {
                let todo = match error.failure() {
                    Some(failure) if failure.reason == Reason::NoManager => {
                        "start managers until a majority of them runs (`understudy cluster status --stale` names them), and try again"
                            .to_string()
                    }
                    Some(failure) if failure.reason == Reason::AwaitsConsent => consent_advice(failure),
                    Some(failure) if failure.reason == Reason::InSyncTooFew => {
                        "start the missing nodes, or lower min_in_sync: `understudy cluster status` says how".to_string()
                    }
                    None if why.contains("cluster id mismatch") => {
                        "check --endpoints and --cluster-id, and try again; a restored cluster has a new id"
                            .to_string()
                    }
                    // With a bad certificate, `cluster status` would be refused too.
                    None if why.contains("certificate") => {
                        "do that, and try again; `understudy cert show FILE` says what a certificate is for"
                            .to_string()
                    }
                    _ => "look at `understudy cluster status`, check --endpoints, and try again"
                        .to_string(),
                };
                CommandError::new(Exit::Unavailable, format!("{what} did not run"), why, todo)
            }
            Class::Storage => {
                let todo = "look at the nodes' logs and disks, and try again";
                CommandError::new(Exit::Unavailable, format!("{what} did not run"), why, todo)
            }
            Class::Unknown => CommandError::new(
                Exit::Unknown,
                format!("{what} may have run"),
                why,
                unknown_outcome_advice(error),
            ),
        }
    }

    /// Adds the flag for `namespace` to each advised command that works on one namespace.
    pub fn add_namespace_to_advice(&mut self, namespace: &str) {
        let complete = |span: &str| {
            let verb = span
                .strip_prefix("understudy ")
                .and_then(|rest| rest.split(' ').next());
            let is_scoped = matches!(
                verb,
                Some("conflicts" | "orphans" | "request" | "subscribers")
            );
            match is_scoped {
                true => format!("{span} {}", namespace_flag(namespace)),
                false => span.to_string(),
            }
        };
        self.todo = self
            .todo
            .split('`')
            .map(complete)
            .collect::<Vec<_>>()
            .join("`");
    }

    /// Converts the failure of a step that prepares a write. With `--request-id`, an earlier command may already have
    /// made that write, so the outcome becomes unknown.
    pub fn before_write(self, request_id: Option<RequestId>) -> CommandError {
        let Some(id) = request_id.filter(|_| self.exit != Exit::Usage) else {
            return self;
        };
        let why = self.why.trim_end_matches("; nothing was changed");
        CommandError::new(
            Exit::Unknown,
            format!("request {id} was not sent now, but may have run earlier"),
            format!("{}: {why}", self.what),
            format!("fix the cause, and {}", repeat_advice(id)),
        )
    }
}

fn cause_text(error: &Error) -> String {
    let text = match error.failure() {
        Some(failure) => format!("{} ({})", plain_message(failure), failure.reason),
        None => match error {
            Error::Unavailable(last) | Error::OutcomeUnknown { last, .. } => last.to_string(),
            other => other.to_string(),
        },
    };
    one_line(&text)
}

/// Returns the failure's message, with protocol field names replaced by plain words.
fn plain_message(failure: &Failure) -> String {
    let names = [
        ("ops.key", "the key"),
        ("ops.value", "the value"),
        ("ops.name", "the component's name"),
        ("preconditions.", "the condition's "),
        ("keys has", "the key has"),
        ("ops has", "the request has"),
    ];
    let mut message = failure.message.clone();
    for (field, name) in names {
        message = message.replace(field, name);
    }
    let byte_fields = ["ops.key", "ops.value", "ops.name", "preconditions.key"];
    let field = failure.metadata.get("field").map_or("", String::as_str);
    if failure.reason == Reason::TooLarge && byte_fields.contains(&field) {
        message = message.replace(", the limit", " bytes, the limit");
    }
    message
}

fn not_found_advice(error: &Error) -> String {
    match error.failure() {
        Some(failure) if failure.reason == Reason::NamespaceUnknown => {
            let name = failure.metadata.get("namespace");
            let create = namespace_command("create", name.map_or("NAME", String::as_str), "");
            format!(
                "create it with `{}`, or name another with --namespace",
                printable(&create)
            )
        }
        _ => "check the name; nothing was changed".to_string(),
    }
}

/// Returns the advice for a write that is blocked by an update waiting for consent.
fn consent_advice(failure: &Failure) -> String {
    match failure.metadata.get("update") {
        Some(update) => format!(
            "try again when that update is decided: `understudy request {update} --look-only` says who has not answered, and \
             `understudy request {update} --cancel` ends it"
        ),
        None => "try again when that update is decided".to_string(),
    }
}

fn unknown_outcome_advice(error: &Error) -> String {
    match error.request_id() {
        Some(id) if matches!(error, Error::Expired { .. }) && id.client.is_keyed() => {
            format!(
                "read the objects, or run `understudy request {id}`. Nothing runs under this key until the servers forget it"
            )
        }
        Some(id) if matches!(error, Error::Expired { .. }) => {
            format!(
                "read the objects, or run `understudy request {id}`. Nothing runs under this id any more"
            )
        }
        Some(id) if error.failure().is_some_and(Failure::ends_retries) => format!(
            "the last attempt was refused, but an earlier one may have run. Fix the cause, and {}; it runs at most once",
            repeat_advice(id)
        ),
        Some(id) => format!("{}; it runs at most once", repeat_advice(id)),
        None => "check whether it happened before you repeat it".to_string(),
    }
}

fn repeat_advice(id: RequestId) -> String {
    match id.client.is_keyed() {
        true => "repeat the same command with the same idempotency key".to_string(),
        false => format!("repeat the same command with --request-id {id}"),
    }
}

/// Escapes control characters in user input, so that a name with a line break does not split the message.
fn printable(text: &str) -> String {
    let escape = |c: char| match c.is_control() {
        true => c.escape_default().to_string(),
        false => c.to_string(),
    };
    text.chars().map(escape).collect()
}

pub fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// The alternate form, `{:#}`, has one line, for lists of errors.
impl fmt::Display for CommandError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let one_line = f.alternate() || matches!(self.exit, Exit::Usage | Exit::NotFound);
        let (why_prefix, todo_prefix) = match one_line {
            true => (": ", "; "),
            false => ("\nwhy: ", "\nto do: "),
        };
        write!(f, "error: {}", self.what)?;
        if !self.why.is_empty() {
            write!(f, "{why_prefix}{}", self.why)?;
        }
        if !self.todo.is_empty() {
            write!(f, "{todo_prefix}{}", self.todo)?;
        }
        Ok(())
    }
}

impl From<io::Error> for CommandError {
    /// Converts an error from writing the output. A closed pipe (`| head`) counts as a silent success.
    fn from(error: io::Error) -> CommandError {
        let is_closed = error.kind() == io::ErrorKind::BrokenPipe;
        let exit = if is_closed { Exit::Done } else { Exit::Failed };
        CommandError {
            silent: is_closed,
            ..CommandError::new(exit, "the output cannot be written", error.to_string(), "")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_client::error::{AttemptError, Error};
    use understudy_client::{ClientId, RequestId, Sequence};

    #[test]
    fn wrong_input_is_one_line_and_says_what_to_do() {
        let error = Error::Invalid(Failure::too_large("ops.key", 5_000, 4_096));
        let command_error = CommandError::of("the put", &error);
        assert_eq!(command_error.exit, Exit::Usage);
        assert_eq!(
            command_error.to_string(),
            "error: the put: the key has 5000 bytes, the limit is 4096 (TOO_LARGE); correct it; nothing was changed"
        );
    }

    #[test]
    fn advised_commands_get_the_namespace_of_the_failed_command() {
        let mut error = CommandError::usage(
            "",
            "see `understudy orphans` or `understudy cluster status`",
        );
        error.add_namespace_to_advice("my shop");
        assert_eq!(
            error.todo,
            "see `understudy orphans -n 'my shop'` or `understudy cluster status`"
        );
    }

    #[test]
    fn an_unknown_outcome_says_how_to_settle_it() {
        let id = RequestId {
            client: ClientId(7),
            sequence: Sequence(3),
        };
        let error = Error::OutcomeUnknown {
            request_id: Some(id),
            last: AttemptError::Lost("the attempt's time passed".to_string()),
        };
        let command_error = CommandError::of("the put of 'a'", &error);
        assert_eq!(command_error.exit, Exit::Unknown);
        let text = command_error.to_string();
        assert_eq!(text.lines().count(), 3);
        assert!(text.contains(&format!("--request-id {id}")), "{text}");
    }

    #[test]
    fn a_failure_before_a_write_with_a_given_id_leaves_its_outcome_unknown() {
        let id = RequestId {
            client: ClientId(7),
            sequence: Sequence(3),
        };
        let denied = Error::Refused(Failure::no(Reason::PermissionDenied, "x"));
        let exit = |id| {
            CommandError::of("the import", &denied)
                .before_write(id)
                .exit
        };
        assert_eq!((exit(None), exit(Some(id))), (Exit::Failed, Exit::Unknown));
        let text = CommandError::of("the import", &denied)
            .before_write(Some(id))
            .to_string();
        assert!(!text.contains("nothing was changed"), "{text}");
    }

    #[test]
    fn every_class_has_its_exit_status() {
        let failure = |reason| Failure::no(reason, "x");
        let exit = |error: Error| CommandError::of("it", &error).exit as u8;
        assert_eq!(exit(Error::Invalid(failure(Reason::CrossShard))), 2);
        assert_eq!(exit(Error::NotFound(failure(Reason::NamespaceUnknown))), 3);
        assert_eq!(exit(Error::Refused(failure(Reason::NotAllowed))), 1);
        assert_eq!(exit(Error::Forked(failure(Reason::Forked))), 1);
        assert_eq!(exit(Error::Compacted(failure(Reason::Compacted))), 1);
        assert_eq!(
            exit(Error::Unavailable(AttemptError::NotSent("x".into()))),
            5
        );
        assert_eq!(exit(Error::Storage(failure(Reason::StorageFull))), 5);
        let expired = Error::Expired {
            request_id: None,
            failure: failure(Reason::RequestExpired),
        };
        assert_eq!(exit(expired), 6);
    }
}
