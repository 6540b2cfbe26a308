//! `understudy backup create`: lists the cluster's contents and finishes the backup. `reading.rs` reads the data.

use super::holds::{HoldFlags, RunningHold, is_unknown_request};
use super::rate::{RATE_DEFAULT, parse_rate};
use super::reading::{BackupJob, cannot_write, is_too_old, too_old_error};
use super::{check_admin, report};
use crate::backup::{Manifest, NewBackup, Previous, SavedNamespace, Times, time_text};
use crate::commands::client::{ClientFlags, Context};
use crate::commands::exit::{CommandError, CommandResult, Exit};
use crate::commands::output::{Rows, note};
use crate::version;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Instant;
use understudy_client::{Client, Error, v1};
use understudy_protocol::features::Feature;
use understudy_runtime::clock;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The directory to write to. It must be new or empty
    dir: PathBuf,
    /// Make an incremental backup since this one, given as its directory or as a copy of its manifest.json. A restore then needs both
    /// backups
    #[arg(long, value_name = "DIR")]
    since: Option<PathBuf>,
    #[command(flatten)]
    flags: BackupFlags,
}

#[derive(Debug, clap::Args)]
pub(super) struct BackupFlags {
    /// Limit the read rate, so that clients are not slowed down. 0: no limit
    #[arg(long, value_name = "NUMBER", default_value_t = RATE_DEFAULT, value_parser = parse_rate)]
    bytes_per_second: u64,
    /// Exit with status 0 even if the backup may lack orphaned writes
    #[arg(long)]
    allow_gaps: bool,
    #[command(flatten)]
    holds: HoldFlags,
    #[command(flatten)]
    client: ClientFlags,
}

pub async fn run(args: Args) -> CommandResult {
    let since = args.since.as_deref().map(Previous::open).transpose()?;
    since.as_ref().map(Previous::check_room).transpose()?;
    let backup = Backup::begin(&args.flags).await?;
    if let Some(since) = &since {
        check_cluster(since, &backup.manifest)?;
    }
    let dir = NewBackup::begin(&args.dir)?;
    backup.write(dir, since, |_| Ok(args.dir.clone())).await
}

/// A backup whose contents are listed.
pub(super) struct Backup<'a> {
    flags: &'a BackupFlags,
    context: Context,
    inventory: Inventory,
    began: Instant,
    pub manifest: Manifest,
}

