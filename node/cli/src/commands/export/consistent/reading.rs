//! Sends the requests of a consistent export: copies the shards, follows their logs, and ends them at a common time.

use super::copies::Copies;
use super::replay::CopyId;
use super::{CommandError, Exit, cluster_error};
use crate::backup::{Clocks, SavedShard, Tail, common_time};
use crate::commands::backup::{ATTEMPTS, Primaries, RETRY_DELAY, RunningHold, must_align};
use crate::commands::client::Context;
use crate::commands::output::{Progress, note};
use bytes::Bytes;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use std::collections::HashSet;
use std::time::Duration;
use tokio::time::sleep;
use understudy_client::{Client, Namespace, Parts, v1};
use understudy_proto::LogPosition;
use understudy_wire::{log_position, to_log_position};

/// The pause between two reads of the logs while shards are copied.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(200);
/// The number of logs that are read at once. A node serves only `BACKUP_STREAMS_MAX` streams.
const CONCURRENT_LOGS: usize = 3;
/// The pauses while a record is not committed yet. The attempt fails after the last one.
const COMMIT_PAUSES_MS: [u64; 9] = [0, 5, 20, 50, 100, 200, 500, 1_000, 1_000];
/// Record times are in whole milliseconds, so after this pause all correct clocks have passed the common time.
const CLOCK_TICK: Duration = Duration::from_millis(1);

type Stream = Parts<v1::ShardPart>;

pub struct Reader<'a> {
    client: &'a Client,
    namespace: Namespace,
    prefix: Bytes,
    /// The namespace's id, the nodes and the shards when the export began.
    namespace_id: u64,
    nodes: Vec<v1::NodeInfo>,
    shards: Vec<v1::ShardInfo>,
    copies: Mutex<Copies>,
}

impl<'a> Reader<'a> {
    pub async fn new(context: &'a Context, prefix: Bytes) -> Result<Reader<'a>, CommandError> {
        Reader::of(&context.client, context.namespace(), prefix).await
    }

    async fn of(
        client: &'a Client,
        namespace: Namespace,
        prefix: Bytes,
    ) -> Result<Reader<'a>, CommandError> {
        let cluster = client.cluster();
        // The id is read first, so that every later growth changes it.
        let found = cluster.find_namespace(namespace.name()).await;
        let shards = cluster.shards(Some(namespace.name())).await;
        Ok(Reader {
            client,
            namespace,
            namespace_id: found.map_err(cluster_error)?.map_or(0, |it| it.id),
            shards: shards.map_err(cluster_error)?.shards,
            nodes: cluster.nodes().await.map_err(cluster_error)?.nodes,
            copies: Mutex::new(Copies::new(prefix.clone())),
            prefix,
        })
    }

    /// Returns all shards at the cut, and the index of a shard that may lack orphaned writes, if there is one.
    /// Begins again if the namespace grows meanwhile.
    pub async fn read(mut self) -> Result<(Copies, Option<u32>), CommandError> {
        loop {
            let hold = RunningHold::take(self.client.cluster(), self.namespace_id, (0, 0)).await;
            let cut = self.read_held(&hold).await;
            hold.release().await;
            if cut.is_ok() || !self.has_grown().await {
                return Ok((self.copies.into_inner(), cut?));
            }
            note!("the namespace has grown, so the export begins again");
            self = Reader::of(self.client, self.namespace, self.prefix).await?;
            self.namespace
                .look_up_route()
                .await
                .map_err(cluster_error)?;
        }
    }

    async fn has_grown(&self) -> bool {
        let listed = self.listed().await;
        listed.is_ok_and(|it| it.earlier_ids.contains(&self.namespace_id))
    }

    async fn read_held(&self, hold: &RunningHold) -> Result<Option<u32>, CommandError> {
        let mut primaries = Primaries::of(self.client, &self.nodes, &self.shards);
        let mut attempts = 1;
        loop {
            let copy = async {
                if attempts > 1 {
                    sleep(RETRY_DELAY).await;
                }
                self.copy_missing().await
            };
            tokio::select! {
                copied = copy => copied?,
                error = self.follow(&mut primaries, hold) => return Err(error),
            }
            match self.cut(&mut primaries).await {
                Err(error) if error.is_transient() && attempts < ATTEMPTS => attempts += 1,
                cut => return cut,
            }
        }
    }

