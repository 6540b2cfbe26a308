//! The public types for objects, outcomes and responses, and their conversion from protobuf messages.
//!
//! Bytes are shared with the message that carried them, and never copied. If a field that servers always set is
//! missing, such as an outcome's status, the result is an unknown outcome and not a guess. A field named `pair` is a
//! log position.

use bytes::Bytes;
use std::fmt;
use std::time::Duration;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::large_file::LargeFile;
use understudy_proto::v1::list_subscribers_response::Subscriber;
use understudy_proto::{
    ClientId, LogPosition, NodeId, RequestId, Sequence, ShardId, SubscriberId, v1,
};

/// The value of one component.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    Data(Bytes),
    Counter(i64),
}

/// One component of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Component {
    /// The component's name. The empty name is the object's plain value.
    pub name: Bytes,
    pub value: Value,
    /// The log position of the component's last write. It may be zero if [`Object::pair`] is.
    pub pair: LogPosition,
}

/// An object as one replica has it. [`ObjectWithExpiry`](crate::ObjectWithExpiry) adds its expiry time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    pub key: Bytes,
    /// The log position of the object's last write, for use in a precondition.
    ///
    /// It is zero, which no precondition matches, if a transaction across shards wrote and then read the object outside
    /// the shard of its smallest key.
    pub pair: LogPosition,
    /// The components, sorted by name.
    pub components: Vec<Component>,
}

impl Object {
    /// Returns the plain value, unless it is missing or a counter.
    pub fn value(&self) -> Option<&Bytes> {
        self.data("")
    }

    /// Returns the large file that this object describes, if any. The file's content is stored in other objects.
    pub fn large_file(&self) -> Option<LargeFile> {
        LargeFile::named_by(self.components.iter().map(|component| {
            let data = match &component.value {
                Value::Data(data) => Some(&data[..]),
                Value::Counter(_) => None,
            };
            (&component.name[..], data)
        }))
    }

    /// Returns the bytes of a component.
    pub fn data(&self, name: impl AsRef<[u8]>) -> Option<&Bytes> {
        match self.component(name)? {
            Value::Data(data) => Some(data),
            Value::Counter(_) => None,
        }
    }

    /// Returns the value of a counter.
    pub fn counter(&self, name: impl AsRef<[u8]>) -> Option<i64> {
        match self.component(name)? {
            Value::Counter(counter) => Some(*counter),
            Value::Data(_) => None,
        }
    }

    pub fn component(&self, name: impl AsRef<[u8]>) -> Option<&Value> {
        let name = name.as_ref();
        let found = self
            .components
            .iter()
            .find(|component| component.name == name);
        found.map(|component| &component.value)
    }
}

/// The result of one operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpResult {
    /// put, delete, set, remove and expire: whether the object or component existed before.
    Existed(bool),
    /// add: the counter afterwards.
    Counter(i64),
    /// append: the length afterwards.
    Length(u64),
    /// get: the object. An addition without a result gives `None`.
    Object(Option<Object>),
}

/// The reason why an operation could not run on the object's current state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailedOp {
    /// An add on bytes, or an append on a counter.
    WrongKind,
    /// The counter would leave the range of a signed 64-bit number.
    Overflow,
    /// A value, the object or the record would exceed its size limit.
    TooLarge,
    /// Subscribers declined the request ([`Written::declined`]), or it was [discarded](Written::discarded).
    Other,
}

/// Why a write that needed the consent of subscribers did not take effect.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Declined {
    pub cause: DeclineCause,
    /// The first 100 subscribers that refused the write or did not respond in time.
    pub subscribers: Vec<Refusal>,
    /// The number of further such subscribers.
    pub more: u64,
}

/// The reason why a write was declined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DeclineCause {
    /// A subscriber refused the write. If one acceptance was enough, all subscribers refused.
    Refused,
    /// A subscriber did not respond in time.
    TimeOver,
    /// The write was cancelled.
    Cancelled,
    /// A cause that this build does not know.
    Other,
}

