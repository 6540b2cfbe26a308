//! The streams on which the copies follow a primary: one per subscription, records as they become durable, bounded by a `window`.
//! How far the copies are is known to the `tracker`.
//!
//! Messages of streams may be lost. The primary sends each record once per subscription; a copy that misses one subscribes
//! again, and the primary begins again at the copy's position. Nothing here holds the writers up.

use super::cached_record::{CachedRecord, SentForms};
use super::given_back::GivenBack;
use super::log::Log;
use super::sent_chunk::SentChunk;
use super::window::Window;
use crate::assignment::Assignment;
use crate::policy::ReplicationFormat;
use crate::record::sent::SentRecord;
use crate::shard::effect::{Bulk, Context, Effect};
use crate::shard::local::LocalCopy;
use crate::shard::message::{Ack, Echo, Message, NO_STREAM, Records, Subscribe};
use crate::store::{CopyProgress, StoreError};
use crate::time::Instant;
use std::collections::BTreeMap;
use understudy_proto::{CopyId, Epoch, LogPosition, NodeId};

#[derive(Debug, Default)]
pub struct Streams {
    subscribers: BTreeMap<CopyId, Subscriber>,
    /// Who got the last chunk of a full copy.
    served: Option<CopyId>,
    /// How many streams to each node have records from the store under way, of all shards that are driven together.
    shares: Vec<(NodeId, usize)>,
}

#[derive(Debug)]
struct Subscriber {
    stream: u64,
    /// The last record that was sent.
    sent: LogPosition,
    window: Window,
    /// The copy catches up until it acknowledges this: the end of the log when it subscribed, or the last record read from the store.
    catch_up_end: Option<LogPosition>,
    /// There is more for it, and only the window keeps that back.
    held_back: bool,
    /// It gets chunks of a full copy, no records.
    copying: bool,
    /// It asked for the chunk after this, which waits for the node's pace.
    waits: Option<CopyProgress>,
    /// The last chunk of its full copy, which may have been sent on an earlier stream.
    sent_chunk: Option<SentChunk>,
    /// When it sent its newest acknowledgement, by its own clock.
    heard: Option<Instant>,
    /// It gets records, and may get a delta once no cut is open any more.
    put_off: bool,
    /// It wants records as they are logged.
    whole: bool,
    /// What it takes is staged beside its contents, where nothing can be run. It acknowledges nothing until it switched.
    staging: bool,
    given_back: GivenBack,
}

/// What a copy is fed with.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Feed {
    Records,
    /// Until no cut is open any more: then there may be a delta.
    RecordsForNow,
    /// Chunks of a full copy or a delta.
    Chunks,
}

impl Subscriber {
    fn new(subscribe: &Subscribe, feed: Feed, window: Window) -> Subscriber {
        let copying = feed == Feed::Chunks;
        Subscriber {
            stream: subscribe.stream,
            sent: subscribe.position,
            window,
            catch_up_end: None,
            held_back: false,
            copying,
            waits: None,
            sent_chunk: None,
            heard: None,
            put_off: feed == Feed::RecordsForNow,
            whole: subscribe.whole,
            staging: subscribe.copying.is_some(),
            given_back: GivenBack::default(),
        }
    }

    /// What this copy gets of a record.
    fn format(&self, format: ReplicationFormat) -> ReplicationFormat {
        match self.whole || self.staging {
            true => ReplicationFormat::Components,
            false => format,
        }
    }

    fn acknowledges(&mut self, ack: &Ack) {
        self.staging = false;
        self.heard = self.heard.max(Some(ack.sent));
        self.window.acknowledges(ack.position);
        self.catch_up_end.take_if(|end| *end <= ack.position);
    }

    /// Whether its records give way to those of other shards. Writers wait for an in-sync copy, however much it lacks.
    fn catches_up(&self, local: &LocalCopy, copy: CopyId) -> bool {
        let set = local.in_sync_set();
        self.catch_up_end.is_some() && !set.is_some_and(|set| set.members.contains(&copy))
    }
}

