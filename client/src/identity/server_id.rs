//! The ids of a server, and the headers that carry them.

use std::fmt;
use std::str::FromStr;
use tonic::codegen::http::{HeaderMap, HeaderValue};
use understudy_proto::failure::Failure;
use understudy_proto::{ClusterId, NodeId};

pub const CLUSTER_HEADER: &str = "understudy-cluster-id";
pub const MEMBER_HEADER: &str = "understudy-member-id";

/// Identifies a process within its cluster. Relays and agents have no numeric ids. All relays of a distribution serve
/// the same data, and a request to an agent already names a random launch id that no other agent has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberId {
    Manager(u64),
    Node(NodeId),
    Relay,
    Agent,
}

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MemberId::Manager(id) => write!(f, "manager-{id}"),
            MemberId::Node(id) => write!(f, "node-{}", id.0),
            MemberId::Relay => f.write_str("relay"),
            MemberId::Agent => f.write_str("agent"),
        }
    }
}

impl FromStr for MemberId {
    type Err = ();

    fn from_str(text: &str) -> Result<MemberId, ()> {
        let number = |digits: &str| digits.parse::<u64>().map_err(drop);
        match text.split_once('-') {
            Some(("manager", id)) => number(id).map(MemberId::Manager),
            Some(("node", id)) => number(id).map(|id| MemberId::Node(NodeId(id))),
            None if text == "relay" => Ok(MemberId::Relay),
            None if text == "agent" => Ok(MemberId::Agent),
            _ => Err(()),
        }
    }
}

/// In a request, the server that the caller expects. In a response, the server that sent it. `None` means unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServerId {
    pub cluster: Option<ClusterId>,
    pub member: Option<MemberId>,
}

impl ServerId {
    pub fn new(cluster: impl Into<Option<ClusterId>>, member: MemberId) -> ServerId {
        ServerId {
            cluster: cluster.into(),
            member: Some(member),
        }
    }

    pub fn node(cluster: ClusterId, node: NodeId) -> ServerId {
        ServerId::new(cluster, MemberId::Node(node))
    }

    pub fn any_member(cluster: impl Into<Option<ClusterId>>) -> ServerId {
        ServerId {
            cluster: cluster.into(),
            member: None,
        }
    }

    /// Parses the ids from the headers. A malformed id is an error, because ignoring it would silently turn the check
    /// off.
    pub fn read(headers: &HeaderMap) -> Result<ServerId, Failure> {
        let cluster = "a cluster id, as `understudy cluster status` shows it";
        Ok(ServerId {
            cluster: read(headers, CLUSTER_HEADER, cluster)?,
            member: read(
                headers,
                MEMBER_HEADER,
                "node-ID, manager-ID, relay or agent",
            )?,
        })
    }

    /// Replaces any ids that the headers have, such as those of a forwarded response.
    pub fn write(&self, headers: &mut HeaderMap) {
        write(headers, CLUSTER_HEADER, self.cluster);
        write(headers, MEMBER_HEADER, self.member);
    }
}

fn read<T: FromStr>(headers: &HeaderMap, name: &str, form: &str) -> Result<Option<T>, Failure> {
    let mut values = headers.get_all(name).iter();
    let Some(value) = values.next() else {
        return Ok(None);
    };
    let parsed = value.to_str().ok().and_then(|text| text.parse().ok());
    match parsed.filter(|_| values.next().is_none()) {
        Some(id) => Ok(Some(id)),
        None => {
            let why = format!("the header {name} must have exactly one value: {form}");
            Err(Failure::field(name, why))
        }
    }
}

fn write(headers: &mut HeaderMap, name: &'static str, id: Option<impl fmt::Display>) {
    match id {
        Some(id) => {
            let value = HeaderValue::try_from(id.to_string()).expect("an id is printable ASCII");
            headers.insert(name, value)
        }
        None => headers.remove(name),
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_survive_their_headers_and_replace_earlier_ones() {
        let mut headers = HeaderMap::new();
        for id in [
            ServerId::node(ClusterId(7), NodeId(3)),
            ServerId::new(None, MemberId::Manager(u64::MAX)),
            ServerId::new(ClusterId(u128::MAX), MemberId::Relay),
            ServerId::new(None, MemberId::Agent),
            ServerId::any_member(ClusterId(1)),
            ServerId::default(),
        ] {
            id.write(&mut headers);
            assert_eq!(ServerId::read(&headers), Ok(id));
        }
    }

    #[test]
    fn a_malformed_or_repeated_id_is_an_error() {
        for (name, values) in [
            (CLUSTER_HEADER, &[""][..]),
            (CLUSTER_HEADER, &["production"]),
            (MEMBER_HEADER, &["node"]),
            (MEMBER_HEADER, &["node-x"]),
            (MEMBER_HEADER, &["node-1", "node-2"]),
        ] {
            let mut headers = HeaderMap::new();
            for value in values {
                headers.append(name, HeaderValue::from_static(value));
            }
            let failure = ServerId::read(&headers).unwrap_err();
            assert_eq!(failure.metadata["field"], name, "{values:?}");
        }
    }
}
