//! The caller of an HTTP request, as the gRPC services see it: the same connection, certificate and headers. Also
//! refuses cross-site and DNS rebinding requests from browsers.

use super::answer::ApiError;
use axum::extract::FromRequestParts;
use axum::http::header::{ACCEPT_LANGUAGE, HOST};
use axum::http::request::Parts;
use axum::http::{Extensions, HeaderMap};
use std::net::Ipv4Addr;
use tonic::Request;
use tonic::metadata::MetadataMap;
use understudy_proto::failure::Failure;
use understudy_runtime::access::Principal;
use understudy_runtime::tls;

#[derive(Clone, Debug)]
pub struct Caller {
    metadata: MetadataMap,
    extensions: Extensions,
}

impl Caller {
    /// Returns the owner of the sessions that this caller opens, or an empty string for an anonymous caller.
    pub fn owner(&self) -> String {
        let identity = self.extensions.get::<Principal>();
        identity
            .and_then(Principal::owner)
            .unwrap_or_default()
            .to_string()
    }

    /// Wraps a message in a gRPC request from this caller.
    pub fn request<T>(self, message: T) -> Request<T> {
        Request::from_parts(self.metadata, self.extensions, message)
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Caller, ApiError> {
        if !parts.method.is_safe() {
            check_site(&parts.headers)?;
        }
        let connection = parts.extensions.get::<tls::Caller>();
        if connection.is_some_and(is_plain_and_local) {
            check_host(&parts.headers)?;
        }
        Ok(Caller {
            metadata: MetadataMap::from_headers(parts.headers.clone()),
            extensions: parts.extensions.clone(),
        })
    }
}

fn is_plain_and_local(connection: &tls::Caller) -> bool {
    let local = connection
        .address
        .is_some_and(|from| from.ip().to_canonical().is_loopback());
    local && !connection.is_encrypted()
}

/// Refuses cross-site requests. A web page can send a POST without a body to any host, with the client certificate of
/// its visitor. Browsers report the request's origin, at least to localhost and over TLS.
fn check_site(headers: &HeaderMap) -> Result<(), Failure> {
    let site = headers.get("sec-fetch-site");
    match site.is_some_and(|site| site == "cross-site") {
        true => Err(Failure::field(
            "Sec-Fetch-Site",
            "writes from pages of other sites are refused",
        )),
        false => Ok(()),
    }
}

/// Refuses DNS rebinding. A web page may call the host that it came from. Its author can later point that name at this
/// machine, and so read and write data that only local programs should reach. The browser then still sends the name in
/// `Host`.
///
/// Programs may use any name, such as that of this machine or of a local proxy. A browser is recognised by
/// `Accept-Language`: a page can change that header, but not omit it.
fn check_host(headers: &HeaderMap) -> Result<(), Failure> {
    let host = headers.get(HOST).and_then(|host| host.to_str().ok());
    match headers.contains_key(ACCEPT_LANGUAGE) && host.is_some_and(is_public_name) {
        true => Err(Failure::field(
            "Host",
            "a browser on this machine has to reach the node as localhost or by an IP address; the header Host has another name",
        )),
        false => Ok(()),
    }
}

/// Returns whether the host could be a name on the Internet. IP addresses, names without a dot, and localhost are not.
fn is_public_name(host: &str) -> bool {
    let name = host.split_once(':').map_or(host, |(name, _)| name);
    let is_address = host.starts_with('[') || name.parse::<Ipv4Addr>().is_ok();
    name.contains('.') && !is_address && !name.ends_with(".localhost")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn web_pages_are_refused_and_programs_are_not() {
        let headers = |pairs: &[(&'static str, &str)]| {
            let pairs = pairs.iter();
            let pairs = pairs.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
            pairs.collect::<HeaderMap>()
        };
        let host = ("host", "evil.example");
        assert!(check_host(&headers(&[host, ("accept-language", "")])).is_err());
        assert!(check_host(&headers(&[host])).is_ok());
        assert!(check_site(&headers(&[("sec-fetch-site", "cross-site")])).is_err());
        assert!(check_site(&headers(&[("sec-fetch-site", "same-origin")])).is_ok());
        assert!(check_site(&headers(&[host])).is_ok());
    }

    #[test]
    fn only_internet_names_count_as_public() {
        for host in ["evil.example:7420", "1.2.3.4.evil.example"] {
            assert!(is_public_name(host), "{host}");
        }
        for host in [
            "localhost:7420",
            "127.0.0.1:7420",
            "[::1]:7420",
            "[::ffff:127.0.0.1]",
            "a.localhost",
            "node-1:7420",
        ] {
            assert!(!is_public_name(host), "{host}");
        }
    }
}
