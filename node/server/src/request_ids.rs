//! Determines and validates the request id of a write or an outcome lookup.
//!
//! There are three kinds of client ids. A session's id is a UUIDv7. A *keyed* id is derived from an idempotency key, and
//! has no session. A primary stores its time marks as dedup entries under ids that begin with the byte 0xfd.

use std::sync::Arc;
use understudy_proto::failure::Failure;
use understudy_proto::limits::IDEMPOTENCY_KEY_BYTES_MAX;
use understudy_proto::{ClientId, RequestId, Sequence, v1};
use understudy_protocol::record::expiry::SESSIONS_END;
use understudy_protocol::tables::Namespace;
use understudy_protocol::tables::access::Right;
use understudy_runtime::access::{Principal, Resource};
use understudy_wire as wire;

/// A request's use of a client id, under which the shard stores the outcome.
pub struct IdClaim {
    pub client: ClientId,
    /// The namespace, if the request only reads. Any other request has already needed a write right.
    pub reads_only: Option<Arc<Namespace>>,
}

impl IdClaim {
    /// Checks that the caller may use the client id, which has this owner. An id without an owner needs a write right,
    /// because the stored outcome blocks every other request with that id.
    #[inline]
    pub fn check(&self, caller: &Principal, owner: Option<&str>) -> Result<(), Failure> {
        let (None, Some(namespace)) = (owner, &self.reads_only) else {
            return caller.check_session(owner);
        };
        let namespace = namespace.name.as_str();
        let allowed = caller.require(Right::Write, Resource::Namespace { namespace });
        allowed.map_err(|refusal| Failure {
            message: format!(
                "a reader may use neither an idempotency key nor a client id without an owner; {}",
                refusal.message
            ),
            ..refusal
        })
    }
}

/// Returns the id of a write, which has either an idempotency key or a request id.
pub fn of_write(request: &v1::ExecuteRequest) -> Result<RequestId, Failure> {
    let key = &request.idempotency_key;
    if key.is_empty() {
        return parse(request.request_id.as_ref());
    }
    if request.request_id.is_some() {
        let why = "a write has either an idempotency key or a request id, not both";
        return Err(Failure::field("idempotency_key", why));
    }
    if key.len() > IDEMPOTENCY_KEY_BYTES_MAX {
        let limit = IDEMPOTENCY_KEY_BYTES_MAX;
        return Err(Failure::too_large("idempotency_key", key.len(), limit));
    }
    Ok(RequestId::from_idempotency_key(key))
}

/// Returns the id of an outcome lookup. Reserved ids are refused, because the lookup may write a fence under its id.
pub fn of_lookup(request: &v1::GetOutcomeRequest) -> Result<RequestId, Failure> {
    let id = parse(request.request_id.as_ref())?;
    if id.client >= SESSIONS_END && !id.client.is_keyed() {
        let why = "the client id is neither a session's id nor derived from an idempotency key";
        return Err(Failure::field("request_id.client_id", why));
    }
    Ok(id)
}

/// Whether the write has an idempotency key or a keyed id. The write need not be valid.
pub fn is_keyed(request: &v1::ExecuteRequest) -> bool {
    let id = request.request_id.as_ref();
    let client = id.and_then(|id| ClientId::from_slice(&id.client_id));
    !request.idempotency_key.is_empty() || client.is_some_and(ClientId::is_keyed)
}

fn parse(id: Option<&v1::RequestId>) -> Result<RequestId, Failure> {
    let id = wire::to_request_id(id)?;
    if id.client.is_keyed() && id.sequence != Sequence(1) {
        let why = "an id that is derived from an idempotency key has the sequence number 1";
        return Err(Failure::field("request_id.sequence", why));
    }
    Ok(id)
}
