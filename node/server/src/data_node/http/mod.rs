//! The HTTP/JSON API, on the same port as gRPC. Each call is converted to a gRPC message and passed to the gRPC
//! service. docs/reference/clients/http.md is the contract, and `openapi.json` is its machine-readable form.
//!
//! This layer decides nothing. Limits, forwarding, request ids and errors are those of the services.

mod across_shards;
mod caller;
mod conditional;
mod cursor;
mod expiry;
mod extract;
mod headers;
mod idempotency;
mod ids;
mod objects;
mod params;
mod response;
mod watch;
mod write;

use super::services::objects::ObjectsServer;
use super::services::request_log::RequestLogServer;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::{from_fn, map_response};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get, post};
use axum::{Json, Router};
pub use caller::Caller;
use cursor::Cursor;
use extract::{Params, Path};
use idempotency::IdempotencyKey;
use ids::Ids;
pub use objects::ObjectCall;
use objects::routed;
use params::{RequestParams, ScanParams, WatchParams};
use response::ApiError;
use serde_json::Value;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use understudy_client::{Explained, RequestId};
use understudy_proto::limits::PUBLIC_MESSAGE_BYTES_MAX;
use understudy_proto::v1;
use understudy_proto::v1::objects_server::Objects;
use understudy_proto::v1::request_log_server::RequestLog;
use understudy_runtime::access::principal_of;

/// The gRPC services behind the HTTP API. Clones share them.
#[derive(Clone, Debug)]
pub struct Services(Arc<Shared>);

#[derive(Debug)]
pub struct Shared {
    objects: ObjectsServer,
    request_log: RequestLogServer,
    ids: Ids,
    /// The runtime for work that would delay a data thread.
    long_calls: Handle,
}

impl Deref for Services {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.0
    }
}

impl Services {
    /// Slow work runs on the current runtime.
    pub fn new(objects: ObjectsServer, request_log: RequestLogServer) -> Services {
        Services(Arc::new(Shared {
            objects,
            request_log,
            ids: Ids::default(),
            long_calls: Handle::current(),
        }))
    }

    pub fn router(self) -> Router {
        let mut router = Router::new();
        for (path, methods) in routes() {
            router = router.route(path, methods);
        }
        router
            .method_not_allowed_fallback(|| async { ApiError::method_not_allowed() })
            .route_layer(from_fn(headers::refuse_unsupported))
            .layer(DefaultBodyLimit::max(PUBLIC_MESSAGE_BYTES_MAX))
            .layer(map_response(async |response| forbid_caching(response)))
            .with_state(self)
    }
}

/// Forbids caching. Some proxies would otherwise keep responses for a day, and serve them to other clients.
fn forbid_caching(mut response: Response) -> Response {
    let no_store = HeaderValue::from_static("no-store");
    let cache_control = response.headers_mut().entry(header::CACHE_CONTROL);
    cache_control.or_insert(no_store);
    response
}

