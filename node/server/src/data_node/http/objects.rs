//! The HTTP calls that read or write objects. A small call is served on the data thread that owns its connection, without
//! the router. A large one comes through the router, on another thread, and then runs the same code.

use super::caller::check_browser;
use super::conditional::Conditions;
use super::extract::{Path, json_body, query};
use super::idempotency::IdempotencyKey;
use super::params::{self, ReadParams, TransactionParams, WriteParams};
use super::response::{self, ApiError};
use super::{Services, expiry, forbid_caching, headers};
use crate::data_node::services::objects::CallContext;
use axum::body::HttpBody;
use axum::extract::{Request, State};
use axum::http::Method;
use axum::response::{IntoResponse, Response};
use percent_encoding::percent_decode_str;
use prost::Message;
use std::borrow::Cow;
use understudy_proto::failure::{Failure, Reason};
use understudy_runtime::listening::{Admitted, Responding};

/// The largest body that a data thread parses, and the largest response that it encodes.
const SMALL_BYTES: usize = 16 * 1024;

/// A call, with the values in its path.
#[derive(Debug, PartialEq)]
pub struct ObjectCall {
    kind: Kind,
    namespace: String,
    /// Empty for a transaction.
    key: String,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Read,
    Put,
    Delete,
    SetExpiry,
    RemoveExpiry,
    Transaction,
}

impl Kind {
    /// `resource` is the path's segment after the namespace.
    fn of(method: &Method, resource: &str) -> Option<Kind> {
        Some(match (method, resource) {
            (&Method::GET, "objects") => Kind::Read,
            (&Method::PUT, "objects") => Kind::Put,
            (&Method::DELETE, "objects") => Kind::Delete,
            (&Method::PUT, "expiry") => Kind::SetExpiry,
            (&Method::DELETE, "expiry") => Kind::RemoveExpiry,
            (&Method::POST, "transactions") => Kind::Transaction,
            _ => return None,
        })
    }
}

impl ObjectCall {
    /// Recognises a call with a valid path and a small body. The router handles all other requests.
    pub fn if_small(request: &Request) -> Option<ObjectCall> {
        let (namespace, rest) = request.uri().path().strip_prefix("/v1/")?.split_once('/')?;
        let (resource, key) = rest
            .split_once('/')
            .map_or((rest, None), |(resource, key)| (resource, Some(key)));
        let kind = Kind::of(request.method(), resource)?;
        let is_complete = match kind {
            Kind::Transaction => key.is_none(),
            _ => key.is_some_and(|key| !key.is_empty()),
        };
        if !is_complete
            || namespace.is_empty()
            || request.body().size_hint().upper()? > SMALL_BYTES as u64
        {
            return None;
        }
        let decode = |text: &str| match text.contains('%') {
            true => percent_decode_str(text)
                .decode_utf8()
                .ok()
                .map(Cow::into_owned),
            false => Some(text.to_string()),
        };
        Some(ObjectCall {
            kind,
            namespace: decode(namespace)?,
            key: decode(key.unwrap_or_default())?,
        })
    }
}

/// The router's handler for all these calls.
pub(super) async fn routed(
    State(services): State<Services>,
    Path(values): Path<Vec<String>>,
    request: Request,
) -> Result<Response, ApiError> {
    let method = match request.method() {
        // The router drops the body.
        &Method::HEAD => &Method::GET,
        method => method,
    };
    let kind = Kind::of(
        method,
        request.uri().path().split('/').nth(3).unwrap_or_default(),
    );
    let mut values = values.into_iter();
    let call = ObjectCall {
        kind: kind.ok_or_else(ApiError::method_not_allowed)?,
        namespace: values.next().unwrap_or_default(),
        key: values.next().unwrap_or_default(),
    };
    let admitted = Admitted::from_extensions(request.extensions());
    let why = "the caller of this request was not authenticated";
    let admitted = admitted.ok_or_else(|| Failure::no(Reason::Internal, why))?;
    Ok(services.start(call, request, admitted).await)
}

impl Services {
    pub fn start(&self, call: ObjectCall, request: Request, admitted: Admitted) -> Responding {
        // Most requests have none of the headers that the checks and the conditions look for.
        let is_ordinary = headers::are_ordinary(request.headers());
        if !is_ordinary && let Some(refusal) = refusal(&request, &admitted) {
            return Box::pin(std::future::ready(forbid_caching(refusal)));
        }
        self.objects.count_http(&call.namespace);
        let context = CallContext::new(admitted.principal, request.headers());
        let conditions = match is_ordinary {
            true => Ok(Conditions::default()),
            false => Conditions::parse(request.headers()),
        };
        let started = conditions.and_then(|conditions| match call.kind {
            Kind::Read => self.start_read(call, &request, context, conditions),
            Kind::Transaction => self.start_transaction(call, request, context),
            _ => self.start_write(call, request, context, conditions),
        });
        started.unwrap_or_else(|failure| Box::pin(std::future::ready(finish(Err(failure.into())))))
    }

