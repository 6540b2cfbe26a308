//! `understudy restore`: restores a backup into a cluster without namespaces. `namespace.rs` handles `--only` and
//! etcd snapshots.
//!
//! The backup is verified before the cluster is contacted. Each shard is sent to one node, with its records from later
//! backups. The managers then register all shards in one command, and create their other replicas. Until then only the
//! naming bindings are visible, and running the command again starts over.

mod namespace;
mod orphans;
mod partial;
mod parts;
mod tables;
mod targets;
pub mod unfinished;

use super::backup::check_admin;
use super::client::ClientFlags;
use super::exit::{CommandError, CommandResult, Exit};
use super::output::{Progress, Rows, note};
use crate::backup::{Chain, RestorePoint, SavedShard, ShardSource, time_text};
use futures::{StreamExt, TryStreamExt, stream};
use partial::Partial;
use parts::{FileParts, join_increments};
use serde_json::json;
use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Duration;
use tables::Tables;
use targets::{Target, assign_shards};
use tokio::time::{Instant, sleep};
use understudy_client::proto::failure::Reason;
use understudy_client::{Class, Cluster, Error, v1};
use understudy_proto::shell::namespace_command;
use understudy_protocol::features::Feature;
use understudy_protocol::tables::ETCD_NAMESPACE;
use understudy_runtime::config::date;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The directory of the backup, or a file from `etcdctl snapshot save`. Earlier backups that it builds on have to be beside it, or where they were
    dir: PathBuf,
    /// Leave out what was written after this time, such as 2027-02-01T14:30:00Z. For a backup that was made with --since
    #[arg(long, value_name = "TIME", value_parser = unix_ms)]
    until: Option<u64>,
    /// Use the recorded times for --until, although clocks differed when the backups were made
    #[arg(long, requires = "until")]
    allow_clock_error: bool,
    /// Also restore the grants of the backup. By default the new cluster keeps only its own
    #[arg(long)]
    with_grants: bool,
    /// Keep objects whose time to live is over, until `namespace alter --pause-expiry false`. By default they are deleted at once
    #[arg(long)]
    pause_expiry: bool,
    #[command(flatten)]
    one: namespace::NamespaceFlags,
    #[command(flatten)]
    client: ClientFlags,
}

fn unix_ms(text: &str) -> Result<u64, String> {
    let time = date::parse_time(text)?.ok_or("is empty")?;
    let ms = time.unix_timestamp_nanos() / 1_000_000;
    u64::try_from(ms).map_err(|_| "is before 1970".to_string())
}

/// The number of shards that are restored concurrently, so that one is sent while another waits for a disk.
const CONCURRENT_SHARDS: usize = 4;
/// How long the members of a new cluster may take to agree on the feature level.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the restored shards may take to get primaries.
const PRIMARIES_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_ADVICE: &str = "run the same command again";

