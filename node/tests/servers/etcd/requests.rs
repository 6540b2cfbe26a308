//! Builds the messages of a transaction.

use bytes::Bytes;
use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::messages::etcdserverpb::request_op::Request;

pub fn op(request: Request) -> pb::RequestOp {
    let request = Some(request);
    pb::RequestOp { request }
}

pub fn put(key: Bytes, lease: i64) -> pb::RequestOp {
    op(Request::RequestPut(pb::PutRequest {
        key,
        lease,
        ..pb::PutRequest::default()
    }))
}

pub fn transaction(success: Vec<pb::RequestOp>) -> pb::TxnRequest {
    pb::TxnRequest {
        success,
        ..pb::TxnRequest::default()
    }
}
