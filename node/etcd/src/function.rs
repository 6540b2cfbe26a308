//! The function that a primary calls for a request of an etcd client. It reads the shard's state, and returns the
//! operations to log and the response.
//!
//! `Kind` is the kind of request, `ResponseKind` the kind of response, and `Shown` holds the credentials that the caller
//! presented.

use crate::lease_timers::LeaseTimers;
use crate::messages::answer::Kind as ResponseKind;
use crate::messages::auth_command::Kind as Auth;
use crate::messages::command::Kind;
use crate::messages::{Answer, Command, Deferred, Shown};
use crate::namespace::to_user_key;
use crate::refusal::{self, Abort};
use crate::state::Overlay;
use crate::transaction::{as_transaction, check as check_transaction, transaction};
use crate::write::{check_lease, check_put, check_put_state, delete_range, put};
use crate::{alarm, auth, lease, range, tombstone};
use bytes::Bytes;
use prost::Message;
use understudy_proto::failure::Failure;
use understudy_proto::limits::COMPUTED_ANSWER_BYTES_MAX;
use understudy_protocol::computed::{BuiltIn, Computed, Functions, State};
use understudy_protocol::request::Op;

/// The name of the function for etcd requests.
pub const ETCD: &str = "etcd";
/// The name of the same function for lease requests, which the node calls with its timers.
pub const ETCD_LEASE: &str = "etcd-lease";

/// All functions of a node: etcd's and the built-in ones.
#[derive(Clone, Copy, Debug)]
pub struct EtcdFunctions;

impl Functions for EtcdFunctions {
    fn call(
        &self,
        function: &str,
        input: &Bytes,
        state: &mut dyn State,
    ) -> Result<Computed, Failure> {
        match function {
            ETCD => etcd(input, state, None),
            _ => BuiltIn.call(function, input, state),
        }
    }
}

impl EtcdFunctions {
    /// Calls the function [`ETCD_LEASE`].
    ///
    /// # Errors
    /// The input is malformed, the request exceeds a limit, or the disk failed.
    pub fn call_with_timers(
        &self,
        input: &Bytes,
        state: &mut dyn State,
        timers: &mut LeaseTimers<'_>,
    ) -> Result<Computed, Failure> {
        etcd(input, state, Some(timers))
    }
}

fn etcd(
    input: &Bytes,
    state: &mut dyn State,
    timers: Option<&mut LeaseTimers<'_>>,
) -> Result<Computed, Failure> {
    let malformed = |why: &str| Failure::field("call.input", why);
    let command = Command::decode(input.clone()).map_err(|error| malformed(&error.to_string()))?;
    let state = Overlay::new(state, command.reads());
    let request = command.kind.ok_or_else(|| {
        malformed(
            "this node has an older version, which does not know this request; try another node",
        )
    })?;
    let credentials = command.shown.unwrap_or_default();
    let result = validate(&request, command.txn_ops_max)
        .and_then(|()| execute(state, &credentials, &request, timers));
    let (kind, computed) = match result {
        Ok(result) => result,
        Err(Abort::Refused(refused)) => {
            (ResponseKind::Refusal(refused.into()), Computed::default())
        }
        Err(Abort::Failed(failure)) => return Err(failure),
    };
    let response = Answer { kind: Some(kind) };
    // The response may repeat a value many times, so check its size before allocating a buffer.
    let size = response.encoded_len();
    if size > COMPUTED_ANSWER_BYTES_MAX {
        return Err(Failure::too_large(
            "the answer",
            size,
            COMPUTED_ANSWER_BYTES_MAX,
        ));
    }
    Ok(Computed {
        is_cleanup: is_cleanup(&request, &computed.ops),
        response: response.encode_to_vec().into(),
        ..computed
    })
}

