//! Authenticates the visitor of a page, and protects forms against other web sites.
//!
//! A page is served only under a name of this machine. Otherwise another site could point its own name at our address and read the page
//! (DNS rebinding). A form must also come from our origin and carry the CSRF token of our page, in the field `word`.

use super::Page;
use super::frame::headers;
use super::login;
use axum::extract::{ConnectInfo, FromRequestParts};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use understudy_proto::failure::{Failure, Reason};
use understudy_protocol::tables::access::Right;
use understudy_runtime::access::{Principal, Resource};
use understudy_runtime::admin::is_own_host;
use understudy_runtime::tls::Caller;

/// The sender of a request.
pub(super) struct Visitor {
    /// The visitor's identity, or the reason why authentication failed.
    pub who: Result<Principal, Failure>,
    caller: Option<Caller>,
    host: String,
    origin: Option<String>,
    /// The CSRF token in this visitor's forms.
    pub csrf: String,
    /// Whether the visitor came over TLS with neither a certificate nor a token.
    pub is_anonymous: bool,
    /// Whether the visitor logged in with a token.
    pub logged_in: bool,
}

impl FromRequestParts<Page> for Visitor {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, page: &Page) -> Result<Visitor, Response> {
        let caller = parts.extensions.get::<ConnectInfo<Caller>>();
        let caller = caller.map(|ConnectInfo(caller)| caller.clone());
        let host = header_text(&parts.headers, header::HOST).unwrap_or_default();
        // Over TLS the browser has already checked the name against the certificate.
        let encrypted = caller.as_ref().is_some_and(Caller::is_encrypted);
        if !encrypted && !is_own_host(&host, &page.host_names) {
            let why = "this page is shown only under a name or address of its machine, so that no other site can read it: \
                       use the address, or the name in listen.admin or advertise";
            return Err(refused(StatusCode::MISDIRECTED_REQUEST, why));
        }
        let login = page.logins.find(&parts.headers);
        let mut credentials = parts.headers.clone();
        if let Some(login) = &login {
            credentials.insert(header::AUTHORIZATION, login.token.clone());
        }
        let call = format!("page {}", parts.uri.path());
        let certificate = caller.as_ref().and_then(Caller::certificate);
        let is_anonymous =
            encrypted && certificate.is_none() && !credentials.contains_key(header::AUTHORIZATION);
        Ok(Visitor {
            who: page
                .access
                .authenticate(caller.as_ref(), &credentials, &call),
            caller,
            host,
            origin: header_text(&parts.headers, header::ORIGIN),
            is_anonymous,
            logged_in: login.is_some(),
            csrf: login.map_or_else(|| page.csrf.clone(), |login| login.csrf),
        })
    }
}

fn header_text(headers: &HeaderMap, name: header::HeaderName) -> Option<String> {
    headers.get(name)?.to_str().ok().map(str::to_string)
}

/// Returns an error as plain text, without a page around it.
pub(super) fn refused(status: StatusCode, why: &str) -> Response {
    (status, headers(), format!("{why}\n")).into_response()
}

impl Visitor {
    /// Checks that the visitor may read the cluster's state. The error is a page with the login form or the missing permission.
    pub fn authorize(&self, page: &Page) -> Result<&Principal, Response> {
        let who = self.who.as_ref().map_err(Clone::clone);
        let allowed = who.and_then(|who| {
            if !page.knows_grants && self.is_encrypted() && !who.is_certified_admin() {
                let why = "this process knows no grants, so its page is for admins by certificate: open that of a manager or a node";
                return Err(Failure::no(Reason::PermissionDenied, why));
            }
            who.require(Right::Read, Resource::Cluster).map(|()| who)
        });
        allowed.map_err(|failure| login::denied_page(page, self, &failure))
    }

    pub fn caller(&self) -> Option<&Caller> {
        self.caller.as_ref()
    }

    pub fn is_encrypted(&self) -> bool {
        self.caller.as_ref().is_some_and(Caller::is_encrypted)
    }

