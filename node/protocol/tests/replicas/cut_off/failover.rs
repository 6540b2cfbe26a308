//! Two replicas, between which a failover cuts off writes to one key.

use super::oracle::{Act, Model};
use crate::replicas::process::{Process, SHARD, assignment, process};
use bytes::Bytes;
use understudy_proto::failure::Failure;
use understudy_proto::{ClientId, Epoch, LogPosition, NamespaceId, NodeId, RequestId, Sequence};
use understudy_protocol::assignment::Assignment;
use understudy_protocol::computed::{Call, DELETE_PREFIX};
use understudy_protocol::object::{Object, Value};
use understudy_protocol::policy::ConflictPolicy;
use understudy_protocol::record::conflict::{ConflictRef, conflict_key, resolution};
use understudy_protocol::request::{Op, Request};
use understudy_protocol::shard::effect::WriteResponse;
use understudy_protocol::store::Stored;

const KEY: Bytes = Bytes::from_static(b"key");

pub struct Failover {
    pub old: Process,
    pub new: Process,
    cut: LogPosition,
}

fn id(number: u64) -> RequestId {
    RequestId {
        client: match number {
            super::KEYED => ClientId::FIRST_KEYED,
            _ => ClientId(number.into()),
        },
        sequence: Sequence(1),
    }
}

fn ops(number: u64, acts: &[Act]) -> Vec<Op> {
    let op = |act: &Act| {
        let (key, value) = (KEY, Bytes::from(number.to_string()));
        let expire = |at_ms, only_if_unset| Op::Expire {
            key: KEY,
            after_ms: 0,
            at_ms,
            only_if_unset,
        };
        match *act {
            Act::Put => Op::Put { key, value },
            Act::Delete | Act::DeletePrefix => Op::Delete { key },
            Act::Set(name) => Op::SetComponent {
                key,
                name: name.into(),
                value,
            },
            Act::Remove(name) => Op::RemoveComponent {
                key,
                name: name.into(),
            },
            Act::Add => Op::Add {
                key,
                name: "n".into(),
                delta: number as i64,
                no_result: false,
            },
            Act::Append => Op::Append {
                key,
                name: "a".into(),
                data: value,
            },
            Act::Expire(at) => expire(at, false),
            Act::ExpireIfUnset(at) => expire(at, true),
            Act::Persist => expire(0, false),
            Act::Get => Op::Get { key },
        }
    };
    acts.iter().map(op).collect()
}

pub fn send(to: &mut Process, number: u64, acts: &[Act]) -> Result<WriteResponse, Failure> {
    let call = Call {
        function: DELETE_PREFIX.into(),
        input: "k".into(),
        first_attempt: number == super::LATER,
    };
    to.submit(
        SHARD,
        match acts {
            [Act::DeletePrefix] => Request::call(id(number), NamespaceId(1), call, Sequence(0)),
            _ => Request::new(
                id(number),
                NamespaceId(1),
                ops(number, acts),
                vec![],
                Sequence(0),
            ),
        },
    );
    to.reply.take().unwrap()
}

impl Failover {
    /// Replicates one request. Later requests to `old` become orphans.
    pub fn after(policy: ConflictPolicy, shared: &[Act]) -> Failover {
        let [old, new] = [1, 2].map(|node| {
            let mut it = Process::new(process(node, 1));
            it.clients.conflict_policy = policy;
            it.assign(assignment(1, 1, process(1, 1), &[process(2, 1).copy()]));
            it
        });
        let mut pair = Failover {
            old,
            new,
            cut: LogPosition::ZERO,
        };
        pair.cut = send(&mut pair.old, super::SHARED, shared).unwrap().pair;
        pair.settle();
        let row = pair.new_row();
        pair.new.assign(row);
        pair
    }

    fn new_row(&self) -> Assignment {
        Assignment {
            oldest_open_cut: Some(self.cut),
            ..assignment(2, 2, process(2, 1), &[process(1, 1).copy()])
        }
    }

    pub fn tell_old_primary(&mut self) {
        self.old.assign(Assignment {
            own_cuts: vec![(self.cut, Epoch(2))],
            ..self.new_row()
        });
    }

    pub fn reconcile(&mut self) {
        self.tell_old_primary();
        self.settle();
        assert_eq!(self.old.copies.get(SHARD).unwrap().report().orphans, 0);
    }

    pub fn close_cut_and_wait(&mut self) {
        for it in [&mut self.old, &mut self.new] {
            it.assign(assignment(3, 2, process(2, 1), &[process(1, 1).copy()]));
        }
        (0..20).for_each(|_| self.settle());
    }

    fn settle(&mut self) {
        for _ in 0..30 {
            self.old.pass_10_ms();
            self.new.pass_10_ms();
            self.old.deliver(NodeId(1), &mut self.new);
            self.new.deliver(NodeId(2), &mut self.old);
        }
    }

    fn object(&self, key: &[u8]) -> Option<Object> {
        self.new.store.object(SHARD, 0, key).unwrap()
    }

    /// Resolves the conflict of the request that ran at `orphan`, with these operations.
    pub fn resolve(
        &mut self,
        number: u64,
        orphan: LogPosition,
        acts: &[Act],
    ) -> Result<WriteResponse, Failure> {
        let request = id(number);
        let position = self
            .object(&conflict_key(request, orphan))
            .unwrap()
            .last
            .pair;
        let conflict = ConflictRef {
            request,
            orphan,
            position,
        };
        self.new.submit(
            SHARD,
            resolution(
                id(99),
                NamespaceId(1),
                conflict,
                ops(number, acts),
                vec![],
                Sequence(0),
            ),
        );
        self.new.reply.take().unwrap()
    }

    pub fn state(&self) -> Model {
        let Some(object) = self.object(&KEY) else {
            return Model::default();
        };
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let fields = object
            .visible_components()
            .iter()
            .map(|it| match &it.value {
                Value::Data(data) => (text(&it.name), text(data)),
                Value::Counter(counter) => (text(&it.name), counter.to_string()),
            });
        Model {
            fields: fields.collect(),
            expires: object.expires_at_ms(),
        }
    }
}
