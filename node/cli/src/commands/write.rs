//! The parts that all write commands share: the flags for request id, conditions and replicas, tracing, and printing
//! the outcome.

use super::client::Context;
use super::consent::report_declined;
use super::exit::{CommandError, CommandResult, Exit};
use super::output::{Output, Rows, note};
use super::show::{failed_text, result_text, written_json, written_rows};
use bytes::Bytes;
use clap::Args;
use serde_json::json;
use std::time::Duration;
use understudy_client::{
    DetailedWritten, Error, LogPosition, Outcome, RequestId, Write, Written, v1,
};
use understudy_proto::limits::{IDEMPOTENCY_KEY_BYTES_MAX, TTL_MS_MAX};
use understudy_runtime::traces::{Kind, TraceContext, Value};

/// How long a command waits for the receiver of its trace.
const TRACE_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The flags of every write.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Write")]
pub struct BaseWriteFlags {
    /// Use this request id. However often you repeat the command with the same id, it runs at most once
    #[arg(long, value_name = "CLIENT:SEQ")]
    pub request_id: Option<RequestId>,
    /// Wait until this many secondaries have the write on disk, too
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    pub copies: u32,
}

/// The flags of a write that is one request, and has the same content whenever the command is repeated.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Write")]
pub struct WriteFlags {
    /// Use this key of 1 to 255 bytes in place of a request id. A repeated command gets the first result, for 24 hours by default
    #[arg(long, value_name = "KEY", value_parser = id_of_key, conflicts_with = "request_id")]
    idempotency_key: Option<RequestId>,
    #[command(flatten)]
    base: BaseWriteFlags,
}

/// Parses an idempotency key into its request id.
pub fn id_of_key(key: &str) -> Result<RequestId, String> {
    match key.len() {
        1..=IDEMPOTENCY_KEY_BYTES_MAX => Ok(RequestId::from_idempotency_key(key.as_bytes())),
        length => Err(format!(
            "an idempotency key has 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes, not {length}"
        )),
    }
}

/// Parses the value of `--ttl-ms`.
pub fn parse_ttl(text: &str) -> Result<Duration, String> {
    match text.parse() {
        Ok(ms @ 1..=TTL_MS_MAX) => Ok(Duration::from_millis(ms)),
        _ => Err(format!(
            "a time to live is a number of milliseconds from 1 to {TTL_MS_MAX} (100 years)"
        )),
    }
}

/// The conditions under which a write runs.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Condition")]
pub struct ConditionFlags {
    /// Only if the object is absent
    #[arg(long, conflicts_with_all = ["if_present", "if_pair", "if_value"])]
    pub if_absent: bool,
    /// Only if the object exists
    #[arg(long)]
    pub if_present: bool,
    /// Only if the object was last written at this log position
    #[arg(long, value_name = "EPOCH.VERSION")]
    pub if_pair: Option<LogPosition>,
    /// Only if this is the object's plain value
    #[arg(long, value_name = "VALUE")]
    pub if_value: Option<String>,
}

impl WriteFlags {
    /// Returns the id that the user chose, directly or by an idempotency key.
    pub fn request_id(&self) -> Option<RequestId> {
        self.idempotency_key.or(self.base.request_id)
    }

    pub fn copies(&self) -> u32 {
        self.base.copies
    }

    pub fn apply(&self, write: Write) -> Write {
        let flags = BaseWriteFlags {
            request_id: self.request_id(),
            copies: self.copies(),
        };
        flags.apply(write)
    }
}

impl BaseWriteFlags {
    pub fn apply(&self, write: Write) -> Write {
        let write = write.copies(self.copies);
        match self.request_id {
            Some(id) => write.request_id(id),
            None => write,
        }
    }
}

impl ConditionFlags {
    pub fn apply(&self, mut write: Write, key: &Bytes) -> Write {
        if self.if_absent {
            write = write.if_absent(key.clone());
        }
        if self.if_present {
            write = write.if_present(key.clone());
        }
        if let Some(position) = self.if_pair {
            write = write.if_pair(key.clone(), position);
        }
        if let Some(value) = &self.if_value {
            write = write.if_value(key.clone(), value.clone());
        }
        write
    }
}

/// Sends the write with the flags and the trace context.
pub async fn send_traced(
    context: &Context,
    write: Write,
    flags: &WriteFlags,
) -> Result<DetailedWritten, Error> {
    let write = flags.apply(write);
    let send = |trace: Option<String>| match trace {
        Some(trace) => write.traceparent(trace).send_detailed(),
        None => write.send_detailed(),
    };
    traced(context, send).await
}

