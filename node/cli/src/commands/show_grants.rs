//! Formats grants as JSON and tables, and reports the servers on which a change is not in effect yet.

use super::bytes::{to_json, to_text};
use super::output::{Rows, note};
use serde_json::{Value, json};
use understudy_client::proto::member_name;
use understudy_client::v1;
use understudy_client::v1::grant::{Right, Scope};

fn right(grant: &v1::Grant) -> &'static str {
    match grant.right() {
        Right::Unspecified => "unknown",
        Right::Read => "read",
        Right::Write => "write",
        Right::Admin => "admin",
    }
}

pub fn grant_json(grant: &v1::Grant) -> Value {
    let scope = match grant.scope() {
        Scope::Unspecified => "unknown",
        Scope::Namespace => "namespace",
        Scope::AllNamespaces => "all_namespaces",
        Scope::Naming => "naming",
        Scope::Log => "log",
        Scope::Cluster => "cluster",
    };
    let mut document = json!({ "name": grant.name, "right": right(grant), "for": scope });
    if !grant.namespace.is_empty() {
        document["namespace"] = json!(grant.namespace);
    }
    if !grant.prefix.is_empty() {
        document["prefix"] = to_json(&grant.prefix);
    }
    document
}

/// Formats a grant like `write, for namespace shop`.
pub fn right_text(grant: &v1::Grant) -> String {
    format!("{}, for {}", right(grant), scope_text(grant))
}

pub fn rows<'a>(grants: impl IntoIterator<Item = &'a v1::Grant>) -> Rows {
    let mut rows = Rows::new(["NAME", "RIGHT", "FOR"]);
    for grant in grants {
        let name = to_text(grant.name.as_bytes());
        rows.row([name, right(grant).to_string(), scope_text(grant)]);
    }
    rows
}

fn scope_text(grant: &v1::Grant) -> String {
    let namespace = to_text(grant.namespace.as_bytes());
    let beginning = match grant.prefix.as_ref() {
        [] => String::new(),
        prefix => format!(" that begin with {}", to_text(prefix)),
    };
    match (grant.scope(), beginning.as_str()) {
        (Scope::Unspecified, _) => "what this version does not know".to_string(),
        (Scope::Namespace, "") => format!("namespace {namespace}"),
        (Scope::Namespace, _) => format!("namespace {namespace}, keys{beginning}"),
        (Scope::AllNamespaces, _) => "all namespaces".to_string(),
        (Scope::Naming, _) => format!("bound names{beginning}"),
        (Scope::Log, _) => format!("request log of {namespace}"),
        (Scope::Cluster, _) => "the cluster".to_string(),
    }
}

pub fn behind_json(changed: &v1::ChangeGrantsResponse) -> Vec<Value> {
    let behind = changed.behind.iter();
    let formatted = behind.map(|member| match member.manager {
        true => json!({ "manager": member.id }),
        false => json!({ "node": member.id, "name": member.name, "state": member.state }),
    });
    formatted.collect()
}

/// Warns on standard error about servers that lack the change, and if grants are off.
pub fn warn_after_change(changed: &v1::ChangeGrantsResponse) {
    for member in &changed.behind {
        match member.manager {
            true => note!(
                "{} does not know this change yet. It uses the old grants until it reaches the others",
                member_name::manager(member.id, &member.name)
            ),
            false => note!(
                "node {} ({}, {}) does not know this change yet. It uses the old grants until it reaches the managers",
                member.id,
                to_text(member.name.as_bytes()),
                member.state
            ),
        }
    }
    if !changed.on {
        note!(
            "grants are off: whoever can connect may do everything, until `understudy grants on`"
        );
    }
}
