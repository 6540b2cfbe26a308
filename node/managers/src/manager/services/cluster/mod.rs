//! The `Cluster` service of a manager: members, namespaces, sessions, managers, moving and giving up copies.

mod answers;
mod backup;
mod feature_level;
mod forced_promotion;
mod grants;
mod leader;
mod namespaces;
mod overview;
mod primary_move;
mod sessions;
mod settings;

use super::tables::{TablesAccess, knows_changes};
use crate::manager::failovers::Failovers;
use crate::raft::{Group, ManagerNode};
use answers::manager_info;
use forced_promotion::ForcedPromotion;
use grants::{Grants, administrator, changed};
use namespaces::Namespaces;
use overview::Overview;
use primary_move::PrimaryMove;
use settings::Settings;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};
use understudy_ports::access::{On, who};
use understudy_ports::wire::deadline::call_limit;
use understudy_ports::wire::tables::namespace;
use understudy_ports::wire::{client_id, store_id};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::cluster_server::Cluster;
use understudy_proto::v1::*;
use understudy_proto::{CopyId, NodeId};
use understudy_protocol::tables::access::Right;
use understudy_protocol::tables::{Command, Tables};

/// How long a move of a primary is waited for: many times what it takes.
const MOVED_LIMIT: Duration = Duration::from_secs(10);

/// The service on a manager's public port.
#[derive(Clone, Debug)]
pub struct ClusterServer {
    access: Arc<TablesAccess>,
    failovers: Failovers,
}

impl ClusterServer {
    pub fn new(group: Group) -> ClusterServer {
        ClusterServer {
            access: Arc::new(TablesAccess::new(group)),
            failovers: Failovers::default(),
        }
    }

    /// With those that somebody follows; else it knows of what changes between two questions.
    pub fn telling(self, failovers: Failovers) -> ClusterServer {
        ClusterServer { failovers, ..self }
    }
}

/// Refuses a wrong store id while the node's own store stays lost. A store that is not lost is accepted otherwise: the tables forget an
/// earlier store of a node when it is taken back, so the request may be a retry.
fn check_store_to_take_back(tables: &Tables, copy: CopyId) -> Result<(), Failure> {
    let own = tables.node(copy.node).map(|node| node.copy());
    match own.filter(|own| tables.is_lost(*own) && !tables.is_lost(copy)) {
        Some(CopyId { node, store }) => {
            let why = format!(
                "store {} was not declared lost; the lost store of node {node} is {store}",
                copy.store
            );
            Err(Failure::no(Reason::NotFound, why))
        }
        None => Ok(()),
    }
}

#[tonic::async_trait]
impl Cluster for ClusterServer {
    type ReadTablesStream = backup::Parts;

    async fn read_tables(
        &self,
        request: Request<ReadTablesRequest>,
    ) -> Result<Response<backup::Parts>, Status> {
        let limit = call_limit(&request);
        let view = self.access.view(false, limit).await?;
        let wanted = request.into_inner().namespaces;
        Ok(Response::new(backup::read(&view, wanted)))
    }

    async fn restore_tables(
        &self,
        request: Request<Streaming<RestoreTablesRequest>>,
    ) -> Result<Response<RestoreTablesResponse>, Status> {
        let (by, limit) = (administrator(request.extensions()), call_limit(&request));
        let who = who(&request)?;
        who.begins(|| "restore namespaces from a backup".to_string());
        let asked = backup::RestoredTables::take(request.into_inner()).await?;
        self.access.check_owner(&who, asked.request_id())?;
        let restored = asked.put_into(&self.access, by, limit).await?;
        Ok(Response::new(restored))
    }

    async fn change_grants(
        &self,
        request: Request<ChangeGrantsRequest>,
    ) -> Result<Response<ChangeGrantsResponse>, Status> {
        let asked = request.get_ref();
        let id = asked.request_id.as_ref();
        self.access.begins(&request, id, || changed(asked))?;
        let (by, limit) = (administrator(request.extensions())?, call_limit(&request));
        let grants = Grants(&self.access);
        let changed = grants.change(by, request.into_inner(), limit).await?;
        Ok(Response::new(changed))
    }

    async fn list_grants(
        &self,
        request: Request<ListGrantsRequest>,
    ) -> Result<Response<ListGrantsResponse>, Status> {
        let limit = call_limit(&request);
        let grants = Grants(&self.access);
        Ok(Response::new(
            grants.list(request.into_inner(), limit).await?,
        ))
    }

