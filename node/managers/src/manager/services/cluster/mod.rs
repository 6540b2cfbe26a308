//! The `Cluster` gRPC service of a manager: status, members, namespaces, sessions, grants, settings, backups, primary
//! transfers and lost stores.
//!
//! The *tables* are the cluster metadata that the managers replicate with Raft.

mod backup;
mod feature_level;
mod forced_promotion;
mod grants;
mod leader;
pub(in crate::manager) mod log_holds;
mod lost_stores;
mod namespace_restore;
mod namespaces;
mod overview;
mod plain_members;
pub(super) mod primary_move;
mod responses;
mod safety;
mod sessions;
mod settings;

use super::tables::TablesAccess;
use crate::manager::failovers::Failovers;
use crate::raft::{Group, ManagerNode};
use forced_promotion::ForcedPromotion;
use grants::{Grants, administrator, describe_change};
use namespaces::Namespaces;
use overview::Overview;
use primary_move::PrimaryMove;
use responses::manager_info;
use settings::Settings;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Request, Response, Streaming};
use understudy_proto::NodeId;
use understudy_proto::failure::Failure;
use understudy_proto::v1::cluster_server::Cluster;
use understudy_proto::v1::*;
use understudy_protocol::tables::Command;
use understudy_protocol::tables::access::Right;
use understudy_runtime::access::{Resource, principal_of};
use understudy_runtime::listening::Reply;
use understudy_wire::deadline::call_timeout;
use understudy_wire::tables::namespace;
use understudy_wire::to_client_id;

/// The timeout for a primary transfer, many times its usual duration.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);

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

    /// Uses a failover history that a background task keeps up to date. Otherwise the service only sees the changes
    /// between two requests.
    pub fn with_failovers(self, failovers: Failovers) -> ClusterServer {
        ClusterServer { failovers, ..self }
    }
}

#[tonic::async_trait]
impl Cluster for ClusterServer {
    type ReadTablesStream = backup::Parts;

    async fn read_tables(&self, request: Request<ReadTablesRequest>) -> Reply<backup::Parts> {
        let timeout = call_timeout(&request);
        let view = self.access.group.read(timeout).await?;
        Ok(Response::new(backup::read(view, request.into_inner())))
    }

    async fn restore_tables(
        &self,
        request: Request<Streaming<RestoreTablesRequest>>,
    ) -> Reply<RestoreTablesResponse> {
        let (admin, timeout) = (administrator(request.extensions()), call_timeout(&request));
        let caller = principal_of(&request)?;
        caller.begin_command(|| "restore namespaces from a backup".to_string());
        let restore = backup::RestoredTables::receive(request.into_inner()).await?;
        self.access.check_owner(&caller, restore.request_id())?;
        let restored = restore.apply(&self.access, admin, timeout).await?;
        Ok(Response::new(restored))
    }

    async fn begin_namespace_restore(
        &self,
        request: Request<Streaming<BeginNamespaceRestoreRequest>>,
    ) -> Reply<BeginNamespaceRestoreResponse> {
        let (admin, timeout) = (administrator(request.extensions()), call_timeout(&request));
        principal_of(&request)?.begin_command(|| "begin to restore one namespace".to_string());
        let received = namespace_restore::receive(request.into_inner()).await?;
        let begun = namespace_restore::begin(&self.access, received, admin, timeout).await?;
        Ok(Response::new(begun))
    }

    async fn advance_namespace_restore(
        &self,
        request: Request<AdvanceNamespaceRestoreRequest>,
    ) -> Reply<AdvanceNamespaceRestoreResponse> {
        let (id, timeout) = (request.get_ref().namespace_id, call_timeout(&request));
        principal_of(&request)?.begin_command(|| format!("continue to restore namespace {id}"));
        let revision =
            namespace_restore::advance(&self.access, request.into_inner(), timeout).await?;
        Ok(Response::new(AdvanceNamespaceRestoreResponse { revision }))
    }

    async fn change_grants(
        &self,
        request: Request<ChangeGrantsRequest>,
    ) -> Reply<ChangeGrantsResponse> {
        let req = request.get_ref();
        let id = req.request_id.as_ref();
        self.access
            .begin_change(&request, id, || describe_change(req))?;
        let admin = administrator(request.extensions())?;
        let (req, timeout) = into_parts(request);
        let grants = Grants(&self.access);
        let changed = grants.change(admin, req, timeout).await?;
        Ok(Response::new(changed))
    }

