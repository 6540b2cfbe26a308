//! `understudy conflicts`: lists, shows and resolves conflicts. A conflict is an orphan (a write that a failover left
//! unreplicated) that could not be applied again, so the operator has to decide.
//!
//! A decision is a write with its own request id. It runs only if the conflict and its objects are unchanged since they
//! were shown, and it removes the conflict atomically with its own changes.

use super::bytes::{Encoding, to_json, to_text};
use super::client::{ClientFlags, Context};
use super::conflicts_all::{self, Plan};
use super::exit::{CommandError, CommandResult, Exit};
use super::listing::{Listing, Table};
use super::output::{Rows, note, print_raw};
use super::show::{
    change_text, object_json, object_text, or_dash, outcome_text, position_json, record_json,
};
use super::write::{WriteFlags, failed, print_outcome, print_results, traced};
use crate::half_applied::{Advice, Evidence, Part, fates_text, unevaluated_ops};
use clap::Subcommand;
use serde_json::{Value, json};
use std::io::BufRead;
use std::path::PathBuf;
use understudy_client::object::pair;
use understudy_client::proto::NamespaceId;
use understudy_client::proto::NodeId;
use understudy_client::proto::failure::Reason;
use understudy_client::proto::shell::namespace_flag;
use understudy_client::v1::get_outcome_response::found::Where;
use understudy_client::{
    Conflict, ConflictId, ConflictSummary, CurrentObject, Error, FailedOp, Level, LogEvent,
    LogPosition, Namespace, Outcome, RequestId, Written, v1,
};
use understudy_wire::json::{Line, parse};

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// List the unresolved conflicts of the namespace
    #[command(after_long_help = include_str!("help/conflicts-list.txt"))]
    List {
        /// List at most this many conflicts
        #[arg(long, short = 'l', value_name = "NUMBER", default_value_t = 1_000)]
        limit: usize,
        /// Only conflicts of this shard of the namespace (index)
        #[arg(long, value_name = "INDEX")]
        shard: Option<u32>,
        #[command(flatten)]
        client: ClientFlags,
    },
    /// Show a conflict's orphaned write and the current objects
    #[command(after_long_help = include_str!("help/conflicts-show.txt"))]
    Show {
        /// The conflict's id, as `conflicts list` prints it
        id: ConflictId,
        #[command(flatten)]
        client: ClientFlags,
    },
    /// Resolve a conflict, or all conflicts
    #[command(after_long_help = include_str!("help/conflicts-resolve.txt"))]
    Resolve(Box<Resolve>),
}

#[derive(Debug, clap::Args)]
struct Resolve {
    /// The conflict's id, as `conflicts list` prints it
    #[arg(required_unless_present = "all")]
    id: Option<ConflictId>,
    /// Resolve all conflicts with --keep or --take, one by one, in the order in which their writes ran
    #[arg(
        long,
        conflicts_with_all = ["id", "write_lines", "shown", "request_id", "idempotency_key"]
    )]
    all: bool,
    /// With --all: only conflicts that have at least one key with this prefix. Such a conflict is resolved with all its keys
    #[arg(long, value_name = "PREFIX", requires = "all", conflicts_with = "id")]
    prefix: Option<String>,
    /// The encoding of the prefix
    #[arg(long, value_enum, default_value_t)]
    encoding: Encoding,
    #[command(flatten)]
    choice: Choice,
    /// Resolve only if nothing has changed since `conflicts show` printed this state
    #[arg(long, value_name = "STATE")]
    shown: Option<String>,
    #[command(flatten)]
    write: WriteFlags,
    #[command(flatten)]
    client: ClientFlags,
}

#[derive(Clone, Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct Choice {
    /// Keep the current objects, and discard the orphaned write
    #[arg(long)]
    keep: bool,
    /// Run the orphaned write's puts, deletes, additions and appends on the current objects
    #[arg(long)]
    take: bool,
    /// Run your own operations and conditions from this file (-: standard input), in the format of `txn`. Their keys have to be in the
    /// conflict's shard
    #[arg(long, value_name = "FILE")]
    write_lines: Option<PathBuf>,
}

