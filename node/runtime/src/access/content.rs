//! The rights that each request message requires, based on its content.
//!
//! Testing a key counts as reading it, because the result of the condition reveals its state. A request that names no
//! key requires the right for all keys, so that it is refused before it is validated any further.

mod tables;

use super::rights::{Resource, Rights};
use super::sanitize::short_name;
use understudy_proto::failure::Failure;
use understudy_proto::large_file::{APART_PREFIX, COMPONENT};
use understudy_proto::shard_of_key::ANCHOR_PREFIX;
use understudy_proto::v1::{self, op};
use understudy_protocol::computed::DELETE_PREFIX;
use understudy_protocol::tables::access::Right;
use understudy_wire::key_of;

/// A message that requires rights.
pub trait NeedsRights: Send + Sync {
    fn check(&self, rights: &Rights) -> Result<(), Failure>;

    /// Describes the resource that the message accesses, for the audit log.
    fn on(&self) -> String;

    /// Describes the message for the audit log, if it is an admin command.
    fn command(&self) -> Option<String> {
        None
    }
}

fn describe_namespace(namespace: &str) -> String {
    format!("namespace {}", short_name(namespace))
}

fn all_of(namespace: &str) -> Resource<'_> {
    Resource::Keys {
        namespace,
        prefix: b"",
    }
}

impl NeedsRights for v1::ExecuteRequest {
    fn check(&self, rights: &Rights) -> Result<(), Failure> {
        let namespace = self.namespace.as_str();
        let require = |right, prefix| rights.require(right, Resource::Keys { namespace, prefix });
        // This request resolves a conflict, which may involve any key.
        if self.resolves.is_some() {
            return rights.require_to_decide(Right::Write, all_of(namespace));
        }
        if let Some(call) = &self.call {
            let prefix = match call.function.as_str() {
                DELETE_PREFIX => &call.input[..],
                // Any other function may read and write any key.
                _ => b"",
            };
            return require(Right::Write, prefix);
        }
        if self.ops.is_empty() && self.preconditions.is_empty() {
            return require(Right::Write, b"");
        }
        for each in &self.ops {
            let right = match each.kind {
                Some(op::Kind::Get(_)) => Right::Read,
                _ => Right::Write,
            };
            let key = key_of(each).map_or(&b""[..], |key| key);
            // A function that names no key gets its anchor, under a condition that never holds.
            let is_tested = || self.preconditions.last().is_some_and(|it| it.key == key);
            match right == Right::Read && key.starts_with(ANCHOR_PREFIX) && is_tested() {
                true => rights.require(right, Resource::Namespace { namespace })?,
                false => require(right, key)?,
            }
            // A subscriber to the object gets the file that it refers to, even if another client published that file.
            if refers_to_file(each) {
                require(Right::Write, APART_PREFIX.as_bytes())?;
            }
        }
        // Without an operation, nothing above has shown that the caller may use the namespace.
        let tested = self.preconditions.iter().map(|condition| &condition.key);
        let mut tested =
            tested.filter(|key| self.ops.is_empty() || !key.starts_with(ANCHOR_PREFIX));
        tested.try_for_each(|key| require(Right::Read, key))
    }

    fn on(&self) -> String {
        describe_namespace(&self.namespace)
    }
}

/// Whether the operation may make the object refer to a large file.
fn refers_to_file(op: &v1::Op) -> bool {
    let component = match &op.kind {
        Some(op::Kind::SetComponent(op)) => &op.name,
        Some(op::Kind::Append(op)) => &op.name,
        _ => return false,
    };
    component == COMPONENT.as_bytes()
}

/// Implements [`NeedsRights`] for messages that have a field `namespace`, and are not admin commands.
macro_rules! needs_rights {
    (|$request:ident, $rights:ident| $($message:ty => $check:expr;)+) => {
        $(impl NeedsRights for $message {
            fn check(&self, $rights: &Rights) -> Result<(), Failure> {
                let $request = self;
                $check
            }

            fn on(&self) -> String {
                describe_namespace(&self.namespace)
            }
        })+
    };
}

needs_rights! { |it, rights|
    v1::ReadRequest => require_keys(rights, &it.namespace, &it.keys);
    v1::ReadManyRequest => require_keys(rights, &it.namespace, &it.keys);
    v1::ScanRequest => require_keys(rights, &it.namespace, &[range_prefix(&it.prefix, &it.start, &it.end)]);
    v1::CountRequest => require_keys(rights, &it.namespace, &[range_prefix(&it.prefix, &it.start, &it.end)]);
    v1::WatchRequest => require_keys(rights, &it.namespace, &[&it.prefix]);
    v1::subscribe_request::Begin => require_keys(rights, &it.namespace, &it.scope);
    v1::ListSubscribersRequest => rights.require_to_decide(Right::Read, all_of(&it.namespace));
    // Only the primary knows which keys each message concerns, so the service checks those.
    v1::TellRequest => rights.require(Right::Read, Resource::Namespace { namespace: &it.namespace });
    // These need the right to read the entire log, because records are returned in full even if the request filters by key.
    v1::FollowRequest => rights.require(Right::Read, log_of(&it.namespace));
    v1::ListConflictsRequest => rights.require_to_decide(Right::Read, log_of(&it.namespace));
    v1::GetConflictRequest => rights.require_to_decide(Right::Read, log_of(&it.namespace));
    v1::ListOrphansRequest => match it.namespace.as_str() {
        "" => rights.require(Right::Read, Resource::AllNamespaces),
        namespace => rights.require(Right::Read, log_of(namespace)),
    };
}

