//! Builds a write: operations and preconditions on objects, under one request id.
//!
//! Await the builder, or call `send`. The write is retried safely until its deadline. The result is an outcome, an
//! error that guarantees that nothing changed, or *outcome unknown* with the request id to retry under.

mod request;
mod send;

pub(super) use send::unknown_if_in_conflict;

use super::conflicts::{Conflict, ConflictId};
use crate::check;
use crate::error::Error;
use crate::expiry::ttl_ms;
use crate::namespace::Namespace;
use crate::object::{Value, wire_pair, wire_value};
use bytes::Bytes;
use std::time::Duration;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::shard_of_key::shard_of_prefix;
use understudy_proto::v1::{self, op, precondition};
use understudy_proto::{LogPosition, RequestId};

/// A builder for a write. Its keys must be in one shard, unless the namespace has the setting `transactions`.
#[derive(Clone, Debug)]
#[must_use = "a write does nothing until it is awaited"]
pub struct Write {
    namespace: Namespace,
    ops: Vec<v1::Op>,
    preconditions: Vec<v1::Precondition>,
    copies: u32,
    deadline: Option<Duration>,
    request_id: Option<RequestId>,
    idempotency_key: Option<Bytes>,
    is_key_unused: bool,
    /// The conflict that the write resolves, and the log position at which the caller saw it.
    resolves: Option<(ConflictId, LogPosition)>,
    /// A shard, and the built-in function that its primary runs instead of `ops`.
    call: Option<(u32, Box<v1::Call>)>,
    consent: Consent,
    trace: Option<Box<str>>,
    /// Whether the caller set a time to live before any operation, which makes the write invalid.
    has_ttl_without_op: bool,
    /// Whether a lock sends the write. A test cannot make such a write lose its response.
    #[cfg_attr(not(feature = "testing"), allow(dead_code))]
    is_for_lock: bool,
}

/// The consent of subscribers that a write requires. With `willing`, one acceptance is enough.
#[derive(Clone, Copy, Debug, Default)]
struct Consent {
    time: Option<Duration>,
    willing: bool,
}

impl Namespace {
    /// Replaces an object by one plain value.
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Write {
        self.transaction().put(key, value)
    }

    /// Removes an object.
    pub fn delete(&self, key: impl Into<Bytes>) -> Write {
        self.transaction().delete(key)
    }