pub async fn run(args: Args) -> CommandResult {
    match args.verb {
        Verb::List {
            limit,
            shard,
            client,
        } => list(&client.connect().await?, limit, shard).await,
        Verb::Show { id, client } => show(&client.connect().await?, id).await,
        Verb::Resolve(resolve) => {
            let prefix = resolve.prefix.as_deref().unwrap_or_default();
            let prefix = resolve.encoding.decode("the prefix", prefix)?;
            let context = resolve.client.connect().await?;
            match (resolve.id, resolve.all) {
                (Some(id), _) => decide(&context, id, *resolve).await,
                (None, true) => {
                    let plan = Plan {
                        prefix,
                        take: resolve.choice.take,
                        copies: resolve.write.copies(),
                    };
                    conflicts_all::run(&context, plan).await
                }
                (None, false) => Err(CommandError::usage(
                    "no conflict is named",
                    "give its id, or --all",
                )),
            }
        }
    }
}

async fn list(context: &Context, limit: usize, shard: Option<u32>) -> CommandResult {
    let mut listing = Listing::new(context.output, "conflicts", &["ID", "REASON", "KEYS"]);
    let (mut left, mut first) = (limit, None);
    let (mut unserved, mut more) = (Vec::new(), false);
    let page = u32::try_from(limit.clamp(1, 1_000)).unwrap_or(1_000);
    let mut pages = context.namespace().conflicts().page_size(page);
    if let Some(index) = shard {
        pages = pages.shard(index);
    }
    while !more {
        let next = pages.next_page().await;
        let next = next.map_err(|error| CommandError::of("listing the conflicts", &error))?;
        let Some(page) = next else { break };
        more =
            page.conflicts.len() > left || (page.conflicts.len() == left && !page.token.is_empty());
        for conflict in page.conflicts.iter().take(left) {
            listing.push(|| summary_json(conflict), || summary_row(conflict))?;
            left -= 1;
            first.get_or_insert(conflict.id);
        }
        unserved.extend(page.unserved_shards);
    }
    listing.finish(&json!({ "more": more, "unserved_shards": unserved }))?;
    for shard in &unserved {
        note!("no primary of shard {shard} responded; whether it has conflicts is unknown");
    }
    if more {
        note!("there are more; raise --limit");
    }
    if let Some(id) = first.filter(|_| !context.output.is_json()) {
        let namespace = namespace_flag(context.namespace_name());
        note!("`understudy conflicts show {id} {namespace}` shows both sides of the first");
    }
    Ok(match unserved.is_empty() {
        true => Exit::Done,
        false => Exit::Unavailable,
    })
}

fn summary_json(conflict: &ConflictSummary) -> Value {
    json!({
        "id": conflict.id.to_string(),
        "shard": conflict.id.shard,
        "request_id": conflict.id.request_id.to_string(),
        "cut_off": position_json(conflict.id.cut_off),
        "pair": position_json(conflict.pair),
        "reason": conflict.reason,
        "keys": conflict.keys.iter().map(|key| to_json(key)).collect::<Vec<_>>(),
        "key_count": conflict.key_count,
        "primary_time_ms": conflict.primary_time_ms,
    })
}

fn summary_row(conflict: &ConflictSummary) -> [String; 3] {
    let mut keys: Vec<String> = conflict.keys.iter().map(|key| to_text(key)).collect();
    let left = conflict.key_count as usize - keys.len().min(conflict.key_count as usize);
    if left > 0 {
        keys.push(format!("and {left} more"));
    }
    [
        conflict.id.to_string(),
        conflict.reason.clone(),
        or_dash(keys.join(", ")),
    ]
}

pub const SEPARATED: &str =
    "a growth or a restore has moved the write's keys into different shards";
pub const SEPARATED_ADVICE: &str = "print its changes with `conflicts show -o json`, discard it with --keep, and send them as ordinary writes";

