//! How a backup is read: all shards one after the other, each as its primary has it at one log position, then the tables.
//!
//! What failovers cut off is read first: what is given back meanwhile is then in its shard, too, and known again there. The tables
//! come last, so that no client that ended may still write in what is restored.

use super::create::Listed;
use crate::backup::{Chain, Manifest, NewBackup, PartWriter, SavedShard};
use crate::commands::client::public_address;
use crate::commands::exit::{CommandError, Exit};
use crate::commands::output::Progress;
use prost::Message;
use std::collections::{BTreeSet, HashMap};
use std::io;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};
use understudy_client::proto::failure::Reason;
use understudy_client::{Class, Client, Error, Parts, v1};

/// A shard whose primary changes while it is read is read again, so often.
const ATTEMPTS: u32 = 10;
/// A node that does not answer may be gone. Each attempt takes as long as `--deadline-ms` says.
const ORPHANS_ATTEMPTS: u32 = 3;
/// Longer than a failover takes.
const PAUSE: Duration = Duration::from_secs(1);

/// What somebody has of a shard already: a record, and the running checksum there.
type SavedPosition = (v1::Pair, u64);

/// A backup under way.
pub(super) struct Making<'a> {
    client: &'a Client,
    folder: NewBackup,
    pace: Pace,
    progress: Progress,
    manifest: Manifest,
    /// Of the shards of the backup that this one goes on from, by their ids.
    known: HashMap<u64, SavedPosition>,
}

/// Why something was not read.
enum Stopped {
    Cluster(Error),
    /// The server sent no end.
    BrokeOff,
    Disk(io::Error),
}

impl From<Error> for Stopped {
    fn from(error: Error) -> Stopped {
        Stopped::Cluster(error)
    }
}

impl From<io::Error> for Stopped {
    fn from(error: io::Error) -> Stopped {
        Stopped::Disk(error)
    }
}

