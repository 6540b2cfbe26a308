//! Rejects a transaction that writes a key twice. Like etcd, this check ignores the state.

use crate::messages::etcdserverpb::RequestOp;
use crate::messages::etcdserverpb::request_op::Request;
use crate::namespace::{Keys, to_shard_key};
use crate::refusal::{self, Abort};
use bytes::Bytes;
use std::collections::BTreeSet;

/// The keys that a list of operations may write, in any branch of its nested transactions.
#[derive(Default)]
struct Writes {
    puts: BTreeSet<Bytes>,
    deletes: Vec<Keys>,
}

impl Writes {
    fn deletes(&self, key: &Bytes) -> bool {
        self.deletes.iter().any(|keys| keys.contains(key))
    }
}

pub fn check(ops: &[RequestOp]) -> Result<(), Abort> {
    writes(ops).map(drop)
}

fn writes(ops: &[RequestOp]) -> Result<Writes, Abort> {
    let requests = || ops.iter().filter_map(|op| op.request.as_ref());
    let mut all = Writes::default();
    for request in requests() {
        // etcd does not check ranges without an upper bound.
        if let Request::RequestDeleteRange(delete) = request
            && delete.range_end[..] != [0]
        {
            all.deletes.push(Keys::new(&delete.key, &delete.range_end));
        }
    }
    for request in requests() {
        if let Request::RequestTxn(txn) = request {
            let (then, otherwise) = (writes(&txn.success)?, writes(&txn.failure)?);
            // Only one branch runs, so both may write the same key.
            let puts: BTreeSet<Bytes> = then.puts.union(&otherwise.puts).cloned().collect();
            for key in puts {
                put(&mut all, key)?;
            }
            all.deletes.extend(then.deletes);
            all.deletes.extend(otherwise.deletes);
        }
    }
    for request in requests() {
        if let Request::RequestPut(put_request) = request {
            put(&mut all, to_shard_key(&put_request.key))?;
        }
    }
    Ok(all)
}

fn put(all: &mut Writes, key: Bytes) -> Result<(), Abort> {
    match all.deletes(&key) || !all.puts.insert(key) {
        true => Err(refusal::DUPLICATE_KEY.into()),
        false => Ok(()),
    }
}
