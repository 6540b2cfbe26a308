//! Transactions: comparisons with what was there at the beginning, and the operations of the branch that they choose.

use crate::entry::Entry;
use crate::messages::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::messages::etcdserverpb::request_op::Request;
use crate::messages::etcdserverpb::response_op::Response;
use crate::messages::etcdserverpb::{Compare, RequestOp, ResponseOp, TxnRequest, TxnResponse};
use crate::namespace::Keys;
use crate::refusal::{self, Stop};
use crate::state::Working;
use crate::write::{check_put, delete_range, header, may_put, put};
use crate::{overlap, range};
use bytes::Bytes;
use std::cmp::Ordering;
use std::collections::VecDeque;

/// Of comparisons, or of operations in a branch, as etcd has it by default. A transaction inside another has what that one left.
const OPS_MAX: usize = 128;
/// Of transactions in one another, so that nobody's message takes all of the stack.
const DEPTH_MAX: usize = 32;

/// What is refused whatever the state is.
pub fn check(asked: &TxnRequest) -> Result<(), Stop> {
    check_form(asked, 0, OPS_MAX)?;
    overlap::check(&asked.success)?;
    overlap::check(&asked.failure)
}

fn check_form(asked: &TxnRequest, depth: usize, ops_max: usize) -> Result<(), Stop> {
    let lengths = [
        asked.compare.len(),
        asked.success.len(),
        asked.failure.len(),
    ];
    let ops = lengths.into_iter().max().unwrap_or(0);
    if ops > ops_max || depth > DEPTH_MAX {
        return Err(refusal::TOO_MANY_OPS.into());
    }
    if asked.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(refusal::EMPTY_KEY.into());
    }
    for op in asked.success.iter().chain(&asked.failure) {
        match &op.request {
            Some(Request::RequestRange(range)) if range.key.is_empty() => {
                return Err(refusal::EMPTY_KEY.into());
            }
            Some(Request::RequestDeleteRange(delete)) if delete.key.is_empty() => {
                return Err(refusal::EMPTY_KEY.into());
            }
            Some(Request::RequestPut(put)) => check_put(put)?,
            Some(Request::RequestTxn(txn)) => check_form(txn, depth + 1, ops_max - ops)?,
            Some(_) => {}
            None => return Err(refusal::KEY_NOT_FOUND.into()),
        }
    }
    Ok(())
}

/// Runs it. Nested comparisons, too, see what was there before the first operation; so they are all made first.
pub fn transaction(state: &mut Working<'_>, asked: &TxnRequest) -> Result<TxnResponse, Stop> {
    let mut succeeded = VecDeque::new();
    compare(state, asked, &mut succeeded)?;
    may_run(state, &chosen(asked, &mut succeeded.clone()))?;
    let mut answer = run(state, asked, &mut succeeded)?;
    answer.header = header(state.seen_revision());
    Ok(answer)
}

fn branch(asked: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    match succeeded {
        true => &asked.success,
        false => &asked.failure,
    }
}

/// Notes whether the comparisons hold, of this one first, then of those in the branch that this chooses.
fn compare(
    state: &mut Working<'_>,
    asked: &TxnRequest,
    succeeded: &mut VecDeque<bool>,
) -> Result<(), Stop> {
    let mut all = true;
    for each in &asked.compare {
        if !holds(state, each)? {
            all = false;
            break;
        }
    }
    succeeded.push_back(all);
    for op in branch(asked, all) {
        if let Some(Request::RequestTxn(txn)) = &op.request {
            compare(state, txn, succeeded)?;
        }
    }
    Ok(())
}

fn holds(state: &mut Working<'_>, compare: &Compare) -> Result<bool, Stop> {
    let found = state.entries_before(&Keys::new(&compare.key, &compare.range_end))?;
    if found.is_empty() {
        let absent = Entry {
            value: Bytes::new(),
            created: 0,
            modified: 0,
            version: 0,
            lease: 0,
        };
        return Ok(compare.target() != CompareTarget::Value && is_so(compare, &absent));
    }
    Ok(found.iter().all(|(_, entry)| is_so(compare, entry)))
}

fn is_so(compare: &Compare, entry: &Entry) -> bool {
    let to = compare.target_union.as_ref();
    // What is not given stands for 0, or for no bytes.
    let number = |mine: i64| {
        let other = match to {
            Some(
                TargetUnion::Version(number)
                | TargetUnion::CreateRevision(number)
                | TargetUnion::ModRevision(number)
                | TargetUnion::Lease(number),
            ) => *number,
            _ => 0,
        };
        mine.cmp(&other)
    };
    let order = match compare.target() {
        CompareTarget::Version => number(entry.version),
        CompareTarget::Create => number(entry.created),
        CompareTarget::Mod => number(entry.modified),
        CompareTarget::Lease => number(entry.lease),
        CompareTarget::Value => match to {
            Some(TargetUnion::Value(value)) => entry.value.cmp(value),
            _ => entry.value[..].cmp(&[]),
        },
    };
    match compare.result() {
        CompareResult::Equal => order == Ordering::Equal,
        CompareResult::NotEqual => order != Ordering::Equal,
        CompareResult::Greater => order == Ordering::Greater,
        CompareResult::Less => order == Ordering::Less,
    }
}

fn next(succeeded: &mut VecDeque<bool>) -> bool {
    succeeded
        .pop_front()
        .expect("each was compared, in this order")
}

/// The operations that will run, in their order.
fn chosen<'a>(asked: &'a TxnRequest, succeeded: &mut VecDeque<bool>) -> Vec<&'a Request> {
    let mut ops = Vec::new();
    for op in branch(asked, next(succeeded)) {
        match &op.request {
            Some(Request::RequestTxn(asked)) => ops.extend(chosen(asked, succeeded)),
            op => ops.extend(op),
        }
    }
    ops
}

/// All that is refused is refused before anything is written: as in etcd, puts before ranges.
fn may_run(state: &mut Working<'_>, ops: &[&Request]) -> Result<(), Stop> {
    for op in ops {
        if let Request::RequestPut(asked) = op {
            may_put(state, asked)?;
        }
    }
    for op in ops {
        if let Request::RequestRange(asked) = op {
            range::check_revision(state, asked.revision)?;
        }
    }
    Ok(())
}

fn run(
    state: &mut Working<'_>,
    asked: &TxnRequest,
    succeeded: &mut VecDeque<bool>,
) -> Result<TxnResponse, Stop> {
    let has_succeeded = next(succeeded);
    let ops = branch(asked, has_succeeded);
    let mut responses = Vec::with_capacity(ops.len());
    for op in ops {
        let response = match op.request.as_ref().expect("it was looked at") {
            Request::RequestRange(asked) => Response::ResponseRange(range::range(state, asked)?),
            Request::RequestPut(asked) => Response::ResponsePut(put(state, asked)?),
            Request::RequestDeleteRange(asked) => {
                Response::ResponseDeleteRange(delete_range(state, asked)?)
            }
            Request::RequestTxn(asked) => Response::ResponseTxn(run(state, asked, succeeded)?),
        };
        responses.push(ResponseOp {
            response: Some(response),
        });
    }
    Ok(TxnResponse {
        header: header(0),
        succeeded: has_succeeded,
        responses,
    })
}
