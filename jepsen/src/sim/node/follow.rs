//! What a copy tells subscribers of its committed log: what changed in their scope, what waits for consent there, and what became of
//! what they accepted. What subscribers say to the primary goes to the copy.

use super::calls::PendingCall;
use super::platform::{Leases, Platform, context};
use super::running::Running;
use crate::sim::distribution::Values;
use crate::sim::event::{FollowAnswer, FollowRequest, Packet};
use crate::sim::network::Endpoint;
use bytes::Bytes;
use std::collections::BTreeSet;
use understudy_client::subscriber::machine::{Offer, Part};
use understudy_proto::failure::Failure;
use understudy_proto::scope::Scope;
use understudy_proto::{LogPosition, ShardId};
use understudy_protocol::consent::{ConsentEvent, OPEN_PREFIX, OpenUpdate};
use understudy_protocol::object::Object;
use understudy_protocol::record::Record;
use understudy_protocol::record::conflict::is_reserved;
use understudy_protocol::shard::branch::holds;
use understudy_protocol::shard::effect::{Caller, Input, SubscriberCall};
use understudy_protocol::shard::subscriber_call::{SubscriberReply, SubscriberRequest};
use understudy_protocol::shard::{LogView, ReadLevel, Replica};
use understudy_protocol::store::Stored;

impl Running {
    // ---- what subscribers say to the primary

    pub fn on_subscriber(
        &mut self,
        from: Endpoint,
        shard: ShardId,
        asks: SubscriberRequest,
        platform: &mut Platform,
    ) {
        let caller = self.caller(PendingCall::Subscriber { endpoint: from });
        let input = Input::Subscriber(SubscriberCall { caller, asks });
        if !self.step(shard, input, platform) {
            let failure = self.not_here(shard);
            self.on_subscriber_answered(caller, Err(failure), platform);
        }
    }

    pub fn on_subscriber_answered(
        &mut self,
        caller: Caller,
        answer: Result<SubscriberReply, Failure>,
        platform: &mut Platform,
    ) {
        if let Some(PendingCall::Subscriber { endpoint }) = self.pending_calls.remove(&caller) {
            platform.send(endpoint, Packet::SubscriberAnswered(answer));
        }
    }

    // ---- what they ask of any copy

    /// Who gets no answer asks again, perhaps another node.
    pub fn on_follow(&self, from: Endpoint, request: FollowRequest, platform: &mut Platform) {
        if let Some(answer) = self.follow(&request, platform) {
            platform.send(from, Packet::Followed(Box::new(answer)));
        }
    }

    fn follow(&self, request: &FollowRequest, platform: &Platform) -> Option<FollowAnswer> {
        let replica = self.copies.get(request.shard)?;
        replica.check_readable().ok()?;
        if platform.disk.untold > 0 {
            // The disk has more than the copy knows of.
            return None;
        }
        let view = replica.log_view();
        let reader = Reader {
            running: self,
            replica,
            platform,
            view,
            request,
        };
        reader.answer()
    }
}

struct Reader<'a> {
    running: &'a Running,
    replica: &'a Replica,
    platform: &'a Platform<'a>,
    view: LogView,
    request: &'a FollowRequest,
}

