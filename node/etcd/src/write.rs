//! Putting and deleting keys.

use crate::entry::Entry;
use crate::messages::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, ResponseHeader,
};
use crate::namespace::{Keys, attached_key, to_shard_key};
use crate::refusal::{self, Stop};
use crate::state::Working;
use bytes::Bytes;
use understudy_protocol::request::Op;

/// What is refused whatever the state is.
pub fn check_put(asked: &PutRequest) -> Result<(), Stop> {
    if asked.key.is_empty() {
        return Err(refusal::EMPTY_KEY.into());
    }
    if asked.ignore_value && !asked.value.is_empty() {
        return Err(refusal::VALUE_PROVIDED.into());
    }
    if asked.ignore_lease && asked.lease != 0 {
        return Err(refusal::LEASE_PROVIDED.into());
    }
    Ok(())
}

/// What depends on the state: etcd looks at all puts of a transaction before the first one.
pub fn may_put(state: &mut Working<'_>, asked: &PutRequest) -> Result<(), Stop> {
    let is_kept = asked.ignore_value || asked.ignore_lease;
    if is_kept && state.entry_before(&to_shard_key(&asked.key))?.is_none() {
        return Err(refusal::KEY_NOT_FOUND.into());
    }
    check_lease(state, asked)
}

pub fn check_lease(state: &mut Working<'_>, asked: &PutRequest) -> Result<(), Stop> {
    if asked.lease != 0 && state.ttl(asked.lease)?.is_none() {
        return Err(refusal::LEASE_NOT_FOUND.into());
    }
    Ok(())
}

pub fn put(state: &mut Working<'_>, asked: &PutRequest) -> Result<PutResponse, Stop> {
    let key = to_shard_key(&asked.key);
    let before = state.entry(&key)?;
    let revision = state.next_revision();
    let new = Entry {
        value: match &before {
            Some(before) if asked.ignore_value => before.value.clone(),
            _ => asked.value.clone(),
        },
        created: before.as_ref().map_or(revision, |before| before.created),
        modified: revision,
        version: before.as_ref().map_or(0, |before| before.version) + 1,
        lease: match &before {
            Some(before) if asked.ignore_lease => before.lease,
            _ => asked.lease,
        },
    };
    let lease = before.as_ref().map_or(0, |before| before.lease);
    attach(state, &key, lease, new.lease);
    state.write(key.clone(), Some(new));
    Ok(PutResponse {
        header: header(revision),
        prev_kv: before
            .filter(|_| asked.prev_kv)
            .map(|before| before.told(&key)),
    })
}

pub fn delete_range(
    state: &mut Working<'_>,
    asked: &DeleteRangeRequest,
) -> Result<DeleteRangeResponse, Stop> {
    let found = state.entries(&Keys::new(&asked.key, &asked.range_end))?;
    for (key, entry) in &found {
        delete(state, key, entry);
    }
    let deleted = found.len() as i64;
    let told = found.into_iter().filter(|_| asked.prev_kv);
    Ok(DeleteRangeResponse {
        header: header(state.seen_revision()),
        deleted,
        prev_kvs: told.map(|(key, entry)| entry.told(&key)).collect(),
    })
}

pub fn delete(state: &mut Working<'_>, key: &Bytes, entry: &Entry) {
    attach(state, key, entry.lease, 0);
    state.write(key.clone(), None);
}

/// Notes which lease has the key.
fn attach(state: &mut Working<'_>, key: &Bytes, before: i64, lease: i64) {
    if before == lease {
        return;
    }
    if before != 0 {
        let key = attached_key(before, key);
        state.write_own(Op::Delete { key });
    }
    if lease != 0 {
        state.write_own(Op::Put {
            key: attached_key(lease, key),
            value: Bytes::new(),
        });
    }
}

pub fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..ResponseHeader::default()
    })
}
