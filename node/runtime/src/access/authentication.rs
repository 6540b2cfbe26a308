//! Authentication: identifies a caller by its certificate, by its token, or by the header of a node that forwards its
//! call.

use super::Access;
use super::audit::{Entry, Event};
use super::calls::{Needs, is_etcd, is_probe, needs};
use super::principal::{CallerKind, Member, Principal};
use crate::clock;
use crate::tls::{Caller, Certificate, Role};
use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest::{SHA256, digest};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use understudy_proto::failure::{Failure, Reason};
use understudy_protocol::tables::access::token_id;

/// The header of a forwarded call that names the original caller.
pub const CALLER: &str = "understudy-caller";
const BEARER: &str = "Bearer ";
/// The prefixes of a name in that header.
const ADMIN: &str = "admin ";
const CLIENT: &str = "client ";
const ANONYMOUS: &str = "nobody";
/// The name whose grants apply to all callers that have only the password of an etcd user.
const ETCD_USERS: &str = "etcd-users";

/// Returns the header with which a node names the caller on whose behalf it forwards a call.
pub fn caller_header(principal: &Principal) -> (&'static str, String) {
    let (prefix, name) = principal.forwarded_as();
    (CALLER, URL_SAFE_NO_PAD.encode([prefix, name].concat()))
}

impl Principal {
    /// Returns the kind and the name under which a node forwards this caller's requests. They are all that the next node
    /// learns of the caller.
    pub fn forwarded_as(&self) -> (&'static str, &str) {
        match self.kind() {
            CallerKind::Admin => (ADMIN, self.name()),
            CallerKind::Client { .. } | CallerKind::EtcdUser => (CLIENT, self.name()),
            CallerKind::Anonymous => (ANONYMOUS, ""),
            // An empty value means that the member calls on its own behalf.
            CallerKind::Member(_) => ("", ""),
        }
    }
}

/// Whether the request says that a node forwarded it for a client. The claim is not verified, so use it only for
/// statistics.
pub fn is_forwarded<T>(request: &tonic::Request<T>) -> bool {
    request.metadata().contains_key(CALLER)
}

impl Access {
    /// Identifies the caller of `path`. Fails if its credentials are invalid, or are required and missing.
    pub fn authenticate(
        &self,
        caller: Option<&Caller>,
        headers: &HeaderMap,
        path: &str,
    ) -> Result<Principal, Failure> {
        let address = caller.and_then(|caller| caller.address);
        let identity = match caller {
            Some(caller) if caller.is_encrypted() => {
                self.identify(caller.certificate(), headers, path)
            }
            _ => Ok((CallerKind::Anonymous, Arc::default())),
        };
        let (kind, name) = identity
            .inspect_err(|refused| self.audit_unauthenticated(headers, address, path, refused))?;
        let principal = self.new_principal(name, kind, address, path);
        if caller
            .and_then(Caller::certificate)
            .is_some_and(|it| it.roles.contains(&Role::Node))
        {
            principal.mark_forwarded();
        }
        Ok(principal)
    }

    /// Returns an unconfirmed etcd user, if the caller has no other credentials and may try a password at this path.
    pub(super) fn etcd_user(
        &self,
        caller: Option<&Caller>,
        headers: &HeaderMap,
        path: &str,
    ) -> Option<Principal> {
        let caller = caller.filter(|it| it.is_encrypted() && it.certificate().is_none())?;
        // The grant is the operator's consent, also while grants are off. Before the tables have arrived, the later
        // check of the caller's rights decides.
        let is_granted = self.table().grants_of(ETCD_USERS).is_some();
        let is_open = match path {
            "/health" | "/version" => is_granted,
            _ if is_etcd(path) => is_granted || !self.is_loaded(),
            _ => is_probe(path),
        };
        let is_admitted = self.inner.admits_etcd_users.load(Relaxed)
            && bearer_token(headers).is_none()
            && is_open;
        is_admitted.then(|| {
            self.new_principal(
                ETCD_USERS.into(),
                CallerKind::EtcdUser,
                caller.address,
                path,
            )
        })
    }