/// Returns all routes. A key may contain unescaped slashes.
fn routes() -> [(&'static str, MethodRouter<Services>); 10] {
    [
        ("/openapi.json", get(openapi)),
        ("/v1/{namespace}/objects", get(scan)),
        (
            "/v1/{namespace}/objects/{*key}",
            get(routed).put(routed).delete(routed),
        ),
        (
            "/v1/{namespace}/expiry/{*key}",
            MethodRouter::new().put(routed).delete(routed),
        ),
        ("/v1/{namespace}/read", post(across_shards::read_many)),
        ("/v1/{namespace}/count", get(across_shards::count)),
        ("/v1/{namespace}/transactions", post(routed)),
        ("/v1/{namespace}/watch", get(watch)),
        ("/v1/{namespace}/requests", get(look_up_key)),
        (
            "/v1/{namespace}/requests/{request_id}",
            get(look_up_request).post(settle_request),
        ),
    ]
}

const OPENAPI: &str = include_str!("openapi.json");

async fn openapi() -> Response {
    ([(header::CONTENT_TYPE, "application/json")], OPENAPI).into_response()
}

/// The result of a call: an HTTP status and a JSON document.
type JsonResponse = Result<(StatusCode, Json<Value>), ApiError>;

async fn scan(
    State(services): State<Services>,
    caller: Caller,
    Path(namespace): Path<String>,
    Params(params): Params<ScanParams>,
) -> JsonResponse {
    let keys_only = params.keys_only;
    let req = params.message(namespace)?;
    let page = services.objects.scan(caller.request(req)).await?;
    Ok(response::scan_response(page.into_inner(), keys_only))
}

impl Services {
    async fn outcome(
        &self,
        caller: Caller,
        namespace: String,
        id: RequestId,
        params: &RequestParams,
        look_only: bool,
    ) -> JsonResponse {
        let mut request = caller.request(v1::GetOutcomeRequest {
            namespace,
            request_id: Some(understudy_wire::request_id(id)),
            shard: params.shard,
            look_only,
            ..v1::GetOutcomeRequest::default()
        });
        if params.deadline_ms > 0 {
            request.set_timeout(Duration::from_millis(params.deadline_ms.into()));
        }
        let response = self.request_log.get_outcome(request).await?;
        let explained = Explained::from(response.into_inner());
        Ok(response::outcome_response(id, &explained, look_only))
    }
}

/// Looks up a request's outcome without side effects, as a GET must. The request may still run.
async fn look_up_request(
    State(services): State<Services>,
    caller: Caller,
    Path((namespace, id)): Path<(String, String)>,
    Params(params): Params<RequestParams>,
) -> JsonResponse {
    let id = params::request_id(&id)?;
    services.outcome(caller, namespace, id, &params, true).await
}

/// Like [`look_up_request`], for the write with the request's idempotency key.
async fn look_up_key(
    State(services): State<Services>,
    caller: Caller,
    Path(namespace): Path<String>,
    Params(params): Params<RequestParams>,
    idempotency_key: IdempotencyKey,
) -> JsonResponse {
    let id = idempotency_key.request_id()?;
    services.outcome(caller, namespace, id, &params, true).await
}

/// Looks up a request's outcome, and fences the id: a request that no server has seen never runs from now on.
async fn settle_request(
    State(services): State<Services>,
    caller: Caller,
    Path((namespace, id)): Path<(String, String)>,
    Params(params): Params<RequestParams>,
) -> JsonResponse {
    let id = params::request_id(&id)?;
    services
        .outcome(caller, namespace, id, &params, false)
        .await
}

async fn watch(
    State(services): State<Services>,
    caller: Caller,
    Path(namespace): Path<String>,
    Params(params): Params<WatchParams>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let progress = params.progress;
    let mut req = params.message(namespace)?;
    let cursor = Cursor::start(&headers, &mut req)?;
    let request = caller.request(req);
    let memory = principal_of(&request)?.memory();
    let stream = services.objects.watch(request).await?;
    Ok(watch::events(stream.into_inner(), cursor, progress, memory))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use understudy_runtime::access::calls::{Needs, needs};

    #[test]
    fn the_openapi_file_has_the_paths_that_are_served() {
        let openapi: Value = serde_json::from_str(OPENAPI).unwrap();
        let described = openapi["paths"].as_object().unwrap();
        let described: BTreeSet<String> = described.keys().cloned().collect();
        let served = routes().map(|(path, _)| path.replace("{*", "{"));
        assert_eq!(described, BTreeSet::from(served));
        for (path, methods) in routes() {
            let methods = format!("{methods:?}");
            let path = &openapi["paths"][path.replace("{*", "{")];
            for method in ["get", "put", "post", "delete"] {
                let served = !methods.contains(&format!("{method}: None"));
                assert_eq!(path.get(method).is_some(), served, "{method} {methods}");
            }
        }
    }

    #[test]
    fn access_to_every_data_path_is_checked_by_its_service() {
        let openapi: Value = serde_json::from_str(OPENAPI).unwrap();
        for path in openapi["paths"].as_object().unwrap().keys() {
            let expected = match path.as_str() {
                "/openapi.json" => Needs::Nothing,
                _ => Needs::Content,
            };
            assert_eq!(needs(path), expected, "{path}");
        }
    }
}
