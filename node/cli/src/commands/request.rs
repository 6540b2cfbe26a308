//! `understudy request`: looks up the outcome of one request, in the logs and among the orphans.

use super::client::{ClientFlags, Context};
use super::consent::{report_declined, report_pending};
use super::exit::{CommandError, CommandResult, Exit};
use super::output::{Rows, note, print_raw};
use super::show::outcome_text;
use super::write::{NOT_A_COUNTER, id_of_key};
use crate::half_applied::fates_text;
use understudy_client::object::pair;
use understudy_client::proto::failure::Reason;
use understudy_client::v1::get_outcome_response::part::Fate;
use understudy_client::{Error, Explained, RequestId};
use understudy_wire::json::{explained_json, location_text};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The request's id, CLIENT:SEQ
    #[arg(required_unless_present = "idempotency_key")]
    request_id: Option<RequestId>,
    /// Look up the write with this idempotency key. The servers know a key, and refuse it after status 3, only for a limited time
    #[arg(long, value_name = "KEY", value_parser = id_of_key, conflicts_with = "request_id")]
    idempotency_key: Option<RequestId>,
    /// Query only this shard of the namespace (index). Ignored in a namespace with --transactions
    #[arg(long, value_name = "INDEX")]
    shard: Option<u32>,
    /// Do not block the id if no server has the write. The exit status is then never 3
    #[arg(long)]
    look_only: bool,
    /// Cancel an update that waits for the consent of subscribers. Exit status 1: it already has another outcome
    #[arg(long)]
    cancel: bool,
    #[command(flatten)]
    client: ClientFlags,
}

pub async fn run(args: Args) -> CommandResult {
    let id = args.request_id.or(args.idempotency_key);
    let id = id.expect("clap requires a request id or an idempotency key");
    let context = args.client.connect().await?;
    if args.cancel {
        cancel(&context, id).await?;
    }
    let mut lookup = context.namespace().outcome(id);
    if let Some(index) = args.shard {
        lookup = lookup.shard(index);
    }
    if args.look_only {
        lookup = lookup.look_only();
    }
    let explained = lookup
        .explain()
        .await
        .map_err(|error| CommandError::of("asking for the request", &error))?;
    let document = explained_json(id, &explained);
    context.output.print(&document, || rows(&explained))?;
    // The table has the fate of a request that ran in only one shard.
    let outcomes = explained
        .traces
        .found
        .iter()
        .filter(|it| it.outcome.is_some());
    if !context.output.is_json() && explained.parts.len() > outcomes.count().min(1) {
        print_raw(format!("parts: {}\n", fates_text(&explained.parts)).as_bytes())?;
    }
    if explained
        .traces
        .found
        .iter()
        .any(|it| explained.is_not_a_counter(it))
    {
        note!("{NOT_A_COUNTER}");
    }
    let has_applied_part = explained.parts.iter().any(|it| it.fate() == Fate::Applied);
    let is_in_conflict = !explained.conflict_shards.is_empty();
    let Explained {
        traces,
        reasons,
        open,
        ..
    } = explained;
    for node in &traces.unreachable_nodes {
        note!("node {node} did not answer, so what it has is unknown");
    }
    let declined = traces
        .found
        .iter()
        .find_map(|trace| trace.declined.as_ref());
    declined.into_iter().for_each(report_declined);
    open.iter().for_each(report_pending);
    for reason in &reasons {
        note!("{reason}");
    }
    if reasons.is_empty() && open.is_none() {
        for shard in &traces.unserved_shards {
            note!("no primary of shard {shard} responded, so what its log has is unknown");
        }
    }
    let certain = traces.is_complete() && !args.look_only;
    if traces.found.is_empty() && has_applied_part {
        note!("a part of the request has run, so do not send it again under a new id");
    } else if traces.found.is_empty() && !certain {
        note!("the request may yet run, or come back: ask again in a few seconds");
    }
    Ok(match (traces.found.is_empty(), certain) {
        (false, _) if args.cancel && declined.is_none() => {
            note!("it was not cancelled: it has its outcome");
            Exit::Failed
        }
        (false, _) if is_in_conflict => {
            note!("{}", super::write::IN_CONFLICT);
            Exit::Unknown
        }
        (false, _) => Exit::Done,
        (true, true) => Exit::NotFound,
        (true, false) => Exit::Unknown,
    })
}

/// Cancels a pending update. One that is no longer pending already has an outcome, which the caller prints afterwards.
async fn cancel(context: &Context, id: RequestId) -> Result<(), CommandError> {
    match context.namespace().cancel(id).await {
        Ok(()) => Ok(()),
        Err(Error::NotFound(failure)) if failure.reason == Reason::NotFound => Ok(()),
        Err(error) => Err(CommandError::of("cancelling the request", &error)),
    }
}

fn rows(explained: &Explained) -> Rows {
    let mut rows = Rows::new(["WHERE", "OUTCOME", "SHARD", "PAIR", "NODE"]);
    if let Some(open) = &explained.open {
        let opened = pair(open.opened).to_string();
        rows.row(["waits for consent", "-", "0", opened.as_str(), "-"].map(str::to_string));
    }
    for trace in &explained.traces.found {
        let outcome = trace.outcome.as_ref();
        let outcome = outcome.map(|outcome| outcome_text(outcome, trace.declined.as_ref()));
        rows.row([
            location_text(trace).to_string(),
            match explained.is_in_conflict(trace) {
                true => "conflict".to_string(),
                false => outcome.unwrap_or("-").to_string(),
            },
            trace.shard.to_string(),
            trace.pair.to_string(),
            trace.node.to_string(),
        ]);
    }
    rows
}
