//! Saves the shards of one namespace, and then appends their newer records, so that all end at one time.
//!
//! With transactions across shards, this follows the steps in `backup/alignment.rs`, or fails. Any other namespace gets
//! its records up to the positions that its primaries report at one moment, as far as the logs still have them, and
//! only within the epoch in which each shard was saved.

use super::reading::{ATTEMPTS, BackupJob, RETRY_DELAY, ReadError, ShardFile, cannot_write};
use crate::backup::{Clocks, PartWriter, SavedShard, Tail, common_time};
use crate::commands::exit::{CommandError, Exit};
use prost::Message;
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use understudy_client::{Parts, v1};
use understudy_proto::LogPosition;
use understudy_protocol::features::TRANSACTIONS;
use understudy_wire::{log_position, to_log_position};

/// How often the saved shards get their newer records while other shards are read, before their logs are trimmed.
const CATCH_UP_INTERVAL: Duration = Duration::from_secs(10);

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
                "raise the namespace's --log-bytes and --log-age-ms, or the backup's --bytes-per-second",
            ),
        };
        let what = format!("the backup cannot end all shards of {namespace} at one time");
        CommandError::new(exit, what, why, todo)
    }
}

/// The backup of one namespace.
pub(super) struct NamespaceJob<'j, 'a> {
    job: &'j mut BackupJob<'a>,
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
        shards: &'j [&'j v1::ShardInfo],
        must_align: bool,
    ) -> NamespaceJob<'j, 'a> {
        NamespaceJob {
            job,
            shards,
            must_align,
            files: BTreeMap::new(),
        }
    }

    /// Saves the shards, and adds them to the manifest.
    pub async fn save(mut self) -> Result<(), CommandError> {
        self.save_missing().await?;
        let mut common_ms = None;
        if self.must_align {
            common_ms = self.align().await?;
            for shard in self.shards {
                self.note_gaps(shard);
            }
        } else if self.shards.len() > 1 && self.job.manifest.feature_level >= TRANSACTIONS.level().0
        {
            self.catch_up().await?;
        }
        let saved = self.files.into_values().map(|file| SavedShard {
            common_ms,
            ..file.saved
        });
        self.job.manifest.shards.extend(saved);
        Ok(())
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
            if self.must_align && caught_up.elapsed() >= CATCH_UP_INTERVAL {
                self.catch_up().await?;
                caught_up = Instant::now();
            }
            let (done, all) = (self.job.manifest.shards.len(), self.job.shard_count);
            let number = done + self.files.len() + 1;
            let progress = &mut self.job.progress;
            progress.update(|| format!("shard {number} of {all}"));
            if let Some(file) = self.job.save_shard(shard).await? {
                self.files.insert(shard.index, file);
            }
            // Without transactions across shards, a later failover takes nothing from what is saved.
            if !self.must_align {
                self.note_gaps(shard);
            }
        }
        Ok(())
    }

    /// Appends the records that the saved shards have now, as far as possible.
    async fn catch_up(&mut self) -> Result<(), CommandError> {
        let clocks = self.job.primaries.clocks(self.shards, 0).await;
        match self.append_all(&clocks, u64::MAX).await {
            Err(Obstacle::Disk(error)) => Err(cannot_write(error)),
            _ => Ok(()),
        }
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
        let mut shards = self.shards.iter();
        if shards.any(|it| self.job.has_failed_over(it, clocks[&it.shard].epoch)) {
            self.job.find_settled(&self.shards[0].namespace).await;
        }
        let common_ms = common_time(&clocks);
        let ends = self.job.primaries.raise_above(self.shards, common_ms).await;
        let ends = ends.map_err(Obstacle::Unavailable)?;
        self.append_all(&ends, common_ms).await?;
        Ok(common_ms)
    }

    /// Appends each shard's records up to its position in `ends`, and up to `until_ms`. A shard whose log is trimmed does
    /// not stop the others, whose logs would be trimmed next.
    async fn append_all(&mut self, ends: &Clocks, until_ms: u64) -> Result<(), Obstacle> {
        let mut result = Ok(());
        for shard in self.shards {
            let Some(end) = ends.get(&shard.shard) else {
                continue;
            };
            let upto = to_log_position(end.position);
            match self.append(shard.index, upto, until_ms).await {
                Ok(()) => {}
                Err(trimmed @ Obstacle::Trimmed(_)) => result = Err(trimmed),
                Err(obstacle) => return Err(obstacle),
            }
        }
        result
    }

    async fn append(
        &mut self,
        index: u32,
        upto: LogPosition,
        until_ms: u64,
    ) -> Result<(), Obstacle> {
        let file = self.files.get_mut(&index).ok_or(Obstacle::Trimmed(index))?;
        // The gaps of an unaligned shard are already noted. A later failover may have left orphans, which would be a new gap.
        let is_past_failover = !self.must_align && upto.epoch.0 > file.saved.epoch;
        if file.saved.position() >= upto || is_past_failover {
            return Ok(());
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
        let mut writer = self.dir.reopen(&file.end)?;
        let saved = &mut file.saved;
        let copied = self.copy_tail(saved, tail, parts, &mut writer).await;
        let end = v1::ShardPart {
            shard: saved.shard_id,
            end: true,
            ..v1::ShardPart::default()
        };
        writer.add(&end.encode_to_vec())?;
        file.end = writer.end();
        self.dir.add_file(writer.finish()?);
        copied
    }

    async fn copy_tail(
        &self,
        saved: &mut SavedShard,
        tail: &mut Tail,
        mut parts: Parts<v1::ShardPart>,
        writer: &mut PartWriter,
    ) -> Result<(), ReadError> {
        while !tail.is_done() {
            let part = parts.next().await?.ok_or(ReadError::Truncated)?;
            let bytes = part.encoded_len();
            // A record that was damaged on its way is read again, like the rest of a broken stream.
            let kept = tail.add(saved, part.records);
            for part in kept.map_err(|_| ReadError::Truncated)? {
                writer.add(&part.encode_to_vec())?;
            }
            self.limiter.wait(bytes).await;
        }
        Ok(())
    }
}