impl Streams {
    /// Whether the copy subscribed under this number before, or under a later one.
    pub fn is_overtaken(&self, copy: CopyId, stream: u64) -> bool {
        let known = self.subscribers.get(&copy);
        known.is_some_and(|known| known.stream >= stream)
    }

    /// Feeds the copy on the stream of that subscription, from where it is.
    pub fn register(&mut self, local: &LocalCopy, subscribe: &Subscribe, feed: Feed) {
        let before = self.subscribers.get(&subscribe.copy);
        let sent_chunk = before.and_then(|s| s.sent_chunk.clone());
        let (before, steps) = (before.map(|s| &s.window), local.settings().steps);
        let acknowledges = feed != Feed::Chunks && subscribe.copying.is_none();
        let window = match acknowledges && subscribe.waits_for_held_back {
            true => Window::probing(subscribe.credit, steps, before),
            false => Window::new(subscribe.credit),
        };
        let subscriber = Subscriber {
            catch_up_end: Some(local.position()).filter(|end| subscribe.position < *end),
            sent_chunk: sent_chunk.filter(|_| feed == Feed::Chunks),
            ..Subscriber::new(subscribe, feed, window)
        };
        self.subscribers.insert(subscribe.copy, subscriber);
    }

    /// The copy is fed no more until it subscribes again.
    pub fn forget(&mut self, copy: CopyId) {
        self.subscribers.remove(&copy);
    }

    /// The row changed. Who is not named is fed no more.
    pub fn on_row(&mut self, row: &Assignment) {
        self.subscribers.retain(|copy, _| row.has_follower(*copy));
    }

    /// No cut is open any more. Who is still far behind loses its stream, notices it with the next pulse, and subscribes again.
    pub fn end_put_off(&mut self, is_far_behind: impl Fn(LogPosition, CopyId) -> bool) {
        for (copy, subscriber) in &mut self.subscribers {
            if subscriber.put_off && is_far_behind(subscriber.sent, *copy) {
                // Under no number it takes nothing, and nothing of it is taken; where it stands the log is still needed.
                subscriber.stream = NO_STREAM;
                subscriber.window.close();
            }
        }
    }

    pub fn stream_of(&self, copy: CopyId) -> u64 {
        self.subscribers.get(&copy).map_or(0, |s| s.stream)
    }

    /// The nodes to which records from the store are under way.
    pub fn fed_from_store(&self) -> impl Iterator<Item = NodeId> {
        let fed = self
            .subscribers
            .iter()
            .filter(|(_, s)| s.window.has_share());
        fed.map(|(copy, _)| copy.node)
    }

    pub fn set_shares(&mut self, shares: &BTreeMap<NodeId, usize>) {
        self.shares.clear();
        self.shares
            .extend(shares.iter().map(|(node, streams)| (*node, *streams)));
    }

    /// The last record that the copy was sent, if the next ones wait for its acknowledgement.
    pub fn held_back_after(&self, copy: CopyId) -> Option<LogPosition> {
        let subscriber = self.subscribers.get(&copy)?;
        let waits = subscriber.held_back && subscriber.window.can_open() && !subscriber.staging;
        waits.then_some(subscriber.sent)
    }

    /// What to give back to a copy, so that it can tell its age.
    pub fn echo(&self, copy: CopyId) -> Option<Echo> {
        let subscriber = self.subscribers.get(&copy)?;
        let (stream, sent) = (subscriber.stream, subscriber.heard?);
        Some(Echo { stream, sent })
    }

    /// How far the copy's orphans came on that stream. `None`: it is not the one on which the copy is fed.
    pub fn given_back(&mut self, copy: CopyId, stream: u64) -> Option<&mut GivenBack> {
        let subscriber = self.subscribers.get_mut(&copy)?;
        (subscriber.stream == stream).then_some(&mut subscriber.given_back)
    }

