//! `understudy naming`: service discovery. Applications bind names to endpoints, and others look them up.

use super::client::{ClientFlags, Context};
use super::exit::{CommandError, CommandResult, Exit};
use super::listing::Listing;
use super::output::{Output, Rows, StdoutWatcher};
use clap::Subcommand;
use serde_json::{Value, json};
use std::time::Duration;
use understudy_client::v1::{Binding, naming_event::Kind};
use understudy_client::{BindWhen, Error, NamingEvent};

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// List service names and their endpoints
    List {
        /// Only this name and those below it
        #[arg(default_value = "")]
        prefix: String,
        #[command(flatten)]
        client: ClientFlags,
    },
    /// Show the endpoints of a service name
    Lookup {
        /// The service name
        name: String,
        #[command(flatten)]
        client: ClientFlags,
    },
    /// Stream changes to service names
    Watch(WatchArgs),
    /// Bind a name to endpoints, or renew the binding
    Bind(BindArgs),
    /// Remove a service name
    Unbind {
        /// The service name
        name: String,
        #[command(flatten)]
        client: ClientFlags,
    },
}

#[derive(Debug, clap::Args)]
struct WatchArgs {
    /// Only this name and those below it
    #[arg(default_value = "")]
    prefix: String,
    /// Also print changes of shards, cluster members and namespaces
    #[arg(long)]
    all: bool,
    /// Begin with the changes after this revision
    #[arg(long, value_name = "REVISION")]
    after: Option<u64>,
    /// Exit after this many changes
    #[arg(long, short = 'l', value_name = "NUMBER")]
    limit: Option<u64>,
    #[command(flatten)]
    client: ClientFlags,
}

#[derive(Debug, clap::Args)]
struct BindArgs {
    /// The service name, whose parts are separated by `/`
    name: String,
    /// Up to 64 endpoints, in any format
    #[arg(required = true, id = "bound-endpoints", value_name = "ENDPOINT")]
    endpoints: Vec<String>,
    /// Let the binding expire unless it is renewed within this many milliseconds. 0: never
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    lease_ms: u64,
    /// Only if nothing is bound to that name
    #[arg(long, conflicts_with = "if_revision")]
    if_absent: bool,
    /// Only if the binding has this revision
    #[arg(long, value_name = "REVISION")]
    if_revision: Option<u64>,
    #[command(flatten)]
    client: ClientFlags,
}

pub async fn run(args: Args) -> CommandResult {
    match args.verb {
        Verb::List { prefix, client } => list(&client.connect().await?, trim_prefix(&prefix)).await,
        Verb::Lookup { name, client } => lookup(&client.connect().await?, &name).await,
        Verb::Watch(args) => watch(args).await,
        Verb::Bind(args) => bind(args).await,
        Verb::Unbind { name, client } => unbind(&client.connect().await?, &name).await,
    }
}

/// Normalises a prefix, so that `svc/` and `svc` mean the same.
fn trim_prefix(prefix: &str) -> &str {
    prefix.trim_end_matches('/')
}

fn binding_json(binding: &Binding) -> Value {
    json!({
        "name": binding.name,
        "endpoints": binding.endpoints,
        "lease_ms": binding.lease_ms,
        "revision": binding.revision,
    })
}

const HEADING: [&str; 4] = ["NAME", "ENDPOINTS", "LEASE", "REVISION"];

fn row(binding: &Binding) -> [String; 4] {
    let lease = match binding.lease_ms {
        0 => "-".to_string(),
        lease => format!("{lease} ms"),
    };
    let revision = binding.revision.to_string();
    [
        binding.name.clone(),
        binding.endpoints.join(" "),
        lease,
        revision,
    ]
}

async fn list(context: &Context, prefix: &str) -> CommandResult {
    let naming = context.client.naming();
    let mut listing = Listing::new(context.output, "bindings", &HEADING);
    // A watch after the first page's revision reports every change that the list may have missed.
    let (mut after, mut revision) = (Some(String::new()), None);
    while let Some(name) = after {
        let page = naming.page(prefix, name).await;
        let page = page.map_err(|error| CommandError::of("listing the bindings", &error))?;
        revision.get_or_insert(page.revision);
        for binding in &page.bindings {
            listing.push(|| binding_json(binding), || row(binding))?;
        }
        let last = page.bindings.last().filter(|_| page.more);
        after = last.map(|binding| binding.name.clone());
    }
    listing.finish(&json!({ "revision": revision }))?;
    Ok(Exit::Done)
}

