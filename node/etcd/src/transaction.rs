//! etcd transactions: evaluates the comparisons against the state before the transaction, then runs the chosen branch.

use crate::entry::Entry;
use crate::messages::command::Kind;
use crate::messages::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::messages::etcdserverpb::request_op::Request;
use crate::messages::etcdserverpb::response_op::Response;
use crate::messages::etcdserverpb::{Compare, RequestOp, ResponseOp, TxnRequest, TxnResponse};
use crate::namespace::Keys;
use crate::refusal::{self, Abort};
use crate::state::Overlay;
use crate::write::{check_put, check_put_state, delete_range, header, put};
use crate::{overlap, range};
use bytes::Bytes;
use std::cmp::Ordering;
use std::collections::VecDeque;

/// The maximum number of comparisons, or of operations in a branch (etcd's default). For a nested transaction, the
/// limit is reduced by the size of its parent.
const OPS_MAX: usize = 128;
/// The maximum nesting depth of transactions, so that a request cannot overflow the stack.
const DEPTH_MAX: usize = 32;

/// Returns the transaction that does the same as a command, if there is one and the command can write.
pub fn as_transaction(command: &Kind) -> Option<TxnRequest> {
    let request = Some(match command {
        Kind::Txn(request) => return Some(request.clone()),
        Kind::Put(request) => Request::RequestPut(request.clone()),
        Kind::DeleteRange(request) => Request::RequestDeleteRange(request.clone()),
        _ => return None,
    });
    Some(TxnRequest {
        success: vec![RequestOp { request }],
        ..TxnRequest::default()
    })
}

/// Runs the checks that do not depend on the state. If `ops_max` is 0, etcd's default applies.
pub fn check(request: &TxnRequest, ops_max: u32) -> Result<(), Abort> {
    let ops_max = if ops_max == 0 {
        OPS_MAX
    } else {
        ops_max as usize
    };
    check_form(request, 0, ops_max)?;
    overlap::check(&request.success)?;
    overlap::check(&request.failure)
}

fn check_form(request: &TxnRequest, depth: usize, ops_max: usize) -> Result<(), Abort> {
    let lengths = [
        request.compare.len(),
        request.success.len(),
        request.failure.len(),
    ];
    let ops = lengths.into_iter().max().unwrap_or(0);
    if ops > ops_max || depth > DEPTH_MAX {
        return Err(refusal::TOO_MANY_OPS.into());
    }
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(refusal::EMPTY_KEY.into());
    }
    for op in request.success.iter().chain(&request.failure) {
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

/// Runs a transaction. Nested comparisons also see the state before the first operation, so all comparisons are
/// evaluated first.
pub fn transaction(state: &mut Overlay<'_>, request: &TxnRequest) -> Result<TxnResponse, Abort> {
    let mut succeeded = VecDeque::new();
    compare(state, request, &mut succeeded)?;
    check_ops(state, &chosen_ops(request, &mut succeeded.clone()))?;
    let mut response = run(state, request, &mut succeeded)?;
    response.header = header(state.visible_revision());
    Ok(response)
}

fn branch(request: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    match succeeded {
        true => &request.success,
        false => &request.failure,
    }
}

/// Appends to `succeeded` the result of this transaction's comparisons, then the results of the nested transactions in
/// the chosen branch.
fn compare(
    state: &mut Overlay<'_>,
    request: &TxnRequest,
    succeeded: &mut VecDeque<bool>,
) -> Result<(), Abort> {
    let mut all_hold = true;
    for comparison in &request.compare {
        if !holds(state, comparison)? {
            all_hold = false;
            break;
        }
    }
    succeeded.push_back(all_hold);
    for op in branch(request, all_hold) {
        if let Some(Request::RequestTxn(txn)) = &op.request {
            compare(state, txn, succeeded)?;
        }
    }
    Ok(())
}

fn holds(state: &mut Overlay<'_>, compare: &Compare) -> Result<bool, Abort> {
    let keys = Keys::new(&compare.key, &compare.range_end);
    let found = state.entries_to_compare(&keys, |entry| !entry_matches(compare, entry))?;
    if found.is_empty() {
        let absent = Entry {
            value: Bytes::new(),
            created: 0,
            modified: 0,
            version: 0,
            lease: 0,
        };
        return Ok(compare.target() != CompareTarget::Value && entry_matches(compare, &absent));
    }
    Ok(found.iter().all(|(_, entry)| entry_matches(compare, entry)))
}

fn entry_matches(compare: &Compare, entry: &Entry) -> bool {
    let operand = compare.target_union.as_ref();
    // A missing operand counts as 0, or as empty bytes.
    let cmp_number = |actual: i64| {
        let other = match operand {
            Some(
                TargetUnion::Version(number)
                | TargetUnion::CreateRevision(number)
                | TargetUnion::ModRevision(number)
                | TargetUnion::Lease(number),
            ) => *number,
            _ => 0,
        };
        actual.cmp(&other)
    };
    let order = match compare.target() {
        CompareTarget::Version => cmp_number(entry.version),
        CompareTarget::Create => cmp_number(entry.created),
        CompareTarget::Mod => cmp_number(entry.modified),
        CompareTarget::Lease => cmp_number(entry.lease),
        CompareTarget::Value => match operand {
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

fn next_result(succeeded: &mut VecDeque<bool>) -> bool {
    succeeded
        .pop_front()
        .expect("each transaction has a comparison result, in this order")
}

/// Returns the operations that will run, in order.
fn chosen_ops<'a>(request: &'a TxnRequest, succeeded: &mut VecDeque<bool>) -> Vec<&'a Request> {
    let mut ops = Vec::new();
    for op in branch(request, next_result(succeeded)) {
        match &op.request {
            Some(Request::RequestTxn(request)) => ops.extend(chosen_ops(request, succeeded)),
            op => ops.extend(op),
        }
    }
    ops
}

/// Runs all checks that depend on the state, before anything is written. As in etcd, puts are checked before ranges.
fn check_ops(state: &mut Overlay<'_>, ops: &[&Request]) -> Result<(), Abort> {
    for op in ops {
        if let Request::RequestPut(request) = op {
            check_put_state(state, request)?;
        }
    }
    for op in ops {
        if let Request::RequestRange(request) = op {
            range::check_revision(state, request.revision)?;
        }
    }
    Ok(())
}

fn run(
    state: &mut Overlay<'_>,
    request: &TxnRequest,
    succeeded: &mut VecDeque<bool>,
) -> Result<TxnResponse, Abort> {
    let has_succeeded = next_result(succeeded);
    let ops = branch(request, has_succeeded);
    let mut responses = Vec::with_capacity(ops.len());
    for op in ops {
        let response = match op
            .request
            .as_ref()
            .expect("check_form rejects empty operations")
        {
            Request::RequestRange(request) => {
                Response::ResponseRange(range::range(state, request)?)
            }
            Request::RequestPut(request) => Response::ResponsePut(put(state, request)?),
            Request::RequestDeleteRange(request) => {
                Response::ResponseDeleteRange(delete_range(state, request)?)
            }
            Request::RequestTxn(request) => Response::ResponseTxn(run(state, request, succeeded)?),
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
