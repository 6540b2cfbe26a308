//! What a subscriber says first, checked alike by nodes and relays.

use std::ops::RangeInclusive;
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Request, Status, Streaming};
use understudy_ports::access::{Who, who};
use understudy_ports::wire;
use understudy_proto::SubscriberId;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::{CONSENT_SCOPE_BYTES_MAX, NAME_BYTES_MAX};
use understudy_proto::scope::Scope;
use understudy_proto::v1::SubscribeRequest;
use understudy_proto::v1::list_subscribers_response::Subscriber;
use understudy_proto::v1::subscribe_request::{Begin, Has, Kind};
use understudy_protocol::feed::{self, SubscriberState};

/// How long the first message may take.
const LIMIT: Duration = Duration::from_secs(10);
/// How long a subscriber may be silent before it is not asked for consent any more, in milliseconds.
const KEEP_MS: RangeInclusive<u32> = 1_000..=3_600_000;

/// Who subscribes, and to what. The stream ends when that is no longer allowed.
pub async fn first(
    request: Request<Streaming<SubscribeRequest>>,
) -> Result<(Who, Begin, Streaming<SubscribeRequest>), Status> {
    let who = who(&request)?;
    let mut said = request.into_inner();
    let late = |_| Failure::no(Reason::DeadlinePassed, "no first message came for 10 s");
    let first = timeout(LIMIT, said.message()).await.map_err(late)??;
    let Some(Kind::Begin(begin)) = first.and_then(|first| first.kind) else {
        who.check(&Begin::default())?;
        return Err(Failure::field("begin", "the first message begins the stream").into());
    };
    who.check_while_open(begin.clone())?;
    check(&begin)?;
    Ok((who, begin, said))
}

/// As others are told of it.
pub fn listed(begin: Begin, has: Option<&SubscriberState>) -> Subscriber {
    Subscriber {
        subscriber_id: begin.subscriber_id,
        name: begin.name,
        scope: begin.scope,
        has: has.map(|has| wire::log_position(has.at)),
        keep_ms: begin.keep_ms,
        relay: begin.relay,
        ..Subscriber::default()
    }
}

pub fn check(begin: &Begin) -> Result<(), Failure> {
    check_name("site", &begin.site)?;
    check_listed(&listed(begin.clone(), None))
}

fn check_name(field: &str, name: &str) -> Result<(), Failure> {
    if name.len() > NAME_BYTES_MAX || name.chars().any(char::is_control) {
        let why = format!("at most {NAME_BYTES_MAX} bytes, without control characters");
        return Err(Failure::field(field, why));
    }
    Ok(())
}

/// Also of one that a relay speaks for.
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

/// As what somebody subscribes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// It is not asked for consent.
    Silent,
    Consents,
    /// It speaks for others.
    Relay,
}

impl Role {
    pub fn of(begin: &Begin) -> Role {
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

/// The subscriber's state, if it belongs to the server's namespace.
pub fn known(
    has: &Has,
    cluster_id: &[u8],
    namespace_id: u64,
    namespace: &str,
    server: Server,
) -> Result<SubscriberState, Failure> {
    let is_other_cluster = has.cluster_id != cluster_id;
    let other = match server {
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
        format!("the subscriber's cache is {other}: to begin anew, remove it or name another");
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
            known(&has, &[3; 16], 9, "config", server).map_err(|refused| refused.message)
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
