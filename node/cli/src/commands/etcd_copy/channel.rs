//! A gRPC channel to the source or the target that monitors the progress of its calls.

use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Service};
use tonic::transport;
use understudy_client::progress::Monitor;
use understudy_runtime::identity;

#[derive(Clone)]
pub struct Channel {
    pub inner: identity::Channel,
    pub monitor: Monitor,
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = transport::Error;
    type Future = BoxFuture<Response<Body>, transport::Error>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        self.monitor
            .call(request, |request| self.inner.call(request))
    }
}
