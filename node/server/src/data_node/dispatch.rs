//! Chooses the route of each request at a node's public port.
//!
//! Small writes and reads are served at once, on the data thread that owns the connection. All other requests take the
//! *general route*: a router with middleware, which moves [slow calls](super::long_calls) to other threads.

use super::etcd::EtcdServer;
use super::http::{self, ObjectCall};
use super::services::objects::ObjectsServer;
use super::unary::{self, Method};
use std::sync::Arc;
use understudy_etcd::messages::etcdserverpb::{PutRequest, RangeRequest};
use understudy_proto::v1::{ExecuteRequest, ReadRequest};
use understudy_runtime::listening::Dispatcher;

/// The services of the public port.
pub(super) struct Targets {
    pub objects: ObjectsServer,
    pub http: http::Services,
    pub etcd: EtcdServer,
    pub general: Dispatcher,
}

pub(super) fn dispatcher(targets: Targets) -> Dispatcher {
    let targets = Arc::new(targets);
    Dispatcher::new(move |request, admitted| match request.uri().path() {
        ExecuteRequest::PATH => unary::start::<ExecuteRequest>(&targets, request, admitted),
        ReadRequest::PATH => unary::start::<ReadRequest>(&targets, request, admitted),
        PutRequest::PATH => unary::start::<PutRequest>(&targets, request, admitted),
        RangeRequest::PATH => unary::start::<RangeRequest>(&targets, request, admitted),
        _ => match ObjectCall::if_small(&request) {
            Some(call) => targets.http.start(call, request, admitted),
            None => targets.general.call(request, admitted),
        },
    })
}