impl<'a> Making<'a> {
    pub fn new(
        client: &'a Client,
        folder: NewBackup,
        bytes_per_second: u64,
        manifest: Manifest,
    ) -> Making<'a> {
        Making {
            client,
            folder,
            pace: Pace::new(bytes_per_second),
            progress: Progress::new(),
            manifest,
            known: HashMap::new(),
        }
    }

    /// Gives what is to be finished. `since`: the backups that this one goes on from.
    pub async fn read(
        mut self,
        listed: &Listed,
        since: Option<&Chain>,
    ) -> Result<(NewBackup, Manifest), CommandError> {
        let shards = since.map_or(&[][..], |since| &since.newest().manifest.shards);
        let known = shards.iter().map(|shard| {
            let last = v1::Pair {
                epoch: shard.epoch,
                version: shard.version,
            };
            (shard.shard_id, (last, shard.checksum))
        });
        self.known = known.collect();
        self.read_all(listed).await?;
        Ok((self.folder, self.manifest))
    }

    async fn read_all(&mut self, listed: &Listed) -> Result<(), CommandError> {
        for node in &listed.nodes {
            self.orphans(node).await?;
        }
        let known: BTreeSet<&str> = listed
            .namespaces
            .iter()
            .map(|it| it.name.as_str())
            .collect();
        let count = listed.shards.len();
        for (number, shard) in listed.shards.iter().enumerate() {
            // Made since: it is of the next backup.
            if known.contains(shard.namespace.as_str()) {
                self.progress
                    .tell(|| format!("shard {} of {count}", number + 1));
                self.shard(shard).await?;
                self.note_open_cut(shard);
                self.note_failover(shard);
            }
        }
        self.tables().await?;
        self.check_whole()
    }

    /// A node gives what was cut off only when it has taken that out of its log, though it answers before.
    fn note_open_cut(&mut self, listed: &v1::ShardInfo) {
        if !listed.open_cuts.is_empty() {
            self.manifest.lacks.push(format!(
                "shard {} of {} waits for writes that a failover cut off; some of them may not be in the backup",
                listed.index, listed.namespace
            ));
        }
    }

    /// What it cut off was not there yet when that was read, and is not in the shard any more.
    fn note_failover(&mut self, listed: &v1::ShardInfo) {
        let saved = self.manifest.shards.last();
        let saved = saved.filter(|saved| saved.shard_id == listed.shard);
        if saved.is_some_and(|saved| listed.epoch > 0 && saved.epoch > listed.epoch) {
            self.manifest.lacks.push(format!(
                "shard {} of {} got another primary while the backup was made; what a failover cut off then is in the next backup",
                listed.index, listed.namespace
            ));
        }
    }

    /// A server that was behind may not have known a namespace.
    fn check_whole(&self) -> Result<(), CommandError> {
        let shards = &self.manifest.shards;
        let has = |name: &String| shards.iter().filter(|it| it.namespace == *name).count();
        let mut namespaces = self.manifest.namespaces.iter();
        match namespaces.find(|it| has(&it.name) != it.shards as usize) {
            None => Ok(()),
            Some(lacking) => Err(CommandError::new(
                Exit::Unavailable,
                format!("the backup lacks shards of {}", lacking.name),
                "no server gave them",
                "look at `understudy cluster status`, and run the same command again",
            )),
        }
    }

    async fn orphans(&mut self, node: &v1::NodeInfo) -> Result<(), CommandError> {
        if node.state == "removed" {
            return Ok(());
        }
        let name = format!("orphans-{}", node.node);
        let address = public_address(node, &self.client.settings().site);
        // One that is down is not waited for.
        let attempts = if node.state == "down" {
            0
        } else {
            ORPHANS_ATTEMPTS
        };
        for attempt in 0..attempts {
            if attempt > 0 {
                sleep(PAUSE).await;
            }
            match self.try_orphans(address, &name).await {
                Ok(()) => return Ok(()),
                Err(Stopped::Disk(error)) => return Err(cannot_write(error)),
                Err(Stopped::Cluster(error)) if is_too_old(&error) => return Err(too_old()),
                Err(_) => self.folder.drop_file(&name).map_err(cannot_write)?,
            }
        }
        self.manifest.lacks.push(format!(
            "node {} does not answer: what failovers cut off there is not in the backup",
            node.node
        ));
        Ok(())
    }

    async fn try_orphans(&mut self, address: &str, name: &str) -> Result<(), Stopped> {
        let parts = self.client.cluster().read_orphans(address).await?;
        let mut file = self.folder.write(name)?;
        let found = self.write(None, parts, &mut file).await?;
        match found.orphans {
            0 => self.folder.drop_file(name)?,
            _ => self.folder.keep(file.finish()?),
        }
        Ok(())
    }

    async fn shard(&mut self, info: &v1::ShardInfo) -> Result<(), CommandError> {
        let what = format!("the backup of shard {} of {}", info.index, info.namespace);
        let mut attempts = 0;
        loop {
            attempts += 1;
            let read = self.try_shard(info).await;
            if read.is_err() {
                self.forget(info).map_err(cannot_write)?;
            }
            let error = match read {
                Ok(()) => return Ok(()),
                Err(Stopped::Disk(error)) => return Err(cannot_write(error)),
                Err(Stopped::Cluster(error)) if is_too_old(&error) => return Err(too_old()),
                // Its namespace was deleted. The tables say so, too.
                Err(Stopped::Cluster(error)) if error.class() == Class::NotFound => return Ok(()),
                Err(Stopped::Cluster(error)) => Some(error),
                Err(Stopped::BrokeOff) => None,
            };
            // A primary whose store fails or is damaged hands over.
            let passes = error
                .as_ref()
                .is_none_or(|e| matches!(e.class(), Class::Unavailable | Class::Storage));
            if !passes || attempts == ATTEMPTS {
                return Err(match error {
                    Some(error) => CommandError::of(what, &error),
                    None => CommandError::new(
                        Exit::Unavailable,
                        format!("{what} broke off"),
                        "its primary stopped sending, again and again",
                        "look at `understudy cluster status`, and run the same command again",
                    ),
                });
            }
            sleep(PAUSE).await;
        }
    }

    /// What was written of it, which may have been the whole or the records.
    fn forget(&mut self, info: &v1::ShardInfo) -> io::Result<()> {
        for continues in [false, true] {
            let saved = SavedShard {
                shard_id: info.shard,
                continues,
                ..SavedShard::default()
            };
            self.folder.drop_file(&saved.file())?;
        }
        Ok(())
    }

    async fn try_shard(&mut self, info: &v1::ShardInfo) -> Result<(), Stopped> {
        let namespace = self.client.namespace(&info.namespace);
        let known = self.known.get(&info.shard).copied();
        let mut parts = namespace.read_shard(info.index, known).await?;
        let first = parts.next().await?.ok_or(Stopped::BrokeOff)?;
        if first.shard != info.shard {
            // One of the same name was made in its place.
            return Ok(());
        }
        let head = first.head.clone().ok_or(Stopped::BrokeOff)?;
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
        let mut file = self.folder.write(&saved.file())?;
        let found = self.write(Some(first), parts, &mut file).await?;
        (saved.objects, saved.requests) = (found.objects, found.requests);
        saved.records = found.records;
        self.folder.keep(file.finish()?);
        self.manifest.shards.push(saved);
        Ok(())
    }

    /// Writes the parts as they come, up to their end.
    async fn write(
        &mut self,
        mut first: Option<v1::ShardPart>,
        mut parts: Parts<v1::ShardPart>,
        file: &mut PartWriter,
    ) -> Result<PartCounts, Stopped> {
        let mut found = PartCounts::default();
        loop {
            let part = match first.take() {
                Some(first) => first,
                None => parts.next().await?.ok_or(Stopped::BrokeOff)?,
            };
            found.count(&part);
            let bytes = part.encode_to_vec();
            file.add(&bytes)?;
            if part.end {
                return Ok(found);
            }
            self.pace.wait(bytes.len()).await;
        }
    }

    async fn tables(&mut self) -> Result<(), CommandError> {
        match self.try_tables().await {
            Ok(None) => Ok(()),
            Ok(Some(why)) => Err(CommandError::new(
                Exit::Failed,
                "this backup could not be restored",
                why,
                "delete namespaces that nobody uses, and run the same command again",
            )),
            Err(Stopped::Disk(error)) => Err(cannot_write(error)),
            Err(Stopped::Cluster(error)) if is_too_old(&error) => Err(too_old()),
            Err(Stopped::Cluster(error)) => {
                Err(CommandError::of("the backup of the tables", &error))
            }
            Err(Stopped::BrokeOff) => Err(CommandError::new(
                Exit::Unavailable,
                "the backup of the tables broke off",
                "the manager sent nothing",
                "look at `understudy cluster status`, and run the same command again",
            )),
        }
    }

    /// Why no restore would take them, if that is so.
    async fn try_tables(&mut self) -> Result<Option<String>, Stopped> {
        let wanted = self.manifest.namespaces.iter().map(|it| it.id).collect();
        let mut parts = self.client.cluster().read_tables(wanted).await?;
        let mut file = self.folder.write("tables")?;
        let mut there = None;
        while let Some(part) = parts.next().await? {
            file.add(&part.encode_to_vec())?;
            if !part.too_large.is_empty() {
                return Ok(Some(part.too_large));
            }
            there.get_or_insert(part.namespaces);
        }
        let there = there.ok_or(Stopped::BrokeOff)?;
        self.folder.keep(file.finish()?);
        self.leave_out_deleted(&there)?;
        Ok(None)
    }

    /// Namespaces that were deleted while the shards were read. `there`: the ids of the others.
    fn leave_out_deleted(&mut self, there: &[u64]) -> io::Result<()> {
        let manifest = &mut self.manifest;
        manifest.namespaces.retain(|it| there.contains(&it.id));
        let names: BTreeSet<&String> = manifest.namespaces.iter().map(|it| &it.name).collect();
        let gone = manifest
            .shards
            .extract_if(.., |it| !names.contains(&it.namespace));
        for shard in gone {
            self.folder.drop_file(&shard.file())?;
        }
        Ok(())
    }
}

