//! The `Distribution` service of a relay: subscribers and further relays, served from its cache.

use super::hub::Hub;
use crate::distribution::{Role, SubscribeOut, SubscriberStream, begin, keep_first_by_name};
use futures::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Streaming};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::SUBSCRIBERS_CATCHING_UP_MAX;
use understudy_proto::scope::Scope;
use understudy_proto::v1::distribution_server::Distribution;
use understudy_proto::v1::subscribe_request::Begin;
use understudy_proto::v1::subscribe_response::Begun;
use understudy_proto::v1::{
    ListSubscribersRequest, ListSubscribersResponse, SubscribeRequest, TellRequest, TellResponse,
};
use understudy_runtime::access::principal_of;
use understudy_runtime::config::{RelayConfig, is_unspecified};
use understudy_runtime::listening::Reply;
use understudy_runtime::ports::advertised;

/// The service on a relay's public port.
#[derive(Clone, Debug)]
pub struct RelayServer {
    hub: Arc<Hub>,
    catch_up_permits: Arc<Semaphore>,
    info: Arc<RelayInfo>,
}

/// The data that the relay serves, and its addresses.
#[derive(Debug)]
struct RelayInfo {
    namespace: String,
    scope: Scope,
    site: String,
    /// The advertised address for callers at the relay's own site.
    inside: String,
    /// The advertised address for callers at other sites.
    outside: String,
}

impl RelayServer {
    pub fn new(
        hub: Arc<Hub>,
        config: &RelayConfig,
        scope: Scope,
        bound: SocketAddr,
    ) -> RelayServer {
        let inside = advertised(&config.advertise.inside, bound);
        let info = RelayInfo {
            namespace: config.namespace.clone(),
            scope,
            site: config.site.clone(),
            outside: match config.advertise.outside.as_str() {
                "" => inside.clone(),
                outside => outside.to_string(),
            },
            inside,
        };
        RelayServer {
            hub,
            catch_up_permits: Arc::new(Semaphore::new(SUBSCRIBERS_CATCHING_UP_MAX)),
            info: Arc::new(info),
        }
    }

    /// Returns the relay's address for a caller at `site`. Node addresses are never returned: subscribers may be unable
    /// to reach the nodes, and must not overrun them when the relay stops.
    fn addresses(&self, site: &str) -> Vec<String> {
        let address = match site == self.info.site {
            true => &self.info.inside,
            false => &self.info.outside,
        };
        let address = Some(address).filter(|address| !is_unspecified(address));
        address.cloned().into_iter().collect()
    }

    fn check_namespace(&self, requested: &str) -> Result<(), Failure> {
        let own_namespace = &self.info.namespace;
        if requested == own_namespace {
            return Ok(());
        }
        let why = format!(
            "this relay serves the namespace '{own_namespace}' and no other; ask another server"
        );
        Err(Failure::no(Reason::PeerUnreachable, why))
    }

    /// Returns the subscriber's scope, if the relay's scope covers it.
    fn scope(&self, begin: &Begin) -> Result<Scope, Failure> {
        let scope = Scope::new(begin.scope.clone())?;
        if self.info.scope.covers(&scope) {
            return Ok(scope);
        }
        let prefixes = self.info.scope.prefixes().iter();
        let prefixes: Vec<String> = prefixes
            .map(|prefix| format!("'{}'", prefix.escape_ascii()))
            .collect();
        let why = format!(
            "this relay has only keys that begin with {}; ask another server, or add to the scope in its settings",
            prefixes.join(", ")
        );
        Err(Failure::no(Reason::PeerUnreachable, why))
    }
}

#[tonic::async_trait]
impl Distribution for RelayServer {
    type SubscribeStream = SubscribeOut;

