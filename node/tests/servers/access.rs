//! Tests authentication at a port, by certificate or token, and the guard's decision for every call of every service.
//! The services themselves are absent; their own permission checks are tested with real processes.

use crate::nodes::exchange;
use axum::http::StatusCode;
use axum::routing::get;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::time::timeout;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::service::Routes;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use tonic_prost::ProstCodec;
use understudy_client::AccessToken;
use understudy_proto::no_answer::why_no_answer;
use understudy_proto::{Call, Revision};
use understudy_protocol::tables::AccessTable;
use understudy_protocol::tables::access::{AccessUpdate, Right, TokenRow};
use understudy_runtime::access::Access;
use understudy_runtime::access::calls::{Needs, needs_of};
use understudy_runtime::admin::{Admin, Readiness};
use understudy_runtime::listening::{Listener, serve, server};
use understudy_runtime::stop::{Stopper, stopper};
use understudy_runtime::tls::{Acceptor, Authority, CertificateRequest, Files, Role, Tls};
use understudy_runtime::transport::connector;

/// A change of the tables takes effect everywhere within this time.
const SOON: Duration = Duration::from_secs(1);

/// A path whose service requires an identified caller.
const REFUSED: &str = "/v1/shop/objects/apple";

const CHALLENGE: &str = "\r\nwww-authenticate: Bearer realm=";

struct Cluster {
    dir: TempDir,
    table: AccessTable,
    access: Access,
}

struct Port {
    address: SocketAddr,
    _stopper: Stopper,
}

impl Cluster {
    /// Creates a cluster with grants switched on, and no grants.
    fn new() -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        Authority::create(dir.path(), 2).unwrap();
        let mut cluster = Cluster {
            dir,
            table: AccessTable::default(),
            access: Access::default(),
        };
        cluster.apply(AccessUpdate::Switched(true));
        cluster
    }

    fn apply(&mut self, update: AccessUpdate) {
        let next = self.table.revision().next();
        self.table.apply(&update, next.max(Revision(1)));
        self.access.update(&self.table);
    }

    fn tls(&self, role: Role) -> Tls {
        let name = role.word();
        let hosts = match role {
            Role::Client | Role::Admin => Vec::new(),
            _ => vec!["127.0.0.1".to_string()],
        };
        let file = self.dir.path().join(format!("{name}.crt"));
        let authority = Authority::open(self.dir.path()).unwrap();
        let request = CertificateRequest {
            name: name.to_string(),
            roles: vec![role],
            hosts,
            days: 1,
            renew: file.exists(),
        };
        authority.issue(request).unwrap();
        Tls::load(Files::beside(file)).unwrap()
    }

    /// Returns the TLS settings of a client without a certificate.
    fn only_ca(&self) -> Tls {
        Tls::load(Files::of_ca(self.dir.path().join("ca.crt"))).unwrap()
    }

    /// Creates a token for carol.
    fn token(&mut self) -> (AccessToken, TokenRow) {
        let token = AccessToken::random();
        let row = TokenRow {
            name: "carol".to_string(),
            sha256: token.sha256(),
            until_ms: u64::MAX,
        };
        self.apply(AccessUpdate::TokenCreated(row.clone()));
        (token, row)
    }

    /// Starts a port. With `public`, it also accepts tokens and HTTP/1, as the clients' port does.
    async fn port(&self, tls: Option<Tls>, public: bool) -> Port {
        let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = port.local_addr().unwrap();
        let listener = Listener::new(port, tls.map(Acceptor::new)).with_access(self.access.clone());
        let listener = match public {
            true => listener.with_tokens().with_http1(),
            false => listener,
        };
        let (_stopper, stop) = stopper();
        let (_reporter, health) = tonic_health::server::health_reporter();
        // Mimics a service that refuses unidentified callers.
        let refusing = get(async || StatusCode::UNAUTHORIZED);
        let services = Routes::new(health).into_axum_router();
        let routes = Routes::from(services.route(REFUSED, refusing));
        tokio::spawn(async move { serve(server(), routes, listener, 64, stop).await });
        Port { address, _stopper }
    }
}

