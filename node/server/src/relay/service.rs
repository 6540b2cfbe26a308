//! The `Distribution` service of a relay: subscribers and further relays, served from its cache.

use super::hub::Hub;
use crate::distribution::{Role, SubscribeOut, SubscriberStream, begin};
use futures::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status, Streaming};
use understudy_ports::access::who;
use understudy_ports::config::{RelayConfig, is_unspecified};
use understudy_ports::ports::advertised;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::{SUBSCRIBERS_CATCHING_UP_MAX, SUBSCRIBERS_MAX};
use understudy_proto::scope::Scope;
use understudy_proto::v1::distribution_server::Distribution;
use understudy_proto::v1::subscribe_request::Begin;
use understudy_proto::v1::subscribe_response::Begun;
use understudy_proto::v1::{
    ListSubscribersRequest, ListSubscribersResponse, SubscribeRequest, TellRequest, TellResponse,
};

/// Subscribers of a list when the caller does not say.
const LISTED_DEFAULT: usize = 1_000;

/// The service on a relay's public port.
#[derive(Clone, Debug)]
pub struct RelayServer {
    hub: Arc<Hub>,
    turns: Arc<Semaphore>,
    about: Arc<About>,
}

/// What it serves, and where it is reached.
#[derive(Debug)]
struct About {
    namespace: String,
    scope: Scope,
    site: String,
    inside: String,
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
        let about = About {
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
            turns: Arc::new(Semaphore::new(SUBSCRIBERS_CATCHING_UP_MAX)),
            about: Arc::new(about),
        }
    }

    /// Where it is reached by whoever is at that site. Subscribers of a relay are told of no node: those may be out of their reach, and are
    /// not to be overrun when the relay ends.
    fn addresses(&self, site: &str) -> Vec<String> {
        let address = match site == self.about.site {
            true => &self.about.inside,
            false => &self.about.outside,
        };
        let address = Some(address).filter(|address| !is_unspecified(address));
        address.cloned().into_iter().collect()
    }

    fn check_namespace(&self, asked: &str) -> Result<(), Failure> {
        let served = &self.about.namespace;
        if asked == served {
            return Ok(());
        }
        let why =
            format!("this relay serves the namespace '{served}' and no other; ask another server");
        Err(Failure::no(Reason::PeerUnreachable, why))
    }

    /// The scope of a subscriber, if the relay has all of it.
    fn scope(&self, begin: &Begin) -> Result<Scope, Failure> {
        let scope = Scope::new(begin.scope.clone())?;
        if self.about.scope.covers(&scope) {
            return Ok(scope);
        }
        let own = self.about.scope.prefixes().iter();
        let own: Vec<String> = own
            .map(|prefix| format!("'{}'", prefix.escape_ascii()))
            .collect();
        let why = format!(
            "this relay has only what begins with {}; ask another server, or add to the scope in its settings",
            own.join(", ")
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
    ) -> Result<Response<SubscribeOut>, Status> {
        let (_, begin, said) = begin::first(request).await?;
        self.check_namespace(&begin.namespace)?;
        let scope = self.scope(&begin)?;
        let Some((cluster_id, namespace_id)) = self.hub.of() else {
            let why =
                "this relay has nothing yet, for no server gave it a first state; ask another one";
            return Err(Failure::no(Reason::Starting, why).into());
        };
        if !self.hub.covers(&scope) {
            let why = "this relay's scope was changed, and the relay has not received the added keys yet; ask another server";
            return Err(Failure::no(Reason::Starting, why).into());
        }
        let has = begin.has.as_ref();
        let (name, server) = (&begin.namespace, begin::Server::Relay);
        let has = has.map(|has| begin::known(has, &cluster_id, namespace_id, name, server));
        let has = has.transpose()?;
        let role = Role::of(&begin);
        let mut way = self.hub.way();
        let relays = match role {
            Role::Relay => way.borrow_and_update().clone(),
            _ => Vec::new(),
        };
        let begun = Begun {
            cluster_id,
            namespace_id,
            addresses: self.addresses(&begin.site),
            relays,
            takes_moves: true,
        };
        let place = self.hub.feed.enter(begin::listed(begin, has.as_ref()))?;
        let subscriber = SubscriberStream {
            source: self.hub.clone(),
            place,
            turns: self.turns.clone(),
            role,
            scope,
            has,
        };
        // Whoever relays has to know whether it comes through itself.
        let other_way = async move {
            if role != Role::Relay || way.changed().await.is_err() {
                pending::<()>().await;
            }
            let why = "this relay follows another server now; begin another stream";
            Failure::no(Reason::Starting, why)
        };
        Ok(Response::new(subscriber.start(begun, said, other_way)))
    }

    /// Those who are connected here, or to relays that follow this one.
    async fn list_subscribers(
        &self,
        request: Request<ListSubscribersRequest>,
    ) -> Result<Response<ListSubscribersResponse>, Status> {
        let who = who(&request)?;
        let asked = request.into_inner();
        who.check(&asked)?;
        self.check_namespace(&asked.namespace)?;
        let limit = match asked.limit as usize {
            0 => LISTED_DEFAULT,
            limit => limit.min(SUBSCRIBERS_MAX),
        };
        let (mut subscribers, newest) = self.hub.feed.list();
        let total = subscribers.len() as u32;
        subscribers.sort_by(|a, b| (&a.name, &a.subscriber_id).cmp(&(&b.name, &b.subscriber_id)));
        subscribers.truncate(limit);
        Ok(Response::new(ListSubscribersResponse {
            subscribers,
            total,
            newest: Some(understudy_ports::wire::log_position(newest)),
            ..ListSubscribersResponse::default()
        }))
    }

    async fn tell(&self, _: Request<TellRequest>) -> Result<Response<TellResponse>, Status> {
        let why = "a relay decides nothing, and passes on only what its subscribers say on their streams; ask a node";
        Err(Failure::no(Reason::Unimplemented, why).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscribers_elsewhere_are_told_the_address_outside() {
        let mut config = RelayConfig {
            site: "eu".to_string(),
            ..RelayConfig::default()
        };
        let told = |config: &RelayConfig, site| {
            let (scope, bound) = (Scope::new(["".into()]), "0.0.0.0:7425".parse());
            let server = RelayServer::new(Arc::default(), config, scope.unwrap(), bound.unwrap());
            server.addresses(site)
        };
        assert!(told(&config, "eu").is_empty(), "nobody reaches that");
        config.advertise.inside = "10.1.0.5:7425".to_string();
        assert_eq!(told(&config, "us"), ["10.1.0.5:7425"]);
        config.advertise.outside = "gate.example:9000".to_string();
        assert_eq!(told(&config, "eu"), ["10.1.0.5:7425"]);
        assert_eq!(told(&config, "us"), ["gate.example:9000"]);
    }
}
