//! `understudy import`: loads objects or operations from JSON or a table. Entries are sent concurrently, but those with
//! the same key in file order.
//!
//! An invalid entry is reported with its line number, and the rest still loads. If the cluster becomes unreachable or
//! an outcome is unknown, no further entries are sent, and the import can be repeated under its identity. The deletion
//! of the namespace also stops the import.
//!
//! An entry passes `entries` (parsing), `lookahead`, `lanes` and `sender`, and its result goes to `tally`.

mod array;
mod cells;
mod counters;
mod entries;
mod expiry;
mod fields;
mod foreign;
mod identity;
mod lanes;
mod large_object;
mod lookahead;
mod numbers;
mod sender;
mod table;
mod tally;
mod window;

use super::client::ClientFlags;
use super::exit::{CommandError, CommandResult};
use super::origin::Origin;
use super::txn::open;
use cells::Quotes;
use entries::{ByteBudget, ReadOptions};
use identity::Identity;
use lanes::{LoadOptions, load};
use lookahead::Lookahead;
use sender::Sender;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tally::Tally;
use tokio::sync::mpsc;
use understudy_client::RequestId;
use window::SendWindow;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The file to load. `-` or nothing reads standard input
    file: Option<PathBuf>,
    /// The column, or the field of JSON objects, that has the keys. In a table `key` by default. With several, as in `customer,order`, their
    /// values are joined by `/`
    #[arg(long, short = 'k', value_name = "COLUMN")]
    key: Option<String>,
    /// Store this column or field as a counter instead of text. Separate several by commas
    #[arg(long, value_name = "COLUMN", value_delimiter = ',')]
    counter: Vec<String>,
    /// What quotes mean in a table. By default the command detects it. If it cannot, which happens only with tabs, the import stops
    #[arg(long, value_name = "MEANING")]
    quotes: Option<Quotes>,
    /// Repeat the import that has printed this id, or use an id from `session new`. No line runs twice under one id
    #[arg(long, value_name = "CLIENT:SEQ")]
    request_id: Option<RequestId>,
    /// The number of lines in flight at once
    #[arg(long, value_name = "NUMBER", default_value_t = 256, value_parser = clap::value_parser!(u16).range(1..=4096))]
    parallel: u16,
    #[command(flatten)]
    client: ClientFlags,
}

/// The maximum number of entries that are read but not yet handed to a lane (a sequential sender task).
const ENTRIES_MAX: usize = 1_024;
/// The maximum total size of the entries that are read, from the oldest unacknowledged one on.
const ENTRIES_BYTES_MAX: u32 = 16 * 1024 * 1024;
// The reader must be able to add an entry to those that are held back.
const _: () = assert!(lookahead::HELD_BYTES_MAX <= ENTRIES_BYTES_MAX as usize / 3);

pub async fn run(args: Args) -> CommandResult {
    if args.request_id.is_some_and(|id| id.client.is_keyed()) {
        return Err(CommandError::usage(
            "the id of an idempotency key names only one request",
            "take a client id from `understudy session new`",
        ));
    }
    let input = open(args.file.as_deref())?;
    let context = args.client.connect().await?;
    // Check the namespace first, so that a missing one is reported once and not for every line.
    let mut origin = Origin::new(&context.client, context.namespace())
        .await
        .map_err(|error| CommandError::of("the import", &error).before_write(args.request_id))?;
    let (identity, ()) = tokio::join!(
        Identity::new(&context.client, context.namespace_name(), args.request_id),
        origin.update_id()
    );
    identity.check_remembered(1)?;
    let options = LoadOptions {
        parallel: usize::from(args.parallel),
        window: identity.window,
    };
    let (parsed, entries) = mpsc::channel(ENTRIES_MAX);
    let entries = Lookahead::new(entries, !is_regular_file(args.file.as_deref()));
    let budget = ByteBudget::new(ENTRIES_BYTES_MAX);
    let read_options = ReadOptions {
        key: args.key,
        quotes: args.quotes,
        counters: args.counter,
    };
    std::thread::spawn(move || entries::read(input, &read_options, &budget, &parsed));
    let sender = Arc::new(Sender {
        origin,
        was_unknown: AtomicBool::new(false),
        identity,
        window: SendWindow::new(context.client.settings().deadline),
    });
    let shared = sender.clone();
    let send = move |job| {
        let sender = shared.clone();
        async move { sender.send(job).await }
    };
    let mut tally = Tally::default();
    load(options, entries, send, &mut tally).await;
    if sender.is_namespace_deleted().await {
        tally.on_deleted();
    }
    Ok(tally.report(context.output, &sender.identity))
}

fn is_regular_file(file: Option<&Path>) -> bool {
    let named = file.filter(|path| path.as_os_str() != "-");
    named.unwrap_or(Path::new("/dev/stdin")).is_file()
}
