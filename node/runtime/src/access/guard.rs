//! The first check of every call at a port: identifies the caller, and rejects it if it lacks the required role or
//! cluster right.

use super::calls::{Needs, needs};
use super::rights::Resource;
use super::{Access, Principal};
use crate::tls::{Caller, Role};
use axum::http::header::WWW_AUTHENTICATE;
use axum::http::{HeaderMap, HeaderValue, Response, StatusCode};
use understudy_proto::failure::{Failure, Reason};
use understudy_protocol::tables::access::Right;

/// The access check of one port. Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct Guard {
    access: Access,
}

impl Guard {
    pub fn new(access: Access) -> Guard {
        Guard { access }
    }

    /// Whether the call has to wait until this process knows whether grants are enforced.
    pub fn must_wait(&self, path: &str) -> bool {
        !self.access.is_loaded() && matches!(needs(path), Needs::Cluster(_) | Needs::Content)
    }

    /// Waits until this process knows whether grants are enforced, or until a timeout.
    pub async fn wait_for_grants(&self) {
        self.access.wait_until_loaded().await;
    }

    /// Returns the caller's identity, or an error if the call is refused.
    pub fn admit(
        &self,
        caller: Option<&Caller>,
        headers: &HeaderMap,
        path: &str,
    ) -> Result<Principal, Failure> {
        let principal = match self.access.etcd_user(caller, headers, path) {
            Some(principal) => principal,
            None => self.access.authenticate(caller, headers, path)?,
        };
        // `Content` means that the required rights depend on the request's body, so the service checks them.
        // `mark_checked` records that the call needs no further check of rights.
        match needs(path) {
            Needs::Content => {}
            Needs::Nothing => principal.mark_checked(),
            Needs::Cluster(right) => {
                principal.require(right, Resource::Cluster)?;
                if right > Right::Read {
                    // The method name is a provisional description for the audit log. The service sets a fuller one.
                    principal.begin_command(|| method(path));
                }
            }
            Needs::Role(_)
                if !principal.is_authenticated() && self.access.refuses_plain_members() =>
            {
                let why = format!(
                    "{} needs TLS and a certificate, because grants are on: set tls.cert, see `understudy cert --help`",
                    method(path)
                );
                let refusal = Failure::no(Reason::Unauthenticated, why);
                return principal.audit_refusal(Err(refusal), String::new);
            }
            Needs::Role(roles) => {
                principal.mark_checked();
                if let Err(refusal) = check_role(caller, roles, path) {
                    let certificate = caller.and_then(Caller::certificate);
                    // A caller without a certificate is always refused. A certificate that lacks the role is refused
                    // only if roles are enforced, normally while grants are on. Otherwise the call is admitted with a
                    // warning, so that the operator can replace the certificate first.
                    if certificate.is_none_or(|presented| self.access.requires_role(presented)) {
                        return principal.audit_refusal(Err(refusal), String::new);
                    }
                    self.access.warn_of_role(&refusal);
                }
            }
        }
        Ok(principal)
    }
}

/// Returns the short name of a call, such as `Raft.Call`.
fn method(path: &str) -> String {
    let mut parts: Vec<&str> = path.rsplit(['.', '/']).take(2).collect();
    parts.reverse();
    parts.join(".")
}

/// Returns the HTTP status for a request that was refused before it reached its handler.
pub fn status_of(failure: &Failure) -> StatusCode {
    match failure.reason {
        Reason::Unauthenticated => StatusCode::UNAUTHORIZED,
        Reason::PermissionDenied => StatusCode::FORBIDDEN,
        Reason::Overloaded => StatusCode::TOO_MANY_REQUESTS,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    }
}

/// Adds the `WWW-Authenticate` header that HTTP requires on a 401 response, and `Retry-After` to 429 and 503.
/// Every port applies this to all responses.
pub fn with_status_headers<B>(mut response: Response<B>) -> Response<B> {
    if response.status() == StatusCode::UNAUTHORIZED {
        let challenge = HeaderValue::from_static("Bearer realm=\"understudy\"");
        response.headers_mut().insert(WWW_AUTHENTICATE, challenge);
    } else if matches!(
        response.status(),
        StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE
    ) {
        response
            .headers_mut()
            .insert("retry-after", HeaderValue::from_static("1"));
    }
    response
}

/// Checks the role of a TLS caller. Where plaintext callers are accepted, the network has to keep strangers out.
fn check_role(caller: Option<&Caller>, roles: &[Role], path: &str) -> Result<(), Failure> {
    let Some(caller) = caller.filter(|caller| caller.is_encrypted()) else {
        return Ok(());
    };
    let certificate = caller.certificate();
    let has_role =
        |role: &Role| certificate.is_some_and(|presented| presented.roles.contains(role));
    if roles.iter().any(has_role) {
        return Ok(());
    }
    let role_names: Vec<&str> = roles.iter().map(|role| role.word()).collect();
    // `whose` names the certificate's holder.
    let presented = certificate.map_or("a token".to_string(), |presented| {
        format!("the certificate of {}", presented.whose())
    });
    let why = format!(
        "{} needs a certificate with the role {}, but the caller presented {presented}: create one, see `understudy cert --help`",
        method(path),
        role_names.join(", ")
    );
    Err(Failure::no(Reason::PermissionDenied, why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transient_refusals_say_when_to_retry() {
        for (status, has_header) in [(429, true), (503, true), (400, false)] {
            let response =
                with_status_headers(Response::builder().status(status).body(()).unwrap());
            assert_eq!(response.headers().contains_key("retry-after"), has_header);
        }
    }
}
