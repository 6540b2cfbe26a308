//! Reads the data for a backup: the orphans, then the shards of each namespace from their primaries (`namespace.rs`), then
//! the managers' tables (`tables.rs`).
//!
//! Orphans are writes that a failover left unreplicated on the old primary. They are read first, so an orphan that is
//! resubmitted meanwhile is also in its shard, where it is recognised as a duplicate. The tables are read last, so that
//! no client that has ended can still write to the restored cluster.

use super::clocks::Primaries;
use super::create::{Inventory, must_align, saved_namespace};
use super::holds::RunningHold;
use super::namespace::NamespaceJob;
use super::rate::RateLimiter;
use crate::backup::{FileEnd, Manifest, NewBackup, PartWriter, RecordTimes, SavedShard};
use crate::commands::client::public_address;
use crate::commands::exit::{CommandError, Exit};
use crate::commands::output::{Progress, note};
use prost::Message;
use std::collections::{HashMap, HashSet};
use std::io;
use std::time::Duration;
use tokio::time::sleep;
use understudy_client::proto::failure::Reason;
use understudy_client::{Class, Client, Error, Parts, v1};
use understudy_wire::log_position;

/// The maximum number of attempts to read a shard, or to align a namespace. A change of primary restarts both.
pub const ATTEMPTS: u32 = 10;
/// Fewer attempts, because an unresponsive node may be gone. Each attempt takes up to `--deadline-ms`.
const ORPHANS_ATTEMPTS: u32 = 3;
/// The maximum number of listings that try to show that a shard's new primary has all writes.
const LISTINGS: u32 = 3;
/// The delay between attempts, which is longer than a failover takes.
pub const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A shard whose file is complete, but can still be continued.
pub(super) struct ShardFile {
    pub saved: SavedShard,
    /// `None` while the shard is unchanged, and has no file.
    pub end: Option<FileEnd>,
    pub times: RecordTimes,
}

/// A backup in progress.
pub(super) struct BackupJob<'a> {
    pub client: &'a Client,
    pub dir: NewBackup,
    pub limiter: RateLimiter,
    pub progress: Progress,
    pub manifest: Manifest,
    pub primaries: Primaries<'a>,
    /// The number of shards in the cluster.
    pub shard_count: usize,
    /// Keeps the records of the namespace that is being read.
    pub hold: &'a RunningHold,
    /// The shards of the previous backup, by id.
    pub previous: HashMap<u64, SavedShard>,
    /// The latest epoch in which each shard was listed without an open cut, if it was listed again during the backup. From
    /// then on, the primary of that epoch has all writes of earlier epochs that the cluster still has.
    settled: HashMap<u64, u64>,
    /// The ids of the shards whose orphans are in the backup.
    with_orphans: HashSet<u64>,
}

/// The reason why a read failed.
pub(super) enum ReadError {
    Cluster(Error),
    /// The stream ended without an end marker.
    Truncated,
    Disk(io::Error),
}

impl From<Error> for ReadError {
    fn from(error: Error) -> ReadError {
        ReadError::Cluster(error)
    }
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> ReadError {
        ReadError::Disk(error)
    }
}