    fn audit_unauthenticated(
        &self,
        headers: &HeaderMap,
        address: Option<SocketAddr>,
        call: &str,
        refused: &Failure,
    ) {
        let Some(audit) = self.audit() else {
            return;
        };
        let description = bearer_token(headers).map_or("somebody unknown".to_string(), |token| {
            format!("somebody with token {}", token_id(&sha256(token)))
        });
        audit.record(&Entry {
            caller: description,
            address: address.map(|address| address.to_string()),
            call: call.to_string(),
            event: Event::Refused {
                resource: String::new(),
                why: refused.message.clone(),
            },
        });
    }

    fn identify(
        &self,
        certificate: Option<&Certificate>,
        headers: &HeaderMap,
        path: &str,
    ) -> Result<(CallerKind, Arc<str>), Failure> {
        if let Some(token) = bearer_token(headers) {
            let sha256 = sha256(token);
            let name = self.token_owner(&sha256)?;
            return Ok((
                CallerKind::Client {
                    token: Some(sha256),
                },
                name,
            ));
        }
        let certificate = certificate.ok_or_else(|| {
            if is_etcd(path) && self.inner.admits_etcd_users.load(Relaxed) {
                let why = format!("this port needs a certificate or a token: to accept etcd passwords, run `understudy grant {ETCD_USERS} write etcd`");
                return Failure::no(Reason::Unauthenticated, why);
            }
            Failure::no(
                Reason::Unauthenticated,
                "this port needs a certificate or a token: name a certificate with tls.cert (--tls-cert), or a token with \
                 UNDERSTUDY_TOKEN_FILE",
            )
        })?;
        let has_role = |role| certificate.roles.contains(&role);
        // Only nodes forward calls, and only calls whose rights depend on their content (`Needs::Content`). While
        // grants are off, any server certificate may forward, even without the node role.
        let may_forward =
            has_role(Role::Node) || (certificate.for_servers && self.grants_are_off());
        if may_forward
            && needs(path) == Needs::Content
            && let Some(header_value) = headers.get(CALLER)
            && let Some(original) = parse_caller_header(header_value.as_bytes())?
        {
            return Ok(original);
        }
        let name = certificate.name.as_str().into();
        let kind = match () {
            () if has_role(Role::Admin) => CallerKind::Admin,
            () if has_role(Role::Node) => CallerKind::Member(Member::Node),
            () if has_role(Role::Manager) => CallerKind::Member(Member::Manager),
            () if has_role(Role::Agent) => CallerKind::Member(Member::Agent),
            () => CallerKind::Client { token: None },
        };
        Ok((kind, name))
    }

    /// Returns the name that the token belongs to. Fails if the token is unknown or has expired.
    pub(super) fn token_owner(&self, sha256: &[u8; 32]) -> Result<Arc<str>, Failure> {
        let invalid = |why: &str| {
            let why = format!(
                "the token {why}: an admin can create a new one with `understudy token create NAME`"
            );
            Failure::no(Reason::Unauthenticated, why)
        };
        let table = self.current()?;
        let token = table.token(sha256);
        let token = token.ok_or_else(|| invalid("was revoked, or belongs to another cluster"))?;
        match token.until_ms > clock::unix_ms() {
            true => Ok(token.name.clone()),
            false => Err(invalid("has expired")),
        }
    }
}

fn bearer_token(headers: &HeaderMap) -> Option<&[u8]> {
    let header = headers.get(AUTHORIZATION)?.as_bytes();
    let (scheme, token) = header.split_at_checked(BEARER.len())?;
    let is_bearer = scheme.eq_ignore_ascii_case(BEARER.as_bytes());
    is_bearer.then(|| token.trim_ascii())
}

