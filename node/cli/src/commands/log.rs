//! `understudy log`: prints a shard's deduplicated request log, one record per line: each request once, with its
//! outcome.

use super::bytes::Encoding;
use super::client::{ClientFlags, Context};
use super::exit::{CommandError, CommandResult, Exit};
use super::output::StdoutWatcher;
use super::show::{record_json, record_text};
use serde_json::json;
use understudy_client::v1::follow_request::View as LogView;
use understudy_client::{ClientId, Error, Follow, LogEvent, LogPosition};
use understudy_proto::shard_of_key::shard_index;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The shard's index inside the namespace
    #[arg(required_unless_present = "key")]
    shard: Option<u32>,
    /// Read the log of the shard that has this key
    #[arg(long, value_name = "KEY", conflicts_with = "shard")]
    key: Option<String>,
    /// Begin with this version. By default with the oldest record that is kept
    #[arg(long, value_name = "VERSION")]
    from: Option<u64>,
    /// Begin after this record
    #[arg(long, value_name = "EPOCH.VERSION", conflicts_with = "from")]
    after: Option<LogPosition>,
    /// Keep printing records as they arrive
    #[arg(long, short = 'f')]
    follow: bool,
    /// Exit after this many records
    #[arg(long, short = 'l', value_name = "NUMBER")]
    limit: Option<u64>,
    /// Only requests whose operations, conditions or changes involve a key with this prefix
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<String>,
    /// The encoding of the prefix
    #[arg(long, value_enum, default_value_t)]
    encoding: Encoding,
    /// Only this client's requests, and the `expiry` records that drop their stored outcomes
    #[arg(long = "client", value_name = "CLIENT")]
    of_client: Option<ClientId>,
    /// Show only a part of each record
    #[arg(long, value_enum)]
    view: Option<View>,
    #[command(flatten)]
    client: ClientFlags,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum View {
    /// Omit the old and new values
    Requests,
    /// Omit the operations and conditions
    Changes,
}

pub async fn run(args: Args) -> CommandResult {
    let prefix = args.prefix.as_ref();
    let prefix = prefix.map(|text| args.encoding.decode("the prefix", text));
    let prefix = prefix.transpose()?;
    let context = args.client.connect().await?;
    let route = context.namespace().route().await;
    let shards = route.map_err(|error| read_error(&error))?.shard_count();
    let by_key = args
        .key
        .as_ref()
        .map(|key| shard_index(key.as_bytes(), shards));
    let shard = by_key.or(args.shard).unwrap_or_default();
    let mut log = context.namespace().request_log(shard);
    if let Some(version) = args.from {
        log = log.from_version(version);
    }
    if let Some(position) = args.after {
        log = log.after(position);
    }
    if let Some(limit) = args.limit {
        log = log.limit(limit);
    }
    if args.follow {
        log = log.follow();
    }
    if let Some(prefix) = prefix {
        log = log.key_prefix(prefix);
    }
    if let Some(client) = args.of_client {
        log = log.client(client);
    }
    log = match args.view {
        Some(View::Requests) => log.view(LogView::Requests),
        Some(View::Changes) => log.view(LogView::Changes),
        None => log,
    };
    let has_start = args.from.is_some() || args.after.is_some();
    let mut started = false;
    let mut reader = StdoutWatcher::new();
    loop {
        let event = tokio::select! {
            event = log.next() => event.map_err(|error| read_error(&error))?,
            () = reader.closed() => break,
        };
        if matches!(event, Some(LogEvent::Gap { .. })) {
            check_shards(&context, shards).await?;
        }
        match event {
            None => break,
            Some(LogEvent::Progress { .. }) => started = true,
            Some(LogEvent::Record(record)) => {
                started = true;
                context
                    .output
                    .line(&record_json(&record), || record_text(&record))?;
            }
            // Never skip requested records silently: a start position that was compacted is an error.
            Some(LogEvent::Gap { first_version }) if !started && has_start => {
                return Err(CommandError::new(
                    Exit::Failed,
                    "the log does not reach back so far",
                    format!("the first version that is kept is {first_version}"),
                    format!("begin there (--from {first_version}), or read the objects again"),
                ));
            }
            Some(LogEvent::Gap { first_version }) => {
                let document = json!({ "kind": "gap", "first_version": first_version });
                let text =
                    || format!("gap  records before version {first_version} are no longer kept");
                context.output.line(&document, text)?;
            }
        }
    }
    Ok(Exit::Done)
}

const AFTER_GROWTH: &str = "run the command again with --key, or for each of the new shards";

/// Converts a read error. If a failover truncated the log before the position, says where to resume.
fn read_error(error: &Error) -> CommandError {
    match Follow::cut_of(error) {
        Some(cut) => CommandError::new(
            Exit::Failed,
            "the log does not have that position any more",
            format!("a failover cut off at least what came after {cut}"),
            format!(
                "discard what you read after your last record up to {cut}, and resume after that record (--after)"
            ),
        ),
        None => {
            let mut failed = CommandError::of("reading the log", error);
            if matches!(error, Error::Compacted(it) if it.metadata.contains_key("shards")) {
                failed.todo = AFTER_GROWTH.to_string();
            }
            failed
        }
    }
}

/// Fails if the namespace has grown, because the shard's index then stands for a part of its former keys.
async fn check_shards(context: &Context, shards: u32) -> Result<(), CommandError> {
    let route = context.namespace().look_up_route().await;
    match route.map_err(|error| read_error(&error))?.shard_count() {
        now if now > shards => Err(CommandError::new(
            Exit::Failed,
            "the log has ended",
            format!("the namespace has grown from {shards} to {now} shards"),
            AFTER_GROWTH,
        )),
        _ => Ok(()),
    }
}