/// Whether a nearly full disk should accept the command. As in etcd, deletions and compactions free space, and existing
/// leases keep working.
fn is_cleanup(request: &Kind, ops: &[Op]) -> bool {
    match request {
        Kind::Put(_) | Kind::Grant(_) | Kind::Alarm(_) => false,
        // A user has to log in before it can delete.
        Kind::Auth(request) => matches!(request.kind, Some(Auth::Login(_) | Auth::Check(_))),
        _ => !ops
            .iter()
            .any(|op| matches!(op, Op::Put { key, .. } if to_user_key(key).is_some())),
    }
}

fn execute(
    mut state: Overlay<'_>,
    credentials: &Shown,
    request: &Kind,
    timers: Option<&mut LeaseTimers<'_>>,
) -> Result<(ResponseKind, Computed), Abort> {
    let caller = auth::check(&mut state, credentials, request)?;
    let response = match timers {
        Some(timers) => run_with_timers(&mut state, request, credentials.now_s, timers)?,
        None => run(&mut state, request, credentials.now_s)?,
    };
    let mut computed = state.into_computed();
    computed.ops.extend(caller.renewal);
    Ok((response, computed))
}

/// Rejects requests that are invalid regardless of the state and the caller.
fn validate(request: &Kind, txn_ops_max: u32) -> Result<(), Abort> {
    match request {
        Kind::Range(request) if request.key.is_empty() => Err(refusal::EMPTY_KEY.into()),
        Kind::DeleteRange(request) if request.key.is_empty() => Err(refusal::EMPTY_KEY.into()),
        Kind::Put(request) => check_put(request),
        Kind::Txn(request) => check_transaction(request, txn_ops_max),
        _ => Ok(()),
    }
}

fn run_with_timers(
    state: &mut Overlay<'_>,
    request: &Kind,
    now_s: u64,
    timers: &mut LeaseTimers<'_>,
) -> Result<ResponseKind, Abort> {
    let response = match request {
        Kind::Expire(expiry) => timers.expire(state, expiry.lease)?,
        Kind::KeepAlive(request) => ResponseKind::KeepAlive(timers.keep_alive(state, request.id)?),
        Kind::TimeToLive(request) => ResponseKind::TimeToLive(timers.time_to_live(state, request)?),
        Kind::LeaseTick(request) => ResponseKind::LeaseTicked(timers.tick(state, request)?),
        _ => run(state, request, now_s)?,
    };
    timers.count(&response);
    Ok(response)
}

fn run(state: &mut Overlay<'_>, request: &Kind, now_s: u64) -> Result<ResponseKind, Abort> {
    if state.is_deferred()
        && let Some(request) = as_transaction(request)
    {
        return Ok(ResponseKind::Deferred(Deferred {
            revision_before: state.revision(),
            response: Some(transaction(state, &request)?),
            has_tombstone: state.has_new_tombstone(),
        }));
    }
    Ok(match request {
        Kind::Sweep(request) => ResponseKind::Swept(tombstone::sweep(state, *request)?),
        Kind::Range(request) => ResponseKind::Range(range::range(state, request)?),
        Kind::Put(request) => {
            // Outside a transaction, etcd checks the lease first.
            check_lease(state, request)?;
            check_put_state(state, request)?;
            ResponseKind::Put(put(state, request)?)
        }
        Kind::DeleteRange(request) => ResponseKind::DeleteRange(delete_range(state, request)?),
        Kind::Txn(request) => ResponseKind::Txn(transaction(state, request)?),
        Kind::Auth(request) => ResponseKind::Auth(auth::run(state, request, now_s)?),
        Kind::Compact(request) => ResponseKind::Compact(lease::compact(state, request)?),
        Kind::Alarm(request) => ResponseKind::Alarm(alarm::alarm(state, request)?),
        Kind::Grant(request) => ResponseKind::Grant(lease::grant(state, request)?),
        Kind::Revoke(request) => lease::revoke(state, request.id)?,
        Kind::Expire(_) | Kind::KeepAlive(_) | Kind::TimeToLive(_) | Kind::LeaseTick(_) => {
            let why = format!("this command needs the function {ETCD_LEASE}");
            return Err(Failure::field("call.function", why).into());
        }
    })
}
