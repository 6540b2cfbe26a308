//! The `Naming` service of a manager: routes, bindings, and streams of their changes without a hole.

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
use understudy_ports::access::{On, Who, who};
use understudy_ports::wire::deadline::call_limit;
use understudy_ports::wire::manager_calls::FOLDER_BINDINGS;
use understudy_ports::wire::tables::{addresses, binding, nodes, primary, state};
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
use understudy_protocol::tables::recovery::RECOVERY;
use understudy_protocol::tables::{Changed, Command, Namespace, ShardRow, TableChange, Tables};

/// A route is a hint that nodes correct: with no leader in that time it is given from this manager's own copy.
const ROUTE_LIMIT: Duration = Duration::from_secs(1);
/// Messages of a watch that wait for a slow caller; beyond it the watch waits.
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

    async fn route_view(&self, limit: Duration) -> Result<TablesView, Failure> {
        match self.access.group.read(limit.min(ROUTE_LIMIT)).await {
            Ok(view) => Ok(view),
            Err(_) => self.access.group.stale(),
        }
    }
}

/// Their public addresses.
fn managers(group: &Group) -> Vec<String> {
    let managers = group.managers().into_iter();
    managers
        .map(|manager| manager.node.public_address)
        .filter(|address| !address.is_empty())
        .collect()
}

/// By some names the managers know each other's data folders: another value would end a manager for good. By another one a new cluster
/// begins with grants: in plain text nobody would get in any more. And one numbers the recoveries of the managers.
fn not_of_managers(field: &str, name: &str) -> Result<(), Failure> {
    let reserved = [FOLDER_BINDINGS, GRANTS_FROM_FOUNDING, RECOVERY];
    match reserved.iter().find(|begin| name.starts_with(**begin)) {
        Some(begin) => Err(Failure::field(
            field,
            format!("names that begin with {begin} belong to the managers"),
        )),
        None => Ok(()),
    }
}

