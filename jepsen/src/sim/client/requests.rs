//! What a client sends: requests made of the steps of its workload, old ones once more, and decisions of conflicts.

use super::{Client, ClusterLayout};
use crate::sim::env::Env;
use crate::sim::workload::{Condition, Level, Operation, Step};
use bytes::Bytes;
use understudy_proto::shard_of_key::shard_index;
use understudy_proto::{LogPosition, NamespaceId, RequestId, Sequence, ShardId};
use understudy_protocol::computed::{Call, DELETE_PREFIX};
use understudy_protocol::object::Value;
use understudy_protocol::record::conflict::resolution;
use understudy_protocol::request::{Op, Precondition, Request};

/// How often it decides a conflict, once there are some.
const DECIDE_PERMILLE: u32 = 60;

/// A step, made ready to be sent.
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

impl ClusterLayout {
    /// One half of the shards is of the first namespace, the other of the second: one of the two may be in_sync.
    fn namespace_of(&self, shard: ShardId) -> NamespaceId {
        let number = shard.0 - self.first_shard.0;
        NamespaceId(1 + number / u64::from(self.shards / 2))
    }
}

impl Client {
    /// An old request once more, as a network may bring it late.
    pub(super) fn ask_late(&mut self) -> Option<(ShardId, PreparedStep)> {
        let at = self.dice.index(self.past.len().max(1));
        let (shard, request, keys) = self.past.get(at).cloned()?;
        let prepared = PreparedStep::Write {
            request,
            copies: 0,
            keys,
        };
        Some((shard, prepared))
    }

    /// Decides a conflict that it was shown, now or long ago: to leave what is there, or to write something else.
    pub(super) fn decide(&mut self, env: &Env) -> Option<(Step, (ShardId, PreparedStep))> {
        if env.shown.is_empty() || !self.decisions.permille(DECIDE_PERMILLE) {
            return None;
        }
        let conflict = env.shown[self.decisions.index(env.shown.len())].clone();
        self.sequence += 1;
        let id = RequestId {
            client: self.id,
            sequence: Sequence(self.sequence),
        };
        let text = |key: &Bytes| String::from_utf8_lossy(key).into_owned();
        let keys: Vec<String> = conflict.objects.iter().map(|(key, _)| text(key)).collect();
        let writes = self.decisions.permille(600);
        let operations: Vec<Operation> = keys
            .iter()
            .take(usize::from(writes))
            .map(|key| Operation::Put {
                key: key.clone(),
                value: format!("decided by {} with {}", self.number, self.sequence),
            })
            .collect();
        let conditions = conflict.objects.into_iter().map(|(key, last)| match last {
            Some(pair) => Precondition::WrittenAt { key, pair },
            None => Precondition::Absent { key, absent: true },
        });
        // Without conditions on the objects it is the conflict alone that a decision depends on.
        let conditions = match self.decisions.permille(700) {
            true => conditions.collect(),
            false => Vec::new(),
        };
        let shard = conflict.shard;
        let namespace = self.layout.namespace_of(shard);
        let ops = operations.iter().map(op).collect();
        let mark = Sequence(0);
        let request = resolution(id, namespace, conflict.shown, ops, conditions, mark);
        self.last = Some((shard, request.clone(), keys.clone()));
        let step = Step::Update {
            operations,
            conditions: Vec::new(),
            copies: 0,
        };
        let prepared = PreparedStep::Write {
            request,
            copies: 0,
            keys,
        };
        Some((step, (shard, prepared)))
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
                let shard = shard(operations.first()?.key());
                self.sequence += 1;
                let request = self.request(shard, self.sequence, operations, conditions);
                let keys: Vec<String> = operations.iter().map(|o| o.key().to_string()).collect();
                self.last = Some((shard, sent_before(request.clone()), keys.clone()));
                Some((
                    shard,
                    PreparedStep::Write {
                        request,
                        copies: *copies,
                        keys,
                    },
                ))
            }
            Step::Again => {
                let (shard, request, keys) = self.last.clone()?;
                Some((
                    shard,
                    PreparedStep::Write {
                        request,
                        copies: 0,
                        keys,
                    },
                ))
            }
            Step::Misuse { operations } => {
                let (shard, last, _) = self.last.clone()?;
                let request = self.request(shard, last.id.sequence.0, operations, &[]);
                Some((
                    shard,
                    PreparedStep::Write {
                        request,
                        copies: 0,
                        keys: Vec::new(),
                    },
                ))
            }
            Step::Read { keys, level } => {
                let shard = shard(keys.first()?);
                let keys = keys.iter().map(|key| Bytes::from(key.clone())).collect();
                let level = *level;
                Some((shard, PreparedStep::Read { keys, level }))
            }
        }
    }

    fn request(
        &self,
        shard: ShardId,
        number: u64,
        ops: &[Operation],
        conditions: &[Condition],
    ) -> Request {
        let id = RequestId {
            client: self.id,
            sequence: Sequence(number),
        };
        let namespace = self.layout.namespace_of(shard);
        let mark = if self.marks { number - 1 } else { 0 };
        if let ([Operation::Delete { key }], []) = (ops, conditions)
            && let Some((function, input)) = computed_deletion(key, number)
        {
            let call = Call {
                function: function.to_string(),
                input: input.into(),
                first_attempt: true,
            };
            return Request::call(id, namespace, call, Sequence(mark));
        }
        let ops = ops.iter().map(op).collect();
        let conditions = conditions.iter().map(precondition).collect();
        Request::new(id, namespace, ops, conditions, Sequence(mark))
    }
}

/// Most deletions are computed by the primary: the function and its input. They delete all keys with the key's tag, or with the key as
/// prefix, or rename the key. Two attempts of these often return the same result for different changes. `None`: an ordinary deletion.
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

/// The request for whoever sends it again.
pub fn sent_before(mut request: Request) -> Request {
    if let Some(call) = &mut request.call {
        call.first_attempt = false;
    }
    request
}

fn op(operation: &Operation) -> Op {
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
        } => Op::Add {
            key: bytes(key),
            name: bytes(component),
            delta: *delta,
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
            pair: LogPosition::new(*epoch, *version),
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
    }
}
