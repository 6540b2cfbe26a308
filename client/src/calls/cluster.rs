//! Running the cluster: members, namespaces, sessions, managers, transfers.
//!
//! Thin: the messages are those of `cluster.proto`. Commands that bear a request id are retried under it; a transfer,
//! which bears none and would move the shard again, is told as *outcome unknown* when its answer is lost.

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

/// The cluster's management.
#[derive(Clone, Debug)]
pub struct Cluster {
    session: Session,
    stale: bool,
    retry_for: Option<Duration>,
}

macro_rules! ask {
    ($self:ident, $kind:expr, $method:ident, $request:expr) => {{
        let request = $request;
        $self.call($kind, move |mut stub: Stub| {
            let request = request.clone();
            async move { stub.$method(request).await }
        })
    }};
}

/// A call that the server waits over: it is told how long, and one attempt gets all the time.
macro_rules! ask_patiently {
    ($self:ident, $kind:expr, $method:ident, $request:expr) => {{
        let request = $request;
        let deadline = $self.session.shared().deadline(None);
        $self.call_until(deadline, true, $kind, move |mut stub: Stub| {
            let mut request = tonic::Request::new(request.clone());
            request.set_timeout(deadline.saturating_duration_since(Instant::now()));
            async move { stub.$method(request).await }
        })
    }};
}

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

    /// What was answered needs no memory of its id.
    pub(super) fn settle<T>(&self, id: RequestId, answer: &Result<T, Error>) {
        self.session.settle(id, answer);
    }

    pub(super) fn shared(&self) -> &Arc<Shared> {
        self.session.shared()
    }

    pub(super) fn is_stale(&self) -> bool {
        self.stale
    }

    /// Calls give up after this time, unless a response is arriving then. The deadline still bounds the whole call.
    pub fn retry_for(mut self, time: Duration) -> Cluster {
        self.retry_for = Some(time);
        self
    }

    /// Reads answered from the asked manager's own copy, which may be old: also without a leader.
    pub fn stale(mut self) -> Cluster {
        self.stale = true;
        self
    }

    pub async fn status(&self) -> Result<v1::StatusResponse, Error> {
        let stale = self.stale;
        ask!(self, Idempotent::Read, status, v1::StatusRequest { stale }).await
    }

    pub async fn nodes(&self) -> Result<v1::ListNodesResponse, Error> {
        let stale = self.stale;
        let request = v1::ListNodesRequest { stale };
        ask!(self, Idempotent::Read, list_nodes, request).await
    }

    /// The shards of one namespace; `None`: of all.
    pub async fn shards(&self, namespace: Option<&str>) -> Result<v1::ListShardsResponse, Error> {
        let request = v1::ListShardsRequest {
            namespace: namespace.unwrap_or_default().to_string(),
            stale: self.stale,
        };
        ask!(self, Idempotent::Read, list_shards, request).await
    }

    /// The latest changes of primaries, at most so many (0: all that are kept), of one namespace or of all.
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
        ask!(self, Idempotent::Read, list_failovers, request).await
    }

    pub async fn namespaces(&self) -> Result<v1::ListNamespacesResponse, Error> {
        let stale = self.stale;
        let request = v1::ListNamespacesRequest { stale };
        ask!(self, Idempotent::Read, list_namespaces, request).await
    }

    /// `if_not_exists`: one of the same name and policy is no error.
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
        let answer = ask!(self, Idempotent::WithId(id), create_namespace, request).await;
        self.session.settle(id, &answer);
        answer
    }

    /// Fields that are 0 or empty stay as they are.
    pub async fn alter_namespace(
        &self,
        name: &str,
        policy: v1::NamespacePolicy,
    ) -> Result<v1::NamespaceInfo, Error> {
        check::name("name", name).map_err(Error::Invalid)?;
        let id = self.session.next_request_id();
        let request = v1::AlterNamespaceRequest {
            request_id: Some(wire_request_id(id)),
            name: name.to_string(),
            policy: Some(policy),
        };
        let answer = ask!(self, Idempotent::WithId(id), alter_namespace, request).await;
        self.session.settle(id, &answer);
        answer
    }

    pub async fn delete_namespace(&self, name: &str) -> Result<v1::DeleteNamespaceResponse, Error> {
        check::name("name", name).map_err(Error::Invalid)?;
        let id = self.session.next_request_id();
        let request = v1::DeleteNamespaceRequest {
            request_id: Some(wire_request_id(id)),
            name: name.to_string(),
        };
        let answer = ask!(self, Idempotent::WithId(id), delete_namespace, request).await;
        self.session.settle(id, &answer);
        answer
    }

    /// At most 10,000; 0: 1,000.
    pub async fn sessions(&self, limit: u32) -> Result<v1::ListSessionsResponse, Error> {
        let stale = self.stale;
        let request = v1::ListSessionsRequest { limit, stale };
        ask!(self, Idempotent::Read, list_sessions, request).await
    }

    /// Ends a client id for ever.
    pub async fn close_session(&self, client: ClientId) -> Result<v1::CloseSessionResponse, Error> {
        let client_id = Bytes::copy_from_slice(&client.to_bytes());
        let request = v1::CloseSessionRequest { client_id };
        ask!(self, Idempotent::Repeatable, close_session, request).await
    }

    pub async fn managers(&self) -> Result<v1::ManagersResponse, Error> {
        let request = v1::ListManagersRequest {};
        ask!(self, Idempotent::Read, list_managers, request).await
    }

    /// Makes a further manager join, as a learner first. Addresses are host:port.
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
        ask_patiently!(self, Idempotent::Repeatable, add_manager, request).await
    }

    pub async fn remove_manager(&self, id: u64) -> Result<v1::ManagersResponse, Error> {
        let request = v1::RemoveManagerRequest { id };
        ask_patiently!(self, Idempotent::Repeatable, remove_manager, request).await
    }

    /// The lengths of time that the cluster goes by.
    pub async fn settings(&self) -> Result<v1::SettingsResponse, Error> {
        let stale = self.stale;
        let request = v1::GetSettingsRequest { stale };
        ask!(self, Idempotent::Read, get_settings, request).await
    }

    /// Changes some of them while the cluster runs; what is unset stays as it is.
    pub async fn change_settings(
        &self,
        change: v1::SettingsChange,
    ) -> Result<v1::SettingsResponse, Error> {
        let id = self.session.next_request_id();
        let request = v1::ChangeSettingsRequest {
            request_id: Some(wire_request_id(id)),
            change: Some(change),
        };
        let answer = ask!(self, Idempotent::WithId(id), change_settings, request).await;
        self.session.settle(id, &answer);
        answer
    }

    /// Moves the primary of a shard; without a target the tables choose.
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
        ask_patiently!(self, Idempotent::Once, transfer_shard, request).await
    }

    /// A person declares that a store will never come back; what it alone held is lost.
    pub async fn declare_store_lost(
        &self,
        node: u64,
        store: StoreId,
    ) -> Result<v1::DeclareStoreLostResponse, Error> {
        let store_id = Bytes::copy_from_slice(&store.to_bytes());
        let request = v1::DeclareStoreLostRequest { node, store_id };
        ask!(self, Idempotent::Repeatable, declare_store_lost, request).await
    }

    /// A store that was declared lost is there all the same: its node may use it again.
    pub async fn take_store_back(
        &self,
        node: u64,
        store: StoreId,
    ) -> Result<v1::TakeStoreBackResponse, Error> {
        let store_id = Bytes::copy_from_slice(&store.to_bytes());
        let request = v1::TakeStoreBackRequest { node, store_id };
        ask!(self, Idempotent::Repeatable, take_store_back, request).await
    }

    /// A person wants a node empty: its primaries move away, and where other nodes may take them its copies. `undo`: it is to
    /// be used again. What is left shows in [`Cluster::nodes`].
    pub async fn drain_node(&self, node: u64, undo: bool) -> Result<v1::DrainNodeResponse, Error> {
        let request = v1::DrainNodeRequest { node, undo };
        ask!(self, Idempotent::Repeatable, drain_node, request).await
    }

    /// A node that holds nothing any more leaves the cluster for good.
    pub async fn remove_node(&self, node: u64) -> Result<v1::RemoveNodeResponse, Error> {
        let request = v1::RemoveNodeRequest { node };
        ask!(self, Idempotent::Repeatable, remove_node, request).await
    }

    /// What a forced promotion would lose, as far as it can be known; requests after a log position, at most so many (0: 100).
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
        ask!(self, Idempotent::Read, show_promotion, request).await
    }

    /// Makes a copy primary though others may have more. `state`: of what was shown. `stopped`: node and incarnation of the old
    /// primary's process, of which the caller says that it has stopped.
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
        let answer = ask_patiently!(self, Idempotent::WithId(id), force_promotion, request).await;
        self.session.settle(id, &answer);
        answer
    }

    pub(super) async fn call<T, F, R>(&self, kind: Idempotent, ask: F) -> Result<T, Error>
    where
        F: Fn(Stub) -> R,
        R: Future<Output = Result<Response<T>, Status>>,
    {
        let deadline = self.session.shared().deadline(None);
        self.call_until(deadline, false, kind, ask).await
    }

    pub(super) async fn call_until<T, F, R>(
        &self,
        deadline: Instant,
        patient: bool,
        kind: Idempotent,
        ask: F,
    ) -> Result<T, Error>
    where
        F: Fn(Stub) -> R,
        R: Future<Output = Result<Response<T>, Status>>,
    {
        let shared = self.session.shared();
        let ask = |channel| ask(stub(channel));
        // Most managers may be gone, and a machine that is gone does not say so.
        let anyone_will_do = self.stale && matches!(kind, Idempotent::Read);
        // Before the managers are looked for: one that is asked for them waits for its leader.
        if anyone_will_do && shared.managers().is_empty() {
            let call = Call::new(shared.seeds(), deadline, kind);
            if let Some(answer) = any_server::first_answer(shared, &call, &ask).await {
                return Ok(answer);
            }
        }
        let retry_until = self.retry_for.map(|time| shared.deadline(Some(time)));
        let retry_until = retry_until.map_or(deadline, |until| until.min(deadline));
        let servers = managers::find(shared, retry_until).await;
        let call = Call::new(servers, deadline, kind).of_managers();
        let call = call.retry_until(retry_until);
        let call = match patient {
            true => call.patient(),
            false => call,
        };
        if anyone_will_do && let Some(answer) = any_server::first_answer(shared, &call, &ask).await
        {
            return Ok(answer);
        }
        any_server::call(shared, call, ask).await
    }
}

fn stub(channel: Channel) -> Stub {
    let limit = understudy_proto::limits::LIST_BYTES_MAX;
    ClusterClient::new(channel).max_decoding_message_size(limit)
}