impl Reader<'_> {
    fn answer(&self) -> Option<FollowAnswer> {
        let (through, scope) = (self.view.durable, &self.request.scope);
        let has = self.request.has.as_ref();
        if has.is_some_and(|(at, _)| *at > through) {
            // This copy is behind.
            return None;
        }
        let is_here = |at: LogPosition| holds(&self.view.epoch_starts, through, at);
        let cut_off = has.is_some_and(|(at, _)| !is_here(*at));
        let reaches = |at: LogPosition| !cut_off && at >= self.view.base;
        let since = has.filter(|(at, had)| reaches(*at) && had == scope);
        let answer = |part, outcome| FollowAnswer {
            number: self.request.number,
            part,
            outcome,
            open: Vec::new(),
            cut_off,
        };
        let mut answer = match since {
            None => answer(self.whole()?, None),
            Some((at, _)) => {
                let records = self.records_after(*at)?;
                if let Some(outcome) = self.outcome(&records) {
                    return Some(answer(self.part(), Some(outcome)));
                }
                answer(self.changes(&records)?, None)
            }
        };
        answer.open = self.open()?;
        Some(answer)
    }

    fn part(&self) -> Part<Values> {
        Part {
            through: self.view.durable,
            objects: Vec::new(),
            deleted: Vec::new(),
            unchanged: Vec::new(),
            whole: false,
            more: false,
        }
    }

    fn records_after(&self, at: LogPosition) -> Option<Vec<Record>> {
        let (shard, generation) = (self.request.shard, self.view.generation);
        let from = at.version.next();
        let store = &self.platform.disk.store;
        let records = store.records(shard, generation, from, usize::MAX).ok()?;
        let known = records
            .iter()
            .filter(|record| record.pair <= self.view.durable);
        let decoded = known.map(|record| Record::decode(&record.bytes).ok());
        decoded.map(|read| read.map(|(record, _)| record)).collect()
    }

    /// What became of the update that the subscriber accepted, when nothing else of its scope changed before.
    fn outcome(&self, records: &[Record]) -> Option<(LogPosition, bool)> {
        let accepted = self.request.accepted?;
        for record in records {
            if let Ok(Some(ConsentEvent::Decided {
                update,
                opened,
                applied,
            })) = ConsentEvent::of(record)
                && (update, opened) == accepted
            {
                return Some((record.pair, applied));
            }
            if !written(record, &self.request.scope).is_empty() {
                return None;
            }
        }
        None
    }

    fn changes(&self, records: &[Record]) -> Option<Part<Values>> {
        let keys = records
            .iter()
            .flat_map(|record| written(record, &self.request.scope));
        let keys: BTreeSet<Bytes> = keys.collect();
        let mut part = self.part();
        self.read(keys.into_iter().collect(), &mut part)?;
        Some(part)
    }

    fn whole(&self) -> Option<Part<Values>> {
        let keys = self.objects(&[])?.into_iter().map(|(key, _)| key);
        let wanted = |key: &Bytes| !is_reserved(key) && self.request.scope.holds(key);
        let mut part = self.part();
        part.whole = true;
        self.read(keys.filter(wanted).collect(), &mut part)?;
        Some(part)
    }

    /// As the copy shows them.
    fn read(&self, keys: Vec<Bytes>, part: &mut Part<Values>) -> Option<()> {
        let (running, leases) = (self.running, Leases(&self.running.control));
        let context = context(self.platform, &leases, &running.clients, &running.pace);
        let read = self.replica.read(&context, &keys, ReadLevel::Any).ok()?;
        for (key, object) in keys.into_iter().zip(read.objects) {
            match object {
                Some(object) => part.objects.push((key, values(object))),
                None => part.deleted.push(key),
            }
        }
        Some(())
    }

    /// What waits for consent, of what concerns the subscriber.
    fn open(&self) -> Option<Vec<Offer<Values>>> {
        let mut open = Vec::new();
        for (key, object) in self.objects(OPEN_PREFIX)? {
            let (update, kept) = OpenUpdate::of_object(&key, &object).ok()?;
            let scope = &self.request.scope;
            let changes = kept
                .objects
                .into_iter()
                .filter(|(key, _)| !is_reserved(key) && scope.holds(key));
            let values = |components| Values {
                written_at: object.last.pair,
                components,
            };
            let changes: Vec<_> = changes.map(|(key, it)| (key, it.map(values))).collect();
            if !changes.is_empty() {
                open.push(Offer {
                    update,
                    opened: object.last.pair,
                    changes,
                });
            }
        }
        Some(open)
    }

    fn objects(&self, prefix: &[u8]) -> Option<Vec<(Bytes, Object)>> {
        let (shard, generation) = (self.request.shard, self.view.generation);
        let after = (!prefix.is_empty()).then_some(prefix);
        let store = &self.platform.disk.store;
        let page = store
            .objects_after(shard, generation, after, usize::MAX)
            .ok()?;
        let mut objects = page.items;
        objects.retain(|(key, _)| key.starts_with(prefix));
        Some(objects)
    }
}

/// Keys in the scope that the record changes.
fn written(record: &Record, scope: &Scope) -> Vec<Bytes> {
    let writes = record.changes().iter().filter(|change| change.is_write());
    let keys = writes.map(|change| &change.key);
    keys.filter(|key| !is_reserved(key) && scope.holds(key))
        .cloned()
        .collect()
}

fn values(object: Object) -> Values {
    let components = object.components.into_iter();
    Values {
        written_at: object.last.pair,
        components: components.map(|c| (c.name, c.value)).collect(),
    }
}