    // ---- full copies

    /// The copy wants the chunk after this.
    pub fn wait_for_chunk(&mut self, copy: CopyId, after: CopyProgress) {
        if let Some(subscriber) = self.subscribers.get_mut(&copy) {
            subscriber.waits = Some(after);
        }
    }

    pub fn sent_chunk(&self, copy: CopyId) -> Option<&SentChunk> {
        self.subscribers.get(&copy)?.sent_chunk.as_ref()
    }

    pub fn on_chunk_sent(&mut self, copy: CopyId, continues: CopyProgress, at: Instant) {
        if let Some(subscriber) = self.subscribers.get_mut(&copy) {
            subscriber.sent_chunk = Some(SentChunk { continues, at });
        }
    }

    /// Who waits for a chunk of a full copy, on which stream, and after what: each in its turn, of those whose links have room.
    pub fn take_waiting(
        &mut self,
        has_room: impl Fn(NodeId) -> bool,
    ) -> Option<(CopyId, u64, CopyProgress)> {
        let waiting = self.subscribers.iter().filter(|(_, s)| s.waits.is_some());
        let waiting = waiting.filter(|(copy, _)| has_room(copy.node));
        let next = waiting.min_by_key(|(copy, _)| (Some(**copy) <= self.served, **copy));
        let copy = *next?.0;
        let subscriber = self.subscribers.get_mut(&copy)?;
        self.served = Some(copy);
        Some((copy, subscriber.stream, subscriber.waits.take()?))
    }

    pub fn has_waiting(&self) -> bool {
        self.subscribers.values().any(|s| s.waits.is_some())
    }

    // ---- records

    /// Whether the acknowledgement is of records that came on the copy's newest stream.
    pub fn is_of_newest(&self, ack: &Ack) -> bool {
        let subscriber = self.subscribers.get(&ack.copy);
        ack.stream != NO_STREAM && subscriber.is_some_and(|s| s.stream == ack.stream && !s.copying)
    }

    /// Such an acknowledgement came: more may be sent.
    pub fn on_ack(&mut self, ack: &Ack) {
        if let Some(subscriber) = self.subscribers.get_mut(&ack.copy) {
            subscriber.acknowledges(ack);
        }
    }

    /// The copy is waited for: what it gathers it is to write now.
    pub fn hurry(&self, copy: CopyId, epoch: Epoch, out: &mut Vec<Effect>) {
        let subscriber = self.subscribers.get(&copy);
        if let Some(subscriber) = subscriber.filter(|s| !s.copying && !s.window.is_empty()) {
            let nothing = Records {
                epoch,
                stream: subscriber.stream,
                records: Vec::new(),
                commit: LogPosition::ZERO,
                may_wait: false,
                catches_up: subscriber.catch_up_end.is_some(),
            };
            out.push(Effect::Send {
                to: copy.node,
                message: Message::Records(nothing),
            });
        }
    }

    /// in_sync: tells the copies how far everything is committed, unless records will soon.
    pub fn tell_commit(&self, local: &LocalCopy, epoch: Epoch, out: &mut Vec<Effect>) {
        let Some(commit) = local.committed().filter(|_| local.uncommitted() == 0) else {
            return;
        };
        let has_all = |(_, s): &(&CopyId, &Subscriber)| !s.copying && s.sent >= commit;
        for (copy, subscriber) in self.subscribers.iter().filter(has_all) {
            let told = Records {
                epoch,
                stream: subscriber.stream,
                records: Vec::new(),
                commit,
                may_wait: false,
                catches_up: subscriber.catches_up(local, *copy),
            };
            out.push(Effect::Send {
                to: copy.node,
                message: Message::Records(told),
            });
        }
    }