    async fn create_token(
        &self,
        request: Request<CreateTokenRequest>,
    ) -> Result<Response<ChangeGrantsResponse>, Status> {
        let asked = request.get_ref();
        let id = asked.request_id.as_ref();
        let command = || format!("create a token for {}", asked.name);
        self.access.begins(&request, id, command)?;
        let (by, limit) = (administrator(request.extensions())?, call_limit(&request));
        let grants = Grants(&self.access);
        let created = grants.create_token(by, request.into_inner(), limit).await?;
        Ok(Response::new(created))
    }

    async fn revoke_token(
        &self,
        request: Request<RevokeTokenRequest>,
    ) -> Result<Response<ChangeGrantsResponse>, Status> {
        let asked = request.get_ref();
        let id = asked.request_id.as_ref();
        let command = || format!("revoke token {}", asked.id);
        self.access.begins(&request, id, command)?;
        let (by, limit) = (administrator(request.extensions())?, call_limit(&request));
        let grants = Grants(&self.access);
        let revoked = grants.revoke_token(by, request.into_inner(), limit).await?;
        Ok(Response::new(revoked))
    }

    async fn list_tokens(
        &self,
        request: Request<ListTokensRequest>,
    ) -> Result<Response<ListTokensResponse>, Status> {
        let limit = call_limit(&request);
        let grants = Grants(&self.access);
        let tokens = grants.list_tokens(request.into_inner(), limit).await?;
        Ok(Response::new(tokens))
    }