    /// Returns the shards that have no copy.
    fn missing(&self) -> Vec<&v1::ShardInfo> {
        let ends = self.copies.lock().ends();
        let copied: HashSet<u32> = ends.iter().map(|(_, end)| end.shard).collect();
        let shards = self.shards.iter();
        shards.filter(|it| !copied.contains(&it.index)).collect()
    }

    async fn copy_missing(&self) -> Result<(), CommandError> {
        let mut progress = Progress::new();
        for shard in self.missing() {
            progress.update(|| format!("shard {} of {}", shard.index + 1, self.shards.len()));
            let mut attempts = 1;
            while let Err(error) = self.copy(shard).await {
                if !error.is_transient() || attempts == ATTEMPTS {
                    return Err(error);
                }
                attempts += 1;
                sleep(RETRY_DELAY).await;
            }
        }
        Ok(())
    }

    async fn copy(&self, shard: &v1::ShardInfo) -> Result<(), CommandError> {
        let parts = self
            .namespace
            .read_shard_prefix(shard.index, self.prefix.clone());
        let mut parts = parts.await.map_err(cluster_error)?;
        let head = read_head(&mut parts, shard.index, shard.shard).await?;
        let base = to_log_position(head.base);
        if base != committed(&head) {
            let what = "a node runs a version that does not support --consistent";
            return Err(CommandError::new(
                Exit::Failed,
                what,
                "",
                "upgrade all nodes",
            ));
        }
        let id = self.copies.lock().begin(SavedShard {
            shard: shard.index,
            shard_id: shard.shard,
            epoch: base.epoch.0,
            version: base.version.0,
            checksum: head.checksum,
            ..SavedShard::default()
        });
        loop {
            let part = next_part(&mut parts, shard.index).await;
            let part = part.inspect_err(|_| self.copies.lock().discard(id))?;
            self.copies.lock().add_objects(id, part.objects)?;
            if part.end {
                return Ok(());
            }
            // A stream that is always ready would keep `follow` from running.
            tokio::task::yield_now().await;
        }
    }

    /// Keeps reading the logs, so that they need to be held only briefly. Returns only an error that no retry can cure.
    async fn follow(&self, primaries: &mut Primaries<'_>, hold: &RunningHold) -> CommandError {
        let shards = Vec::from_iter(&self.shards);
        loop {
            sleep(FOLLOW_INTERVAL).await;
            let since_ms = hold.now_ms();
            let ends = primaries.clocks(&shards, 0).await;
            match self.append_all(&ends, u64::MAX).await {
                Ok(()) if ends.len() == shards.len() => hold.advance(self.namespace_id, since_ms),
                Err(error) if !error.is_transient() => return error,
                _ => {}
            }
        }
    }

    /// Runs the steps of `backup/alignment.rs` once. Returns the index of a shard that may lack orphaned writes.
    async fn cut(&self, primaries: &mut Primaries<'_>) -> Result<Option<u32>, CommandError> {
        if let Some(shard) = self.missing().first() {
            return Err(trimmed(shard.index));
        }
        let must_raise = self.has_transactions().await?;
        let listed = self
            .client
            .cluster()
            .shards(Some(self.namespace.name()))
            .await;
        let listed = listed.map_err(cluster_error)?.shards;
        if listed.first().map(|it| it.shard) != self.shards.first().map(|it| it.shard) {
            return Err(deleted());
        }
        let shards = Vec::from_iter(&listed);
        let ends = primaries.all_clocks(&shards, 0).await.map_err(unsteady)?;
        // The listing does not show the orphans of a later failover.
        let epoch = |it: &v1::ShardInfo| to_log_position(ends[&it.shard].position).epoch.0;
        if let Some(shard) = listed.iter().find(|it| epoch(it) != it.epoch) {
            return Err(unsteady(shard.index));
        }
        self.append_all(&ends, u64::MAX).await?;

        let common_ms = common_time(&primaries.all_clocks(&shards, 0).await.map_err(unsteady)?);
        sleep(CLOCK_TICK).await;
        let ends = if must_raise {
            primaries.raise_above(&shards, common_ms).await
        } else {
            primaries.all_clocks(&shards, 0).await
        };
        self.append_all(&ends.map_err(unsteady)?, common_ms).await?;
        if !must_raise && self.has_transactions().await? {
            return Err(obstacle("transactions across shards were turned on".into()));
        }
        let with_orphans = listed.iter().find(|it| !it.open_cuts.is_empty());
        Ok(with_orphans.map(|it| it.index))
    }