type Streamed<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Naming for NamingServer {
    async fn route(
        &self,
        request: Request<RouteRequest>,
    ) -> Result<Response<RouteResponse>, Status> {
        who(&request)?.check(request.get_ref())?;
        let view = self.route_view(call_limit(&request)).await?;
        let asked = request.into_inner();
        let route = match asked.namespace.as_str() {
            "" => Some(view.look(|tables| no_route(tables, &asked))),
            _ => view.look(|tables| whole_route(tables, &asked)),
        };
        let mut route = route.ok_or_else(|| unknown_namespace(&asked.namespace))?;
        route.managers = managers(&self.access.group);
        Ok(Response::new(route))
    }

    type WatchRoutesStream = Streamed<RouteResponse>;

    async fn watch_routes(
        &self,
        request: Request<RouteRequest>,
    ) -> Result<Response<Self::WatchRoutesStream>, Status> {
        who(&request)?.check_while_open(request.get_ref().clone())?;
        let view = self.route_view(call_limit(&request)).await?;
        let (items, stream) = mpsc::channel(WATCH_MESSAGES);
        tokio::spawn(watch_routes(
            view,
            self.access.group.clone(),
            request.into_inner(),
            items,
        ));
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn lookup(
        &self,
        request: Request<LookupRequest>,
    ) -> Result<Response<LookupResponse>, Status> {
        who(&request)?.check(request.get_ref())?;
        let limit = call_limit(&request);
        let asked = request.into_inner();
        let view = self.access.view(asked.stale, limit).await?;
        let (found, revision) = view.look(|tables| {
            let found = tables
                .binding(&asked.name)
                .map(|found| binding(&asked.name, found));
            (found, tables.revision())
        });
        let missing = || {
            Failure::no(
                Reason::NotFound,
                format!("nothing is bound to {}", asked.name),
            )
        };
        Ok(Response::new(LookupResponse {
            binding: Some(found.ok_or_else(missing)?),
            revision: revision.0,
        }))
    }

    async fn bind(&self, request: Request<BindRequest>) -> Result<Response<BindResponse>, Status> {
        let who = who(&request)?;
        who.check(request.get_ref())?;
        let limit = call_limit(&request);
        let asked = request.into_inner();
        self.access.check_owner(&who, asked.request_id.as_ref())?;
        let binding = asked
            .binding
            .ok_or_else(|| Failure::field("binding", "binding is missing"))?;
        not_of_managers("binding.name", &binding.name)?;
        let command = Command::Bind {
            name: binding.name,
            endpoints: binding.endpoints,
            lease_ms: (binding.lease_ms > 0).then_some(binding.lease_ms),
            revision: asked.expected_revision.map(Revision),
        };
        let revision = self.access.done(asked.request_id, command, limit).await?;
        Ok(Response::new(BindResponse { revision }))
    }

    async fn unbind(
        &self,
        request: Request<UnbindRequest>,
    ) -> Result<Response<UnbindResponse>, Status> {
        let who = who(&request)?;
        who.check(request.get_ref())?;
        let limit = call_limit(&request);
        let asked = request.into_inner();
        self.access.check_owner(&who, asked.request_id.as_ref())?;
        not_of_managers("name", &asked.name)?;
        let command = Command::Unbind {
            name: asked.name,
            revision: None,
        };
        let revision = self.access.done(asked.request_id, command, limit).await?;
        Ok(Response::new(UnbindResponse { revision }))
    }

    async fn list_bindings(
        &self,
        request: Request<ListBindingsRequest>,
    ) -> Result<Response<ListBindingsResponse>, Status> {
        let who = who(&request)?;
        who.check(request.get_ref())?;
        let itself = may_read(&who, &request.get_ref().prefix)?;
        let limit = call_limit(&request);
        let asked = request.into_inner();
        let view = self.access.view(asked.stale, limit).await?;
        let listed = view.look(|tables| listed(tables, &asked, itself));
        Ok(Response::new(listed))
    }

    type WatchStream = Streamed<NamingWatchResponse>;

    async fn watch(
        &self,
        request: Request<NamingWatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let who = who(&request)?;
        who.check_while_open(request.get_ref().clone())?;
        let itself = may_read(&who, &request.get_ref().prefix)?;
        let view = self.access.view(false, call_limit(&request)).await?;
        let (items, stream) = mpsc::channel(WATCH_MESSAGES);
        let watch = Watch::new(request.into_inner(), itself, &view);
        tokio::spawn(watch.run(view, items));
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }
}

/// Whether the name itself may be read, and not only what is below it.
fn may_read(who: &Who, name: &str) -> Result<bool, Failure> {
    let prefix = name;
    Ok(who.rights()?.covers(Right::Read, On::Naming { prefix }))
}

/// Asked for in pages, the bindings end where they have the bytes of a page. `itself`: with the name that was asked for, and not only what
/// is below it.
fn listed(tables: &Tables, asked: &ListBindingsRequest, itself: bool) -> ListBindingsResponse {
    let bytes_max = match asked.in_pages {
        true => BINDINGS_PAGE_BYTES_MAX,
        false => usize::MAX,
    };
    let mut answer = ListBindingsResponse {
        revision: tables.revision().0,
        ..ListBindingsResponse::default()
    };
    let mut bytes = 0;
    let rows = tables.bindings(&asked.prefix);
    let rows = rows.filter(|(name, _)| itself || *name != asked.prefix);
    for (name, row) in rows.skip_while(|(name, _)| *name <= asked.after.as_str()) {
        if bytes >= bytes_max {
            answer.more = true;
            break;
        }
        bytes += name.len() + row.endpoints.iter().map(String::len).sum::<usize>();
        answer.bindings.push(binding(name, row));
    }
    answer
}

fn shard_route(index: u32, shard: ShardId, entry: &ShardRow) -> ShardRoute {
    ShardRoute {
        index,
        shard: shard.0,
        epoch: entry.epoch.0,
        primary: primary(entry),
        secondaries: nodes(&entry.secondaries),
    }
}

/// Only whom to ask later.
fn no_route(tables: &Tables, asked: &RouteRequest) -> RouteResponse {
    let nodes = tables.nodes().take(KNOWN_NODES_MAX);
    RouteResponse {
        revision: tables.revision().0,
        nodes: addresses(nodes, &asked.site),
        ..RouteResponse::default()
    }
}

fn whole_route(tables: &Tables, asked: &RouteRequest) -> Option<RouteResponse> {
    let namespace = tables.namespace_by_name(&asked.namespace)?;
    Some(route_of(tables, namespace, asked, namespace.shard_ids()))
}

fn route_of(
    tables: &Tables,
    namespace: &Namespace,
    asked: &RouteRequest,
    shards: impl Iterator<Item = ShardId>,
) -> RouteResponse {
    let mut named = BTreeSet::new();
    let mut routes = Vec::new();
    for shard in shards {
        if let Some(entry) = tables.shard(shard) {
            let index = (shard.0 - namespace.first_shard.0) as u32;
            routes.push(shard_route(index, shard, entry));
            named.extend(entry.copies().map(|copy| copy.node));
        }
    }
    RouteResponse {
        namespace_id: namespace.id.0,
        namespace: namespace.name.clone(),
        revision: tables.revision().0,
        shard_count: namespace.shards,
        shards: routes,
        nodes: addresses(
            named.iter().filter_map(|node| tables.node(*node)),
            &asked.site,
        ),
        managers: Vec::new(),
    }
}

/// The shards of the namespace that changed after a revision, by themselves or because a node did. `None`: all may
/// have.
fn changed_route(
    tables: &Tables,
    namespace: &Namespace,
    asked: &RouteRequest,
    known: Revision,
) -> Option<RouteResponse> {
    let mut shards = BTreeSet::new();
    let mut moved = BTreeSet::new();
    for change in tables.changes_after(known).ok()? {
        match &change.what {
            Changed::Shard(shard, entry) if entry.namespace == namespace.id => {
                shards.insert(*shard);
            }
            Changed::Node(node) => {
                moved.insert(node.id);
            }
            _ => {}
        }
    }
    let touched = |shard: &ShardId| {
        let entry = tables.shard(*shard);
        entry.is_some_and(|entry| entry.copies().any(|copy| moved.contains(&copy.node)))
    };
    if !moved.is_empty() {
        shards.extend(namespace.shard_ids().filter(touched));
    }
    Some(route_of(tables, namespace, asked, shards.into_iter()))
}

async fn watch_routes(
    view: TablesView,
    group: Group,
    asked: RouteRequest,
    items: mpsc::Sender<Result<RouteResponse, Status>>,
) {
    let mut revisions = view.revisions();
    let mut known: Option<(NamespaceId, Revision)> = None;
    let mut sent_managers = Vec::new();
    loop {
        revisions.borrow_and_update();
        let next = view.look(|tables| {
            let namespace = tables.namespace_by_name(&asked.namespace)?;
            let since = known.filter(|(id, _)| *id == namespace.id);
            let partial =
                since.and_then(|(_, revision)| changed_route(tables, namespace, &asked, revision));
            let route = partial.or_else(|| whole_route(tables, &asked))?;
            Some((namespace.id, tables.revision(), since.is_none(), route))
        });
        let Some((namespace, revision, first, mut route)) = next else {
            let _ = items
                .send(Err(unknown_namespace(&asked.namespace).into()))
                .await;
            return;
        };
        known = Some((namespace, revision));
        // A caller that has this revision waits for a newer one.
        let wanted = if first {
            revision.0 > asked.revision
        } else {
            !route.shards.is_empty()
        };
        // Each of them binds its address to a name, so a change of them is one of the tables.
        route.managers = managers(&group);
        let others = !first && route.managers != sent_managers;
        sent_managers.clone_from(&route.managers);
        if (wanted || others) && items.send(Ok(route)).await.is_err() {
            return;
        }
        tokio::select! {
            changed = revisions.changed() => if changed.is_err() { return },
            () = items.closed() => return,
        }
    }
}

/// One `Watch`: where it stands, and what it passes on.
struct Watch {
    asked: NamingWatchRequest,
    /// With the name that was asked for, and not only what is below it.
    itself: bool,
    known: Revision,
    /// For the events of namespaces that are gone.
    names: BTreeMap<NamespaceId, (String, ShardId)>,
}

impl Watch {
    fn new(asked: NamingWatchRequest, itself: bool, view: &TablesView) -> Watch {
        view.look(|tables| Watch {
            known: asked.after_revision.map_or(tables.revision(), Revision),
            asked,
            itself,
            names: tables.namespaces().map(named).collect(),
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
            let changes = view.look(|tables| {
                let changes = tables.changes_to_watch(self.known);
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
            for of_one_revision in changes.chunk_by(|a, b| a.revision == b.revision) {
                let Some(response) = self.response(of_one_revision) else {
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
        self.known = revision;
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

    fn event(&mut self, what: &Changed) -> Option<Kind> {
        let all = self.asked.all_tables;
        match what {
            Changed::Bound(name, row) => {
                self.is_below(name).then(|| Kind::Bound(binding(name, row)))
            }
            Changed::Unbound(name) => self.is_below(name).then(|| Kind::Unbound(name.clone())),
            Changed::Namespace(row) => {
                self.names.extend([named(row)]);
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
                    state: state(node.state).to_string(),
                })
            }),
            Changed::Settings(_)
            | Changed::ShardDeleted(_)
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
            primary: primary(entry),
            secondaries: nodes(&entry.secondaries),
            joining: nodes(&entry.joining),
        }
    }

    /// `a/b` has `a/b` and `a/b/c`, not `a/bc`.
    fn is_below(&self, name: &str) -> bool {
        let prefix = &self.asked.prefix;
        prefix.is_empty()
            || name
                .strip_prefix(prefix.as_str())
                .is_some_and(|rest| (rest.is_empty() && self.itself) || rest.starts_with('/'))
    }
}

fn named(namespace: &Namespace) -> (NamespaceId, (String, ShardId)) {
    (
        namespace.id,
        (namespace.name.clone(), namespace.first_shard),
    )
}
