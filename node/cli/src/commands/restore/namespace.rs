//! `understudy restore --only`: restores one namespace into a running cluster.
//!
//! This file checks the backup, begins or resumes the restore at the managers, and reports the result. `transfer.rs` sends
//! the shards that the cluster does not have yet.

mod transfer;

use super::partial::Partial;
use super::tables::Tables;
use super::targets::Placer;
use super::unfinished::with_advice;
use super::{
    Args, POLL_INTERVAL, PRIMARIES_TIMEOUT, RETRY_ADVICE, failed, note_paused, wait_for_level,
    warn_of_reused_revisions,
};
use crate::backup::{RestorePoint, SavedNamespace, ShardSource, time_text};
use crate::commands::backup::rate::{RATE_DEFAULT, parse_rate};
use crate::commands::client::Context;
use crate::commands::exit::{CommandError, CommandResult, Exit};
use crate::commands::output::{Progress, Rows, note};
use serde_json::json;
use std::collections::BTreeSet;
use tokio::time::{Instant, sleep};
use transfer::Transfer;
use understudy_client::proto::failure::Reason;
use understudy_client::v1::namespace_policy::Mode;
use understudy_client::{Class, Cluster, Error, v1};
use understudy_protocol::backup::Relocation;
use understudy_protocol::features::Feature;

#[derive(Debug, Default, PartialEq, clap::Args)]
#[command(next_help_heading = "One namespace")]
pub struct NamespaceFlags {
    /// Restore only this namespace of the backup. The cluster may have other namespaces, and keeps serving them
    #[arg(long, value_name = "NAME")]
    pub only: Option<String>,
    /// The name of the restored namespace, which must not exist yet [default: as in the backup]
    #[arg(long = "as", value_name = "NAME")]
    new_name: Option<String>,
    /// The number of shards: a multiple of the number in the backup [default: as in the backup]
    #[arg(long, value_name = "NUMBER")]
    shards: Option<u32>,
    /// The number of replicas of each shard: 1 to 7 [default: as in the backup]
    #[arg(long, value_name = "NUMBER")]
    copies: Option<u32>,
    /// With mode in_sync: refuse writes while fewer replicas than this are in sync [default: as in the backup, at most --copies]
    #[arg(long, value_name = "NUMBER")]
    min_in_sync: Option<u32>,
    /// The sites that may have replicas. An empty list allows all [default: as in the backup]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    sites: Option<Vec<String>>,
    /// Limit the transfer rate, so that clients are not slowed down. 0: no limit [default: 33554432]
    #[arg(long, value_name = "NUMBER", value_parser = parse_rate)]
    bytes_per_second: Option<u64>,
    /// Raise etcd's revision by this number, so that it is above every revision that clients have seen
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(..=Relocation::SKIPPED_VERSIONS_MAX))]
    bump_revision: Option<u64>,
}

impl NamespaceFlags {
    /// Fails if there are flags for one namespace, but none that names it.
    pub fn check_has_source(&self) -> Result<(), CommandError> {
        if self.only.is_some() || *self == NamespaceFlags::default() {
            return Ok(());
        }
        let what = "the flags for one namespace need --only, or an existing snapshot file";
        Err(CommandError::usage(
            what,
            "add --only NAME, or check the path",
        ))
    }
}

