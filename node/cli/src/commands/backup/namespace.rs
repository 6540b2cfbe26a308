//! Saves the shards of one namespace, and then appends their newer records, so that all end at one time.
//!
//! With transactions across shards, this follows the steps in `backup/alignment.rs`, or fails. Any other namespace gets
//! its records up to the positions that its primaries report at one moment, or is reported as unaligned. A hold keeps
//! the logs meanwhile, from the oldest position that a saved shard still needs.

use super::create::must_align;
use super::reading::{ATTEMPTS, BackupJob, RETRY_DELAY, ReadError, ShardFile, cannot_write};
use crate::backup::{Clocks, PartWriter, RecordTimes, SavedShard, Tail, common_time};
use crate::commands::exit::{CommandError, Exit};
use prost::Message;
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use understudy_client::{Parts, v1};
use understudy_proto::LogPosition;
use understudy_protocol::features::Feature;
use understudy_runtime::clock;
use understudy_wire::{log_position, to_log_position};

/// How often the saved shards get their newer records while other shards are read, so that the hold can advance.
const CATCH_UP_INTERVAL: Duration = Duration::from_secs(10);
/// Fewer attempts than for a namespace with transactions, because the backup is valid without them.
const CATCH_UP_ATTEMPTS: u32 = 3;

/// The reason why an attempt to align the shards failed, with the index of the shard.
enum Obstacle {
    /// The primary did not respond, or was replaced.
    Unavailable(u32),
    /// The log no longer continues the saved shard.
    Trimmed(u32),
    ClockWentBack(u32),
    Disk(io::Error),
}

impl Obstacle {
    fn into_error(self, namespace: &str) -> CommandError {
        let retry = "look at `understudy cluster status`, and run the same command again";
        let (exit, why, todo) = match self {
            Obstacle::Disk(error) => return cannot_write(error),
            Obstacle::Unavailable(index) => (
                Exit::Unavailable,
                format!("shard {index} had no steady primary"),
                retry,
            ),
            Obstacle::ClockWentBack(index) => (
                Exit::Unavailable,
                format!("the clock of shard {index} went back"),
                retry,
            ),
            Obstacle::Trimmed(index) => (
                Exit::Failed,
                format!("the log of shard {index} was trimmed faster than the backup read it"),
                "check the nodes' free disk space, or raise the namespace's --log-bytes or the backup's --bytes-per-second",
            ),
        };
        let what = format!("the backup cannot end all shards of {namespace} at one time");
        CommandError::new(exit, what, why, todo)
    }
}

/// The backup of one namespace.
pub(super) struct NamespaceJob<'j, 'a> {
    job: &'j mut BackupJob<'a>,
    namespace_id: u64,
    /// Never empty.
    shards: &'j [&'j v1::ShardInfo],
    /// Whether the namespace may have transactions across shards.
    must_align: bool,
    /// The shards that are saved, by index.
    files: BTreeMap<u32, ShardFile>,
}

