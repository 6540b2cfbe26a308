//! The grants of each name, and the check whether they cover a requested resource.
//!
//! Keys are always checked as a prefix, and a single key is treated as the longest possible prefix. One grant has to
//! cover the entire resource. A caller that requests more than it may see is refused, and gets no partial result.

use super::principal::Member;
use super::sanitize::{short_key, short_name};
use bytes::Bytes;
use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::ids::Revision;
use understudy_protocol::tables::access::{AccessTable, Grant, Right, Scope};

/// The metadata key of a refusal under which the command for the missing grant is sent.
const GRANT: &str = "grant";
/// The maximum size of the names in that command. A longer command would not fit into the response headers.
const COMMAND_BYTES_MAX: usize = 400;
/// The prefix of the names that the cluster binds for its own use.
const RESERVED_NAMES: &str = "understudy/";

/// The resource that a caller wants to read, write or administrate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource<'a> {
    /// Every key of the namespace with this prefix.
    Keys {
        namespace: &'a str,
        prefix: &'a [u8],
    },
    /// General access to the namespace, which any grant on a part of it gives.
    Namespace {
        namespace: &'a str,
    },
    AllNamespaces,
    /// Every name with this prefix.
    Naming {
        prefix: &'a str,
    },
    /// The namespace's request log, including orphans.
    Log {
        namespace: &'a str,
    },
    Cluster,
}

/// Returns the key up to and including its last `/`, or an empty prefix if it has none.
fn parent_prefix(key: &[u8]) -> &[u8] {
    let slash = key.iter().rposition(|byte| *byte == b'/');
    &key[..slash.map_or(0, |slash| slash + 1)]
}

impl Resource<'_> {
    fn is_etcd_data(&self) -> bool {
        matches!(
            self,
            Resource::Keys {
                namespace: "etcd",
                ..
            } | Resource::Log { namespace: "etcd" }
        )
    }

    /// Returns the namespace and prefix that a grant for this resource would name.
    fn names(&self) -> (&str, &[u8]) {
        match *self {
            Resource::Keys { namespace, prefix } => (namespace, parent_prefix(prefix)),
            Resource::Namespace { namespace } | Resource::Log { namespace } => (namespace, b""),
            Resource::Naming { prefix } => ("", parent_prefix(prefix.as_bytes())),
            Resource::AllNamespaces | Resource::Cluster => ("", b""),
        }
    }

    /// Returns the scope of a grant that covers this resource. For a key with a `/`, the scope is its parent prefix.
    fn scope(self) -> Scope {
        let of_namespace = |name: &str, prefix: &[u8]| Scope::Namespace {
            name: name.to_string(),
            prefix: Bytes::copy_from_slice(prefix),
        };
        match self {
            Resource::Keys { namespace, prefix } => of_namespace(namespace, parent_prefix(prefix)),
            Resource::Namespace { namespace } => of_namespace(namespace, b""),
            Resource::AllNamespaces => Scope::AllNamespaces,
            Resource::Naming { prefix } if prefix.starts_with(RESERVED_NAMES) => Scope::Cluster,
            Resource::Naming { prefix } => {
                let dir = prefix.rfind('/').map_or(0, |slash| slash + 1);
                let prefix = prefix[..dir].to_string();
                Scope::Naming { prefix }
            }
            Resource::Log { namespace } => {
                let namespace = namespace.to_string();
                Scope::Log { namespace }
            }
            Resource::Cluster => Scope::Cluster,
        }
    }
}

/// The description used in the audit log and in refusals.
impl fmt::Display for Resource<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Resource::Keys { namespace, prefix } => {
                if !prefix.is_empty() {
                    write!(f, "{} in ", short_key(prefix))?;
                }
                write!(f, "namespace {}", short_name(namespace))
            }
            Resource::Namespace { namespace } => write!(f, "namespace {}", short_name(namespace)),
            Resource::AllNamespaces => f.write_str("all namespaces"),
            Resource::Naming { prefix: "" } => f.write_str("all names"),
            Resource::Naming { prefix } => write!(f, "the name {}", short_name(prefix)),
            Resource::Log { namespace } => {
                let namespace = short_name(namespace);
                write!(f, "the request log of namespace {namespace}")
            }
            Resource::Cluster => f.write_str("the cluster"),
        }
    }
}

