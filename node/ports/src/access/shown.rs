//! How a call shows who makes it: by certificate, by token, or by the word of a node that passes the call on.

use super::Access;
use super::audit::{Entry, Event};
use super::calls::{Needs, needs};
use super::who::{CallerKind, Member, Who};
use crate::clock;
use crate::tls::{Caller, Certificate, Role};
use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest::{SHA256, digest};
use std::net::SocketAddr;
use std::sync::Arc;
use understudy_proto::failure::{Failure, Reason};
use understudy_protocol::tables::access::token_id;

/// In the headers of a call that a node passes on: for whom.
const CALLER: &str = "understudy-caller";
const BEARER: &str = "Bearer ";
/// What stands before a name in that header.
const ADMIN: &str = "admin ";
const CLIENT: &str = "client ";
const NOBODY: &str = "nobody";

/// The header by which a node says for whom it asks.
pub fn on_behalf(who: &Who) -> (&'static str, String) {
    let name = who.name();
    let said = match who.standing() {
        CallerKind::Admin => format!("{ADMIN}{name}"),
        CallerKind::Client { .. } => format!("{CLIENT}{name}"),
        CallerKind::Nobody => NOBODY.to_string(),
        // It asks for itself again.
        CallerKind::Member(_) => String::new(),
    };
    (CALLER, URL_SAFE_NO_PAD.encode(said))
}

impl Access {
    /// Who calls `path`. An error: what it shows does not count, or it shows nothing and has to.
    pub fn who(
        &self,
        caller: Option<&Caller>,
        headers: &HeaderMap,
        path: &str,
    ) -> Result<Who, Failure> {
        let address = caller.and_then(|caller| caller.address);
        let shown = match caller {
            Some(caller) if caller.is_encrypted() => {
                self.shown(caller.certificate(), headers, path)
            }
            _ => Ok((CallerKind::Nobody, "".into())),
        };
        let (standing, name) =
            shown.inspect_err(|refused| self.tell_of_stranger(headers, address, path, refused))?;
        Ok(self.named(name, standing, address, path))
    }

    fn tell_of_stranger(
        &self,
        headers: &HeaderMap,
        address: Option<SocketAddr>,
        call: &str,
        refused: &Failure,
    ) {
        let Some(audit) = self.audit() else {
            return;
        };
        let who = token(headers).map_or("somebody unknown".to_string(), |token| {
            format!("somebody with token {}", token_id(&sha256(token)))
        });
        audit.tell(&Entry {
            who,
            address: address.map(|address| address.to_string()),
            call: call.to_string(),
            event: Event::Refused {
                on: String::new(),
                why: refused.message.clone(),
            },
        });
    }

    fn shown(
        &self,
        certificate: Option<&Certificate>,
        headers: &HeaderMap,
        path: &str,
    ) -> Result<(CallerKind, Arc<str>), Failure> {
        if let Some(token) = token(headers) {
            let sha256 = sha256(token);
            let name = self.owner(&sha256)?;
            return Ok((
                CallerKind::Client {
                    token: Some(sha256),
                },
                name,
            ));
        }
        let certificate = certificate.ok_or_else(|| {
            Failure::no(
                Reason::Unauthenticated,
                "this port wants a certificate or a token: name a certificate with tls.cert (--tls-cert), or a token with \
                 UNDERSTUDY_TOKEN_FILE",
            )
        })?;
        let is = |role| certificate.roles.contains(&role);
        // Nodes pass on what is about objects, and nothing else. Without grants also those whose certificate does not name the role.
        let passes_on = is(Role::Node) || (certificate.for_servers && self.has_no_grants());
        if passes_on
            && needs(path) == Needs::Content
            && let Some(said) = headers.get(CALLER)
            && let Some(behalf) = told(said.as_bytes())?
        {
            return Ok(behalf);
        }
        let name = certificate.name.as_str().into();
        let standing = match () {
            () if is(Role::Admin) => CallerKind::Admin,
            () if is(Role::Node) => CallerKind::Member(Member::Node),
            () if is(Role::Manager) => CallerKind::Member(Member::Manager),
            () if is(Role::Agent) => CallerKind::Member(Member::Agent),
            () => CallerKind::Client { token: None },
        };
        Ok((standing, name))
    }

