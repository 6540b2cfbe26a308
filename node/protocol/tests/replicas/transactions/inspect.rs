//! Test fixture: queries on a cluster's responses, objects and logs.

use super::cluster::Cluster;
use super::requests::{key, shard_of};
use bytes::Bytes;
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::{LogPosition, Version};
use understudy_protocol::object::{Object, Value};
use understudy_protocol::outcome::Outcome;
use understudy_protocol::record::conflict::{Conflict, is_conflict_key};
use understudy_protocol::record::{Body, Record};
use understudy_protocol::request::Op;
use understudy_protocol::shard::TransactionReport;
use understudy_protocol::shard::effect::{Caller, ReadLevel, WriteResponse};
use understudy_protocol::store::Stored;
use understudy_protocol::transaction::is_transaction_key;

/// The version after the epoch start and the write with which each shard is created.
const FIRST_VERSION: Version = Version(3);

/// Returns the value of a counter. An absent object counts as 0.
pub fn counter(object: Option<&Object>) -> i64 {
    match object.map(|object| &object.components[0].value) {
        Some(Value::Counter(value)) => *value,
        Some(Value::Data(_)) => panic!("the object is not a counter"),
        None => 0,
    }
}

/// Names the role of a record in the protocol.
pub fn role(record: &Record) -> &'static str {
    let body = match &record.body {
        Body::Request(body) => body,
        Body::Conflict(_) => return "conflict",
        Body::EpochStart => return "epoch start",
        Body::Expiry(_) => return "dedup expiry",
    };
    match body.ops.first() {
        _ if body.finished_intent().is_some() => "finish",
        _ if body.is_part() => "decision",
        Some(Op::Put { key, .. }) if is_transaction_key(key) => "intent",
        Some(Op::Delete { key }) if is_transaction_key(key) => "forget",
        _ if record.is_expiry_of_objects() => "expiry",
        _ => "write",
    }
}

impl Cluster {
    // ---- responses

    pub fn is_waiting(&self, caller: Caller) -> bool {
        !self.replies.contains_key(&caller) && !self.reads.contains_key(&caller)
    }

    #[track_caller]
    pub fn answer(&self, caller: Caller) -> &WriteResponse {
        let reply = self.replies.get(&caller).expect("the write has a response");
        reply.as_ref().unwrap()
    }

    #[track_caller]
    pub fn outcome(&self, caller: Caller) -> Outcome {
        self.answer(caller).outcome.clone()
    }

    /// Returns the counters that a read returned.
    #[track_caller]
    pub fn values(&self, caller: Caller) -> Vec<i64> {
        let reply = self.reads.get(&caller).expect("the read has a response");
        let objects = &reply.as_ref().unwrap().objects;
        objects.iter().map(|it| counter(it.as_ref())).collect()
    }

    #[track_caller]
    fn failure(&self, caller: Caller) -> &Failure {
        let of_write = self.replies.get(&caller).and_then(|it| it.as_ref().err());
        let of_read = self.reads.get(&caller).and_then(|it| it.as_ref().err());
        of_write.or(of_read).expect("the request has failed")
    }

    #[track_caller]
    pub fn error(&self, caller: Caller) -> (Reason, Applied) {
        let failure = self.failure(caller);
        (failure.reason, failure.applied)
    }

    #[track_caller]
    pub fn blocking_shard(&self, caller: Caller) -> &str {
        &self.failure(caller).metadata["blocking_shard"]
    }

    // ---- the state of the primaries

    /// Reads the object at the level `ANY`, which ignores locks.
    pub fn object(&self, name: &str) -> Option<Object> {
        let node = &self.nodes[self.primary(shard_of(name))];
        let context = node.env.context(self.now, &self.clients);
        let response = node.replica().read(&context, &[key(name)], ReadLevel::Any);
        response.unwrap().objects.remove(0)
    }

    pub fn balance(&self, name: &str) -> i64 {
        counter(self.object(name).as_ref())
    }

    pub fn balances(&self) -> [i64; 3] {
        ["a0", "b1", "c2"].map(|name| self.balance(name))
    }

    pub fn report(&self, shard: u32) -> TransactionReport {
        let node = &self.nodes[self.primary(shard)];
        let context = node.env.context(self.now, &self.clients);
        node.replica().transactions(&context)
    }

    fn objects(&self, at: usize) -> Vec<(Bytes, Object)> {
        let node = &self.nodes[at];
        let (store, generation) = (&node.env.store, node.replica().log_view().generation);
        let page = store.objects_after(node.shard, generation, None, usize::MAX);
        page.unwrap().items
    }

    /// Returns the number of committed intents and decisions.
    pub fn slots(&self, shard: u32) -> usize {
        let objects = self.objects(self.primary(shard));
        objects
            .iter()
            .filter(|it| is_transaction_key(&it.0))
            .count()
    }

    /// Returns each open conflict, with the position of the record that stored it.
    pub fn conflicts(&self, shard: u32) -> Vec<(Conflict, LogPosition)> {
        let objects = self.objects(self.primary(shard));
        let conflicts = objects.iter().filter(|it| is_conflict_key(&it.0));
        let decode = |object: &Object| (Conflict::of_object(object).unwrap(), object.last.pair);
        conflicts.map(|it| decode(&it.1)).collect()
    }

    /// Returns the records since the cluster was created, including those that are not committed.
    pub fn records(&self, shard: u32) -> Vec<Record> {
        let node = &self.nodes[self.primary(shard)];
        let (store, generation) = (&node.env.store, node.replica().log_view().generation);
        let records = store.records(node.shard, generation, FIRST_VERSION, usize::MAX);
        let records = records.unwrap().into_iter();
        records
            .map(|it| Record::decode(&it.bytes).unwrap().0)
            .collect()
    }

    /// Returns the roles of the records that involve objects.
    pub fn log(&self, shard: u32) -> Vec<&'static str> {
        let records = self.records(shard);
        let records = records.iter().filter(|it| !it.changes().is_empty());
        records.map(role).collect()
    }

    fn has_secondary(&self, shard: u32) -> bool {
        !self.assignments[shard as usize].secondaries.is_empty()
    }

    /// Whether the shard holds no lock, memory, intent or decision, and all its replicas have applied the whole log.
    pub fn is_idle(&self, shard: u32) -> bool {
        let replica = |at: usize| self.nodes[at].replica();
        let primary = replica(self.primary(shard));
        let has_applied = |at| replica(at).report().applied == primary.report().position;
        has_applied(self.primary(shard))
            && (!self.has_secondary(shard) || has_applied(self.secondary(shard)))
            && self.report(shard) == TransactionReport::default()
            && primary.load().pending_bytes == 0
            && self.slots(shard) == 0
    }

    pub fn assert_replicas_agree(&self, shard: u32) {
        if self.has_secondary(shard) {
            let [first, second] = [self.primary(shard), self.secondary(shard)].map(|at| {
                let checksum = self.nodes[at].replica().report().checksum;
                (checksum, self.objects(at))
            });
            assert!(first == second, "the replicas of shard {shard} differ");
        }
    }
}
