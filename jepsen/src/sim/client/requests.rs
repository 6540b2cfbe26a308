//! Builds a client's requests: from workload steps, as late duplicates of old requests, and as resolutions of
//! conflicts.

use super::{Client, ClusterLayout};
use crate::sim::env::Env;
use crate::sim::event::{Call, FreshRead};
use crate::sim::workload::{Condition, Level, Operation, SUM_PREFIX, Step};
use bytes::Bytes;
use understudy_client::ShardTokens;
use understudy_proto::shard_of_key::shard_index;
use understudy_proto::{LogPosition, NamespaceId, RequestId, Sequence, ShardId};
use understudy_protocol::computed::{self, DELETE_PREFIX};
use understudy_protocol::object::Value;
use understudy_protocol::record::conflict::resolution;
use understudy_protocol::request::{Op, Precondition, Request};
use understudy_protocol::shard::{Freshness, ReadLevel};
use understudy_protocol::time::Duration;

/// The chance that a step resolves a conflict, once there are any.
const RESOLVE_PERMILLE: u32 = 60;

/// A step that is ready to be sent.
#[derive(Clone, Debug)]
pub enum PreparedStep {
    Write {
        request: Request,
        copies: u32,
        keys: Vec<String>,
    },
    Read {
        keys: Vec<Bytes>,
        level: Level,
    },
}

impl PreparedStep {
    /// Returns the call for the next attempt. `tokens` are the client's session tokens for the shard.
    pub fn next_call(&mut self, tokens: Option<&ShardTokens>, timeout: Duration) -> Call {
        let (keys, level) = match self {
            PreparedStep::Write {
                request, copies, ..
            } => {
                let retry = as_retry(request.clone());
                return Call::write(std::mem::replace(request, retry), *copies, timeout);
            }
            PreparedStep::Read { keys, level } => (keys.clone(), *level),
        };
        let freshness = match level {
            Level::Primary => {
                return Call::Read {
                    keys,
                    level: ReadLevel::Primary,
                };
            }
            Level::Any => {
                return Call::Read {
                    keys,
                    level: ReadLevel::Any,
                };
            }
            Level::Session => Freshness::Session(tokens.cloned().unwrap_or_default().pairs()),
            Level::Bounded { staleness_ms } => {
                Freshness::Bounded(Duration::from_millis(staleness_ms))
            }
        };
        Call::FreshRead(FreshRead::of_keys(keys, freshness, timeout))
    }
}

/// An update that a client keeps in order to send it again.
#[derive(Clone, Debug)]
pub struct SentUpdate {
    shard: ShardId,
    pub request: Request,
    keys: Vec<String>,
}

impl SentUpdate {
    pub fn new(shard: ShardId, request: &Request, keys: &[String]) -> SentUpdate {
        SentUpdate {
            shard,
            request: request.clone(),
            keys: keys.to_vec(),
        }
    }

    /// Returns the update's shard, and a step that waits for this number of secondaries.
    fn prepare(self, copies: u32) -> (ShardId, PreparedStep) {
        let (request, keys) = (self.request, self.keys);
        (
            self.shard,
            PreparedStep::Write {
                request,
                copies,
                keys,
            },
        )
    }
}

impl ClusterLayout {
    /// The first half of the shards belongs to the first namespace and the rest to the second, so that their modes can
    /// differ. A single namespace has all shards, and keeps this id in fingerprints when it grows.
    pub fn namespace_of(&self, shard: ShardId) -> NamespaceId {
        if self.is_single {
            return NamespaceId(1);
        }
        let number = shard.0 - self.first_shard.0;
        NamespaceId(1 + number / u64::from(self.shards / 2))
    }
}

impl Client {
    /// Picks an old request to resend, as if the network delivered it late. A chosen one is resent only once.
    pub(super) fn late_duplicate(
        &mut self,
        chosen: Option<usize>,
    ) -> Option<(ShardId, PreparedStep)> {
        let index = self.rng.index(self.past.len().max(1));
        let update = match chosen {
            Some(chosen) => self.past.remove(chosen)?,
            None => self.past.get(index).cloned()?,
        };
        Some(update.prepare(0))
    }

