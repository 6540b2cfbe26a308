//! Tests certificates, and the errors at both ends of a connection when one is not accepted.

use futures::StreamExt;
use std::fs::{self, Permissions};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use time::{Duration as CoreDuration, OffsetDateTime};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::transport::Server;
use tonic::transport::server::Connected;
use tonic::{Request, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use understudy_proto::no_answer::why_no_answer;
use understudy_runtime::config::TlsSettings;
use understudy_runtime::listening::{Connection, Listener, connections};
use understudy_runtime::tls::{
    Acceptor, Authority, Caller, Certificate, CertificateRequest, Files, Role, Tls, load,
    read_certificates, read_revoked,
};
use understudy_runtime::transport::{Transport, connector};

const TIMEOUT: Duration = Duration::from_secs(30);

/// A directory with a CA, and helpers that issue certificates there.
struct Cluster {
    dir: TempDir,
}

impl Cluster {
    fn new() -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        Authority::create(dir.path(), 10).unwrap();
        Cluster { dir }
    }

    fn request(name: &str, role: Role) -> CertificateRequest {
        let hosts = match role {
            Role::Client | Role::Admin => Vec::new(),
            _ => vec!["db1.example".to_string()],
        };
        CertificateRequest {
            name: name.to_string(),
            roles: vec![role],
            hosts,
            days: 5,
            renew: false,
        }
    }

    fn issue_at(&self, now: OffsetDateTime, request: CertificateRequest) -> Files {
        let file = self.dir.path().join(format!("{}.crt", request.name));
        let authority = Authority::open(self.dir.path()).unwrap();
        authority.issue_at(now, request).unwrap();
        Files::beside(file)
    }

    fn issue(&self, name: &str, role: Role) -> Files {
        self.issue_at(OffsetDateTime::now_utc(), Cluster::request(name, role))
    }

    fn renew_db1(&self, now: OffsetDateTime) {
        let mut request = Cluster::request("db1", Role::Node);
        request.renew = true;
        self.issue_at(now, request);
    }

    fn tls(&self, name: &str, role: Role) -> Tls {
        Tls::load(self.issue(name, role)).unwrap()
    }

    fn revoke(&self, name: &str) -> Result<usize, String> {
        Authority::open(self.dir.path())?.revoke(name)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
}

/// A gRPC health server behind Understudy's listener.
struct TestServer {
    address: SocketAddr,
    serving: JoinHandle<()>,
}

impl TestServer {
    async fn start(tls: Option<&Tls>) -> TestServer {
        TestServer::start_at("127.0.0.1", tls).await
    }

    async fn start_at(host: &str, tls: Option<&Tls>) -> TestServer {
        let port = TcpListener::bind((host, 0)).await.unwrap();
        let address = port.local_addr().unwrap();
        let listener = Listener::new(port, tls.cloned().map(Acceptor::new));
        let (_reporter, health) = tonic_health::server::health_reporter();
        let serving = tokio::spawn(async move {
            let served = Server::builder()
                .add_service(health)
                .serve_with_incoming(connections(listener, 16));
            served.await.unwrap();
        });
        TestServer { address, serving }
    }

    /// Starts a server that waits for the client's first frame, as load balancers that terminate TLS do.
    async fn start_second(tls: &Tls) -> TestServer {
        let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = port.local_addr().unwrap();
        let listener = Listener::new(port, Some(Acceptor::new(tls.clone())));
        let incoming = connections(listener, 16);
        let incoming = incoming.map(|connection| connection.map(SpeaksSecond::new));
        let (_reporter, health) = tonic_health::server::health_reporter();
        let serving = tokio::spawn(async move {
            let served = Server::builder()
                .add_service(health)
                .serve_with_incoming(incoming);
            served.await.unwrap();
        });
        TestServer { address, serving }
    }

    fn client(&self, tls: Option<&Tls>) -> HealthClient<Channel> {
        let channel = connector(tls).channel(&self.address.to_string(), |endpoint| endpoint);
        HealthClient::new(channel.unwrap())
    }

    /// Calls the server on a new connection.
    async fn check(&self, tls: Option<&Tls>) -> Result<(), String> {
        check(&mut self.client(tls)).await
    }
}

/// A connection that sends nothing until the client has sent the HTTP/2 preface and one frame.
struct SpeaksSecond {
    connection: Connection,
    received: Vec<u8>,
    consumed: usize,
}

impl SpeaksSecond {
    const AWAITED: usize = 24 + 9;

    fn new(connection: Connection) -> SpeaksSecond {
        SpeaksSecond {
            connection,
            received: Vec::new(),
            consumed: 0,
        }
    }

    fn poll_preface(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.received.len() < SpeaksSecond::AWAITED {
            let mut buffer = [0; SpeaksSecond::AWAITED];
            let mut buffer = ReadBuf::new(&mut buffer[self.received.len()..]);
            ready!(Pin::new(&mut self.connection).poll_read(context, &mut buffer))?;
            assert!(!buffer.filled().is_empty(), "the client went away");
            self.received.extend_from_slice(buffer.filled());
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for SpeaksSecond {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_preface(context))?;
        let rest = self.received.len() - self.consumed;
        if rest > 0 {
            let (from, next) = (self.consumed, rest.min(buffer.remaining()));
            buffer.put_slice(&self.received[from..from + next]);
            self.consumed += next;
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.connection).poll_read(context, buffer)
    }
}

impl AsyncWrite for SpeaksSecond {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_preface(context))?;
        Pin::new(&mut self.connection).poll_write(context, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_preface(context))?;
        Pin::new(&mut self.connection).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(context)
    }
}

