//! Decides which new shard gets each item of a shard that is split, by a restore or because its namespace grows.
//!
//! A key's shard is its hash modulo the number of shards. With a multiple of N shards, the keys of source shard i
//! therefore go to the shards i, i + N, i + 2N and so on: its *targets*. No target has keys of two source shards.

use crate::assignment::Children;
use crate::codec::Malformed;
use crate::object::{Object, Value};
use crate::outcome::Outcome;
use crate::policy::ConflictPolicy;
use crate::record::change::Change;
use crate::record::conflict::{
    Conflict, ConflictBody, ConflictReason, is_conflict_key, is_reserved,
};
use crate::record::{Body, Record, RequestBody};
use crate::request::Op;
use crate::store::Orphan;
use crate::tables::Reservation;
use crate::transaction::{Intent, RecordRole, Stored, is_transaction_key, writes};
use crate::ttl::parse_index_key;
use bytes::Bytes;
use understudy_proto::ShardId;
use understudy_proto::shard_of_key::shard_index;

/// The targets of one source shard.
#[derive(Clone, Debug)]
pub struct Split {
    /// In the order of their indexes. Never empty.
    targets: Vec<ShardId>,
    source_shards: u32,
    shards: u32,
    policy: ConflictPolicy,
}

impl Split {
    pub fn new(reservation: &Reservation, source_index: usize) -> Split {
        let (namespace, sources) = (&reservation.namespace, reservation.stores.len());
        let targets = namespace.shard_ids().skip(source_index).step_by(sources);
        Split {
            targets: targets.collect(),
            source_shards: sources as u32,
            shards: namespace.shards,
            policy: namespace.settings.conflicts,
        }
    }

    /// Returns the split of a running shard, which has no orphans.
    pub fn of_children(children: Children) -> Split {
        Split {
            targets: children.ids().collect(),
            source_shards: children.stride,
            shards: children.stride * children.count,
            policy: ConflictPolicy::default(),
        }
    }

    pub(crate) fn targets(&self) -> &[ShardId] {
        &self.targets
    }

    /// Returns the target of any key but a conflict's. An entry of the expiry index follows its object. Intents and
    /// decisions stay in the first target, until `divide_transaction` replaces them.
    pub(crate) fn target_of_key(&self, key: &Bytes) -> ShardId {
        if is_transaction_key(key) {
            return self.targets[0];
        }
        let expiring = parse_index_key(key).map(|(_, key)| key);
        let index = shard_index(expiring.as_ref().unwrap_or(key), self.shards);
        self.targets[(index / self.source_shards) as usize]
    }

    /// Returns the values that an intent's or a decision's slot gets in the targets. `None` frees the slot.
    pub(crate) fn divide_transaction(
        &self,
        object: &Object,
    ) -> Result<Vec<(ShardId, Option<Bytes>)>, Malformed> {
        let intent = match Stored::of_object(object)? {
            Stored::Intent(intent) => intent,
            Stored::Decision(mut decision) => {
                let writers = decision.writers.iter().flat_map(|&(index, intent)| {
                    let targets = (index..self.shards).step_by(self.source_shards as usize);
                    targets.map(move |target| (target, intent))
                });
                decision.writers = writers.collect();
                return Ok(vec![(self.targets[0], Some(decision.encode()))]);
            }
        };
        let piece = |target: &ShardId| {
            let (mut part, is_here) = (intent.part.clone(), |key: &Bytes| {
                self.target_of_key(key) == *target
            });
            part.ops.retain(|op| is_here(op.key()));
            part.preconditions.retain(|it| is_here(it.key()));
            let encode = || Intent::encode(intent.attempt, intent.time_ms, &part, intent.parts);
            (*target, writes(&part.ops).then(encode))
        };
        Ok(self.targets.iter().map(piece).collect())
    }

    /// Returns the target of an object. A conflict follows the first key of its request.
    pub(crate) fn target_of_object(&self, key: &Bytes, object: &Object) -> ShardId {
        if !is_conflict_key(key) {
            return self.target_of_key(key);
        }
        let conflict = Conflict::of_object(object);
        conflict.map_or(self.targets[0], |it| self.target_of_request(it.request()))
    }

    /// A resolution follows its conflict, and any other request its first key.
    fn target_of_request(&self, request: &RequestBody) -> ShardId {
        if let Some(conflict) = resolved_conflict(request) {
            return self.target_of_request(conflict.request());
        }
        let first = user_keys(request).next();
        first.map_or(self.targets[0], |key| self.target_of_key(key))
    }

    /// Rewrites an orphan for its target. An orphan with keys in several targets cannot be applied atomically any more,
    /// so it becomes a conflict, unless it failed or the policy discards it.
    pub fn relocate_orphan(&self, orphan: Orphan) -> Result<(ShardId, Orphan), Malformed> {
        let (mut record, _) = Record::decode(&orphan.record.bytes)?;
        let target = match &record.body {
            Body::Request(request) => self.target_of_request(request),
            Body::Conflict(body) => self.target_of_request(body.conflict.request()),
            Body::EpochStart | Body::Expiry(_) => self.targets[0],
        };
        record.shard = target;
        if let Body::Request(request) = &record.body
            && matches!(request.outcome, Outcome::Applied(_))
            && user_keys(request).any(|key| self.target_of_key(key) != target)
        {
            let mut request = (**request).clone();
            // Participants may have applied their parts, so a decision is never discarded. A finish record has its intent.
            let is_decision = request.role() == RecordRole::Decision;
            if request.is_part() {
                request.keep_only_part();
            }
            // The primary fills in the last writers when it logs the conflict.
            let last_writers = vec![None; request.changes.len()];
            let original = record.with_body(request).into_original();
            let conflict = Conflict::new(ConflictReason::Undecidable, original, last_writers);
            record.body = Body::Conflict(Box::new(match self.policy {
                ConflictPolicy::Discard if !is_decision => ConflictBody::discarded(conflict, None),
                _ => ConflictBody::new(conflict, None, None),
            }));
        }
        let record = record.encode();
        Ok((target, Orphan { record, ..orphan }))
    }
}

/// Returns the conflict that the request deleted, from the old value in its change.
fn resolved_conflict(request: &RequestBody) -> Option<Conflict> {
    let change = request.changes.iter().find(|it| is_conflict_key(&it.key))?;
    match &change.components.first()?.change {
        Change::Set {
            old: Some((Value::Data(bytes), _)),
            ..
        } => Conflict::decode(bytes).ok(),
        _ => None,
    }
}

fn user_keys(request: &RequestBody) -> impl Iterator<Item = &Bytes> {
    let changed = request.changes.iter().map(|change| &change.key);
    let keys = changed.chain(request.ops.iter().map(Op::key));
    keys.filter(|key| !is_reserved(key))
}
