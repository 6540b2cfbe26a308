//! A node's side of the simulated distribution. Any replica serves subscribers from its committed log: the changes in
//! their scope, the updates that wait for consent, and the outcome of an accepted update. Requests for the primary are
//! passed to the replica.

use super::calls::PendingCall;
use super::platform::{Leases, Platform, context};
use super::running::Running;
use crate::sim::distribution::Values;
use crate::sim::event::{FeedResponse, FollowRequest, Packet};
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
use understudy_protocol::shard::branch::contains;
use understudy_protocol::shard::effect::{Caller, Input, SubscriberCall};
use understudy_protocol::shard::subscriber_call::{SubscriberReply, SubscriberRequest};
use understudy_protocol::shard::{LogView, ReadLevel, Replica};
use understudy_protocol::store::Stored;

impl Running {
    // ---- subscribers' requests to the primary

    pub fn on_subscriber(
        &mut self,
        from: Endpoint,
        shard: ShardId,
        request: SubscriberRequest,
        platform: &mut Platform,
    ) {
        let caller = self.add_call(PendingCall::Subscriber(from));
        let input = Input::Subscriber(SubscriberCall { caller, request });
        if !self.step(shard, input, platform) {
            let failure = self.not_primary(shard);
            self.on_subscriber_response(caller, Err(failure), platform);
        }
    }

    pub fn on_subscriber_response(
        &mut self,
        caller: Caller,
        response: Result<SubscriberReply, Failure>,
        platform: &mut Platform,
    ) {
        if let Some(PendingCall::Subscriber(endpoint)) = self.pending_calls.remove(&caller) {
            platform.send(endpoint, Packet::SubscriberResponse(response));
        }
    }

    // ---- polls, which any replica serves

    /// Serves a poll if possible. A subscriber that gets no response polls again, possibly at another node.
    pub fn on_follow(&self, from: Endpoint, request: FollowRequest, platform: &mut Platform) {
        if let Some(response) = self.follow(&request, platform) {
            platform.send(from, Packet::Followed(Box::new(response)));
        }
    }

    fn follow(&self, request: &FollowRequest, platform: &Platform) -> Option<FeedResponse> {
        let replica = self.copies.get(request.shard)?;
        replica.check_readable().ok()?;
        if platform.disk.unreported > 0 {
            // The disk is ahead of what the replica knows to be durable.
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
        reader.response()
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
    fn response(&self) -> Option<FeedResponse> {
        let (through, scope) = (self.view.durable, &self.request.scope);
        let current = self.request.state.as_ref();
        if current.is_some_and(|(at, _)| *at > through) {
            // This replica is behind the subscriber.
            return None;
        }
        let is_in_log = |at: LogPosition| contains(&self.view.epoch_starts, through, at);
        let cut_off = current.is_some_and(|(at, _)| !is_in_log(*at));
        let is_retained = |at: LogPosition| !cut_off && at >= self.view.base;
        let since = current.filter(|(at, old_scope)| is_retained(*at) && old_scope == scope);
        let answer = |part, outcome| FeedResponse {
            number: self.request.number,
            part,
            outcome,
            open: Vec::new(),
            cut_off,
        };
        let mut answer = match since {
            None => answer(self.snapshot()?, None),
            Some((at, _)) => {
                let records = self.records_after(*at)?;
                if let Some(outcome) = self.outcome(&records) {
                    return Some(answer(self.empty_part(), Some(outcome)));
                }
                answer(self.changes(&records)?, None)
            }
        };
        answer.open = self.open_updates()?;
        Some(answer)
    }

    fn empty_part(&self) -> Part<Values> {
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
        let durable = records
            .iter()
            .filter(|record| record.position <= self.view.durable);
        let decoded = durable.map(|record| Record::decode(&record.bytes).ok());
        decoded.map(|read| read.map(|(record, _)| record)).collect()
    }

    /// Returns the outcome of the update that the subscriber accepted, unless something else in its scope changed
    /// before.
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
                return Some((record.position, applied));
            }
            if !written_keys(record, &self.request.scope).is_empty() {
                return None;
            }
        }
        None
    }

    fn changes(&self, records: &[Record]) -> Option<Part<Values>> {
        let keys = records
            .iter()
            .flat_map(|record| written_keys(record, &self.request.scope));
        let keys: BTreeSet<Bytes> = keys.collect();
        let mut part = self.empty_part();
        self.read(keys.into_iter().collect(), &mut part)?;
        Some(part)
    }

    fn snapshot(&self) -> Option<Part<Values>> {
        let keys = self.objects(&[])?.into_iter().map(|(key, _)| key);
        let in_scope = |key: &Bytes| !is_reserved(key) && self.request.scope.holds(key);
        let mut part = self.empty_part();
        part.whole = true;
        self.read(keys.filter(in_scope).collect(), &mut part)?;
        Some(part)
    }

    /// Reads the keys through the replica and adds them to `part`.
    fn read(&self, keys: Vec<Bytes>, part: &mut Part<Values>) -> Option<()> {
        let (running, leases) = (self.running, Leases(&self.running.control));
        let context = context(self.platform, &leases, &running.clients, &running.links);
        let read = self.replica.read(&context, &keys, ReadLevel::Any).ok()?;
        for (key, object) in keys.into_iter().zip(read.objects) {
            match object {
                Some(object) => part.objects.push((key, values(object))),
                None => part.deleted.push(key),
            }
        }
        Some(())
    }

    /// Returns the updates in the subscriber's scope that wait for consent.
    fn open_updates(&self) -> Option<Vec<Offer<Values>>> {
        let mut open = Vec::new();
        for (key, object) in self.objects(OPEN_PREFIX)? {
            let (update, stored) = OpenUpdate::of_object(&key, &object).ok()?;
            let scope = &self.request.scope;
            let changes = stored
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

/// Returns the keys in the scope that the record changes.
fn written_keys(record: &Record, scope: &Scope) -> Vec<Bytes> {
    let writes = record.changes().iter().filter(|change| change.is_write());
    let keys = writes.map(|change| &change.key);
    keys.filter(|key| !is_reserved(key) && scope.holds(key))
        .cloned()
        .collect()
}

fn values(object: Object) -> Values {
    let components = object.visible_components().iter().cloned();
    Values {
        written_at: object.last.pair,
        components: components.map(|c| (c.name, c.value)).collect(),
    }
}