/// The access table, indexed for lookups.
#[derive(Debug, Default)]
pub(super) struct Table {
    enabled: bool,
    revision: Revision,
    grants: HashMap<Arc<str>, Arc<[Grant]>>,
    tokens: HashMap<[u8; 32], Token>,
}

/// A token's owner, and its expiry time in milliseconds since 1970.
#[derive(Clone, Debug)]
pub(super) struct Token {
    pub name: Arc<str>,
    pub until_ms: u64,
}

impl Table {
    pub fn new(access: &AccessTable) -> Table {
        let mut by_name: HashMap<Arc<str>, Vec<Grant>> = HashMap::new();
        for grant in access.grants() {
            let grants = by_name.entry(grant.name.as_str().into()).or_default();
            grants.push(grant.clone());
        }
        let token = |name: &str, until_ms| Token {
            name: name.into(),
            until_ms,
        };
        let tokens = access.tokens();
        Table {
            enabled: access.is_on(),
            revision: access.revision(),
            grants: (by_name.into_iter())
                .map(|(name, grants)| (name, grants.into()))
                .collect(),
            tokens: tokens
                .map(|row| (row.sha256, token(&row.name, row.until_ms)))
                .collect(),
        }
    }

    pub fn is_on(&self) -> bool {
        self.enabled
    }

    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Looks up a token by its hash, so the lookup time reveals nothing about the token's text.
    pub fn token(&self, sha256: &[u8; 32]) -> Option<&Token> {
        self.tokens.get(sha256)
    }

    pub fn grants_of(&self, name: &str) -> Option<Arc<[Grant]>> {
        self.grants.get(name).cloned()
    }
}

/// A caller's rights at one moment. Built once per message, and checked for each key in it.
#[derive(Clone, Debug)]
pub struct Rights {
    pub(super) name: Arc<str>,
    pub(super) privileges: Privileges,
}

#[derive(Clone, Debug)]
pub(super) enum Privileges {
    /// Grants are not enforced, or the caller is an admin.
    Everything,
    Granted(Arc<[Grant]>),
    /// A native client's grants, while etcd's roles are or may be enforced. The etcd namespace then needs the admin right.
    OutsideEtcd {
        grants: Arc<[Grant]>,
        is_certain: bool,
    },
    /// The rights that a node needs to act for clients, plus the grants of its name.
    Node(Arc<[Grant]>),
    /// The built-in rights of a manager, plus the grants of its name. Managers store no objects, and their web page
    /// only shows what the operator has to decide.
    Manager(Arc<[Grant]>),
    /// The rights of a certificate with only the agent role: reading the cluster's state.
    Agent,
}

impl Privileges {
    pub fn of_member(member: Member, granted: Arc<[Grant]>) -> Privileges {
        match member {
            Member::Node => Privileges::Node(granted),
            Member::Manager => Privileges::Manager(granted),
            Member::Agent => Privileges::Agent,
        }
    }
}

impl Rights {
    /// Fails unless the caller has the right. The error names the missing grant.
    pub fn require(&self, right: Right, resource: Resource<'_>) -> Result<(), Failure> {
        match self.covers(right, resource) {
            true => Ok(()),
            false => Err(self.refusal(right, resource)),
        }
    }

    /// Like `require`, for calls that the managers' web page makes to show or resolve items that wait for the operator,
    /// such as conflicts. Managers always pass for reads and writes, because the page has already checked its user.
    pub fn require_to_decide(&self, right: Right, resource: Resource<'_>) -> Result<(), Failure> {
        match (&self.privileges, right) {
            (Privileges::Manager(_), Right::Read | Right::Write) => Ok(()),
            _ => self.require(right, resource),
        }
    }

    pub fn covers(&self, right: Right, resource: Resource<'_>) -> bool {
        match &self.privileges {
            Privileges::Everything => true,
            Privileges::OutsideEtcd { grants, .. } => {
                let right = if resource.is_etcd_data() {
                    Right::Admin
                } else {
                    right
                };
                grants.iter().any(|grant| covers(grant, right, resource))
            }
            Privileges::Granted(grants) => {
                grants.iter().any(|grant| covers(grant, right, resource))
            }
            Privileges::Node(grants) => {
                let is_read_only = matches!(resource, Resource::Cluster | Resource::Naming { .. });
                let highest = if is_read_only {
                    Right::Read
                } else {
                    Right::Write
                };
                right <= highest || grants.iter().any(|grant| covers(grant, right, resource))
            }
            Privileges::Manager(grants) => {
                let is_built_in = matches!(
                    resource,
                    Resource::Cluster | Resource::Naming { .. } | Resource::Namespace { .. }
                );
                (is_built_in && right == Right::Read)
                    || grants.iter().any(|grant| covers(grant, right, resource))
            }
            Privileges::Agent => {
                right == Right::Read
                    && matches!(resource, Resource::Cluster | Resource::Namespace { .. })
            }
        }
    }