    /// Sometimes resolves a conflict that was seen recently or long ago, by keeping the current value or writing
    /// another.
    pub(super) fn resolve_conflict(
        &mut self,
        env: &Env,
    ) -> Option<(Step, (ShardId, PreparedStep))> {
        if env.conflicts.is_empty() || !self.decisions.permille(RESOLVE_PERMILLE) {
            return None;
        }
        let mut conflict = env.conflicts[self.decisions.index(env.conflicts.len())].clone();
        if env.world.growth.is_some() {
            // The server refuses a resolution whose keys a growth has separated.
            let shard_of = |key: &Bytes| shard_index(key, env.world.shards_max());
            let first = conflict.objects.first().map(|(key, _)| shard_of(key));
            conflict
                .objects
                .retain(|(key, _)| Some(shard_of(key)) == first);
        }
        self.sequence += 1;
        let id = RequestId {
            client: self.id,
            sequence: Sequence(self.sequence),
        };
        let text = |key: &Bytes| String::from_utf8_lossy(key).into_owned();
        let keys: Vec<String> = conflict.objects.iter().map(|(key, _)| text(key)).collect();
        let overwrites = self.decisions.permille(600);
        let operations: Vec<Operation> = keys
            .iter()
            .take(usize::from(overwrites))
            .filter(|key| !key.starts_with(SUM_PREFIX))
            .map(|key| Operation::Put {
                key: key.clone(),
                value: format!("decided by {} with {}", self.number, self.sequence),
            })
            .collect();
        let conditions = conflict.objects.into_iter().map(|(key, last)| match last {
            Some(position) => Precondition::WrittenAt { key, position },
            None => Precondition::Absent { key, absent: true },
        });
        // Without preconditions on the objects, the resolution depends only on the conflict entry.
        let conditions = match self.decisions.permille(700) {
            true => conditions.collect(),
            false => Vec::new(),
        };
        let shard = conflict.shard;
        let namespace = self.layout.namespace_of(shard);
        let ops = operations.iter().map(to_op).collect();
        let floor = Sequence(0);
        let request = resolution(id, namespace, conflict.reference, ops, conditions, floor);
        let update = SentUpdate::new(shard, &request, &keys);
        self.last = Some(update.clone());
        let step = Step::Update {
            operations,
            conditions: Vec::new(),
            copies: 0,
        };
        Some((step, update.prepare(0)))
    }

    pub(super) fn prepare(&mut self, step: &Step) -> Option<(ShardId, PreparedStep)> {
        let shard = |key: &str| {
            let index = shard_index(key.as_bytes(), self.layout.shards);
            ShardId(self.layout.first_shard.0 + u64::from(index))
        };
        match step {
            Step::Update {
                operations,
                conditions,
                copies,
            } => {
                let shard = shard(step.key()?);
                self.sequence += 1;
                let request = self.request(shard, self.next_id(), operations, conditions);
                let keys: Vec<String> = operations.iter().map(|o| o.key().to_string()).collect();
                self.last = Some(SentUpdate::new(shard, &as_retry(request.clone()), &keys));
                Some(SentUpdate::new(shard, &request, &keys).prepare(*copies))
            }
            Step::Again => Some(self.last.clone()?.prepare(0)),
            Step::Misuse { operations } => {
                let (own, last) = (shard(step.key()?), self.last.as_ref()?);
                if self.layout.is_single && last.shard != own {
                    // The last update resolved a conflict in another shard.
                    return None;
                }
                let request = self.request(last.shard, last.request.id, operations, &[]);
                Some(SentUpdate::new(last.shard, &request, &[]).prepare(0))
            }
            Step::Read { keys, level } => {
                let shard = shard(step.key()?);
                let keys = keys.iter().map(|key| Bytes::from(key.clone())).collect();
                let level = *level;
                Some((shard, PreparedStep::Read { keys, level }))
            }
        }
    }

    /// Returns the id of the update with the current sequence number.
    fn next_id(&self) -> RequestId {
        let id = RequestId {
            client: self.id,
            sequence: Sequence(self.sequence),
        };
        match self.uses_keys && self.sequence.is_multiple_of(3) {
            true => RequestId::from_idempotency_key(id.to_string().as_bytes()),
            false => id,
        }
    }