    /// Sets one component of an object.
    pub fn set_component(
        &self,
        key: impl Into<Bytes>,
        name: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Write {
        self.transaction().set_component(key, name, value)
    }

    /// Removes one component of an object.
    pub fn remove_component(&self, key: impl Into<Bytes>, name: impl Into<Bytes>) -> Write {
        self.transaction().remove_component(key, name)
    }

    /// Adds to a counter.
    pub fn add(&self, key: impl Into<Bytes>, name: impl Into<Bytes>, delta: i64) -> Write {
        self.transaction().add(key, name, delta)
    }

    /// Adds to the counter in an object's plain value, as [`Write::add_no_result`] does.
    pub fn add_no_result(&self, key: impl Into<Bytes>, delta: i64) -> Write {
        self.transaction().add_no_result(key, delta)
    }

    /// Like [`Namespace::add_no_result`], for the counter of a component.
    pub fn add_component_no_result(
        &self,
        key: impl Into<Bytes>,
        name: impl Into<Bytes>,
        delta: i64,
    ) -> Write {
        self.transaction().add_component_no_result(key, name, delta)
    }

    /// Appends to the bytes of a component.
    pub fn append(
        &self,
        key: impl Into<Bytes>,
        name: impl Into<Bytes>,
        data: impl Into<Bytes>,
    ) -> Write {
        self.transaction().append(key, name, data)
    }

    /// Sets or renews an object's time to live. The result is `Existed(false)` if the object is absent.
    pub fn expire(&self, key: impl Into<Bytes>, ttl: Duration) -> Write {
        self.transaction().expire(key, ttl)
    }

    /// Removes an object's time to live.
    pub fn persist(&self, key: impl Into<Bytes>) -> Write {
        self.transaction().persist(key)
    }

    /// Starts an atomic write of several operations and preconditions. The keys may be in any shards if the namespace
    /// has the setting `transactions`. Otherwise the servers refuse keys of several shards with `CROSS_SHARD`.
    pub fn transaction(&self) -> Write {
        Write::new(self.clone())
    }

    /// Removes every object whose key has this prefix, and returns their number.
    ///
    /// The deletion is atomic within each shard, and handles one shard after another. A prefix with a complete hash
    /// tag, such as `user{7}`, has only one shard. After an error some shards may be done: call it again. For more than
    /// 10,000 objects or 8 MiB in one shard, use [`Namespace::delete_prefix_in_batches`].
    pub async fn delete_prefix(&self, prefix: impl Into<Bytes>) -> Result<u64, Error> {
        let prefix = prefix.into();
        let (mut deleted, mut shards) = (0, self.prefix_shards(prefix.clone()));
        'shards: while let Some(shard) = shards.next().await? {
            let written = loop {
                match self.delete_prefix_in(shard, prefix.clone()).await {
                    Ok(written) if written.discarded() => {}
                    Err(error) if shards.has_grown(&error).await => continue 'shards,
                    written => break written?,
                }
            };
            let in_shard = written.deleted().ok_or_else(|| {
                let why = format!(
                    "the objects in shard {shard} do not fit into one record; use `delete_prefix_in_batches`"
                );
                Error::Invalid(Failure::no(Reason::TooLarge, why))
            });
            deleted += in_shard?;
        }
        Ok(deleted)
    }

    /// Returns the shards that may have keys with this prefix.
    pub async fn shards_of_prefix(&self, prefix: &[u8]) -> Result<Vec<u32>, Error> {
        let start_deadline = self.shared().deadline(None);
        let shards = self.cache().get(start_deadline).await?.shard_count();
        Ok(match shard_of_prefix(prefix, shards) {
            Some(one) => vec![one],
            None => (0..shards).collect(),
        })
    }

    /// Atomically removes the objects of one shard whose keys have this prefix, up to 10,000 objects or 8 MiB.
    /// [`Written::deleted`](crate::Written::deleted) returns their number.
    pub fn delete_prefix_in(&self, shard: u32, prefix: impl Into<Bytes>) -> Write {
        let call = v1::Call {
            function: "delete-prefix".to_string(),
            input: prefix.into(),
            first_attempt: false,
            shard_count: self.cache().current().map_or(0, |it| it.shard_count()),
        };
        Write {
            call: Some((shard, Box::new(call))),
            ..self.transaction()
        }
    }

    /// Starts a write that removes the conflict, together with any operations added to it. The write runs only if the
    /// conflict and its objects have not changed since `conflict` was read. A large conflict does not fit into one
    /// write: [`Namespace::keep`] and [`Namespace::take`] handle every size.
    pub fn decide(&self, conflict: &Conflict) -> Write {
        let write = self.transaction().resolve(conflict.id, conflict.pair);
        let here = conflict.here.iter();
        here.fold(write, |write, current| match &current.object {
            Some(object) => write.if_pair(current.key.clone(), object.pair),
            None => write.if_absent(current.key.clone()),
        })
    }
}

impl Write {
    fn new(namespace: Namespace) -> Write {
        Write {
            namespace,
            ops: Vec::with_capacity(1),
            preconditions: Vec::new(),
            copies: 0,
            deadline: None,
            request_id: None,
            idempotency_key: None,
            is_key_unused: false,
            resolves: None,
            call: None,
            consent: Consent::default(),
            trace: None,
            has_ttl_without_op: false,
            is_for_lock: false,
        }
    }