impl Connected for SpeaksSecond {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.connection.connect_info()
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

async fn check(client: &mut HealthClient<Channel>) -> Result<(), String> {
    let response = client.check(HealthCheckRequest::default()).await;
    let explain = |status: Status| why_no_answer("there", &status);
    response.map(|_| ()).map_err(explain)
}

/// Returns the TLS settings of db1 and alice, db1's server, and alice's connected client.
async fn connected(cluster: &Cluster) -> (Tls, Tls, TestServer, HealthClient<Channel>) {
    let server = cluster.tls("db1", Role::Node);
    let alice = cluster.tls("alice", Role::Client);
    let served = TestServer::start(Some(&server)).await;
    let mut client = served.client(Some(&alice));
    assert_eq!(check(&mut client).await, Ok(()));
    (server, alice, served, client)
}

#[track_caller]
fn assert_error(result: Result<impl Sized, String>, words: &str) {
    let why = result.err().expect("it is refused");
    assert!(why.contains(words) && why.lines().count() == 1, "{why}");
}

#[test]
fn certificate_names_its_holder_and_renewal_keeps_its_hosts() {
    let cluster = Cluster::new();
    let files = cluster.issue("db1", Role::Node);
    let first = read_certificates(&files.certificate).unwrap().remove(0);
    assert_eq!(
        (first.name.as_str(), first.roles.as_slice()),
        ("db1", &[Role::Node][..])
    );
    assert_eq!(first.whose(), "node db1");
    assert!(first.for_servers && !first.is_ca);
    for host in ["db1.example", "localhost", "127.0.0.1", "::1"] {
        assert!(first.hosts.iter().any(|known| known == host), "{host}");
    }
    let again = CertificateRequest {
        hosts: Vec::new(),
        ..Cluster::request("db1", Role::Node)
    };
    let authority = Authority::open(cluster.dir.path()).unwrap();
    assert_error(authority.issue(again.clone()), "--renew");
    assert_error(Authority::open(cluster.dir.path()), "another command");
    let renew = true;
    let second = authority
        .issue(CertificateRequest { renew, ..again })
        .unwrap();
    assert_eq!(second.hosts, first.hosts);
    assert_ne!(second.serial, first.serial);
    let client = CertificateRequest {
        renew,
        ..Cluster::request("db1", Role::Client)
    };
    assert_error(authority.issue(client), "choose another name");
    assert_error(authority.revoke("db2"), "no certificate was made for 'db2'");
    assert_eq!(authority.revoke("db1"), Ok(2), "the old one too");
    assert_eq!(authority.revoke("db1"), Ok(0));
    let path = cluster.dir.path();
    let revoked = read_revoked(&path.join("ca.crl"), &path.join("ca.crt")).unwrap();
    assert!(revoked.contains(&first.serial) && revoked.contains(&second.serial));
}

#[test]
fn wildcard_certificate_covers_exactly_one_label() {
    let cluster = Cluster::new();
    let request = CertificateRequest {
        hosts: vec!["*.db.example".to_string()],
        ..Cluster::request("pods", Role::Node)
    };
    let authority = Authority::open(cluster.dir.path()).unwrap();
    authority.issue(request).unwrap();
    let tls = Tls::load(Files::beside(cluster.file("pods.crt"))).unwrap();
    let own = tls.own().unwrap();
    assert!(own.is_for("node-7.db.example"));
    assert!(!own.is_for("db.example") && !own.is_for("a.b.db.example"));
}

#[test]
fn invalid_certificate_requests_are_refused() {
    let cluster = Cluster::new();
    assert_error(Authority::create(cluster.dir.path(), 1), "is there already");
    assert_error(Authority::open(Path::new("/nowhere")), "create-ca");
    let authority = Authority::open(cluster.dir.path()).unwrap();
    for name in ["", "ca", "../db1", ".db1", "a b", &"x".repeat(65)] {
        let refused = authority.issue(Cluster::request(name, Role::Client));
        assert_error(refused, "cannot be the name");
    }
    for host in [
        "10.0.0.1:7420",
        "http://db1",
        "a b",
        "",
        "*",
        "*.db",
        "*.db.",
        "n*.db.example",
        "a.*.example",
        "*.*.db.example",
        "*.10.0.0.1",
    ] {
        let hosts = vec![host.to_string()];
        let request = CertificateRequest {
            hosts,
            ..Cluster::request("db1", Role::Node)
        };
        assert_error(authority.issue(request), "is not a valid host");
    }
    let request = CertificateRequest {
        hosts: Vec::new(),
        ..Cluster::request("db1", Role::Node)
    };
    assert_error(authority.issue(request), "name the hosts");
}

#[test]
fn no_certificate_outlives_its_ca_and_a_foreign_ca_key_is_refused() {
    let cluster = Cluster::new();
    let authority = Authority::open(cluster.dir.path()).unwrap();
    let long = CertificateRequest {
        days: 3_000,
        ..Cluster::request("db1", Role::Node)
    };
    let ca = read_certificates(&cluster.file("ca.crt"))
        .unwrap()
        .remove(0);
    assert_eq!(authority.issue(long).unwrap().until, ca.until);
    let later = OffsetDateTime::now_utc() + CoreDuration::days(11);
    let late = authority.issue_at(later, Cluster::request("db2", Role::Node));
    assert_error(late, "ended at");
    drop(authority);
    fs::copy(Cluster::new().file("ca.key"), cluster.file("ca.key")).unwrap();
    assert_error(Authority::open(cluster.dir.path()), "are not of one CA");
}

#[test]
fn mismatched_files_get_a_one_line_error() {
    let cluster = Cluster::new();
    let files = cluster.issue("db1", Role::Node);
    let other = cluster.issue("db2", Role::Node);
    let foreign = Cluster::new();
    foreign.issue("db3", Role::Node);
    foreign.revoke("db3").unwrap();
    let of_foreign = |name: &str| foreign.dir.path().join(name);
    let with = |change: &dyn Fn(&mut Files)| {
        let mut files = files.clone();
        change(&mut files);
        Tls::load(files)
    };
    assert!(with(&|_| ()).is_ok());
    assert_error(with(&|f| f.key = other.key.clone()), "is not the key of");
    assert_error(with(&|f| f.key = "/nowhere".into()), "is not there");
    assert_error(
        Tls::load(Files::beside(cluster.file("ca.crt"))),
        "of the CA itself",
    );
    assert_error(
        with(&|f| f.key = f.certificate.clone()),
        "every user of this machine can read",
    );
    assert_error(
        with(&|f| f.certificate = f.key.clone()),
        "holds no certificate",
    );
    assert_error(
        with(&|f| f.ca = of_foreign("ca.crt")),
        "is of another CA than",
    );
    assert_error(
        with(&|f| f.revoked = of_foreign("ca.crl")),
        "is of another CA than",
    );
    let key = |mode| fs::set_permissions(&files.key, Permissions::from_mode(mode)).unwrap();
    key(0o604);
    assert_error(with(&|_| ()), "chmod 600");
    key(0o640);
    assert!(with(&|_| ()).is_ok(), "a group may read it");

    let (now, week) = (OffsetDateTime::now_utc(), CoreDuration::days(7));
    let ended = cluster.issue_at(now - week, Cluster::request("old", Role::Node));
    assert_error(Tls::load(ended), "expired at");
    let later = cluster.issue_at(now + week, Cluster::request("new", Role::Node));
    assert_error(Tls::load(later), "set the clock");
    cluster.revoke("db2").unwrap();
    assert_error(Tls::load(other), "was revoked");
    let client = cluster.issue("alice", Role::Client);
    let settings = TlsSettings {
        cert: client.certificate,
        ..TlsSettings::default()
    };
    assert!(load(&settings).unwrap().is_some());
    assert_error(Transport::load(&settings), "is a client's certificate");
}

#[test]
fn server_detects_hosts_that_its_certificate_lacks() {
    let cluster = Cluster::new();
    let settings = TlsSettings {
        cert: cluster.issue("db1", Role::Node).certificate,
        ..TlsSettings::default()
    };
    let at = |hosts: &[&str]| {
        let transport = Transport::load(&settings).unwrap();
        let hosts = hosts.iter().map(ToString::to_string).collect();
        transport.with_hosts(hosts).missing_hosts()
    };
    assert_eq!(at(&["db1.example", "127.0.0.1"]), None);
    let why = at(&["10.0.0.1", "db1.example"]).unwrap();
    assert!(
        why.contains("others reach this process at 10.0.0.1: "),
        "{why}"
    );
    let command = "`understudy cert create-server db1 10.0.0.1 db1.example --renew`";
    assert!(why.contains(command), "{why}");
}

#[tokio::test]
async fn only_certificates_of_the_cluster_are_admitted() {
    let cluster = Cluster::new();
    let (server, alice, served, _client) = connected(&cluster).await;
    assert_error(served.check(None).await, "there speaks TLS");
    let elsewhere = TestServer::start_at("127.0.0.2", Some(&server)).await;
    assert_error(elsewhere.check(Some(&alice)).await, "not for 127.0.0.2");
    let foreign = Cluster::new().tls("alice", Role::Client);
    assert_error(served.check(Some(&foreign)).await, "another CA");
    let plain = TestServer::start(None).await;
    assert_error(plain.check(Some(&alice)).await, "speaks no TLS");
}

#[tokio::test]
async fn a_server_may_wait_for_the_first_frame_of_a_client() {
    let cluster = Cluster::new();
    let server = cluster.tls("db1", Role::Node);
    let served = TestServer::start_second(&server).await;
    let mut alice = served.client(Some(&cluster.tls("alice", Role::Client)));
    for _ in 0..2 {
        assert_eq!(check(&mut alice).await, Ok(()));
    }
}

#[tokio::test]
async fn connection_survives_a_renewal_and_ends_with_a_revocation() {
    let cluster = Cluster::new();
    let (server, alice, _served, mut client) = connected(&cluster).await;
    assert_eq!(server.look_again(), Ok(false));
    let before = server.own().unwrap();
    cluster.renew_db1(OffsetDateTime::now_utc());
    assert_eq!(server.look_again(), Ok(true));
    assert_ne!(server.own().unwrap().serial, before.serial);
    assert_eq!(
        alice.ending_within(Duration::from_secs(30 * 86_400)).len(),
        2,
        "its own, and db1's"
    );

    // During a half-finished renewal, the previously loaded files stay in use.
    let key = cluster.dir.path().join("db1.key");
    let right = fs::read(&key).unwrap();
    fs::write(&key, "nothing").unwrap();
    assert_error(server.look_again(), "has no private key");
    assert_eq!(check(&mut client).await, Ok(()));
    fs::write(&key, right).unwrap();
    assert_eq!(server.look_again(), Ok(false));

    cluster.revoke("alice").unwrap();
    assert_eq!(server.look_again(), Ok(false));
    // The first call may only notice that the open connection has ended.
    let _ = check(&mut client).await;
    assert_error(check(&mut client).await, "our certificate was revoked");
}

/// Members stay connected for as long as they run, and the leader reports the expiring certificates that it sees.
#[tokio::test]
async fn renewed_certificate_is_no_longer_reported_as_expiring() {
    let cluster = Cluster::new();
    let leader = cluster.tls("m1", Role::Manager);
    let old = CertificateRequest {
        days: 1,
        ..Cluster::request("db1", Role::Node)
    };
    let now = OffsetDateTime::now_utc();
    let node = Tls::load(cluster.issue_at(now, old)).unwrap();
    let served = TestServer::start(Some(&leader)).await;
    let mut client = served.client(Some(&node));
    assert_eq!(check(&mut client).await, Ok(()));
    let ending = || leader.ending_within(Duration::from_secs(2 * 86_400));
    assert_eq!(ending().len(), 1, "that of db1");

    cluster.renew_db1(now);
    assert_eq!(node.look_again(), Ok(true));
    let began = Instant::now();
    while !ending().is_empty() {
        assert!(began.elapsed() < TIMEOUT, "{:?}", ending());
        // Call repeatedly, as heartbeats do. The first call may only notice that its connection has ended.
        let _ = check(&mut client).await;
    }
    assert_eq!(check(&mut client).await, Ok(()));
}

#[tokio::test]
async fn revocation_holds_while_other_files_are_invalid() {
    let cluster = Cluster::new();
    let (server, _alice, _served, mut client) = connected(&cluster).await;
    fs::write(cluster.file("db1.key"), "half of a key").unwrap();
    cluster.revoke("alice").unwrap();
    assert_error(server.look_again(), "has no private key");
    let _ = check(&mut client).await;
    assert_error(check(&mut client).await, "our certificate was revoked");

    // The revocation list is first empty, as if being written, and then missing.
    fs::write(cluster.file("ca.crl"), "").unwrap();
    assert_error(server.look_again(), "holds no list");
    fs::remove_file(cluster.file("ca.crl")).unwrap();
    assert_error(server.look_again(), "copy it back");
    assert_error(check(&mut client).await, "our certificate was revoked");
}

#[tokio::test]
async fn replacing_a_ca_ends_its_connections() {
    let (old, new) = (Cluster::new(), Cluster::new());
    let (server, alice) = (old.tls("db1", Role::Node), old.tls("alice", Role::Client));
    old.issue("bob", Role::Client);
    old.revoke("bob").unwrap();
    let served = TestServer::start(Some(&server)).await;
    let mut first = served.client(Some(&alice));
    assert_eq!(check(&mut first).await, Ok(()));

    // Both CAs are accepted, although the new one has no revocation list.
    new.issue("db1", Role::Node);
    let carol = new.issue("carol", Role::Client);
    let new_ca = fs::read_to_string(new.file("ca.crt")).unwrap();
    let both = fs::read_to_string(old.file("ca.crt")).unwrap() + &new_ca;
    fs::write(new.file("ca.crt"), &both).unwrap();
    fs::write(old.file("ca.crt"), &both).unwrap();
    old.issue("dora", Role::Client);
    assert_eq!(server.look_again(), Ok(false));
    let carol = Tls::load(carol).unwrap();
    let mut second = served.client(Some(&carol));
    assert_eq!(check(&mut second).await, Ok(()));
    for file in ["db1.crt", "db1.key"] {
        fs::copy(new.file(file), old.file(file)).unwrap();
    }
    assert_eq!(server.look_again(), Ok(true));
    assert_eq!(check(&mut first).await, Ok(()));

    fs::write(old.file("ca.crt"), &new_ca).unwrap();
    assert_error(server.look_again(), "ca.crl is of another CA");
    assert_eq!(check(&mut first).await, Ok(()));
    fs::remove_file(old.file("ca.crl")).unwrap();
    assert_eq!(server.look_again(), Ok(false));
    let _ = check(&mut first).await;
    assert_error(check(&mut first).await, "another CA");
    assert_eq!(check(&mut second).await, Ok(()));
}

#[tokio::test]
async fn during_migration_both_ends_speak_tls_and_plain_text() {
    let cluster = Cluster::new();
    let soon = Some((OffsetDateTime::now_utc() + CoreDuration::hours(1)).into());
    let moving = |name| Tls::load_moving(cluster.issue(name, Role::Node), soon).unwrap();
    let (server, other) = (moving("db1"), moving("db2"));
    let served = TestServer::start(Some(&server)).await;
    assert_eq!(served.check(None).await, Ok(()));
    assert_eq!(served.check(Some(&other)).await, Ok(()));
    let plain = TestServer::start(None).await;
    assert_eq!(plain.check(Some(&other)).await, Ok(()));
    let over = Some((OffsetDateTime::now_utc() - CoreDuration::hours(1)).into());
    let over = Tls::load_moving(cluster.issue("db3", Role::Node), over).unwrap();
    assert_error(plain.check(Some(&over)).await, "speaks no TLS");
}

#[tokio::test]
async fn service_gets_the_identity_of_its_caller() {
    let cluster = Cluster::new();
    let db1 = cluster.tls("db1", Role::Node);
    let alice = cluster.tls("alice", Role::Admin);
    let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let served = TestServer {
        address: port.local_addr().unwrap(),
        serving: tokio::spawn(async {}),
    };
    let names_caller = |request: Request<()>| -> Result<Request<()>, Status> {
        let caller = request.extensions().get::<Caller>();
        let shown = caller.and_then(Caller::certificate).map(Certificate::whose);
        Err(Status::not_found(shown.unwrap_or_default()))
    };
    let (_reporter, health) = tonic_health::server::health_reporter();
    let health = InterceptedService::new(health, names_caller);
    let listener = Listener::new(port, Some(Acceptor::new(db1)));
    let serving = Server::builder()
        .add_service(health)
        .serve_with_incoming(connections(listener, 16));
    let mut client = served.client(Some(&alice));
    let response = client.check(HealthCheckRequest::default());
    tokio::select! {
        ended = serving => panic!("it ended: {ended:?}"),
        answer = response => assert_eq!(answer.unwrap_err().message(), "admin alice"),
    }
}