    /// Sends every copy what fits its window: lazy what is durable here, in_sync every record as soon as it is formed.
    pub fn feed(
        &mut self,
        local: &LocalCopy,
        context: &Context<'_>,
        log: &mut Log,
        may_wait: bool,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let (upto, commit) = match local.committed() {
            Some(committed) => (local.position(), committed),
            None => (local.durable(), LogPosition::ZERO),
        };
        let steps = local.settings().steps;
        let mut forms = SentForms::default();
        for (copy, subscriber) in &mut self.subscribers {
            let format = subscriber.format(log.format());
            let shares = self.shares.iter().find(|(node, _)| *node == copy.node);
            let streams = shares.map_or(0, |(_, streams)| *streams);
            subscriber.held_back = false;
            while !subscriber.copying && subscriber.sent < upto {
                let Some(bytes_max) = subscriber.window.next_message() else {
                    subscriber.held_back = true;
                    break;
                };
                // While the link has a backlog, a copy that catches up gets one step for each acknowledgement.
                let is_backlogged = subscriber.catches_up(local, *copy)
                    && !context.pace.has_room(copy.node, Bulk::Records);
                if is_backlogged && !subscriber.window.is_empty() {
                    subscriber.held_back = true;
                    break;
                }
                let bytes_max = match is_backlogged {
                    true => bytes_max.min(steps.records_bytes),
                    false => bytes_max,
                };
                let records = match log.tail_after(subscriber.sent, upto, bytes_max) {
                    Some(records) => records,
                    None if !subscriber.window.is_below_share(steps, streams) => {
                        subscriber.held_back = true;
                        break;
                    }
                    None => match read_after(local, context, subscriber.sent) {
                        Ok(records) => {
                            subscriber.window.were_read(&records);
                            let last = records.last().map(|cached| cached.record.pair);
                            subscriber.catch_up_end = subscriber.catch_up_end.max(last);
                            records
                        }
                        Err(error) => {
                            // It subscribes again when a pulse shows what it lacks.
                            log.cannot_feed(local, *copy, subscriber.sent, error)?;
                            subscriber.window.close();
                            break;
                        }
                    },
                };
                let Some(last) = records.last() else {
                    break;
                };
                subscriber.sent = last.record.pair;
                subscriber.window.sends(&records);
                let records = records.into_iter().map(|cached| forms.of(cached, format));
                let records: Vec<SentRecord> = records.collect();
                let message = Message::Records(Records {
                    epoch: log.epoch(),
                    stream: subscriber.stream,
                    records,
                    commit,
                    may_wait,
                    catches_up: subscriber.catches_up(local, *copy),
                });
                out.push(Effect::Send {
                    to: copy.node,
                    message,
                });
            }
        }
        log.shorten(local.durable(), self.sent_to_all(local));
        Ok(())
    }

    /// Up to where every copy of the row was sent the log. `None`: there is no other copy.
    fn sent_to_all(&self, local: &LocalCopy) -> Option<LogPosition> {
        let row = local.row();
        let copies = row.secondaries.iter().chain(&row.joining);
        let others = copies.filter(|copy| **copy != local.id());
        let sent = |copy: &CopyId| match self.subscribers.get(copy) {
            Some(subscriber) if !subscriber.copying => subscriber.sent,
            _ => LogPosition::ZERO,
        };
        others.map(sent).min()
    }
}

/// Records that are no longer kept for the copies.
fn read_after(
    local: &LocalCopy,
    context: &Context<'_>,
    after: LogPosition,
) -> Result<Vec<CachedRecord>, StoreError> {
    let (shard, generation) = (local.shard(), local.generation());
    let from = after.version.next();
    let bytes_max = local.settings().steps.records_bytes;
    let mut records = match context.stored.records(shard, generation, from, bytes_max) {
        Ok(records) => records,
        // No full copy takes the place of what is not committed.
        Err(error) => {
            local.endures(error.clone())?;
            vec![local.next_from_memory(after).ok_or(error)?]
        }
    };
    records.retain(|record| record.pair <= local.durable());
    Ok(records.into_iter().map(CachedRecord::new).collect())
}