    async fn list_grants(&self, request: Request<ListGrantsRequest>) -> Reply<ListGrantsResponse> {
        let (req, timeout) = into_parts(request);
        let grants = Grants(&self.access).list(req, timeout).await?;
        Ok(Response::new(grants))
    }

    async fn create_token(
        &self,
        request: Request<CreateTokenRequest>,
    ) -> Reply<ChangeGrantsResponse> {
        let req = request.get_ref();
        let id = req.request_id.as_ref();
        let command = || format!("create a token for {}", req.name);
        self.access.begin_change(&request, id, command)?;
        let admin = administrator(request.extensions())?;
        let (req, timeout) = into_parts(request);
        let grants = Grants(&self.access);
        let created = grants.create_token(admin, req, timeout).await?;
        Ok(Response::new(created))
    }

    async fn revoke_token(
        &self,
        request: Request<RevokeTokenRequest>,
    ) -> Reply<ChangeGrantsResponse> {
        let req = request.get_ref();
        let id = req.request_id.as_ref();
        let command = || format!("revoke token {}", req.id);
        self.access.begin_change(&request, id, command)?;
        let admin = administrator(request.extensions())?;
        let (req, timeout) = into_parts(request);
        let grants = Grants(&self.access);
        let revoked = grants.revoke_token(admin, req, timeout).await?;
        Ok(Response::new(revoked))
    }

    async fn list_tokens(&self, request: Request<ListTokensRequest>) -> Reply<ListTokensResponse> {
        let (req, timeout) = into_parts(request);
        let tokens = Grants(&self.access).list_tokens(req, timeout).await?;
        Ok(Response::new(tokens))
    }

    async fn status(&self, request: Request<StatusRequest>) -> Reply<StatusResponse> {
        let (stale, timeout) = (request.get_ref().stale, call_timeout(&request));
        let status = Overview(&self.access).status(stale, timeout).await?;
        Ok(Response::new(status))
    }

    async fn check_safety(
        &self,
        request: Request<CheckSafetyRequest>,
    ) -> Reply<CheckSafetyResponse> {
        let timeout = call_timeout(&request);
        let checked = safety::check(&self.access.group, request.into_inner(), timeout).await?;
        Ok(Response::new(checked))
    }

    async fn list_nodes(&self, request: Request<ListNodesRequest>) -> Reply<ListNodesResponse> {
        let (stale, timeout) = (request.get_ref().stale, call_timeout(&request));
        let nodes = Overview(&self.access).nodes(stale, timeout).await?;
        Ok(Response::new(nodes))
    }

    async fn list_shards(&self, request: Request<ListShardsRequest>) -> Reply<ListShardsResponse> {
        let (req, timeout) = into_parts(request);
        let shards = Overview(&self.access).shards(req, timeout).await?;
        Ok(Response::new(shards))
    }

    async fn list_failovers(
        &self,
        request: Request<ListFailoversRequest>,
    ) -> Reply<ListFailoversResponse> {
        let (req, timeout) = into_parts(request);
        let view = self.access.view(req.stale, timeout).await?;
        Ok(Response::new(self.failovers.list(&view, &req)))
    }

    async fn create_namespace(
        &self,
        request: Request<CreateNamespaceRequest>,
    ) -> Reply<NamespaceInfo> {
        let id = request.get_ref().request_id.as_ref();
        self.access.authorize(&request, id)?;
        let (req, timeout) = into_parts(request);
        let created = Namespaces(&self.access).create(req, timeout).await?;
        Ok(Response::new(created))
    }

    async fn alter_namespace(
        &self,
        request: Request<AlterNamespaceRequest>,
    ) -> Reply<NamespaceInfo> {
        let id = request.get_ref().request_id.as_ref();
        self.access.authorize(&request, id)?;
        let (req, timeout) = into_parts(request);
        let altered = Namespaces(&self.access).alter(req, timeout).await?;
        Ok(Response::new(altered))
    }

    async fn delete_namespace(
        &self,
        request: Request<DeleteNamespaceRequest>,
    ) -> Reply<DeleteNamespaceResponse> {
        let id = request.get_ref().request_id.as_ref();
        self.access.authorize(&request, id)?;
        let (req, timeout) = into_parts(request);
        let command = Command::DeleteNamespace { name: req.name };
        let revision = self.access.commit(req.request_id, command, timeout).await?;
        Ok(Response::new(DeleteNamespaceResponse { revision }))
    }