async fn lookup(context: &Context, name: &str) -> CommandResult {
    let found = context.client.naming().lookup(name).await;
    let found = found.map_err(|error| CommandError::of(format!("looking up '{name}'"), &error))?;
    let Some(binding) = found.binding else {
        return Err(CommandError::new(
            Exit::NotFound,
            format!("nothing is bound to '{name}'"),
            "",
            "",
        ));
    };
    context.output.print(&binding_json(&binding), || {
        let mut rows = Rows::new(HEADING);
        rows.row(row(&binding));
        rows
    })?;
    Ok(Exit::Done)
}

async fn bind(args: BindArgs) -> CommandResult {
    let when = match (args.if_absent, args.if_revision) {
        (true, _) => BindWhen::Absent,
        (false, Some(revision)) => BindWhen::Revision(revision),
        (false, None) => BindWhen::Always,
    };
    let lease = (args.lease_ms > 0).then(|| Duration::from_millis(args.lease_ms));
    let context = args.client.connect().await?;
    let (naming, name) = (context.client.naming(), &args.name);
    let bound = naming.bind(name, args.endpoints, lease, when).await;
    let revision = bound.map_err(|error| bind_error(format!("binding '{name}'"), &error, when))?;
    let document = json!({ "name": name });
    context.print_change(document, "bound", name, revision)
}

/// Converts the error of a bind. If a conditional bind is refused, its condition was not met.
fn bind_error(what: String, error: &Error, when: BindWhen) -> CommandError {
    let mut command_error = CommandError::of(what, error);
    if when != BindWhen::Always && command_error.exit == Exit::Failed {
        command_error.exit = Exit::ConditionNotMet;
    }
    command_error
}

async fn unbind(context: &Context, name: &str) -> CommandResult {
    let revision = context.client.naming().unbind(name).await;
    let revision =
        revision.map_err(|error| CommandError::of(format!("unbinding '{name}'"), &error))?;
    let document = json!({ "name": name });
    context.print_change(document, "unbound", name, revision)
}

async fn watch(args: WatchArgs) -> CommandResult {
    let context = args.client.connect().await?;
    let prefix = trim_prefix(&args.prefix);
    let mut watch = context.client.naming().watch().prefix(prefix);
    if args.all {
        watch = watch.all_tables();
    }
    if let Some(revision) = args.after {
        watch = watch.after(revision);
    }
    let mut reader = StdoutWatcher::new();
    for _ in 0..args.limit.unwrap_or(u64::MAX) {
        let event = tokio::select! {
            event = watch.next() => event.map_err(|error| CommandError::of("the watch", &error))?,
            () = reader.closed() => break,
        };
        print_event(context.output, &event)?;
    }
    Ok(Exit::Done)
}

fn print_event(output: Output, event: &NamingEvent) -> Result<(), CommandError> {
    let (revision, event) = match event {
        NamingEvent::Change { revision, event } => (*revision, event),
        NamingEvent::Gap { first } => {
            let document = json!({ "event": "gap", "first": first });
            return Ok(output.line(&document, || {
                "gap  list again, changes may be missing here".to_string()
            })?);
        }
    };
    let (document, text) = match event {
        Kind::Bound(binding) => (
            json!({ "event": "bound", "binding": binding_json(binding) }),
            format!("bound  {}  {}", binding.name, binding.endpoints.join(" ")),
        ),
        Kind::Unbound(name) => (
            json!({ "event": "unbound", "name": name }),
            format!("unbound  {name}"),
        ),
        Kind::Shard(shard) => (
            json!({
                "event": "shard", "shard_id": shard.shard, "namespace": shard.namespace, "index": shard.index,
                "epoch": shard.epoch, "primary": shard.primary, "secondaries": shard.secondaries,
                "joining": shard.joining,
            }),
            format!(
                "shard  {}/{}  epoch {}  primary {}  secondaries {:?}",
                shard.namespace, shard.index, shard.epoch, shard.primary, shard.secondaries
            ),
        ),
        Kind::Member(member) => (
            json!({ "event": "member", "node": member.node, "name": member.name, "state": member.state }),
            format!("member  {}  {}  {}", member.node, member.name, member.state),
        ),
        Kind::Namespace(name) => (
            json!({ "event": "namespace", "name": name }),
            format!("namespace  {name}"),
        ),
    };
    let mut document = document;
    document["revision"] = json!(revision);
    Ok(output.line(&document, || format!("{revision}  {text}"))?)
}