impl Port {
    fn channel(&self, tls: Option<&Tls>) -> Channel {
        let channel = connector(tls).channel(&self.address.to_string(), |endpoint| endpoint);
        channel.unwrap()
    }
}

fn with_token<T>(message: T, token: Option<&AccessToken>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = token {
        let header = format!("Bearer {}", token.text()).parse().unwrap();
        request.metadata_mut().insert("authorization", header);
    }
    request
}

/// Calls a method with an empty message, which every method can decode.
async fn call(channel: &Channel, path: &str, token: Option<&AccessToken>) -> Status {
    let mut client = Grpc::new(channel.clone());
    client.ready().await.unwrap();
    let path: PathAndQuery = path.parse().unwrap();
    let codec = ProstCodec::<(), ()>::default();
    let response = client.unary(with_token((), token), path, codec);
    let answer = timeout(Duration::from_secs(10), response).await.unwrap();
    answer.expect_err("there is no service")
}

/// Returns the status code of every call.
async fn calls(channel: &Channel, token: Option<&AccessToken>) -> BTreeMap<String, Code> {
    let mut codes = BTreeMap::new();
    for (service, method) in Call::ALL.iter().map(|call| call.names()) {
        let path = format!("/understudy.v1.{service}/{method}");
        let status = call(channel, &path, token).await;
        assert!(status.message().lines().count() <= 1, "{path}: {status:?}");
        codes.insert(format!("{service}.{method}"), status.code());
    }
    codes
}

/// Returns the expected code of each call. No service is registered, so an allowed call gets `Unimplemented`.
fn expected(may: impl Fn(Needs) -> Result<(), Code>) -> BTreeMap<String, Code> {
    let calls = Call::ALL.iter().map(|call| {
        let (service, method) = call.names();
        (format!("{service}.{method}"), needs_of(*call))
    });
    let code = |needs| may(needs).err().unwrap_or(Code::Unimplemented);
    calls.map(|(call, needs)| (call, code(needs))).collect()
}

#[tokio::test]
async fn each_certificate_opens_what_its_role_is_for() {
    let cluster = Cluster::new();
    let port = cluster.port(Some(cluster.tls(Role::Node)), true).await;
    for role in [
        Role::Manager,
        Role::Node,
        Role::Agent,
        Role::Relay,
        Role::Admin,
        Role::Client,
    ] {
        let tls = cluster.tls(role);
        let answered = calls(&port.channel(Some(&tls)), None).await;
        let most = match role {
            Role::Admin => Some(Right::Admin),
            Role::Manager | Role::Node | Role::Agent => Some(Right::Read),
            _ => None,
        };
        let may = |needs| match needs {
            Needs::Role(roles) if !roles.contains(&role) => Err(Code::PermissionDenied),
            Needs::Cluster(right) if Some(right) > most => Err(Code::PermissionDenied),
            _ => Ok(()),
        };
        assert_eq!(answered, expected(may), "{role:?}");
    }
}

#[tokio::test]
async fn while_grants_are_off_no_certificate_needs_a_role() {
    let mut cluster = Cluster::new();
    cluster.apply(AccessUpdate::Switched(false));
    let port = cluster.port(Some(cluster.tls(Role::Node)), true).await;
    for role in [Role::Agent, Role::Client] {
        let tls = cluster.tls(role);
        let answered = calls(&port.channel(Some(&tls)), None).await;
        assert_eq!(answered, expected(|_| Ok(())), "{role:?}");
    }
    // Managers deliver the tables, so they are admitted before the tables arrive. An agent has no tables, and learns
    // from the managers whether grants are off.
    let raft = "/understudy.v1.Raft/Call";
    let call_as = async |role| {
        let tls = cluster.tls(role);
        call(&port.channel(Some(&tls)), raft, None).await.code()
    };
    cluster.access.expect_tables(Duration::ZERO);
    assert_eq!(call_as(Role::Agent).await, Code::Unimplemented);
    assert_eq!(call_as(Role::Client).await, Code::PermissionDenied);
    cluster.access.update(&cluster.table);
    cluster.access.set_requires_roles(true);
    assert_eq!(call_as(Role::Agent).await, Code::PermissionDenied);
    cluster.access.set_requires_roles(false);
    assert_eq!(call_as(Role::Client).await, Code::Unimplemented);
}

