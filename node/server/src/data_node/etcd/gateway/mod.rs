//! The etcd services as JSON over HTTP, under `/v3/` and `/v3beta/`.
//!
//! The gateway translates each request into a call of the gRPC services in this process, so both protocols have the same
//! checks, limits, errors and metrics. `requests` converts the body, and `responses` the result.

mod requests;
mod responses;

use super::EtcdServer;
use super::methods::{METHODS, Method, Shape};
use crate::data_node::http::Caller;
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{self, HeaderMap, HeaderName, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use requests::RequestReader;
use responses::{ResponseReader, before, error_response};
use tokio::time::Instant;
use tonic::Status;
use tonic::codegen::Service;
use tonic::service::RoutesBuilder;
use understudy_etcd::json::JsonCodec;
use understudy_wire::deadline::grpc_timeout;

/// The prefix of HTTP headers that stand for gRPC metadata.
const METADATA_PREFIX: &str = "grpc-metadata-";
/// The headers that are metadata also without that prefix.
const PLAIN_METADATA: [&str; 3] = ["authorization", "token", "hasleader"];

#[derive(Clone)]
struct Gateway {
    services: Router,
    message_bytes_max: usize,
}

pub fn router(server: &EtcdServer) -> Router {
    let mut services = RoutesBuilder::default();
    server.add_to(&mut services);
    let gateway = Gateway {
        services: services.routes().prepare().into_axum_router(),
        message_bytes_max: server.kv.message_bytes_max(),
    };
    Router::new()
        .route("/v3/{*route}", any(serve))
        .route("/v3beta/{*route}", any(serve))
        .with_state(gateway)
}

/// The extractor `Caller` refuses requests from the pages of other sites.
async fn serve(State(gateway): State<Gateway>, _: Caller, request: Request) -> Response {
    let Some(method) = method_at(request.uri().path()) else {
        return error_response(&Status::not_found("Not Found"), Shape::Unary);
    };
    if request.method() != http::Method::POST {
        let error = error_response(&Status::unimplemented("Method Not Allowed"), Shape::Unary);
        return (
            StatusCode::METHOD_NOT_ALLOWED,
            [(header::ALLOW, "POST")],
            error,
        )
            .into_response();
    }
    let response = gateway.call(method, request).await;
    response.unwrap_or_else(|status| error_response(&status, method.shape))
}

fn method_at(path: &str) -> Option<&'static Method> {
    let route = path.splitn(3, '/').nth(2)?;
    METHODS.iter().find(|method| method.routes.contains(&route))
}

impl Gateway {
    async fn call(mut self, method: &'static Method, request: Request) -> Result<Response, Status> {
        let (service, name) = method.names();
        let codec = JsonCodec::of_method(service, name)
            .ok_or_else(|| Status::unimplemented("unknown method"))?;
        let (mut parts, body) = request.into_parts();
        let deadline = deadline(&parts.headers)?;
        parts.uri = Uri::from_static(method.path);
        parts.headers = metadata(&parts.headers);
        let caller = parts.extensions.get().cloned();
        let reader = RequestReader::new(body, codec.clone(), caller, self.message_bytes_max);
        // The body is read only when the service polls it, which is after the caller's admission.
        let body = match method.shape {
            Shape::BidiStream => Body::from_stream(reader.into_messages()),
            _ => Body::from_stream(futures::stream::once(reader.into_first_message())),
        };
        let responding = self.services.call(Request::from_parts(parts, body));
        let Ok(response) = before(deadline, responding).await?;
        let reader = ResponseReader::new(response, codec, deadline)?;
        match method.shape {
            Shape::Unary => reader.into_document().await,
            // An election may have no leader to report for a long time.
            _ => reader.into_lines(name != "Observe").await,
        }
    }
}

fn deadline(headers: &HeaderMap) -> Result<Option<Instant>, Status> {
    match (headers.get("grpc-timeout"), grpc_timeout(headers)) {
        (None, _) => Ok(None),
        (_, Some(timeout)) if timeout.is_zero() => Ok(None),
        (_, Some(timeout)) => Ok(Instant::now().checked_add(timeout)),
        (Some(text), None) => {
            let text = text.as_bytes().escape_ascii();
            Err(Status::invalid_argument(format!(
                "invalid grpc-timeout: {text}"
            )))
        }
    }
}

/// Returns the gRPC metadata in HTTP headers. Names that begin with `grpc-` are reserved for the transport.
fn metadata(headers: &HeaderMap) -> HeaderMap {
    let entries = headers.iter().filter_map(|(name, value)| {
        let name = match name.as_str().strip_prefix(METADATA_PREFIX) {
            Some(name) if !name.starts_with("grpc-") => HeaderName::try_from(name).ok()?,
            None if PLAIN_METADATA.contains(&name.as_str()) => name.clone(),
            _ => return None,
        };
        Some((name, value.clone()))
    });
    entries.collect()
}