    /// Replaces the whole object by one plain value, and removes its time to live. [`Write::ttl`] sets a new one.
    pub fn put(self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Write {
        let (key, value) = (key.into(), value.into());
        self.op(op::Kind::Put(op::Put { key, value }))
    }

    /// Removes the object. Removing an absent object is not an error.
    pub fn delete(self, key: impl Into<Bytes>) -> Write {
        self.op(op::Kind::Delete(op::Delete { key: key.into() }))
    }

    /// Sets one component and leaves the others.
    pub fn set_component(
        self,
        key: impl Into<Bytes>,
        name: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Write {
        let (key, name, value) = (key.into(), name.into(), value.into());
        self.op(op::Kind::SetComponent(op::SetComponent {
            key,
            name,
            value,
        }))
    }

    /// Removes one component.
    pub fn remove_component(self, key: impl Into<Bytes>, name: impl Into<Bytes>) -> Write {
        let (key, name) = (key.into(), name.into());
        self.op(op::Kind::RemoveComponent(op::RemoveComponent { key, name }))
    }

    /// Adds to the counter of a component; an absent one counts from 0.
    pub fn add(self, key: impl Into<Bytes>, name: impl Into<Bytes>, delta: i64) -> Write {
        self.add_op(key.into(), name.into(), delta, false)
    }

    /// Adds to the counter in the object's plain value, without returning the new value. Transactions across shards that
    /// do nothing else with an existing counter do not wait for each other.
    ///
    /// The result is `OpResult::Object(None)`. It is the counter below feature level 17, and in the retry of a write that
    /// first ran with [`Write::add`].
    pub fn add_no_result(self, key: impl Into<Bytes>, delta: i64) -> Write {
        self.add_component_no_result(key, Bytes::new(), delta)
    }

    /// Like [`Write::add_no_result`], for the counter of a component.
    pub fn add_component_no_result(
        self,
        key: impl Into<Bytes>,
        name: impl Into<Bytes>,
        delta: i64,
    ) -> Write {
        self.add_op(key.into(), name.into(), delta, true)
    }

    /// Appends to the bytes of a component; an absent one is empty.
    pub fn append(
        self,
        key: impl Into<Bytes>,
        name: impl Into<Bytes>,
        data: impl Into<Bytes>,
    ) -> Write {
        let (key, name, data) = (key.into(), name.into(), data.into());
        self.op(op::Kind::Append(op::Append { key, name, data }))
    }

    /// Gives the object of the preceding operation a time to live, as [`Write::expire`] does. This adds an operation,
    /// and so a result.
    pub fn ttl(self, ttl: Duration) -> Write {
        self.expire_last_object(ttl, false)
    }

    /// Like [`Write::ttl`], but an object that already has a time to live keeps it. After an `add`, this gives the
    /// counter of a rate limit a fixed window.
    pub fn ttl_if_unset(self, ttl: Duration) -> Write {
        self.expire_last_object(ttl, true)
    }

    /// Sets or renews the object's time to live, which counts from when the write runs. The time is rounded up to whole
    /// milliseconds, is at least 1 ms, and may be at most 100 years. An absent object stays absent.
    pub fn expire(self, key: impl Into<Bytes>, ttl: Duration) -> Write {
        self.expire_op(key.into(), ttl_ms(ttl), 0, false)
    }

    /// Like [`Write::expire`], but an object that already has a time to live keeps it.
    pub fn expire_if_unset(self, key: impl Into<Bytes>, ttl: Duration) -> Write {
        self.expire_op(key.into(), ttl_ms(ttl), 0, true)
    }

    /// Makes the object expire at this time, in milliseconds since 1970 on the cluster's clock. The time may be in the
    /// past. Servers refuse a number from 10^9 to 10^11, which is probably in seconds.
    pub fn expire_at(self, key: impl Into<Bytes>, at_ms: u64) -> Write {
        // A time of 0 in the message would remove the time to live.
        self.expire_op(key.into(), 0, at_ms.max(1), false)
    }

    /// Removes the object's time to live.
    pub fn persist(self, key: impl Into<Bytes>) -> Write {
        self.expire_op(key.into(), 0, 0, false)
    }

    /// Reads the object as the earlier operations left it.
    pub fn read(self, key: impl Into<Bytes>) -> Write {
        self.op(op::Kind::Get(op::Get { key: key.into() }))
    }

    /// Requires that the object was last written at this log position.
    pub fn if_pair(self, key: impl Into<Bytes>, position: LogPosition) -> Write {
        self.condition(key, precondition::Kind::Pair(wire_pair(position)))
    }

    /// Requires that the object is absent.
    pub fn if_absent(self, key: impl Into<Bytes>) -> Write {
        self.condition(key, precondition::Kind::Absent(true))
    }

    /// Requires that the object exists.
    pub fn if_present(self, key: impl Into<Bytes>) -> Write {
        self.condition(key, precondition::Kind::Absent(false))
    }

    /// Requires that the object has this plain value.
    pub fn if_value(self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Write {
        self.if_component(key, Bytes::new(), Value::Data(value.into()))
    }

    /// Requires that the component has this value.
    pub fn if_component(
        self,
        key: impl Into<Bytes>,
        name: impl Into<Bytes>,
        value: Value,
    ) -> Write {
        let component = precondition::ComponentValue {
            name: name.into(),
            value: Some(wire_value(value)),
        };
        self.condition(key, precondition::Kind::Component(component))
    }

    /// Requires that the object's plain value is a counter of at least `bound`. An absent counter counts as 0.
    pub fn if_at_least(self, key: impl Into<Bytes>, bound: i64) -> Write {
        self.if_component_at_least(key, Bytes::new(), bound)
    }

    /// Requires that the object's plain value is a counter of at most `bound`. An absent counter counts as 0.
    pub fn if_at_most(self, key: impl Into<Bytes>, bound: i64) -> Write {
        self.if_component_at_most(key, Bytes::new(), bound)
    }

    /// Requires that the component is a counter of at least `bound`. An absent counter counts as 0.
    pub fn if_component_at_least(
        self,
        key: impl Into<Bytes>,
        name: impl Into<Bytes>,
        bound: i64,
    ) -> Write {
        let name = name.into();
        let counter = precondition::CounterBound { name, bound };
        self.condition(key, precondition::Kind::AtLeast(counter))
    }

    /// Requires that the component is a counter of at most `bound`. An absent counter counts as 0.
    pub fn if_component_at_most(
        self,
        key: impl Into<Bytes>,
        name: impl Into<Bytes>,
        bound: i64,
    ) -> Write {
        let name = name.into();
        let counter = precondition::CounterBound { name, bound };
        self.condition(key, precondition::Kind::AtMost(counter))
    }

    /// Adds operations and preconditions that are given as protobuf messages.
    pub fn wire(
        mut self,
        ops: impl IntoIterator<Item = v1::Op>,
        preconditions: impl IntoIterator<Item = v1::Precondition>,
    ) -> Write {
        self.ops.extend(ops);
        self.preconditions.extend(preconditions);
        self
    }

    /// Resolves a conflict. `position` is the conflict's log position when the caller read it. The write runs only if
    /// the conflict is still at that position, and removes the conflict. Without operations, the objects stay
    /// unchanged. All keys must be in the conflict's shard.
    pub fn resolve(mut self, conflict: ConflictId, position: LogPosition) -> Write {
        self.resolves = Some((conflict, position));
        self
    }

    /// In a distribution, applies the write only if every affected subscriber accepts it within `time`, which is at
    /// most an hour. Otherwise nothing runs, and [`Written::declined`] has the reason. Unless the write has its own
    /// deadline, `time` extends the default one.
    ///
    /// [`Written::declined`]: crate::Written::declined
    pub fn consent(mut self, time: Duration) -> Write {
        self.consent.time = Some(time);
        self
    }

    /// With [`Write::consent`], applies the write if at least one subscriber accepts it.
    pub fn consent_willing(mut self) -> Write {
        self.consent.willing = true;
        self
    }

    /// Delays the response until the write is also durable on this number of secondaries, or the deadline has passed.
    pub fn copies(mut self, copies: u32) -> Write {
        self.copies = copies;
        self
    }

    /// Sets the time limit for all attempts together. The default is the client's `deadline` setting.
    pub fn deadline(mut self, deadline: Duration) -> Write {
        self.deadline = Some(deadline);
        self
    }

    /// Sends the write under this id, which comes from [`Session::next_request_id`] or from a write whose outcome is
    /// unknown. A retry must have the same content.
    ///
    /// An earlier write under the id may have run, also in another process. An error therefore normally has the class
    /// `Unknown`. There are two exceptions: the error would apply to every attempt, or this session made the id and
    /// knows that nothing ran under it.
    ///
    /// [`Session::next_request_id`]: crate::Session::next_request_id
    pub fn request_id(mut self, id: RequestId) -> Write {
        self.request_id = Some(id);
        self
    }

    /// Sends the write under a key of 1 to 255 bytes, in place of a request id. A retry with the same key and content,
    /// from any process, gets the first response for the namespace's `dedup_age_ms` (24 hours by default). After that
    /// the key runs again. Other content under the key is refused, but only within one shard.
    ///
    /// A failed condition is a first response too, so a read-modify-write loop cannot run under one key. Use
    /// [`Namespace::transact`] for that.
    ///
    /// Another process may have run the write. An error therefore has the class `Unknown`, unless it would apply to
    /// every attempt.
    pub fn idempotency_key(mut self, key: impl Into<Bytes>) -> Write {
        self.idempotency_key = Some(key.into());
        self
    }

    /// States whether the caller has made the idempotency key itself, and no write with it can have run. An error then has the
    /// same class as without a key.
    #[doc(hidden)]
    pub fn key_is_unused(mut self, is_unused: bool) -> Write {
        self.is_key_unused = is_unused;
        self
    }

    /// Sets the context of the caller's span, in W3C `traceparent` format. Nodes that have tracing enabled add their
    /// spans to the trace. A traced write is sent alone, not batched with others on a stream.
    pub fn traceparent(mut self, context: impl Into<String>) -> Write {
        self.trace = Some(context.into().into());
        self
    }

    pub(super) fn into_ops(self) -> Vec<v1::Op> {
        self.ops
    }

    pub(super) fn for_lock(mut self) -> Write {
        self.is_for_lock = true;
        self
    }

    fn op(mut self, kind: op::Kind) -> Write {
        self.ops.push(v1::Op { kind: Some(kind) });
        self
    }

    fn add_op(self, key: Bytes, name: Bytes, delta: i64, no_result: bool) -> Write {
        self.op(op::Kind::Add(op::Add {
            key,
            name,
            delta,
            no_result,
        }))
    }

    fn expire_op(self, key: Bytes, after_ms: u64, at_ms: u64, only_if_unset: bool) -> Write {
        self.op(op::Kind::Expire(op::Expire {
            key,
            after_ms,
            only_if_unset,
            at_ms,
        }))
    }

    fn expire_last_object(mut self, ttl: Duration, only_if_unset: bool) -> Write {
        let Some(key) = self.ops.last().and_then(check::op_key).cloned() else {
            self.has_ttl_without_op = true;
            return self;
        };
        self.expire_op(key, ttl_ms(ttl), 0, only_if_unset)
    }

    fn condition(mut self, key: impl Into<Bytes>, kind: precondition::Kind) -> Write {
        self.preconditions.push(v1::Precondition {
            key: key.into(),
            kind: Some(kind),
        });
        self
    }
}
