//! Cluster administration: members, namespaces, sessions, managers and transfers of primaries.
//!
//! The calls are thin wrappers around the messages of `cluster.proto`. A command with a request id is retried under
//! that id. A transfer has no id, and a retry would move the shard again, so a lost response is reported as *outcome
//! unknown*.

use crate::check;
use crate::error::Error;
use crate::object::wire_request_id;
use crate::routing::any_server::{self, Call, Idempotent};
use crate::routing::managers;
use crate::session::Session;
use crate::shared::Shared;
use crate::transport::channel::Channel;
use bytes::Bytes;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Response, Status};
use understudy_proto::v1::{self, cluster_client::ClusterClient};
use understudy_proto::{ClientId, RequestId, StoreId};

type Stub = ClusterClient<Channel>;

/// A handle for cluster administration.
#[derive(Clone, Debug)]
pub struct Cluster {
    session: Session,
    /// Whether any manager may serve reads, instead of only the leader.
    stale: bool,
    retry_for: Option<Duration>,
}

macro_rules! rpc {
    ($self:ident, $kind:expr, $method:ident, $request:expr) => {{
        let request = $request;
        let deadline = $self.shared().deadline(None);
        $self.call_until(deadline, false, $kind, move |mut stub| {
            let request = request.clone();
            async move { stub.$method(request).await }
        })
    }};
}
pub(super) use rpc;

/// Makes a call that the server may block on. The request carries the deadline, and one attempt may use all of the
/// time.
macro_rules! long_rpc {
    ($self:ident, $kind:expr, $method:ident, $request:expr) => {{
        let request = $request;
        let deadline = $self.shared().deadline(None);
        $self.call_until(deadline, true, $kind, move |mut stub| {
            let mut request = tonic::Request::new(request.clone());
            request.set_timeout(deadline.saturating_duration_since(Instant::now()));
            async move { stub.$method(request).await }
        })
    }};
}
pub(super) use long_rpc;

impl Cluster {
    pub(crate) fn new(session: Session) -> Cluster {
        Cluster {
            session,
            stale: false,
            retry_for: None,
        }
    }

    pub(super) fn next_request_id(&self) -> RequestId {
        self.session.next_request_id()
    }

    /// Releases the request id, unless the outcome is unknown.
    pub(super) fn settle<T>(&self, id: RequestId, response: &Result<T, Error>) {
        self.session.settle(id, response);
    }

    pub(super) fn shared(&self) -> &Arc<Shared> {
        self.session.shared()
    }

    pub(super) fn is_stale(&self) -> bool {
        self.stale
    }

    /// Limits how long calls retry. A response that is arriving at that time is still awaited, up to the call's
    /// deadline.
    pub fn retry_for(mut self, time: Duration) -> Cluster {
        self.retry_for = Some(time);
        self
    }

    /// Lets any manager serve reads from its own copy of the tables. The result may be stale, but needs no leader.
    pub fn stale(mut self) -> Cluster {
        self.stale = true;
        self
    }

    pub async fn status(&self) -> Result<v1::StatusResponse, Error> {
        let stale = self.stale;
        rpc!(self, Idempotent::Read, status, v1::StatusRequest { stale }).await
    }

    /// Lists the obstacles to taking a process down. Poll with a growing `waited_ms` until there are none.
    pub async fn check_safety(
        &self,
        request: v1::CheckSafetyRequest,
    ) -> Result<v1::CheckSafetyResponse, Error> {
        rpc!(self, Idempotent::Read, check_safety, request).await
    }

    pub async fn nodes(&self) -> Result<v1::ListNodesResponse, Error> {
        let stale = self.stale;
        let request = v1::ListNodesRequest { stale };
        rpc!(self, Idempotent::Read, list_nodes, request).await
    }

    /// Lists the shards of one namespace, or of all if `namespace` is `None`.
    pub async fn shards(&self, namespace: Option<&str>) -> Result<v1::ListShardsResponse, Error> {
        let request = v1::ListShardsRequest {
            namespace: namespace.unwrap_or_default().to_string(),
            stale: self.stale,
        };
        rpc!(self, Idempotent::Read, list_shards, request).await
    }

