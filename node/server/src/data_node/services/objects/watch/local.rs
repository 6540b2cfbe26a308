//! Follows the logs of a watch's shards whose primaries are on this node.
//!
//! The shards with unread records take turns, one batch each. An idle shard costs the watch only a position and an entry
//! at the shard's [scout](crate::shard::Scout). A shard that cannot be read is retried, and delays no other shard.

use super::change::change_of;
use super::{OUTDATED_KEY, PROGRESS_EVERY, RETRY_DELAY, Watch, client_gone, is_gap, remote};
use crate::data_node::node::store_failure;
use crate::data_node::services::objects::shard_list::Shard;
use crate::data_node::services::request_log::{LogCursor, size_of_records, with_acked_end};
use crate::shard::{Scout, Waiter};
use prost::Message;
use rand::seq::SliceRandom;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{LogPosition, ShardId};
use understudy_protocol::shard::ReadLevel;
use understudy_runtime::memory::pool::Use;
use understudy_wire as wire;
use understudy_wire::log_record::log_record;

/// Each shard is in one of `unopened`, `behind` and `idle`.
struct LocalShards<'a> {
    watch: &'a Watch,
    waiter: Waiter,
    /// The shards that were not read yet, or whose last read has failed.
    unopened: Vec<Shard>,
    /// The shards that may have records after a position, in the order in which they are read.
    behind: VecDeque<(Shard, LogPosition)>,
    /// The shards that wait at their scouts, each with its index and position.
    idle: HashMap<ShardId, (u32, LogPosition, Arc<Scout>)>,
    /// The shards that have a primary in the tables, but none with a lease on this node, each with the time of the first refusal.
    misplaced: HashMap<ShardId, Instant>,
}

/// Returns only if a change is too large to relay, or if the watch keeps looking for a primary in the wrong place.
pub(super) async fn follow(watch: &Watch, shards: &[Shard]) -> Failure {
    let mut local = LocalShards {
        watch,
        waiter: Waiter::new(watch.prefix.clone()),
        unopened: shards.to_vec(),
        behind: VecDeque::new(),
        idle: HashMap::new(),
        misplaced: HashMap::new(),
    };
    // Large changes can end a relayed stream again and again, so no shard may always come after another one.
    local.unopened.shuffle(&mut rand::rng());
    let (mut open_at, mut skip_at) = (Instant::now(), Instant::now() + PROGRESS_EVERY);
    loop {
        if !local.unopened.is_empty() && Instant::now() >= open_at {
            local.open().await;
            if local
                .misplaced
                .values()
                .any(|since| since.elapsed() >= watch.unreadable_max())
            {
                let why = "this node does not know the primary of a shard; continue the watch at another node";
                return Failure::no(Reason::PeerUnreachable, why)
                    .with(OUTDATED_KEY, "true".to_string());
            }
            open_at = Instant::now() + RETRY_DELAY;
        }
        if Instant::now() >= skip_at {
            local.skip_unrelated().await;
            skip_at = Instant::now() + PROGRESS_EVERY;
        }
        local.take_woken();
        let Some((shard, at)) = local.behind.pop_front() else {
            let until = match local.unopened.is_empty() {
                true => skip_at,
                false => open_at,
            };
            let _ = timeout_at(until, local.waiter.until_woken()).await;
            continue;
        };
        match local.read(shard, at).await {
            Ok(()) => {}
            Err(failure) if failure.reason == Reason::TooLarge => return failure,
            Err(failure) => {
                if is_gap(&failure) {
                    watch.out.on_gap(shard.0);
                }
                local.unopened.push(shard);
            }
        }
    }
}

