//! Names managers and nodes in messages for people.
//!
//! An id alone is ambiguous: in Kubernetes, manager 2 runs in the pod `manager-1`.

use crate::shell::quote;

/// Returns text such as `manager 2 (manager-1)`. An empty name is left out.
pub fn manager(id: u64, name: &str) -> String {
    member("manager", id, name)
}

/// Returns text such as `node 2 (node-0)`. An empty name is left out.
pub fn node(id: u64, name: &str) -> String {
    member("node", id, name)
}

fn member(role: &str, id: u64, name: &str) -> String {
    match name {
        "" => format!("{role} {id}"),
        name => format!("{role} {id} ({})", quote(name)),
    }
}