    async fn list_namespaces(
        &self,
        request: Request<ListNamespacesRequest>,
    ) -> Reply<ListNamespacesResponse> {
        principal_of(&request)?.check(request.get_ref())?;
        let (name, stale) = (&request.get_ref().name, request.get_ref().stale);
        let leader = leader::LeaderQuery {
            group: &self.access.group,
            deadline: Instant::now() + call_timeout(&request),
            stale,
        };
        let view = self.access.view(stale, call_timeout(&request)).await?;
        let mut listed = view.with(|tables| ListNamespacesResponse {
            namespaces: tables
                .namespaces()
                .filter(|it| name.is_empty() || it.name == *name)
                .map(|it| namespace(it, tables.shards_changing_mode(it)))
                .collect(),
            restoring: tables
                .pending_restores()
                .filter(|_| name.is_empty())
                .map(namespace_restore::progress)
                .collect(),
            revision: tables.revision().0,
        });
        leader.add_growth_progress(&mut listed.namespaces).await;
        Ok(Response::new(listed))
    }

    async fn list_sessions(
        &self,
        request: Request<ListSessionsRequest>,
    ) -> Reply<ListSessionsResponse> {
        let rights = principal_of(&request)?.rights()?;
        if let Err(refused) = rights.require(Right::Read, Resource::Cluster) {
            // The error carries the tables' clock, because any caller may create a client id, and client ids are dated
            // by that clock.
            let view = self.access.group.stale()?;
            let time_ms = view.with(|tables| tables.clock_ms());
            return Err(refused.with("table_time_ms", time_ms.to_string()).into());
        }
        let (req, timeout) = into_parts(request);
        let view = self.access.view(req.stale, timeout).await?;
        let sessions = view.with(|tables| sessions::list(tables, req.limit));
        Ok(Response::new(sessions))
    }

    async fn close_session(
        &self,
        request: Request<CloseSessionRequest>,
    ) -> Reply<CloseSessionResponse> {
        let timeout = call_timeout(&request);
        let client = to_client_id(&request.get_ref().client_id);
        let valid_id = client.as_ref().ok().copied();
        sessions::check_close(&self.access, &principal_of(&request)?, valid_id)?;
        let client = client?;
        // The command is idempotent, so it needs no request id from the caller.
        let revision = self
            .access
            .commit(None, Command::CloseSession { client }, timeout)
            .await?;
        Ok(Response::new(CloseSessionResponse { revision }))
    }

    async fn add_manager(&self, request: Request<AddManagerRequest>) -> Reply<ManagersResponse> {
        let req = request.get_ref();
        let command = || format!("add manager {} at {}", req.id, req.internal_address);
        self.access.begin_change(&request, None, command)?;
        let (req, timeout) = into_parts(request);
        if req.internal_address.is_empty() {
            return Err(Failure::field("internal_address", "internal_address is missing").into());
        }
        let node = ManagerNode {
            internal_address: req.internal_address,
            public_address: req.public_address,
        };
        let group = &self.access.group;
        group.add_manager(req.id, node, timeout).await?;
        let managers = group.managers_now(timeout).await?.into_iter();
        Ok(Response::new(ManagersResponse {
            managers: managers.map(manager_info).collect(),
        }))
    }

    async fn remove_manager(
        &self,
        request: Request<RemoveManagerRequest>,
    ) -> Reply<ManagersResponse> {
        let timeout = call_timeout(&request);
        let id = request.get_ref().id;
        let command = || format!("remove manager {id}");
        self.access.begin_change(&request, None, command)?;
        self.access.group.remove_manager(id, timeout).await?;
        // This manager may not have applied the removal yet, especially if it is the removed one.
        let mut managers = Overview(&self.access).managers();
        managers.retain(|manager| manager.id != id);
        Ok(Response::new(ManagersResponse { managers }))
    }

    async fn list_managers(
        &self,
        request: Request<ListManagersRequest>,
    ) -> Reply<ManagersResponse> {
        let timeout = call_timeout(&request);
        let managers = self.access.group.managers_now(timeout).await?;
        let mut managers: Vec<ManagerInfo> = managers.into_iter().map(manager_info).collect();
        let deadline = Instant::now() + timeout;
        Overview(&self.access)
            .leader(deadline, false)
            .add_liveness(&mut managers)
            .await;
        Ok(Response::new(ManagersResponse { managers }))
    }

