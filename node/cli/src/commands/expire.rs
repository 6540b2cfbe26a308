//! `understudy expire`: sets, renews or removes an object's time to live.

use super::bytes::{Encoding, to_text};
use super::client::ClientFlags;
use super::exit::{CommandResult, Exit};
use super::output::note;
use super::write::{
    ConditionFlags, WriteFlags, describe, failed, parse_ttl, print_outcome, send_traced,
};
use std::time::Duration;
use understudy_client::OpResult;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The object's key
    key: String,
    /// Delete the object this many milliseconds from now
    #[arg(long, value_name = "NUMBER", value_parser = parse_ttl, required_unless_present = "never")]
    ttl_ms: Option<Duration>,
    /// Remove the time to live, so that the object stays
    #[arg(long, conflicts_with = "ttl_ms")]
    never: bool,
    /// Keep the object's time to live if it already has one
    #[arg(long, conflicts_with = "never")]
    if_unset: bool,
    /// The encoding of the key on the command line
    #[arg(long, value_enum, default_value_t)]
    encoding: Encoding,
    #[command(flatten)]
    condition: ConditionFlags,
    #[command(flatten)]
    write: WriteFlags,
    #[command(flatten)]
    client: ClientFlags,
}

pub async fn run(args: Args) -> CommandResult {
    let key = args.encoding.decode("the key", &args.key)?;
    let context = args.client.connect().await?;
    let write = context.namespace().transaction();
    let write = match (args.ttl_ms.filter(|_| !args.never), args.if_unset) {
        (Some(ttl), false) => write.expire(key.clone(), ttl),
        (Some(ttl), true) => write.expire_if_unset(key.clone(), ttl),
        (None, _) => write.persist(key.clone()),
    };
    let write = args.condition.apply(write, &key);
    let written = send_traced(&context, write, &args.write).await;
    let what = describe("change to the time to live", &key);
    let detailed = written.map_err(|error| failed(context.output, &what, &error))?;
    let exit = print_outcome(context.output, &detailed)?;
    if detailed.written.results() == [OpResult::Existed(false)] {
        note!("'{}' is absent", to_text(&key));
        return Ok(Exit::NotFound);
    }
    Ok(exit)
}
