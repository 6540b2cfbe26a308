//! The store over HTTP, with JSON, on the port that serves gRPC: a call becomes the message that the gRPC service takes, and goes to
//! that service. docs/http.md is the contract, and `openapi.json` the same for programs.
//!
//! It decides nothing. Limits, forwarding, request ids and errors are those of the services.

mod answer;
mod asked;
mod caller;
mod extract;
mod ids;
mod watch;

use super::services::objects::ObjectsServer;
use super::services::request_log::RequestLogServer;
use answer::Refused;
use asked::{
    ReadParams, RequestParams, ScanParams, TransactionBody, TransactionParams, WatchParams,
    WriteParams,
};
use axum::extract::{DefaultBodyLimit, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::map_response;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get, post};
use axum::{Json, Router};
pub use caller::Caller;
use extract::{Body, Params, Path};
use ids::Ids;
use serde_json::{Map, Value};
use std::sync::Arc;
use std::time::Duration;
use understudy_client::{Explained, Found, RequestId, Written};
use understudy_proto::limits::PUBLIC_MESSAGE_BYTES_MAX;
use understudy_proto::v1;
use understudy_proto::v1::objects_server::Objects;
use understudy_proto::v1::request_log_server::RequestLog;

/// The services that answer.
#[derive(Clone, Debug)]
pub struct Services {
    objects: ObjectsServer,
    request_log: RequestLogServer,
    ids: Arc<Ids>,
}

impl Services {
    pub fn new(objects: ObjectsServer, request_log: RequestLogServer) -> Services {
        Services {
            objects,
            request_log,
            ids: Arc::default(),
        }
    }

    pub fn router(self) -> Router {
        let mut router = Router::new();
        for (path, methods) in routes() {
            router = router.route(path, methods);
        }
        router
            .method_not_allowed_fallback(|| async { Refused::method() })
            .layer(DefaultBodyLimit::max(PUBLIC_MESSAGE_BYTES_MAX))
            .layer(map_response(for_now))
            .with_state(self)
    }
}

/// Some proxies would else keep answers for a day, and give them to others.
async fn for_now(mut answer: Response) -> Response {
    let never = HeaderValue::from_static("no-store");
    answer.headers_mut().insert(header::CACHE_CONTROL, never);
    answer
}

