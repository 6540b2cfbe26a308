//! `understudy subscribers`: who is subscribed to a namespace, and who has what.

use super::bytes::{to_json, to_text};
use super::client::{ClientFlags, Context};
use super::consent::tell_open;
use super::exit::{CommandError, CommandResult, Exit};
use super::listing::Listing;
use super::output::{Rows, note};
use super::show::{or_dash, position_json};
use clap::Subcommand;
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use understudy_client::object::{pair, uses_all};
use understudy_client::v1::ListSubscribersResponse;
use understudy_client::v1::list_subscribers_response::Subscriber;
use understudy_client::{LogPosition, SubscriberId};
use understudy_ports::json::open_json;

/// List the subscribers of a distribution, and which version each uses.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// List the subscribers with the version that each uses, and why that is not the newest
    List {
        /// List at most this many (20,000 at the most)
        #[arg(long, short = 'l', value_name = "NUMBER", default_value_t = 1_000)]
        limit: u32,
        #[command(flatten)]
        client: ClientFlags,
    },
    /// Wait until all subscribers use a version, or a later one
    Wait {
        /// The log position of a write, EPOCH.VERSION
        pair: LogPosition,
        #[command(flatten)]
        client: ClientFlags,
    },
    /// Forget a subscriber that is gone, so that no update waits for its consent
    Remove {
        /// Its id, as `list` shows it
        #[arg(value_name = "SUBSCRIBER")]
        id: SubscriberId,
        #[command(flatten)]
        client: ClientFlags,
    },
}

/// How often it is looked whether all have it.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// Those that are named when not all have it in time.
const NAMED_MAX: usize = 10;
const ALL: u32 = 20_000;

pub async fn run(args: Args) -> CommandResult {
    match args.verb {
        Verb::List { limit, client } => list(&client.connect().await?, limit).await,
        Verb::Wait { pair, client } => {
            let limit = Duration::from_millis(client.settings()?.deadline_ms);
            wait(&client.connect().await?, pair, limit).await
        }
        Verb::Remove { id, client } => remove(&client.connect().await?, id).await,
    }
}

async fn ask(context: &Context, limit: u32) -> Result<ListSubscribersResponse, CommandError> {
    let listed = context.namespace().subscribers().limit(limit).await;
    listed.map_err(|error| CommandError::of("listing the subscribers", &error))
}

async fn list(context: &Context, limit: u32) -> CommandResult {
    let found = ask(context, limit).await?;
    let newest = pair(found.newest);
    let heading = ["NAME", "ID", "NODE", "USES", "IN STEP", "REFUSED"];
    let mut listing = Listing::new(context.output, "subscribers", &heading);
    for subscriber in &found.subscribers {
        let row = || {
            let in_step = match (is_connected(subscriber), uses_all(subscriber, newest)) {
                (false, _) => "away, and still asked".to_string(),
                (true, true) => "yes".to_string(),
                (true, false) => format!("no, sent {}", pair(subscriber.sent)),
            };
            let node = subscriber.node.to_string();
            [
                to_text(subscriber.name.as_bytes()),
                id(subscriber),
                or_dash(if is_connected(subscriber) {
                    node
                } else {
                    String::new()
                }),
                pair(subscriber.shows).to_string(),
                in_step,
                or_dash(to_text(subscriber.rejected.as_bytes())),
            ]
        };
        listing.push(|| subscriber_json(subscriber), row)?;
    }
    listing.finish(&json!({
        "total": found.total,
        "newest": position_json(newest),
        "unreachable_nodes": found.unreachable_nodes,
        "open": found.open.iter().map(open_json).collect::<Vec<_>>(),
        "primary_answered": found.primary_answered,
    }))?;
    if found.total as usize > found.subscribers.len() {
        let shown = found.subscribers.len();
        note!("{shown} of {} are shown; raise --limit", found.total);
    }
    for node in &found.unreachable_nodes {
        note!("node {node} did not answer, so its subscribers are unknown");
    }
    found.open.iter().for_each(tell_open);
    Ok(Exit::Done)
}

/// Else only the primary knows it, and an update waits for its consent.
fn is_connected(subscriber: &Subscriber) -> bool {
    subscriber.node != 0
}