#[tokio::test]
async fn token_opens_only_client_calls_and_no_credentials_open_none() {
    let mut cluster = Cluster::new();
    let (token, _) = cluster.token();
    let port = cluster.port(Some(cluster.tls(Role::Node)), true).await;
    let channel = port.channel(Some(&cluster.only_ca()));
    let may = |needs| match needs {
        Needs::Role(_) | Needs::Cluster(_) => Err(Code::PermissionDenied),
        _ => Ok(()),
    };
    assert_eq!(calls(&channel, Some(&token)).await, expected(may));
    let unauthenticated = expected(|_| Err(Code::Unauthenticated));
    assert_eq!(calls(&channel, None).await, unauthenticated);
    let unknown = AccessToken::random();
    assert_eq!(calls(&channel, Some(&unknown)).await, unauthenticated);
}

#[tokio::test]
async fn grants_end_plain_text_between_servers_before_its_date() {
    let mut cluster = Cluster::new();
    let plain_server = cluster.port(None, false).await;
    let files = cluster.tls(Role::Node).files().clone();
    let until = SystemTime::now() + Duration::from_secs(3_600);
    let tls = Tls::load_moving(files, Some(until)).unwrap();
    cluster.access = Access::with_tls(tls.clone());
    cluster.apply(AccessUpdate::Switched(false));
    let port = cluster.port(Some(tls.clone()), false).await;
    let open_stream = async |channel| {
        let mut client = HealthClient::new(channel);
        let mut stream = client
            .watch(HealthCheckRequest::default())
            .await?
            .into_inner();
        stream.message().await.map(|_| stream)
    };
    let incoming = open_stream(port.channel(None)).await.unwrap();
    let outgoing = open_stream(plain_server.channel(Some(&tls))).await.unwrap();

    cluster.apply(AccessUpdate::Switched(true));
    for mut stream in [incoming, outgoing] {
        let end = timeout(Duration::from_secs(30), stream.message()).await;
        assert!(end.expect("the stream ends").is_err());
    }
    assert!(open_stream(plain_server.channel(Some(&tls))).await.is_err());
    let may = |needs| match needs {
        Needs::Role(_) | Needs::Cluster(_) => Err(Code::Unauthenticated),
        _ => Ok(()),
    };
    assert_eq!(calls(&port.channel(None), None).await, expected(may));

    cluster.apply(AccessUpdate::Switched(false));
    assert_eq!(calls(&port.channel(None), None).await, expected(|_| Ok(())));
    assert!(open_stream(plain_server.channel(Some(&tls))).await.is_ok());
}

#[tokio::test]
async fn no_caller_is_authenticated_in_plain_text() {
    let mut cluster = Cluster::new();
    let (token, _) = cluster.token();
    let port = cluster.port(None, false).await;
    // Calls about objects pass the guard, and are refused later by their service.
    let may = |needs| match needs {
        Needs::Cluster(_) => Err(Code::Unauthenticated),
        _ => Ok(()),
    };
    let answered = calls(&port.channel(None), Some(&token)).await;
    assert_eq!(answered, expected(may));
    cluster.apply(AccessUpdate::Switched(false));
    let answered = calls(&port.channel(None), None).await;
    assert_eq!(
        answered,
        expected(|_| Ok(())),
        "as before there were grants"
    );
}

#[tokio::test]
async fn port_reports_which_credentials_it_needs() {
    let mut cluster = Cluster::new();
    let (token, _) = cluster.token();
    let foreign = Cluster::new().tls(Role::Client);
    for tokens in [false, true] {
        let port = cluster.port(Some(cluster.tls(Role::Manager)), tokens).await;
        let refused = async |tls: Option<&Tls>, words: &str| {
            let mut client = HealthClient::new(port.channel(tls));
            let request = with_token(HealthCheckRequest::default(), Some(&token));
            let status = client.check(request).await.unwrap_err();
            let why = why_no_answer("there", &status);
            assert!(why.contains(words) && why.lines().count() == 1, "{why}");
        };
        refused(None, "speaks TLS").await;
        refused(Some(&foreign), "another CA").await;
        if !tokens {
            refused(Some(&cluster.only_ca()), "certificate").await;
        }
    }
}

