//! `understudy session`: manages client ids for `--request-id`. A client generates its id itself, with a timestamp from
//! the cluster's clock. The first request registers the id.

use super::client::{ClientFlags, Context};
use super::exit::{CommandError, CommandResult, Exit};
use super::output::{Rows, note};
use super::show::yes_no;
use clap::Subcommand;
use serde_json::json;
use std::time::Duration;
use understudy_client::ClientId;

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Create a client id, and print it
    #[command(after_long_help = include_str!("help/session-new.txt"))]
    New {
        #[command(flatten)]
        client: ClientFlags,
    },
    /// List the client ids that the cluster knows
    List {
        /// List at most this many (10,000 at the most)
        #[arg(long, short = 'l', value_name = "NUMBER", default_value_t = 1_000)]
        limit: u32,
        /// Query any manager. Its response may be out of date
        #[arg(long)]
        stale: bool,
        #[command(flatten)]
        client: ClientFlags,
    },
    /// Close a client id permanently, so that no further request runs with it
    Close {
        /// The client id
        client_id: ClientId,
        #[command(flatten)]
        client: ClientFlags,
    },
}

pub async fn run(args: Args) -> CommandResult {
    match args.verb {
        Verb::New { client } => new(&client.connect().await?).await,
        Verb::List {
            limit,
            stale,
            client,
        } => list(&client.connect().await?, limit, stale).await,
        Verb::Close { client_id, client } => close(&client.connect().await?, client_id).await,
    }
}

/// The timeout for fetching the cluster's time.
const CLOCK_TIMEOUT: Duration = Duration::from_secs(2);

async fn new(context: &Context) -> CommandResult {
    let (session, dated) = context.client.new_session_dated(CLOCK_TIMEOUT).await;
    if !dated {
        note!(
            "no manager answered: the id is dated by this machine's clock instead of the cluster's"
        );
    }
    let id = session.client_id().to_string();
    context.output.print(&json!({ "client_id": id }), || {
        let mut rows = Rows::new([]);
        rows.row([id.clone()]);
        rows
    })?;
    Ok(Exit::Done)
}

async fn list(context: &Context, limit: u32, stale: bool) -> CommandResult {
    let sessions = context.cluster(stale).sessions(limit).await;
    let sessions = sessions.map_err(|error| CommandError::of("listing the sessions", &error))?;
    let id =
        |bytes: &[u8]| ClientId::from_slice(bytes).map_or("-".to_string(), |id| id.to_string());
    let each = sessions.sessions.iter().map(|session| {
        json!({
            "client_id": id(&session.client_id),
            "closed": session.closed,
            "last_active_ms": session.last_active_ms,
        })
    });
    let document = json!({
        "sessions": each.collect::<Vec<_>>(),
        "total": sessions.total,
        "table_time_ms": sessions.table_time_ms,
        "registration_floor_ms": sessions.registration_floor_ms,
    });
    context.output.print(&document, || {
        let mut rows = Rows::new(["CLIENT ID", "CLOSED", "LAST ACTIVE"]);
        for session in &sessions.sessions {
            let ago = sessions
                .table_time_ms
                .saturating_sub(session.last_active_ms)
                / 1_000;
            rows.row([
                id(&session.client_id),
                yes_no(session.closed),
                format!("{ago} s ago"),
            ]);
        }
        rows
    })?;
    if sessions.total > sessions.sessions.len() as u64 {
        note!(
            "{} of {} are shown; raise --limit",
            sessions.sessions.len(),
            sessions.total
        );
    }
    Ok(Exit::Done)
}

async fn close(context: &Context, id: ClientId) -> CommandResult {
    let closed = context.client.cluster().close_session(id).await;
    let closed =
        closed.map_err(|error| CommandError::of(format!("closing session {id}"), &error))?;
    let document = json!({ "client_id": id.to_string(), "closed": true });
    context.print_change(document, "closed", id, closed.revision)
}
