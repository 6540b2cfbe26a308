//! etcd's put and delete operations.

use crate::entry::Entry;
use crate::messages::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, ResponseHeader,
};
use crate::namespace::{Keys, attached_key, to_shard_key};
use crate::refusal::{self, Abort};
use crate::state::Overlay;
use bytes::Bytes;
use understudy_protocol::request::Op;

/// Runs the checks of a put that do not depend on the state.
pub fn check_put(request: &PutRequest) -> Result<(), Abort> {
    if request.key.is_empty() {
        return Err(refusal::EMPTY_KEY.into());
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(refusal::VALUE_PROVIDED.into());
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(refusal::LEASE_PROVIDED.into());
    }
    Ok(())
}

/// Runs the checks of a put that depend on the state. etcd checks all puts of a transaction before it runs the first.
pub fn check_put_state(state: &mut Overlay<'_>, request: &PutRequest) -> Result<(), Abort> {
    let needs_existing = request.ignore_value || request.ignore_lease;
    if needs_existing && state.entry_before(&to_shard_key(&request.key))?.is_none() {
        return Err(refusal::KEY_NOT_FOUND.into());
    }
    check_lease(state, request)
}

pub fn check_lease(state: &mut Overlay<'_>, request: &PutRequest) -> Result<(), Abort> {
    if request.lease != 0 && state.ttl(request.lease)?.is_none() {
        return Err(refusal::LEASE_NOT_FOUND.into());
    }
    Ok(())
}

pub fn put(state: &mut Overlay<'_>, request: &PutRequest) -> Result<PutResponse, Abort> {
    let key = to_shard_key(&request.key);
    let old = state.entry(&key)?;
    let revision = state.next_revision();
    let new = Entry {
        value: match &old {
            Some(old) if request.ignore_value => old.value.clone(),
            _ => request.value.clone(),
        },
        created: old.as_ref().map_or(revision, |old| old.created),
        modified: revision,
        version: old.as_ref().map_or(0, |old| old.version) + 1,
        lease: match &old {
            Some(old) if request.ignore_lease => old.lease,
            _ => request.lease,
        },
    };
    let old_lease = match &old {
        Some(old) => old.lease,
        None => state.lease_of_hidden(&key),
    };
    attach(state, &key, old_lease, new.lease);
    state.write(key.clone(), Some(new));
    Ok(PutResponse {
        header: header(revision),
        prev_kv: old
            .filter(|_| request.prev_kv && !state.is_deferred())
            .map(|old| old.into_key_value(&key)),
    })
}

pub fn delete_range(
    state: &mut Overlay<'_>,
    request: &DeleteRangeRequest,
) -> Result<DeleteRangeResponse, Abort> {
    let found = state.entries_to_delete(Keys::new(&request.key, &request.range_end))?;
    for (key, entry) in &found {
        delete(state, key, entry);
    }
    let deleted = found.len() as i64;
    let with_previous = request.prev_kv && !state.is_deferred();
    let previous = found.into_iter().filter(|_| with_previous);
    Ok(DeleteRangeResponse {
        header: header(state.visible_revision()),
        deleted,
        prev_kvs: previous
            .map(|(key, entry)| entry.into_key_value(&key))
            .collect(),
    })
}

pub fn delete(state: &mut Overlay<'_>, key: &Bytes, entry: &Entry) {
    attach(state, key, entry.lease, 0);
    state.write(key.clone(), None);
}

/// Moves the key from `old_lease` to `lease` in the index of attached keys. 0 means no lease.
fn attach(state: &mut Overlay<'_>, key: &Bytes, old_lease: i64, lease: i64) {
    if old_lease == lease {
        return;
    }
    if old_lease != 0 {
        let key = attached_key(old_lease, key);
        state.write_internal(Op::Delete { key });
    }
    if lease != 0 {
        state.write_internal(Op::Put {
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
