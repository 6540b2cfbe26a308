//! The `Heartbeat` service of a manager. Nodes use it to register, send heartbeats and requests, and follow the
//! *tables*, the cluster metadata that the managers replicate.
//!
//! The payloads are those of [`understudy_wire::manager_calls`] and of the protocol crate. A call from another
//! cluster is refused. Only a node's first registration and an agent's calls may lack the cluster id.

use super::cluster::primary_move::PrimaryMove;
use super::tables::{TablesAccess, unexpected};
use crate::raft::{ClusterControl, Group, LeaderRequest, TablesView};
use bytes::Bytes;
use futures::Stream;
use serde::{Serialize, de::DeserializeOwned};
use std::pin::Pin;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::heartbeat_server::Heartbeat;
use understudy_proto::v1::{
    ControlRequest, ControlResponse, ManagersVersion, TransferShardRequest,
};
use understudy_proto::{ClusterId, RequestId, Revision};
use understudy_protocol::control::message::{self, HeartbeatRequest};
use understudy_protocol::features::Feature;
use understudy_protocol::tables::{
    Command, CommandResponse, Envelope, LaunchId, Registration, TableChange, Tables,
};
use understudy_runtime::listening::Reply;
use understudy_runtime::tls::{Caller, Certificate, Role};
use understudy_wire::manager_calls::{
    ExitReportState, FollowItem, FollowRequest, NodeRequest, NodeResponse, RegisterRequest,
    RegisterResponse, from_seen_tables, to_seen_tables,
};

/// The timeout for a node's command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum size of a part of a table snapshot in one message.
const CHUNK_BYTES: usize = 1024 * 1024;
/// The number of changes after which a message ends, at the next revision boundary.
const CHANGES_PER_MESSAGE: usize = 1_024;
/// The interval at which a stream checks for a new list of managers. That list is not part of the tables.
const MANAGERS_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The service on a manager's internal port.
#[derive(Clone, Debug)]
pub struct HeartbeatServer {
    group: Group,
    control: ClusterControl,
}

impl HeartbeatServer {
    pub fn new(group: Group, control: ClusterControl) -> HeartbeatServer {
        HeartbeatServer { group, control }
    }

    /// Checks that the call is from this cluster, and that the caller has not seen later tables than the managers have.
    async fn admit(&self, request: &ControlRequest, caller_name: &str) -> Result<(), Failure> {
        self.check_cluster_id(request)?;
        match request.tables.map(to_seen_tables) {
            Some(seen) => self.group.check_tables(seen, caller_name).await,
            None => Ok(()),
        }
    }

    fn check_cluster_id(&self, request: &ControlRequest) -> Result<(), Failure> {
        let ours = self.group.stale()?.with(|tables| tables.cluster());
        match (ours, ClusterId::from_slice(&request.cluster_id)) {
            (Some(ours), Some(theirs)) if ours == theirs => Ok(()),
            (None, _) => Err(Failure::no(
                Reason::Starting,
                "the cluster is not founded yet",
            )),
            (_, None) => Err(Failure::field("cluster_id", "cluster_id has 16 bytes")),
            (Some(ours), Some(theirs)) => {
                // Without configured ids, the node may know the manager at this address under any id.
                let is_any_id = request.manager != 0 && self.group.has_discovered_id();
                if is_any_id || request.manager == self.group.id() {
                    self.group.on_other_cluster(theirs);
                }
                let why =
                    format!("the call is from another cluster ({theirs}); this is cluster {ours}");
                Err(Failure::no(Reason::NotAllowed, why))
            }
        }
    }

    /// Encodes the response, and adds the list of managers if the caller's list is older.
    fn encode<T: Serialize>(
        &self,
        known_version: Option<ManagersVersion>,
        response: &T,
    ) -> Reply<ControlResponse> {
        Ok(Response::new(ControlResponse {
            payload: message::encode(response).into(),
            managers: known_version.and_then(|known| self.group.list_newer_than(known)),
            asks_for_roles: false,
            ..ControlResponse::default()
        }))
    }