impl<'a> Backup<'a> {
    pub async fn begin(flags: &'a BackupFlags) -> Result<Backup<'a>, CommandError> {
        let (context, began) = (flags.client.connect().await?, Instant::now());
        let inventory = Inventory::fetch(&context.client).await?;
        Ok(Backup {
            flags,
            context,
            manifest: inventory.manifest(),
            inventory,
            began,
        })
    }

    /// Writes the backup, and reports it. `publish` gets the complete backup, and returns its final path.
    pub async fn write(
        mut self,
        dir: NewBackup,
        since: Option<Previous>,
        publish: impl FnOnce(&Manifest) -> Result<PathBuf, CommandError>,
    ) -> CommandResult {
        self.manifest.since = since.as_ref().map(|since| since.reference.clone());
        let previous = since.as_ref().map(|since| &since.manifest);
        let all_logs = self.hold_all_logs(previous).await?;
        let reading = RunningHold::take(self.context.client.cluster(), 0, (0, 0)).await;
        self.manifest.held_from_ms = all_logs.as_ref().unwrap_or(&reading).now_ms();
        let read = self.read(dir, previous, &reading).await;
        reading.release().await;
        let result = match read.and_then(|manifest| Ok((publish(&manifest)?, manifest))) {
            Ok((path, manifest)) => self.conclude(path, &manifest, previous).await,
            Err(error) => Err(error),
        };
        if let Some(hold) = all_logs {
            hold.release().await;
        }
        result
    }

    /// Keeps the records that an incremental backup has not read yet, and those that the chain's hold takes over at the end.
    async fn hold_all_logs(
        &self,
        previous: Option<&Manifest>,
    ) -> Result<Option<RunningHold>, CommandError> {
        let (cluster, holds) = (self.context.client.cluster(), &self.flags.holds);
        let limits = (
            previous.map_or(0, |it| it.held_from_ms.max(1)),
            holds.hold_bytes,
        );
        if holds.hold.is_some() {
            let (hold, taken) = RunningHold::try_take(cluster, 0, limits).await;
            return taken
                .map(|()| Some(hold))
                .map_err(|error| match is_unknown_request(&error) {
                    true => CommandError::new(
                        Exit::Failed,
                        "the managers run a version without holds",
                        "",
                        "install this version on all managers and nodes, or leave out --hold",
                    ),
                    false => CommandError::of("holding the logs", &error),
                });
        }
        Ok(match previous {
            Some(_) => Some(RunningHold::take(cluster, 0, limits).await),
            None => None,
        })
    }

    async fn read(
        &self,
        dir: NewBackup,
        previous: Option<&Manifest>,
        hold: &RunningHold,
    ) -> Result<Manifest, CommandError> {
        let (client, rate) = (&self.context.client, self.flags.bytes_per_second);
        let job = BackupJob::new(
            client,
            &self.inventory,
            dir,
            rate,
            self.manifest.clone(),
            hold,
        );
        let (dir, mut manifest) = job.read(&self.inventory, previous).await?;
        // Round up, so that nothing in the backup is newer than this time.
        manifest.ended = time_text(clock::unix_ms() + 999);
        if let Some(previous) = previous {
            manifest.until_from_ms = Times::of(&[previous, &manifest]).next_from_ms;
        }
        dir.finish(manifest).map_err(cannot_write)
    }

    /// Prints the result, and tells the cluster of the complete backup.
    async fn conclude(
        &self,
        path: PathBuf,
        manifest: &Manifest,
        previous: Option<&Manifest>,
    ) -> CommandResult {
        let (cluster, holds) = (self.context.client.cluster(), &self.flags.holds);
        let held = holds.keep(&cluster, manifest.held_from_ms).await;
        let is_complete = manifest.lacks.is_empty() || self.flags.allow_gaps;
        if is_complete
            && let Err(error) = cluster.record_backup(self.began.elapsed()).await
            && !is_unknown_request(&error)
        {
            note!("the cluster's status and metrics do not show this backup: {error}");
        }
        let times = previous.map(|previous| Times::of(&[previous, manifest]));
        let document = report::document(&path, manifest, times.as_ref());
        let facts = || Rows::facts(report::facts(&path, manifest, times.as_ref()));
        self.context.output.print_done(&document, facts);
        report::warn(manifest);
        if let Some(times) = &times {
            report::warn_of_gaps(times);
        }
        if previous.is_some_and(|previous| has_lost_log(previous, manifest)) {
            let remedy = match holds.hold {
                None => "keep the logs between backups with --hold NAME",
                Some(_) => "check --hold-bytes, --hold-ms and the nodes' free disk space",
            };
            note!(
                "shards were saved in full, because their logs did not reach the previous backup. Unless a failover caused that, {remedy}"
            );
        }
        held?;
        if is_complete {
            return Ok(Exit::Done);
        }
        note!(
            "the backup can be restored, but may lack acknowledged writes: make another one when `understudy cluster status` shows no open cut, or accept this with --allow-gaps"
        );
        Ok(Exit::Failed)
    }
}

fn has_lost_log(previous: &Manifest, manifest: &Manifest) -> bool {
    let earlier = BTreeSet::from_iter(previous.shards.iter().map(|it| it.shard_id));
    let mut shards = manifest.shards.iter();
    shards.any(|it| !it.continues && earlier.contains(&it.shard_id))
}

fn check_cluster(previous: &Previous, manifest: &Manifest) -> Result<(), CommandError> {
    if previous.manifest.cluster_id == manifest.cluster_id {
        return Ok(());
    }
    let what = format!(
        "{} is a backup of another cluster",
        previous.reference.folder
    );
    Err(CommandError::usage(what, "make a backup without --since"))
}

/// Whether the namespace may have transactions across shards, so that its shards must end at a common time.
pub fn must_align(namespace: &v1::NamespaceInfo) -> bool {
    let policy = namespace.policy.as_ref();
    policy.is_some_and(|policy| policy.transactions() && policy.shards > 1)
}

pub(super) fn saved_namespace(namespace: &v1::NamespaceInfo) -> SavedNamespace {
    let policy = namespace.policy.clone().unwrap_or_default();
    SavedNamespace {
        name: namespace.name.clone(),
        id: namespace.id,
        shards: policy.shards,
        transactions: policy.transactions(),
        sites: policy.sites,
        earlier_ids: namespace.earlier_ids.clone(),
    }
}

/// The cluster's nodes, namespaces and shards at the start of the backup.
pub(super) struct Inventory {
    status: v1::StatusResponse,
    pub nodes: Vec<v1::NodeInfo>,
    pub namespaces: Vec<v1::NamespaceInfo>,
    pub shards: Vec<v1::ShardInfo>,
}

impl Inventory {
    async fn fetch(client: &Client) -> Result<Inventory, CommandError> {
        let failed = |error: Error| match is_too_old(&error) {
            true => too_old_error(),
            false => CommandError::of("the backup", &error),
        };
        let cluster = client.cluster();
        check_admin(&cluster).await.map_err(failed)?;
        // List the shards last, so that each belongs to a listed namespace or to one that was created since.
        Ok(Inventory {
            status: cluster.status().await.map_err(failed)?,
            nodes: cluster.nodes().await.map_err(failed)?.nodes,
            namespaces: cluster.namespaces().await.map_err(failed)?.namespaces,
            shards: cluster.shards(None).await.map_err(failed)?.shards,
        })
    }

    fn manifest(&self) -> Manifest {
        let id = understudy_client::proto::ClusterId::from_slice(&self.status.cluster_id);
        let level = self.status.feature_level.as_ref();
        let namespaces = self.namespaces.iter().map(saved_namespace);
        let mut feature_level = level.map_or(1, |level| level.level);
        if self.namespaces.iter().any(must_align) {
            // The level may have risen after the status was read.
            feature_level = feature_level.max(Feature::Transactions.level().0);
        }
        Manifest {
            version: version::version().to_string(),
            cluster_id: id.map_or_else(String::new, |id| id.to_string()),
            feature_level,
            began: time_text(clock::unix_ms()),
            namespaces: namespaces.collect(),
            lacks: self.open_cuts(),
            ..Manifest::default()
        }
    }

    /// Returns a warning for each shard with an open cut: a failover after which some store may still hold orphans.
    fn open_cuts(&self) -> Vec<String> {
        let open = self
            .shards
            .iter()
            .filter(|shard| !shard.open_cuts.is_empty());
        let sentence = |shard: &v1::ShardInfo| {
            let nodes = shard.open_cuts.iter().flat_map(|cut| &cut.nodes);
            let nodes: BTreeSet<String> = nodes.map(u64::to_string).collect();
            format!(
                "shard {} of {}: a failover may have cut off writes that are only on the store of node {}",
                shard.index,
                shard.namespace,
                nodes.into_iter().collect::<Vec<_>>().join(", ")
            )
        };
        open.map(sentence).collect()
    }
}