impl<'j, 'a> NamespaceJob<'j, 'a> {
    pub fn new(
        job: &'j mut BackupJob<'a>,
        namespace: &v1::NamespaceInfo,
        shards: &'j [&'j v1::ShardInfo],
    ) -> NamespaceJob<'j, 'a> {
        NamespaceJob {
            job,
            namespace_id: namespace.id,
            shards,
            must_align: must_align(namespace),
            files: BTreeMap::new(),
        }
    }

    /// Saves the shards, and adds them to the manifest.
    pub async fn save(mut self) -> Result<(), CommandError> {
        self.job
            .hold
            .advance(self.namespace_id, self.job.hold.now_ms());
        if self.has_clocks() {
            self.keep_unchanged().await;
        }
        self.save_missing().await?;
        let mut common_ms = None;
        if self.must_align {
            common_ms = self.align().await?;
            for shard in self.shards {
                self.note_gaps(shard);
            }
        } else if self.must_catch_up() && !self.end_together().await? {
            self.job
                .manifest
                .unaligned
                .push(self.shards[0].namespace.clone());
        }
        let saved = self.files.into_values().map(|file| SavedShard {
            common_ms,
            doubtful_ms: file.times.finish(clock::unix_ms()),
            ..file.saved
        });
        self.job.manifest.shards.extend(saved);
        Ok(())
    }

    /// Whether the nodes report the times and log positions of their primaries.
    fn has_clocks(&self) -> bool {
        self.job.manifest.feature_level >= Feature::Transactions.level().0
    }

    fn must_catch_up(&self) -> bool {
        self.shards.len() > 1 && self.has_clocks()
    }

    /// Counts the shards as saved whose logs end where they did in the previous backup. That takes one call for each node.
    async fn keep_unchanged(&mut self) {
        let clocks = self.job.primaries.clocks(self.shards, 0).await;
        for shard in self.shards {
            let end = clocks
                .get(&shard.shard)
                .map(|it| to_log_position(it.position));
            let previous = self.job.previous.get(&shard.shard);
            let Some(previous) =
                previous.filter(|it| it.checksum != 0 && Some(it.position()) == end)
            else {
                continue;
            };
            let file = ShardFile {
                saved: previous.next_unchanged(),
                end: None,
                times: RecordTimes::after(previous.written_ms, self.must_align),
            };
            self.files.insert(shard.index, file);
            if !self.must_align {
                self.note_gaps(shard);
            }
        }
    }

    fn note_gaps(&mut self, shard: &v1::ShardInfo) {
        self.job.note_open_cut(shard);
        if let Some(file) = self.files.get(&shard.index) {
            self.job.note_failover(shard, file.saved.epoch);
        }
    }

    async fn save_missing(&mut self) -> Result<(), CommandError> {
        let mut caught_up = Instant::now();
        for shard in self.shards {
            if self.files.contains_key(&shard.index) {
                continue;
            }
            if self.must_catch_up() && caught_up.elapsed() >= CATCH_UP_INTERVAL {
                self.catch_up().await?;
                caught_up = Instant::now();
            }
            let (done, all) = (self.job.manifest.shards.len(), self.job.shard_count);
            let number = done + self.files.len() + 1;
            let progress = &mut self.job.progress;
            progress.update(|| format!("shard {number} of {all}"));
            if let Some(file) = self.job.save_shard(shard, self.must_align).await? {
                self.files.insert(shard.index, file);
            }
            // Without transactions across shards, a later failover takes nothing from what is saved.
            if !self.must_align {
                self.note_gaps(shard);
            }
        }
        Ok(())
    }

    /// Appends the records that the saved shards have now, as far as possible. Returns the reason if a shard stays behind.
    async fn catch_up(&mut self) -> Result<Option<Obstacle>, CommandError> {
        let since_ms = self.job.hold.now_ms();
        let clocks = self.job.primaries.clocks(self.shards, 0).await;
        self.find_settled(&clocks).await;
        match self.append_all(&clocks, u64::MAX).await {
            Err(Obstacle::Disk(error)) => Err(cannot_write(error)),
            Err(unavailable @ Obstacle::Unavailable(_)) => Ok(Some(unavailable)),
            appended => {
                self.job.hold.advance(self.namespace_id, since_ms);
                Ok(appended.err())
            }
        }
    }

    /// Finds out which of the shards that have a new primary have lost no writes.
    async fn find_settled(&mut self, clocks: &Clocks) {
        let mut shards = self.shards.iter();
        let epoch = |shard: &v1::ShardInfo| clocks.get(&shard.shard).map_or(0, |it| it.epoch);
        if shards.any(|it| self.job.has_failed_over(it, epoch(it))) {
            self.job.find_settled(&self.shards[0].namespace).await;
        }
    }

    /// Returns whether all shards of a namespace without transactions end at the same moment.
    async fn end_together(&mut self) -> Result<bool, CommandError> {
        for _ in 1..CATCH_UP_ATTEMPTS {
            match self.catch_up().await? {
                Some(Obstacle::Unavailable(_)) => sleep(RETRY_DELAY).await,
                obstacle => return Ok(obstacle.is_none()),
            }
        }
        Ok(self.catch_up().await?.is_none())
    }

    /// Returns the common time, or `None` if the namespace was deleted.
    async fn align(&mut self) -> Result<Option<u64>, CommandError> {
        let (first, mut attempts) = (self.shards[0], 1);
        loop {
            match self.try_align().await {
                Ok(common_ms) => return Ok(Some(common_ms)),
                Err(Obstacle::Disk(error)) => return Err(cannot_write(error)),
                Err(_) if self.job.primaries.is_deleted(first) => return Ok(None),
                Err(obstacle) if attempts == ATTEMPTS => {
                    return Err(obstacle.into_error(&first.namespace));
                }
                Err(Obstacle::Trimmed(_)) => {}
                Err(_) => sleep(RETRY_DELAY).await,
            }
            attempts += 1;
            self.save_missing().await?;
            // This also passes the records whose times were out of order.
            self.catch_up().await?;
        }
    }

    async fn try_align(&mut self) -> Result<u64, Obstacle> {
        let clocks = self.job.primaries.all_clocks(self.shards, 0).await;
        let clocks = clocks.map_err(Obstacle::Unavailable)?;
        self.find_settled(&clocks).await;
        let common_ms = common_time(&clocks);
        let ends = self.job.primaries.raise_above(self.shards, common_ms).await;
        let ends = ends.map_err(Obstacle::Unavailable)?;
        self.append_all(&ends, common_ms).await?;
        Ok(common_ms)
    }

    /// Appends each shard's records up to its position in `ends`, and up to `until_ms`. A shard that fails does not stop the
    /// others, whose logs might be trimmed next.
    async fn append_all(&mut self, ends: &Clocks, until_ms: u64) -> Result<(), Obstacle> {
        let mut result = Ok(());
        for shard in self.shards {
            let appended = match ends.get(&shard.shard) {
                Some(end) => {
                    self.append(shard, to_log_position(end.position), until_ms)
                        .await
                }
                None => Err(Obstacle::Unavailable(shard.index)),
            };
            match appended {
                Ok(()) => {}
                Err(disk @ Obstacle::Disk(_)) => return Err(disk),
                // This obstacle decides whether the hold may advance.
                Err(_) if matches!(result, Err(Obstacle::Unavailable(_))) => {}
                Err(obstacle) => result = Err(obstacle),
            }
        }
        result
    }

    async fn append(
        &mut self,
        shard: &v1::ShardInfo,
        upto: LogPosition,
        until_ms: u64,
    ) -> Result<(), Obstacle> {
        let index = shard.index;
        let file = self.files.get_mut(&index).ok_or(Obstacle::Trimmed(index))?;
        if file.saved.position() >= upto {
            return Ok(());
        }
        // The gaps of an unaligned shard are already noted. A later failover may have left orphans, which would be a new gap.
        let is_new_epoch = !self.must_align && upto.epoch.0 > file.saved.epoch;
        if is_new_epoch && self.job.has_failed_over(shard, upto.epoch.0) {
            return Err(Obstacle::Trimmed(index));
        }
        let failed = |error: ReadError| match error {
            ReadError::Disk(error) => Obstacle::Disk(error),
            ReadError::Cluster(_) | ReadError::Truncated => Obstacle::Unavailable(index),
        };
        let (head, parts) = self.job.read_after(&file.saved).await.map_err(failed)?;
        if !head.continues {
            if self.must_align {
                let name = file.saved.file();
                self.files.remove(&index);
                self.job.dir.drop_file(&name).map_err(Obstacle::Disk)?;
            }
            return Err(Obstacle::Trimmed(index));
        }
        let mut tail = Tail::new(head, upto, until_ms);
        let appended = self.job.append_tail(file, &mut tail, parts).await;
        appended.map_err(failed)?;
        match (tail.is_complete(), tail.is_ordered()) {
            (false, _) => Err(Obstacle::Unavailable(index)),
            (true, false) => Err(Obstacle::ClockWentBack(index)),
            (true, true) => Ok(()),
        }
    }
}

