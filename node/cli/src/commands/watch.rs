//! `understudy watch`: prints the changes of keys as they happen, one per line, also across failovers. A gap is always
//! reported.

use super::bytes::Encoding;
use super::client::ClientFlags;
use super::exit::{CommandError, CommandResult, Exit};
use super::output::{Output, StdoutWatcher};
use super::show::{changes_text, parts_suffix};
use std::str::FromStr;
use understudy_client::{Change, DetailedEvent, Event, LogPosition};
use understudy_wire::json::event_json;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Only keys that begin with this prefix
    #[arg(default_value = "")]
    prefix: String,
    /// Begin after this record of a shard. Other shards begin with the next change
    #[arg(long, value_name = "SHARD=EPOCH.VERSION")]
    after: Vec<StartPosition>,
    /// Exit after this many changes
    #[arg(long, short = 'l', value_name = "NUMBER")]
    limit: Option<u64>,
    /// Also print log positions of shards in which nothing changes
    #[arg(long)]
    progress: bool,
    /// The encoding of the prefix
    #[arg(long, value_enum, default_value_t)]
    encoding: Encoding,
    #[command(flatten)]
    client: ClientFlags,
}

#[derive(Clone, Copy, Debug)]
struct StartPosition {
    shard: u32,
    position: LogPosition,
}

impl FromStr for StartPosition {
    type Err = String;

    fn from_str(text: &str) -> Result<StartPosition, String> {
        let invalid = || format!("'{text}': write SHARD=EPOCH.VERSION");
        let (shard, position) = text.split_once('=').ok_or_else(invalid)?;
        Ok(StartPosition {
            shard: shard.parse().map_err(|_| invalid())?,
            position: position.parse().map_err(|_| invalid())?,
        })
    }
}

pub async fn run(args: Args) -> CommandResult {
    let prefix = args.encoding.decode("the prefix", &args.prefix)?;
    let context = args.client.connect().await?;
    let mut watch = context.namespace().watch(prefix);
    for after in &args.after {
        watch = watch.after(after.shard, after.position);
    }
    let mut reader = StdoutWatcher::new();
    let mut remaining = args.limit.unwrap_or(u64::MAX);
    while remaining > 0 {
        let detailed = tokio::select! {
            event = watch.next_detailed() => event.map_err(|error| CommandError::of("the watch", &error))?,
            () = reader.closed() => break,
        };
        remaining -= u64::from(matches!(detailed.event, Event::Change(_)));
        print_event(context.output, &detailed, args.progress)?;
    }
    Ok(Exit::Done)
}

fn print_event(
    output: Output,
    detailed: &DetailedEvent,
    progress: bool,
) -> Result<(), CommandError> {
    let (event, across_shards) = (&detailed.event, detailed.across_shards);
    let line = || match event {
        Event::Change(change) => change_line(change, detailed),
        Event::Gap { shard, first } => {
            let first = first.map_or_else(String::new, |first| format!(" up to {first}"));
            format!("gap  shard {shard}: read its keys again, changes{first} may be missing here")
        }
        Event::Progress(positions) => {
            let formatted = positions
                .iter()
                .map(|(shard, position)| format!("{shard}={position}"));
            format!("progress  {}", formatted.collect::<Vec<_>>().join(" "))
        }
    };
    match event {
        Event::Progress(_) if !progress => Ok(()),
        event => Ok(output.line(&event_json(event, across_shards, detailed.parts), line)?),
    }
}

fn change_line(change: &Change, detailed: &DetailedEvent) -> String {
    let changes = changes_text(&change.changes);
    let mark = match change.request_id {
        Some(id) if detailed.across_shards => {
            format!("across_shards {id}{}  ", parts_suffix(detailed.parts))
        }
        _ if change.expired() => "expired  ".to_string(),
        _ => String::new(),
    };
    format!("{}={}  {mark}{changes}", change.shard, change.pair)
}
