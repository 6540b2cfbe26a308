//! `understudy add`: adds to a counter, optionally only if the counter is within bounds.

use super::bytes::Encoding;
use super::client::ClientFlags;
use super::consent::ConsentFlags;
use super::exit::CommandResult;
use super::write::{ConditionFlags, WriteFlags, describe, parse_ttl, send_all};
use std::time::Duration;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The object's key
    key: String,
    /// The number to add, which may be negative
    #[arg(allow_negative_numbers = true)]
    delta: i64,
    /// Add to this component, instead of the plain value
    #[arg(long, short = 'c', value_name = "NAME")]
    component: Option<String>,
    /// Delete the object this many milliseconds from now, unless it already has a time to live
    #[arg(long, value_name = "NUMBER", value_parser = parse_ttl)]
    ttl_ms: Option<Duration>,
    /// Do not return the new value, so that the addition need not wait for transactions that add in the same way
    #[arg(long)]
    no_result: bool,
    /// The encoding of the key on the command line
    #[arg(long, value_enum, default_value_t)]
    encoding: Encoding,
    #[command(flatten)]
    condition: ConditionFlags,
    #[command(flatten)]
    bounds: BoundFlags,
    #[command(flatten)]
    write: WriteFlags,
    #[command(flatten)]
    consent: ConsentFlags,
    #[command(flatten)]
    client: ClientFlags,
}

/// The conditions on the counter.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Condition")]
struct BoundFlags {
    /// Only if the counter is at least this number before the addition
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    if_at_least: Option<i64>,
    /// Only if the counter is at most this number before the addition
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    if_at_most: Option<i64>,
}

pub async fn run(args: Args) -> CommandResult {
    let key = args.encoding.decode("the key", &args.key)?;
    let context = args.client.connect().await?;
    let name = args.component.unwrap_or_default();
    let namespace = context.namespace();
    let write = match args.no_result {
        true => namespace.add_component_no_result(key.clone(), name.clone(), args.delta),
        false => namespace.add(key.clone(), name.clone(), args.delta),
    };
    let mut write = args.condition.apply(write, &key);
    if let Some(ttl) = args.ttl_ms {
        write = write.ttl_if_unset(ttl);
    }
    if let Some(bound) = args.bounds.if_at_least {
        write = write.if_component_at_least(key.clone(), name.clone(), bound);
    }
    if let Some(bound) = args.bounds.if_at_most {
        write = write.if_component_at_most(key.clone(), name, bound);
    }
    let write = args.consent.apply(write);
    send_all(
        &context,
        write,
        &args.write,
        &describe("increment", &key),
        &[],
    )
    .await
}