    async fn status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        let (stale, limit) = (request.get_ref().stale, call_limit(&request));
        let status = Overview(&self.access).status(stale, limit).await?;
        Ok(Response::new(status))
    }

    async fn list_nodes(
        &self,
        request: Request<ListNodesRequest>,
    ) -> Result<Response<ListNodesResponse>, Status> {
        let (stale, limit) = (request.get_ref().stale, call_limit(&request));
        let nodes = Overview(&self.access).nodes(stale, limit).await?;
        Ok(Response::new(nodes))
    }

    async fn list_shards(
        &self,
        request: Request<ListShardsRequest>,
    ) -> Result<Response<ListShardsResponse>, Status> {
        let limit = call_limit(&request);
        let shards = Overview(&self.access)
            .shards(request.into_inner(), limit)
            .await?;
        Ok(Response::new(shards))
    }

    async fn list_failovers(
        &self,
        request: Request<ListFailoversRequest>,
    ) -> Result<Response<ListFailoversResponse>, Status> {
        let view = self
            .access
            .view(request.get_ref().stale, call_limit(&request))
            .await?;
        Ok(Response::new(self.failovers.list(&view, request.get_ref())))
    }

    async fn create_namespace(
        &self,
        request: Request<CreateNamespaceRequest>,
    ) -> Result<Response<NamespaceInfo>, Status> {
        let who = who(&request)?;
        who.check(request.get_ref())?;
        let id = request.get_ref().request_id.as_ref();
        self.access.check_owner(&who, id)?;
        let limit = call_limit(&request);
        let created = Namespaces(&self.access)
            .create(request.into_inner(), limit)
            .await?;
        Ok(Response::new(created))
    }

    async fn alter_namespace(
        &self,
        request: Request<AlterNamespaceRequest>,
    ) -> Result<Response<NamespaceInfo>, Status> {
        let who = who(&request)?;
        who.check(request.get_ref())?;
        let id = request.get_ref().request_id.as_ref();
        self.access.check_owner(&who, id)?;
        let limit = call_limit(&request);
        let altered = Namespaces(&self.access)
            .alter(request.into_inner(), limit)
            .await?;
        Ok(Response::new(altered))
    }

    async fn delete_namespace(
        &self,
        request: Request<DeleteNamespaceRequest>,
    ) -> Result<Response<DeleteNamespaceResponse>, Status> {
        let who = who(&request)?;
        who.check(request.get_ref())?;
        let id = request.get_ref().request_id.as_ref();
        self.access.check_owner(&who, id)?;
        let limit = call_limit(&request);
        let asked = request.into_inner();
        let command = Command::DeleteNamespace { name: asked.name };
        let revision = self.access.done(asked.request_id, command, limit).await?;
        Ok(Response::new(DeleteNamespaceResponse { revision }))
    }

    async fn list_namespaces(
        &self,
        request: Request<ListNamespacesRequest>,
    ) -> Result<Response<ListNamespacesResponse>, Status> {
        let view = self
            .access
            .view(request.get_ref().stale, call_limit(&request))
            .await?;
        Ok(Response::new(view.look(|tables| ListNamespacesResponse {
            namespaces: tables.namespaces().map(namespace).collect(),
            revision: tables.revision().0,
        })))
    }

    async fn list_sessions(
        &self,
        request: Request<ListSessionsRequest>,
    ) -> Result<Response<ListSessionsResponse>, Status> {
        let rights = who(&request)?.rights()?;
        if let Err(refused) = rights.may(Right::Read, On::Cluster) {
            // Everybody may make a client id, which is dated by this clock.
            let view = self.access.group.stale()?;
            let time_ms = view.look(|tables| tables.clock_ms());
            return Err(refused.with("table_time_ms", time_ms.to_string()).into());
        }
        let view = self
            .access
            .view(request.get_ref().stale, call_limit(&request))
            .await?;
        let limit = request.get_ref().limit;
        Ok(Response::new(
            view.look(|tables| sessions::list(tables, limit)),
        ))
    }

    async fn close_session(
        &self,
        request: Request<CloseSessionRequest>,
    ) -> Result<Response<CloseSessionResponse>, Status> {
        let limit = call_limit(&request);
        let client = client_id(&request.get_ref().client_id);
        let known = client.as_ref().ok().copied();
        sessions::check_close(&self.access, &who(&request)?, known)?;
        let client = client?;
        // Closing again changes nothing, so it needs no id of the caller's.
        let revision = self
            .access
            .done(None, Command::CloseSession { client }, limit)
            .await?;
        Ok(Response::new(CloseSessionResponse { revision }))
    }

    async fn add_manager(
        &self,
        request: Request<AddManagerRequest>,
    ) -> Result<Response<ManagersResponse>, Status> {
        self.access.begins(&request, None, || {
            let AddManagerRequest {
                id,
                internal_address,
                ..
            } = request.get_ref();
            format!("add manager {id} at {internal_address}")
        })?;
        let limit = call_limit(&request);
        let asked = request.into_inner();
        if asked.internal_address.is_empty() {
            return Err(Failure::field("internal_address", "internal_address is missing").into());
        }
        let node = ManagerNode {
            internal_address: asked.internal_address,
            public_address: asked.public_address,
        };
        let group = &self.access.group;
        group.add_manager(asked.id, node, limit).await?;
        let managers = group.managers_now(limit).await?.into_iter();
        Ok(Response::new(ManagersResponse {
            managers: managers.map(manager_info).collect(),
        }))
    }

    async fn remove_manager(
        &self,
        request: Request<RemoveManagerRequest>,
    ) -> Result<Response<ManagersResponse>, Status> {
        let limit = call_limit(&request);
        let id = request.get_ref().id;
        let command = || format!("remove manager {id}");
        self.access.begins(&request, None, command)?;
        self.access.group.remove_manager(id, limit).await?;
        // This manager may not have heard of it yet, least of all when it is the one.
        let mut managers = Overview(&self.access).managers();
        managers.retain(|manager| manager.id != id);
        Ok(Response::new(ManagersResponse { managers }))
    }

    async fn list_managers(
        &self,
        request: Request<ListManagersRequest>,
    ) -> Result<Response<ManagersResponse>, Status> {
        let managers = self.access.group.managers_now(call_limit(&request)).await?;
        let mut managers: Vec<ManagerInfo> = managers.into_iter().map(manager_info).collect();
        let end = Instant::now() + call_limit(&request);
        Overview(&self.access)
            .leader(end, false)
            .add_distances(&mut managers)
            .await;
        Ok(Response::new(ManagersResponse { managers }))
    }

    async fn get_settings(
        &self,
        request: Request<GetSettingsRequest>,
    ) -> Result<Response<SettingsResponse>, Status> {
        let limit = call_limit(&request);
        let settings = Settings(&self.access)
            .show(request.into_inner(), limit)
            .await?;
        Ok(Response::new(settings))
    }

    async fn change_settings(
        &self,
        request: Request<ChangeSettingsRequest>,
    ) -> Result<Response<SettingsResponse>, Status> {
        let limit = call_limit(&request);
        let asked = request.get_ref();
        let id = asked.request_id.as_ref();
        self.access.begins(&request, id, || settings::told(asked))?;
        let settings = Settings(&self.access)
            .change(request.into_inner(), limit)
            .await?;
        Ok(Response::new(settings))
    }

    async fn transfer_shard(
        &self,
        request: Request<TransferShardRequest>,
    ) -> Result<Response<TransferShardResponse>, Status> {
        // No move takes so long; and its refusal is to arrive before the caller gives up.
        let limit = call_limit(&request).mul_f32(0.9).min(MOVED_LIMIT);
        let end = Instant::now() + limit;
        self.access.begins(&request, None, || {
            let asked = request.get_ref();
            let (namespace, shard) = (&asked.namespace, asked.shard);
            match asked.target_node {
                0 => format!("move the primary of shard {shard} of {namespace}"),
                to => format!("move the primary of shard {shard} of {namespace} to node {to}"),
            }
        })?;
        let moved = PrimaryMove(&self.access)
            .run(request.into_inner(), end)
            .await?;
        Ok(Response::new(moved))
    }

    async fn declare_store_lost(
        &self,
        request: Request<DeclareStoreLostRequest>,
    ) -> Result<Response<DeclareStoreLostResponse>, Status> {
        let who = who(&request)?;
        let limit = call_limit(&request);
        let asked = request.into_inner();
        let copy = CopyId {
            node: NodeId(asked.node),
            store: store_id(&asked.store_id)?,
        };
        who.begins(|| format!("declare store {} of node {} lost", copy.store, copy.node));
        // Declaring again changes nothing, so it needs no id of the caller's.
        let revision = self
            .access
            .done(None, Command::DeclareStoreLost { copy }, limit)
            .await?;
        Ok(Response::new(DeclareStoreLostResponse { revision }))
    }

    async fn take_store_back(
        &self,
        request: Request<TakeStoreBackRequest>,
    ) -> Result<Response<TakeStoreBackResponse>, Status> {
        let who = who(&request)?;
        let limit = call_limit(&request);
        let asked = request.into_inner();
        let copy = CopyId {
            node: NodeId(asked.node),
            store: store_id(&asked.store_id)?,
        };
        who.begins(|| format!("take store {} of node {} back", copy.store, copy.node));
        let view = self.access.group.read(limit).await?;
        view.look(|tables| check_store_to_take_back(tables, copy))?;
        if !view.look(knows_changes) {
            let why = "a store is taken back once all members have this version: `understudy cluster status` says what the feature level waits for";
            return Err(Failure::no(Reason::NotAllowed, why).into());
        }
        // Taking it back again changes nothing, so it needs no id of the caller's.
        let revision = self
            .access
            .done(None, Command::TakeStoreBack { copy }, limit)
            .await?;
        Ok(Response::new(TakeStoreBackResponse { revision }))
    }

    async fn drain_node(
        &self,
        request: Request<DrainNodeRequest>,
    ) -> Result<Response<DrainNodeResponse>, Status> {
        let limit = call_limit(&request);
        let DrainNodeRequest { node, undo } = *request.get_ref();
        self.access.begins(&request, None, || match undo {
            true => format!("drain node {node} no more"),
            false => format!("drain node {node}"),
        })?;
        let command = Command::DrainNode {
            node: NodeId(node),
            drain: !undo,
        };
        // Said again it changes nothing, so it needs no id of the caller's.
        let revision = self.access.done(None, command, limit).await?;
        Ok(Response::new(DrainNodeResponse { revision }))
    }

    async fn remove_node(
        &self,
        request: Request<RemoveNodeRequest>,
    ) -> Result<Response<RemoveNodeResponse>, Status> {
        let limit = call_limit(&request);
        let node = NodeId(request.get_ref().node);
        let command = || format!("remove node {node}");
        self.access.begins(&request, None, command)?;
        let command = Command::RemoveNode { node };
        // Said again it changes nothing, so it needs no id of the caller's.
        let revision = self.access.done(None, command, limit).await?;
        Ok(Response::new(RemoveNodeResponse { revision }))
    }

    async fn show_promotion(
        &self,
        request: Request<ShowPromotionRequest>,
    ) -> Result<Response<ShowPromotionResponse>, Status> {
        let limit = call_limit(&request);
        Ok(Response::new(
            ForcedPromotion(&self.access)
                .show(request.into_inner(), limit)
                .await?,
        ))
    }

    async fn force_promotion(
        &self,
        request: Request<ForcePromotionRequest>,
    ) -> Result<Response<ForcePromotionResponse>, Status> {
        let limit = call_limit(&request);
        let asked = request.get_ref();
        let id = asked.request_id.as_ref();
        self.access.begins(&request, id, || {
            let (namespace, shard) = (&asked.namespace, asked.shard);
            format!(
                "force a promotion in shard {shard} of {namespace}, to node {}",
                asked.target_node
            )
        })?;
        Ok(Response::new(
            ForcedPromotion(&self.access)
                .force(request.into_inner(), limit)
                .await?,
        ))
    }
}
