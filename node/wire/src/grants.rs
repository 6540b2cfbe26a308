//! Converts grants and access tokens between their messages and the tables' types.

use bytes::Bytes;
use understudy_proto::failure::Failure;
use understudy_proto::v1;
use understudy_proto::v1::grant::{Right as WireRight, Scope as WireScope};
use understudy_protocol::tables::access::{Grant, Right, Scope, TokenRow};

pub fn grant(grant: &Grant) -> v1::Grant {
    let (scope, namespace, prefix) = match &grant.scope {
        Scope::Namespace { name, prefix } => (WireScope::Namespace, name.clone(), prefix.clone()),
        Scope::AllNamespaces => (WireScope::AllNamespaces, String::new(), Bytes::new()),
        Scope::Naming { prefix } => (WireScope::Naming, String::new(), prefix.clone().into()),
        Scope::Log { namespace } => (WireScope::Log, namespace.clone(), Bytes::new()),
        Scope::Cluster => (WireScope::Cluster, String::new(), Bytes::new()),
    };
    let right = match grant.right {
        Right::Read => WireRight::Read,
        Right::Write => WireRight::Write,
        Right::Admin => WireRight::Admin,
    };
    v1::Grant {
        name: grant.name.clone(),
        right: right.into(),
        scope: scope.into(),
        namespace,
        prefix,
    }
}

pub fn to_grant(wire: v1::Grant) -> Result<Grant, Failure> {
    let right = match wire.right() {
        WireRight::Read => Right::Read,
        WireRight::Write => Right::Write,
        WireRight::Admin => Right::Admin,
        WireRight::Unspecified => {
            return Err(Failure::field(
                "right",
                "right has to be read, write or admin",
            ));
        }
    };
    let scope = wire.scope();
    let v1::Grant {
        name,
        namespace,
        prefix,
        ..
    } = wire;
    let has_namespace = matches!(scope, WireScope::Namespace | WireScope::Log);
    if has_namespace == namespace.is_empty() {
        let why = "namespace has to be named for a namespace or its log, and for nothing else";
        return Err(Failure::field("namespace", why));
    }
    if !prefix.is_empty() && !matches!(scope, WireScope::Namespace | WireScope::Naming) {
        let why = "prefix can be given for a namespace or for naming, and for nothing else";
        return Err(Failure::field("prefix", why));
    }
    let scope = match scope {
        WireScope::Namespace => Scope::Namespace {
            name: namespace,
            prefix,
        },
        WireScope::AllNamespaces => Scope::AllNamespaces,
        WireScope::Naming => Scope::Naming {
            prefix: String::from_utf8(prefix.to_vec())
                .map_err(|_| Failure::field("prefix", "prefix of names has to be UTF-8"))?,
        },
        WireScope::Log => Scope::Log { namespace },
        WireScope::Cluster => Scope::Cluster,
        WireScope::Unspecified => {
            return Err(Failure::field("scope", "scope is missing"));
        }
    };
    Ok(Grant { name, scope, right })
}

pub fn token(token: &TokenRow) -> v1::TokenInfo {
    v1::TokenInfo {
        id: token.id(),
        name: token.name.clone(),
        until_ms: token.until_ms,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_round_trips_and_an_invalid_one_is_refused() {
        let scopes = [
            Scope::Namespace {
                name: "shop".to_string(),
                prefix: Bytes::from_static(b"\xff"),
            },
            Scope::AllNamespaces,
            Scope::Naming {
                prefix: "a/".to_string(),
            },
            Scope::Log {
                namespace: "shop".to_string(),
            },
            Scope::Cluster,
        ];
        for scope in scopes {
            let given = Grant {
                name: "alice".to_string(),
                scope,
                right: Right::Write,
            };
            let message = grant(&given);
            assert_eq!(to_grant(message.clone()), Ok(given));
            let elsewhere = match message.namespace.as_str() {
                "" => "shop",
                _ => "",
            };
            let wrong = v1::Grant {
                namespace: elsewhere.to_string(),
                ..message.clone()
            };
            assert!(to_grant(wrong).is_err());
            assert!(
                to_grant(v1::Grant {
                    right: 0,
                    ..message
                })
                .is_err()
            );
        }
    }
}
