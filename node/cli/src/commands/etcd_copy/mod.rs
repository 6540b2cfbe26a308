//! `understudy etcd copy`: makes the namespace of etcd's clients equal to an etcd, and keeps it so until it is stopped.
//!
//! `compare` reads both in pages, the source at one revision, and writes what differs. `follow` goes on from there by a watch. Whenever
//! it cannot (the source compacted what it needs, a lease was lost here), and at each start, both are compared again: so nothing has to
//! be remembered between two runs. `leases` keeps leases alive here while the source has them. `target` writes, and makes sure that
//! nobody else's keys are taken for ours. Both ends are asked in etcd's protocol (`servers`); the source is never written to.

mod channel;
mod compare;
mod follow;
mod leases;
mod pages;
mod servers;
mod source;
mod source_tls;
mod target;

use super::client::{ClientFlags, Context, of_client, public_address};
use super::exit::{CommandError, CommandResult, Exit};
use super::output::{Output, note};
use super::signals::StopSignals;
use channel::Channel;
use follow::Followed;
use leases::Leases;
use pages::Span;
use serde_json::{Value, json};
use servers::{Login, Servers, Timeouts};
use source::{Source, SourceFlags};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use target::Target;
use tokio::time::sleep;
use understudy_client::progress::{Congestion, Connector};
use understudy_ports::identity::{self, ServerId};
use understudy_proto::address::Endpoint;

/// The key that marks a copy ends in its prefix, and has to fit.
const PREFIX_BYTES_MAX: usize = 1_000;

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    source: SourceFlags,
    /// Only the keys that begin with this
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// End as soon as the copy is in step
    #[arg(long)]
    once: bool,
    /// Overwrite and delete keys here that no copy of this etcd wrote
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    client: ClientFlags,
}

/// What all parts of a copy share.
struct Copying<'a> {
    source: &'a Source,
    leases: &'a Leases<'a>,
    span: Span,
    output: Output,
    /// It is to end when it has what the source has by now.
    is_ending: AtomicBool,
}

pub async fn run(args: Args) -> CommandResult {
    let prefix = args.prefix.unwrap_or_default();
    if prefix.len() > PREFIX_BYTES_MAX {
        let what = format!("--prefix has {} bytes", prefix.len());
        let todo = format!("take one of at most {PREFIX_BYTES_MAX}");
        return Err(CommandError::usage(what, todo));
    }
    let span = Span::of_prefix(&prefix);
    let context = args.client.connect().await?;
    let from = args
        .source
        .servers(Timeouts::of(context.client.settings()))?;
    let deadline = context.client.settings().deadline;
    let here = nodes(&args.client, &context).await?;
    let source = Source::reach(from, &span, deadline).await?;
    if here.reach(&span, deadline).await?.cluster_id == source.cluster_id {
        let what = "--from names the cluster that is copied to";
        return Err(CommandError::usage(what, "name the etcd's members"));
    }
    let leases = Leases::new(&source.servers, &here);
    let target = Target::claim(&here, &leases, &prefix, source.cluster_id, args.replace).await?;
    let mut stop = StopSignals::new()?;
    let copying = Copying {
        source: &source,
        leases: &leases,
        span,
        output: context.output,
        is_ending: AtomicBool::new(args.once),
    };
    tokio::select! {
        copied = copying.until_in_step(target) => copied,
        error = leases.keep() => Err(error),
        error = copying.until_given_up(&mut stop, deadline) => Err(error),
    }
}

/// The nodes, and behind them the endpoints that were given: through a tunnel only these are reached.
async fn nodes(flags: &ClientFlags, context: &Context) -> Result<Servers, CommandError> {
    let config = flags.settings()?;
    let settings = of_client(&config)?;
    let nodes = context.client.cluster().nodes().await;
    let nodes = nodes.map_err(|error| CommandError::of("listing the nodes", &error))?;
    let there = nodes.nodes.iter().filter(|node| node.state != "removed");
    let there = there.map(|node| public_address(node, &config.site));
    let (timeouts, congestion) = (Timeouts::of(&settings), Congestion::default());
    let expected = ServerId::any_member(context.client.cluster_id());
    let mut channels = Vec::new();
    for address in there.chain(config.endpoints.iter().map(String::as_str)) {
        let address = Endpoint::parse(address).map_or("", |endpoint| endpoint.address);
        let Some(endpoint) = servers::endpoint(address) else {
            continue;
        };
        let (tls, keep_alive) = (settings.tls.clone(), Some(timeouts.keep_alive));
        let connector = Connector::new(tls, timeouts.connect, keep_alive, congestion.clone());
        let monitor = connector.monitor();
        let inner = identity::Channel::new(address, move || connector.channel(&endpoint));
        let channel = Channel {
            inner: inner.expecting(expected),
            monitor,
        };
        channels.push((address.to_string(), channel));
    }
    let login = match settings.token {
        Some(token) => Login::Token(format!("Bearer {}", token.text())),
        None => Login::Nobody,
    };
    Servers::new("Understudy", channels, login, timeouts)
}

impl Copying<'_> {
    async fn until_in_step(&self, mut target: Target<'_>) -> CommandResult {
        loop {
            let followed = match compare::make_equal(self, &mut target).await? {
                Some(revision) => follow::follow(self, &mut target, revision).await?,
                None => Followed::Lost("the source compacted the revision that was being copied"),
            };
            match followed {
                Followed::ToTheEnd(revision) => {
                    self.tell("done", json!({ "revision": revision }), || {
                        format!("done: everything up to revision {revision} is copied")
                    });
                    return Ok(Exit::Done);
                }
                Followed::Lost(why) => self.tell("again", json!({ "why": why }), || {
                    format!("{why}; comparing all keys again")
                }),
            }
            target.check_others().await?;
        }
    }

    /// The first signal lets the copy catch up, so that it says whether all is there. The second one ends it at once.
    async fn until_given_up(&self, stop: &mut StopSignals, deadline: Duration) -> CommandError {
        stop.wait().await;
        self.is_ending.store(true, Ordering::Relaxed);
        note!("stopping as soon as the copy is in step");
        tokio::select! {
            () = stop.wait() => {}
            () = sleep(deadline) => {}
        }
        let why = "it was stopped before it was in step";
        let todo = "run the command again; it writes only what differs";
        CommandError::new(Exit::Failed, "the copy may lack changes", why, todo)
    }

    /// The copy goes on also when nobody reads this.
    fn tell(&self, event: &str, mut facts: Value, text: impl FnOnce() -> String) {
        facts["event"] = event.into();
        let _ = self.output.line(&facts, text);
    }
}