/// A subscriber that did not accept a write.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Refusal {
    pub subscriber: SubscriberId,
    /// The name that the subscriber reports for itself.
    pub name: String,
    /// The subscriber's reason. Empty if it did not respond in time.
    pub reason: String,
}

impl Declined {
    /// Returns the details of a declined outcome, or `None` for any other outcome.
    pub fn of(outcome: &v1::Outcome) -> Option<Declined> {
        use v1::declined::Cause;
        if outcome.status() != v1::outcome::Status::Declined {
            return None;
        }
        let wire = outcome.declined.clone().unwrap_or_default();
        Some(Declined {
            cause: match wire.cause() {
                Cause::Refused => DeclineCause::Refused,
                Cause::TimeOver => DeclineCause::TimeOver,
                Cause::Cancelled => DeclineCause::Cancelled,
                Cause::Unspecified => DeclineCause::Other,
            },
            subscribers: wire.subscribers.into_iter().map(Refusal::from).collect(),
            more: wire.more,
        })
    }
}

impl From<v1::Refusal> for Refusal {
    fn from(wire: v1::Refusal) -> Refusal {
        let id = SubscriberId::from_slice(&wire.subscriber_id);
        Refusal {
            subscriber: id.unwrap_or(SubscriberId(0)),
            name: wire.name,
            reason: wire.reason,
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.reason.as_str() {
            "" => write!(f, "{} did not answer", self.name),
            why => write!(f, "{} refuses: {why}", self.name),
        }
    }
}

/// The outcome of a request. It is logged, so every retry gets the same outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The operations ran; one result for each.
    Applied(Vec<OpResult>),
    /// The precondition of this index did not hold; nothing ran.
    ConditionFailed { index: u32 },
    /// The operation of this index could not run; nothing ran.
    Failed { index: u32, why: FailedOp },
}

/// The durability level that a write had reached when it was acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// Durable on the primary.
    Primary,
    /// Durable on the primary and on the requested number of secondaries.
    Copies,
    /// Durable on every replica of the in-sync set.
    InSync,
}

/// The response to a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Written {
    pub outcome: Outcome,
    /// The position of the request's record in the shard's log. For a transaction across shards, that is the shard of
    /// the smallest key, and objects in the other shards have other positions.
    pub pair: LogPosition,
    pub shard: ShardId,
    /// Whether the request had already run. If so, this is its original outcome.
    pub duplicate: bool,
    /// Whether a failover cut the write off, so that it is now a conflict that waits for a decision.
    pub conflict: bool,
    /// The number of secondaries on which the write was durable at the time of the response.
    pub copies_durable: u32,
    pub level: Level,
    pub request_id: RequestId,
    /// The node that responded as primary.
    pub primary: NodeId,
    /// Set if subscribers declined the write. Nothing ran then, and `outcome` is `Failed` with [`FailedOp::Other`].
    pub declined: Option<Declined>,
}

impl Written {
    /// Whether the operations ran and are in effect. If the write is in [conflict](Written::conflict), this is false, but the
    /// write must not be sent again under a new id.
    pub fn applied(&self) -> bool {
        matches!(self.outcome, Outcome::Applied(_)) && !self.conflict
    }

    /// Whether a failover cut the write off, and the namespace's policy or the operator has discarded it.
    pub fn discarded(&self) -> bool {
        matches!(
            self.outcome,
            Outcome::Failed {
                why: FailedOp::Other,
                ..
            }
        ) && self.declined.is_none()
    }

    /// The results of the operations; empty unless they are [in effect](Written::applied).
    pub fn results(&self) -> &[OpResult] {
        match &self.outcome {
            Outcome::Applied(results) if !self.conflict => results,
            _ => &[],
        }
    }

