//! The `Naming` service of a manager: routes, bindings, and gapless streams of their changes.
//!
//! A *route* lists the nodes that serve a namespace's shards. A *binding* maps a name to endpoints.

use super::tables::{TablesAccess, unknown_namespace};
use crate::raft::{Group, TablesView};
use futures::Stream;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::BINDINGS_PAGE_BYTES_MAX;
use understudy_proto::limits::KNOWN_NODES_MAX;
use understudy_proto::v1::naming_event::{Kind, MemberChange, ShardChange};
use understudy_proto::v1::naming_server::Naming;
use understudy_proto::v1::{
    BindRequest, BindResponse, ListBindingsRequest, ListBindingsResponse, LookupRequest,
    LookupResponse, NamingEvent, NamingWatchRequest, NamingWatchResponse, RouteRequest,
    RouteResponse, ShardRoute, UnbindRequest, UnbindResponse,
};
use understudy_proto::{NamespaceId, Revision, ShardId};
use understudy_protocol::tables::access::{GRANTS_FROM_FOUNDING, Right};
use understudy_protocol::tables::backups::BACKUP_BINDINGS;
use understudy_protocol::tables::recovery::RECOVERY;
use understudy_protocol::tables::{Changed, Command, Namespace, ShardRow, TableChange, Tables};
use understudy_runtime::access::{Principal, Resource, principal_of};
use understudy_runtime::listening::Reply;
use understudy_wire::deadline::call_timeout;
use understudy_wire::manager_calls::{DIR_BINDINGS, NAME_BINDINGS};
use understudy_wire::tables::{
    addresses, binding, earlier_layouts, node_ids, primary_id, state_name,
};

/// The timeout for reading a route through the leader. After it the local tables are used, because a route is only a
/// hint that nodes correct.
const ROUTE_READ_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of messages that a watch buffers for a slow caller before it blocks.
const WATCH_MESSAGES: usize = 16;

/// The service on a manager's public port.
#[derive(Clone, Debug)]
pub struct NamingServer {
    access: Arc<TablesAccess>,
}

impl NamingServer {
    pub fn new(group: Group) -> NamingServer {
        NamingServer {
            access: Arc::new(TablesAccess::new(group)),
        }
    }

    async fn route_view(&self, timeout: Duration) -> Result<TablesView, Failure> {
        match self
            .access
            .group
            .read(timeout.min(ROUTE_READ_TIMEOUT))
            .await
        {
            Ok(view) => Ok(view),
            Err(_) => self.access.group.stale(),
        }
    }
}

/// Returns the managers' public addresses.
fn managers(group: &Group) -> Vec<String> {
    let managers = group.managers().into_iter();
    managers
        .map(|manager| manager.node.public_address)
        .filter(|address| !address.is_empty())
        .collect()
}

/// Refuses names that the managers use themselves:
///
/// - The ids of the managers' data directories. Another value would exclude a manager for good.
/// - The flag that a new cluster starts with grants. Without TLS it would lock out every caller.
/// - The counter of the managers' recoveries.
/// - The state of backups. Another value would drop a hold, or hide a wrong clock.
fn check_not_reserved(field: &str, name: &str) -> Result<(), Failure> {
    let reserved = [
        DIR_BINDINGS,
        NAME_BINDINGS,
        GRANTS_FROM_FOUNDING,
        RECOVERY,
        BACKUP_BINDINGS,
    ];
    match reserved.iter().find(|prefix| name.starts_with(**prefix)) {
        Some(prefix) => Err(Failure::field(
            field,
            format!("names that begin with {prefix} belong to the managers"),
        )),
        None => Ok(()),
    }
}

