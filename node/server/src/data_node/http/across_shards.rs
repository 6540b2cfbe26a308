//! The HTTP calls that read many keys, and that count keys. Both may involve all shards of a namespace.

use super::extract::{Body, Params, Path};
use super::params::{CountParams, ReadManyBody, ReadManyParams};
use super::{Caller, JsonResponse, Services, response};
use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde_json::{Value, json};
use understudy_proto::v1::objects_server::Objects;
use understudy_runtime::clock;
use understudy_wire::deadline::deadline_ms;
use understudy_wire::json::to_json;

pub(super) async fn read_many(
    State(services): State<Services>,
    caller: Caller,
    Path(namespace): Path<String>,
    Params(params): Params<ReadManyParams>,
    Body(body): Body<ReadManyBody>,
) -> JsonResponse {
    services.objects.count_http(&namespace);
    let req = params.message(namespace, body)?;
    let keys = req.keys.clone();
    let found = services.objects.read_many(caller.request(req)).await?;
    let objects = keys.iter().zip(found.into_inner().objects);
    let objects = objects.map(|(key, found)| match found.object {
        Some(object) => response::object_json(object),
        None => json!({ "key": to_json(key), "absent": true }),
    });
    let objects: Vec<Value> = objects.collect();
    Ok((StatusCode::OK, Json(json!({ "objects": objects }))))
}

/// Adds up the service's counts until the range is complete. No call starts in the second half of the deadline, so that
/// the caller gets a partial count and a token instead of a timeout.
pub(super) async fn count(
    State(services): State<Services>,
    caller: Caller,
    Path(namespace): Path<String>,
    Params(params): Params<CountParams>,
) -> JsonResponse {
    let mut req = params.message(namespace)?;
    let (began, limit_ms) = (clock::now(), deadline_ms(req.deadline_ms));
    let mut total = 0;
    loop {
        let call = caller.clone().request(req.clone());
        let part = services.objects.count(call).await?.into_inner();
        total += part.count;
        let spent_ms = clock::now().since(began).as_millis();
        if part.page_token.is_empty() || spent_ms >= limit_ms / 2 {
            let next = response::page_token_json(&part.page_token);
            let document = json!({ "count": total, "page_token": next });
            return Ok((StatusCode::OK, Json(document)));
        }
        req.page_token = part.page_token;
        req.deadline_ms = (limit_ms - spent_ms) as u32;
    }
}
