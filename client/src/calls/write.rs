//! One write: operations and preconditions on objects of one shard, gathered by a builder and sent under one id.
//!
//! Await it, or call `send`. It retries safely until its deadline; what comes back is an outcome, an error that certainly
//! changed nothing, or *outcome unknown* with the id to ask again under.

use super::conflicts::{Conflict, ConflictId};
use crate::check;
use crate::error::{AttemptError, Error};
use crate::namespace::Namespace;
use crate::object::{Value, Written, wire_pair, wire_request_id, wire_value};
use crate::retry::{Attempts, RetryPolicy};
use crate::route::CopyOrder;
use crate::routing::shard_request::{Destination, ShardRequest};
use crate::session::Session;
use crate::transport::server::TraceContext;
use bytes::Bytes;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::time::Duration;
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::shard_of_key::shard_of_prefix;
use understudy_proto::v1::{self, op, precondition, stream_answer, stream_item};
use understudy_proto::{LogPosition, RequestId, limits};

/// A write that is being put together. All its keys are in one shard.
#[derive(Clone, Debug)]
#[must_use = "a write does nothing until it is awaited"]
pub struct Write {
    namespace: Namespace,
    ops: Vec<v1::Op>,
    preconditions: Vec<v1::Precondition>,
    copies: u32,
    deadline: Option<Duration>,
    request_id: Option<RequestId>,
    resolves: Option<(ConflictId, LogPosition)>,
    /// What the primary of that shard works out, in place of operations.
    call: Option<(u32, Box<v1::Call>)>,
    consent: Consent,
    trace: Option<Box<str>>,
}

