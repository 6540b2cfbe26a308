//! `understudy backup create`: lists the cluster's contents and finishes the backup. `reading.rs` reads the data.

use super::rate::{RATE_DEFAULT, parse_rate};
use super::reading::{BackupJob, cannot_write, is_too_old, too_old_error};
use super::{check_admin, document, facts};
use crate::backup::{Manifest, NewBackup, Previous, SavedNamespace, time_text};
use crate::commands::client::ClientFlags;
use crate::commands::exit::{CommandError, CommandResult, Exit};
use crate::commands::output::{Rows, note};
use crate::version;
use std::collections::BTreeSet;
use std::path::PathBuf;
use understudy_client::{Client, Error, v1};
use understudy_protocol::features::TRANSACTIONS;
use understudy_runtime::clock;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The directory to write to. It must be new or empty
    dir: PathBuf,
    /// Make an incremental backup since this one, given as its directory or as a copy of its manifest.json. A restore then needs both
    /// backups
    #[arg(long, value_name = "DIR")]
    since: Option<PathBuf>,
    /// Limit the read rate, so that clients are not slowed down. 0: no limit
    #[arg(long, value_name = "NUMBER", default_value_t = RATE_DEFAULT, value_parser = parse_rate)]
    bytes_per_second: u64,
    /// Exit with status 0 even if the backup may lack orphaned writes
    #[arg(long)]
    allow_gaps: bool,
    #[command(flatten)]
    client: ClientFlags,
}

pub async fn run(args: Args) -> CommandResult {
    let since = args.since.as_deref().map(Previous::open).transpose()?;
    let context = args.client.connect().await?;
    let inventory = Inventory::fetch(&context.client).await?;
    let mut manifest = inventory.manifest();
    if let Some(since) = &since {
        check_cluster(since, &manifest)?;
        manifest.since = Some(since.reference.clone());
    }
    let dir = NewBackup::begin(&args.dir)?;
    let rate = args.bytes_per_second;
    let job = BackupJob::new(&context.client, &inventory, dir, rate, manifest);
    let previous = since.as_ref().map(|since| &since.manifest);
    let (dir, mut manifest) = job.read(&inventory, previous).await?;
    // Round up, so that nothing in the backup is newer than this time.
    manifest.ended = time_text(clock::unix_ms() + 999);
    let manifest = dir.finish(manifest).map_err(cannot_write)?;
    let from = since.as_ref().map(|since| &*since.reference.chain_start);
    context
        .output
        .print_done(&document(&args.dir, &manifest, from), || {
            Rows::facts(facts(&args.dir, &manifest, from))
        });
    for lacking in &manifest.lacks {
        note!("{lacking}");
    }
    if manifest.lacks.is_empty() || args.allow_gaps {
        return Ok(Exit::Done);
    }
    note!(
        "the backup can be restored, but may lack acknowledged writes: make another one when `understudy cluster status` shows no open cut, or accept this with --allow-gaps"
    );
    Ok(Exit::Failed)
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
        let namespaces = self.namespaces.iter().map(|namespace| {
            let policy = namespace.policy.clone().unwrap_or_default();
            SavedNamespace {
                name: namespace.name.clone(),
                id: namespace.id,
                shards: policy.shards,
                transactions: policy.transactions(),
                sites: policy.sites,
            }
        });
        let mut feature_level = level.map_or(1, |level| level.level);
        if self.namespaces.iter().any(must_align) {
            // The level may have risen after the status was read.
            feature_level = feature_level.max(TRANSACTIONS.level().0);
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