pub async fn run(args: &Args, point: &RestorePoint<'_>, source: &str) -> CommandResult {
    let saved = point.namespace(source)?;
    let sources = point.shards_of(saved)?;
    let mut tables = Tables::read(point)?;
    tables.keep_only(source);
    verify(point, &sources)?;

    let context = args.client.connect().await?;
    let cluster = context.client.cluster();
    let bump = args.one.bump_revision.unwrap_or_default();
    let feature = match bump {
        0 => Feature::NamespaceRestores,
        _ => Feature::EtcdAtScale,
    };
    wait_for_level(&cluster, point.feature_level().max(feature.level().0)).await?;
    let nodes = cluster.nodes().await;
    let nodes = nodes.map_err(|error| failed("the restore", &error))?.nodes;
    let mut options = options(args, point, saved);
    let eligible = eligible_nodes(&nodes, &options.sites)?;
    let mut placer = Placer::new(eligible.len());
    options.nodes = sources
        .iter()
        .map(|it| eligible[placer.place(it.bytes, |_| true)])
        .collect();
    let name = options.name.clone();
    let mut begun = v1::BeginNamespaceRestoreResponse::default();
    for parts in tables.calls() {
        begun = match cluster
            .begin_namespace_restore(options.clone(), parts, Vec::new())
            .await
        {
            Ok(begun) => begun,
            Err(error) => return Err(begin_error(&cluster, &name, &error).await),
        };
    }
    note_start(point, saved, &begun);

    let rate = args.one.bytes_per_second.unwrap_or(RATE_DEFAULT);
    let transfer = Transfer::new(&context.client, point, &begun, rate, bump);
    let stored = match transfer.send(&sources, &nodes).await {
        Ok(stored) => stored,
        Err(error) => return Err(transfer_error(&cluster, &name, error).await),
    };
    transfer
        .finish()
        .await
        .map_err(|error| finish_error(&name, &error))?;

    let mut partial = Partial::from_sources(&sources);
    let behind = stored.iter().filter(|it| it.reaches_ms > 0);
    let behind =
        behind.filter_map(|it| Some((sources.get(it.index as usize)?.saved, it.reaches_ms)));
    partial.add_behind(&behind.collect::<Vec<_>>());
    let objects = stored.iter().map(|it| it.objects).sum();
    let namespace = begun.namespace.clone().unwrap_or_default();
    let missing = wait_until_writable(&cluster, &namespace, eligible.len()).await;
    report(&context, args, point, &begun, objects, missing, &partial);
    note_settings(&namespace, eligible.len());
    if bump == 0 {
        warn_of_reused_revisions(&name);
    }
    Ok(Exit::Done)
}

/// Checks the files that the restore reads. The files of other namespaces may be missing.
fn verify(point: &RestorePoint<'_>, sources: &[ShardSource<'_>]) -> Result<(), CommandError> {
    let mut progress = Progress::new();
    let dirs = std::iter::once(point.base()).chain(point.later_backups());
    let shards = sources.iter().flat_map(|source| source.files.clone());
    for file in dirs.flat_map(|dir| dir.orphan_files()).chain(shards) {
        progress.update(|| format!("checking {}", file.path().display()));
        file.verify()?;
    }
    Ok(())
}

fn options(args: &Args, point: &RestorePoint<'_>, saved: &SavedNamespace) -> v1::NamespaceRestore {
    let flags = &args.one;
    let mut sites = flags.sites.as_ref().unwrap_or(&saved.sites).clone();
    sites.retain(|site| !site.is_empty());
    v1::NamespaceRestore {
        source: saved.name.clone(),
        name: flags.new_name.as_ref().unwrap_or(&saved.name).clone(),
        backup: match flags.bump_revision {
            Some(bump) => format!("{}+{bump}", point.identity()),
            None => point.identity(),
        },
        nodes: Vec::new(),
        shards: flags.shards,
        copies: flags.copies,
        min_in_sync: flags.min_in_sync,
        sites,
        pause_expiry: args.pause_expiry,
        with_grants: args.with_grants,
    }
}

/// Returns the ids of the nodes that may receive shards. Fails if there are none.
fn eligible_nodes(nodes: &[v1::NodeInfo], sites: &[String]) -> Result<Vec<u64>, CommandError> {
    let up = nodes.iter().filter(|node| node.state == "up");
    let allowed = up.filter(|node| sites.is_empty() || sites.contains(&node.site));
    let eligible: Vec<u64> = allowed.map(|node| node.node).collect();
    if !eligible.is_empty() {
        return Ok(eligible);
    }
    let (what, todo) = match sites {
        [] => ("no node is up".to_string(), "start the nodes"),
        _ => (
            format!("no node is up at the sites {}", sites.join(", ")),
            "start nodes there, or name other sites with --sites",
        ),
    };
    Err(CommandError::new(Exit::Unavailable, what, "", todo))
}

fn note_start(
    point: &RestorePoint<'_>,
    saved: &SavedNamespace,
    begun: &v1::BeginNamespaceRestoreResponse,
) {
    for lacking in point.base().manifest.lacks_of(&saved.name) {
        note!("{lacking}");
    }
    if !begun.stored.is_empty() {
        note!(
            "resuming: {} of the backup's {} shards are already stored",
            begun.stored.len(),
            saved.shards
        );
    }
    if begun.grants_left_out > 0 {
        note!(
            "{} grants on the namespace are left out; --with-grants includes them",
            begun.grants_left_out
        );
    }
    let policy = begun.namespace.as_ref().and_then(|it| it.policy.as_ref());
    if saved.shards == 1 && policy.is_some_and(|it| it.shards > 1 && it.mode() == Mode::InSync) {
        note!("with more than one shard, the namespace serves neither subscribers nor etcd's API");
    }
}

