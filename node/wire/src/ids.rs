//! Converts ids and log positions to and from messages.

use bytes::Bytes;
use std::borrow::Borrow;
use understudy_proto::failure::Failure;
use understudy_proto::{
    ClientId, Epoch, LogPosition, RequestId, Sequence, StoreId, SubscriberId, Version, v1,
};

pub fn log_position(position: LogPosition) -> v1::Pair {
    v1::Pair {
        epoch: position.epoch.0,
        version: position.version.0,
    }
}

/// An unset position is (0, 0).
pub fn to_log_position(position: Option<v1::Pair>) -> LogPosition {
    position.map_or(LogPosition::ZERO, |position| LogPosition {
        epoch: Epoch(position.epoch),
        version: Version(position.version),
    })
}

pub fn request_id(id: RequestId) -> v1::RequestId {
    v1::RequestId {
        client_id: Bytes::copy_from_slice(&id.client.to_bytes()),
        sequence: id.sequence.0,
    }
}

#[inline]
pub fn to_request_id(id: Option<impl Borrow<v1::RequestId>>) -> Result<RequestId, Failure> {
    let id = id.ok_or_else(|| Failure::field("request_id", "a request needs its id"))?;
    let id = id.borrow();
    let client = ClientId::from_slice(&id.client_id)
        .ok_or_else(|| Failure::field("request_id.client_id", "a client id has 16 bytes"))?;
    if id.sequence == 0 {
        return Err(Failure::field(
            "request_id.sequence",
            "sequence numbers begin at 1",
        ));
    }
    Ok(RequestId {
        client,
        sequence: Sequence(id.sequence),
    })
}

/// Converts the id of a conflict: the orphan's request id and its original log position (`cut_off`).
pub fn to_conflict_id(
    field: &str,
    id: Option<v1::ConflictId>,
) -> Result<(RequestId, LogPosition), Failure> {
    let id = id.ok_or_else(|| Failure::field(field, format!("{field} is missing")))?;
    Ok((to_request_id(id.request_id)?, to_log_position(id.cut_off)))
}

pub fn conflict_id((request, cut_off): (RequestId, LogPosition)) -> v1::ConflictId {
    v1::ConflictId {
        request_id: Some(request_id(request)),
        cut_off: Some(log_position(cut_off)),
    }
}

pub fn subscriber_id(id: SubscriberId) -> Bytes {
    Bytes::copy_from_slice(&id.to_bytes())
}

pub fn to_client_id(bytes: &[u8]) -> Result<ClientId, Failure> {
    ClientId::from_slice(bytes).ok_or_else(|| Failure::field("client_id", "client_id has 16 bytes"))
}

pub fn to_store_id(bytes: &[u8]) -> Result<StoreId, Failure> {
    StoreId::from_slice(bytes).ok_or_else(|| Failure::field("store_id", "store_id has 16 bytes"))
}
