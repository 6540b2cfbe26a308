//! The etcd services as JSON over HTTP, like etcd's gateway under `/v3/`. A stream is a sequence of JSON documents.

use super::EtcdServer;
use super::caller::{EtcdCaller, etcd_caller};
use super::maintenance::VERSION;
use crate::data_node::http::Caller;
use axum::Router;
use axum::body::Body;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use serde_json::json;
use tonic::{Code, Status};
use understudy_etcd::json::{from_json, to_json};
use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::messages::etcdserverpb::auth_server::Auth;
use understudy_etcd::messages::etcdserverpb::cluster_server::Cluster;
use understudy_etcd::messages::etcdserverpb::kv_server::Kv;
use understudy_etcd::messages::etcdserverpb::lease_server::Lease;
use understudy_etcd::messages::etcdserverpb::maintenance_server::Maintenance;
use understudy_etcd::messages::v3electionpb::election_server::Election;
use understudy_etcd::messages::v3lockpb::lock_server::Lock;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::PUBLIC_MESSAGE_BYTES_MAX;

/// An error response, in a format that etcd clients of all versions can read.
pub struct Refused(Status);

impl From<Status> for Refused {
    fn from(status: Status) -> Refused {
        Refused(status)
    }
}

fn error_json(status: &Status) -> serde_json::Value {
    let (text, code) = (status.message(), status.code() as i32);
    json!({ "error": text, "message": text, "code": code })
}

impl IntoResponse for Refused {
    fn into_response(self) -> Response {
        let status = match self.0.code() {
            Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
                StatusCode::BAD_REQUEST
            }
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
            Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        (status, axum::Json(error_json(&self.0))).into_response()
    }
}

fn read<M: prost::Message + prost::Name + Default>(body: &Bytes) -> Result<M, Refused> {
    // An empty body is a request without fields.
    let text = if body.is_empty() { &b"{}"[..] } else { body };
    from_json(text).map_err(|why| Refused(Status::invalid_argument(why)))
}

fn document(text: Vec<u8>) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], text).into_response()
}

/// Streams each message on its own line. An error ends the stream.
fn json_stream<M, S>(answers: S) -> Response
where
    M: prost::Message + prost::Name + 'static,
    S: Stream<Item = Result<M, Status>> + Send + 'static,
{
    let lines = answers.map(|answer| {
        let mut line = match &answer {
            Ok(answer) => [&b"{\"result\":"[..], &to_json(answer), b"}"].concat(),
            Err(status) => {
                let (text, code) = (status.message(), status.code() as i32);
                let error = json!({ "message": text, "grpc_code": code, "code": code });
                json!({ "error": error }).to_string().into_bytes()
            }
        };
        line.push(b'\n');
        Ok::<_, std::convert::Infallible>(Bytes::from(line))
    });
    let json = [(header::CONTENT_TYPE, "application/json")];
    (json, Body::from_stream(lines)).into_response()
}

macro_rules! calls {
    ($router:ident: $($($path:literal)|+ => $service:ident::$method:ident;)+) => {$(
        let handler = |State(server): State<EtcdServer>, caller: Caller, body: Bytes| async move {
            let message = read(&body)?;
            let answer = $service::$method(&server, caller.request(message)).await?;
            Ok::<_, Refused>(document(to_json(answer.get_ref())))
        };
        $($router = $router.route($path, post(handler));)+
    )+};
}

