//! Builds a shard's history for tests: runs requests one by one, and returns the changes that a primary would store.

use crate::evaluate::evaluate;
use crate::object::Object;
use crate::record::expiry::{ClientExpiry, ExpiryBody};
use crate::record::{Body, EncodedRecord, Format, PlainPut, Record, RequestBody};
use crate::request::{Op, Precondition, Request};
use crate::store::{Contents, Generation, Meta, StoreChange};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::convert::Infallible;
use understudy_proto::{
    ClientId, LogPosition, NamespaceId, RequestId, Revision, Sequence, ShardId,
};

/// The newest state of a shard and its whole log.
#[derive(Clone, Debug)]
pub struct History {
    pub shard: ShardId,
    pub generation: Generation,
    pub objects: BTreeMap<Bytes, Object>,
    pub records: Vec<EncodedRecord>,
    pub epoch_starts: Vec<LogPosition>,
    /// The timestamp for the next records.
    pub time_ms: u64,
    /// The client of the next requests. All requests share one sequence counter.
    pub client: ClientId,
    /// The format of the next records.
    pub format: Format,
    position: LogPosition,
    checksum: u64,
    requests: u64,
}

impl History {
    /// Creates a shard with an empty log.
    pub fn new(shard: ShardId) -> History {
        History {
            shard,
            generation: 0,
            objects: BTreeMap::new(),
            records: Vec::new(),
            epoch_starts: Vec::new(),
            time_ms: 0,
            client: ClientId(u128::from(shard.0) + 1),
            position: LogPosition::ZERO,
            checksum: 0,
            requests: 0,
            format: Format::default(),
        }
    }

    /// The log position of the newest record.
    pub fn position(&self) -> LogPosition {
        self.position
    }

    /// Returns the metadata of a replica that has the whole history.
    pub fn meta(&self) -> Meta {
        Meta {
            promise: self.position.epoch,
            live: Contents {
                generation: self.generation,
                epoch_starts: self.epoch_starts.clone(),
                ..Contents::default()
            },
            staging: None,
            children: None,
        }
    }

    /// Starts the next epoch. Returns its epoch-start record and the updated metadata.
    pub fn start_epoch(&mut self) -> Vec<StoreChange> {
        let position = LogPosition {
            epoch: self.position.epoch.next(),
            version: self.position.version.next(),
        };
        let (_, record) = self.log(position, Body::EpochStart);
        self.epoch_starts.push(position);
        vec![record, StoreChange::PutMeta(self.meta().into())]
    }

    /// Runs a request. Returns the changes for its record, dedup entry and objects.
    pub fn run(&mut self, ops: Vec<Op>, preconditions: Vec<Precondition>) -> Vec<StoreChange> {
        self.requests += 1;
        let id = RequestId {
            client: self.client,
            sequence: Sequence(self.requests),
        };
        let request = Request::new(id, NamespaceId(1), ops, preconditions, Sequence::ZERO);
        let position = LogPosition {
            epoch: self.position.epoch,
            version: self.position.version.next(),
        };
        let lookup = |key: &Bytes| Ok::<_, Infallible>(self.objects.get(key).cloned());
        let evaluated = match evaluate(&request, position, lookup) {
            Ok(evaluated) => evaluated,
            Err(never) => match never {},
        };
        let body = Body::Request(Box::new(RequestBody {
            id,
            fingerprint: request.fingerprint,
            ops: request.ops,
            preconditions: request.preconditions,
            outcome: evaluated.outcome,
            changes: evaluated.changes,
            earlier: Vec::new(),
            merged: None,
        }));
        let (record, append) = self.log(position, body);
        let (id, entry) = record.dedup().expect("it is a request");
        let mut changes = vec![
            append,
            StoreChange::PutDedup {
                generation: self.generation,
                id,
                entry: Some(entry),
            },
        ];
        for (key, object) in evaluated.written.after {
            match &object {
                Some(object) => self.objects.insert(key.clone(), object.clone()),
                None => self.objects.remove(&key),
            };
            changes.push(StoreChange::PutObject {
                generation: self.generation,
                key,
                object,
            });
        }
        changes
    }

    /// Appends a record that expires dedup entries.
    pub fn expire(&mut self, clients: Vec<ClientExpiry>) -> Vec<StoreChange> {
        let position = LogPosition {
            epoch: self.position.epoch,
            version: self.position.version.next(),
        };
        let body = Body::Expiry(Box::new(ExpiryBody {
            sessions: Revision::ZERO,
            before: None,
            clients,
        }));
        let (record, append) = self.log(position, body);
        let generation = self.generation;
        let entries = record
            .dedup_after()
            .map(|(id, entry)| StoreChange::PutDedup {
                generation,
                id,
                entry,
            });
        std::iter::once(append).chain(entries).collect()
    }

    /// Puts one plain value.
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Vec<StoreChange> {
        let (key, value) = (key.into(), value.into());
        self.run(vec![Op::Put { key, value }], vec![])
    }

    /// Like [`History::put`], as one [`StoreChange::ApplyPut`]. The object must be absent or a plain value.
    pub fn apply_put(
        &mut self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Vec<StoreChange> {
        let (previous, generation) = ((self.position, self.checksum), self.generation);
        let format = std::mem::replace(&mut self.format, Format::Short);
        self.put(key, value);
        self.format = format;
        let record = self.records.last().expect("it was just added").clone();
        let put = PlainPut::following(previous, record).expect("the record is a plain put");
        vec![StoreChange::ApplyPut { generation, put }]
    }

    fn log(&mut self, position: LogPosition, body: Body) -> (Record, StoreChange) {
        let record = Record {
            format: self.format,
            shard: self.shard,
            position,
            previous: self.position,
            previous_epoch_start: self
                .epoch_starts
                .last()
                .copied()
                .unwrap_or(LogPosition::ZERO),
            previous_checksum: self.checksum,
            time_ms: self.time_ms,
            body,
        };
        let encoded = record.encode();
        self.position = position;
        self.checksum = encoded.checksum;
        self.records.push(encoded.clone());
        let append = StoreChange::AppendRecord {
            generation: self.generation,
            record: encoded,
        };
        (record, append)
    }
}