    /// Checks that the caller may register a node under this name. A new node needs a certificate with its name. A node
    /// whose store the tables know may return with any certificate: it was admitted before, and refusing it would leave
    /// it missing after a power cut. `Ok(Some)` holds a warning to log.
    async fn check_name(
        &self,
        registration: &Registration,
        caller: Option<&Caller>,
    ) -> Result<Option<String>, Failure> {
        let certificate = caller.and_then(Caller::certificate);
        let name = &registration.name;
        let Some(other) = certificate.filter(|certificate| !matches_name(certificate, name)) else {
            return Ok(None);
        };
        let subject = other.whose();
        // A linearizable read, because this manager may have just started and be behind the others.
        let tables = self.group.read(COMMAND_TIMEOUT).await?;
        let is_allowed = tables.with(|tables| {
            let is_known = tables.nodes().any(|node| node.store == registration.store);
            is_known || !tables.access().is_on()
        });
        if is_allowed {
            return Ok(Some(format!(
                "node {name} shows the certificate of {subject}: while grants are on, a new node needs a certificate with its own name"
            )));
        }
        let why = format!(
            "the new node is called {name}, and its certificate is that of {subject}: give the node that name (setting name), or make a certificate with \
             its name: `understudy cert create-server {} HOST`, with --renew if it replaces a node",
            understudy_proto::shell::quote(name)
        );
        Err(Failure::no(Reason::NotAllowed, why))
    }

    /// Checks that the caller is a node. An agent may only report process exits.
    fn check_is_node(&self, caller: Option<&Caller>) -> Result<(), Failure> {
        let certificate = caller.and_then(Caller::certificate);
        let Some(other) =
            certificate.filter(|certificate| !certificate.roles.contains(&Role::Node))
        else {
            return Ok(());
        };
        if self.group.stale()?.with(|tables| !tables.access().is_on()) {
            return Ok(());
        }
        let subject = other.whose();
        let why = format!(
            "this request needs a certificate with the role node, and the caller shows that of {subject}"
        );
        Err(Failure::no(Reason::PermissionDenied, why))
    }

    /// Fails until the tables' clock is set. Before that, every client id would seem to be from the future, and the
    /// refusal could name no valid time.
    fn check_clock(&self) -> Result<(), Failure> {
        if self.group.stale()?.with(|tables| tables.clock_ms()) > 0 {
            return Ok(());
        }
        let why = "the cluster's clock is not set yet; if this persists, the leading manager's log says why";
        Err(Failure::no(Reason::Starting, why))
    }

    /// Proposes a node's command. A client id contains a timestamp, and the node may have generated `id` long ago. So
    /// the timestamp is replaced with one that the tables accept.
    async fn run(&self, id: RequestId, command: Command) -> Result<CommandResponse, Failure> {
        let view = self.group.stale()?;
        let id = RequestId {
            client: view.with(|tables| tables.id_of_server(id.client)),
            ..id
        };
        let response = self
            .group
            .propose(Envelope { id, command }, COMMAND_TIMEOUT)
            .await?;
        response.map_err(Failure::from)
    }

    async fn handle(&self, req: NodeRequest) -> Result<NodeResponse, Failure> {
        match req {
            NodeRequest::RegisterSession { id, client, owner } => {
                self.check_clock()?;
                let view = self.group.stale()?;
                let owner = owner.filter(|_| view.with(|tables| tables.may_use(Feature::Access)));
                let command = match owner {
                    Some(owner) => Command::OpenSession { client, owner },
                    None => Command::RegisterSession { client },
                };
                match self.run(id, command).await? {
                    CommandResponse::Session(session) => Ok(NodeResponse::Session(session)),
                    other => Err(unexpected(&other)),
                }
            }
            NodeRequest::Safety(query) => {
                let obstacles = self.group.safety_obstacles(query, COMMAND_TIMEOUT).await?;
                Ok(NodeResponse::Safety(obstacles))
            }
            NodeRequest::MoveEtcdPrimary(target) => {
                let transfer = TransferShardRequest {
                    namespace: understudy_protocol::tables::ETCD_NAMESPACE.to_string(),
                    shard: 0,
                    target_node: target.0,
                };
                let access = TablesAccess::new(self.group.clone());
                let deadline = tokio::time::Instant::now() + COMMAND_TIMEOUT;
                PrimaryMove(&access).run(transfer, deadline).await?;
                Ok(NodeResponse::Moved)
            }
            NodeRequest::Exit(report) => {
                let launch = report.launch.clone();
                self.group
                    .ask_leader(LeaderRequest::Exit(report), COMMAND_TIMEOUT)
                    .await?;
                Ok(NodeResponse::Exit(self.exit_state(&launch)?))
            }
        }
    }

    /// Returns whether the local tables record that the process of this launch (one start of a node by its agent) has
    /// ended. They may be behind the leader's tables, in which case the caller retries.
    fn exit_state(&self, launch: &LaunchId) -> Result<ExitReportState, Failure> {
        let view = self.group.stale()?;
        Ok(view.with(|tables| match tables.node_by_launch(launch) {
            Some(node) if node.ended >= node.incarnation => ExitReportState::Ended,
            Some(_) => ExitReportState::NotYet,
            None => ExitReportState::Unknown,
        }))
    }
}