    /// Whose token that is.
    pub(super) fn owner(&self, sha256: &[u8; 32]) -> Result<Arc<str>, Failure> {
        let counts_not = |why: &str| {
            let why =
                format!("the token {why}: an admin makes another with `understudy token create`");
            Failure::no(Reason::Unauthenticated, why)
        };
        let table = self.current()?;
        let token = table.token(sha256);
        let token = token.ok_or_else(|| counts_not("was revoked, or is of another cluster"))?;
        match token.until_ms > clock::unix_ms() {
            true => Ok(token.name.clone()),
            false => Err(counts_not("has ended")),
        }
    }
}

fn token(headers: &HeaderMap) -> Option<&[u8]> {
    let shown = headers.get(AUTHORIZATION)?.as_bytes();
    let (scheme, token) = shown.split_at_checked(BEARER.len())?;
    let is_bearer = scheme.eq_ignore_ascii_case(BEARER.as_bytes());
    is_bearer.then(|| token.trim_ascii())
}

fn sha256(text: &[u8]) -> [u8; 32] {
    let hash = digest(&SHA256, text);
    hash.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// For whom a node asks. `None`: for itself. What cannot be read does not give the caller the node's own rights.
fn told(said: &[u8]) -> Result<Option<(CallerKind, Arc<str>)>, Failure> {
    let bytes = URL_SAFE_NO_PAD.decode(said).ok();
    let text = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
    let behalf = text.as_deref().and_then(|said| {
        if let Some(name) = said.strip_prefix(ADMIN) {
            return Some(Some((CallerKind::Admin, name.into())));
        }
        if let Some(name) = said.strip_prefix(CLIENT) {
            return Some(Some((CallerKind::Client { token: None }, name.into())));
        }
        match said {
            "" => Some(None),
            NOBODY => Some(Some((CallerKind::Nobody, "".into()))),
            _ => None,
        }
    });
    behalf.ok_or_else(|| {
        let why = format!(
            "the header {CALLER} does not say for whom the node asks: it may be of a later version"
        );
        Failure::no(Reason::Unauthenticated, why)
    })
}

#[cfg(test)]
mod tests {
    use super::super::who::tests::access;
    use super::*;
    use crate::access::audit::{Audit, Outcome};
    use crate::access::rights::On;
    use crate::tls::{Authority, CertificateRequest, Files, Tls};
    use axum::http::HeaderName;
    use std::time::Duration;
    use understudy_protocol::tables::access::{AccessUpdate, Right, TokenRow};

    fn bearer(token: &str) -> HeaderMap {
        let shown = format!("bearer {token} ").parse().unwrap();
        HeaderMap::from_iter([(AUTHORIZATION, shown)])
    }

    #[test]
    fn a_token_is_whose_it_was_made_for_until_it_ends_or_is_revoked() {
        let row = |text: &str, until_ms| {
            AccessUpdate::TokenCreated(TokenRow {
                name: "alice".to_string(),
                sha256: sha256(text.as_bytes()),
                until_ms,
            })
        };
        let mut updates = vec![row("good", u64::MAX), row("old", 1)];
        let shown = |updates: &[AccessUpdate], token: &str| {
            let (_, name) = access(updates).shown(None, &bearer(token), "")?;
            Ok::<_, Failure>(name.to_string())
        };
        assert_eq!(shown(&updates, "good").as_deref(), Ok("alice"));
        for (token, why) in [("old", "has ended"), ("unknown", "was revoked")] {
            let refused = shown(&updates, token).unwrap_err();
            assert_eq!(refused.reason, Reason::Unauthenticated);
            assert!(
                refused.message.contains(why) && !refused.message.contains(token),
                "{refused}"
            );
        }
        updates.push(AccessUpdate::TokenRevoked(sha256(b"good")));
        assert!(shown(&updates, "good").is_err());
        let neither = access(&[]).shown(None, &HeaderMap::new(), "").unwrap_err();
        assert!(neither.message.contains("--tls-cert"), "{neither}");
    }

    #[test]
    fn whoever_a_node_names_is_who_it_was() {
        let access = access(&[AccessUpdate::Switched(true)]);
        for standing in [
            CallerKind::Admin,
            CallerKind::Client { token: None },
            CallerKind::Nobody,
        ] {
            let name: Arc<str> = if standing == CallerKind::Nobody {
                ""
            } else {
                "Ä b"
            }
            .into();
            let who = access.named(name.clone(), standing.clone(), None, "");
            let said = told(on_behalf(&who).1.as_bytes());
            assert_eq!(said, Ok(Some((standing, name))));
        }
        let member = access.named("n1".into(), CallerKind::Member(Member::Node), None, "");
        assert_eq!(told(on_behalf(&member).1.as_bytes()), Ok(None));
        assert!(member.asks(()).metadata().is_empty() && member.is_server());
        let agent = access.named("a1".into(), CallerKind::Member(Member::Agent), None, "");
        assert!(agent.is_member() && !agent.is_server());
        assert!(told(b"nonsense").is_err() && told(b"!").is_err());
    }

    fn certificate(role: Role) -> Certificate {
        let folder = tempfile::tempdir().unwrap();
        Authority::create(folder.path(), 1).unwrap();
        let wanted = CertificateRequest {
            name: role.word().to_string(),
            roles: vec![role],
            hosts: match role {
                Role::Client | Role::Admin => Vec::new(),
                _ => vec!["127.0.0.1".to_string()],
            },
            days: 1,
            renew: false,
        };
        let authority = Authority::open(folder.path()).unwrap();
        authority.issue(wanted).unwrap();
        let file = folder.path().join(format!("{}.crt", role.word()));
        Tls::load(Files::beside(file)).unwrap().own().unwrap()
    }

    #[test]
    fn only_a_node_says_for_whom_it_asks_and_nobody_gets_its_rights_by_saying_it_badly() {
        const READ: &str = "/understudy.v1.Objects/Read";
        let on = access(&[AccessUpdate::Switched(true)]);
        let carol = on.named("carol".into(), CallerKind::Admin, None, "");
        let headers = |said: &str| {
            let header = HeaderName::from_static(CALLER);
            HeaderMap::from_iter([(header, said.parse().unwrap())])
        };
        let said = on_behalf(&carol).1;
        let shown = |access: &Access, role, said: &str, path| {
            access.shown(Some(&certificate(role)), &headers(said), path)
        };
        for (role, name) in [
            (Role::Node, "carol"),
            (Role::Manager, "manager"),
            (Role::Agent, "agent"),
            (Role::Client, "client"),
        ] {
            assert_eq!(&*shown(&on, role, &said, READ).unwrap().1, name);
        }
        let status = "/understudy.v1.Cluster/Status";
        assert_eq!(&*shown(&on, Role::Node, &said, status).unwrap().1, "node");
        let refused = shown(&on, Role::Node, "nonsense", READ).unwrap_err();
        assert_eq!(refused.reason, Reason::Unauthenticated);
        // Where grants are off roles are not asked for; where nobody knows that, they are.
        let off = access(&[]);
        assert_eq!(
            &*shown(&off, Role::Manager, &said, READ).unwrap().1,
            "carol"
        );
        assert_eq!(
            &*shown(&off, Role::Client, &said, READ).unwrap().1,
            "client"
        );
        off.wait_for_tables(Duration::ZERO);
        let unknown = shown(&off, Role::Manager, &said, READ).unwrap();
        assert_eq!(&*unknown.1, "manager");
    }

    #[test]
    fn the_audit_log_says_what_was_done_by_whom_and_what_came_of_it() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("audit.log");
        let access = access(&[AccessUpdate::Switched(true)]);
        access.audit_to(Audit::start(&path).unwrap());
        let carol = access.named("carol".into(), CallerKind::Admin, None, "Cluster.DrainNode");
        carol.begins(|| "DrainNode".to_string());
        carol.begins(|| "drain node 1".to_string());
        carol.ended(|| Outcome::Done);
        carol.ended(|| unreachable!("it is told once"));
        carol.begins(|| "remove node 1".to_string());
        drop(carol);
        let token = bearer("understudy-x");
        access.tell_of_stranger(
            &token,
            None,
            "",
            &Failure::no(Reason::Unauthenticated, "no"),
        );
        assert!(access.client("bob").may(Right::Read, On::Cluster).is_err());
        let written = |path: &str, words: &[&str]| {
            let began = std::time::Instant::now();
            loop {
                let text = std::fs::read_to_string(folder.path().join(path)).unwrap();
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
