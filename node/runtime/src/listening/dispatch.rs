//! The last stage of a port: passes each admitted request to its service.

use crate::access::Principal;
use crate::tls::Caller;
use axum::body::Body;
use axum::http::{Extensions, Request, Response};
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use std::fmt;
use std::sync::Arc;
use tonic::codegen::Service;
use tonic::service::Routes;

/// The facts that a port has established about a request.
#[derive(Debug)]
pub struct Admitted {
    pub connection: Caller,
    pub principal: Principal,
}

impl Admitted {
    /// Adds the facts to a request's extensions, where the services behind a router find them.
    pub fn add_to(self, extensions: &mut Extensions) {
        extensions.insert(self.connection);
        extensions.insert(self.principal);
    }

    /// Reverses [`Admitted::add_to`]. Returns `None` if the request bypassed the guard of its port.
    pub fn from_extensions(extensions: &Extensions) -> Option<Admitted> {
        Some(Admitted {
            connection: extensions.get::<Caller>()?.clone(),
            principal: extensions.get::<Principal>()?.clone(),
        })
    }
}

pub type Responding = BoxFuture<'static, Response<Body>>;

/// The services of a port. This is usually a router. A data node serves its most frequent calls without one.
#[derive(Clone)]
pub struct Dispatcher(Arc<dyn Fn(Request<Body>, Admitted) -> Responding + Send + Sync>);

impl Dispatcher {
    /// `start` runs in the task of the connection, so all real work belongs in the future that it returns.
    pub fn new(
        start: impl Fn(Request<Body>, Admitted) -> Responding + Send + Sync + 'static,
    ) -> Dispatcher {
        Dispatcher(Arc::new(start))
    }

    #[inline]
    pub fn call(&self, request: Request<Body>, admitted: Admitted) -> Responding {
        (self.0)(request, admitted)
    }
}

impl From<Routes> for Dispatcher {
    fn from(routes: Routes) -> Dispatcher {
        let router = routes.prepare().into_axum_router();
        Dispatcher::new(move |mut request, admitted| {
            admitted.add_to(request.extensions_mut());
            // A router is always ready.
            let routed = router.clone().call(request);
            routed.unwrap_or_else(|never| match never {}).boxed()
        })
    }
}

impl fmt::Debug for Dispatcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Dispatcher")
    }
}