impl LocalShards<'_> {
    /// Starts or resumes the unopened shards that this node serves as primary.
    async fn open(&mut self) {
        let (node, out) = (&self.watch.node, &self.watch.out);
        let ids = Vec::from_iter(self.unopened.iter().map(|(_, id)| *id));
        let Ok(views) = node.host.views(ids, ReadLevel::Primary).await else {
            return;
        };
        let mut starts = Vec::new();
        for (shard, view) in std::mem::take(&mut self.unopened).into_iter().zip(views) {
            let is_elsewhere = view
                .as_ref()
                .is_err_and(|it| matches!(it.reason, Reason::NotPrimary | Reason::NoLease));
            if is_elsewhere && node.directory.read().primary(shard.1).is_some() {
                self.misplaced.entry(shard.1).or_insert_with(Instant::now);
            } else {
                self.misplaced.remove(&shard.1);
            }
            let Ok(view) = view else {
                self.unopened.push(shard);
                continue;
            };
            let end = with_acked_end(view).durable;
            let at = match out.position(shard.0) {
                None => {
                    starts.push((shard.0, end));
                    end
                }
                position => wire::to_log_position(position),
            };
            // Only a read refuses a position beyond the end.
            self.resume(shard, at, at <= end);
        }
        out.advance(starts).await;
    }

    fn resume(&mut self, (index, id): Shard, at: LogPosition, may_wait: bool) {
        if may_wait {
            let scout = self.watch.node.host.add_waiter(id, at, &self.waiter);
            self.idle.insert(id, (index, at, scout));
        } else {
            self.behind.push_back(((index, id), at));
        }
    }

    fn take_woken(&mut self) {
        for (id, at) in self.waiter.take_woken() {
            let (index, ..) = self.idle.remove(&id).expect("a wait ends only once");
            self.behind.push_back(((index, id), at));
        }
    }

    /// Moves the idle shards past the records in which their scouts found no match.
    async fn skip_unrelated(&mut self) {
        let mut skips = Vec::new();
        for (id, (_, at, scout)) in &self.idle {
            let to = scout.skippable(*at);
            skips.extend((to != *at).then_some((*id, to)));
        }
        self.take_woken();
        let mut positions = Vec::new();
        for (id, to) in skips {
            if let Some((index, at, _)) = self.idle.get_mut(&id) {
                *at = to;
                positions.push((*index, to));
            }
        }
        self.watch.out.advance(positions).await;
    }

    /// Sends the changes of the shard's next batch of records. A watch whose changes are small never waits for other streams.
    async fn read(&mut self, shard: Shard, at: LogPosition) -> Result<(), Failure> {
        if !self.try_read(shard, at, Use::Reading).await? {
            self.try_read(shard, at, Use::Stream).await?;
        }
        Ok(())
    }

    /// Returns false if the client has no room for the changes. With `Use::Stream`, it first waits for room.
    async fn try_read(
        &mut self,
        (index, id): Shard,
        mut at: LogPosition,
        purpose: Use,
    ) -> Result<bool, Failure> {
        let (watch, out) = (self.watch, &self.watch.out);
        let turn = out.queue.turn(purpose).await.ok_or_else(client_gone)?;
        let mut cursor = LogCursor::after(watch.node.clone(), id, at, watch.prefix.clone());
        let records = cursor.next().await?;
        let (bytes, mut changes, mut result) = (size_of_records(&records), Vec::new(), Ok(()));
        for encoded in records {
            let record = log_record(&encoded).map_err(|error| store_failure(&error))?;
            if let Some(change) = change_of(index, record, &watch.prefix) {
                result = remote::check_size(index, change.encoded_len(), watch.change_bytes_max);
                if result.is_err() {
                    break;
                }
                changes.push(change);
            }
            at = encoded.position;
        }
        if purpose != Use::Stream
            && !out
                .queue
                .has_room(changes.iter().map(Message::encoded_len).sum())
        {
            return Ok(false);
        }
        out.send_changes(Some(turn), bytes, changes).await;
        out.advance(vec![(index, at)]).await;
        result?;
        // If the shard has more records, the scout skips the recent ones without the prefix, and wakes the watch at once.
        self.resume((index, id), at, true);
        Ok(true)
    }
}
