//! The reads and the buffered writes of one run of a transaction's function.

use super::operation_failed;
use crate::calls::update::contended;
use crate::calls::write::Write;
use crate::check::op_key;
use crate::error::Error;
use crate::namespace::Namespace;
use crate::object::{Component, FailedOp, Object, Value};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;
use understudy_proto::LogPosition;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::OPS_PER_REQUEST_MAX;
use understudy_proto::v1::{self, op};

/// The anchor takes one of the commit's conditions.
const KEYS_READ_MAX: usize = OPS_PER_REQUEST_MAX - 1;
const GETS_PER_VALIDATION: usize = 1_024;

/// The argument of the function of [`Namespace::transact`]. Its writes are those of [`Write`], and take effect at the commit.
///
/// # Panics
///
/// Every method panics after the function has returned.
#[derive(Clone, Debug)]
pub struct Transaction(Arc<Mutex<Option<Run>>>);

#[derive(Debug)]
pub(super) struct Run {
    pub namespace: Namespace,
    deadline: Instant,
    /// The objects as they were first read.
    objects: BTreeMap<Bytes, Option<Object>>,
    read_calls: usize,
    gets: usize,
    ops: Vec<v1::Op>,
    pub first_key: Option<Bytes>,
    /// The function may have ignored this error, but its result must not count.
    pub failed_read: Option<Error>,
}

impl Transaction {
    pub(super) fn new(namespace: Namespace, deadline: Instant) -> Transaction {
        Transaction(Arc::new(Mutex::new(Some(Run {
            namespace,
            deadline,
            objects: BTreeMap::new(),
            read_calls: 0,
            gets: 0,
            ops: Vec::new(),
            first_key: None,
            failed_read: None,
        }))))
    }

    pub(super) fn end(self) -> Run {
        let mut run = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        run.take().expect("a run ends once")
    }

    /// Reads an object, with the transaction's own writes applied. Its positions are those that were read.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Object>, Error> {
        Ok(self.get_many([key.into()]).await?.pop().flatten())
    }

    /// Like [`Transaction::get`], with one request for all keys. A transaction may read 999 keys.
    pub async fn get_many<K: Into<Bytes>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<Object>>, Error> {
        let keys = Vec::from_iter(keys.into_iter().map(Into::into));
        let (namespace, unread, left) = self.with(|run| run.begin_read(&keys))?;
        let found = match (unread.is_empty(), self.with(Run::validation_if_due)) {
            (false, _) => namespace
                .read(unread.clone())
                .deadline(left)
                .await
                .map(|it| it.objects),
            (true, None) => Ok(Vec::new()),
            (true, Some(validation)) => match validation.await {
                Ok(true) if !left.is_zero() => Ok(Vec::new()),
                // The function's result is discarded after the same check.
                Ok(_) => return Err(contended()),
                Err(error) => Err(error),
            },
        };
        self.with(|run| {
            let found = found.inspect_err(|error| run.failed_read = Some(error.clone()))?;
            for (key, object) in unread.into_iter().zip(found) {
                run.objects.entry(key).or_insert(object);
            }
            let objects = keys.iter().map(|key| run.with_own_writes(key));
            objects.collect::<Result<_, _>>().map_err(operation_failed)
        })
    }

    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.buffer(|it| it.put(key, value));
    }

    pub fn delete(&self, key: impl Into<Bytes>) {
        self.buffer(|it| it.delete(key));
    }

    pub fn set_component(
        &self,
        key: impl Into<Bytes>,
        name: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) {
        self.buffer(|it| it.set_component(key, name, value));
    }

    pub fn remove_component(&self, key: impl Into<Bytes>, name: impl Into<Bytes>) {
        self.buffer(|it| it.remove_component(key, name));
    }

    /// Adds without reading, so transactions that only add to a counter neither conflict nor wait for each other.
    pub fn add(&self, key: impl Into<Bytes>, name: impl Into<Bytes>, delta: i64) {
        self.buffer(|it| it.add_component_no_result(key, name, delta));
    }

    pub fn append(&self, key: impl Into<Bytes>, name: impl Into<Bytes>, data: impl Into<Bytes>) {
        self.buffer(|it| it.append(key, name, data));
    }

    pub fn expire(&self, key: impl Into<Bytes>, ttl: Duration) {
        self.buffer(|it| it.expire(key, ttl));
    }

    pub fn persist(&self, key: impl Into<Bytes>) {
        self.buffer(|it| it.persist(key));
    }

    fn buffer(&self, write: impl FnOnce(&Namespace) -> Write) {
        self.with(|run| {
            run.ops.extend(write(&run.namespace).into_ops());
            if run.first_key.is_none() {
                run.first_key = run.ops.first().and_then(op_key).cloned();
            }
        });
    }

    fn with<T>(&self, action: impl FnOnce(&mut Run) -> T) -> T {
        let mut run = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        action(
            run.as_mut()
                .expect("a transaction is used only until its function returns"),
        )
    }
}