/// What was in the parts of a file.
#[derive(Default)]
struct PartCounts {
    objects: u64,
    requests: u64,
    records: u64,
    orphans: usize,
}

impl PartCounts {
    fn count(&mut self, part: &v1::ShardPart) {
        self.objects += part.objects.len() as u64;
        self.requests += part.requests.len() as u64;
        self.records += part.records.len() as u64;
        self.orphans += part.orphans.len();
    }
}

/// Keeps what is read below a rate. The servers read no faster than they are read from.
struct Pace {
    bytes_per_second: u64,
    next: Instant,
}

impl Pace {
    fn new(bytes_per_second: u64) -> Pace {
        Pace {
            bytes_per_second,
            next: Instant::now(),
        }
    }

    async fn wait(&mut self, bytes: usize) {
        if self.bytes_per_second == 0 {
            return;
        }
        let time = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        // Time that the cluster took is not made up for.
        self.next = self.next.max(Instant::now()) + time;
        sleep_until(self.next).await;
    }
}

pub(super) fn is_too_old(error: &Error) -> bool {
    let failure = error.failure();
    failure.is_some_and(|failure| failure.reason == Reason::Unimplemented)
}

pub(super) fn too_old() -> CommandError {
    let what = "a server of the cluster is of a version that makes no backups";
    let todo = "install this version on all managers and nodes";
    CommandError::new(Exit::Failed, format!("{what}; {todo}"), "", "")
}

pub(super) fn cannot_write(error: io::Error) -> CommandError {
    let todo = "make room, and run the same command again";
    CommandError::new(
        Exit::Failed,
        "the backup cannot be written",
        error.to_string(),
        todo,
    )
}
