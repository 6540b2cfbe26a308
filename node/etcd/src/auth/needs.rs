//! The permissions that each command requires. A transaction requires those of both branches, including nested
//! transactions. `Shown` holds the credentials that the caller presented.

use super::caller::{Caller, LimitedUser, Ranges};
use crate::messages::Shown;
use crate::messages::auth_command::Kind as Auth;
use crate::messages::command::Kind;
use crate::messages::etcdserverpb::alarm_request::AlarmAction;
use crate::messages::etcdserverpb::request_op::Request;
use crate::messages::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};
use crate::namespace::{Keys, attached_key, attached_keys};
use crate::refusal::{self, Abort};
use crate::state::Overlay;
use bytes::Bytes;
use std::collections::BTreeSet;
use understudy_proto::limits::COMPUTED_OBJECTS_MAX;

/// Keys of a lease that are read at a time to check permissions. Most leases have fewer.
const KEYS_PER_CHECK: usize = 16;

/// Identifies the caller, and fails unless it may run the command.
pub fn check(
    state: &mut Overlay<'_>,
    credentials: &Shown,
    request: &Kind,
) -> Result<Caller, Abort> {
    if needs_no_user(request) {
        return Ok(Caller::default());
    }
    let caller = Caller::find(state, credentials)?;
    match &caller.limited {
        Some(user) if !is_permitted(state, user, request)? => {
            Err(refusal::PERMISSION_DENIED.into())
        }
        _ => Ok(caller),
    }
}

/// Whether the command runs without credentials. As in etcd, this includes keep-alives, because their stream outlives
/// its token.
fn needs_no_user(request: &Kind) -> bool {
    match request {
        Kind::Expire(_) | Kind::LeaseTick(_) | Kind::KeepAlive(_) => true,
        Kind::Sweep(_) => true,
        Kind::Auth(request) => matches!(request.kind, Some(Auth::PasswordOf(_) | Auth::Login(_))),
        _ => false,
    }
}

fn is_permitted(
    state: &mut Overlay<'_>,
    user: &LimitedUser,
    request: &Kind,
) -> Result<bool, Abort> {
    let mut leases = BTreeSet::new();
    let is_allowed = match request {
        Kind::Range(request) => may_read(user, &request.key, &request.range_end),
        Kind::Put(request) => may_put(user, request, &mut leases),
        Kind::DeleteRange(request) => may_delete(user, request),
        Kind::Txn(request) => may_run(user, request, &mut leases),
        Kind::Revoke(request) => covers_lease(state, &user.writes, request.id)?,
        Kind::TimeToLive(request) => !request.keys || covers_lease(state, &user.reads, request.id)?,
        Kind::Grant(_) | Kind::Expire(_) | Kind::LeaseTick(_) | Kind::KeepAlive(_) => true,
        Kind::Compact(_) => false,
        Kind::Sweep(_) => true,
        Kind::Alarm(request) => request.action() == AlarmAction::Get,
        Kind::Auth(request) => match &request.kind {
            Some(Auth::UserGet(request)) => request.name == user.name,
            Some(Auth::RoleGet(request)) => user.roles.contains(&request.role),
            Some(Auth::Check(request)) if !request.needs_root => {
                request.key.is_empty() || may_read(user, &request.key, &request.range_end)
            }
            _ => false,
        },
    };
    // Check each lease only once, however many puts name it, because its keys count towards the request's read limit.
    for lease in leases {
        if !is_allowed || !covers_lease(state, &user.writes, lease)? {
            return Ok(false);
        }
    }
    Ok(is_allowed)
}

fn may_read(user: &LimitedUser, key: &Bytes, range_end: &Bytes) -> bool {
    user.reads.covers(&Keys::new(key, range_end))
}

/// Checks a put, and adds its lease to `leases` for a later check. The user must be allowed to revoke that lease,
/// because attaching a key prevents revocation by users who may not write that key.
fn may_put(user: &LimitedUser, request: &PutRequest, leases: &mut BTreeSet<i64>) -> bool {
    let key = Keys::new(&request.key, &Bytes::new());
    if request.lease != 0 {
        leases.insert(request.lease);
    }
    user.writes.covers(&key) && (!request.prev_kv || user.reads.covers(&key))
}

fn may_delete(user: &LimitedUser, request: &DeleteRangeRequest) -> bool {
    let keys = Keys::new(&request.key, &request.range_end);
    user.writes.covers(&keys) && (!request.prev_kv || user.reads.covers(&keys))
}

fn may_run(user: &LimitedUser, request: &TxnRequest, leases: &mut BTreeSet<i64>) -> bool {
    for op in request.success.iter().chain(&request.failure) {
        let is_allowed = match &op.request {
            Some(Request::RequestRange(request)) => {
                may_read(user, &request.key, &request.range_end)
            }
            Some(Request::RequestPut(request)) => may_put(user, request, leases),
            Some(Request::RequestDeleteRange(request)) => may_delete(user, request),
            Some(Request::RequestTxn(request)) => may_run(user, request, leases),
            None => true,
        };
        if !is_allowed {
            return false;
        }
    }
    request
        .compare
        .iter()
        .all(|each| may_read(user, &each.key, &each.range_end))
}

/// Whether `ranges` cover all keys of the lease. A lease can have more keys than a request may read, so the check skips
/// the rest of each permitted range that it has reached.
fn covers_lease(state: &mut Overlay<'_>, ranges: &Ranges, lease: i64) -> Result<bool, Abort> {
    let (mut from, to, prefix_len) = attached_keys(lease);
    let mut page = KEYS_PER_CHECK;
    loop {
        let (attached, is_complete) = match page <= COMPUTED_OBJECTS_MAX {
            true => state.first_keys(&from, &to, page, usize::MAX)?,
            false => {
                let rest = state.internal_range(&from, &to)?.into_iter();
                (rest.map(|(key, _)| key).collect(), true)
            }
        };
        for key in &attached {
            let Some(end) = ranges.end_of(&Keys::One(key.slice(prefix_len..))) else {
                return Ok(false);
            };
            from = attached_key(lease, end);
        }
        if is_complete || from >= to {
            return Ok(true);
        }
        if attached.is_empty() {
            // Keys whose deletion is not durable yet have filled the page.
            page *= 4;
        }
    }
}