async fn show(context: &Context, id: ConflictId) -> CommandResult {
    let conflict = fetch_conflict(context, id).await?;
    let id = conflict.id;
    let part = part_of(&context.namespace(), &conflict).await?;
    let evidence = match part {
        Some(part) => Some(Evidence::collect(&context.namespace(), &conflict, part).await),
        None => None,
    };
    if !context.output.is_json() {
        print_raw(facts(&conflict).into_text().as_bytes())?;
        print_sides(&conflict)?;
        let (state, namespace) = (conflict.state(), namespace_flag(context.namespace_name()));
        if let Some(evidence) = &evidence {
            for op in unevaluated_ops(&conflict) {
                print_raw(format!("operation: {op}\n").as_bytes())?;
            }
            print_raw(format!("parts: {}\n", fates_text(&evidence.fates)).as_bytes())?;
            note!("{}", evidence.advice_text());
            if evidence.advice() == Advice::Take {
                note!(
                    "`understudy conflicts resolve {id} --take --shown {state} {namespace}` applies the part"
                );
                return Ok(Exit::Done);
            }
        }
        note!(
            "`understudy conflicts resolve {id} --keep --shown {state} {namespace}` keeps what is here, and discards the write"
        );
        if conflict.cut_off.changes.len() > conflict.here.len() {
            note!("{SEPARATED}, so it cannot be taken; {SEPARATED_ADVICE}");
        } else if conflict.cut_off_ops().is_some() && part != Some(Part::Lost) {
            note!(
                "with --take instead of --keep, the write is applied unless its object has expired"
            );
        }
        return Ok(Exit::Done);
    }
    let mut document = json!({
        "id": id.to_string(),
        "shard": id.shard,
        "pair": position_json(conflict.pair),
        "reason": conflict.reason,
        "cut_off": record_json(&conflict.cut_off),
        "here": conflict.here.iter().map(current_json).collect::<Vec<_>>(),
        "state": conflict.state(),
    });
    if let Some(evidence) = evidence {
        document["parts"] = understudy_wire::json::parts_json(&evidence.fates);
        document["advice"] = json!(evidence.advice().name());
    }
    context.output.print(&document, || facts(&conflict))?;
    Ok(Exit::Done)
}

async fn fetch_conflict(context: &Context, id: ConflictId) -> Result<Conflict, CommandError> {
    let namespace = context.namespace();
    let mut found = namespace.conflict(id).await;
    if matches!(found, Err(Error::NotFound(_))) {
        for shard in later_shards(context, id.shard).await.unwrap_or_default() {
            found = namespace.conflict(ConflictId { shard, ..id }).await;
            if !matches!(found, Err(Error::NotFound(_))) {
                break;
            }
        }
    }
    found.map_err(|error| CommandError::of(format!("the conflict {id}"), &error))
}

/// Returns the other shards to which growths may have moved a conflict of this shard.
async fn later_shards(context: &Context, shard: u32) -> Option<Vec<u32>> {
    let (cluster, name) = (context.client.cluster(), context.namespace_name());
    let info = cluster.find_namespace(name).await.ok()??;
    let route = context.namespace().route().await.ok()?;
    let ids = info.earlier_ids.into_iter().map(NamespaceId);
    let mut counts = ids.filter_map(|id| route.earlier_shard_count(id));
    let stride = counts.find(|count| shard < *count)?;
    let shards = (shard..route.shard_count()).step_by(stride as usize);
    Some(shards.skip(1).collect())
}

/// Returns the part of a transaction across shards that the conflict reports, if any.
pub async fn part_of(
    namespace: &Namespace,
    conflict: &Conflict,
) -> Result<Option<Part>, CommandError> {
    let part = Part::of(namespace, conflict).await;
    part.map_err(|error| CommandError::of(format!("the conflict {}", conflict.id), &error))
}

fn current_json(current: &CurrentObject) -> Value {
    json!({
        "key": to_json(&current.key),
        "stood": current.stood.map(position_json),
        "object": current.object.as_ref().map(object_json),
        "left_out": current.left_out,
    })
}

fn facts(conflict: &Conflict) -> Rows {
    let outcome = conflict.outcome();
    Rows::facts([
        ("conflict", conflict.id.to_string()),
        ("reason", conflict.reason.clone()),
        ("request", conflict.id.request_id.to_string()),
        (
            "its outcome",
            outcome
                .map_or("-", |outcome| outcome_text(&outcome, None))
                .to_string(),
        ),
        ("cut off", conflict.id.cut_off.to_string()),
        ("conflict since", conflict.pair.to_string()),
        ("state", conflict.state()),
        ("", String::new()),
    ])
}