#[tonic::async_trait]
impl Heartbeat for HeartbeatServer {
    async fn register(&self, request: Request<ControlRequest>) -> Reply<ControlResponse> {
        let caller = request.extensions().get::<Caller>().cloned();
        let request = request.into_inner();
        if !request.cluster_id.is_empty() {
            self.check_cluster_id(&request)?;
        }
        let req: RegisterRequest = decode(&request)?;
        if !request.cluster_id.is_empty() {
            let caller_name = format!("node {}", req.registration.name);
            self.admit(&request, &caller_name).await?;
        }
        let warning = self.check_name(&req.registration, caller.as_ref());
        let warning = warning.await?;
        let command = Command::RegisterNode(req.registration);
        let process = match self.run(req.id, command).await? {
            CommandResponse::Registered { process } => process,
            other => return Err(unexpected(&other).into()),
        };
        if let Some(warning) = warning {
            tracing::warn!("{warning}");
        }
        let cluster = self
            .group
            .read(COMMAND_TIMEOUT)
            .await?
            .with(|tables| tables.cluster());
        let cluster = cluster
            .ok_or_else(|| Failure::no(Reason::Starting, "the cluster is not founded yet"))?;
        let managers = self.group.managers().into_iter();
        let managers = managers.map(|m| (m.id, m.node.internal_address));
        let registered = RegisterResponse {
            cluster,
            process,
            managers: managers.collect(),
        };
        self.encode(request.managers, &registered)
    }

    async fn beat(&self, request: Request<ControlRequest>) -> Reply<ControlResponse> {
        let request = request.into_inner();
        self.check_cluster_id(&request)?;
        let beat: HeartbeatRequest = decode(&request)?;
        let caller_name = format!("node {}", beat.process.node);
        self.admit(&request, &caller_name).await?;
        if request.tables.is_none() {
            // A node of an earlier version reports only the revision that it has seen.
            self.group
                .check_revision(beat.follows, &caller_name)
                .await?;
        }
        let answer = self.control.heartbeat(beat).await?;
        let mut response = self.encode(request.managers, &answer)?;
        let leads_with = self.group.leader_tables();
        response.get_mut().tables = leads_with.and_then(from_seen_tables);
        Ok(response)
    }

    async fn request(&self, request: Request<ControlRequest>) -> Reply<ControlResponse> {
        let caller = request.extensions().get::<Caller>().cloned();
        let request = request.into_inner();
        let req = decode(&request)?;
        // An agent belongs to a machine, not to a cluster. The launch id that it reports is random, so it cannot match
        // another process.
        let is_from_agent = matches!(req, NodeRequest::Exit(_)) && request.cluster_id.is_empty();
        if !is_from_agent {
            self.admit(&request, "a node").await?;
        }
        if !matches!(req, NodeRequest::Exit(_)) {
            self.check_is_node(caller.as_ref())?;
        }
        let response = self.handle(req).await?;
        self.encode(request.managers, &response)
    }

    async fn managers(&self, request: Request<ControlRequest>) -> Reply<ControlResponse> {
        let request = request.into_inner();
        // An agent belongs to a machine, and sends no cluster id.
        if !request.cluster_id.is_empty() {
            self.check_cluster_id(&request)?;
        }
        let view = self.group.stale();
        let has_grants = |tables: &Tables| tables.access().is_on();
        let asks_for_roles = view.map_or(true, |view| view.with(has_grants));
        Ok(Response::new(ControlResponse {
            managers: self
                .group
                .list_newer_than(request.managers.unwrap_or_default()),
            asks_for_roles,
            ..ControlResponse::default()
        }))
    }

    type FollowStream = Pin<Box<dyn Stream<Item = Result<ControlResponse, Status>> + Send>>;

    async fn follow(&self, request: Request<ControlRequest>) -> Reply<Self::FollowStream> {
        let request = request.into_inner();
        self.admit(&request, "a node").await?;
        let req: FollowRequest = decode(&request)?;
        let view = self.group.stale()?;
        let (items, stream) = mpsc::channel(8);
        let managers = ManagerListSender {
            group: self.group.clone(),
            known: request.managers,
        };
        tokio::spawn(follow(view, managers, req.after, items));
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }
}