    /// Lists the latest primary changes of one namespace, or of all. A `limit` of 0 returns all that are retained.
    pub async fn failovers(
        &self,
        namespace: Option<&str>,
        limit: u32,
    ) -> Result<v1::ListFailoversResponse, Error> {
        let request = v1::ListFailoversRequest {
            namespace: namespace.unwrap_or_default().to_string(),
            limit,
            stale: self.stale,
        };
        rpc!(self, Idempotent::Read, list_failovers, request).await
    }

    pub async fn namespaces(&self) -> Result<v1::ListNamespacesResponse, Error> {
        let stale = self.stale;
        let request = v1::ListNamespacesRequest {
            stale,
            name: String::new(),
        };
        rpc!(self, Idempotent::Read, list_namespaces, request).await
    }

    /// Returns one namespace, if it exists. The admin right on that namespace is enough.
    pub async fn find_namespace(&self, name: &str) -> Result<Option<v1::NamespaceInfo>, Error> {
        let request = v1::ListNamespacesRequest {
            stale: self.stale,
            name: name.to_string(),
        };
        let listed: v1::ListNamespacesResponse =
            rpc!(self, Idempotent::Read, list_namespaces, request).await?;
        Ok(listed.namespaces.into_iter().find(|it| it.name == name))
    }

    /// Creates a namespace. With `if_not_exists`, an existing namespace with the same name and policy is not an error.
    pub async fn create_namespace(
        &self,
        name: &str,
        policy: v1::NamespacePolicy,
        if_not_exists: bool,
    ) -> Result<v1::NamespaceInfo, Error> {
        check::name("name", name).map_err(Error::Invalid)?;
        let id = self.session.next_request_id();
        let request = v1::CreateNamespaceRequest {
            request_id: Some(wire_request_id(id)),
            name: name.to_string(),
            policy: Some(policy),
            if_not_exists,
        };
        rpc!(self, Idempotent::WithId(id), create_namespace, request).await
    }

    /// Changes a namespace's policy. Fields that are 0 or empty stay unchanged. A new mode is in effect once the
    /// namespace is listed with `shards_changing_mode` 0.
    pub async fn alter_namespace(
        &self,
        name: &str,
        policy: v1::NamespacePolicy,
    ) -> Result<v1::NamespaceInfo, Error> {
        self.alter(name, policy, None).await
    }

    /// Starts, checks or cancels the multiplication of a namespace's shards. The growth is over once the namespace is listed
    /// without `growth`.
    pub async fn grow_namespace(
        &self,
        name: &str,
        request: v1::GrowNamespaceRequest,
    ) -> Result<v1::NamespaceInfo, Error> {
        let policy = v1::NamespacePolicy {
            shards: request.shards,
            ..v1::NamespacePolicy::default()
        };
        self.alter(name, policy, Some(request)).await
    }

    async fn alter(
        &self,
        name: &str,
        policy: v1::NamespacePolicy,
        grow: Option<v1::GrowNamespaceRequest>,
    ) -> Result<v1::NamespaceInfo, Error> {
        check::name("name", name).map_err(Error::Invalid)?;
        let id = self.session.next_request_id();
        let request = v1::AlterNamespaceRequest {
            request_id: Some(wire_request_id(id)),
            name: name.to_string(),
            policy: Some(policy),
            grow,
        };
        rpc!(self, Idempotent::WithId(id), alter_namespace, request).await
    }

    pub async fn delete_namespace(&self, name: &str) -> Result<v1::DeleteNamespaceResponse, Error> {
        check::name("name", name).map_err(Error::Invalid)?;
        let id = self.session.next_request_id();
        let request = v1::DeleteNamespaceRequest {
            request_id: Some(wire_request_id(id)),
            name: name.to_string(),
        };
        rpc!(self, Idempotent::WithId(id), delete_namespace, request).await
    }

