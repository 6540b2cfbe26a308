//! Sends a write: checks it against the limits, chooses its shard, and retries it until its deadline. The final error
//! takes into account that an earlier call may have run under the same request id.

use super::Write;
use super::request::{OpenRequest, WriteRequest};
use crate::check;
use crate::error::{AttemptError, Error};
use crate::idempotency;
use crate::object::{DetailedWritten, Written};
use crate::retry::{Attempts, RetryPolicy};
use crate::route::{CopyOrder, Route};
use crate::routing::shard_request::Destination;
use crate::transport::server::TraceContext;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use understudy_proto::failure::{Applied, Failure, Reason};

impl Write {
    /// Sends the write.
    pub async fn send(mut self) -> Result<Written, Error> {
        Ok(self.send_under_id().await?.written)
    }

    /// Like [`Write::send`], but also reports whether a bound failed because the value is not a counter.
    pub async fn send_detailed(mut self) -> Result<DetailedWritten, Error> {
        self.send_under_id().await
    }

    async fn send_under_id(&mut self) -> Result<DetailedWritten, Error> {
        self.request_id = idempotency::chosen_id(self.request_id, self.idempotency_key.as_deref())
            .map_err(Error::Invalid)?;
        let Some(id) = self.request_id else {
            return self.send_attempts().await.and_then(unknown_if_in_conflict);
        };
        let session = self.namespace.session();
        let is_first = !id.client.is_keyed() && session.begin_write(id);
        match self.send_attempts().await {
            Err(error) if id.client.is_keyed() && self.is_key_unused => Err(error),
            Err(error) if id.client.is_keyed() => Err(idempotency::final_error(id, error)),
            Err(error) if !is_first => Err(error.after_earlier_call(id)),
            Err(error) if error.applied() == Applied::No => {
                session.on_not_run(id);
                Err(error)
            }
            response => response,
        }
    }

    /// Sends and retries the write. An error describes only the attempts of this call.
    async fn send_attempts(&self) -> Result<DetailedWritten, Error> {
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
        let (index, shard_count) = {
            let route = namespace.cache().get(start_deadline).await?;
            // An earlier call may have run before a restore moved the keys out of the conflict's shard.
            let may_have_moved = self.resolves.is_some() && self.request_id.is_some();
            let index = self.shard_index(&route);
            let index = index.map_err(|failure| match may_have_moved {
                true => Error::Invalid(failure.for_this_attempt(false)),
                false => Error::Invalid(failure),
            })?;
            (index, route.shard_count())
        };
        if consent_ms > 0 {
            Box::pin(namespace.check_consent(start_deadline)).await?;
        }
        let mut request = WriteRequest {
            open: OpenRequest::new(namespace.session(), self.request_id),
            write: self,
            bytes,
            consent_ms,
            shard_count,
            trace,
        };
        let attempts = Attempts::new(Some(request.open.id), true);
        let replaceable = self.request_id.is_none() && namespace.session().replaceable();
        let backoff = shared.settings.backoff;
        let mut policy = RetryPolicy::new(attempts, CopyOrder::Primary, backoff, replaceable);
        let mut destination = Destination {
            cache: namespace.cache(),
            index,
            deadline,
        };
        let answer = destination.send(&mut request, &mut policy).await;
        #[cfg(feature = "testing")]
        let answer = match self.is_for_lock {
            true => answer,
            false => crate::testing::lost_responses::intercept(namespace.name(), answer),
        };
        request.open.close(&answer);
        if let Ok(DetailedWritten { written, .. }) = &answer {
            // The other shards of a transaction need no token, because their primaries serve the session reads.
            namespace.tokens().raise(destination.index, written.pair);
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

    /// Returns the shard that receives the write. Only the servers decide whether its keys may be in several shards.
    pub(super) fn shard_index(&self, route: &Route) -> Result<u32, Failure> {
        let keys = self.ops.iter().filter_map(check::op_key);
        let mut keys = keys
            .chain(self.preconditions.iter().map(|condition| &condition.key))
            .peekable();
        let conflict_shard = self.resolves.map(|(conflict, _)| conflict.shard);
        let call_shard = self.call.as_ref().map(|(shard, _)| *shard);
        let explicit = call_shard.or(conflict_shard);
        let computed = match explicit {
            Some(index) if keys.peek().is_none() => index,
            Some(_) => route.shard_of(keys)?.index,
            None => route.coordinator_of(keys)?.index,
        };
        let index = explicit.unwrap_or(computed);
        if index != computed || index >= route.shard_count() {
            let why = format!("the keys are not in the specified shard {index}");
            return Err(Failure::field("shard", why));
        }
        Ok(index)
    }
}

impl IntoFuture for Write {
    type Output = Result<Written, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

/// A caller that does not choose its request ids would repeat a write that is not applied under a new id. The operator may
/// still apply the first one.
pub(in crate::calls) fn unknown_if_in_conflict(
    detailed: DetailedWritten,
) -> Result<DetailedWritten, Error> {
    let written = &detailed.written;
    if !written.conflict {
        return Ok(detailed);
    }
    let why = "a failover cut off this write, and it is now a conflict that the operator decides";
    Err(Error::OutcomeUnknown {
        request_id: Some(written.request_id),
        last: AttemptError::Failure(Failure::unknown(Reason::NotAllowed, why)),
    })
}

fn parse_traceparent(context: &str) -> Result<Box<TraceContext>, Error> {
    let parsed: Result<TraceContext, _> = context.parse();
    parsed.map(Box::new).map_err(|_| {
        let why = "invalid trace context; expected the form 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        Error::Invalid(Failure::field("traceparent", why))
    })
}
