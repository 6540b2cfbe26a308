//! The server's side of the identity check: refuses a request that is for another cluster or member, and names this process in its
//! responses. `understudy_client::identity` describes the whole mechanism, and has the caller's side.

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use std::cell::RefCell;
use std::fmt;
use std::sync::Arc;
use understudy_proto::failure::Failure;

pub use understudy_client::identity::{
    CLUSTER_HEADER, Channel, MEMBER_HEADER, MISMATCH_HEADER, MemberId, Mismatch, ServerId,
};

/// Services that have to see requests from other clusters, or before this process knows its cluster. Their messages carry the cluster id,
/// and they compare it before they do anything else.
const CHECK_CLUSTER_THEMSELVES: [&str; 4] = [
    // A new manager learns its cluster from the leader's first request. Also, a manager that has lost its data
    // directory may have created a new, empty cluster. It notices that mistake when requests of its old cluster arrive.
    "/understudy.v1.Raft/",
    HEARTBEAT,
    // A recovery of the managers also queries nodes that have never registered.
    "/understudy.v1.Inventory/",
    // An agent belongs to no cluster. A manager's request names a random launch id instead.
    "/understudy.v1.Agent/",
];

const HEARTBEAT: &str = "/understudy.v1.Heartbeat/";

/// This call finds out which manager is at an address, so every manager has to respond.
const GREET: &str = "/understudy.v1.Raft/Greet";

const ETCD_KV: &str = "/etcdserverpb.KV/";

const CLUSTER: HeaderName = HeaderName::from_static(CLUSTER_HEADER);
const MEMBER: HeaderName = HeaderName::from_static(MEMBER_HEADER);
const MISMATCH: HeaderName = HeaderName::from_static(MISMATCH_HEADER);

thread_local! {
    /// The ids that this thread has last used. Formatting or parsing them costs thousands of instructions.
    static LAST_HEADERS: RefCell<IdHeaders> = RefCell::default();
}

/// The ids of a process, with the values of their headers.
#[derive(Default)]
struct IdHeaders {
    id: ServerId,
    cluster: Option<HeaderValue>,
    member: Option<HeaderValue>,
}

impl IdHeaders {
    fn with<T>(id: ServerId, read: impl FnOnce(&IdHeaders) -> T) -> T {
        LAST_HEADERS.with_borrow_mut(|last| {
            if last.id != id {
                let mut headers = HeaderMap::new();
                id.write(&mut headers);
                let (cluster, member) = (headers.remove(CLUSTER), headers.remove(MEMBER));
                *last = IdHeaders {
                    id,
                    cluster,
                    member,
                };
            }
            read(last)
        })
    }

    /// Whether the request names no other ids than these, in exactly this spelling, and each at most once.
    fn cover(&self, request: &HeaderMap) -> bool {
        let (mut cluster, mut member) = (self.cluster.as_ref(), self.member.as_ref());
        request.iter().all(|(name, value)| match name.as_str() {
            CLUSTER_HEADER => cluster.take() == Some(value),
            MEMBER_HEADER => member.take() == Some(value),
            _ => true,
        })
    }
}

/// Returns the ids of this process. Managers and relays learn their cluster only after their ports are open. The default has no ids, and
/// refuses nothing.
#[derive(Clone)]
pub struct OwnId(Arc<dyn Fn() -> ServerId + Send + Sync>);

/// The reason why a request is not passed to its service.
#[derive(Debug)]
pub(crate) struct Refusal {
    pub failure: Failure,
    /// `None` if a header is malformed.
    pub mismatch: Option<Mismatch>,
}

/// Whether the request is a key-value call of an etcd client, which names no ids and would not read them. Its response
/// has etcd's own ids, and two more headers would be a large part of its cost.
pub(crate) fn ignores_ids(path: &str, request: &HeaderMap) -> bool {
    path.starts_with(ETCD_KV) && !request.contains_key(CLUSTER) && !request.contains_key(MEMBER)
}

impl OwnId {
    pub fn new(get: impl Fn() -> ServerId + Send + Sync + 'static) -> OwnId {
        OwnId(Arc::new(get))
    }

