//! A channel that shows the client's token with each call.

use super::progress::{Monitor, Transfer};
use crate::access_token::AccessToken;
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::codegen::{BoxFuture, Service};
use tonic::transport;

/// Clones share the connection.
#[derive(Clone, Debug)]
pub(crate) struct Channel {
    inner: transport::Channel,
    token: Option<HeaderValue>,
    monitor: Monitor,
}

impl Channel {
    pub fn new(
        inner: transport::Channel,
        token: Option<&AccessToken>,
        monitor: Monitor,
    ) -> Channel {
        let token = token.map(AccessToken::header);
        Channel {
            inner,
            token,
            monitor,
        }
    }

    /// The channel for one call, and the progress of that call.
    pub fn tracked(mut self) -> (Channel, Transfer) {
        let transfer = self.monitor.track();
        (self, transfer)
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = transport::Error;
    type Future = BoxFuture<Response<Body>, transport::Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(token) = &self.token {
            request.headers_mut().insert(AUTHORIZATION, token.clone());
        }
        self.monitor
            .call(request, |request| self.inner.call(request))
    }
}
