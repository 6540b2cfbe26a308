//! `understudy scan`: lists the objects of a key range in key order. JSON output has one object per line.

use super::bytes::{Encoding, to_json, to_text};
use super::client::ClientFlags;
use super::exit::{CommandError, CommandResult, Exit};
use super::listing::Table;
use super::origin::CheckedScan;
use super::output::Output;
use super::show::{add_expiry_fields, object_json, object_text, position_and_expiry_text};
use serde_json::json;
use understudy_client::{Namespace, ObjectWithExpiry, ReadLevel, Scan};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Only keys that begin with this prefix
    #[arg(default_value = "")]
    prefix: String,
    /// Only keys from this one on
    #[arg(long, value_name = "KEY")]
    start: Option<String>,
    /// Only keys before this one
    #[arg(long, value_name = "KEY")]
    end: Option<String>,
    /// At most this many objects
    #[arg(long, short = 'l', value_name = "NUMBER")]
    limit: Option<u64>,
    /// List the same range from its highest key downwards
    #[arg(long, short = 'r')]
    reverse: bool,
    /// Only keys, no values
    #[arg(long, short = 'k')]
    keys_only: bool,
    /// Read at any replica, which may be behind, instead of the primaries
    #[arg(long)]
    any: bool,
    /// Only this shard of the namespace
    #[arg(long, value_name = "INDEX")]
    shard: Option<u32>,
    /// The encoding of the keys on the command line
    #[arg(long, value_enum, default_value_t)]
    encoding: Encoding,
    #[command(flatten)]
    client: ClientFlags,
}

pub async fn run(args: Args) -> CommandResult {
    let context = args.client.connect().await?;
    let scan = args.scan(&context.namespace())?;
    let mut scan = CheckedScan::new("the scan", &context, scan);
    let mut left = args.limit.unwrap_or(u64::MAX);
    let mut table = Table::new(match args.keys_only {
        true => &["KEY"],
        false => &["KEY", "VALUE", "PAIR"],
    });
    while left > 0 {
        let Some(page) = scan.next_page().await? else {
            break;
        };
        let limit = usize::try_from(left).unwrap_or(usize::MAX);
        for object in page.objects.iter().take(limit) {
            left -= 1;
            args.print_object(context.output, object, &mut table)?;
        }
    }
    if context.output == Output::Table {
        table.finish()?;
    }
    Ok(Exit::Done)
}

impl Args {
    fn scan(&self, namespace: &Namespace) -> Result<Scan, CommandError> {
        let mut scan = namespace
            .scan()
            .prefix(self.encoding.decode("the prefix", &self.prefix)?);
        if let Some(start) = &self.start {
            scan = scan.start(self.encoding.decode("--start", start)?);
        }
        if let Some(end) = &self.end {
            scan = scan.end(self.encoding.decode("--end", end)?);
        }
        if let Some(limit) = self.limit {
            scan = scan.page_size(u32::try_from(limit.clamp(1, 10_000)).unwrap_or(10_000));
        }
        if self.reverse {
            scan = scan.reverse();
        }
        if self.keys_only {
            scan = scan.keys_only();
        }
        if self.any {
            scan = scan.level(ReadLevel::Any);
        }
        Ok(match self.shard {
            Some(index) => scan.shard(index),
            None => scan,
        })
    }

    fn print_object(
        &self,
        output: Output,
        found: &ObjectWithExpiry,
        table: &mut Table,
    ) -> Result<(), CommandError> {
        let (object, expiry) = (&found.object, found.expiry);
        match (output, self.keys_only) {
            (Output::Json, true) => {
                Ok(output.line(&json!({ "key": to_json(&object.key) }), String::new)?)
            }
            (Output::Json, false) => {
                let mut document = object_json(object);
                add_expiry_fields(&mut document, expiry);
                Ok(output.line(&document, String::new)?)
            }
            (Output::Table, true) => Ok(table.push([to_text(&object.key)])?),
            (Output::Table, false) => Ok(table.push([
                to_text(&object.key),
                object_text(object),
                position_and_expiry_text(object.pair, expiry),
            ])?),
        }
    }
}