type Streamed<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Naming for NamingServer {
    async fn route(&self, request: Request<RouteRequest>) -> Reply<RouteResponse> {
        principal_of(&request)?.check(request.get_ref())?;
        let view = self.route_view(call_timeout(&request)).await?;
        let req = request.into_inner();
        let route = match req.namespace.as_str() {
            "" => Some(view.with(|tables| nodes_only_route(tables, &req))),
            _ => view.with(|tables| full_route(tables, &req)),
        };
        let mut route = route.ok_or_else(|| unknown_namespace(&req.namespace))?;
        route.managers = managers(&self.access.group);
        Ok(Response::new(route))
    }

    type WatchRoutesStream = Streamed<RouteResponse>;

    async fn watch_routes(&self, request: Request<RouteRequest>) -> Reply<Self::WatchRoutesStream> {
        principal_of(&request)?.check_while_open(request.get_ref().clone())?;
        let view = self.route_view(call_timeout(&request)).await?;
        let (items, stream) = mpsc::channel(WATCH_MESSAGES);
        tokio::spawn(watch_routes(
            view,
            self.access.group.clone(),
            request.into_inner(),
            items,
        ));
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn lookup(&self, request: Request<LookupRequest>) -> Reply<LookupResponse> {
        principal_of(&request)?.check(request.get_ref())?;
        let timeout = call_timeout(&request);
        let req = request.into_inner();
        let view = self.access.view(req.stale, timeout).await?;
        let (row, revision) = view.with(|tables| {
            let row = tables.binding(&req.name).map(|row| binding(&req.name, row));
            (row, tables.revision())
        });
        let missing = || {
            Failure::no(
                Reason::NotFound,
                format!("nothing is bound to {}", req.name),
            )
        };
        Ok(Response::new(LookupResponse {
            binding: Some(row.ok_or_else(missing)?),
            revision: revision.0,
        }))
    }

    async fn bind(&self, request: Request<BindRequest>) -> Reply<BindResponse> {
        let id = request.get_ref().request_id.as_ref();
        self.access.authorize(&request, id)?;
        let timeout = call_timeout(&request);
        let req = request.into_inner();
        let binding = req
            .binding
            .ok_or_else(|| Failure::field("binding", "binding is missing"))?;
        check_not_reserved("binding.name", &binding.name)?;
        let group = &self.access.group;
        // A renewal must not fail, or the binding would expire.
        if let Err(full) = crate::manager::disk_reserve::check(group)
            && group
                .read(timeout)
                .await?
                .with(|it| it.binding(&binding.name).is_none())
        {
            return Err(full.into());
        }
        let command = Command::Bind {
            name: binding.name,
            endpoints: binding.endpoints,
            lease_ms: (binding.lease_ms > 0).then_some(binding.lease_ms),
            revision: req.expected_revision.map(Revision),
        };
        let revision = self.access.commit(req.request_id, command, timeout).await?;
        Ok(Response::new(BindResponse { revision }))
    }

    async fn unbind(&self, request: Request<UnbindRequest>) -> Reply<UnbindResponse> {
        let id = request.get_ref().request_id.as_ref();
        self.access.authorize(&request, id)?;
        let timeout = call_timeout(&request);
        let req = request.into_inner();
        check_not_reserved("name", &req.name)?;
        let command = Command::Unbind {
            name: req.name,
            revision: None,
        };
        let revision = self.access.commit(req.request_id, command, timeout).await?;
        Ok(Response::new(UnbindResponse { revision }))
    }

    async fn list_bindings(
        &self,
        request: Request<ListBindingsRequest>,
    ) -> Reply<ListBindingsResponse> {
        let caller = principal_of(&request)?;
        caller.check(request.get_ref())?;
        let include_prefix = may_read(&caller, &request.get_ref().prefix)?;
        let timeout = call_timeout(&request);
        let req = request.into_inner();
        let view = self.access.view(req.stale, timeout).await?;
        let listed = view.with(|tables| bindings_page(tables, &req, include_prefix));
        Ok(Response::new(listed))
    }

    type WatchStream = Streamed<NamingWatchResponse>;

    async fn watch(&self, request: Request<NamingWatchRequest>) -> Reply<Self::WatchStream> {
        let caller = principal_of(&request)?;
        caller.check_while_open(request.get_ref().clone())?;
        let include_prefix = may_read(&caller, &request.get_ref().prefix)?;
        let view = self.access.group.read(call_timeout(&request)).await?;
        let (items, stream) = mpsc::channel(WATCH_MESSAGES);
        let watch = Watch::new(request.into_inner(), include_prefix, &view);
        tokio::spawn(watch.run(view, items));
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }
}

/// Returns whether the caller may read the name itself, and not only the names below it.
fn may_read(caller: &Principal, name: &str) -> Result<bool, Failure> {
    let prefix = name;
    Ok(caller
        .rights()?
        .covers(Right::Read, Resource::Naming { prefix }))
}

/// Lists the bindings under the prefix. A paged request ends at the byte limit of a page. `include_prefix` also lists
/// the binding whose name is the prefix itself.
fn bindings_page(
    tables: &Tables,
    req: &ListBindingsRequest,
    include_prefix: bool,
) -> ListBindingsResponse {
    let bytes_max = match req.in_pages {
        true => BINDINGS_PAGE_BYTES_MAX,
        false => usize::MAX,
    };
    let mut response = ListBindingsResponse {
        revision: tables.revision().0,
        ..ListBindingsResponse::default()
    };
    let mut bytes = 0;
    let rows = tables.bindings(&req.prefix);
    let rows = rows.filter(|(name, _)| include_prefix || *name != req.prefix);
    for (name, row) in rows.skip_while(|(name, _)| *name <= req.after.as_str()) {
        if bytes >= bytes_max {
            response.more = true;
            break;
        }
        bytes += name.len() + row.endpoints.iter().map(String::len).sum::<usize>();
        response.bindings.push(binding(name, row));
    }
    response
}

fn shard_route(index: u32, shard: ShardId, entry: &ShardRow) -> ShardRoute {
    ShardRoute {
        index,
        shard: shard.0,
        epoch: entry.epoch.0,
        primary: primary_id(entry),
        secondaries: node_ids(&entry.secondaries),
    }
}

/// Returns a response without shards, which only lists nodes that the client can contact later.
fn nodes_only_route(tables: &Tables, req: &RouteRequest) -> RouteResponse {
    let nodes = tables.nodes().take(KNOWN_NODES_MAX);
    RouteResponse {
        revision: tables.revision().0,
        nodes: addresses(nodes, &req.site),
        ..RouteResponse::default()
    }
}

fn full_route(tables: &Tables, req: &RouteRequest) -> Option<RouteResponse> {
    let namespace = tables.namespace_by_name(&req.namespace)?;
    Some(route_of(tables, namespace, req, namespace.shard_ids()))
}

fn route_of(
    tables: &Tables,
    namespace: &Namespace,
    req: &RouteRequest,
    shards: impl Iterator<Item = ShardId>,
) -> RouteResponse {
    let mut node_ids = BTreeSet::new();
    let mut routes = Vec::new();
    for shard in shards {
        if let Some(entry) = tables.shard(shard) {
            let index = (shard.0 - namespace.first_shard.0) as u32;
            routes.push(shard_route(index, shard, entry));
            node_ids.extend(entry.copies().map(|replica| replica.node));
        }
    }
    RouteResponse {
        namespace_id: namespace.id.0,
        namespace: namespace.name.clone(),
        revision: tables.revision().0,
        shard_count: namespace.shards,
        transactions: namespace.settings.transactions,
        shards: routes,
        nodes: addresses(
            node_ids.iter().filter_map(|node| tables.node(*node)),
            &req.site,
        ),
        managers: Vec::new(),
        earlier: earlier_layouts(namespace),
    }
}

/// Returns the route of the shards that changed after the revision `known`, or that have a replica on a changed node.
/// Returns `None` if those changes are no longer kept.
fn changed_route(
    tables: &Tables,
    namespace: &Namespace,
    req: &RouteRequest,
    known: Revision,
) -> Option<RouteResponse> {
    let mut shards = BTreeSet::new();
    let mut changed_nodes = BTreeSet::new();
    for change in tables.changes_after(known).ok()? {
        match &change.what {
            Changed::Shard(shard, entry) if entry.namespace == namespace.id => {
                shards.insert(*shard);
            }
            Changed::Node(node) => {
                changed_nodes.insert(node.id);
            }
            _ => {}
        }
    }
    let is_affected = |shard: &ShardId| {
        let entry = tables.shard(*shard);
        entry.is_some_and(|entry| {
            entry
                .copies()
                .any(|replica| changed_nodes.contains(&replica.node))
        })
    };
    if !changed_nodes.is_empty() {
        shards.extend(namespace.shard_ids().filter(is_affected));
    }
    Some(route_of(tables, namespace, req, shards.into_iter()))
}

async fn watch_routes(
    view: TablesView,
    group: Group,
    req: RouteRequest,
    items: mpsc::Sender<Result<RouteResponse, Status>>,
) {
    let mut revisions = view.revisions();
    let mut known: Option<(NamespaceId, Revision)> = None;
    let mut sent_managers = Vec::new();
    let mut sent_transactions = false;
    loop {
        revisions.borrow_and_update();
        let next = view.with(|tables| {
            let namespace = tables.namespace_by_name(&req.namespace)?;
            let since = known.filter(|(id, _)| *id == namespace.id);
            let partial =
                since.and_then(|(_, revision)| changed_route(tables, namespace, &req, revision));
            let route = partial.or_else(|| full_route(tables, &req))?;
            Some((namespace.id, tables.revision(), since.is_none(), route))
        });
        let Some((namespace, revision, is_first, mut route)) = next else {
            let _ = items
                .send(Err(unknown_namespace(&req.namespace).into()))
                .await;
            return;
        };
        known = Some((namespace, revision));
        // A caller that already has this revision waits for a newer one.
        let is_new = if is_first {
            revision.0 > req.revision
        } else {
            !route.shards.is_empty() || route.transactions != sent_transactions
        };
        sent_transactions = route.transactions;
        // Each manager binds its address to a name, so a change of the managers also changes the tables.
        route.managers = managers(&group);
        let managers_changed = !is_first && route.managers != sent_managers;
        sent_managers.clone_from(&route.managers);
        if (is_new || managers_changed) && items.send(Ok(route)).await.is_err() {
            return;
        }
        tokio::select! {
            changed = revisions.changed() => if changed.is_err() { return },
            () = items.closed() => return,
        }
    }
}

/// The state of one `Watch` call: its filter and its position.
struct Watch {
    req: NamingWatchRequest,
    /// Whether the name equal to the prefix is watched, in addition to the names below it.
    include_prefix: bool,
    /// The last revision that was processed.
    revision: Revision,
    /// The name and first shard of each namespace, kept for events about deleted namespaces.
    names: BTreeMap<NamespaceId, (String, ShardId)>,
}

impl Watch {
    fn new(req: NamingWatchRequest, include_prefix: bool, view: &TablesView) -> Watch {
        view.with(|tables| Watch {
            revision: req.after_revision.map_or(tables.revision(), Revision),
            req,
            include_prefix,
            names: tables.namespaces().map(name_entry).collect(),
        })
    }

    async fn run(
        mut self,
        view: TablesView,
        items: mpsc::Sender<Result<NamingWatchResponse, Status>>,
    ) {
        let mut revisions = view.revisions();
        loop {
            revisions.borrow_and_update();
            let changes = view.with(|tables| {
                let changes = tables.changes_to_watch(self.revision);
                changes.map(|changes| changes.cloned().collect::<Vec<TableChange>>())
            });
            let changes = match changes {
                Ok(changes) => changes,
                Err(compacted) => {
                    let why = "the changes after that revision are no longer kept: read, then watch from there";
                    let failure = Failure::no(Reason::Compacted, why)
                        .with("first", compacted.first.to_string());
                    let _ = items.send(Err(failure.into())).await;
                    return;
                }
            };
            for batch in changes.chunk_by(|a, b| a.revision == b.revision) {
                let Some(response) = self.response(batch) else {
                    continue;
                };
                if items.send(Ok(response)).await.is_err() {
                    return;
                }
            }
            tokio::select! {
                changed = revisions.changed() => if changed.is_err() { return },
                () = items.closed() => return,
            }
        }
    }

    fn response(&mut self, changes: &[TableChange]) -> Option<NamingWatchResponse> {
        let revision = changes.first()?.revision;
        self.revision = revision;
        let events: Vec<NamingEvent> = changes
            .iter()
            .filter_map(|change| self.event(&change.what))
            .map(|kind| NamingEvent { kind: Some(kind) })
            .collect();
        (!events.is_empty()).then_some(NamingWatchResponse {
            revision: revision.0,
            events,
        })
    }

    fn event(&mut self, change: &Changed) -> Option<Kind> {
        let all = self.req.all_tables;
        match change {
            Changed::Bound(name, row) => {
                self.is_below(name).then(|| Kind::Bound(binding(name, row)))
            }
            Changed::Unbound(name) => self.is_below(name).then(|| Kind::Unbound(name.clone())),
            Changed::Namespace(row) => {
                self.names.extend([name_entry(row)]);
                all.then(|| Kind::Namespace(row.name.clone()))
            }
            Changed::NamespaceDeleted(id) => {
                let name = self.names.remove(id).map(|(name, _)| name);
                name.filter(|_| all).map(Kind::Namespace)
            }
            Changed::Shard(shard, entry) => all.then(|| Kind::Shard(self.shard(*shard, entry))),
            Changed::Node(node) => all.then(|| {
                Kind::Member(MemberChange {
                    node: node.id.0,
                    name: node.name.clone(),
                    state: state_name(node.state).to_string(),
                })
            }),
            Changed::Settings(_)
            | Changed::ShardDeleted(_)
            | Changed::Restore(..)
            | Changed::Session(..)
            | Changed::Access(_) => None,
        }
    }

    fn shard(&self, shard: ShardId, entry: &ShardRow) -> ShardChange {
        let (namespace, first) = self
            .names
            .get(&entry.namespace)
            .cloned()
            .unwrap_or_default();
        ShardChange {
            shard: shard.0,
            namespace,
            index: shard.0.saturating_sub(first.0) as u32,
            epoch: entry.epoch.0,
            primary: primary_id(entry),
            secondaries: node_ids(&entry.secondaries),
            joining: node_ids(&entry.joining),
        }
    }

    /// Returns whether the watch covers the name. The prefix `a/b` covers `a/b` and `a/b/c`, but not `a/bc`.
    fn is_below(&self, name: &str) -> bool {
        let prefix = &self.req.prefix;
        prefix.is_empty()
            || name.strip_prefix(prefix.as_str()).is_some_and(|rest| {
                (rest.is_empty() && self.include_prefix) || rest.starts_with('/')
            })
    }
}

fn name_entry(namespace: &Namespace) -> (NamespaceId, (String, ShardId)) {
    (
        namespace.id,
        (namespace.name.clone(), namespace.first_shard),
    )
}