/// Whether subscribers have to accept it first.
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

    /// Several operations and preconditions in one shard: all or nothing.
    pub fn transaction(&self) -> Write {
        Write::new(self.clone())
    }

    /// Removes every object whose key begins so, and gives their number. In each shard that happens at one moment; one shard comes
    /// after the other, but for a prefix with a whole tag, as `user{7}`, which has one. After an error some are done; run it again.
    /// More than 10,000 objects or 8 MiB in one shard need [`Namespace::delete_prefix_in_batches`].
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

    /// The shards that may have keys that begin so.
    pub async fn shards_of_prefix(&self, prefix: &[u8]) -> Result<Vec<u32>, Error> {
        let begins_by = self.shared().deadline(None);
        let shards = self.cache().get(begins_by).await?.shard_count();
        Ok(match shard_of_prefix(prefix, shards) {
            Some(one) => vec![one],
            None => (0..shards).collect(),
        })
    }

    /// Removes those objects of one shard whose keys begin so, at one moment. [`Written::deleted`] tells how many there were. At most
    /// 10,000, or 8 MiB.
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

    /// A write that takes the conflict away, with whatever else is put into it. It runs only while the conflict and its objects are
    /// as they are shown there. A large conflict does not fit into one write: [`Namespace::keep`] and [`Namespace::take`] handle
    /// every size.
    pub fn decide(&self, conflict: &Conflict) -> Write {
        let write = self.transaction().resolve(conflict.id, conflict.pair);
        let here = conflict.here.iter();
        here.fold(write, |write, here| match &here.object {
            Some(object) => write.if_pair(here.key.clone(), object.pair),
            None => write.if_absent(here.key.clone()),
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
            resolves: None,
            call: None,
            consent: Consent::default(),
            trace: None,
        }
    }

    /// Replaces the whole object by one plain value.
    pub fn put(self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Write {
        let (key, value) = (key.into(), value.into());
        self.op(op::Kind::Put(op::Put { key, value }))
    }

    /// Removes the object; removing what is absent is no error.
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

    /// Reads the object as the earlier operations left it.
    pub fn read(self, key: impl Into<Bytes>) -> Write {
        self.op(op::Kind::Get(op::Get { key: key.into() }))
    }

    /// Only when the object's last writer is this record.
    pub fn if_pair(self, key: impl Into<Bytes>, pair: LogPosition) -> Write {
        self.condition(key, precondition::Kind::Pair(wire_pair(pair)))
    }

    /// Only when the object is absent.
    pub fn if_absent(self, key: impl Into<Bytes>) -> Write {
        self.condition(key, precondition::Kind::Absent(true))
    }

    /// Only if the object exists.
    pub fn if_present(self, key: impl Into<Bytes>) -> Write {
        self.condition(key, precondition::Kind::Absent(false))
    }

    /// Only if this is the object's plain value.
    pub fn if_value(self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Write {
        self.if_component(key, Bytes::new(), Value::Data(value.into()))
    }

    /// Only when the component has this value.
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

    /// Operations and preconditions as the wire has them.
    pub fn wire(
        mut self,
        ops: impl IntoIterator<Item = v1::Op>,
        preconditions: impl IntoIterator<Item = v1::Precondition>,
    ) -> Write {
        self.ops.extend(ops);
        self.preconditions.extend(preconditions);
        self
    }

    /// Decides a conflict: what else the write does happens only while the conflict is as it was shown, at this log position, and
    /// takes it away. With no operations everything stays as it is. All keys are in the conflict's shard.
    pub fn resolve(mut self, conflict: ConflictId, shown: LogPosition) -> Write {
        self.resolves = Some((conflict, shown));
        self
    }

    /// In a distribution: it takes effect only if every subscriber that it concerns accepts it within this time, at most an hour. Else
    /// nothing runs, and [`Written::declined`] says why. The call takes so much longer than the setting, unless it has a deadline.
    pub fn consent(mut self, time: Duration) -> Write {
        self.consent.time = Some(time);
        self
    }

    /// With [`Write::consent`]: it takes effect if anybody accepts it.
    pub fn consent_willing(mut self) -> Write {
        self.consent.willing = true;
        self
    }

    /// Answer only when so many secondaries made it durable too, or when the deadline passed.
    pub fn copies(mut self, copies: u32) -> Write {
        self.copies = copies;
        self
    }

    /// How long all attempts together may take; by default the setting.
    pub fn deadline(mut self, deadline: Duration) -> Write {
        self.deadline = Some(deadline);
        self
    }

    /// Send under this id: one of [`Session::next_request_id`], or that of a write whose outcome is unknown. The content
    /// must be the same.
    ///
    /// An earlier write under the id may have run, also in another process. So an error has the class `Unknown`, unless it holds for every
    /// attempt, or this session made the id and knows that nothing ran under it.
    pub fn request_id(mut self, id: RequestId) -> Write {
        self.request_id = Some(id);
        self
    }

    /// The trace in which it stands: the context of the caller's span, as W3C's `traceparent` has it. Nodes that make traces add
    /// to it. The write then goes alone, and not with others in a stream.
    pub fn traceparent(mut self, context: impl Into<String>) -> Write {
        self.trace = Some(context.into().into());
        self
    }

    /// Sends it.
    pub async fn send(self) -> Result<Written, Error> {
        let Some(id) = self.request_id else {
            return self.send_attempts().await;
        };
        let session = self.namespace.session().clone();
        let is_first = session.begin_write(id);
        match self.send_attempts().await {
            Err(error) if !is_first => Err(error.after_earlier_call(id)),
            Err(error) if error.applied() == Applied::No => {
                session.on_not_run(id);
                Err(error)
            }
            answer => answer,
        }
    }

    /// An error describes only the attempts of this call.
    async fn send_attempts(self) -> Result<Written, Error> {
        let Write {
            namespace,
            ops,
            preconditions,
            copies,
            deadline,
            request_id,
            resolves,
            call,
            consent,
            trace,
        } = self;
        let trace = trace.map(|trace| read_trace(&trace)).transpose()?;
        let consent_ms = check::consent(consent.time, consent.willing).map_err(Error::Invalid)?;
        let shared = namespace.shared();
        let begins_by = shared.deadline(deadline);
        let deadline = match deadline {
            None => begins_by + consent.time.unwrap_or_default(),
            Some(_) => begins_by,
        };
        check::name("namespace", namespace.name()).map_err(Error::Invalid)?;
        let checked = match (&call, resolves) {
            (Some((_, call)), _) => check::call(call, &ops, &preconditions),
            (None, Some(_)) => check::resolution(&ops, &preconditions),
            (None, None) => check::request(&ops, &preconditions),
        };
        let bytes = checked.map_err(Error::Invalid)?;
        let index = {
            let route = namespace.cache().get(begins_by).await?;
            let keys = ops.iter().filter_map(check::op_key);
            let mut keys = keys
                .chain(preconditions.iter().map(|condition| &condition.key))
                .peekable();
            let of_conflict = resolves.map(|(conflict, _)| conflict.shard);
            let named = call.as_ref().map_or(of_conflict, |(shard, _)| Some(*shard));
            let computed = match (named, keys.peek()) {
                (Some(index), None) => index,
                _ => route.shard_of(keys).map_err(Error::Invalid)?.index,
            };
            let index = named.unwrap_or(computed);
            if index != computed || index >= route.shard_count() {
                let why = format!("the keys are not in the shard {index} that is named");
                return Err(Error::Invalid(Failure::field("shard", why)));
            }
            index
        };
        if consent_ms > 0 {
            Box::pin(namespace.check_consent(begins_by)).await?;
        }
        let mut request = WriteRequest {
            open: OpenRequest::new(namespace.session(), request_id),
            namespace: &namespace,
            ops,
            preconditions,
            copies,
            bytes,
            resolves,
            call: call.map(|(_, call)| call),
            consent: (consent_ms, consent.willing),
            trace,
        };
        let attempts = Attempts::new(Some(request.open.id), true);
        let replaceable = request_id.is_none() && namespace.session().replaceable();
        let backoff = shared.settings.backoff;
        let policy = RetryPolicy::new(attempts, CopyOrder::Primary, backoff, replaceable);
        let destination = Destination {
            cache: namespace.cache(),
            index,
            deadline,
        };
        let answer = destination.send(&mut request, policy).await;
        request.open.close(&answer);
        if let Ok(written) = &answer {
            namespace.tokens().raise(index, written.pair);
        }
        answer
    }

    fn op(mut self, kind: op::Kind) -> Write {
        self.ops.push(v1::Op { kind: Some(kind) });
        self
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

fn read_trace(context: &str) -> Result<Box<TraceContext>, Error> {
    let read: Result<TraceContext, _> = context.parse();
    read.map(Box::new).map_err(|_| {
        let why = "the context of a trace is like 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        Error::Invalid(Failure::field("traceparent", why))
    })
}

/// A request id in use. One that the session gave for this call alone, and whose call was dropped, needs no answer any
/// more; one whose outcome is unknown stays open, for the caller to ask again.
struct OpenRequest<'a> {
    session: &'a Session,
    id: RequestId,
    /// Nobody but this call knows the id.
    own: bool,
}

impl<'a> OpenRequest<'a> {
    fn new(session: &'a Session, chosen: Option<RequestId>) -> OpenRequest<'a> {
        if let Some(id) = chosen {
            session.note_used(id);
        }
        OpenRequest {
            session,
            id: chosen.unwrap_or_else(|| session.take_request_id()),
            own: chosen.is_none(),
        }
    }

    fn close(&mut self, answer: &Result<Written, Error>) {
        match answer {
            Ok(_) => self.session.forget(self.id),
            Err(Error::OutcomeUnknown { .. }) => self.own = false,
            Err(Error::Expired { .. }) => self.session.expire(self.id.client),
            // It certainly did not run; an id that the caller chose may yet be sent again.
            Err(_) => {}
        }
    }
}

impl Drop for OpenRequest<'_> {
    fn drop(&mut self) {
        if self.own {
            self.session.forget(self.id);
        }
    }
}

struct WriteRequest<'a> {
    open: OpenRequest<'a>,
    namespace: &'a Namespace,
    ops: Vec<v1::Op>,
    preconditions: Vec<v1::Precondition>,
    copies: u32,
    bytes: usize,
    resolves: Option<(ConflictId, LogPosition)>,
    call: Option<Box<v1::Call>>,
    /// In milliseconds, and whether one acceptance is enough.
    consent: (u32, bool),
    trace: Option<Box<TraceContext>>,
}

impl ShardRequest for WriteRequest<'_> {
    type Answer = Written;

    fn message(&self, index: u32, forward: bool, left: Duration) -> stream_item::Kind {
        stream_item::Kind::Execute(v1::ExecuteRequest {
            request_id: Some(wire_request_id(self.open.id)),
            namespace: self.namespace.name().to_string(),
            shard: Some(index),
            ops: self.ops.clone(),
            preconditions: self.preconditions.clone(),
            copies: self.copies,
            deadline_ms: (left.as_millis() as u64).clamp(1, limits::DEADLINE_MS_MAX) as u32,
            answered_upto: self.open.session.answered_before(self.open.id),
            refuse_forwarding: !forward,
            resolves: self.resolves.map(|(conflict, shown)| v1::Resolution {
                conflict: Some(conflict.wire()),
                shown: Some(wire_pair(shown)),
            }),
            site: self.namespace.shared().settings.site.clone(),
            consent_ms: self.consent.0,
            consent_willing: self.consent.1,
            call: self.call.as_deref().cloned(),
        })
    }

    fn bytes(&self) -> usize {
        self.bytes
    }

    fn trace(&self) -> Option<&TraceContext> {
        self.trace.as_deref()
    }

    fn attempt_timeout(&self) -> Duration {
        if self.copies > 0 || self.consent.0 > 0 {
            return Duration::from_millis(limits::DEADLINE_MS_MAX);
        }
        self.namespace.shared().settings.attempt_timeout
    }

    fn read(&self, answer: stream_answer::Kind) -> Result<Written, AttemptError> {
        match answer {
            stream_answer::Kind::Executed(wire) => {
                Written::from_wire(wire, self.open.id).map_err(AttemptError::Failure)
            }
            _ => Err(AttemptError::Failure(Failure::unknown(
                Reason::Internal,
                "the answer is to another kind of question",
            ))),
        }
    }

    fn replace_id(&mut self, table_time_ms: Option<u64>, policy: &mut RetryPolicy) {
        let session = self.open.session;
        self.open.id = session.replace_id(self.open.id.client, table_time_ms);
        policy.renamed(self.open.id);
    }
}