impl<'a> BackupJob<'a> {
    pub fn new(
        client: &'a Client,
        inventory: &Inventory,
        dir: NewBackup,
        bytes_per_second: u64,
        manifest: Manifest,
        hold: &'a RunningHold,
    ) -> BackupJob<'a> {
        BackupJob {
            client,
            dir,
            limiter: RateLimiter::new(bytes_per_second),
            progress: Progress::new(),
            manifest,
            primaries: Primaries::of(client, &inventory.nodes, &inventory.shards),
            shard_count: inventory.shards.len(),
            hold,
            previous: HashMap::new(),
            settled: HashMap::new(),
            with_orphans: HashSet::new(),
        }
    }

    /// Reads everything, and returns the backup and manifest for the caller to finish. `since` is the manifest that this
    /// backup builds on.
    pub async fn read(
        mut self,
        inventory: &Inventory,
        since: Option<&Manifest>,
    ) -> Result<(NewBackup, Manifest), CommandError> {
        let shards = since.map_or(&[][..], |since| &since.shards);
        self.previous = shards.iter().map(|it| (it.shard_id, it.clone())).collect();
        self.read_shards(inventory).await?;
        while self.save_grown().await? {}
        self.manifest.clock_error_ms = self.primaries.clock_error_ms;
        self.save_tables(since).await?;
        self.check_complete()?;
        let listed = self.list_namespaces().await?;
        self.check_aligned(inventory, &listed)?;
        self.check_grown(inventory, &listed)?;
        Ok((self.dir, self.manifest))
    }

    async fn read_shards(&mut self, inventory: &Inventory) -> Result<(), CommandError> {
        for node in &inventory.nodes {
            let mut cuts = inventory.shards.iter().flat_map(|it| &it.open_cuts);
            if !self.save_orphans(node).await? && cuts.any(|cut| cut.nodes.contains(&node.node)) {
                self.manifest.lacks.push(format!(
                    "node {} does not answer: what failovers cut off there is not in the backup",
                    node.node
                ));
            }
        }
        let listed = inventory.namespaces.iter();
        let listed: HashMap<&str, &v1::NamespaceInfo> = listed.map(|it| (&*it.name, it)).collect();
        let mut shards: Vec<&v1::ShardInfo> = inventory.shards.iter().collect();
        shards.sort_by_key(|it| it.shard);
        for shards in shards.chunk_by(|a, b| a.namespace == b.namespace) {
            // A namespace that was created after the listing is left to the next backup.
            if let Some(namespace) = listed.get(&*shards[0].namespace) {
                NamespaceJob::new(self, namespace, shards).save().await?;
            }
        }
        Ok(())
    }

    async fn list_namespaces(&self) -> Result<Vec<v1::NamespaceInfo>, CommandError> {
        let listed = self.client.cluster().namespaces().await;
        Ok(listed
            .map_err(|error| CommandError::of("the backup", &error))?
            .namespaces)
    }

    /// Saves a namespace again that has grown since it was listed. Returns false if there is none.
    async fn save_grown(&mut self) -> Result<bool, CommandError> {
        let ids = HashSet::<u64>::from_iter(self.manifest.namespaces.iter().map(|it| it.id));
        let mut listed = self.list_namespaces().await?.into_iter();
        let Some(grown) = listed.find(|it| it.earlier_ids.iter().any(|id| ids.contains(id))) else {
            return Ok(false);
        };
        let name = &grown.name;
        note!("namespace {name} has grown during the backup, and is saved again");
        let others = ids.into_iter().filter(|id| !grown.earlier_ids.contains(id));
        self.leave_out_deleted(&others.collect())
            .map_err(cannot_write)?;
        self.manifest.namespaces.push(saved_namespace(&grown));
        let shards = self.client.cluster().shards(Some(name)).await;
        let shards = shards
            .map_err(|error| CommandError::of("the backup", &error))?
            .shards;
        self.shard_count = self.manifest.shards.len() + shards.len();
        if !shards.is_empty() {
            NamespaceJob::new(self, &grown, &Vec::from_iter(&shards))
                .save()
                .await?;
        }
        Ok(true)
    }

    /// Fails if a namespace was left out because it grew just before the tables were read.
    fn check_grown(
        &self,
        inventory: &Inventory,
        listed: &[v1::NamespaceInfo],
    ) -> Result<(), CommandError> {
        let ids = HashSet::<u64>::from_iter(inventory.namespaces.iter().map(|it| it.id));
        let saved =
            HashSet::<&String>::from_iter(self.manifest.namespaces.iter().map(|it| &it.name));
        let mut missing = listed.iter().filter(|it| !saved.contains(&it.name));
        match missing.find(|it| it.earlier_ids.iter().any(|id| ids.contains(id))) {
            None => Ok(()),
            Some(grown) => Err(CommandError::new(
                Exit::Unavailable,
                format!("the backup lacks {}", grown.name),
                "the namespace grew at the end of the backup",
                "run the same command again",
            )),
        }
    }

    /// Fails if a namespace has transactions across shards now, but its shards were not aligned.
    fn check_aligned(
        &self,
        inventory: &Inventory,
        listed: &[v1::NamespaceInfo],
    ) -> Result<(), CommandError> {
        let all = listed.iter().chain(&inventory.namespaces);
        let ids: HashSet<u64> = all.filter(|it| must_align(it)).map(|it| it.id).collect();
        let saved = self.manifest.namespaces.iter();
        let saved = saved.filter(|it| ids.contains(&it.id));
        let names: HashSet<&String> = saved.map(|it| &it.name).collect();
        let mut shards = self.manifest.shards.iter();
        match shards.find(|it| it.common_ms.is_none() && names.contains(&it.namespace)) {
            None => Ok(()),
            Some(shard) => Err(CommandError::new(
                Exit::Unavailable,
                format!("the backup could split transactions of {}", shard.namespace),
                "transactions across shards were turned on while it was made",
                "run the same command again",
            )),
        }
    }

    /// Adds a warning if the shard has an open cut. The node may then have responded without all orphans, because it
    /// returns them only after it has moved them out of its log.
    pub fn note_open_cut(&mut self, listed: &v1::ShardInfo) {
        if !listed.open_cuts.is_empty() {
            self.manifest.lacks.push(format!(
                "shard {} of {} waits for writes that a failover cut off; some of them may not be in the backup",
                listed.index, listed.namespace
            ));
        }
    }

    /// Adds a warning if the shard failed over during the backup. The orphans of that failover did not exist when
    /// orphans were read, and are no longer in the shard.
    pub fn note_failover(&mut self, listed: &v1::ShardInfo, saved_epoch: u64) {
        if self.has_failed_over(listed, saved_epoch) {
            self.manifest.lacks.push(format!(
                "shard {} of {} got another primary while the backup was made; what a failover cut off then is in the next backup",
                listed.index, listed.namespace
            ));
        }
    }

    /// Whether a primary of this epoch may lack writes because of a failover since the shard was last listed.
    pub fn has_failed_over(&self, listed: &v1::ShardInfo, epoch: u64) -> bool {
        listed.epoch > 0 && epoch > listed.epoch && self.settled.get(&listed.shard) != Some(&epoch)
    }

    /// Lists the namespace's shards again. If that fails, their failovers are reported as gaps.
    pub async fn find_settled(&mut self, namespace: &str) {
        let listed = self.client.cluster().shards(Some(namespace)).await;
        let shards = listed.into_iter().flat_map(|it| it.shards);
        let settled = shards.filter(|it| it.open_cuts.is_empty());
        self.settled.extend(settled.map(|it| (it.shard, it.epoch)));
    }

    /// Fails if shards are missing. A lagging server may not have known a namespace.
    fn check_complete(&self) -> Result<(), CommandError> {
        let mut counts = HashMap::<&String, u32>::new();
        for shard in &self.manifest.shards {
            *counts.entry(&shard.namespace).or_default() += 1;
        }
        let mut namespaces = self.manifest.namespaces.iter();
        match namespaces.find(|it| counts.get(&it.name) != Some(&it.shards)) {
            None => Ok(()),
            Some(lacking) => Err(CommandError::new(
                Exit::Unavailable,
                format!("the backup lacks shards of {}", lacking.name),
                "no server gave them",
                "look at `understudy cluster status`, and run the same command again",
            )),
        }
    }

    /// Returns false if the node does not respond.
    async fn save_orphans(&mut self, node: &v1::NodeInfo) -> Result<bool, CommandError> {
        if node.state == "removed" {
            return Ok(true);
        }
        let name = format!("orphans-{}", node.node);
        let address = public_address(node, &self.client.settings().site);
        // Do not wait for a node that is down.
        let attempts = if node.state == "down" {
            0
        } else {
            ORPHANS_ATTEMPTS
        };
        for attempt in 0..attempts {
            if attempt > 0 {
                if self.is_down(node.node).await {
                    break;
                }
                sleep(RETRY_DELAY).await;
            }
            match self.try_orphans(address, &name).await {
                Ok(()) => return Ok(true),
                Err(ReadError::Disk(error)) => return Err(cannot_write(error)),
                Err(ReadError::Cluster(error)) if is_too_old(&error) => return Err(too_old_error()),
                Err(_) => self.dir.drop_file(&name).map_err(cannot_write)?,
            }
        }
        Ok(false)
    }

    async fn try_orphans(&mut self, address: &str, name: &str) -> Result<(), ReadError> {
        let parts = self.client.cluster().read_orphans(address).await?;
        let mut file = self.dir.write(name)?;
        let mut shards = HashSet::new();
        let on_part =
            |part: &v1::ShardPart| shards.extend(part.orphans.first().map(|_| part.shard));
        self.write(None, parts, &mut file, on_part).await?;
        match shards.is_empty() {
            true => self.dir.drop_file(name)?,
            false => self.dir.add_file(file.finish()?),
        }
        self.with_orphans.extend(shards);
        Ok(())
    }

    /// Returns `None` if the shard's namespace was deleted.
    pub async fn save_shard(
        &mut self,
        info: &v1::ShardInfo,
        is_aligned: bool,
    ) -> Result<Option<ShardFile>, CommandError> {
        let what = format!("the backup of shard {} of {}", info.index, info.namespace);
        let mut attempts = 0;
        loop {
            attempts += 1;
            let read = self.try_shard(info, is_aligned).await;
            if read.is_err() {
                self.discard_shard(info).map_err(cannot_write)?;
            }
            let error = match read {
                Ok(file) => return Ok(file),
                Err(ReadError::Disk(error)) => return Err(cannot_write(error)),
                Err(ReadError::Cluster(error)) if is_too_old(&error) => return Err(too_old_error()),
                // The namespace was deleted, and the tables will show that too.
                Err(ReadError::Cluster(error)) if error.class() == Class::NotFound => {
                    return Ok(None);
                }
                Err(ReadError::Cluster(error)) => Some(error),
                Err(ReadError::Truncated) => None,
            };
            // A storage error is transient: a primary whose store fails or is corrupt hands over.
            let transient = error
                .as_ref()
                .is_none_or(|e| matches!(e.class(), Class::Unavailable | Class::Storage));
            if transient && attempts > 1 && self.lacks_replicas(info).await {
                return Err(CommandError::new(
                    Exit::Unavailable,
                    format!("{what} cannot be made"),
                    "its primary serves no reads, because it has too few replicas in sync",
                    "follow the advice of `understudy cluster status`, and run the same command again",
                ));
            }
            if !transient || attempts == ATTEMPTS {
                return Err(match error {
                    Some(error) => CommandError::of(what, &error),
                    None => CommandError::new(
                        Exit::Unavailable,
                        format!("{what} broke off"),
                        "its primary stopped sending, in every attempt",
                        "look at `understudy cluster status`, and run the same command again",
                    ),
                });
            }
            if let (1, Some(error)) = (attempts, error) {
                note!("{what} is tried again: {error}");
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn lacks_replicas(&self, info: &v1::ShardInfo) -> bool {
        let listed = self.client.cluster().shards(Some(&info.namespace)).await;
        let mut shards = listed.into_iter().flat_map(|it| it.shards);
        shards.any(|it| it.shard == info.shard && it.below_min_in_sync)
    }

    async fn is_down(&self, node: u64) -> bool {
        let listed = self.client.cluster().nodes().await;
        let mut nodes = listed.into_iter().flat_map(|it| it.nodes);
        nodes.any(|it| it.node == node && it.state == "down")
    }

    /// Deletes the shard's partly written file, whether full or incremental.
    fn discard_shard(&mut self, info: &v1::ShardInfo) -> io::Result<()> {
        for continues in [false, true] {
            let saved = SavedShard {
                shard_id: info.shard,
                continues,
                ..SavedShard::default()
            };
            self.dir.drop_file(&saved.file())?;
        }
        Ok(())
    }

    async fn try_shard(
        &mut self,
        info: &v1::ShardInfo,
        is_aligned: bool,
    ) -> Result<Option<ShardFile>, ReadError> {
        let namespace = self.client.namespace(&info.namespace);
        let previous = self.previous.get(&info.shard);
        let previous_ms = previous.map_or(0, |it| it.written_ms);
        let previous = previous.map(|it| (log_position(it.position()), it.checksum));
        let mut parts = namespace.read_shard(info.index, previous).await?;
        let mut first = parts.next().await?.ok_or(ReadError::Truncated)?;
        // A hand-over leaves no gap, and neither does the failover of an `in_sync` shard unless it is forced. Only a listing
        // from before the read can show that, so the read starts again. A shard with orphans keeps its warning, because
        // those orphans may have been resubmitted since.
        for _ in 0..LISTINGS {
            let position = first.head.as_ref().and_then(|head| head.position);
            let epoch = position.unwrap_or_default().epoch;
            if self.with_orphans.contains(&info.shard) || !self.has_failed_over(info, epoch) {
                break;
            }
            drop(parts);
            self.find_settled(&info.namespace).await;
            parts = namespace.read_shard(info.index, previous).await?;
            first = parts.next().await?.ok_or(ReadError::Truncated)?;
        }
        if first.shard != info.shard {
            // The namespace was deleted and recreated with the same name.
            return Ok(None);
        }
        let head = first.head.clone().ok_or(ReadError::Truncated)?;
        let last = head.position.unwrap_or_default();
        let mut saved = SavedShard {
            namespace: info.namespace.clone(),
            shard: info.index,
            shard_id: info.shard,
            epoch: last.epoch,
            version: last.version,
            checksum: head.position_checksum,
            written_ms: head.written_ms,
            continues: head.continues,
            ..SavedShard::default()
        };
        let mut file = self.dir.write(&saved.file())?;
        // A restore applies all records of a full shard, whatever their times.
        let last_ms = if head.continues {
            previous_ms
        } else {
            head.written_ms
        };
        let mut times = RecordTimes::after(last_ms, is_aligned);
        let on_part = |part: &v1::ShardPart| {
            saved.count(part);
            if head.continues {
                times.add(&part.records);
            }
        };
        self.write(Some(first), parts, &mut file, on_part).await?;
        let end = Some(file.end());
        self.dir.add_file(file.finish()?);
        Ok(Some(ShardFile { saved, end, times }))
    }

    /// Writes the parts to `file` as they arrive, up to the end marker.
    async fn write(
        &mut self,
        mut first: Option<v1::ShardPart>,
        mut parts: Parts<v1::ShardPart>,
        file: &mut PartWriter,
        mut on_part: impl FnMut(&v1::ShardPart),
    ) -> Result<(), ReadError> {
        loop {
            let part = match first.take() {
                Some(first) => first,
                None => parts.next().await?.ok_or(ReadError::Truncated)?,
            };
            on_part(&part);
            let bytes = part.encode_to_vec();
            file.add(&bytes)?;
            if part.end {
                return Ok(());
            }
            self.limiter.wait(bytes.len()).await;
        }
    }
}

pub(super) fn is_too_old(error: &Error) -> bool {
    let failure = error.failure();
    failure.is_some_and(|failure| failure.reason == Reason::Unimplemented)
}

pub(super) fn too_old_error() -> CommandError {
    let what = "a server of the cluster runs a version that does not support backups";
    let todo = "install this version on all managers and nodes";
    CommandError::new(Exit::Failed, format!("{what}; {todo}"), "", "")
}

pub(super) fn cannot_write(error: io::Error) -> CommandError {
    let todo = "free some disk space, and run the same command again";
    CommandError::new(
        Exit::Failed,
        "the backup cannot be written",
        error.to_string(),
        todo,
    )
}