impl BackupJob<'_> {
    /// Begins to read the records after a saved shard.
    async fn read_after(
        &self,
        saved: &SavedShard,
    ) -> Result<(v1::ShardHead, Parts<v1::ShardPart>), ReadError> {
        let namespace = self.client.namespace(&saved.namespace);
        let since = (log_position(saved.position()), saved.checksum);
        let mut parts = namespace.read_shard(saved.shard, Some(since)).await?;
        // A namespace that was deleted and created again has other shard ids.
        let first = parts.next().await?.filter(|it| it.shard == saved.shard_id);
        let head = first.and_then(|first| first.head);
        Ok((head.ok_or(ReadError::Truncated)?, parts))
    }

    /// Appends the records that `tail` selects. The file is complete afterwards, even if the stream broke off.
    async fn append_tail(
        &mut self,
        file: &mut ShardFile,
        tail: &mut Tail,
        parts: Parts<v1::ShardPart>,
    ) -> Result<(), ReadError> {
        let mut writer = match &file.end {
            Some(end) => self.dir.reopen(end)?,
            None => self.dir.write(&file.saved.file())?,
        };
        file.saved.unchanged = false;
        let copied = self.copy_tail(file, tail, parts, &mut writer).await;
        let end = v1::ShardPart {
            shard: file.saved.shard_id,
            end: true,
            ..v1::ShardPart::default()
        };
        writer.add(&end.encode_to_vec())?;
        file.end = Some(writer.end());
        self.dir.add_file(writer.finish()?);
        copied
    }

    async fn copy_tail(
        &self,
        file: &mut ShardFile,
        tail: &mut Tail,
        mut parts: Parts<v1::ShardPart>,
        writer: &mut PartWriter,
    ) -> Result<(), ReadError> {
        while !tail.is_done() {
            let part = parts.next().await?.ok_or(ReadError::Truncated)?;
            let bytes = part.encoded_len();
            // A record that was damaged on its way is read again, like the rest of a broken stream.
            let kept = tail.add(&mut file.saved, part.records);
            for part in kept.map_err(|_| ReadError::Truncated)? {
                file.times.add(&part.records);
                writer.add(&part.encode_to_vec())?;
            }
            self.limiter.wait(bytes).await;
        }
        Ok(())
    }
}