impl Run {
    pub fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    pub fn keys_read(&self) -> impl Iterator<Item = &Bytes> {
        self.objects.keys()
    }

    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.keys_read().chain(self.ops.iter().filter_map(op_key))
    }

    /// Returns the buffered writes with the conditions for the reads, or `None` if nothing was written.
    pub fn commit(&self) -> Option<Write> {
        let write = self.namespace.transaction().wire(self.ops.clone(), []);
        let write = self
            .objects
            .iter()
            .fold(write, |write, (key, object)| match object {
                Some(object) => write.if_pair(key.clone(), object.pair),
                None => write.if_absent(key.clone()),
            });
        (!self.ops.is_empty()).then_some(write)
    }

    /// Whether all objects were in the states that the function has seen at one moment.
    pub fn is_current(&self) -> impl Future<Output = Result<bool, Error>> + use<> {
        let position = |object: &Option<Object>| object.as_ref().map(|it| it.pair);
        let seen = self.objects.iter().filter(|_| self.read_calls > 1);
        let seen = Vec::from_iter(seen.map(|(key, object)| (key.clone(), position(object))));
        let (namespace, deadline) = (self.namespace.clone(), self.deadline);
        let is_unchanged = move |seen: Vec<(Bytes, Option<LogPosition>)>| {
            let (keys, positions): (Vec<_>, Vec<_>) = seen.into_iter().unzip();
            let read = namespace
                .read(keys)
                .deadline(deadline.saturating_duration_since(Instant::now()));
            async move {
                Ok(positions.is_empty() || read.await?.objects.iter().map(position).eq(positions))
            }
        };
        async move {
            match is_unchanged(seen.clone()).await {
                Err(Error::Invalid(failure)) if failure.reason == Reason::TooLarge => {}
                result => return result,
            }
            // An unchanged position holds for the whole time since the first read. So the moment is that of the absent objects.
            let (absent, present): (Vec<_>, Vec<_>) =
                seen.into_iter().partition(|it| it.1.is_none());
            for group in [absent]
                .into_iter()
                .chain(present.into_iter().map(|it| vec![it]))
            {
                if !is_unchanged(group).await? {
                    return Ok(false);
                }
            }
            Ok(true)
        }
    }

    /// Inconsistent reads can send a function into an endless loop that needs no request.
    fn validation_if_due(&mut self) -> Option<impl Future<Output = Result<bool, Error>> + use<>> {
        self.gets += 1;
        self.gets
            .is_multiple_of(GETS_PER_VALIDATION)
            .then(|| self.is_current())
    }

    /// Returns the keys that have to be read from the server, and the time for that.
    fn begin_read(&mut self, keys: &[Bytes]) -> Result<(Namespace, Vec<Bytes>, Duration), Error> {
        let unread =
            BTreeSet::from_iter(keys.iter().filter(|key| !self.objects.contains_key(*key)));
        let count = self.objects.len() + unread.len();
        if count > KEYS_READ_MAX {
            return Err(Error::Invalid(Failure::too_large(
                "keys",
                count,
                KEYS_READ_MAX,
            )));
        }
        self.first_key = self.first_key.take().or(keys.first().cloned());
        self.read_calls += usize::from(!unread.is_empty());
        let unread = unread.into_iter().cloned().collect();
        Ok((self.namespace.clone(), unread, self.time_left()))
    }

    fn with_own_writes(&self, key: &Bytes) -> Result<Option<Object>, FailedOp> {
        let read = &self.objects[key];
        let pair = read.as_ref().map_or(LogPosition::ZERO, |it| it.pair);
        let stored = read.as_ref().map_or(&[][..], |it| &it.components);
        let mut values =
            BTreeMap::from_iter(stored.iter().map(|it| (it.name.clone(), it.value.clone())));
        for op in self.ops.iter().filter(|op| op_key(op) == Some(key)) {
            apply(&mut values, op)?;
        }
        let components = Vec::from_iter(values.into_iter().map(|(name, value)| {
            let index = stored.binary_search_by_key(&&name, |it| &it.name);
            let pair = index.map_or(LogPosition::ZERO, |index| stored[index].pair);
            Component { name, value, pair }
        }));
        let (key, exists) = (key.clone(), !components.is_empty());
        Ok(exists.then_some(Object {
            key,
            pair,
            components,
        }))
    }
}

/// Changes an object's components as the server will.
fn apply(values: &mut BTreeMap<Bytes, Value>, op: &v1::Op) -> Result<(), FailedOp> {
    match op.kind.clone() {
        Some(op::Kind::Put(op)) => *values = [(Bytes::new(), Value::Data(op.value))].into(),
        Some(op::Kind::Delete(_)) => values.clear(),
        Some(op::Kind::SetComponent(op)) => values.extend([(op.name, Value::Data(op.value))]),
        Some(op::Kind::RemoveComponent(op)) => drop(values.remove(&op.name)),
        Some(op::Kind::Add(op)) => match values.entry(op.name).or_insert(Value::Counter(0)) {
            Value::Counter(counter) => {
                *counter = counter.checked_add(op.delta).ok_or(FailedOp::Overflow)?
            }
            Value::Data(_) => return Err(FailedOp::WrongKind),
        },
        Some(op::Kind::Append(op)) => {
            match values.entry(op.name).or_insert(Value::Data(Bytes::new())) {
                Value::Data(data) => *data = [&data[..], &op.data].concat().into(),
                Value::Counter(_) => return Err(FailedOp::WrongKind),
            }
        }
        Some(op::Kind::Get(_) | op::Kind::Expire(_)) | None => {}
    }
    Ok(())
}