    /// Returns the number of objects that a prefix deletion removed. `None` if the write was of another kind or did not
    /// run.
    pub fn deleted(&self) -> Option<u64> {
        let OpResult::Object(Some(response)) = self.results().first()? else {
            return None;
        };
        std::str::from_utf8(response.value()?).ok()?.parse().ok()
    }

    /// Returns the counter's value after the first add that has a result.
    pub fn counter(&self) -> Option<i64> {
        self.results().iter().find_map(|result| match result {
            OpResult::Counter(counter) => Some(*counter),
            _ => None,
        })
    }
}

/// A [`Written`], extended by the reason why a condition failed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DetailedWritten {
    pub written: Written,
    /// Whether the failed condition is a bound that found bytes instead of a counter.
    pub not_a_counter: bool,
}

impl DetailedWritten {
    /// Converts a response, like [`Written::from_wire`].
    pub fn from_wire(
        wire: v1::ExecuteResponse,
        request_id: RequestId,
    ) -> Result<DetailedWritten, Failure> {
        Ok(DetailedWritten {
            not_a_counter: wire.outcome.as_ref().is_some_and(is_not_a_counter),
            written: Written::from_wire(wire, request_id)?,
        })
    }
}

impl From<Written> for DetailedWritten {
    fn from(written: Written) -> DetailedWritten {
        DetailedWritten {
            written,
            not_a_counter: false,
        }
    }
}

/// Whether the outcome is that of a bound that found bytes instead of a counter.
pub fn is_not_a_counter(outcome: &v1::Outcome) -> bool {
    outcome.failed() == v1::outcome::FailedOp::WrongKind
        && outcome.status() == v1::outcome::Status::ConditionFailed
}

/// The response to a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// One entry per key, in the order of the keys. `None` if the object is absent.
    pub objects: Vec<Option<Object>>,
    /// The log position that the serving replica had reached. Use it as the token for later reads. After a read across
    /// shards, it belongs to the shard of the smallest key.
    pub token: LogPosition,
    pub shard: ShardId,
    /// The node that served the read.
    pub node: NodeId,
    /// An upper bound on staleness: the response includes every write acknowledged at least this long before it was
    /// sent. `None` if the replica does not know its staleness.
    pub age: Option<Duration>,
}

/// Converts a log position from its protobuf message. An unset position is zero.
pub fn pair(wire: Option<v1::Pair>) -> LogPosition {
    wire.map_or(LogPosition::ZERO, |pair| {
        LogPosition::new(pair.epoch, pair.version)
    })
}

/// Whether a subscriber's application uses all changes in its scope up to the position `upto`. In the message, `shows`
/// is the position of the state that the application uses, `sent` that of the last change sent to the subscriber, and
/// `through` the position up to which the server has processed the log for it.
pub fn uses_all(subscriber: &Subscriber, upto: LogPosition) -> bool {
    let (shows, sent) = (pair(subscriber.shows), pair(subscriber.sent));
    shows >= upto || (pair(subscriber.through) >= upto && shows >= sent)
}

pub fn wire_pair(pair: LogPosition) -> v1::Pair {
    v1::Pair {
        epoch: pair.epoch.0,
        version: pair.version.0,
    }
}

pub fn wire_value(value: Value) -> v1::Value {
    let kind = match value {
        Value::Data(data) => v1::value::Kind::Data(data),
        Value::Counter(counter) => v1::value::Kind::Counter(counter),
    };
    v1::Value { kind: Some(kind) }
}

/// Converts a request id to its protobuf message.
pub fn wire_request_id(id: RequestId) -> v1::RequestId {
    v1::RequestId {
        client_id: Bytes::copy_from_slice(&id.client.to_bytes()),
        sequence: id.sequence.0,
    }
}

/// Converts a request id from its protobuf message. Returns `None` if the client id is missing or malformed.
pub fn request_id(wire: &v1::RequestId) -> Option<RequestId> {
    Some(RequestId {
        client: ClientId::from_slice(&wire.client_id)?,
        sequence: Sequence(wire.sequence),
    })
}

