//! The addresses of a process's ports, and each port's response to a call that it does not serve.
//!
//! A client that calls the wrong port, or the wrong kind of process, gets an error that says what it has reached.

use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use std::net::SocketAddr;
use tonic::Status;
use tonic::service::Routes;
use understudy_proto::failure::{Failure, Reason};

/// The addresses to which the listeners are bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BoundAddrs {
    pub public: SocketAddr,
    pub internal: SocketAddr,
    pub admin: SocketAddr,
}

/// Returns the address that others should use: the advertised one, or else the bound one.
pub fn advertised(advertise: &str, bound: SocketAddr) -> String {
    match advertise {
        "" => bound.to_string(),
        address => address.to_string(),
    }
}

/// The name of a process and its advertised addresses.
#[derive(Clone, Debug)]
pub struct Ports {
    /// The process's name, such as "manager 1".
    pub process: String,
    pub public: String,
    pub internal: String,
}

impl Ports {
    pub fn new(process: String, bound: BoundAddrs, public: &str, internal: &str) -> Ports {
        Ports {
            process,
            public: advertised(public, bound.public),
            internal: advertised(internal, bound.internal),
        }
    }

    /// Adds the fallback to the routes of the public port. `serves` describes the services of this kind of process.
    pub fn public(&self, routes: Routes, serves: &str) -> Routes {
        let Ports {
            process,
            public,
            internal,
        } = self;
        with_fallback(
            routes,
            format!(
                "{public} is the public port of {process}, which answers {serves}; the cluster's own processes use {internal}"
            ),
        )
    }

    /// Adds the fallback to the routes of the internal port.
    pub fn internal(&self, routes: Routes) -> Routes {
        let Ports {
            process,
            public,
            internal,
        } = self;
        with_fallback(
            routes,
            format!(
                "{internal} is the internal port of {process}, for the cluster's own processes; clients use {public}"
            ),
        )
    }
}

/// Makes every call that the routes do not serve fail with `message`.
pub fn with_fallback(routes: Routes, message: String) -> Routes {
    let router = routes.into_axum_router();
    Routes::from(router.fallback(move |headers: HeaderMap| {
        let response = refusal(&headers, &message);
        async { response }
    }))
}

/// Returns `message` as a gRPC status to a gRPC client, and as a 404 response to others.
pub fn refusal(headers: &HeaderMap, message: &str) -> Response {
    let kind = headers.get(header::CONTENT_TYPE);
    match kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
        true => Status::from(Failure::no(Reason::Unimplemented, message)).into_http(),
        false => (StatusCode::NOT_FOUND, format!("{message}\n")).into_response(),
    }
}