#[tokio::test]
async fn open_stream_ends_soon_after_its_token_is_revoked() {
    let mut cluster = Cluster::new();
    let (token, row) = cluster.token();
    let port = cluster.port(Some(cluster.tls(Role::Node)), true).await;
    let mut client = HealthClient::new(port.channel(Some(&cluster.only_ca())));
    let watch = with_token(HealthCheckRequest::default(), Some(&token));
    let mut responses = client.watch(watch).await.unwrap().into_inner();
    assert!(responses.message().await.unwrap().is_some());
    cluster.apply(AccessUpdate::TokenRevoked(row.sha256));
    let ended = timeout(SOON, responses.message()).await.expect("it ends");
    let status = ended.unwrap_err();
    assert_eq!(status.code(), Code::Unauthenticated, "{status:?}");
    assert!(
        status.message().contains("understudy token create"),
        "{status:?}"
    );
    let again = with_token(HealthCheckRequest::default(), Some(&token));
    let status = client.check(again).await.unwrap_err();
    assert_eq!(status.code(), Code::Unauthenticated, "{status:?}");
}

#[tokio::test]
async fn before_its_tables_arrive_a_process_admits_callers_by_certificate_role() {
    let cluster = Cluster::new();
    cluster.access.expect_tables(Duration::ZERO);
    let port = cluster.port(Some(cluster.tls(Role::Node)), true).await;
    let status = "/understudy.v1.Cluster/Status";
    let call_as = async |role| {
        let tls = cluster.tls(role);
        call(&port.channel(Some(&tls)), status, None).await
    };
    assert_eq!(call_as(Role::Admin).await.code(), Code::Unimplemented);
    assert_eq!(call_as(Role::Client).await.code(), Code::Unavailable);
    let began = SystemTime::now();
    cluster.access.update(&cluster.table);
    assert_eq!(call_as(Role::Client).await.code(), Code::PermissionDenied);
    assert!(began.elapsed().unwrap() < SOON);
}

/// Returns the port's HTTP/1.1 response to a browser or probe that sends this `Host` header.
async fn http_get(port: &Port, path: &str, host: &str) -> String {
    let request = format!("GET {path} HTTP/1.1\r\nHost: {host}");
    exchange(port.address, &request, "").await
}

#[tokio::test]
async fn unauthenticated_http_request_gets_a_challenge() {
    let cluster = Cluster::new();
    let port = cluster.port(None, true).await;
    let refused = http_get(&port, REFUSED, "127.0.0.1").await;
    assert!(refused.contains(" 401 "), "{refused}");
    assert!(refused.contains(CHALLENGE), "{refused}");
}

#[tokio::test]
async fn admin_port_reveals_nothing_to_strangers_or_foreign_hosts() {
    let mut cluster = Cluster::new();
    let admin = Admin::default();
    admin.set_names(vec!["db1.example.com".to_string()]);
    admin.set_readiness(Readiness::NotReady("waits for 10.0.0.7".to_string()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let listener = Listener::new(listener, None).with_access(cluster.access.clone());
    let (_stopper, stop) = stopper();
    tokio::spawn(admin.serve(listener, 8, stop));
    let port = Port { address, _stopper };

    let ready = http_get(&port, "/readyz", "127.0.0.1").await;
    assert!(
        ready.contains(" 503 ") && !ready.contains("10.0.0.7"),
        "{ready}"
    );
    let status = http_get(&port, "/status", "127.0.0.1").await;
    assert!(status.contains(" 401 "), "{status}");
    assert!(status.contains(CHALLENGE), "{status}");
    cluster.apply(AccessUpdate::Switched(false));
    for (host, is_revealed) in [
        ("127.0.0.1", true),
        ("db1.example.com:7422", true),
        ("evil.example", false),
    ] {
        let ready = http_get(&port, "/readyz", host).await;
        assert_eq!(ready.contains("10.0.0.7"), is_revealed, "{host}: {ready}");
        for path in ["/status", "/metrics"] {
            let response = http_get(&port, path, host).await;
            assert_eq!(
                response.contains(" 200 "),
                is_revealed,
                "{host}{path}: {response}"
            );
        }
    }
}
