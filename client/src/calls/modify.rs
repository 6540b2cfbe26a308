//! Changes one object by a function of its current state, and keeps the parts that the function does not set.

use super::update::check_not_counter;
use super::write::Write;
use crate::error::Error;
use crate::namespace::Namespace;
use crate::object::{Object, Written};
use bytes::Bytes;
use std::fmt;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::time::Duration;
use understudy_proto::failure::Failure;

/// The result of the function of [`Namespace::modify`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Modification {
    /// Sets the plain value, or the [component](Modify::component). Other components and the time to live stay.
    /// Replacing a counter is refused.
    Set(Bytes),
    /// Writes nothing.
    Keep,
    /// Deletes the whole object.
    Delete,
    /// Like `Set`, for a counter. Replacing bytes is refused.
    SetCounter(i64),
}

type Function<'a> = Box<dyn FnMut(Option<&Object>) -> Modification + Send + 'a>;

/// A builder for [`Namespace::modify`].
#[must_use = "nothing is modified until it is awaited"]
pub struct Modify<'a> {
    namespace: Namespace,
    key: Bytes,
    function: Function<'a>,
    name: Bytes,
    ttl: Option<Duration>,
}

impl Namespace {
    /// Reads an object, passes it to `function`, and writes the result unless the object has changed meanwhile. Retries
    /// until the client's `deadline` setting, so the function may run several times. Returns the applied write, or `None`
    /// after [`Modification::Keep`].
    ///
    /// The loop takes no idempotency key, because each of its rounds is a different request. [`Namespace::transact`] takes one.
    pub fn modify<'a>(
        &self,
        key: impl Into<Bytes>,
        function: impl FnMut(Option<&Object>) -> Modification + Send + 'a,
    ) -> Modify<'a> {
        Modify {
            namespace: self.clone(),
            key: key.into(),
            function: Box::new(function),
            name: Bytes::new(),
            ttl: None,
        }
    }
}

impl Modify<'_> {
    /// Sets this component instead of the plain value.
    pub fn component(mut self, name: impl Into<Bytes>) -> Self {
        self.name = name.into();
        self
    }

    /// Gives the object a new time to live if the function sets a value.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    pub async fn send(mut self) -> Result<Option<Written>, Error> {
        let (namespace, key) = (&self.namespace, &self.key);
        let name = &self.name;
        let next = |current: Option<&Object>| {
            let write = match (self.function)(current) {
                Modification::Set(value) => {
                    check_not_counter(current, name)?;
                    namespace.set_component(key.clone(), name.clone(), value)
                }
                Modification::SetCounter(to) => set_counter(namespace, key, name, current, to)?,
                Modification::Keep => return Ok(None),
                Modification::Delete => return Ok(Some(namespace.delete(key.clone()))),
            };
            Ok(Some(match self.ttl {
                Some(ttl) => write.ttl(ttl),
                None => write,
            }))
        };
        namespace.read_modify_write(key, next).await
    }
}

/// Returns the additions that take the counter to this value. The difference can exceed 64 bits.
fn set_counter(
    namespace: &Namespace,
    key: &Bytes,
    name: &Bytes,
    current: Option<&Object>,
    to: i64,
) -> Result<Write, Error> {
    if current.is_some_and(|it| it.data(name).is_some()) {
        let why = "the value is bytes; delete it before you set a counter";
        return Err(Error::Invalid(Failure::field("value", why)));
    }
    let mut counter = current.and_then(|it| it.counter(name)).unwrap_or(0);
    let mut write = namespace.transaction();
    loop {
        let delta = to.saturating_sub(counter);
        write = write.add(key.clone(), name.clone(), delta);
        counter += delta;
        if counter == to {
            return Ok(write);
        }
    }
}

impl<'a> IntoFuture for Modify<'a> {
    type Output = Result<Option<Written>, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

impl fmt::Debug for Modify<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Modify({}, {:?})", self.namespace.name(), self.key)
    }
}
