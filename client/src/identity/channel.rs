//! A gRPC channel that sends the expected ids with each request, and replaces a connection that leads to the wrong server.
//!
//! tonic resolves a name only when it connects, and keeps a connection for as long as it works. So this channel replaces the whole
//! tonic channel. Requests in flight finish on the old connection, which closes after the last of them.

use super::log::log_once;
use super::mismatch::Mismatch;
use super::server_id::ServerId;
use std::fmt;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use tokio::runtime::Handle;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response};
use tonic::codegen::{BoxFuture, Service};
use tonic::{Code, transport};

/// Clones share the connection. Each clone has its own expected ids.
#[derive(Clone)]
pub struct Channel {
    connection: Arc<Connection>,
    expected: ServerId,
}

struct Connection {
    address: String,
    open: Box<dyn Fn() -> transport::Channel + Send + Sync>,
    /// The runtime of the first connection. Replacements run on it too.
    runtime: Handle,
    /// The generation rises with each replacement, so that many refused requests replace a connection only once.
    current: Mutex<(u64, transport::Channel)>,
}

impl Channel {
    /// `open` must return a channel that connects when it is first used. The new channel expects no ids.
    pub fn new(
        address: &str,
        open: impl Fn() -> transport::Channel + Send + Sync + 'static,
    ) -> Channel {
        let connection = Connection {
            address: address.to_string(),
            current: Mutex::new((0, open())),
            open: Box::new(open),
            runtime: Handle::current(),
        };
        Channel {
            connection: Arc::new(connection),
            expected: ServerId::default(),
        }
    }

    /// Returns a channel on the same connection whose requests are for the server `expected`.
    pub fn expecting(&self, expected: ServerId) -> Channel {
        Channel {
            connection: self.connection.clone(),
            expected,
        }
    }

    /// Replaces the connection. Call this after detecting by other means that it leads to the wrong server.
    pub fn reconnect(&self) {
        let generation = self.connection.current().0;
        self.connection.replace(generation);
    }

    pub fn address(&self) -> &str {
        &self.connection.address
    }

    fn reached_wrong_server(&self, response: &HeaderMap) -> bool {
        let actual = ServerId::read(response).unwrap_or_default();
        match Mismatch::between(self.expected, actual) {
            // A manager that is being added accepts the leader's requests before it knows the cluster.
            Some(Mismatch::ClusterUnknown) => is_error(response),
            Some(mismatch) => {
                let failure = mismatch.failure(self.expected, actual);
                log_once(self.address(), &failure.message);
                true
            }
            // The server has another role, or is another program. The name may lead elsewhere by the next attempt.
            None => code(response) == Code::Unimplemented,
        }
    }
}

impl Connection {
    fn current(&self) -> MutexGuard<'_, (u64, transport::Channel)> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn replace(&self, generation: u64) {
        let mut current = self.current();
        if current.0 == generation {
            let _runtime = self.runtime.enter();
            *current = (generation + 1, (self.open)());
        }
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = transport::Error;
    type Future = BoxFuture<Response<Body>, transport::Error>;

    /// The request waits for the connection in `call`, which chooses the connection.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        self.expected.write(request.headers_mut());
        let this = self.clone();
        Box::pin(async move {
            let (generation, mut inner) = this.connection.current().clone();
            poll_fn(|context| inner.poll_ready(context)).await?;
            let response = inner.call(request).await?;
            if this.reached_wrong_server(response.headers()) {
                this.connection.replace(generation);
            }
            Ok(response)
        })
    }
}

impl fmt::Debug for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Channel({}, {:?})", self.address(), self.expected)
    }
}

/// Whether a gRPC response with these headers is an error. A stream may still fail later.
pub fn is_error(response: &HeaderMap) -> bool {
    code(response) != Code::Ok
}

fn code(response: &HeaderMap) -> Code {
    let status = response.get("grpc-status");
    status.map_or(Code::Ok, |status| Code::from_bytes(status.as_bytes()))
}