/// Who is there would come back at once: only one that is gone can be removed.
async fn remove(context: &Context, id: SubscriberId) -> CommandResult {
    let found = ask(context, ALL).await?;
    let is_meant = |each: &&Subscriber| SubscriberId::from_slice(&each.subscriber_id) == Some(id);
    let Some(subscriber) = found.subscribers.iter().find(is_meant) else {
        if !found.primary_answered {
            let (what, todo) = ("the primary did not answer", "try again");
            return Err(CommandError::new(Exit::Unavailable, what, "", todo));
        }
        let what = format!("there is no subscriber {id}");
        let todo = "`understudy subscribers list` has them";
        return Err(CommandError::new(Exit::NotFound, what, "", todo));
    };
    let name = to_text(subscriber.name.as_bytes());
    if is_connected(subscriber) {
        let what = format!("{name} is subscribed at node {}", subscriber.node);
        let todo = "end its process: then nothing waits for it any more";
        return Err(CommandError::new(Exit::Failed, what, "", todo));
    }
    let removed = context.namespace().remove_subscriber(id).await;
    removed.map_err(|error| CommandError::of(format!("removing {name}"), &error))?;
    let document = json!({ "subscriber_id": id.to_string(), "name": subscriber.name });
    context
        .output
        .print_done(&document, || Rows::facts([("removed", name)]));
    Ok(Exit::Done)
}

async fn wait(context: &Context, wanted: LogPosition, limit: Duration) -> CommandResult {
    let all = until_used(context, Some(wanted), limit).await?;
    let document = json!({ "pair": position_json(wanted), "subscribers": all });
    context.output.print(&document, || {
        Rows::facts([("in use by all", all.to_string())])
    })?;
    Ok(Exit::Done)
}

/// Waits until all who are subscribed use that record, or one after it, and gives their number. `None`: the newest one that there is.
/// The error names those who do not.
pub async fn until_used(
    context: &Context,
    wanted: Option<LogPosition>,
    limit: Duration,
) -> Result<usize, CommandError> {
    let until = Instant::now() + limit;
    let mut wanted = wanted;
    loop {
        let found = ask(context, ALL).await?;
        let wanted = *wanted.get_or_insert(pair(found.newest));
        let connected = || found.subscribers.iter().filter(|each| is_connected(each));
        let lacking: Vec<&Subscriber> =
            connected().filter(|each| !uses_all(each, wanted)).collect();
        let whole = found.total as usize <= found.subscribers.len();
        if whole && lacking.is_empty() && found.unreachable_nodes.is_empty() {
            return Ok(connected().count());
        }
        if Instant::now() >= until {
            return Err(not_all(wanted, &lacking, &found));
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

fn not_all(
    wanted: LogPosition,
    lacking: &[&Subscriber],
    found: &ListSubscribersResponse,
) -> CommandError {
    let named = lacking.iter().take(NAMED_MAX).map(|subscriber| {
        let name = to_text(subscriber.name.as_bytes());
        match subscriber.rejected.as_str() {
            "" => format!("{name} uses {}", pair(subscriber.shows)),
            why => format!("{name} refuses it: {}", to_text(why.as_bytes())),
        }
    });
    let unknown = found.unreachable_nodes.iter();
    let unknown = unknown.map(|node| format!("node {node} could not be asked"));
    let rest = (found.total as usize).saturating_sub(found.subscribers.len());
    let rest = (rest > 0).then(|| format!("{rest} more are too many to look at"));
    let why = named.chain(unknown).chain(rest);
    let why = why.collect::<Vec<_>>().join("; ");
    let what = format!("{} of {} do not use {wanted}", lacking.len(), found.total);
    let todo = "look at `understudy subscribers list`, and wait again";
    CommandError::new(Exit::Failed, what, why, todo)
}

fn id(subscriber: &Subscriber) -> String {
    let id = SubscriberId::from_slice(&subscriber.subscriber_id);
    id.map_or("-".to_string(), |id| id.to_string())
}

fn subscriber_json(subscriber: &Subscriber) -> Value {
    json!({
        "subscriber_id": id(subscriber),
        "name": subscriber.name,
        "node": is_connected(subscriber).then_some(subscriber.node),
        "scope": subscriber.scope.iter().map(|prefix| to_json(prefix)).collect::<Vec<_>>(),
        "sent": position_json(pair(subscriber.sent)),
        "through": position_json(pair(subscriber.through)),
        "has": position_json(pair(subscriber.has)),
        "uses": position_json(pair(subscriber.shows)),
        "refused": (!subscriber.rejected.is_empty()).then_some(&subscriber.rejected),
        "silent_ms": subscriber.silent_ms,
        "asked_since": subscriber.since.map(|since| position_json(pair(Some(since)))),
        "is_relay": subscriber.relay,
        "relay_id": SubscriberId::from_slice(&subscriber.relay_id).map(|id| id.to_string()),
    })
}
