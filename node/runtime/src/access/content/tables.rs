//! The rights that requests for the managers' tables require: those for the naming table, and those that list, create,
//! alter and delete namespaces.

use super::{NeedsRights, all_of, describe_namespace};
use crate::access::rights::{Resource, Rights};
use understudy_proto::failure::Failure;
use understudy_proto::v1;
use understudy_protocol::tables::access::Right;

/// Requires a right on a name in the naming table.
macro_rules! needs_naming_right {
    ($($message:ty: $right:ident $name:expr;)+) => {
        $(impl NeedsRights for $message {
            fn check(&self, rights: &Rights) -> Result<(), Failure> {
                let name: fn(&$message) -> &str = $name;
                rights.require(Right::$right, Resource::Naming { prefix: name(self) })
            }

            fn on(&self) -> String {
                let name: fn(&$message) -> &str = $name;
                Resource::Naming { prefix: name(self) }.to_string()
            }
        })+
    };
}

needs_naming_right! {
    v1::LookupRequest: Read |request| &request.name;
    v1::BindRequest: Write |request| request.binding.as_ref().map_or("", |binding| &binding.name);
    v1::UnbindRequest: Write |request| &request.name;
}

/// The prefix `a/b` selects that name and all names below it. The right to read `a/b/` is enough, but then the result
/// omits `a/b` itself.
fn require_read_below(rights: &Rights, name: &str) -> Result<(), Failure> {
    let prefix = match name {
        "" => String::new(),
        name => format!("{name}/"),
    };
    rights.require(Right::Read, Resource::Naming { prefix: &prefix })
}

impl NeedsRights for v1::ListBindingsRequest {
    fn check(&self, rights: &Rights) -> Result<(), Failure> {
        require_read_below(rights, &self.prefix)
    }

    fn on(&self) -> String {
        let prefix = &self.prefix;
        Resource::Naming { prefix }.to_string()
    }
}

impl NeedsRights for v1::NamingWatchRequest {
    fn check(&self, rights: &Rights) -> Result<(), Failure> {
        if self.all_tables {
            rights.require(Right::Read, Resource::Cluster)?;
        }
        require_read_below(rights, &self.prefix)
    }

    fn on(&self) -> String {
        let prefix = &self.prefix;
        Resource::Naming { prefix }.to_string()
    }
}

impl NeedsRights for v1::ListNamespacesRequest {
    fn check(&self, rights: &Rights) -> Result<(), Failure> {
        if !self.name.is_empty() && rights.require(Right::Admin, all_of(&self.name)).is_ok() {
            return Ok(());
        }
        rights.require(Right::Read, Resource::Cluster)
    }

    fn on(&self) -> String {
        Resource::Cluster.to_string()
    }
}

macro_rules! needs_admin_right {
    ($($message:ty: $verb:literal $on:expr;)+) => {
        $(impl NeedsRights for $message {
            fn check(&self, rights: &Rights) -> Result<(), Failure> {
                let on: fn(&$message) -> Resource<'_> = $on;
                rights.require(Right::Admin, on(self))
            }

            fn on(&self) -> String {
                describe_namespace(&self.name)
            }

            fn command(&self) -> Option<String> {
                Some(format!("{} {}", $verb, self.on()))
            }
        })+
    };
}

needs_admin_right! {
    // A namespace that does not exist yet has no grants of its own.
    v1::CreateNamespaceRequest: "create" |_| Resource::AllNamespaces;
    v1::AlterNamespaceRequest: "alter" |request| all_of(&request.name);
    v1::DeleteNamespaceRequest: "delete" |request| all_of(&request.name);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::rights::Privileges;
    use understudy_protocol::tables::access::{Grant, Scope};

    #[test]
    fn listing_names_needs_the_right_to_read_below_the_prefix() {
        let prefix = "svc/".to_string();
        let grant = Grant {
            name: "alice".to_string(),
            right: Right::Read,
            scope: Scope::Naming { prefix },
        };
        let rights = Rights {
            name: "alice".into(),
            privileges: Privileges::Granted([grant].into()),
        };
        let lists = |prefix: &str| {
            let prefix = prefix.to_string();
            v1::ListBindingsRequest {
                prefix,
                ..v1::ListBindingsRequest::default()
            }
            .check(&rights)
            .is_ok()
        };
        assert!(lists("svc") && lists("svc/a"));
        assert!(!lists("sv") && !lists("") && !lists("svcs"));
    }
}