    fn start_read(
        &self,
        call: ObjectCall,
        request: &Request,
        context: CallContext,
        conditions: Conditions,
    ) -> Result<Responding, Failure> {
        let params: ReadParams = query(request.uri())?;
        let key = params.encoding.decode_owned("key", call.key)?;
        let (services, mut req) = (self.clone(), params.message(call.namespace, key)?);
        Ok(Box::pin(async move {
            let found = match services.objects.serve_read(&context, &mut req).await {
                Ok(found) => found,
                Err(failure) => return finish(Err(failure.into())),
            };
            let (is_large, key) = (found.encoded_len() > SMALL_BYTES, req.keys.swap_remove(0));
            let encode = move || response::read_response(&key, found, &conditions);
            finish(match is_large {
                true => Box::pin(services.encode_elsewhere(encode)).await,
                false => Ok(encode()),
            })
        }))
    }

    fn start_transaction(
        &self,
        call: ObjectCall,
        mut request: Request,
        context: CallContext,
    ) -> Result<Responding, Failure> {
        let params: TransactionParams = query(request.uri())?;
        let (services, idempotency_key) = (self.clone(), IdempotencyKey::parse(request.headers())?);
        Ok(Box::pin(async move {
            let serve = async {
                let (id, req) = params.message(call.namespace, json_body(&mut request).await?)?;
                let executed = services
                    .write(context, idempotency_key.write_id(id)?, req)
                    .await?;
                services.respond_to_write(executed).await
            };
            finish(serve.await)
        }))
    }

    fn start_write(
        &self,
        call: ObjectCall,
        mut request: Request,
        context: CallContext,
        conditions: Conditions,
    ) -> Result<Responding, Failure> {
        let params: WriteParams = query(request.uri())?;
        let (services, idempotency_key) = (self.clone(), IdempotencyKey::parse(request.headers())?);
        let key = params.encoding.decode_owned("key", call.key)?;
        Ok(Box::pin(async move {
            let serve = async {
                let ops = match call.kind {
                    Kind::Put => {
                        let mut ops = params::put(&key, json_body(&mut request).await?)?;
                        ops.extend(params.expiry().after_put(&key)?);
                        ops
                    }
                    Kind::SetExpiry => vec![params.expiry().set(&key)?],
                    Kind::RemoveExpiry => params
                        .expiry()
                        .refuse()
                        .map(|()| vec![expiry::remove(&key)])?,
                    _ => params.expiry().refuse().map(|()| params::delete(&key))?,
                };
                let (id, req) = params.message(call.namespace, key.clone(), ops)?;
                let id = idempotency_key.write_id(id)?;
                let executed = services
                    .write_object(context, id, &key, &conditions, req)
                    .await?;
                services.respond_to_write(executed).await
            };
            finish(serve.await)
        }))
    }

    async fn respond_to_write(&self, executed: response::Executed) -> Result<Response, ApiError> {
        match executed.object_bytes() > SMALL_BYTES {
            true => {
                Box::pin(self.encode_elsewhere(move || response::write_response(&executed))).await
            }
            false => Ok(response::write_response(&executed)),
        }
    }

    /// Encodes a large response without delaying the data thread's other requests.
    async fn encode_elsewhere(
        &self,
        encode: impl FnOnce() -> Response + Send + 'static,
    ) -> Result<Response, ApiError> {
        let encoded = self.long_calls.spawn(async { encode() }).await;
        encoded.map_err(|_| Failure::unknown(Reason::Stopping, "this node is stopping").into())
    }
}

fn refusal(request: &Request, admitted: &Admitted) -> Option<Response> {
    headers::refusal(request).or_else(|| {
        let refused = check_browser(
            request.method(),
            request.headers(),
            Some(&admitted.connection),
        );
        Some(ApiError::from(refused.err()?).into_response())
    })
}

fn finish(result: Result<Response, ApiError>) -> Response {
    forbid_caching(result.unwrap_or_else(ApiError::into_response))
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::body::Body;

    fn call(method: &str, path: &str, body_bytes: usize) -> Option<(Kind, String, String)> {
        let request = Request::builder().method(method).uri(path);
        let call = ObjectCall::if_small(&request.body(Body::from(vec![0; body_bytes])).unwrap())?;
        Some((call.kind, call.namespace, call.key))
    }

    #[test]
    fn only_a_small_call_with_a_valid_path_bypasses_the_router() {
        let read = call("GET", "/v1/a%20b/objects/c/%2Fd+?level=any", 0);
        assert_eq!(read, Some((Kind::Read, "a b".into(), "c//d+".into())));
        let transaction = call("POST", "/v1/a/transactions", SMALL_BYTES);
        assert_eq!(
            transaction,
            Some((Kind::Transaction, "a".into(), String::new()))
        );
        assert_eq!(call("POST", "/v1/a/transactions", SMALL_BYTES + 1), None);
        for (method, path) in [
            ("HEAD", "/v1/a/objects/b"),
            ("POST", "/v1/a/objects/b"),
            ("GET", "/v1/a/objects"),
            ("GET", "/v1/a/objects/"),
            ("GET", "/v1//objects/b"),
            ("GET", "/v1/a/objects/%ff"),
            ("GET", "/v1/a/expiry/b"),
            ("POST", "/v1/a/transactions/"),
        ] {
            assert_eq!(call(method, path, 0), None, "{method} {path}");
        }
    }
}
