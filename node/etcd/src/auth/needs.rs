//! What each command needs of its caller. A transaction needs what both branches need, and those of the transactions in it.

use super::caller::{Caller, Limited, Ranges};
use crate::messages::Shown;
use crate::messages::auth_command::Kind as Auth;
use crate::messages::command::Kind;
use crate::messages::etcdserverpb::alarm_request::AlarmAction;
use crate::messages::etcdserverpb::request_op::Request;
use crate::messages::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};
use crate::namespace::{Keys, attached_key, attached_keys};
use crate::refusal::{self, Stop};
use crate::state::Working;
use bytes::Bytes;
use std::collections::BTreeSet;
use understudy_proto::limits::COMPUTED_OBJECTS_MAX;

/// Keys of a lease that are read at a time to check permissions. Most leases have fewer.
const KEYS_PER_CHECK: usize = 16;

/// Who asks, if he may.
pub fn check(state: &mut Working<'_>, shown: &Shown, asked: &Kind) -> Result<Caller, Stop> {
    if needs_nobody(asked) {
        return Ok(Caller::default());
    }
    let caller = Caller::find(state, shown)?;
    match &caller.limited {
        Some(user) if !may(state, user, asked)? => Err(refusal::PERMISSION_DENIED.into()),
        _ => Ok(caller),
    }
}

/// A stream of renewals outlives the token with which it began, so etcd asks for none either.
fn needs_nobody(asked: &Kind) -> bool {
    match asked {
        Kind::Expire(_) | Kind::KeepAlive(_) => true,
        Kind::Auth(asked) => matches!(asked.kind, Some(Auth::PasswordOf(_) | Auth::Login(_))),
        _ => false,
    }
}

fn may(state: &mut Working<'_>, user: &Limited, asked: &Kind) -> Result<bool, Stop> {
    let mut leases = BTreeSet::new();
    let may = match asked {
        Kind::Range(asked) => may_read(user, &asked.key, &asked.range_end),
        Kind::Put(asked) => may_put(user, asked, &mut leases),
        Kind::DeleteRange(asked) => may_delete(user, asked),
        Kind::Txn(asked) => may_run(user, asked, &mut leases),
        Kind::Revoke(asked) => cover_lease(state, &user.writes, asked.id)?,
        Kind::TimeToLive(asked) => !asked.keys || cover_lease(state, &user.reads, asked.id)?,
        Kind::Grant(_) | Kind::Expire(_) | Kind::KeepAlive(_) => true,
        Kind::Compact(_) => false,
        Kind::Alarm(asked) => asked.action() == AlarmAction::Get,
        Kind::Auth(asked) => match &asked.kind {
            Some(Auth::UserGet(asked)) => asked.name == user.name,
            Some(Auth::RoleGet(asked)) => user.roles.contains(&asked.role),
            Some(Auth::Check(asked)) if !asked.needs_root => {
                asked.key.is_empty() || may_read(user, &asked.key, &asked.range_end)
            }
            _ => false,
        },
    };
    // Each once, however many puts name it: its keys count towards what a request may look at.
    for lease in leases {
        if !may || !cover_lease(state, &user.writes, lease)? {
            return Ok(false);
        }
    }
    Ok(may)
}

fn may_read(user: &Limited, key: &Bytes, range_end: &Bytes) -> bool {
    user.reads.cover(&Keys::new(key, range_end))
}

/// Who adds a key to a lease keeps those from revoking it who may not write that key. So it has to be a lease that he may revoke:
/// it is noted in `leases` for that.
fn may_put(user: &Limited, asked: &PutRequest, leases: &mut BTreeSet<i64>) -> bool {
    let key = Keys::new(&asked.key, &Bytes::new());
    if asked.lease != 0 {
        leases.insert(asked.lease);
    }
    user.writes.cover(&key) && (!asked.prev_kv || user.reads.cover(&key))
}

fn may_delete(user: &Limited, asked: &DeleteRangeRequest) -> bool {
    let keys = Keys::new(&asked.key, &asked.range_end);
    user.writes.cover(&keys) && (!asked.prev_kv || user.reads.cover(&keys))
}

fn may_run(user: &Limited, asked: &TxnRequest, leases: &mut BTreeSet<i64>) -> bool {
    for op in asked.success.iter().chain(&asked.failure) {
        let may = match &op.request {
            Some(Request::RequestRange(asked)) => may_read(user, &asked.key, &asked.range_end),
            Some(Request::RequestPut(asked)) => may_put(user, asked, leases),
            Some(Request::RequestDeleteRange(asked)) => may_delete(user, asked),
            Some(Request::RequestTxn(asked)) => may_run(user, asked, leases),
            None => true,
        };
        if !may {
            return false;
        }
    }
    asked
        .compare
        .iter()
        .all(|each| may_read(user, &each.key, &each.range_end))
}

/// Whether all keys of the lease are among these. A lease can have more keys than a request may read, so the check skips the rest of
/// each permitted range that it has reached.
fn cover_lease(state: &mut Working<'_>, ranges: &Ranges, lease: i64) -> Result<bool, Stop> {
    let (mut from, to, head) = attached_keys(lease);
    let mut page = KEYS_PER_CHECK;
    loop {
        let (attached, are_all) = match page <= COMPUTED_OBJECTS_MAX {
            true => state.own_first(&from, &to, page, usize::MAX)?,
            false => {
                let rest = state.own_range(&from, &to)?.into_iter();
                (rest.map(|(key, _)| key).collect(), true)
            }
        };
        for key in &attached {
            let Some(end) = ranges.end_of(&Keys::One(key.slice(head..))) else {
                return Ok(false);
            };
            from = attached_key(lease, end);
        }
        if are_all || from >= to {
            return Ok(true);
        }
        if attached.is_empty() {
            // Keys whose deletion is not durable yet have filled the page.
            page *= 4;
        }
    }
}