/// Any authenticated caller may get a route. The node that it then calls reports the exact right that is missing.
impl NeedsRights for v1::RouteRequest {
    fn check(&self, _rights: &Rights) -> Result<(), Failure> {
        Ok(())
    }

    fn on(&self) -> String {
        describe_namespace(&self.namespace)
    }
}

fn log_of(namespace: &str) -> Resource<'_> {
    Resource::Log { namespace }
}

/// Requires the right to read each of the keys or prefixes.
fn require_keys(
    rights: &Rights,
    namespace: &str,
    keys: &[impl AsRef<[u8]>],
) -> Result<(), Failure> {
    if keys.is_empty() {
        return rights.require(Right::Read, all_of(namespace));
    }
    let mut keys = keys.iter().map(AsRef::as_ref);
    keys.try_for_each(|prefix| rights.require(Right::Read, Resource::Keys { namespace, prefix }))
}

/// Returns a prefix of all keys that have `prefix` and lie in `start..end`.
fn range_prefix<'a>(prefix: &'a [u8], start: &'a [u8], end: &[u8]) -> &'a [u8] {
    let range = common_prefix(start, end);
    match range.len() > prefix.len() && range.starts_with(prefix) {
        true => range,
        false => prefix,
    }
}

/// Returns the common prefix of all keys in `start..end`. An empty `end` means no upper bound.
fn common_prefix<'a>(start: &'a [u8], end: &[u8]) -> &'a [u8] {
    let shared_len = start.iter().zip(end).take_while(|(a, b)| a == b).count();
    // Handles a range such as `a/x` to `a0`, whose end is the first key after the prefix `a/`.
    let is_next = |at: usize| {
        let first = start.get(at).and_then(|byte| byte.checked_add(1));
        first.is_some() && first == end.get(at).copied() && end.len() == at + 1
    };
    match is_next(shared_len) {
        true => &start[..=shared_len],
        false => &start[..shared_len],
    }
}

/// Needs the admin right, because differing replicas are rebuilt and their keys are returned.
impl NeedsRights for v1::VerifyRequest {
    fn check(&self, rights: &Rights) -> Result<(), Failure> {
        // A node requests a comparison after it has repaired its store.
        if matches!(rights.privileges, super::rights::Privileges::Node(_)) && !self.primary_wins {
            return Ok(());
        }
        rights.require(Right::Admin, all_of(&self.namespace))
    }

    fn on(&self) -> String {
        describe_namespace(&self.namespace)
    }

    fn command(&self) -> Option<String> {
        let compare = || format!("compare the copies of {}", self.on());
        // A verification takes many calls. Only the first is audited.
        self.after.is_none().then(compare)
    }
}

/// A lookup of a request's outcome.
pub struct OutcomeLookup<'a> {
    pub request: &'a v1::GetOutcomeRequest,
    /// True if the looked-up request is the caller's own.
    pub own: bool,
}

