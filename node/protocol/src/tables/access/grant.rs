//! Defines rights, scopes and grants. A grant is displayed as the CLI command that creates it, so that a permission
//! error can show the fix.

use crate::tables::refusal::{Refusal, check_name, invalid};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt::{self, Write};
use understudy_proto::limits::KEY_BYTES_MAX;

/// A level of permission. Each level includes the lower ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Right {
    Read,
    Write,
    Admin,
}

impl Right {
    /// Returns the spelling used on the command line.
    pub fn as_str(self) -> &'static str {
        match self {
            Right::Read => "read",
            Right::Write => "write",
            Right::Admin => "admin",
        }
    }
}

/// The resources that a grant covers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Scope {
    /// The objects of a namespace with this key prefix. The empty prefix covers everything that belongs to the
    /// namespace.
    Namespace {
        name: String,
        prefix: Bytes,
    },
    AllNamespaces,
    /// The bindings whose names have this prefix.
    Naming {
        prefix: String,
    },
    /// The request log of a namespace, for all keys.
    Log {
        namespace: String,
    },
    /// The cluster itself. `admin` on this scope implies all rights.
    Cluster,
}

impl Scope {
    /// Whether some resource is in both scopes.
    fn overlaps(&self, other: &Scope) -> bool {
        match (self, other) {
            (
                Scope::Namespace { name, prefix },
                Scope::Namespace {
                    name: other,
                    prefix: other_prefix,
                },
            ) => {
                name == other
                    && (prefix.starts_with(other_prefix) || other_prefix.starts_with(prefix))
            }
            // Access to a whole namespace includes its log.
            (Scope::Namespace { name, prefix }, Scope::Log { namespace })
            | (Scope::Log { namespace }, Scope::Namespace { name, prefix }) => {
                name == namespace && prefix.is_empty()
            }
            (
                Scope::AllNamespaces,
                Scope::Namespace { .. } | Scope::Log { .. } | Scope::AllNamespaces,
            )
            | (Scope::Namespace { .. } | Scope::Log { .. }, Scope::AllNamespaces) => true,
            (
                Scope::Naming { prefix },
                Scope::Naming {
                    prefix: other_prefix,
                },
            ) => {
                prefix.starts_with(other_prefix.as_str())
                    || other_prefix.starts_with(prefix.as_str())
            }
            _ => self == other,
        }
    }
}

/// Gives a right on a scope to every caller that authenticates as `name`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Grant {
    pub name: String,
    pub scope: Scope,
    pub right: Right,
}

impl Grant {
    pub fn cluster_admin(name: &str) -> Grant {
        Grant {
            name: name.to_string(),
            scope: Scope::Cluster,
            right: Right::Admin,
        }
    }

    /// Returns the grant's namespace, if the grant covers a single one.
    pub fn namespace(&self) -> Option<&str> {
        match &self.scope {
            Scope::Namespace { name, .. } | Scope::Log { namespace: name } => Some(name),
            Scope::AllNamespaces | Scope::Naming { .. } | Scope::Cluster => None,
        }
    }

    /// Whether the grant gives a right on any part of the scope.
    pub fn applies_to(&self, scope: &Scope) -> bool {
        *self == Grant::cluster_admin(&self.name) || self.scope.overlaps(scope)
    }

    pub(super) fn check(&self) -> Result<(), Refusal> {
        check_name("name", &self.name)?;
        if let Some(namespace) = self.namespace() {
            check_name("namespace", namespace)?;
        }
        let prefix = match &self.scope {
            Scope::Namespace { prefix, .. } => prefix.len(),
            Scope::Naming { prefix } => prefix.len(),
            Scope::AllNamespaces | Scope::Log { .. } | Scope::Cluster => 0,
        };
        match prefix <= KEY_BYTES_MAX {
            true => Ok(()),
            false => Err(invalid("prefix", "is longer than a key can be")),
        }
    }
}

/// Prints the command that creates the grant. Names that begin with `-` go after `--`, so that they are not parsed as
/// flags.
impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (namespace, flags) = match &self.scope {
            Scope::Namespace { name, prefix } => (Some(name), prefix_flag(prefix)),
            Scope::AllNamespaces => (None, " --all-namespaces".to_string()),
            Scope::Naming { prefix } => {
                let prefix = prefix_flag(prefix.as_bytes());
                (None, format!(" --naming{prefix}"))
            }
            Scope::Log { namespace } => (Some(namespace), " --log".to_string()),
            Scope::Cluster => (None, " --cluster".to_string()),
        };
        let names = [Some(&self.name), namespace];
        let is_like_flag = names.iter().flatten().any(|name| name.starts_with('-'));
        let mut args = format!(" {} {}", quoted(&self.name), self.right.as_str());
        if let Some(namespace) = namespace {
            args = format!("{args} {}", quoted(namespace));
        }
        match is_like_flag {
            true => write!(f, "understudy grant{flags} --{args}"),
            false => write!(f, "understudy grant{args}{flags}"),
        }
    }
}

