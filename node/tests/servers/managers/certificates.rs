//! Tests how managers use certificates: which nodes may register, who may use a request id, and that only a founder
//! over TLS can make a cluster begin with grants.

use super::bindings::bind;
use super::group::{LIMIT, Manager, WAIT, channel, managers};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tonic::service::Routes;
use tonic::transport::Channel;
use tonic::{Code, Status};
use understudy_managers::manager::services::cluster::ClusterServer;
use understudy_managers::manager::services::heartbeat::HeartbeatServer;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::cluster_client::ClusterClient;
use understudy_proto::v1::cluster_server::ClusterServer as ClusterService;
use understudy_proto::v1::heartbeat_client::HeartbeatClient;
use understudy_proto::v1::heartbeat_server::HeartbeatServer as HeartbeatService;
use understudy_proto::v1::naming_client::NamingClient;
use understudy_proto::v1::{ControlRequest, CreateNamespaceRequest, UnbindRequest};
use understudy_proto::{ClientId, RequestId, Revision, Sequence, StoreId};
use understudy_protocol::control::message;
use understudy_protocol::features::{Feature, FeatureLevel};
use understudy_protocol::tables::access::{
    AccessChange, AccessTable, AccessUpdate, Administrator, GRANTS_FROM_FOUNDING,
};
use understudy_protocol::tables::refusal::{DIR_OF, REVISION};
use understudy_protocol::tables::{Command, Envelope, LaunchId, Registration, Tables};
use understudy_runtime::access::Access;
use understudy_runtime::clock;
use understudy_runtime::listening::{Listener, serve, server};
use understudy_runtime::stop::{Stopper, stopper};
use understudy_runtime::tls::{Acceptor, Authority, CertificateRequest, Files, Role, Tls};
use understudy_runtime::transport::connector;
use understudy_wire::manager_calls::RegisterRequest;
use understudy_wire::request_id;

/// The name of the certificate whose host is a wildcard.
const WILDCARD_HOLDER: &str = "pods";

static IDS: AtomicU64 = AtomicU64::new(1);

fn next_id() -> RequestId {
    let random = u128::from(IDS.fetch_add(1, Relaxed)) << 40;
    RequestId {
        client: ClientId::from_parts(clock::unix_ms(), random),
        sequence: Sequence(1),
    }
}

async fn run(manager: &Manager, command: Command) {
    let id = next_id();
    let view = manager.group.read(LIMIT).await.unwrap();
    let client = view.with(|tables| tables.id_of_server(id.client));
    let envelope = Envelope {
        id: RequestId { client, ..id },
        command,
    };
    let response = manager.group.propose(envelope, LIMIT).await.unwrap();
    response.unwrap();
}

async fn register(channel: &Channel, name: &str, store: u128) -> Result<(), Failure> {
    match register_after(channel, name, store, None).await {
        // Another process may be running under this name, and this one has its directory: retry with the row's
        // revision.
        Err(refused) if refused.metadata.contains_key(REVISION) => {
            let revision = refused.metadata[REVISION].parse().unwrap();
            register_after(channel, name, store, Some(Revision(revision))).await
        }
        registered => registered,
    }
}

async fn register_after(
    channel: &Channel,
    name: &str,
    store: u128,
    revision: Option<Revision>,
) -> Result<(), Failure> {
    let id = next_id();
    let request = RegisterRequest {
        id,
        registration: Registration {
            name: name.to_string(),
            store: StoreId(store),
            launch: LaunchId(id.to_string()),
            knows: FeatureLevel::KNOWN,
            revision,
            ..Registration::default()
        },
    };
    let request = ControlRequest {
        payload: message::encode(&request).into(),
        ..ControlRequest::default()
    };
    let mut client = HeartbeatClient::new(channel.clone());
    let registered = client.register(request).await;
    let refused = |status: Status| Failure::from_status(&status).expect("a refusal of ours");
    registered.map(drop).map_err(refused)
}

/// A CA, and a port that accepts its certificates.
struct Port {
    dir: TempDir,
    address: String,
    _stopper: Stopper,
}

impl Port {
    async fn serve(routes: Routes, access: Access) -> Port {
        let dir = tempfile::tempdir().unwrap();
        Authority::create(dir.path(), 1).unwrap();
        let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = port.local_addr().unwrap().to_string();
        let own = certify(dir.path(), "here", Role::Manager);
        let listener = Listener::new(port, Some(Acceptor::new(own))).with_access(access);
        let (_stopper, stop) = stopper();
        tokio::spawn(async move { serve(server(), routes, listener, 16, stop).await });
        Port {
            dir,
            address,
            _stopper,
        }
    }

    fn channel(&self, name: &str, role: Role) -> Channel {
        let tls = certify(self.dir.path(), name, role);
        let channel = connector(Some(&tls)).channel(&self.address, |endpoint| endpoint);
        channel.unwrap()
    }
}