/// Returns whether `name` is the certificate's name or one of its hosts, with or without the domain. A wildcard host
/// stands for every host that it covers.
fn matches_name(certificate: &Certificate, name: &str) -> bool {
    let is_short_for = |short: &str, long: &str| {
        let domain = long.strip_prefix(short);
        domain.is_some_and(|domain| domain.is_empty() || domain.starts_with('.'))
    };
    let hosts = certificate.hosts.iter().map(String::as_str);
    let label = name.split('.').next().unwrap_or_default();
    let mut domains = hosts.clone().filter_map(|host| host.strip_prefix("*."));
    if domains.any(|domain| is_short_for(name, &format!("{label}.{domain}"))) {
        return true;
    }
    let mut names = hosts.chain([certificate.name.as_str()]);
    names.any(|known| !known.is_empty() && (is_short_for(name, known) || is_short_for(known, name)))
}

type Items = mpsc::Sender<Result<ControlResponse, Status>>;

/// Sends the list of managers to a stream's caller whenever the list changes.
struct ManagerListSender {
    group: Group,
    /// The version of the list that the caller has. `None` if the caller does not want the list.
    known: Option<ManagersVersion>,
}

impl ManagerListSender {
    /// Sends the list of managers if there is a newer one, in a message without table changes. Returns `None` if the
    /// stream is closed.
    async fn send(&mut self, items: &Items, revision: Revision) -> Option<()> {
        let Some(managers) = self
            .known
            .and_then(|known| self.group.list_newer_than(known))
        else {
            return Some(());
        };
        self.known = managers.version;
        let changes = Vec::new();
        let no_changes = FollowItem::Changes { revision, changes };
        let response = ControlResponse {
            payload: message::encode(&no_changes).into(),
            managers: Some(managers),
            asks_for_roles: false,
            ..ControlResponse::default()
        };
        items.send(Ok(response)).await.ok()
    }
}

/// Sends a snapshot of the tables if needed and then every change, until the caller disconnects.
async fn follow(
    view: TablesView,
    mut managers: ManagerListSender,
    after: Option<Revision>,
    items: Items,
) {
    let mut revisions = view.revisions();
    let mut known = after;
    loop {
        revisions.borrow_and_update();
        let sent = match changes(&view, known) {
            Some((revision, changes)) => send_changes(&items, revision, changes)
                .await
                .map(|()| revision),
            None => send_tables(&items, &view).await,
        };
        let Some(revision) = sent else {
            return;
        };
        known = Some(revision);
        if managers.send(&items, revision).await.is_none() {
            return;
        }
        tokio::select! {
            changed = revisions.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(MANAGERS_POLL_INTERVAL) => {}
            () = items.closed() => return,
        }
    }
}

/// Returns the changes after the revision `known`, which are none while this manager is behind that revision. Returns
/// `None` if a snapshot is needed.
fn changes(view: &TablesView, known: Option<Revision>) -> Option<(Revision, Vec<TableChange>)> {
    let known = known?;
    view.with(|tables| {
        let changes = tables.changes_after(known).ok()?.cloned().collect();
        Some((tables.revision().max(known), changes))
    })
}

async fn send_changes(items: &Items, revision: Revision, changes: Vec<TableChange>) -> Option<()> {
    let mut rest = changes.as_slice();
    while !rest.is_empty() {
        let (part, later) = split(rest);
        let last = part.last().map_or(revision, |change| change.revision);
        let item = FollowItem::Changes {
            revision: last,
            changes: part.to_vec(),
        };
        send(items, &item).await?;
        rest = later;
    }
    Some(())
}

/// Splits off the changes for one message. The changes of one revision stay together, so that a broken stream never
/// delivers part of a revision.
fn split(changes: &[TableChange]) -> (&[TableChange], &[TableChange]) {
    let mut end = changes.len().min(CHANGES_PER_MESSAGE);
    while end < changes.len() && changes[end].revision == changes[end - 1].revision {
        end += 1;
    }
    changes.split_at(end)
}

async fn send_tables(items: &Items, view: &TablesView) -> Option<Revision> {
    // Clone first: encoding takes longer than copying, and Raft cannot apply entries while the tables are borrowed.
    let tables = view.with(Clone::clone);
    let revision = tables.revision();
    let mut rest = Bytes::from(tables.encode());
    loop {
        let part = rest.split_to(rest.len().min(CHUNK_BYTES));
        let last = rest.is_empty();
        send(items, &FollowItem::Snapshot { part, last }).await?;
        if last {
            return Some(revision);
        }
    }
}

async fn send(items: &Items, item: &FollowItem) -> Option<()> {
    let response = ControlResponse {
        payload: message::encode(item).into(),
        managers: None,
        asks_for_roles: false,
        ..ControlResponse::default()
    };
    items.send(Ok(response)).await.ok()
}

fn decode<T: DeserializeOwned>(request: &ControlRequest) -> Result<T, Status> {
    message::decode(&request.payload).map_err(|why| Failure::field("payload", why).into())
}