    fn refusal(&self, right: Right, resource: Resource<'_>) -> Failure {
        if let Privileges::OutsideEtcd { grants, is_certain } = &self.privileges
            && grants.iter().any(|grant| covers(grant, right, resource))
        {
            return match is_certain {
                true => Failure::no(
                    Reason::PermissionDenied,
                    "etcd authentication is enabled: use the etcd API, or get the grant admin for the namespace",
                ),
                false => Failure::no(
                    Reason::Starting,
                    "this node does not know yet whether etcd authentication is enabled; retry",
                ),
            };
        }
        let (name, verb) = (short_name(&self.name), verb(right.as_str()));
        let why = format!("{name} has no right to {verb} {resource}: an admin can grant it with");
        match self.missing_grant(right, resource) {
            Some(missing) => {
                let why = format!("{why} `{missing}`");
                Failure::no(Reason::PermissionDenied, why).with(GRANT, missing.to_string())
            }
            None => Failure::no(
                Reason::PermissionDenied,
                why + " a command from `understudy grant --help`",
            ),
        }
    }

    /// Returns the grant that would allow the access. `None` if the names are too long to echo, or are not valid names.
    fn missing_grant(&self, right: Right, resource: Resource<'_>) -> Option<Grant> {
        let (namespace, prefix) = resource.names();
        let is_name = |name: &str| !name.chars().any(char::is_control);
        let bytes = self.name.len() + namespace.len() + prefix.len();
        if bytes > COMMAND_BYTES_MAX || !is_name(&self.name) || !is_name(namespace) {
            return None;
        }
        let scope = resource.scope();
        let right = match (&scope, resource) {
            // Only cluster admins may bind reserved names.
            (Scope::Cluster, Resource::Naming { .. }) => Right::Admin,
            _ => right,
        };
        Some(Grant {
            name: self.name.to_string(),
            scope,
            right,
        })
    }
}

fn verb(right: &str) -> &str {
    match right {
        "admin" => "administrate",
        "write" => "change",
        other => other,
    }
}