/// Prints, for each object, the orphan's change next to the current value.
fn print_sides(conflict: &Conflict) -> std::io::Result<()> {
    let mut table = Table::new(&["KEY", "CUT OFF", "HERE", "LAST WRITTEN"]);
    let changes = &conflict.cut_off.changes;
    for (index, change) in changes.iter().enumerate() {
        let current = conflict.here.get(index);
        let stored = current.and_then(|it| it.object.as_ref());
        let last = stored.map(|object| object.pair.to_string());
        let object = match (current, stored) {
            (None, _) => "(in another shard)".to_string(),
            (_, None) => "absent".to_string(),
            (Some(current), _) if current.left_out => "(too large to show)".to_string(),
            (_, Some(object)) => object_text(object),
        };
        table.push([
            to_text(&change.key),
            match change_text(change) {
                text if text.is_empty() => "only read".to_string(),
                text => text,
            },
            object,
            last.unwrap_or_else(|| "-".to_string()),
        ])?;
    }
    table.finish()
}

/// Returns the advice for a decision that is too large for one record.
fn keep_instead(id: ConflictId) -> String {
    format!(
        "save the output of `understudy conflicts show {id} -o json`, decide with --keep, and write the objects with ordinary requests"
    )
}

async fn decide(context: &Context, id: ConflictId, resolve: Resolve) -> CommandResult {
    // Both "found" and "not found" come from the shard's primary, so they are authoritative.
    let conflict = fetch_conflict(context, id).await;
    // If an earlier decision under this request id has removed the conflict, report that decision again. While the
    // conflict exists, the servers detect the duplicate themselves.
    let is_gone = matches!(&conflict, Err(error) if error.exit == Exit::NotFound);
    let as_unsent = |error: CommandError| match error.exit {
        Exit::NotFound => error,
        _ => error.before_write(resolve.write.request_id()),
    };
    let conflict = conflict.map_err(as_unsent);
    if let Some(request) = resolve.write.request_id().filter(|_| is_gone)
        && let Some(written) = earlier_decision(context, id, request)
            .await
            .map_err(as_unsent)?
    {
        return print_outcome(context.output, &written.into());
    }
    let (ops, conditions) = resolve.choice.lines()?;
    let conflict = conflict?;
    if resolve.shown.is_some_and(|shown| shown != conflict.state()) {
        let what = "something changed since it was shown; nothing was decided";
        let todo = format!("look again: `understudy conflicts show {id}`");
        return Err(CommandError::new(Exit::ConditionNotMet, what, "", todo));
    }
    let namespace = context.namespace();
    if resolve.choice.take && part_of(&namespace, &conflict).await? == Some(Part::Lost) {
        return Err(CommandError::usage(
            "this part of a transaction was lost, so there is nothing to take",
            "repair its objects, and decide with --keep",
        ));
    }
    let decision = match resolve.choice.take {
        true => namespace
            .take(&conflict)
            .ok_or_else(|| nothing_to_take(&conflict))?,
        false => namespace.overrule(&conflict, ops.clone(), conditions),
    };
    let mut decision = decision.copies(resolve.write.copies());
    if let Some(request) = resolve.write.request_id() {
        decision = decision.request_id(request);
    }
    let sending = &mut decision;
    let result = traced(context, move |trace| async move {
        if let Some(trace) = trace {
            sending.traceparent(trace);
        }
        sending.send_detailed().await
    });
    let result = result.await;
    let what = format!("resolving {id}");
    match result {
        Ok(detailed) => {
            if let Outcome::Failed {
                why: FailedOp::TooLarge,
                ..
            } = detailed.written.outcome
            {
                let mut error = CommandError::usage(
                    "the decision does not fit into one record",
                    keep_instead(id),
                );
                error.add_namespace_to_advice(context.namespace_name());
                note!("{error}");
            }
            print_results(context.output, &detailed, &ops)
        }
        Err(error) => {
            let mut failed = failed(context.output, &what, &error);
            let reason = error.failure().map(|it| it.reason);
            if decision.used_second_request() && error.request_id().is_some() {
                failed.todo = format!(
                    "run `understudy conflicts show {id}`, and decide again if the conflict is still open"
                );
            } else if reason == Some(Reason::TooLarge) {
                failed.todo = keep_instead(id);
            } else if reason == Some(Reason::CrossShard) && resolve.choice.take {
                (failed.why, failed.todo) = (SEPARATED.into(), SEPARATED_ADVICE.into());
            }
            Err(failed)
        }
    }
}

pub fn nothing_to_take(conflict: &Conflict) -> CommandError {
    match conflict.decided() {
        Some(first) => CommandError::usage(
            format!(
                "what was cut off is a decision of {first}; taking it could apply that write twice"
            ),
            "decide that conflict again if it is open, and this one with --keep or --write-lines",
        ),
        None => CommandError::usage(
            "what was cut off changed nothing, there is nothing to take",
            "decide with --keep",
        ),
    }
}