fn sha256(text: &[u8]) -> [u8; 32] {
    let hash = digest(&SHA256, text);
    hash.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Parses the header that names the original caller. `None` means that the node calls on its own behalf. A malformed
/// header is an error, so that it does not give the caller the node's rights.
fn parse_caller_header(header_value: &[u8]) -> Result<Option<(CallerKind, Arc<str>)>, Failure> {
    let bytes = URL_SAFE_NO_PAD.decode(header_value).ok();
    let text = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
    let original = text.as_deref().and_then(|header_value| {
        if let Some(name) = header_value.strip_prefix(ADMIN) {
            return Some(Some((CallerKind::Admin, name.into())));
        }
        if let Some(name) = header_value.strip_prefix(CLIENT) {
            return Some(Some((CallerKind::Client { token: None }, name.into())));
        }
        match header_value {
            "" => Some(None),
            ANONYMOUS => Some(Some((CallerKind::Anonymous, "".into()))),
            _ => None,
        }
    });
    original.ok_or_else(|| {
        let why = format!(
            "the header {CALLER} is malformed: the forwarding node may run a later version"
        );
        Failure::no(Reason::Unauthenticated, why)
    })
}

#[cfg(test)]
mod tests {
    use super::super::principal::tests::access;
    use super::*;
    use crate::access::audit::{Audit, Outcome};
    use crate::access::rights::Resource;
    use crate::tls::{Authority, CertificateRequest, Files, Tls};
    use axum::http::HeaderName;
    use std::time::Duration;
    use understudy_protocol::tables::access::{AccessUpdate, Right, TokenRow};

    fn bearer(token: &str) -> HeaderMap {
        let header = format!("bearer {token} ").parse().unwrap();
        HeaderMap::from_iter([(AUTHORIZATION, header)])
    }

    #[test]
    fn a_token_identifies_its_owner_until_it_expires_or_is_revoked() {
        let row = |text: &str, until_ms| {
            AccessUpdate::TokenCreated(TokenRow {
                name: "alice".to_string(),
                sha256: sha256(text.as_bytes()),
                until_ms,
            })
        };
        let mut updates = vec![row("good", u64::MAX), row("old", 1)];
        let identify = |updates: &[AccessUpdate], token: &str| {
            let (_, name) = access(updates).identify(None, &bearer(token), "")?;
            Ok::<_, Failure>(name.to_string())
        };
        assert_eq!(identify(&updates, "good").as_deref(), Ok("alice"));
        for (token, why) in [("old", "has expired"), ("unknown", "was revoked")] {
            let refused = identify(&updates, token).unwrap_err();
            assert_eq!(refused.reason, Reason::Unauthenticated);
            assert!(
                refused.message.contains(why) && !refused.message.contains(token),
                "{refused}"
            );
        }
        updates.push(AccessUpdate::TokenRevoked(sha256(b"good")));
        assert!(identify(&updates, "good").is_err());
        let neither = access(&[])
            .identify(None, &HeaderMap::new(), "")
            .unwrap_err();
        assert!(neither.message.contains("--tls-cert"), "{neither}");
    }

    #[test]
    fn the_caller_header_round_trips() {
        let access = access(&[AccessUpdate::Switched(true)]);
        for kind in [
            CallerKind::Admin,
            CallerKind::Client { token: None },
            CallerKind::Anonymous,
        ] {
            let name: Arc<str> = if kind == CallerKind::Anonymous {
                ""
            } else {
                "Ä b"
            }
            .into();
            let principal = access.new_principal(name.clone(), kind.clone(), None, "");
            let parsed = parse_caller_header(caller_header(&principal).1.as_bytes());
            assert_eq!(parsed, Ok(Some((kind, name))));
        }
        let member = access.new_principal("n1".into(), CallerKind::Member(Member::Node), None, "");
        assert_eq!(
            parse_caller_header(caller_header(&member).1.as_bytes()),
            Ok(None)
        );
        assert!(member.forwarded(()).metadata().is_empty() && member.is_server());
        let agent = access.new_principal("a1".into(), CallerKind::Member(Member::Agent), None, "");
        assert!(agent.is_member() && !agent.is_server());
        assert!(parse_caller_header(b"nonsense").is_err() && parse_caller_header(b"!").is_err());
    }

    fn certificate(role: Role) -> Certificate {
        let dir = tempfile::tempdir().unwrap();
        Authority::create(dir.path(), 1).unwrap();
        let request = CertificateRequest {
            name: role.word().to_string(),
            roles: vec![role],
            hosts: match role {
                Role::Client | Role::Admin => Vec::new(),
                _ => vec!["127.0.0.1".to_string()],
            },
            days: 1,
            renew: false,
        };
        let authority = Authority::open(dir.path()).unwrap();
        authority.issue(request).unwrap();
        let file = dir.path().join(format!("{}.crt", role.word()));
        Tls::load(Files::beside(file)).unwrap().own().unwrap()
    }

    #[test]
    fn only_a_node_may_name_the_caller_and_a_malformed_header_is_refused() {
        const READ: &str = "/understudy.v1.Objects/Read";
        let on = access(&[AccessUpdate::Switched(true)]);
        let carol = on.new_principal("carol".into(), CallerKind::Admin, None, "");
        let headers = |value: &str| {
            let header = HeaderName::from_static(CALLER);
            HeaderMap::from_iter([(header, value.parse().unwrap())])
        };
        let value = caller_header(&carol).1;
        let identify = |access: &Access, role, value: &str, path| {
            access.identify(Some(&certificate(role)), &headers(value), path)
        };
        for (role, name) in [
            (Role::Node, "carol"),
            (Role::Manager, "manager"),
            (Role::Agent, "agent"),
            (Role::Client, "client"),
        ] {
            assert_eq!(&*identify(&on, role, &value, READ).unwrap().1, name);
        }
        let status = "/understudy.v1.Cluster/Status";
        assert_eq!(
            &*identify(&on, Role::Node, &value, status).unwrap().1,
            "node"
        );
        let refused = identify(&on, Role::Node, "nonsense", READ).unwrap_err();
        assert_eq!(refused.reason, Reason::Unauthenticated);
        // While grants are off, roles are not required. While that is unknown, they are.
        let off = access(&[]);
        assert_eq!(
            &*identify(&off, Role::Manager, &value, READ).unwrap().1,
            "carol"
        );
        assert_eq!(
            &*identify(&off, Role::Client, &value, READ).unwrap().1,
            "client"
        );
        off.expect_tables(Duration::ZERO);
        let unknown = identify(&off, Role::Manager, &value, READ).unwrap();
        assert_eq!(&*unknown.1, "manager");
    }

    #[test]
    fn the_audit_log_records_commands_with_caller_and_outcome() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        let access = access(&[AccessUpdate::Switched(true)]);
        access.set_audit(Audit::start(&path).unwrap());
        let carol =
            access.new_principal("carol".into(), CallerKind::Admin, None, "Cluster.DrainNode");
        carol.begin_command(|| "DrainNode".to_string());
        carol.begin_command(|| "drain node 1".to_string());
        carol.end_command(|| Outcome::Done);
        carol.end_command(|| unreachable!("a command is logged only once"));
        carol.begin_command(|| "remove node 1".to_string());
        drop(carol);
        let token = bearer("understudy-x");
        access.audit_unauthenticated(
            &token,
            None,
            "",
            &Failure::no(Reason::Unauthenticated, "no"),
        );
        assert!(
            access
                .client("bob")
                .require(Right::Read, Resource::Cluster)
                .is_err()
        );
        let written = |path: &str, words: &[&str]| {
            let began = std::time::Instant::now();
            loop {
                let text = std::fs::read_to_string(dir.path().join(path)).unwrap();
                if words.iter().all(|word| text.contains(word)) {
                    return assert_eq!(text.lines().count(), 2, "{text}");
                }
                assert!(began.elapsed() < Duration::from_secs(30), "{text}");
                std::thread::sleep(Duration::from_millis(5));
            }
        };
        let outcomes = [
            "\"drain node 1\"",
            "\"done\"",
            "\"remove node 1\"",
            "\"unknown\"",
        ];
        written("audit.log", &outcomes);
        let id = token_id(&sha256(b"understudy-x"));
        written("audit.log.refused", &[&format!("token {id}"), "client bob"]);
    }
}