/// Whether the grant covers the entire resource.
fn covers(grant: &Grant, right: Right, resource: Resource<'_>) -> bool {
    if grant.scope == Scope::Cluster && grant.right == Right::Admin {
        return true;
    }
    if grant.right < right {
        return false;
    }
    match (&grant.scope, resource) {
        (
            Scope::Namespace { name, prefix },
            Resource::Keys {
                namespace,
                prefix: requested,
            },
        ) => name == namespace && requested.starts_with(prefix),
        (Scope::Namespace { name, prefix }, Resource::Log { namespace }) => {
            name == namespace && prefix.is_empty()
        }
        (
            Scope::Namespace { name, .. } | Scope::Log { namespace: name },
            Resource::Namespace { namespace },
        ) => name == namespace,
        (Scope::Log { namespace: name }, Resource::Log { namespace }) => name == namespace,
        (
            Scope::AllNamespaces,
            Resource::Keys { .. }
            | Resource::Namespace { .. }
            | Resource::Log { .. }
            | Resource::AllNamespaces,
        ) => true,
        (Scope::Naming { prefix }, Resource::Naming { prefix: requested }) => {
            requested.starts_with(prefix.as_str())
                && !(right > Right::Read && requested.starts_with(RESERVED_NAMES))
        }
        (Scope::Cluster, Resource::Cluster | Resource::Namespace { .. }) => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rights(grants: &[(Right, Scope)]) -> Rights {
        let name = "alice".to_string();
        let grant = |(right, scope): &(Right, Scope)| Grant {
            name: name.clone(),
            scope: scope.clone(),
            right: *right,
        };
        Rights {
            name: name.as_str().into(),
            privileges: Privileges::Granted(grants.iter().map(grant).collect()),
        }
    }

    fn keys(prefix: &'static str) -> Scope {
        Scope::Namespace {
            name: "shop".to_string(),
            prefix: prefix.into(),
        }
    }

    fn key(prefix: &'static str) -> Resource<'static> {
        let prefix = prefix.as_bytes();
        Resource::Keys {
            namespace: "shop",
            prefix,
        }
    }

    #[test]
    fn a_grant_covers_its_prefix_and_the_lower_rights() {
        let alice = rights(&[(Right::Write, keys("a/"))]);
        for (right, on, may) in [
            (Right::Write, key("a/1"), true),
            (Right::Read, key("a/"), true),
            (Right::Admin, key("a/1"), false),
            (Right::Read, key("a"), false),
            (Right::Read, key(""), false),
            (
                Right::Read,
                Resource::Keys {
                    namespace: "shops",
                    prefix: b"a/1",
                },
                false,
            ),
            (Right::Read, Resource::Namespace { namespace: "shop" }, true),
            (
                Right::Read,
                Resource::Namespace { namespace: "bank" },
                false,
            ),
            (Right::Read, Resource::Log { namespace: "shop" }, false),
            (Right::Read, Resource::AllNamespaces, false),
            (Right::Read, Resource::Naming { prefix: "a/1" }, false),
            (Right::Read, Resource::Cluster, false),
        ] {
            assert_eq!(alice.covers(right, on), may, "{right:?} {on}");
        }
    }

    #[test]
    fn a_manager_certificate_cannot_read_or_write_objects() {
        let manager = Rights {
            name: "m1".into(),
            privileges: Privileges::of_member(Member::Manager, Arc::default()),
        };
        let log = Resource::Log { namespace: "shop" };
        for on in [key("a"), key(""), log, Resource::AllNamespaces] {
            assert!(!manager.covers(Right::Read, on), "{on}");
            assert!(!manager.covers(Right::Write, on), "{on}");
        }
        assert!(manager.covers(Right::Read, Resource::Cluster));
        assert!(!manager.covers(Right::Write, Resource::Cluster));
    }

    #[test]
    fn names_of_the_cluster_are_bound_by_its_admins() {
        let prefix = String::new();
        let all_names = rights(&[(Right::Admin, Scope::Naming { prefix })]);
        let own = Resource::Naming {
            prefix: "understudy/feature-level-max",
        };
        assert!(all_names.covers(Right::Read, own) && !all_names.covers(Right::Write, own));
        let refused = all_names.require(Right::Write, own).unwrap_err();
        assert_eq!(
            refused.metadata[GRANT],
            "understudy grant alice admin --cluster"
        );
        let admin = rights(&[(Right::Admin, Scope::Cluster)]);
        assert!(admin.covers(Right::Write, own) && admin.covers(Right::Admin, key("")));
        assert!(!rights(&[(Right::Write, Scope::Cluster)]).covers(Right::Read, key("a")));
    }

    #[test]
    fn a_refusal_names_the_grant_that_is_missing() {
        let missing = |right, on| {
            let refused = rights(&[]).require(right, on).unwrap_err();
            assert_eq!(refused.reason, Reason::PermissionDenied);
            assert!(
                refused.message.contains(&refused.metadata[GRANT]),
                "{refused}"
            );
            refused.metadata[GRANT].clone()
        };
        assert_eq!(
            missing(Right::Write, key("a/b/1")),
            "understudy grant alice write shop --prefix a/b/"
        );
        assert_eq!(
            missing(Right::Read, key("apple")),
            "understudy grant alice read shop"
        );
        assert_eq!(
            missing(Right::Read, Resource::Log { namespace: "shop" }),
            "understudy grant alice read shop --log"
        );
    }

    /// Clients accept 16 KiB of headers, and the headers contain a refusal's text more than twice.
    #[test]
    fn a_refusal_is_short_for_any_request() {
        let long = "ü'".repeat(1_000_000);
        let short = "ü'".repeat(66);
        for named in [long.as_str(), "a\nb", short.as_str()] {
            for on in [
                Resource::Keys {
                    namespace: "shop",
                    prefix: named.as_bytes(),
                },
                Resource::Keys {
                    namespace: named,
                    prefix: format!("{named}/").as_bytes(),
                },
                Resource::Naming { prefix: named },
                Resource::Log { namespace: named },
            ] {
                let refused = rights(&[]).require(Right::Write, on).unwrap_err();
                assert_eq!(refused.message.lines().count(), 1, "{refused}");
                let headers = tonic::Status::from(refused).into_http::<()>();
                let bytes = headers.headers().values().map(|value| value.len());
                assert!(bytes.sum::<usize>() < 12 * 1024);
            }
        }
    }
}