    /// Lists client sessions. `limit` is at most 10,000, and 0 means 1,000.
    pub async fn sessions(&self, limit: u32) -> Result<v1::ListSessionsResponse, Error> {
        let stale = self.stale;
        let request = v1::ListSessionsRequest { limit, stale };
        rpc!(self, Idempotent::Read, list_sessions, request).await
    }

    /// Closes a client's session. Its client id can never be used again.
    pub async fn close_session(&self, client: ClientId) -> Result<v1::CloseSessionResponse, Error> {
        let client_id = Bytes::copy_from_slice(&client.to_bytes());
        let request = v1::CloseSessionRequest { client_id };
        rpc!(self, Idempotent::Repeatable, close_session, request).await
    }

    pub async fn managers(&self) -> Result<v1::ManagersResponse, Error> {
        let request = v1::ListManagersRequest {};
        rpc!(self, Idempotent::Read, list_managers, request).await
    }

    /// Adds a manager, which joins as a Raft learner first. Addresses are host:port.
    pub async fn add_manager(
        &self,
        id: u64,
        internal_address: &str,
        public_address: &str,
    ) -> Result<v1::ManagersResponse, Error> {
        let request = v1::AddManagerRequest {
            id,
            internal_address: internal_address.to_string(),
            public_address: public_address.to_string(),
        };
        long_rpc!(self, Idempotent::Repeatable, add_manager, request).await
    }

    pub async fn remove_manager(&self, id: u64) -> Result<v1::ManagersResponse, Error> {
        let request = v1::RemoveManagerRequest { id };
        long_rpc!(self, Idempotent::Repeatable, remove_manager, request).await
    }

    /// Returns the cluster's timing settings.
    pub async fn settings(&self) -> Result<v1::SettingsResponse, Error> {
        let stale = self.stale;
        let request = v1::GetSettingsRequest { stale };
        rpc!(self, Idempotent::Read, get_settings, request).await
    }

    /// Changes timing settings while the cluster runs. Unset fields stay unchanged.
    pub async fn change_settings(
        &self,
        change: v1::SettingsChange,
    ) -> Result<v1::SettingsResponse, Error> {
        let id = self.session.next_request_id();
        let request = v1::ChangeSettingsRequest {
            request_id: Some(wire_request_id(id)),
            change: Some(change),
            ..v1::ChangeSettingsRequest::default()
        };
        rpc!(self, Idempotent::WithId(id), change_settings, request).await
    }

    /// Moves the primary of a shard to the node `target`. With `None`, the managers choose the node.
    pub async fn transfer(
        &self,
        namespace: &str,
        shard: u32,
        target: Option<u64>,
    ) -> Result<v1::TransferShardResponse, Error> {
        check::name("namespace", namespace).map_err(Error::Invalid)?;
        let request = v1::TransferShardRequest {
            namespace: namespace.to_string(),
            shard,
            target_node: target.unwrap_or(0),
        };
        long_rpc!(self, Idempotent::Once, transfer_shard, request).await
    }

    /// Declares that a store (a node's data directory) will never return. Data that only this store had is lost.
    pub async fn declare_store_lost(
        &self,
        node: u64,
        store: StoreId,
    ) -> Result<v1::DeclareStoreLostResponse, Error> {
        let store_id = Bytes::copy_from_slice(&store.to_bytes());
        let request = v1::DeclareStoreLostRequest { node, store_id };
        rpc!(self, Idempotent::Repeatable, declare_store_lost, request).await
    }

    /// Reverts [`Cluster::declare_store_lost`], so that the node may use the store again.
    pub async fn take_store_back(
        &self,
        node: u64,
        store: StoreId,
    ) -> Result<v1::TakeStoreBackResponse, Error> {
        let store_id = Bytes::copy_from_slice(&store.to_bytes());
        let request = v1::TakeStoreBackRequest { node, store_id };
        rpc!(self, Idempotent::Repeatable, take_store_back, request).await
    }