/// Calls `send` with the trace that `TRACEPARENT` names; without one, with a new trace if traces are exported.
pub async fn traced<F: Future<Output = Result<DetailedWritten, Error>>>(
    context: &Context,
    send: impl FnOnce(Option<String>) -> F,
) -> Result<DetailedWritten, Error> {
    let caller = std::env::var("TRACEPARENT").ok();
    let caller = caller.as_deref().and_then(TraceContext::parse);
    let span = context.tracer.begin("request", Kind::Client, caller);
    let Some(span) = span else {
        // This command exports no span, but the nodes may still add to the caller's trace.
        return send(caller.map(|caller| caller.to_string())).await;
    };
    let response = send(Some(span.context().to_string())).await;
    match &response {
        Ok(DetailedWritten { written, .. }) => span.set_attribute(
            "understudy.request_id",
            Value::Text(written.request_id.to_string()),
        ),
        Err(error) => span.fail(error.to_string()),
    }
    drop(span);
    if let Err(why) = context.tracer.flush(TRACE_FLUSH_TIMEOUT).await {
        note!("warning: no receiver took the trace: {why}");
    }
    response
}

/// Sends the write and prints its outcome. `what` names it in errors, as in "the put of 'apple'".
pub async fn send(
    context: &Context,
    write: Write,
    flags: &WriteFlags,
    what: &str,
) -> CommandResult {
    let written = send_traced(context, write, flags).await;
    let written = written.map_err(|error| failed(context.output, what, &error))?;
    print_outcome(context.output, &written)
}

/// Like [`send`], with the result of every operation in the table. `ops` are as for [`print_results`].
pub async fn send_all(
    context: &Context,
    write: Write,
    flags: &WriteFlags,
    what: &str,
    ops: &[v1::Op],
) -> CommandResult {
    let written = send_traced(context, write, flags).await;
    let written = written.map_err(|error| failed(context.output, what, &error))?;
    print_results(context.output, &written, ops)
}

/// Prints the outcome, and in a table also the result of every operation. `ops` are the operations of the write, and may
/// be empty if it has no `get`.
pub fn print_results(output: Output, detailed: &DetailedWritten, ops: &[v1::Op]) -> CommandResult {
    let (exit, written) = (print_outcome(output, detailed)?, &detailed.written);
    if output == Output::Table && !written.results().is_empty() {
        let mut rows = Rows::new(["OPERATION", "RESULT"]);
        for (index, result) in written.results().iter().enumerate() {
            rows.row([index.to_string(), result_text(result, ops.get(index))]);
        }
        // An output error was already reported when the outcome was printed.
        let _ = super::output::print_raw(rows.into_text().as_bytes());
    }
    Ok(exit)
}

pub fn print_outcome(output: Output, detailed: &DetailedWritten) -> CommandResult {
    let written = &detailed.written;
    output.print_done(&written_json(detailed), || written_rows(written));
    let exit = exit_of(written);
    if detailed.not_a_counter {
        note!("{NOT_A_COUNTER}");
    }
    Ok(exit)
}

pub const NOT_A_COUNTER: &str = "the value that the condition tests is not a counter (wrong_kind): `add` and `import --counter` create counters, while `put` stores numbers as text";

pub const IN_CONFLICT: &str =
    "a failover cut off this write, and it is now a conflict: see `understudy conflicts list`";

/// Returns the exit status and the explanation, if a failover orphaned the write and it is not in effect.
pub fn cut_off(written: &Written) -> Option<(Exit, &'static str)> {
    let discarded = "a failover cut off this write, and it was discarded; it has no effect";
    match written.conflict {
        true => Some((Exit::Unknown, IN_CONFLICT)),
        false => written.discarded().then_some((Exit::Failed, discarded)),
    }
}

pub fn exit_of(written: &Written) -> Exit {
    if let Some((exit, why)) = cut_off(written) {
        note!("{why}");
        return exit;
    }
    if let Some(declined) = &written.declined {
        report_declined(declined);
        return Exit::ConditionNotMet;
    }
    match &written.outcome {
        Outcome::Applied(_) => Exit::Done,
        Outcome::ConditionFailed { index } => {
            note!("condition {index} did not hold; nothing was changed");
            Exit::ConditionNotMet
        }
        Outcome::Failed { index, why } => {
            let why = failed_text(*why);
            note!(
                "operation {index} cannot run on the object as it is ({why}); nothing was changed"
            );
            Exit::Failed
        }
    }
}

/// Converts a write error. In JSON mode, an unknown outcome is also printed as a document.
pub fn failed(output: Output, what: &str, error: &Error) -> CommandError {
    let command_error = CommandError::of(what, error);
    if command_error.exit == Exit::Unknown && output.is_json() {
        let id = error.request_id().map(|id| id.to_string());
        let document = json!({ "outcome": "unknown", "request_id": id, "why": command_error.why });
        // Ignore an output error, which must not replace the unknown outcome.
        let _ = output.print(&document, || Rows::new([]));
    }
    command_error
}

/// Describes a write for error messages, with a shortened key.
pub fn describe(verb: &str, key: &Bytes) -> String {
    let key = super::bytes::to_text(key);
    let short: String = key.chars().take(60).collect();
    let dots = if short.len() < key.len() { "..." } else { "" };
    format!("the {verb} of '{short}{dots}'")
}