/// Prints the result. `missing` is the number of shards without a primary.
fn report(
    context: &Context,
    args: &Args,
    point: &RestorePoint<'_>,
    begun: &v1::BeginNamespaceRestoreResponse,
    objects: u64,
    missing: usize,
    partial: &Partial,
) {
    let namespace = begun.namespace.clone().unwrap_or_default();
    let shards = namespace.policy.map_or(0, |policy| policy.shards);
    let nodes = begun.nodes.iter().collect::<BTreeSet<_>>().len();
    let document = json!({
        "folder": args.dir.display().to_string(),
        "from_cluster_id": point.base().manifest.cluster_id,
        "until": args.until.map(time_text),
        "namespace": namespace.name,
        "namespaces": 1,
        "shards": shards,
        "objects": objects,
        "nodes": nodes,
        "resumed_shards": begun.stored.len(),
        "shards_without_primary": missing,
        "earlier_shards": partial.shards_json(),
        "namespaces_left_out": partial.namespaces,
    });
    context.output.print_done(&document, || {
        Rows::facts([
            ("namespace", namespace.name.clone()),
            ("shards", shards.to_string()),
            ("objects", objects.to_string()),
            ("nodes", nodes.to_string()),
        ])
    });
    if missing > 0 {
        note!("{missing} shards have no primary yet; `understudy cluster status` says why");
    }
}

/// Waits until each shard has a primary and the replicas that a write needs, as far as `nodes` nodes allow. Returns the
/// number of shards that still have no primary at the timeout.
async fn wait_until_writable(
    cluster: &Cluster,
    namespace: &v1::NamespaceInfo,
    nodes: usize,
) -> usize {
    let policy = namespace.policy.clone().unwrap_or_default();
    let replicas = match policy.mode() {
        Mode::InSync => nodes.min(policy.min_in_sync as usize),
        _ => 1,
    };
    let (until, all) = (Instant::now() + PRIMARIES_TIMEOUT, policy.shards as usize);
    loop {
        let listed = cluster.shards(Some(&namespace.name)).await;
        let mut shards = listed.map(|it| it.shards).unwrap_or_default();
        shards.retain(|it| !it.without_primary);
        let short = shards
            .iter()
            .filter(|it| 1 + it.secondaries.len() < replicas)
            .count();
        let missing = all.saturating_sub(shards.len());
        if missing + short == 0 || Instant::now() >= until {
            if short > 0 {
                note!(
                    "{short} shards serve requests only when their copies are complete; `understudy cluster status` shows the progress"
                );
            }
            return missing;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Points out settings that the operator may have to change. `nodes` is the number of nodes that can hold replicas.
fn note_settings(namespace: &v1::NamespaceInfo, nodes: usize) {
    let policy = namespace.policy.clone().unwrap_or_default();
    if policy.copies as usize > nodes {
        note!(
            "the namespace needs {} copies, and {nodes} nodes can hold one; `understudy cluster status` says what to do",
            policy.copies
        );
    }
    if policy.expiry_paused() {
        note_paused(&namespace.name);
    }
}

async fn begin_error(cluster: &Cluster, name: &str, error: &Error) -> CommandError {
    let mut failure = CommandError::of("the restore", error);
    if error
        .failure()
        .is_some_and(|it| it.reason == Reason::AlreadyExists)
    {
        // The tables do not record which restore has created a namespace.
        failure.todo = "a restored namespace appears only when it is complete. So if an interrupted run of this command began \
            while the name was free, and no other command has taken the name, that run has finished, and nothing remains to be done. \
            Otherwise choose another name with --as, or delete the namespace first"
            .to_string();
    }
    match error.class() == Class::Refused && is_pending(cluster, name).await {
        true => with_advice(name, failure),
        false => failure,
    }
}

/// Advises to delete the name only while it belongs to a restore. Another command may have finished the namespace.
async fn transfer_error(cluster: &Cluster, name: &str, error: CommandError) -> CommandError {
    if is_pending(cluster, name).await {
        return with_advice(name, error);
    }
    let todo = RETRY_ADVICE.to_string();
    CommandError { todo, ..error }
}

/// Returns false also if the managers do not respond.
async fn is_pending(cluster: &Cluster, name: &str) -> bool {
    let listed = cluster.namespaces().await;
    listed.is_ok_and(|listed| listed.restoring.iter().any(|it| it.name == name))
}

fn finish_error(name: &str, error: &Error) -> CommandError {
    if error.class() == Class::Refused {
        return with_advice(name, failed("the restore", error));
    }
    CommandError::new(
        Exit::Unknown,
        "the restore may be complete",
        error.to_string(),
        "run the same command again: it finishes the restore, or reports that the namespace exists",
    )
}