/// Returns the result of an earlier decision with this request id, if there was one.
async fn earlier_decision(
    context: &Context,
    id: ConflictId,
    request: RequestId,
) -> Result<Option<Written>, CommandError> {
    let namespace = context.namespace();
    let lookup = namespace.outcome(request).shard(id.shard).look_only().await;
    let lookup = lookup.map_err(|error| CommandError::of("asking for the request", &error))?;
    if lookup.unserved_shards.contains(&id.shard) {
        let what = format!("whether {request} ran is unknown");
        let why = format!("no primary of shard {} responded", id.shard);
        return Err(CommandError::new(Exit::Unavailable, what, why, "try again"));
    }
    let logged = lookup.found.into_iter();
    let logged = logged.filter(|trace| trace.place == Where::Log);
    let Some((trace, outcome)) = logged
        .filter_map(|trace| Some((trace.clone(), trace.outcome?)))
        .next()
    else {
        return Ok(None);
    };
    check_resolves(&namespace, id, request, trace.pair).await?;
    if matches!(
        outcome,
        Outcome::Failed {
            why: FailedOp::TooLarge,
            ..
        }
    ) {
        // The decision may have continued in several requests, under other ids.
        return Ok(None);
    }
    let route = namespace.route().await;
    let route = route.map_err(|error| CommandError::of("finding the shard", &error))?;
    let shard = route.shards.get(id.shard as usize);
    Ok(shard.map(|shard| Written {
        outcome,
        pair: trace.pair,
        shard: shard.shard,
        duplicate: true,
        conflict: false,
        copies_durable: 0,
        level: Level::Primary,
        request_id: request,
        primary: NodeId(trace.node),
        declined: None,
    }))
}

/// Fails unless the record at `at` resolved this conflict. If the log no longer has the record, the caller is trusted.
async fn check_resolves(
    namespace: &Namespace,
    id: ConflictId,
    request: RequestId,
    at: LogPosition,
) -> Result<(), CommandError> {
    let mut log = namespace.request_log(id.shard);
    log = log.from_version(at.version.0).limit(1);
    let event = log.next().await;
    let event = event.map_err(|error| CommandError::of("reading the request's record", &error))?;
    let Some(LogEvent::Record(record)) = event else {
        return Ok(());
    };
    let resolves = record
        .resolves
        .as_ref()
        .and_then(|wire| ConflictId::from_wire(id.shard, wire));
    if pair(record.pair) != at || resolves == Some(id) {
        return Ok(());
    }
    let what = format!("{request} did something else, at {at}");
    let why = format!("the conflict {id} is resolved, or there never was one");
    let todo = "use a new request id for each decision";
    Err(CommandError::new(Exit::NotFound, what, why, todo))
}

impl Choice {
    /// Parses the file of `--write-lines`. Returns empty lists for the other choices.
    fn lines(&self) -> Result<(Vec<v1::Op>, Vec<v1::Precondition>), CommandError> {
        let Some(file) = &self.write_lines else {
            return Ok((Vec::new(), Vec::new()));
        };
        let unreadable = |error: std::io::Error| {
            let what = format!("{} cannot be read: {error}", file.display());
            CommandError::usage(what, "")
        };
        let text = match file.as_os_str() == "-" {
            true => std::io::read_to_string(std::io::stdin()).map_err(unreadable)?,
            false => std::fs::read_to_string(file).map_err(unreadable)?,
        };
        let (mut ops, mut conditions) = (Vec::new(), Vec::new());
        for (number, line) in text.as_bytes().lines().enumerate() {
            let line = line.map_err(unreadable)?;
            if line.trim().is_empty() {
                continue;
            }
            let invalid = |why| CommandError::usage(format!("line {}: {why}", number + 1), "");
            match parse(&line).map_err(invalid)? {
                Line::Op(op) => ops.push(op),
                Line::Condition(condition) => conditions.push(condition),
                Line::Object(all) => ops.extend(all),
            }
        }
        if ops.is_empty() {
            let what = format!("{} has no operation", file.display());
            return Err(CommandError::usage(
                what,
                "to write nothing, decide with --keep",
            ));
        }
        Ok((ops, conditions))
    }
}