    fn request(
        &self,
        shard: ShardId,
        id: RequestId,
        ops: &[Operation],
        conditions: &[Condition],
    ) -> Request {
        let number = id.sequence.0;
        let namespace = self.layout.namespace_of(shard);
        let floor = if self.sends_floor { number - 1 } else { 0 };
        if let ([Operation::Delete { key }], []) = (ops, conditions)
            && let Some((function, input)) = computed_deletion(key, number)
        {
            let call = computed::Call {
                function: function.to_string(),
                input: input.into(),
                first_attempt: true,
            };
            return Request::call(id, namespace, call, Sequence(floor));
        }
        let ops = ops.iter().map(to_op).collect();
        let conditions = conditions.iter().map(precondition).collect();
        Request::new(id, namespace, ops, conditions, Sequence(floor))
    }
}

/// Returns the name and input of a function with which the primary computes the deletion, or `None` for an ordinary
/// deletion. The function deletes all keys with the key's tag (the part in braces) or with the key as prefix, or
/// renames the key. Two attempts of these often return the same result for different changes.
fn computed_deletion(key: &str, number: u64) -> Option<(&'static str, String)> {
    let tag = &key[..key.find('}')? + 1];
    match number % 4 {
        0 => Some((DELETE_PREFIX, tag.to_string())),
        1 => Some((DELETE_PREFIX, key.to_string())),
        2 => {
            let other = if key.ends_with('0') { 1 } else { 0 };
            Some(("rename", format!("{key} {tag}{other}")))
        }
        _ => None,
    }
}

/// Marks a request as a retry.
fn as_retry(mut request: Request) -> Request {
    if let Some(call) = &mut request.call {
        call.first_attempt = false;
    }
    request
}

fn to_op(operation: &Operation) -> Op {
    let bytes = |text: &String| Bytes::from(text.clone());
    match operation {
        Operation::Put { key, value } => Op::Put {
            key: bytes(key),
            value: bytes(value),
        },
        Operation::Delete { key } => Op::Delete { key: bytes(key) },
        Operation::Set {
            key,
            component,
            value,
        } => Op::SetComponent {
            key: bytes(key),
            name: bytes(component),
            value: bytes(value),
        },
        Operation::Remove { key, component } => Op::RemoveComponent {
            key: bytes(key),
            name: bytes(component),
        },
        Operation::Add {
            key,
            component,
            delta,
        }
        | Operation::AddNoResult {
            key,
            component,
            delta,
        } => Op::Add {
            key: bytes(key),
            name: bytes(component),
            delta: *delta,
            no_result: matches!(operation, Operation::AddNoResult { .. }),
        },
        Operation::Append {
            key,
            component,
            data,
        } => Op::Append {
            key: bytes(key),
            name: bytes(component),
            data: bytes(data),
        },
        Operation::Expire {
            key,
            ttl_ms,
            only_if_unset,
        } => Op::Expire {
            key: bytes(key),
            after_ms: *ttl_ms,
            at_ms: 0,
            only_if_unset: *only_if_unset,
        },
        Operation::Get { key } => Op::Get { key: bytes(key) },
    }
}

fn precondition(condition: &Condition) -> Precondition {
    let bytes = |text: &String| Bytes::from(text.clone());
    match condition {
        Condition::Pair {
            key,
            epoch,
            version,
        } => Precondition::WrittenAt {
            key: bytes(key),
            position: LogPosition::new(*epoch, *version),
        },
        Condition::Value {
            key,
            component,
            value,
        } => Precondition::ComponentValue {
            key: bytes(key),
            name: bytes(component),
            value: Value::Data(bytes(value)),
        },
        Condition::Absent { key, absent } => Precondition::Absent {
            key: bytes(key),
            absent: *absent,
        },
        Condition::AtLeast {
            key,
            component,
            bound,
        } => Precondition::AtLeast {
            key: bytes(key),
            name: bytes(component),
            bound: *bound,
        },
        Condition::AtMost {
            key,
            component,
            bound,
        } => Precondition::AtMost {
            key: bytes(key),
            name: bytes(component),
            bound: *bound,
        },
    }
}