pub fn router(server: EtcdServer) -> Router {
    let mut router = Router::new();
    calls! { router:
        "/v3/kv/range" => Kv::range;
        "/v3/kv/put" => Kv::put;
        "/v3/kv/deleterange" => Kv::delete_range;
        "/v3/kv/txn" => Kv::txn;
        "/v3/kv/compaction" => Kv::compact;
        "/v3/lease/grant" => Lease::lease_grant;
        "/v3/lease/revoke" | "/v3/kv/lease/revoke" => Lease::lease_revoke;
        "/v3/lease/timetolive" | "/v3/kv/lease/timetolive" => Lease::lease_time_to_live;
        "/v3/lease/leases" | "/v3/kv/lease/leases" => Lease::lease_leases;
        "/v3/cluster/member/list" => Cluster::member_list;
        "/v3/cluster/member/add" => Cluster::member_add;
        "/v3/cluster/member/remove" => Cluster::member_remove;
        "/v3/cluster/member/update" => Cluster::member_update;
        "/v3/cluster/member/promote" => Cluster::member_promote;
        "/v3/maintenance/status" => Maintenance::status;
        "/v3/maintenance/alarm" => Maintenance::alarm;
        "/v3/maintenance/defragment" => Maintenance::defragment;
        "/v3/maintenance/hash" => Maintenance::hash;
        "/v3/maintenance/hashkv" => Maintenance::hash_kv;
        "/v3/maintenance/transfer-leadership" => Maintenance::move_leader;
        "/v3/lock/lock" => Lock::lock;
        "/v3/lock/unlock" => Lock::unlock;
        "/v3/election/campaign" => Election::campaign;
        "/v3/election/proclaim" => Election::proclaim;
        "/v3/election/leader" => Election::leader;
        "/v3/election/resign" => Election::resign;
        "/v3/auth/enable" => Auth::auth_enable;
        "/v3/auth/disable" => Auth::auth_disable;
        "/v3/auth/status" => Auth::auth_status;
        "/v3/auth/authenticate" => Auth::authenticate;
        "/v3/auth/user/add" => Auth::user_add;
        "/v3/auth/user/get" => Auth::user_get;
        "/v3/auth/user/list" => Auth::user_list;
        "/v3/auth/user/delete" => Auth::user_delete;
        "/v3/auth/user/changepw" => Auth::user_change_password;
        "/v3/auth/user/grant" => Auth::user_grant_role;
        "/v3/auth/user/revoke" => Auth::user_revoke_role;
        "/v3/auth/role/add" => Auth::role_add;
        "/v3/auth/role/get" => Auth::role_get;
        "/v3/auth/role/list" => Auth::role_list;
        "/v3/auth/role/delete" => Auth::role_delete;
        "/v3/auth/role/grant" => Auth::role_grant_permission;
        "/v3/auth/role/revoke" => Auth::role_revoke_permission;
    }
    router
        .route("/v3/lease/keepalive", post(keep_alive))
        .route("/v3/watch", post(watch))
        .route("/v3/election/observe", post(observe))
        .route("/version", get(version))
        .route("/health", get(health))
        .layer(DefaultBodyLimit::max(PUBLIC_MESSAGE_BYTES_MAX))
        .with_state(server)
}

fn identify(caller: Caller) -> Result<EtcdCaller, Refused> {
    let user = etcd_caller(&caller.request(()))?;
    user.identity.mark_checked();
    Ok(user)
}

async fn keep_alive(
    State(server): State<EtcdServer>,
    caller: Caller,
    body: Bytes,
) -> Result<Response, Refused> {
    let req: pb::LeaseKeepAliveRequest = read(&body)?;
    let renewed = server.renew(&identify(caller)?, req).await?;
    Ok(json_stream(futures::stream::iter([Ok(renewed)])))
}

/// Starts a watch, which runs until the client disconnects.
async fn watch(
    State(server): State<EtcdServer>,
    caller: Caller,
    body: Bytes,
) -> Result<Response, Refused> {
    let req: pb::WatchRequest = read(&body)?;
    let incoming = futures::stream::iter([Ok(req)]);
    let responses = server.watch_for(identify(caller)?, Box::pin(incoming), false);
    Ok(json_stream(responses.await?))
}

async fn observe(
    State(server): State<EtcdServer>,
    caller: Caller,
    body: Bytes,
) -> Result<Response, Refused> {
    let responses = server.observe(caller.request(read(&body)?)).await?;
    Ok(json_stream(responses.into_inner()))
}

async fn version() -> Response {
    let cluster = VERSION.rsplit_once('.').map_or(VERSION, |(minor, _)| minor);
    let version = json!({ "etcdserver": VERSION, "etcdcluster": format!("{cluster}.0") });
    axum::Json(version).into_response()
}

/// Reports whether the namespace can be written and read.
async fn health(State(server): State<EtcdServer>, caller: Caller) -> Response {
    let newest = async {
        let user = identify(caller).map_err(|refused| {
            Failure::from_status(&refused.0)
                .unwrap_or_else(|| Failure::no(Reason::Internal, refused.0.message()))
        })?;
        server.newest(&user.identity).await
    };
    let (status, healthy, reason) = match newest.await {
        Ok(_) => (StatusCode::OK, "true", String::new()),
        Err(failure) => (StatusCode::SERVICE_UNAVAILABLE, "false", failure.message),
    };
    let text = json!({ "health": healthy, "reason": reason }).to_string();
    (status, [(header::CONTENT_TYPE, "text/plain")], text).into_response()
}
