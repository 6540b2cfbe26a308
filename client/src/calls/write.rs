//! Builds and sends a write: operations and preconditions on objects of one shard, under one request id.
//!
//! Await the builder, or call `send`. The write is retried safely until its deadline. The result is an outcome, an
//! error that guarantees that nothing changed, or *outcome unknown* with the request id to retry under.

use super::conflicts::{Conflict, ConflictId};
use crate::check;
use crate::error::{AttemptError, Error};
use crate::expiry::ttl_ms;
use crate::idempotency;
use crate::namespace::Namespace;
use crate::object::{Value, Written, wire_pair, wire_request_id, wire_value};
use crate::retry::{Attempts, RetryPolicy};
use crate::route::{CopyOrder, Route};
use crate::routing::shard_request::{Destination, ShardRequest};
use crate::session::Session;
use crate::transport::server::TraceContext;
use crate::transport::stream_item::{ItemWriter, StreamItem, bytes_len, nested_len, uint_len};
use bytes::Bytes;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::time::Duration;
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::shard_of_key::shard_of_prefix;
use understudy_proto::v1::{self, op, precondition, stream_answer, stream_item};
use understudy_proto::{LogPosition, RequestId, limits};

/// A builder for a write. All its keys must be in one shard.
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
    /// The conflict that the write resolves, and the log position at which the caller saw it.
    resolves: Option<(ConflictId, LogPosition)>,
    /// A shard, and the built-in function that its primary runs instead of `ops`.
    call: Option<(u32, Box<v1::Call>)>,
    consent: Consent,
    trace: Option<Box<str>>,
    /// Whether the caller set a time to live before any operation, which makes the write invalid.
    has_ttl_without_op: bool,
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

    /// Starts an atomic write of several operations and preconditions in one shard.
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
        let mut deleted = 0;
        for shard in self.shards_of_prefix(&prefix).await? {
            let written = self.delete_prefix_in(shard, prefix.clone()).await?;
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
    /// [`Written::deleted`] returns their number.
    pub fn delete_prefix_in(&self, shard: u32, prefix: impl Into<Bytes>) -> Write {
        let call = v1::Call {
            function: "delete-prefix".to_string(),
            input: prefix.into(),
            first_attempt: false,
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
            resolves: None,
            call: None,
            consent: Consent::default(),
            trace: None,
            has_ttl_without_op: false,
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
        let (key, name) = (key.into(), name.into());
        self.op(op::Kind::Add(op::Add { key, name, delta }))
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
    /// past.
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
    pub fn request_id(mut self, id: RequestId) -> Write {
        self.request_id = Some(id);
        self
    }

    /// Sends the write under a key of 1 to 255 bytes, in place of a request id. A retry with the same key and content,
    /// from any process, gets the first response for the namespace's `dedup_age_ms` (24 hours by default). After that
    /// the key runs again. Other content under the key is refused, but only within one shard.
    ///
    /// A failed condition is a first response too, so a read-modify-write loop cannot run under one key.
    ///
    /// Another process may have run the write. An error therefore has the class `Unknown`, unless it would apply to
    /// every attempt.
    pub fn idempotency_key(mut self, key: impl Into<Bytes>) -> Write {
        self.idempotency_key = Some(key.into());
        self
    }

    /// Sets the context of the caller's span, in W3C `traceparent` format. Nodes that have tracing enabled add their
    /// spans to the trace. A traced write is sent alone, not batched with others on a stream.
    pub fn traceparent(mut self, context: impl Into<String>) -> Write {
        self.trace = Some(context.into().into());
        self
    }

    /// Sends the write.
    pub async fn send(mut self) -> Result<Written, Error> {
        self.request_id = idempotency::chosen_id(self.request_id, self.idempotency_key.as_deref())
            .map_err(Error::Invalid)?;
        let Some(id) = self.request_id else {
            return self.send_attempts().await;
        };
        let session = self.namespace.session();
        let is_first = !id.client.is_keyed() && session.begin_write(id);
        match self.send_attempts().await {
            Err(error) if id.client.is_keyed() => Err(idempotency::final_error(id, error)),
            Err(error) if !is_first => Err(error.after_earlier_call(id)),
            Err(error) if error.applied() == Applied::No => {
                session.on_not_run(id);
                Err(error)
            }
            answer => answer,
        }
    }

    /// Sends and retries the write. An error describes only the attempts of this call.
    async fn send_attempts(&self) -> Result<Written, Error> {
        if self.has_ttl_without_op {
            let why = "a time to live must follow an operation on the object that expires";
            return Err(Error::Invalid(Failure::field("ttl", why)));
        }
        let Write {
            namespace, consent, ..
        } = self;
        let trace = self.trace.as_deref().map(parse_traceparent).transpose()?;
        let consent_ms = check::consent(consent.time, consent.willing).map_err(Error::Invalid)?;
        let shared = namespace.shared();
        let start_deadline = shared.deadline(self.deadline);
        let deadline = match (self.deadline, consent.time) {
            (None, Some(time)) => start_deadline + time,
            _ => start_deadline,
        };
        let bytes = self.check().map_err(Error::Invalid)?;
        let index = {
            let route = namespace.cache().get(start_deadline).await?;
            self.shard_index(&route).map_err(Error::Invalid)?
        };
        if consent_ms > 0 {
            Box::pin(namespace.check_consent(start_deadline)).await?;
        }
        let mut request = WriteRequest {
            open: OpenRequest::new(namespace.session(), self.request_id),
            write: self,
            bytes,
            consent_ms,
            trace,
        };
        let attempts = Attempts::new(Some(request.open.id), true);
        let replaceable = self.request_id.is_none() && namespace.session().replaceable();
        let backoff = shared.settings.backoff;
        let mut policy = RetryPolicy::new(attempts, CopyOrder::Primary, backoff, replaceable);
        let destination = Destination {
            cache: namespace.cache(),
            index,
            deadline,
        };
        let answer = destination.send(&mut request, &mut policy).await;
        request.open.close(&answer);
        if let Ok(written) = &answer {
            namespace.tokens().raise(index, written.pair);
        }
        answer
    }

    /// Checks the write against the limits, and returns the total size of its keys, names and values.
    fn check(&self) -> Result<usize, Failure> {
        check::name("namespace", self.namespace.name())?;
        let (ops, preconditions) = (&self.ops, &self.preconditions);
        match (&self.call, self.resolves) {
            (Some((_, call)), _) => check::call(call, ops, preconditions),
            (None, Some(_)) => check::resolution(ops, preconditions),
            (None, None) => check::request(ops, preconditions),
        }
    }

    fn shard_index(&self, route: &Route) -> Result<u32, Failure> {
        let keys = self.ops.iter().filter_map(check::op_key);
        let mut keys = keys
            .chain(self.preconditions.iter().map(|condition| &condition.key))
            .peekable();
        let conflict_shard = self.resolves.map(|(conflict, _)| conflict.shard);
        let call_shard = self.call.as_ref().map(|(shard, _)| *shard);
        let explicit = call_shard.or(conflict_shard);
        let computed = match explicit {
            Some(index) if keys.peek().is_none() => index,
            _ => route.shard_of(keys)?.index,
        };
        let index = explicit.unwrap_or(computed);
        if index != computed || index >= route.shard_count() {
            let why = format!("the keys are not in the specified shard {index}");
            return Err(Failure::field("shard", why));
        }
        Ok(index)
    }

    fn op(mut self, kind: op::Kind) -> Write {
        self.ops.push(v1::Op { kind: Some(kind) });
        self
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

impl IntoFuture for Write {
    type Output = Result<Written, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

fn parse_traceparent(context: &str) -> Result<Box<TraceContext>, Error> {
    let parsed: Result<TraceContext, _> = context.parse();
    parsed.map(Box::new).map_err(|_| {
        let why = "invalid trace context; expected the form 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        Error::Invalid(Failure::field("traceparent", why))
    })
}

/// Guards a request id while its call runs. An id that was generated for this call is released when the call ends or is
/// dropped. If the outcome is unknown, the id stays open so that the caller can retry under it.
struct OpenRequest<'a> {
    session: &'a Session,
    id: RequestId,
    /// Whether the id is still open and only this call knows it.
    is_private: bool,
}

impl<'a> OpenRequest<'a> {
    fn new(session: &'a Session, caller_id: Option<RequestId>) -> OpenRequest<'a> {
        if let Some(id) = caller_id {
            session.note_used(id);
        }
        OpenRequest {
            session,
            id: caller_id.unwrap_or_else(|| session.take_request_id()),
            is_private: caller_id.is_none(),
        }
    }

    fn close(&mut self, answer: &Result<Written, Error>) {
        match answer {
            Ok(_) => {
                self.is_private = false;
                self.session.forget(self.id);
            }
            Err(Error::OutcomeUnknown { .. }) => {
                self.is_private = false;
                self.session.on_unknown(self.id);
            }
            Err(Error::Expired { .. }) => self.session.expire(self.id.client),
            // The request did not run. The caller may still retry under an id that it chose.
            Err(_) => {}
        }
    }
}

impl Drop for OpenRequest<'_> {
    fn drop(&mut self) {
        if self.is_private {
            self.session.forget(self.id);
        }
    }
}

struct WriteRequest<'a> {
    open: OpenRequest<'a>,
    write: &'a Write,
    bytes: usize,
    consent_ms: u32,
    trace: Option<Box<TraceContext>>,
}

impl WriteRequest<'_> {
    fn resolution(&self) -> Option<v1::Resolution> {
        self.write
            .resolves
            .map(|(conflict, position)| v1::Resolution {
                conflict: Some(conflict.wire()),
                shown: Some(wire_pair(position)),
            })
    }
}

fn deadline_ms(left: Duration) -> u32 {
    (left.as_millis() as u64).clamp(1, limits::DEADLINE_MS_MAX) as u32
}

impl ShardRequest for WriteRequest<'_> {
    type Answer = Written;

    fn message(&self, index: u32, forward: bool, left: Duration) -> stream_item::Kind {
        let write = self.write;
        stream_item::Kind::Execute(v1::ExecuteRequest {
            request_id: Some(wire_request_id(self.open.id)),
            namespace: write.namespace.name().to_string(),
            shard: Some(index),
            ops: write.ops.clone(),
            preconditions: write.preconditions.clone(),
            copies: write.copies,
            deadline_ms: deadline_ms(left),
            answered_upto: self.open.session.answered_before(self.open.id),
            refuse_forwarding: !forward,
            resolves: self.resolution(),
            site: write.namespace.shared().settings.site.clone(),
            consent_ms: self.consent_ms,
            consent_willing: write.consent.willing,
            call: write.call.as_ref().map(|(_, call)| v1::Call::clone(call)),
            // A key travels as its request id. The client retries by itself, so the node must not wait.
            idempotency_key: Bytes::new(),
            wait: false,
        })
    }

    /// The numbers are those of the fields of `ExecuteRequest`, and of the messages in it.
    fn encode(&self, index: u32, forward: bool, left: Duration) -> StreamItem {
        let (write, id) = (self.write, self.open.id);
        let mut item = ItemWriter::new(self.bytes);
        let client = id.client.to_bytes();
        item.nested(1, bytes_len(&client) + uint_len(id.sequence.0));
        item.bytes(1, &client);
        item.uint(2, id.sequence.0);
        item.bytes(2, write.namespace.name().as_bytes());
        item.optional_uint(3, index);
        for op in &write.ops {
            // prost clones each `Bytes` that it encodes, which allocates for a new key or value. The pattern is
            // exhaustive, so that a new field cannot be left out.
            if let v1::Op {
                kind: Some(op::Kind::Put(op::Put { key, value })),
            } = op
            {
                let put_len = bytes_len(key) + bytes_len(value);
                item.nested(4, nested_len(put_len));
                item.nested(1, put_len);
                item.bytes(1, key);
                item.bytes(2, value);
            } else {
                item.message(4, op);
            }
        }
        for precondition in &write.preconditions {
            item.message(5, precondition);
        }
        item.uint(6, write.copies);
        item.deadline_ms(deadline_ms(left));
        item.uint(8, self.open.session.answered_before(id));
        item.uint(9, !forward);
        if let Some(resolution) = self.resolution() {
            item.message(10, &resolution);
        }
        item.bytes(11, write.namespace.shared().settings.site.as_bytes());
        item.uint(12, self.consent_ms);
        item.uint(13, write.consent.willing);
        if let Some((_, call)) = &write.call {
            item.message(14, &**call);
        }
        item.into_write()
    }

    fn bytes(&self) -> usize {
        self.bytes
    }

    fn trace(&self) -> Option<&TraceContext> {
        self.trace.as_deref()
    }

    fn attempt_timeout(&self) -> Duration {
        if self.write.copies > 0 || self.consent_ms > 0 {
            return Duration::from_millis(limits::DEADLINE_MS_MAX);
        }
        self.write.namespace.shared().settings.attempt_timeout
    }

    fn parse(&self, answer: stream_answer::Kind) -> Result<Written, AttemptError> {
        match answer {
            stream_answer::Kind::Executed(wire) => {
                Written::from_wire(wire, self.open.id).map_err(AttemptError::Failure)
            }
            _ => Err(AttemptError::Failure(Failure::unknown(
                Reason::Internal,
                "the response does not match the request",
            ))),
        }
    }

    fn replace_id(&mut self, table_time_ms: Option<u64>, policy: &mut RetryPolicy) {
        let session = self.open.session;
        self.open.id = session.replace_id(self.open.id.client, table_time_ms);
        policy.renamed(self.open.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::stream_item::{any_number, assert_encodes_as};
    use crate::{Client, Settings};
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use understudy_proto::ClientId;

    fn any_write(namespace: &Namespace, rng: &mut StdRng) -> Write {
        let mut write = match rng.random_bool(0.2) {
            true => namespace.delete_prefix_in(0, "prefix"),
            false => namespace.transaction(),
        };
        for _ in 0..rng.random_range(0..6) {
            let [key, value] = [(); 2].map(|()| vec![7; any_number(rng) as usize % 300]);
            let position = LogPosition::new(any_number(rng), any_number(rng));
            let request_id = namespace.session().take_request_id();
            namespace.session().forget(request_id);
            let conflict = ConflictId {
                shard: 1,
                request_id,
                cut_off: position,
            };
            write = match rng.random_range(0..10) {
                0 => write.add(key, value, rng.random()),
                1 => write.if_pair(key, position),
                2 => write.resolve(conflict, position),
                3 => write.copies(any_number(rng) as u32),
                4 => write.consent_willing(),
                5 => write.put(key, value).ttl(Duration::from_secs(1)),
                _ => write.put(key, value),
            };
        }
        write
    }

    #[tokio::test]
    async fn a_write_is_encoded_exactly_like_its_message() {
        let rng = &mut StdRng::seed_from_u64(1);
        // Nothing is sent, so the listener only provides an address.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("bound").to_string();
        for site in ["", "east"] {
            let settings = Settings {
                site: site.to_string(),
                ..Settings::default()
            };
            let client = Client::connect_with([&address], settings).await;
            let namespace = client.expect("the address is valid").namespace("orders");
            for _ in 0..2_000 {
                let session = namespace.session();
                let mut foreign = session.take_request_id();
                session.forget(foreign);
                foreign.client = ClientId::from_parts(rng.random(), rng.random());
                foreign.sequence.0 = any_number(rng);
                let request = WriteRequest {
                    open: OpenRequest::new(session, rng.random_bool(0.3).then_some(foreign)),
                    write: &any_write(&namespace, rng),
                    bytes: 0,
                    consent_ms: any_number(rng) as u32,
                    trace: None,
                };
                let (index, forward) = (any_number(rng) as u32, rng.random());
                let left = Duration::from_millis(any_number(rng) % 20_000);
                let message = request.message(index, forward, left);
                assert_encodes_as(request.encode(index, forward, left), message, rng);
            }
        }
    }
}