fn certify(dir: &Path, name: &str, role: Role) -> Tls {
    let request = CertificateRequest {
        name: name.to_string(),
        roles: vec![role],
        hosts: match role {
            Role::Client | Role::Admin => Vec::new(),
            _ if name == WILDCARD_HOLDER => vec!["*.db.example".to_string()],
            _ => vec!["127.0.0.1".to_string()],
        },
        days: 1,
        renew: false,
    };
    let authority = Authority::open(dir).unwrap();
    authority.issue(request).unwrap();
    Tls::load(Files::beside(dir.join(format!("{name}.crt")))).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn caller_cannot_use_the_request_ids_of_another() {
    let managers = managers(1).await;
    let manager = &managers[&1];
    let mut table = AccessTable::default();
    table.apply(&AccessUpdate::Switched(true), Revision(1));
    let access = Access::default();
    access.update(&table);
    let routes = Routes::new(ClusterService::new(ClusterServer::new(
        manager.group.clone(),
    )));
    let port = Port::serve(routes, access).await;
    // Without nodes, no leader sets the cluster's clock.
    let clock = Command::RaiseClock {
        from_ms: 0,
        to_ms: clock::unix_ms(),
        step: true,
    };
    run(manager, clock).await;
    let id = next_id();
    let (client, owner) = (id.client, "alice".into());
    run(manager, Command::OpenSession { client, owner }).await;
    let create = async |name: &str| {
        let request = CreateNamespaceRequest {
            request_id: Some(request_id(id)),
            name: "shop".to_string(),
            ..CreateNamespaceRequest::default()
        };
        let mut cluster = ClusterClient::new(port.channel(name, Role::Admin));
        let created = cluster.create_namespace(request).await;
        created.map(drop).map_err(|status| status.code())
    };
    assert_eq!(create("bob").await, Err(Code::PermissionDenied));
    assert_ne!(create("alice").await, Err(Code::PermissionDenied));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_known_store_comes_back_under_any_certificate_and_a_new_node_needs_its_own() {
    let managers = managers(1).await;
    let manager = &managers[&1];
    let service = HeartbeatServer::new(manager.group.clone(), manager.control.clone());
    let routes = Routes::new(HeartbeatService::new(service));
    let port = Port::serve(routes, Access::default()).await;
    let db1 = port.channel("db1", Role::Node);

    // The node uses the machine's name, which is allowed while grants are off.
    WAIT.until("a node registers", || async {
        register(&db1, "host-7", 1).await.ok()
    })
    .await;
    let by = Administrator {
        name: "root".to_string(),
        certified: true,
    };
    let change = AccessChange::Switch { on: true };
    run(manager, Command::ChangeAccess { by, change }).await;
    assert_eq!(register(&db1, "host-7", 1).await, Ok(()), "after a restart");
    let remade = register(&db1, "host-8", 1).await.unwrap_err();
    assert_eq!(remade.metadata[DIR_OF], "host-7", "{remade}");
    let new = register(&db1, "host-9", 2).await.unwrap_err();
    assert_eq!(new.reason, Reason::NotAllowed);
    assert!(new.message.contains("create-server"), "{new}");
    assert_eq!(register(&db1, "db1", 2).await, Ok(()));

    let pods = port.channel(WILDCARD_HOLDER, Role::Node);
    assert_eq!(register(&pods, "node-7", 3).await, Ok(()));
    assert_eq!(register(&pods, "node-8.db.example", 4).await, Ok(()));
    for name in ["node-9.other.example", "a.b.db.example"] {
        let refused = register(&pods, name, 5).await.unwrap_err();
        assert_eq!(refused.reason, Reason::NotAllowed, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_in_plain_text_never_begins_with_grants() {
    let has_level = |tables: &Tables| tables.may_use(Feature::Access);
    let is_bound = |tables: &Tables| tables.binding(GRANTS_FROM_FOUNDING).is_some();
    for _ in 0..20 {
        let managers = managers(1).await;
        let manager = &managers[&1];
        // Bind the name as a manager of an earlier version would, which accepts it from any caller.
        let armed = Command::Bind {
            name: GRANTS_FROM_FOUNDING.to_string(),
            endpoints: vec!["on".to_string()],
            lease_ms: None,
            revision: None,
        };
        run(manager, armed).await;
        let view = manager.group.read(LIMIT).await.unwrap();
        if view.with(has_level) {
            // Too late: the feature level has already risen.
            continue;
        }
        WAIT.until("the level rises", || async {
            view.with(has_level).then_some(())
        })
        .await;
        assert!(!view.with(|tables| tables.access().is_on() || is_bound(tables)));

        let mut naming = NamingClient::new(channel(&manager.address()));
        let unbind = UnbindRequest {
            name: GRANTS_FROM_FOUNDING.to_string(),
            ..UnbindRequest::default()
        };
        let bound = naming.bind(bind(GRANTS_FROM_FOUNDING)).await.map(drop);
        let unbound = naming.unbind(unbind).await.map(drop);
        for refused in [bound, unbound] {
            let refused = Failure::from_status(&refused.unwrap_err()).unwrap();
            assert!(
                refused.message.contains("belong to the managers"),
                "{refused}"
            );
        }
        return;
    }
    panic!("the level rises before anything can be bound");
}