fn prefix_flag(prefix: &[u8]) -> String {
    match std::str::from_utf8(prefix) {
        Ok("") => String::new(),
        Ok(text) if text.chars().any(char::is_control) => in_hex(prefix),
        Ok(text) if text.starts_with('-') => format!(" --prefix={}", quoted(text)),
        Ok(text) => format!(" --prefix {}", quoted(text)),
        Err(_) => in_hex(prefix),
    }
}

fn in_hex(prefix: &[u8]) -> String {
    let digits: String = prefix.iter().map(|byte| format!("{byte:02x}")).collect();
    format!(" --prefix {digits} --encoding hex")
}

/// Quotes the text for a shell.
fn quoted(text: &str) -> String {
    let plain = |c: char| c.is_alphanumeric() || "-_./:@%+=,".contains(c);
    if !text.is_empty() && text.chars().all(plain) {
        return text.to_string();
    }
    let mut quoted = String::from("'");
    for character in text.chars() {
        match character {
            '\'' => quoted.push_str("'\\''"),
            other => quoted
                .write_char(other)
                .expect("writing to a String cannot fail"),
        }
    }
    quoted + "'"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wider_and_a_narrower_scope_overlap() {
        let keys = |name: &str, prefix: &'static str| Scope::Namespace {
            name: name.to_string(),
            prefix: prefix.into(),
        };
        let naming = |prefix: &str| Scope::Naming {
            prefix: prefix.to_string(),
        };
        let log = |name: &str| Scope::Log {
            namespace: name.to_string(),
        };
        for (one, other, overlap) in [
            (keys("shop", "a/"), keys("shop", ""), true),
            (keys("shop", "a/"), keys("shop", "b/"), false),
            (keys("shop", ""), keys("main", ""), false),
            (keys("shop", "a"), Scope::AllNamespaces, true),
            (keys("shop", ""), log("shop"), true),
            (keys("shop", "a"), log("shop"), false),
            (Scope::AllNamespaces, log("shop"), true),
            (naming("a"), naming("ab"), true),
            (naming("a"), keys("a", "a"), false),
        ] {
            assert_eq!(one.overlaps(&other), overlap, "{one:?} {other:?}");
            assert_eq!(other.overlaps(&one), overlap, "{other:?} {one:?}");
        }
    }

    #[test]
    fn a_grant_is_shown_as_the_command_that_makes_it() {
        let command = |name: &str, right, scope| {
            let name = name.to_string();
            Grant { name, scope, right }.to_string()
        };
        let keys = |prefix: &'static [u8]| Scope::Namespace {
            name: "shop".to_string(),
            prefix: Bytes::from_static(prefix),
        };
        assert_eq!(
            command("alice", Right::Write, keys(b"a/")),
            "understudy grant alice write shop --prefix a/"
        );
        assert_eq!(
            command("Bob's", Right::Read, keys(b"")),
            r"understudy grant 'Bob'\''s' read shop"
        );
        assert_eq!(
            command("a", Right::Admin, keys(b"\xff\n")),
            "understudy grant a admin shop --prefix ff0a --encoding hex"
        );
        assert_eq!(
            command("a", Right::Admin, Scope::Cluster),
            "understudy grant a admin --cluster"
        );
        let prefix = "my names".to_string();
        assert_eq!(
            command("a", Right::Read, Scope::Naming { prefix }),
            "understudy grant a read --naming --prefix 'my names'"
        );
    }

    #[test]
    fn a_name_that_looks_like_a_flag_is_escaped() {
        let command = |name: &str, namespace: &str, prefix: &'static str| {
            let scope = Scope::Namespace {
                name: namespace.to_string(),
                prefix: prefix.into(),
            };
            let (name, right) = (name.to_string(), Right::Admin);
            Grant { name, scope, right }.to_string()
        };
        assert_eq!(
            command("mallory", "--cluster", ""),
            "understudy grant -- mallory admin --cluster"
        );
        assert_eq!(
            command("-x", "shop", "--a"),
            "understudy grant --prefix=--a -- -x admin shop"
        );
        assert_eq!(
            command("mallory", "shop", "--cluster"),
            "understudy grant mallory admin shop --prefix=--cluster"
        );
    }
}