    /// Drains a node: its primaries move away, and so do its replicas if other nodes can take them. `undo` puts the node
    /// back into use. [`Cluster::nodes`] shows what remains on it.
    pub async fn drain_node(&self, node: u64, undo: bool) -> Result<v1::DrainNodeResponse, Error> {
        let request = v1::DrainNodeRequest { node, undo };
        rpc!(self, Idempotent::Repeatable, drain_node, request).await
    }

    /// Permanently removes a node that has no replicas left.
    pub async fn remove_node(&self, node: u64) -> Result<v1::RemoveNodeResponse, Error> {
        let request = v1::RemoveNodeRequest { node };
        rpc!(self, Idempotent::Repeatable, remove_node, request).await
    }

    /// Shows which requests a forced promotion would lose, as far as that is known. Lists up to `limit` requests (0
    /// means 100) that follow the log position `after`.
    pub async fn show_promotion(
        &self,
        namespace: &str,
        shard: u32,
        target: u64,
        after: Option<v1::Pair>,
        limit: u32,
    ) -> Result<v1::ShowPromotionResponse, Error> {
        check::name("namespace", namespace).map_err(Error::Invalid)?;
        let request = v1::ShowPromotionRequest {
            namespace: namespace.to_string(),
            shard,
            target_node: target,
            after,
            limit,
        };
        rpc!(self, Idempotent::Read, show_promotion, request).await
    }

    /// Makes a replica primary even if other replicas have more records. `state` comes from [`Cluster::show_promotion`].
    /// `stopped` is the node and incarnation of the old primary's process, if the caller guarantees that this process
    /// has stopped.
    pub async fn force_promotion(
        &self,
        namespace: &str,
        shard: u32,
        target: u64,
        state: &str,
        stopped: Option<(u64, u64)>,
    ) -> Result<v1::ForcePromotionResponse, Error> {
        check::name("namespace", namespace).map_err(Error::Invalid)?;
        let id = self.session.next_request_id();
        let (stopped_node, stopped_incarnation) = stopped.unwrap_or_default();
        let request = v1::ForcePromotionRequest {
            request_id: Some(wire_request_id(id)),
            namespace: namespace.to_string(),
            shard,
            target_node: target,
            state: state.to_string(),
            stopped_node,
            stopped_incarnation,
        };
        long_rpc!(self, Idempotent::WithId(id), force_promotion, request).await
    }

    /// Calls the managers, and releases the request id of `kind` unless the outcome is unknown.
    pub(super) async fn call_until<T, F, R>(
        &self,
        deadline: Instant,
        is_long: bool,
        kind: Idempotent,
        send: F,
    ) -> Result<T, Error>
    where
        F: Fn(Stub) -> R,
        R: Future<Output = Result<Response<T>, Status>>,
    {
        let shared = self.session.shared();
        let send = |channel| send(stub(channel));
        // A stale read goes to several managers at once, because most may be down and a dead machine sends no error.
        let any_manager = self.stale && matches!(kind, Idempotent::Read);
        // Try the configured endpoints before discovering the managers: a manager holds a discovery request until it
        // has a leader.
        if any_manager && shared.managers().is_empty() {
            let call = Call::new(shared.seeds(), deadline, kind);
            if let Some(response) = any_server::first_response(shared, &call, &send).await {
                return Ok(response);
            }
        }
        let retry_until = self.retry_for.map(|time| shared.deadline(Some(time)));
        let retry_until = retry_until.map_or(deadline, |until| until.min(deadline));
        let servers = managers::find(shared, retry_until).await;
        let call = Call::new(servers, deadline, kind).for_managers();
        let call = call.retry_until(retry_until);
        let call = match is_long {
            true => call.long_running(),
            false => call,
        };
        if any_manager
            && let Some(response) = any_server::first_response(shared, &call, &send).await
        {
            return Ok(response);
        }
        let response = any_server::call(shared, call, send).await;
        if let Idempotent::WithId(id) = kind {
            self.settle(id, &response);
        }
        response
    }
}

fn stub(channel: Channel) -> Stub {
    let limit = understudy_proto::limits::LIST_BYTES_MAX;
    ClusterClient::new(channel).max_decoding_message_size(limit)
}