impl From<v1::Object> for Object {
    fn from(wire: v1::Object) -> Object {
        let component = |wire: v1::Component| Component {
            name: wire.name,
            pair: pair(wire.pair),
            value: match wire.value.and_then(|value| value.kind) {
                Some(v1::value::Kind::Counter(counter)) => Value::Counter(counter),
                Some(v1::value::Kind::Data(data)) => Value::Data(data),
                None => Value::Data(Bytes::new()),
            },
        };
        Object {
            key: wire.key,
            pair: pair(wire.pair),
            components: wire.components.into_iter().map(component).collect(),
        }
    }
}

fn op_result(wire: v1::OpResult) -> Result<OpResult, Failure> {
    use v1::op_result::Kind;
    Ok(match wire.kind {
        Some(Kind::Existed(existed)) => OpResult::Existed(existed),
        Some(Kind::Counter(counter)) => OpResult::Counter(counter),
        Some(Kind::Length(length)) => OpResult::Length(length),
        Some(Kind::Object(found)) => OpResult::Object(found.object.map(Object::from)),
        None => return Err(malformed("an operation has no result")),
    })
}

impl TryFrom<v1::Outcome> for Outcome {
    type Error = Failure;

    fn try_from(wire: v1::Outcome) -> Result<Outcome, Failure> {
        use v1::outcome::{FailedOp as WireFailed, Status};
        let index = wire.failed_index;
        match wire.status() {
            Status::Applied => {
                let results: Result<Vec<_>, _> = wire.results.into_iter().map(op_result).collect();
                Ok(Outcome::Applied(results?))
            }
            Status::ConditionFailed => Ok(Outcome::ConditionFailed { index }),
            Status::Failed => {
                let why = match wire.failed() {
                    WireFailed::WrongKind => FailedOp::WrongKind,
                    WireFailed::Overflow => FailedOp::Overflow,
                    WireFailed::TooLarge => FailedOp::TooLarge,
                    WireFailed::Unspecified => FailedOp::Other,
                };
                Ok(Outcome::Failed { index, why })
            }
            // Callers match exhaustively on `Outcome`, so this status has no variant of its own. `Declined::of` returns
            // the details.
            Status::Declined => Ok(Outcome::Failed {
                index: 0,
                why: FailedOp::Other,
            }),
            Status::Unspecified => Err(malformed("an outcome has no status")),
        }
    }
}

impl Written {
    /// Converts a response. A malformed response leaves the outcome unknown.
    pub fn from_wire(wire: v1::ExecuteResponse, request_id: RequestId) -> Result<Written, Failure> {
        let level = match wire.level() {
            v1::Level::Unspecified | v1::Level::Primary => Level::Primary,
            v1::Level::Copies => Level::Copies,
            v1::Level::InSync => Level::InSync,
        };
        let outcome = wire
            .outcome
            .ok_or_else(|| malformed("the outcome is missing"))?;
        Ok(Written {
            declined: Declined::of(&outcome),
            outcome: Outcome::try_from(outcome)?,
            pair: pair(wire.pair),
            shard: ShardId(wire.shard),
            duplicate: wire.duplicate,
            conflict: wire.conflict,
            copies_durable: wire.copies_durable,
            level,
            request_id,
            primary: NodeId(wire.primary_node),
        })
    }
}

impl Found {
    pub fn from_wire(wire: v1::ReadResponse) -> Found {
        let objects = wire.objects.into_iter();
        Found {
            objects: objects
                .map(|found| found.object.map(Object::from))
                .collect(),
            token: pair(wire.token),
            shard: ShardId(wire.shard),
            node: NodeId(wire.node),
            age: wire.age_ms.map(Duration::from_millis),
        }
    }
}

fn malformed(what: &str) -> Failure {
    Failure::unknown(Reason::Internal, format!("malformed response: {what}"))
}