pub async fn run(args: Args) -> CommandResult {
    if !args.dir.is_file() {
        args.one.check_has_source()?;
    }
    let chain = Chain::open(&args.dir)?;
    let mut point = match args.until {
        None => RestorePoint::newest(&chain),
        Some(until_ms) => RestorePoint::at(&chain, until_ms)?,
    };
    if args.allow_clock_error {
        point.allow_clock_error();
    }
    let in_snapshot = chain
        .newest()
        .snapshot_shard()
        .map(|shard| &shard.namespace);
    if let Some(source) = args.one.only.as_ref().or(in_snapshot) {
        return namespace::run(&args, &point, source).await;
    }
    let sources = point.shards()?;
    let mut progress = Progress::new();
    chain.verify(|dir, file| {
        progress.update(|| format!("checking {}/{}", dir.path().display(), file.name));
    })?;
    for lacking in &point.base().manifest.lacks {
        note!("{lacking}");
    }
    let mut partial = Partial::from_manifests(&point, &sources);
    let context = args.client.connect().await?;
    let cluster = context.client.cluster();
    let admin = check_admin(&cluster).await;
    admin.map_err(|error| failed("the restore", &error))?;
    check_empty(&cluster).await?;
    let (mut level, mut tables) = (point.feature_level(), Tables::read(&point)?);
    if args.pause_expiry {
        level = level.max(Feature::Expiry.level().0);
        tables.pause_expiry();
    }
    wait_for_level(&cluster, level).await?;

    let mut started = v1::RestoreTablesResponse::default();
    for parts in tables.calls() {
        let call = cluster.restore_tables(0, parts, Vec::new(), Vec::new(), args.with_grants);
        started = call.await.map_err(|error| failed("the restore", &error))?;
    }
    let restore = started.restore;
    if started.grants_left_out > 0 {
        note!(
            "{} grants of the backup are left out. To include them, interrupt this, or delete the restored namespaces, and run it again with \
             --with-grants",
            started.grants_left_out
        );
    }
    let site = &context.client.settings().site;
    let targets = Target::prepare(&cluster, site, restore).await?;
    let job = RestoreJob {
        cluster: &cluster,
        restore,
        until_ms: point.until_ms().unwrap_or_default(),
        placement: assign_shards(&point.base().manifest, &sources, &targets),
        targets,
    };
    let addresses = job.placement.iter();
    let addresses = addresses.map(|(shard, index)| (*shard, &*job.targets[*index].address));
    orphans::send_orphans(&cluster, restore, &point, &addresses.collect()).await?;
    let Restored {
        shards,
        objects,
        behind,
    } = job.restore_shards(&sources, &mut progress).await?;
    partial.add_behind(&behind);
    let committed = cluster.restore_tables(
        restore,
        tables.without_sessions(),
        Vec::new(),
        shards,
        false,
    );
    committed.await.map_err(|error| commit_error(&error))?;
    progress.update(|| "waiting for primaries".to_string());
    let missing = wait_for_primaries(&cluster).await;
    drop(progress);

    let manifest = &point.base().manifest;
    let counts = [
        ("namespaces", manifest.namespaces.len() as u64),
        ("shards", manifest.shards.len() as u64),
        ("objects", objects),
        ("nodes", job.targets.len() as u64),
    ];
    let document = json!({
        "folder": args.dir.display().to_string(),
        "from_cluster_id": manifest.cluster_id,
        "until": args.until.map(time_text),
        "namespaces": counts[0].1,
        "shards": counts[1].1,
        "objects": counts[2].1,
        "nodes": counts[3].1,
        "shards_without_primary": missing,
        "earlier_shards": partial.shards_json(),
        "namespaces_left_out": partial.namespaces,
    });
    context.output.print_done(&document, || {
        Rows::facts(counts.map(|(name, count)| (name, count.to_string())))
    });
    print_problems(&cluster).await;
    for namespace in &manifest.namespaces {
        warn_of_reused_revisions(&namespace.name);
        if args.pause_expiry {
            note_paused(&namespace.name);
        }
    }
    Ok(Exit::Done)
}

/// Warns if the namespace was restored for etcd's clients. They cannot notice that its revision has gone back.
fn warn_of_reused_revisions(namespace: &str) {
    if namespace == ETCD_NAMESPACE {
        note!(
            "warning: etcd revisions since the backup will be used again, so restart all etcd clients; if they have to keep running, delete \
             the namespace, and restore it with --only {ETCD_NAMESPACE} --bump-revision"
        );
    }
}

fn note_paused(namespace: &str) {
    let resume = namespace_command("alter", namespace, "--pause-expiry false");
    note!("expiry is paused; `{resume}` resumes it");
}

/// Prints what the restored cluster still lacks, such as the nodes for all its replicas.
async fn print_problems(cluster: &Cluster) {
    match cluster.status().await {
        Ok(status) => status.missing.iter().for_each(|why| note!("{why}")),
        Err(_) => note!("the state of the shards is unknown; see `understudy cluster status`"),
    }
}

async fn check_empty(cluster: &Cluster) -> Result<(), CommandError> {
    let listed = cluster.namespaces().await;
    let listed = listed.map_err(|error| failed("the restore", &error))?;
    let names: Vec<&str> = listed
        .namespaces
        .iter()
        .map(|it| it.name.as_str())
        .chain(listed.restoring.iter().map(|it| it.name.as_str()))
        .collect();
    if names.is_empty() {
        return Ok(());
    }
    let sample = names.iter().take(3).copied().collect::<Vec<_>>().join(", ");
    let what = format!(
        "the cluster has data, namespace {sample}{}; restore one namespace with --only, or restore into a new cluster. \
         Restored namespaces appear only when all are complete, so if an interrupted run of this command has created them, that run has finished",
        if names.len() > 3 { " and others" } else { "" }
    );
    Err(CommandError::new(Exit::Failed, what, "", ""))
}

