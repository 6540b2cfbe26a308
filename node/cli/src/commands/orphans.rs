//! `understudy orphans`: lists the orphans that nodes still hold: writes that a failover left unreplicated. They can
//! include acknowledged writes of a lazy namespace, so they are never discarded silently.

use super::client::ClientFlags;
use super::exit::{CommandError, CommandResult, Exit};
use super::listing::Listing;
use super::output::note;
use super::show::{changes_text, position_json, record_json, request_id};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use understudy_client::object::pair;
use understudy_client::v1::list_orphans_response::Orphan;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// `list`, which you can also leave out
    #[arg(value_parser = ["list"], default_value = "list", hide_default_value = true)]
    verb: String,
    /// List at most this many writes
    #[arg(long, short = 'l', value_name = "NUMBER", default_value_t = 1_000)]
    limit: u32,
    #[command(flatten)]
    client: ClientFlags,
}

pub async fn run(args: Args) -> CommandResult {
    assert_eq!(args.verb, "list");
    let context = args.client.connect().await?;
    // As in a request, 0 means the default.
    let mut remaining = if args.limit == 0 {
        1_000
    } else {
        args.limit as usize
    };
    let mut pages = context.namespace().orphans().limit(args.limit).pages();
    let heading = ["NODE", "SHARD ID", "PAIR", "CUT", "REQUEST ID", "CHANGES"];
    let mut listing = Listing::new(context.output, "orphans", &heading);
    let (mut unreachable, mut more) = (BTreeSet::new(), false);
    while remaining > 0 {
        let page = pages.next_page().await;
        let page = page.map_err(|error| CommandError::of("listing the orphans", &error))?;
        let Some(page) = page else { break };
        more = page.more || page.orphans.len() > remaining;
        for orphan in page.orphans.iter().take(remaining) {
            listing.push(|| orphan_json(orphan), || row(orphan))?;
            remaining -= 1;
        }
        unreachable.extend(page.unreachable_nodes);
    }
    listing.finish(&json!({ "more": more, "unreachable_nodes": unreachable }))?;
    for node in &unreachable {
        note!("node {node} did not answer, so what it has is unknown");
    }
    if more {
        note!("there are more; raise --limit");
    }
    Ok(Exit::Done)
}

fn orphan_json(orphan: &Orphan) -> Value {
    json!({
        "node": orphan.node,
        "cut": position_json(pair(orphan.cut)),
        "record": orphan.record.as_ref().map(record_json),
    })
}

fn row(orphan: &Orphan) -> [String; 6] {
    let record = orphan.record.clone().unwrap_or_default();
    let id = record.request_id.as_ref().and_then(request_id);
    [
        orphan.node.to_string(),
        record.shard.to_string(),
        pair(record.pair).to_string(),
        pair(orphan.cut).to_string(),
        id.map_or("-".to_string(), |id| id.to_string()),
        changes_text(&record.changes),
    ]
}
