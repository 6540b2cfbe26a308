//! Finds the keys that a call will probably read, so that a node can load them from a slow disk beforehand.

use crate::function::ETCD;
use crate::messages::Command;
use crate::messages::command::Kind;
use crate::messages::etcdserverpb::TxnRequest;
use crate::messages::etcdserverpb::request_op::Request;
use crate::namespace::to_shard_key;
use crate::transaction::{as_transaction, check};
use bytes::Bytes;
use prost::Message;
use understudy_proto::limits::COMPUTED_OBJECTS_MAX;
use understudy_protocol::request::Call;

/// Returns the shard keys in both branches of the call's command. A range counts with its start only.
pub fn named_keys(call: &Call) -> Vec<Bytes> {
    let mut keys = Vec::new();
    if call.function == ETCD
        && let Ok(command) = Command::decode(call.input.clone())
        && let Some(kind) = &command.kind
    {
        if let Kind::Range(request) = kind {
            keys.push(to_shard_key(&request.key));
        } else if let Some(request) = as_transaction(kind)
            && check(&request, command.txn_ops_max).is_ok()
        {
            add_keys(&request, &mut keys);
        }
    }
    keys.truncate(COMPUTED_OBJECTS_MAX);
    keys
}

fn add_keys(request: &TxnRequest, keys: &mut Vec<Bytes>) {
    keys.extend(request.compare.iter().map(|it| to_shard_key(&it.key)));
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Request::RequestRange(it)) => keys.push(to_shard_key(&it.key)),
            Some(Request::RequestPut(it)) => keys.push(to_shard_key(&it.key)),
            Some(Request::RequestDeleteRange(it)) => keys.push(to_shard_key(&it.key)),
            Some(Request::RequestTxn(it)) => add_keys(it, keys),
            None => {}
        }
    }
}
