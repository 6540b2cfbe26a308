//! Finds the keys that a call will probably read, so that a node can load them from a slow disk beforehand.

use crate::function::ETCD;
use crate::messages::Command;
use crate::messages::command::Kind;
use crate::messages::etcdserverpb::TxnRequest;
use crate::messages::etcdserverpb::request_op::Request;
use crate::namespace::{Keys, to_shard_key};
use crate::transaction::{as_transaction, check};
use prost::Message;
use understudy_proto::limits::COMPUTED_OBJECTS_MAX;
use understudy_protocol::request::Call;

/// Returns the shard keys and ranges in both branches of the call's command.
pub fn named_keys(call: &Call) -> Vec<Keys> {
    let mut keys = Vec::new();
    if call.function == ETCD
        && let Ok(command) = Command::decode(call.input.clone())
        && let Some(kind) = &command.kind
    {
        if let Kind::Range(request) = kind {
            keys.push(Keys::new(&request.key, &request.range_end));
        } else if let Some(request) = as_transaction(kind)
            && check(&request, command.txn_ops_max).is_ok()
        {
            add_keys(&request, &mut keys);
        }
    }
    keys.truncate(COMPUTED_OBJECTS_MAX);
    keys
}

fn add_keys(request: &TxnRequest, keys: &mut Vec<Keys>) {
    keys.extend(
        request
            .compare
            .iter()
            .map(|it| Keys::new(&it.key, &it.range_end)),
    );
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Request::RequestRange(it)) => keys.push(Keys::new(&it.key, &it.range_end)),
            Some(Request::RequestPut(it)) => keys.push(Keys::One(to_shard_key(&it.key))),
            Some(Request::RequestDeleteRange(it)) => keys.push(Keys::new(&it.key, &it.range_end)),
            Some(Request::RequestTxn(it)) => add_keys(it, keys),
            None => {}
        }
    }
}
