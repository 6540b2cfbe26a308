//! The function that a primary calls for a request of an etcd client.

use crate::messages::answer::Kind as Answered;
use crate::messages::command::Kind;
use crate::messages::{Answer, Command, Shown};
use crate::refusal::{self, Stop};
use crate::state::Working;
use crate::transaction::{check as check_transaction, transaction};
use crate::write::{check_lease, check_put, delete_range, may_put, put};
use crate::{alarm, auth, lease, range};
use bytes::Bytes;
use prost::Message;
use understudy_proto::failure::Failure;
use understudy_proto::limits::COMPUTED_ANSWER_BYTES_MAX;
use understudy_protocol::computed::{BuiltIn, Computed, Functions, State};
use understudy_protocol::request::Op;

/// The function's name.
pub const ETCD: &str = "etcd";
/// The same for what is about leases: the primary's node looks at these, too.
pub const ETCD_LEASE: &str = "etcd-lease";

/// All functions of a node: etcd's beside those that are built in.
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
            ETCD | ETCD_LEASE => etcd(input, state),
            _ => BuiltIn.call(function, input, state),
        }
    }
}

fn etcd(input: &Bytes, state: &mut dyn State) -> Result<Computed, Failure> {
    let malformed = |why: &str| Failure::field("call.input", why);
    let command = Command::decode(input.clone()).map_err(|error| malformed(&error.to_string()))?;
    let asked = command.kind.ok_or_else(|| {
        malformed(
            "this node has an older version, which does not know what is asked; ask another one",
        )
    })?;
    let shown = command.shown.unwrap_or_default();
    let (kind, ops) = match work_out(Working::new(state), &shown, &asked) {
        Ok(worked_out) => worked_out,
        Err(Stop::Refused(refused)) => (Answered::Refusal(refused.into()), Vec::new()),
        Err(Stop::Failed(failure)) => return Err(failure),
    };
    let answer = Answer { kind: Some(kind) };
    // The same value may be in it many times: no buffer is made for more than may be answered.
    let size = answer.encoded_len();
    if size > COMPUTED_ANSWER_BYTES_MAX {
        return Err(Failure::too_large(
            "the answer",
            size,
            COMPUTED_ANSWER_BYTES_MAX,
        ));
    }
    Ok(Computed {
        ops,
        answer: answer.encode_to_vec().into(),
    })
}

fn work_out(
    mut state: Working<'_>,
    shown: &Shown,
    asked: &Kind,
) -> Result<(Answered, Vec<Op>), Stop> {
    check_form(asked)?;
    let caller = auth::check(&mut state, shown, asked)?;
    let answered = run(&mut state, asked, shown.now_s)?;
    let mut ops = state.into_ops();
    ops.extend(caller.renewal);
    Ok((answered, ops))
}

/// What is refused whatever the state is, and whoever asks.
fn check_form(asked: &Kind) -> Result<(), Stop> {
    match asked {
        Kind::Range(asked) if asked.key.is_empty() => Err(refusal::EMPTY_KEY.into()),
        Kind::DeleteRange(asked) if asked.key.is_empty() => Err(refusal::EMPTY_KEY.into()),
        Kind::Put(asked) => check_put(asked),
        Kind::Txn(asked) => check_transaction(asked),
        _ => Ok(()),
    }
}

fn run(state: &mut Working<'_>, asked: &Kind, now_s: u64) -> Result<Answered, Stop> {
    Ok(match asked {
        Kind::Range(asked) => Answered::Range(range::range(state, asked)?),
        Kind::Put(asked) => {
            // Outside a transaction etcd looks at the lease first.
            check_lease(state, asked)?;
            may_put(state, asked)?;
            Answered::Put(put(state, asked)?)
        }
        Kind::DeleteRange(asked) => Answered::DeleteRange(delete_range(state, asked)?),
        Kind::Txn(asked) => Answered::Txn(transaction(state, asked)?),
        Kind::Auth(asked) => Answered::Auth(auth::run(state, asked, now_s)?),
        Kind::Compact(asked) => Answered::Compact(lease::compact(state, asked)?),
        Kind::Alarm(asked) => Answered::Alarm(alarm::alarm(state, asked)?),
        Kind::Grant(asked) => Answered::Grant(lease::grant(state, asked)?),
        Kind::Revoke(asked) => lease::revoke(state, asked.id)?,
        Kind::Expire(expiry) => lease::expire(state, expiry)?,
        Kind::KeepAlive(asked) => Answered::KeepAlive(lease::keep_alive(state, asked.id)?),
        Kind::TimeToLive(asked) => Answered::TimeToLive(lease::time_to_live(state, asked)?),
    })
}