/// Waits until the cluster has the feature level that the backup needs. A new cluster raises its level shortly after it
/// starts.
async fn wait_for_level(cluster: &Cluster, needed: u32) -> Result<(), CommandError> {
    let until = Instant::now() + LEVEL_TIMEOUT;
    loop {
        let status = cluster.status().await;
        let status = status.map_err(|error| failed("the restore", &error))?;
        let features = status.feature_level.unwrap_or_default();
        if features.level >= needed && features.level >= features.newest {
            return Ok(());
        }
        let is_capped = (1..=features.level).contains(&features.max);
        if is_capped || Instant::now() >= until {
            if features.level >= needed {
                // The level is held back below the newest. The managers decide whether it is enough.
                return Ok(());
            }
            let what = format!(
                "the restore needs feature level {needed}, and the cluster has {} of {}",
                features.level, features.newest
            );
            let why = features.waits_for.join("; ");
            let todo = "install the newest version on all managers and nodes";
            return Err(CommandError::new(Exit::Failed, what, why, todo));
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn wait_for_primaries(cluster: &Cluster) -> u64 {
    let until = Instant::now() + PRIMARIES_TIMEOUT;
    loop {
        let missing = match cluster.status().await {
            Ok(status) => status.shards_without_primary,
            Err(_) => 1,
        };
        if missing == 0 || Instant::now() >= until {
            return missing;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// A restore in progress.
struct RestoreJob<'a> {
    cluster: &'a Cluster,
    restore: u64,
    /// The target time, or 0 to restore everything.
    until_ms: u64,
    targets: Vec<Target>,
    /// For each shard id, the index of its node in `targets`.
    placement: HashMap<u64, usize>,
}

/// The restored shards with their nodes, and the total number of objects.
#[derive(Default)]
struct Restored<'a> {
    shards: Vec<v1::RestoredShard>,
    objects: u64,
    /// The shards for which records had to be left out, each with the time up to which it is restored.
    behind: Vec<(&'a SavedShard, u64)>,
}

impl RestoreJob<'_> {
    async fn restore_shards<'a>(
        &self,
        sources: &'a [ShardSource<'a>],
        progress: &mut Progress,
    ) -> Result<Restored<'a>, CommandError> {
        let count = sources.len();
        let written = |source: &'a ShardSource<'a>| async move {
            let (shard, response) = self.restore_shard(source).await?;
            Ok::<_, CommandError>((source.saved, shard, response))
        };
        let mut written = stream::iter(sources)
            .map(written)
            .buffer_unordered(CONCURRENT_SHARDS);
        let mut restored = Restored::default();
        while let Some((saved, shard, response)) = written.try_next().await? {
            restored.shards.push(shard);
            restored.objects += response.objects;
            if response.reaches_ms > 0 {
                restored.behind.push((saved, response.reaches_ms));
            }
            progress.update(|| format!("{} of {count} shards", restored.shards.len()));
        }
        Ok(restored)
    }

    /// Restores one shard, and returns it with its node's response.
    async fn restore_shard(
        &self,
        source: &ShardSource<'_>,
    ) -> Result<(v1::RestoredShard, v1::RestoreResponse), CommandError> {
        let saved = source.saved;
        let parts = FileParts::new(source.files.clone());
        let findings = parts.findings();
        let target = &self.targets[self.placement[&saved.shard_id]];
        let (address, parts) = (&target.address, stream::iter(join_increments(parts)));
        let sent = self
            .cluster
            .restore_shard(address, self.restore, self.until_ms, parts);
        let sent = sent.await;
        findings.check()?;
        let what = format!(
            "the restore of shard {} of {}",
            saved.shard, saved.namespace
        );
        let response = sent.map_err(|error| failed(&what, &error))?;
        let process = v1::RestoreResponse {
            objects: target.process.objects,
            reaches_ms: target.process.reaches_ms,
            ..response.clone()
        };
        if process != target.process {
            let what = format!(
                "node {} was started again meanwhile; {RETRY_ADVICE}",
                process.node
            );
            return Err(CommandError::new(Exit::Unavailable, what, "", ""));
        }
        source.check_reached(response.reaches_ms)?;
        let shard = v1::RestoredShard {
            shard: saved.shard_id,
            epoch: findings.epoch(),
            node: process.node,
            store_id: process.store_id,
            incarnation: process.incarnation,
        };
        Ok((shard, response))
    }
}

/// Converts an error from before the final command, when no restored namespace is visible yet.
fn failed(what: &str, error: &Error) -> CommandError {
    let reason = error.failure().map(|failure| failure.reason);
    if reason == Some(Reason::Unimplemented) {
        let what = "a server of the cluster runs a version that cannot restore backups; install this version on all managers and nodes";
        return CommandError::new(Exit::Failed, what, "", "");
    }
    let error = CommandError::of(what, error);
    match error.todo.is_empty() {
        true => CommandError {
            todo: RETRY_ADVICE.to_string(),
            ..error
        },
        false => error,
    }
}

/// Converts an error of the final command, which is atomic.
fn commit_error(error: &Error) -> CommandError {
    if error.class() != Class::Unknown {
        return failed("the restore", error);
    }
    CommandError::new(
        Exit::Unknown,
        "the restore may be complete",
        error.to_string(),
        "look at `understudy namespace list`: if the namespaces are there, the restore is complete; otherwise run the same command again",
    )
}