    async fn get_settings(&self, request: Request<GetSettingsRequest>) -> Reply<SettingsResponse> {
        let (req, timeout) = into_parts(request);
        let settings = Settings(&self.access).show(req, timeout).await?;
        Ok(Response::new(settings))
    }

    async fn change_settings(
        &self,
        request: Request<ChangeSettingsRequest>,
    ) -> Reply<SettingsResponse> {
        let req = request.get_ref();
        let id = req.request_id.as_ref();
        self.access
            .begin_change(&request, id, || settings::describe_change(req))?;
        let (req, timeout) = into_parts(request);
        let settings = Settings(&self.access).change(req, timeout).await?;
        Ok(Response::new(settings))
    }

    async fn transfer_shard(
        &self,
        request: Request<TransferShardRequest>,
    ) -> Reply<TransferShardResponse> {
        // The timeout is shorter than the caller's, so that the error arrives before the caller's deadline.
        let timeout = call_timeout(&request).mul_f32(0.9).min(TRANSFER_TIMEOUT);
        let deadline = Instant::now() + timeout;
        self.access.begin_change(&request, None, || {
            let req = request.get_ref();
            let (namespace, shard) = (&req.namespace, req.shard);
            match req.target_node {
                0 => format!("move the primary of shard {shard} of {namespace}"),
                to => format!("move the primary of shard {shard} of {namespace} to node {to}"),
            }
        })?;
        let moved = PrimaryMove(&self.access)
            .run(request.into_inner(), deadline)
            .await?;
        Ok(Response::new(moved))
    }

    async fn declare_store_lost(
        &self,
        request: Request<DeclareStoreLostRequest>,
    ) -> Reply<DeclareStoreLostResponse> {
        lost_stores::declare(&self.access, request).await
    }

    async fn take_store_back(
        &self,
        request: Request<TakeStoreBackRequest>,
    ) -> Reply<TakeStoreBackResponse> {
        lost_stores::take_back(&self.access, request).await
    }

    async fn drain_node(&self, request: Request<DrainNodeRequest>) -> Reply<DrainNodeResponse> {
        let timeout = call_timeout(&request);
        let DrainNodeRequest { node, undo } = *request.get_ref();
        self.access.begin_change(&request, None, || match undo {
            true => format!("drain node {node} no more"),
            false => format!("drain node {node}"),
        })?;
        let command = Command::DrainNode {
            node: NodeId(node),
            drain: !undo,
        };
        // The command is idempotent, so it needs no request id from the caller.
        let revision = self.access.commit(None, command, timeout).await?;
        Ok(Response::new(DrainNodeResponse { revision }))
    }

    async fn remove_node(&self, request: Request<RemoveNodeRequest>) -> Reply<RemoveNodeResponse> {
        let timeout = call_timeout(&request);
        let node = NodeId(request.get_ref().node);
        let command = || format!("remove node {node}");
        self.access.begin_change(&request, None, command)?;
        let command = Command::RemoveNode { node };
        // The command is idempotent, so it needs no request id from the caller.
        let revision = self.access.commit(None, command, timeout).await?;
        Ok(Response::new(RemoveNodeResponse { revision }))
    }

    async fn show_promotion(
        &self,
        request: Request<ShowPromotionRequest>,
    ) -> Reply<ShowPromotionResponse> {
        let (req, timeout) = into_parts(request);
        let shown = ForcedPromotion(&self.access).show(req, timeout).await?;
        Ok(Response::new(shown))
    }

    async fn force_promotion(
        &self,
        request: Request<ForcePromotionRequest>,
    ) -> Reply<ForcePromotionResponse> {
        let req = request.get_ref();
        let id = req.request_id.as_ref();
        self.access.begin_change(&request, id, || {
            let (namespace, shard) = (&req.namespace, req.shard);
            format!(
                "force a promotion in shard {shard} of {namespace}, to node {}",
                req.target_node
            )
        })?;
        let (req, timeout) = into_parts(request);
        let forced = ForcedPromotion(&self.access).force(req, timeout).await?;
        Ok(Response::new(forced))
    }
}

/// Splits a call into its message and its timeout.
fn into_parts<T>(request: Request<T>) -> (T, Duration) {
    let timeout = call_timeout(&request);
    (request.into_inner(), timeout)
}
