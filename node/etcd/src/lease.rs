//! Leases as far as the objects know them: which there are, for how long, and what keys they have. When one ends the primary's node
//! knows, and asks for it.

use crate::messages::answer::Kind as Answered;
use crate::messages::etcdserverpb::{
    CompactionRequest, CompactionResponse, LeaseGrantRequest, LeaseGrantResponse,
    LeaseKeepAliveResponse, LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use crate::messages::{Expiry, LeaseEnding};
use crate::namespace::{COMPACTED, attached_keys, lease_key, to_user_key};
use crate::range::compacted;
use crate::refusal::{self, Stop};
use crate::state::Working;
use crate::write::{delete, header};
use bytes::Bytes;
use understudy_proto::failure::Reason;
use understudy_protocol::request::Op;

/// In seconds: etcd's with its default election timeout.
pub const TTL_MIN: i64 = 2;
pub const TTL_MAX: i64 = 9_000_000_000;

/// Keys that end with a lease at one moment, and the bytes of these keys. The others follow in the next record.
const KEYS_AT_ONCE: usize = 1_000;
const KEY_BYTES_AT_ONCE: usize = 1024 * 1024;
/// Of their objects, but for the last one: a request may look at four times as much.
const BYTES_AT_ONCE: usize = 2 * 1024 * 1024;

/// The time that a lease gets that asks for so much.
///
/// # Errors
/// It is too long.
pub fn ttl_within_bounds(ttl: i64) -> Result<i64, Stop> {
    match ttl > TTL_MAX {
        true => Err(refusal::LEASE_TTL_TOO_LARGE.into()),
        false => Ok(ttl.max(TTL_MIN)),
    }
}

pub fn grant(
    state: &mut Working<'_>,
    asked: &LeaseGrantRequest,
) -> Result<LeaseGrantResponse, Stop> {
    let granted = ttl_within_bounds(asked.ttl)?;
    if state.own(&lease_key(asked.id))?.is_some() {
        return Err(refusal::LEASE_EXISTS.into());
    }
    state.write_own(Op::Put {
        key: lease_key(asked.id),
        value: granted.to_string().into(),
    });
    Ok(LeaseGrantResponse {
        header: header(state.revision()),
        id: asked.id,
        ttl: granted,
        error: String::new(),
    })
}

/// Ends a lease, and deletes its keys. One with much in them ends in several steps, and is gone for everybody with the first.
pub fn revoke(state: &mut Working<'_>, id: i64) -> Result<Answered, Stop> {
    let lease = lease_key(id);
    if state.own(&lease)?.is_none() {
        return Err(refusal::LEASE_NOT_FOUND.into());
    }
    let has_ended = delete_keys(state, id)?;
    if !has_ended {
        let value = Bytes::from_static(b"0");
        state.write_own(Op::Put { key: lease, value });
        return Ok(Answered::Ending(LeaseEnding {}));
    }
    state.write_own(Op::Delete { key: lease });
    Ok(Answered::Revoke(LeaseRevokeResponse {
        header: header(state.seen_revision()),
    }))
}

/// True: there are no more.
fn delete_keys(state: &mut Working<'_>, id: i64) -> Result<bool, Stop> {
    let (from, to, head) = attached_keys(id);
    let (attached, are_all) = state.own_first(&from, &to, KEYS_AT_ONCE, KEY_BYTES_AT_ONCE)?;
    let mut looked_at = 0;
    for attached in attached {
        if looked_at > BYTES_AT_ONCE {
            return Ok(false);
        }
        let key = attached.slice(head..);
        let (entry, size) = match state.entry_of_lease(&key, id) {
            // A native client made this object large. The next step begins with it, and so has room for it.
            Err(Stop::Failed(failure))
                if failure.reason == Reason::TooLarge && state.has_written() =>
            {
                return Ok(false);
            }
            found => found?,
        };
        looked_at += size;
        match entry {
            Some(entry) => delete(state, &key, &entry),
            None => state.write_own(Op::Delete { key: attached }),
        }
    }
    Ok(are_all)
}

/// Ends a lease that was not renewed in time. Only the primary that counted may say that: the next one gives everybody his whole time.
pub fn expire(state: &mut Working<'_>, expiry: &Expiry) -> Result<Answered, Stop> {
    match state.epoch() == expiry.epoch {
        true => revoke(state, expiry.lease),
        false => Err(refusal::LEASE_NOT_FOUND.into()),
    }
}

/// The keys of the shard that it has.
fn keys_of(state: &mut Working<'_>, id: i64) -> Result<Vec<Bytes>, Stop> {
    let (from, to, head) = attached_keys(id);
    let mut keys = Vec::new();
    for (attached, _) in state.own_range(&from, &to)? {
        let key = attached.slice(head..);
        if state.entry_of_lease(&key, id)?.0.is_some() {
            keys.push(key);
        }
    }
    Ok(keys)
}

pub fn keep_alive(state: &mut Working<'_>, id: i64) -> Result<LeaseKeepAliveResponse, Stop> {
    Ok(LeaseKeepAliveResponse {
        header: header(state.revision()),
        id,
        ttl: state.ttl(id)?.unwrap_or(0),
    })
}

pub fn time_to_live(
    state: &mut Working<'_>,
    asked: &LeaseTimeToLiveRequest,
) -> Result<LeaseTimeToLiveResponse, Stop> {
    let granted = state.ttl(asked.id)?;
    let keys = match granted.is_some() && asked.keys {
        true => keys_of(state, asked.id)?,
        false => Vec::new(),
    };
    Ok(LeaseTimeToLiveResponse {
        header: header(state.revision()),
        id: asked.id,
        ttl: granted.unwrap_or(-1),
        granted_ttl: granted.unwrap_or(0),
        keys: keys.iter().filter_map(to_user_key).collect(),
    })
}

pub fn compact(
    state: &mut Working<'_>,
    asked: &CompactionRequest,
) -> Result<CompactionResponse, Stop> {
    if asked.revision <= compacted(state)? {
        return Err(refusal::COMPACTED.into());
    }
    if asked.revision > state.revision() {
        return Err(refusal::FUTURE_REVISION.into());
    }
    state.write_own(Op::Put {
        key: Bytes::from_static(COMPACTED),
        value: asked.revision.to_string().into(),
    });
    Ok(CompactionResponse {
        header: header(state.revision()),
    })
}