    async fn subscribe(
        &self,
        request: Request<Streaming<SubscribeRequest>>,
    ) -> Reply<SubscribeOut> {
        let (_, begin, incoming) = begin::receive(request).await?;
        self.check_namespace(&begin.namespace)?;
        let scope = self.scope(&begin)?;
        let Some((cluster_id, namespace_id)) = self.hub.origin() else {
            let why =
                "this relay has nothing yet: it has not received a first state; try another server";
            return Err(Failure::no(Reason::Starting, why).into());
        };
        if !self.hub.covers(&scope) {
            let why = "this relay's scope was changed, and the relay has not received the added keys yet; ask another server";
            return Err(Failure::no(Reason::Starting, why).into());
        }
        let resume_from = begin.has.as_ref();
        let (name, server) = (&begin.namespace, begin::Server::Relay);
        let resume_from = resume_from.map(|resume_from| {
            begin::held_state(resume_from, &cluster_id, namespace_id, name, server)
        });
        let resume_from = resume_from.transpose()?;
        let role = Role::from_begin(&begin);
        let mut chain = self.hub.chain();
        let relays = match role {
            Role::Relay => chain.borrow_and_update().clone(),
            _ => Vec::new(),
        };
        let begun = Begun {
            cluster_id,
            namespace_id,
            addresses: self.addresses(&begin.site),
            relays,
            takes_moves: true,
        };
        let membership = self
            .hub
            .feed
            .add(begin::to_entry(begin, resume_from.as_ref()))?;
        let subscriber = SubscriberStream {
            source: self.hub.clone(),
            membership,
            permits: self.catch_up_permits.clone(),
            role,
            scope,
            held: resume_from,
        };
        // The chain is the list of relays between this relay and the cluster. When it changes, a downstream relay must
        // reconnect, to check for a cycle again.
        let chain_changed = async move {
            if role != Role::Relay || chain.changed().await.is_err() {
                pending::<()>().await;
            }
            let why = "this relay follows another server now; open a new stream";
            Failure::no(Reason::Starting, why)
        };
        Ok(Response::new(subscriber.start(
            begun,
            incoming,
            chain_changed,
        )))
    }

    /// Lists the subscribers connected to this relay, or to relays downstream of it.
    async fn list_subscribers(
        &self,
        request: Request<ListSubscribersRequest>,
    ) -> Reply<ListSubscribersResponse> {
        let caller = principal_of(&request)?;
        let request = request.into_inner();
        caller.check(&request)?;
        self.check_namespace(&request.namespace)?;

        let (mut subscribers, newest) = self.hub.feed.list();
        let total = subscribers.len() as u32;
        keep_first_by_name(&mut subscribers, request.limit);
        Ok(Response::new(ListSubscribersResponse {
            subscribers,
            total,
            newest: Some(understudy_wire::log_position(newest)),
            ..ListSubscribersResponse::default()
        }))
    }

    async fn tell(&self, _: Request<TellRequest>) -> Reply<TellResponse> {
        let why = "a relay only forwards messages from its subscribers' streams; send this call to a node";
        Err(Failure::no(Reason::Unimplemented, why).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscribers_at_other_sites_get_the_outside_address() {
        let mut config = RelayConfig {
            site: "eu".to_string(),
            ..RelayConfig::default()
        };
        let addresses = |config: &RelayConfig, site| {
            let (scope, bound) = (Scope::new(["".into()]), "0.0.0.0:7425".parse());
            let server = RelayServer::new(Arc::default(), config, scope.unwrap(), bound.unwrap());
            server.addresses(site)
        };
        assert!(
            addresses(&config, "eu").is_empty(),
            "0.0.0.0 is not advertised"
        );
        config.advertise.inside = "10.1.0.5:7425".to_string();
        assert_eq!(addresses(&config, "us"), ["10.1.0.5:7425"]);
        config.advertise.outside = "gate.example:9000".to_string();
        assert_eq!(addresses(&config, "eu"), ["10.1.0.5:7425"]);
        assert_eq!(addresses(&config, "us"), ["gate.example:9000"]);
    }
}