    async fn has_transactions(&self) -> Result<bool, CommandError> {
        Ok(must_align(&self.listed().await?))
    }

    async fn listed(&self) -> Result<v1::NamespaceInfo, CommandError> {
        let listed = self.client.cluster().namespaces().await;
        let mut all = listed.map_err(cluster_error)?.namespaces.into_iter();
        all.find(|it| it.name == self.namespace.name())
            .ok_or_else(deleted)
    }

    /// Adds each copy's records up to its position in `ends`, and up to `until_ms`. An unavailable shard does not stop
    /// the others.
    async fn append_all(&self, ends: &Clocks, until_ms: u64) -> Result<(), CommandError> {
        let mut appends = Vec::new();
        for (id, end) in self.copies.lock().ends() {
            let upto = to_log_position(ends.get(&end.shard_id).and_then(|it| it.position));
            if end.position() < upto {
                appends.push(self.append(id, end, upto, until_ms));
            }
        }
        let mut appends = stream::iter(appends).buffer_unordered(CONCURRENT_LOGS);
        let mut result = Ok(());
        while let Some(appended) = appends.next().await {
            match appended {
                Err(error) if !error.is_transient() => return Err(error),
                appended => result = result.and(appended),
            }
        }
        result
    }

    async fn append(
        &self,
        id: CopyId,
        end: SavedShard,
        upto: LogPosition,
        until_ms: u64,
    ) -> Result<(), CommandError> {
        let (index, since) = (end.shard, (log_position(end.position()), end.checksum));
        for pause_ms in COMMIT_PAUSES_MS {
            sleep(Duration::from_millis(pause_ms)).await;
            let parts = self.namespace.read_shard(index, Some(since)).await;
            let mut parts = parts.map_err(cluster_error)?;
            let head = read_head(&mut parts, index, end.shard_id).await?;
            if !head.continues {
                self.copies.lock().discard(id);
                return Err(trimmed(index));
            }
            if committed(&head) < upto {
                continue;
            }
            let mut tail = Tail::new(head, upto, until_ms);
            while !tail.is_done() {
                let records = next_part(&mut parts, index).await?.records;
                self.copies.lock().add_records(id, &mut tail, records)?;
            }
            return match (tail.is_complete(), tail.is_ordered()) {
                (false, _) => Err(unsteady(index)),
                (true, false) => Err(obstacle(format!("the clock of shard {index} went back"))),
                (true, true) => Ok(()),
            };
        }
        Err(obstacle(format!(
            "shard {index} does not commit its writes"
        )))
    }
}

/// Returns the position up to which the shard's objects reflect its log.
fn committed(head: &v1::ShardHead) -> LogPosition {
    to_log_position(head.applied.or(head.position))
}

async fn next_part(parts: &mut Stream, index: u32) -> Result<v1::ShardPart, CommandError> {
    let part = parts.next().await.map_err(cluster_error)?;
    part.ok_or_else(|| unsteady(index))
}

async fn read_head(parts: &mut Stream, index: u32, id: u64) -> Result<v1::ShardHead, CommandError> {
    let first = next_part(parts, index).await?;
    // Shard ids rise when a namespace grows, or is created again. So a lower id comes from a node that is behind.
    match first.head {
        Some(head) if first.shard == id => Ok(head),
        Some(_) if first.shard < id => Err(unsteady(index)),
        _ => Err(deleted()),
    }
}

/// Returns the error for an attempt that can be repeated.
fn obstacle(why: String) -> CommandError {
    let what = "the export cannot read all shards at one moment";
    let todo = "look at `understudy cluster status`, and run the same command again";
    CommandError::new(Exit::Unavailable, what, why, todo)
}

fn unsteady(index: u32) -> CommandError {
    obstacle(format!("shard {index} had no steady primary"))
}

fn trimmed(index: u32) -> CommandError {
    let why = format!("the log of shard {index} was trimmed faster than the export read it");
    CommandError {
        todo: "raise the namespace's --log-bytes and --log-age-ms".into(),
        ..obstacle(why)
    }
}

fn deleted() -> CommandError {
    CommandError::new(
        Exit::NotFound,
        "the namespace was deleted during the export",
        "",
        "",
    )
}