/// A key may have slashes, written as they are.
fn routes() -> [(&'static str, MethodRouter<Services>); 6] {
    [
        ("/openapi.json", get(openapi)),
        ("/v1/{namespace}/objects", get(scan)),
        (
            "/v1/{namespace}/objects/{*key}",
            get(read).put(put).delete(delete),
        ),
        ("/v1/{namespace}/transactions", post(transaction)),
        ("/v1/{namespace}/watch", get(watch)),
        (
            "/v1/{namespace}/requests/{request_id}",
            get(look_for_request).post(settle_request),
        ),
    ]
}

const OPENAPI: &str = include_str!("openapi.json");

async fn openapi() -> Response {
    ([(header::CONTENT_TYPE, "application/json")], OPENAPI).into_response()
}

/// What a call comes to: a status and a document.
type Answer = Result<(StatusCode, Json<Value>), Refused>;

async fn read(
    State(services): State<Services>,
    caller: Caller,
    Path((namespace, key)): Path<(String, String)>,
    Params(params): Params<ReadParams>,
) -> Answer {
    let key = params.encoding.decode("key", &key)?;
    let asked = params.message(namespace, key.clone())?;
    let answer = services.objects.read(caller.asks(asked)).await?;
    let answer = Found::from_wire(answer.into_inner());
    Ok(answer::found(&key, &answer))
}

async fn scan(
    State(services): State<Services>,
    caller: Caller,
    Path(namespace): Path<String>,
    Params(params): Params<ScanParams>,
) -> Answer {
    let keys_only = params.keys_only;
    let asked = params.message(namespace)?;
    let page = services.objects.scan(caller.asks(asked)).await?;
    Ok(answer::page(page.into_inner(), keys_only))
}

async fn put(
    State(services): State<Services>,
    caller: Caller,
    Path((namespace, key)): Path<(String, String)>,
    Params(params): Params<WriteParams>,
    Body(object): Body<Map<String, Value>>,
) -> Answer {
    let key = params.encoding.decode("key", &key)?;
    let ops = asked::put(&key, object)?;
    let (id, asked) = params.message(namespace, key, ops)?;
    services.write(caller, id, asked).await
}

async fn delete(
    State(services): State<Services>,
    caller: Caller,
    Path((namespace, key)): Path<(String, String)>,
    Params(params): Params<WriteParams>,
) -> Answer {
    let key = params.encoding.decode("key", &key)?;
    let ops = asked::delete(&key);
    let (id, asked) = params.message(namespace, key, ops)?;
    services.write(caller, id, asked).await
}

async fn transaction(
    State(services): State<Services>,
    caller: Caller,
    Path(namespace): Path<String>,
    Params(params): Params<TransactionParams>,
    Body(lines): Body<TransactionBody>,
) -> Answer {
    let (id, asked) = params.message(namespace, lines)?;
    services.write(caller, id, asked).await
}

impl Services {
    /// `id`: that of the caller. Without one this node draws it.
    async fn write(
        &self,
        caller: Caller,
        id: Option<RequestId>,
        asked: v1::ExecuteRequest,
    ) -> Answer {
        if let Some(id) = id {
            let answer = self.attempt(caller, id, asked).await;
            return answer.map_err(|refused| refused.for_request(true));
        }
        let owner = caller.owner();
        let id = self.ids.take(&owner);
        let answer = match self.attempt(caller.clone(), id, asked.clone()).await {
            // Nothing was sent under this id before, so nothing ran. Where the request was passed on twice, the second refusal has another
            // reason.
            Err(refused) if refused.is_about_client() => {
                self.ids.replace(&owner, id.client, refused.table_time_ms());
                self.attempt(caller, self.ids.take(&owner), asked).await
            }
            answer => answer,
        };
        answer.map_err(|refused| refused.for_request(false))
    }

    async fn attempt(&self, caller: Caller, id: RequestId, asked: v1::ExecuteRequest) -> Answer {
        let asked = v1::ExecuteRequest {
            request_id: Some(understudy_ports::wire::request_id(id)),
            ..asked
        };
        let answer = self.objects.execute(caller.asks(asked)).await;
        let written = answer
            .map_err(Refused::from)
            .and_then(|answer| Ok(Written::from_wire(answer.into_inner(), id)?));
        let written = written.map_err(|refused| refused.of_request(id))?;
        Ok(answer::written(&written))
    }

    async fn outcome(
        &self,
        caller: Caller,
        (namespace, id): (String, String),
        params: &RequestParams,
        look_only: bool,
    ) -> Answer {
        let id = asked::request_id(&id)?;
        let mut request = caller.asks(v1::GetOutcomeRequest {
            namespace,
            request_id: Some(understudy_ports::wire::request_id(id)),
            shard: params.shard,
            look_only,
            ..v1::GetOutcomeRequest::default()
        });
        if params.deadline_ms > 0 {
            request.set_timeout(Duration::from_millis(params.deadline_ms.into()));
        }
        let answer = self.request_log.get_outcome(request).await?;
        let explained = Explained::from(answer.into_inner());
        Ok(answer::explained(id, &explained, look_only))
    }
}

/// Changes nothing, as a GET has to: the request may still run.
async fn look_for_request(
    State(services): State<Services>,
    caller: Caller,
    Path(path): Path<(String, String)>,
    Params(params): Params<RequestParams>,
) -> Answer {
    services.outcome(caller, path, &params, true).await
}

/// What nobody has never runs from now on.
async fn settle_request(
    State(services): State<Services>,
    caller: Caller,
    Path(path): Path<(String, String)>,
    Params(params): Params<RequestParams>,
) -> Answer {
    services.outcome(caller, path, &params, false).await
}

async fn watch(
    State(services): State<Services>,
    caller: Caller,
    Path(namespace): Path<String>,
    Params(params): Params<WatchParams>,
) -> Result<Response, Refused> {
    let progress = params.progress;
    let asked = params.message(namespace)?;
    let told = services.objects.watch(caller.asks(asked)).await?;
    Ok(watch::events(told.into_inner(), progress))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use understudy_ports::access::calls::{Needs, needs};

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
    fn what_is_served_here_is_asked_for_by_its_service() {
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