    pub(crate) fn check(&self, path: &str, request: &HeaderMap) -> Result<(), Refusal> {
        let own = (self.0)();
        if IdHeaders::with(own, |headers| headers.cover(request)) {
            return Ok(());
        }
        let expected = ServerId::read(request).map_err(|failure| Refusal {
            failure,
            mismatch: None,
        })?;
        let is_foreign = || Mismatch::between(expected, own) == Some(Mismatch::Cluster);
        let checks_itself = |service: &&str| path.starts_with(service);
        let checked = match CHECK_CLUSTER_THEMSELVES.iter().any(checks_itself) {
            true if path == GREET => return Ok(()),
            // The manager may have had another id in its old cluster.
            true if path.starts_with(HEARTBEAT) && is_foreign() => return Ok(()),
            true => ServerId {
                cluster: None,
                ..expected
            },
            false => expected,
        };
        match Mismatch::between(checked, own) {
            None => Ok(()),
            Some(mismatch) => Err(Refusal {
                failure: mismatch.failure(expected, own),
                mismatch: Some(mismatch),
            }),
        }
    }

    /// Also overwrites what a forwarded response says about another process.
    pub(crate) fn write(&self, response: &mut HeaderMap, mismatch: Option<Mismatch>) {
        IdHeaders::with((self.0)(), |own| {
            for (name, value) in [(CLUSTER, &own.cluster), (MEMBER, &own.member)] {
                match value {
                    Some(value) => response.insert(name, value.clone()),
                    None => response.remove(name),
                };
            }
        });
        match mismatch.map(Mismatch::as_str) {
            Some(value) => response.insert(MISMATCH, HeaderValue::from_static(value)),
            None => response.remove(MISMATCH),
        };
    }
}

impl Default for OwnId {
    fn default() -> OwnId {
        OwnId::new(ServerId::default)
    }
}

impl fmt::Debug for OwnId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (self.0)().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::{ClusterId, NodeId};

    const OURS: ClusterId = ClusterId(7);
    const THEIRS: ClusterId = ClusterId(8);
    const STATUS: &str = "/understudy.v1.Cluster/Status";
    const RAFT: &str = "/understudy.v1.Raft/Call";

    fn check(own: ServerId, expected: ServerId, path: &str) -> Option<Mismatch> {
        let mut headers = HeaderMap::new();
        expected.write(&mut headers);
        let checked = OwnId::new(move || own).check(path, &headers);
        checked.err().map(|refusal| refusal.mismatch.unwrap())
    }

    #[test]
    fn a_request_is_refused_if_an_id_that_it_names_differs() {
        let manager = |cluster, id| ServerId::new(cluster, MemberId::Manager(id));
        let own = manager(OURS, 1);
        for (expected, path, mismatch) in [
            (ServerId::default(), STATUS, None),
            (ServerId::any_member(OURS), STATUS, None),
            (own, STATUS, None),
            (manager(THEIRS, 1), STATUS, Some(Mismatch::Cluster)),
            (manager(OURS, 2), STATUS, Some(Mismatch::Member)),
            (ServerId::node(OURS, NodeId(1)), "/", Some(Mismatch::Member)),
            (manager(OURS, 2), RAFT, Some(Mismatch::Member)),
            (manager(THEIRS, 1), RAFT, None),
            (manager(THEIRS, 2), HEARTBEAT, None),
            (manager(OURS, 2), HEARTBEAT, Some(Mismatch::Member)),
            (manager(THEIRS, 2), GREET, None),
        ] {
            assert_eq!(check(own, expected, path), mismatch, "{expected:?} {path}");
        }
    }

    #[test]
    fn an_etcd_call_is_checked_if_it_names_an_id() {
        let (put, mut headers) = ("/etcdserverpb.KV/Put", HeaderMap::new());
        assert!(ignores_ids(put, &headers) && !ignores_ids(STATUS, &headers));
        for expected in [
            ServerId::any_member(OURS),
            ServerId::new(None, MemberId::Relay),
        ] {
            expected.write(&mut headers);
            assert!(!ignores_ids(put, &headers));
        }
    }

    #[test]
    fn each_response_names_the_current_ids_and_no_others() {
        let (node, relay) = (ServerId::node(OURS, NodeId(1)), MemberId::Relay);
        for own in [ServerId::default(), node, node, ServerId::new(None, relay)] {
            let mut response = HeaderMap::new();
            ServerId::node(THEIRS, NodeId(2)).write(&mut response);
            OwnId::new(move || own).write(&mut response, None);
            assert_eq!(ServerId::read(&response), Ok(own));
        }
    }

    #[test]
    fn a_process_without_a_cluster_serves_no_request_for_a_particular_cluster() {
        let own = ServerId::new(None, MemberId::Manager(1));
        let expected = ServerId::any_member(OURS);
        assert_eq!(check(own, expected, STATUS), Some(Mismatch::ClusterUnknown));
        assert_eq!(check(own, ServerId::default(), STATUS), None);
        assert_eq!(check(own, expected, RAFT), None, "it is being added");
    }
}
