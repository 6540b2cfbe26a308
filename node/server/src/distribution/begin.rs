//! Reads and validates the first message (`Begin`) of a subscription, for both nodes and relays.

use std::ops::RangeInclusive;
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Request, Status, Streaming};
use understudy_proto::SubscriberId;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::{CONSENT_SCOPE_BYTES_MAX, NAME_BYTES_MAX};
use understudy_proto::scope::Scope;
use understudy_proto::v1::SubscribeRequest;
use understudy_proto::v1::list_subscribers_response::Subscriber;
use understudy_proto::v1::subscribe_request::{Begin, Has, Kind};
use understudy_protocol::feed::{self, SubscriberState};
use understudy_runtime::access::{Principal, principal_of};
use understudy_wire as wire;

/// The time limit for the first message.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The allowed range of `keep_ms`: the time that a subscriber may be silent before its consent is no longer required.
const KEEP_MS: RangeInclusive<u32> = 1_000..=3_600_000;

/// Reads, authorizes and validates the first message. The stream is ended if the caller later loses the permission.
pub async fn receive(
    request: Request<Streaming<SubscribeRequest>>,
) -> Result<(Principal, Begin, Streaming<SubscribeRequest>), Status> {
    let caller = principal_of(&request)?;
    let mut incoming = request.into_inner();
    let timed_out = |_| Failure::no(Reason::DeadlinePassed, "no first message came for 10 s");
    let first = timeout(FIRST_MESSAGE_TIMEOUT, incoming.message())
        .await
        .map_err(timed_out)??;
    let Some(Kind::Begin(begin)) = first.and_then(|first| first.kind) else {
        caller.check(&Begin::default())?;
        return Err(
            Failure::field("begin", "the first message of the stream must be `begin`").into(),
        );
    };
    caller.check_while_open(begin.clone())?;
    check(&begin)?;
    Ok((caller, begin, incoming))
}

/// Returns the subscriber's entry for listings.
pub fn to_entry(begin: Begin, held: Option<&SubscriberState>) -> Subscriber {
    Subscriber {
        subscriber_id: begin.subscriber_id,
        name: begin.name,
        scope: begin.scope,
        has: held.map(|has| wire::log_position(has.at)),
        keep_ms: begin.keep_ms,
        relay: begin.relay,
        ..Subscriber::default()
    }
}

pub fn check(begin: &Begin) -> Result<(), Failure> {
    check_name("site", &begin.site)?;
    check_listed(&to_entry(begin.clone(), None))
}

fn check_name(field: &str, name: &str) -> Result<(), Failure> {
    if name.len() > NAME_BYTES_MAX || name.chars().any(char::is_control) {
        let why = format!("at most {NAME_BYTES_MAX} bytes, without control characters");
        return Err(Failure::field(field, why));
    }
    Ok(())
}

/// Validates a subscriber's entry, which may also come from a relay.
pub fn check_listed(subscriber: &Subscriber) -> Result<(), Failure> {
    if SubscriberId::from_slice(&subscriber.subscriber_id).is_none() {
        return Err(Failure::field("subscriber_id", "16 bytes"));
    }
    check_name("name", &subscriber.name)?;
    if Role::new(subscriber.relay, subscriber.keep_ms) != Role::Consents {
        return Ok(());
    }
    if !KEEP_MS.contains(&subscriber.keep_ms) {
        return Err(Failure::field("keep_ms", "1,000 to 3,600,000, or 0"));
    }
    let bytes = subscriber.scope.iter().map(|prefix| prefix.len()).sum();
    match bytes > CONSENT_SCOPE_BYTES_MAX {
        true => Err(Failure::too_large("scope", bytes, CONSENT_SCOPE_BYTES_MAX)),
        false => Ok(()),
    }
}

/// The role in which a client subscribes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// The subscriber's consent is not required.
    Silent,
    Consents,
    /// The subscriber is a relay, which represents other subscribers.
    Relay,
}

impl Role {
    pub fn from_begin(begin: &Begin) -> Role {
        Role::new(begin.relay, begin.keep_ms)
    }

    fn new(is_relay: bool, keep_ms: u32) -> Role {
        match (is_relay, keep_ms) {
            (true, _) => Role::Relay,
            (false, 0) => Role::Silent,
            (false, _) => Role::Consents,
        }
    }
}

impl From<Role> for feed::Role {
    fn from(role: Role) -> feed::Role {
        match role {
            Role::Silent => feed::Role::Silent,
            Role::Consents => feed::Role::Consents,
            Role::Relay => feed::Role::Relay,
        }
    }
}

/// The kind of server that checks a subscriber's cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Server {
    Node,
    /// A relay may itself have the outdated cache, and must not advise the subscriber to remove a good one.
    Relay,
}

/// Returns the subscriber's state. Fails if its cache belongs to another cluster or namespace.
pub fn held_state(
    has: &Has,
    cluster_id: &[u8],
    namespace_id: u64,
    namespace: &str,
    server: Server,
) -> Result<SubscriberState, Failure> {
    let is_other_cluster = has.cluster_id != cluster_id;
    let origin = match server {
        Server::Relay if is_other_cluster => {
            let why = format!(
                "the caches of this relay and of the subscriber have '{namespace}' of different clusters: after a restore, remove the cache that is older than the restore"
            );
            return Err(Failure::no(Reason::NotAllowed, why));
        }
        // Namespace ids only grow within a cluster.
        Server::Relay if has.namespace_id > namespace_id => {
            let why = format!(
                "this relay's cache is of an earlier namespace '{namespace}', which was deleted: remove the relay's cache, or ask another server"
            );
            return Err(Failure::no(Reason::PeerUnreachable, why));
        }
        _ if is_other_cluster => format!("of '{namespace}' in another cluster"),
        _ if has.namespace_id != namespace_id => {
            format!("of an earlier namespace '{namespace}', which was deleted")
        }
        _ => {
            return Ok(SubscriberState {
                at: wire::to_log_position(has.at),
                scope: Scope::new(has.scope.clone())?,
            });
        }
    };
    let why =
        format!("the subscriber's cache is {origin}: to start over, remove it or name another");
    Err(Failure::no(Reason::NotAllowed, why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subscriber_of_another_cluster_or_namespace_learns_which_cache_is_outdated() {
        let check = |server, cluster: u8, namespace_id| {
            let has = Has {
                cluster_id: vec![cluster; 16].into(),
                namespace_id,
                scope: vec!["a/".into()],
                ..Has::default()
            };
            held_state(&has, &[3; 16], 9, "config", server).map_err(|refused| refused.message)
        };
        assert!(check(Server::Node, 3, 9).is_ok());
        assert!(check(Server::Relay, 3, 9).is_ok());
        for (server, cluster, namespace_id, expected) in [
            (Server::Node, 4, 9, "'config' in another cluster"),
            (Server::Node, 3, 8, "subscriber's cache is of an earlier"),
            (Server::Relay, 4, 9, "different clusters"),
            (Server::Relay, 3, 8, "subscriber's cache is of an earlier"),
            (Server::Relay, 3, 10, "relay's cache is of an earlier"),
        ] {
            let message = check(server, cluster, namespace_id).unwrap_err();
            assert!(message.contains(expected), "{message}");
        }
    }
}