    /// Returns the reason why this connection may change nothing, regardless of permissions.
    pub fn read_only_reason(&self) -> Option<&'static str> {
        let address = self.caller.as_ref().and_then(|caller| caller.address);
        let is_local = address.is_some_and(|address| address.ip().to_canonical().is_loopback());
        (!self.is_encrypted() && !is_local).then_some(
            "in plain text changes are taken from this machine only: open the page there, use TLS, or the command",
        )
    }

    /// Checks that a form came from one of our pages, over a connection that may make changes.
    pub fn check_form(&self, csrf: &str) -> Result<(), Response> {
        if let Some(why) = self.read_only_reason() {
            return Err(refused(StatusCode::FORBIDDEN, why));
        }
        let origin = self.origin.as_deref().unwrap_or_default();
        if !is_origin_of(origin, &self.host, self.is_encrypted()) {
            let why = "nothing was changed: the form is not from this page (its Origin header is different or missing)";
            return Err(refused(StatusCode::FORBIDDEN, why));
        }
        if !is_same_secret(csrf, &self.csrf) {
            let why = "nothing was changed: the page is from before a restart or another login; load it again";
            return Err(refused(StatusCode::FORBIDDEN, why));
        }
        Ok(())
    }
}

/// Returns whether `origin` is ours. Over TLS an `http` origin is rejected, because anyone on the network path can forge such a page.
/// Without TLS an `https` origin is accepted, because a proxy may terminate TLS for us.
fn is_origin_of(origin: &str, host: &str, encrypted: bool) -> bool {
    let plain = origin.strip_prefix("http://").filter(|_| !encrypted);
    let origin = origin.strip_prefix("https://").or(plain);
    origin.is_some_and(|origin| origin.eq_ignore_ascii_case(host))
}

/// Compares in constant time.
pub(super) fn is_same_secret(one: &str, other: &str) -> bool {
    let pairs = one.bytes().zip(other.bytes());
    one.len() == other.len() && pairs.fold(0, |different, (a, b)| different | (a ^ b)) == 0
}

/// Returns 256 random bits in hexadecimal.
pub(super) fn secret() -> String {
    format!(
        "{:032x}{:032x}",
        rand::random::<u128>(),
        rand::random::<u128>()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_host_names_of_this_machine_are_accepted() {
        let names = ["db1.example.com".to_string()];
        for ours in [
            "127.0.0.1:7422",
            "10.0.0.1",
            "[::1]:7422",
            "localhost:7422",
            "DB1.example.com.:7422",
        ] {
            assert!(is_own_host(ours, &names), "{ours}");
        }
        for other in [
            "",
            "evil.example",
            "db1.example.com.evil.example:7422",
            "1.2.3.4.evil",
        ] {
            assert!(!is_own_host(other, &names), "{other}");
        }
    }

    #[test]
    fn a_form_over_tls_needs_an_https_origin() {
        let (host, encrypted) = ("db1:7422", true);
        assert!(is_origin_of("https://DB1:7422", host, encrypted));
        assert!(!is_origin_of("http://db1:7422", host, encrypted));
        assert!(is_origin_of("http://db1:7422", host, !encrypted));
        assert!(is_origin_of("https://db1:7422", host, !encrypted));
        for other in [
            "",
            "null",
            "db1:7422",
            "https://db1:7422.evil",
            "https://db1",
        ] {
            assert!(!is_origin_of(other, host, encrypted), "{other}");
            assert!(!is_origin_of(other, host, !encrypted), "{other}");
        }
    }

    #[test]
    fn a_part_of_a_secret_does_not_match() {
        let csrf = secret();
        assert!(
            csrf.len() == 64 && is_same_secret(&csrf, &csrf) && !is_same_secret(&csrf, &secret())
        );
        assert!(!is_same_secret(&csrf, "") && !is_same_secret(&csrf, &csrf[1..]));
    }
}