impl NeedsRights for OutcomeLookup<'_> {
    fn check(&self, rights: &Rights) -> Result<(), Failure> {
        let namespace = self.request.namespace.as_str();
        let is_read_only = self.request.look_only && !self.request.fence;
        match (self.own, is_read_only) {
            (true, true) => rights.require(Right::Read, Resource::Namespace { namespace }),
            (false, true) => rights.require(Right::Read, Resource::Log { namespace }),
            // If the request is not found, this lookup *fences* it: it prevents the request from running later. That
            // needs a write right. A session without an owner counts as every caller's own, but a caller that may only
            // read must not fence its requests.
            (true, false) => rights.require(Right::Write, Resource::Namespace { namespace }),
            (false, false) => rights.require(Right::Write, all_of(namespace)),
        }
    }

    fn on(&self) -> String {
        describe_namespace(&self.request.namespace)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::rights::Privileges;
    use understudy_protocol::tables::access::{Grant, Scope};

    /// Rights to write the keys under `a/`, and nothing else.
    fn alice() -> Rights {
        let name = "shop".to_string();
        let grant = Grant {
            name: "alice".to_string(),
            right: Right::Write,
            scope: Scope::Namespace {
                name,
                prefix: "a/".into(),
            },
        };
        Rights {
            name: "alice".into(),
            privileges: Privileges::Granted([grant].into()),
        }
    }

    #[track_caller]
    fn assert_allowed(request: &impl NeedsRights, expected: bool) {
        let checked = request.check(&alice());
        assert_eq!(checked.is_ok(), expected, "{checked:?}");
    }

    #[test]
    fn every_key_of_a_request_is_checked() {
        let namespace = "shop".to_string();
        let get = |key: &'static str| v1::Op {
            kind: Some(op::Kind::Get(v1::op::Get { key: key.into() })),
        };
        let tested = |key: &'static str| v1::Precondition {
            key: key.into(),
            kind: None,
        };
        let execute = |ops: &[&'static str], conditions: &[&'static str]| v1::ExecuteRequest {
            namespace: namespace.clone(),
            ops: ops.iter().copied().map(get).collect(),
            preconditions: conditions.iter().copied().map(tested).collect(),
            ..v1::ExecuteRequest::default()
        };
        assert_allowed(&execute(&["a/1", "a/2"], &["a/3"]), true);
        assert_allowed(&execute(&["a/1", "b/2"], &[]), false);
        let anchor = str::from_utf8(ANCHOR_PREFIX).unwrap();
        assert_allowed(&execute(&["a/1"], &[anchor]), true);
        assert_allowed(&execute(&[anchor], &[]), false);
        assert_allowed(&execute(&[], &[anchor]), false);
        let mut probe = execute(&[anchor], &[anchor]);
        assert_allowed(&probe, true);
        probe.namespace = "another".to_string();
        assert_allowed(&probe, false);
        assert_allowed(&execute(&["a/1"], &["b"]), false);
        assert_allowed(&execute(&[], &[]), false);
        for (function, input, expected) in [
            (DELETE_PREFIX, "a/b", true),
            (DELETE_PREFIX, "a", false),
            ("another", "a/b", false),
        ] {
            let call = v1::Call {
                function: function.to_string(),
                input: input.into(),
                first_attempt: false,
                shard_count: 0,
            };
            let request = v1::ExecuteRequest {
                call: Some(call),
                ..execute(&[], &[])
            };
            assert_allowed(&request, expected);
        }
        let resolves = Some(v1::Resolution::default());
        let resolution = v1::ExecuteRequest {
            resolves,
            ..execute(&["a/1"], &[])
        };
        assert_allowed(&resolution, false);
        let read = |keys: &[&'static str]| v1::ReadRequest {
            namespace: namespace.clone(),
            keys: keys.iter().copied().map(Into::into).collect(),
            ..v1::ReadRequest::default()
        };
        assert_allowed(&read(&["a/1"]), true);
        assert_allowed(&read(&["a/1", "b"]), false);
        assert_allowed(&read(&[]), false);
    }

    #[test]
    fn referring_to_a_large_file_needs_the_right_to_publish_files() {
        let set = |name: &'static str| v1::ExecuteRequest {
            namespace: "shop".to_string(),
            ops: vec![v1::Op {
                kind: Some(op::Kind::SetComponent(v1::op::SetComponent {
                    key: "a/1".into(),
                    name: name.into(),
                    ..v1::op::SetComponent::default()
                })),
            }],
            ..v1::ExecuteRequest::default()
        };
        assert_allowed(&set("size"), true);
        assert_allowed(&set(COMPONENT), false);
    }

    #[test]
    fn a_scan_needs_the_right_for_all_keys_in_its_range() {
        let scan = |prefix: &'static str, start: &'static str, end: &'static str| v1::ScanRequest {
            namespace: "shop".to_string(),
            prefix: prefix.into(),
            start: start.into(),
            end: end.into(),
            ..v1::ScanRequest::default()
        };
        for (prefix, start, end, expected) in [
            ("a/", "", "", true),
            ("a/b", "", "", true),
            ("a", "", "", false),
            ("", "", "", false),
            ("", "a/", "a0", true),
            ("", "a/x", "a/y", true),
            ("", "a/x", "", false),
            ("", "a/", "a00", false),
            ("", "a/", "b", false),
            ("b", "a/", "a0", false),
        ] {
            assert_allowed(&scan(prefix, start, end), expected);
        }
        assert_eq!(common_prefix(b"a\xff", b"b"), b"a");
        assert_eq!(common_prefix(b"\xff", b""), b"");
    }

    #[test]
    fn fencing_a_request_needs_a_write_right() {
        let rights = |right, prefix: &'static str| Rights {
            name: "bob".into(),
            privileges: Privileges::Granted(
                [Grant {
                    name: "bob".to_string(),
                    right,
                    scope: Scope::Namespace {
                        name: "shop".to_string(),
                        prefix: prefix.into(),
                    },
                }]
                .into(),
            ),
        };
        let may = |right, prefix, own, look_only| {
            let request = &v1::GetOutcomeRequest {
                namespace: "shop".to_string(),
                look_only,
                ..v1::GetOutcomeRequest::default()
            };
            let checked = OutcomeLookup { request, own }.check(&rights(right, prefix));
            checked.is_ok()
        };
        assert!(may(Right::Read, "", true, true) && may(Right::Read, "", false, true));
        assert!(!may(Right::Read, "", true, false) && !may(Right::Read, "", false, false));
        assert!(may(Right::Write, "a/", true, false) && !may(Right::Write, "a/", false, false));
    }
}
