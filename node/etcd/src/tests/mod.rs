//! Tests of the function on one in-memory shard: etcd's responses case by case, and random commands against a simple
//! model.

mod auth;
mod index;
mod lease_timers;
mod random;
mod responses;
mod tombstones;

use crate::messages::answer::Kind as ResponseKind;
use crate::messages::command::Kind;
use crate::messages::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use crate::messages::{Answer, Command, Reads, Refusal, Shown};
use crate::{EtcdFunctions, LeaseCounts, LeaseTable, LeaseTimers, lease_of};
use bytes::Bytes;
use prost::Message;
use std::collections::BTreeMap;
use std::convert::Infallible;
use understudy_proto::failure::Failure;
use understudy_proto::{ClientId, LogPosition, NamespaceId, RequestId, Sequence};
use understudy_protocol::computed::State;
use understudy_protocol::evaluate::evaluate;
use understudy_protocol::object::Object;
use understudy_protocol::outcome::Outcome;
use understudy_protocol::request::{Op, Request};
use understudy_protocol::time::Instant;

/// The objects of a shard, and the version of its last record.
#[derive(Default)]
pub struct Shard {
    pub objects: BTreeMap<Bytes, Object>,
    pub version: u64,
    /// The caller's credentials.
    pub credentials: Option<Shown>,
    pub reads: Reads,
    pub failovers: u64,
    pub now: Instant,
    pub lease_table: Option<LeaseTable>,
    pub lease_counts: LeaseCounts,
}

impl State for Shard {
    fn next(&self) -> LogPosition {
        LogPosition::new(1 + self.failovers, self.version + 1)
    }

    fn get(&mut self, key: &Bytes) -> Result<Option<Object>, Failure> {
        Ok(self.objects.get(key).cloned())
    }

    fn range(&mut self, from: &[u8], to: Option<&[u8]>) -> Result<Vec<(Bytes, Object)>, Failure> {
        let from = Bytes::copy_from_slice(from);
        let found = self.objects.range(from..);
        let inside = found.take_while(|(key, _)| to.is_none_or(|to| key[..] < *to));
        Ok(inside
            .map(|(key, object)| (key.clone(), object.clone()))
            .collect())
    }

    fn first(
        &mut self,
        from: &[u8],
        to: Option<&[u8]>,
        objects: usize,
        bytes: usize,
    ) -> Result<(Vec<(Bytes, Object)>, bool), Failure> {
        let found = self.objects.range(Bytes::copy_from_slice(from)..);
        let inside = found.take_while(|(key, _)| to.is_none_or(|to| key[..] < *to));
        let mut found: Vec<(Bytes, Object)> = inside
            .take(objects.saturating_add(1))
            .map(|(key, object)| (key.clone(), object.clone()))
            .collect();
        let mut left = bytes;
        let fit = found.iter().take(objects).take_while(|(key, object)| {
            let size = key.len() + object.size();
            let fits = size <= left;
            left = left.saturating_sub(size);
            fits
        });
        let fit = fit.count();
        let is_complete = fit == found.len();
        found.truncate(fit);
        Ok((found, is_complete))
    }
}

impl Shard {
    pub fn call_etcd(&mut self, kind: Kind) -> ResponseKind {
        let (kind, credentials) = (Some(kind), self.credentials.clone());
        let input = Command {
            kind,
            shown: credentials,
            reads: self.reads.into(),
            ..Command::default()
        }
        .encode_to_vec()
        .into();
        let (mut table, mut counts) = (self.lease_table.take(), self.lease_counts);
        let mut timers = LeaseTimers {
            table: &mut table,
            counts: &mut counts,
            now: self.now,
        };
        let computed = EtcdFunctions.call_with_timers(&input, self, &mut timers);
        (self.lease_table, self.lease_counts) = (table, counts);
        let computed = computed.expect("nothing of the shard is in the way");
        if !computed.ops.is_empty() {
            self.apply(computed.ops);
        }
        let response = Answer::decode(computed.response).expect("it was just encoded");
        response.kind.expect("each answer has a kind")
    }

    /// Applies operations as a native client's write would.
    pub fn apply(&mut self, ops: Vec<Op>) {
        let position = self.next();
        let id = RequestId {
            client: ClientId(1),
            sequence: Sequence(position.version.0),
        };
        let request = Request::new(id, NamespaceId(1), ops, Vec::new(), Sequence(0));
        let lookup = |key: &Bytes| Ok::<_, Infallible>(self.objects.get(key).cloned());
        let Ok(evaluated) = evaluate(&request, position, lookup);
        assert!(matches!(evaluated.outcome, Outcome::Applied(_)));
        for (key, object) in evaluated.written.after {
            if let Some((table, id)) = self.lease_table.as_mut().zip(lease_of(&key)) {
                table.on_stored(id, object.as_ref(), self.now);
            }
            match object {
                Some(object) => self.objects.insert(key, object),
                None => self.objects.remove(&key),
            };
        }
        self.version += 1;
    }

    pub fn refusal(&mut self, kind: Kind) -> (i32, String) {
        match self.call_etcd(kind) {
            ResponseKind::Refusal(Refusal { code, text }) => (code, text),
            other => panic!("it was not refused: {other:?}"),
        }
    }
}

pub fn put(key: &str, value: &str) -> PutRequest {
    PutRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
        ..PutRequest::default()
    }
}

pub fn all() -> RangeRequest {
    RangeRequest {
        key: Bytes::from_static(&[0]),
        range_end: Bytes::from_static(&[0]),
        ..RangeRequest::default()
    }
}

pub fn delete(key: &str, range_end: &str) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        range_end: Bytes::copy_from_slice(range_end.as_bytes()),
        ..DeleteRangeRequest::default()
    }
}
