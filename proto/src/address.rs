//! Parses the addresses in settings, flags and clients. An invalid address is refused with the reason.

use std::net::Ipv6Addr;

/// The longest name that DNS allows.
const HOST_BYTES_MAX: usize = 254;

/// A server as clients name it: `host:port`, optionally with `http://` or `https://` before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Endpoint<'a> {
    /// `host:port`.
    pub address: &'a str,
    /// `None` without a scheme.
    pub is_https: Option<bool>,
}

impl Endpoint<'_> {
    pub fn parse(text: &str) -> Result<Endpoint<'_>, String> {
        let text = text.trim();
        let invalid = |why: &str| format!("'{}': {why}", without_user(text));
        check_single(text).map_err(invalid)?;
        let (is_https, address) = match text.split_once("://") {
            None => (None, text),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => (Some(false), rest),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("https") => (Some(true), rest),
            Some(_) => return Err(invalid("an endpoint begins with http:// or https://")),
        };
        let address = address.strip_suffix('/').unwrap_or(address);
        match split(address) {
            Ok((_, 0)) => Err(invalid("no server listens on port 0")),
            Ok(_) => Ok(Endpoint { address, is_https }),
            Err(why) => Err(invalid(why.unwrap_or("an endpoint is http://host:port"))),
        }
    }
}

/// Splits `host:port` or `[v6]:port` into host and port. Port 0 is allowed, because a listener then picks a free port.
pub fn split_address(address: &str) -> Result<(&str, u16), String> {
    let redacted = without_user(address);
    let invalid = |why: &str| format!("'{redacted}': {why}");
    check_single(address).map_err(invalid)?;
    if let Some((scheme, _)) = address.split_once("://") {
        let scheme = without_user(scheme);
        return Err(invalid(&format!("write host:port, without {scheme}://")));
    }
    split(address).map_err(|why| match why {
        Some(why) => invalid(why),
        None => format!("'{redacted}' is no address, write host:port"),
    })
}

/// Checks the address of another process, which cannot have port 0.
pub fn check_remote_address(address: &str) -> Result<(), String> {
    match split_address(address)? {
        (_, 0) => Err(format!("'{address}': no server listens on port 0")),
        _ => Ok(()),
    }
}

/// Redacts the text before an `@`, which may be a password.
fn without_user(text: &str) -> String {
    match text.rsplit_once('@') {
        Some((_, rest)) => format!("...@{rest}"),
        None => text.to_string(),
    }
}

fn check_single(text: &str) -> Result<(), &'static str> {
    let separates = |letter: char| matches!(letter, ';' | ',') || letter.is_whitespace();
    match text.contains(separates) {
        true => Err(
            "an address has no spaces, commas or semicolons. Several addresses are a list: a,b in a flag or variable, [\"a\", \"b\"] in a file",
        ),
        false => Ok(()),
    }
}

/// Splits an address into host and port. The error is the cause, or `None` if the host or the port is missing.
fn split(address: &str) -> Result<(&str, u16), Option<&'static str>> {
    if address.contains('@') {
        return Err(Some("an address has no user name or password"));
    }
    if address.contains(":/") {
        return Err(None);
    }
    if address.contains(['/', '?', '#']) {
        return Err(Some("an address ends with its port, and has no path"));
    }
    let (host, port) = match address.strip_prefix('[') {
        Some(rest) => {
            let (host, port) = rest.split_once("]:").ok_or(None)?;
            is_ipv6(host)
                .then_some((host, port))
                .ok_or("the text in brackets is not an IPv6 address")?
        }
        None => {
            let (host, port) = address.rsplit_once(':').ok_or(None)?;
            if is_ipv6(host) || is_ipv6(address) {
                return Err(Some("write [address]:port for IPv6"));
            }
            check_host(host)?;
            (host, port)
        }
    };
    if port.is_empty() || !is_number(port) {
        return Err(None);
    }
    Ok((host, port.parse().map_err(|_| "a port is at most 65535")?))
}

fn check_host(host: &str) -> Result<(), Option<&'static str>> {
    if host.is_empty() || host.contains(':') {
        return Err(None);
    }
    // Underscores are not valid in DNS, but container platforms use them.
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let labels: Vec<&str> = host.strip_suffix('.').unwrap_or(host).split('.').collect();
    let is_label = |label: &&str| !label.is_empty() && label.bytes().all(allowed);
    if host.len() > HOST_BYTES_MAX || !labels.iter().all(is_label) {
        return Err(Some(
            "a host name consists of ASCII letters, digits, '-' and '_', with single dots between its parts",
        ));
    }
    // The system also resolves short forms such as 127.1.
    let is_ipv4 = labels.len() == 4 && labels.iter().all(|label| label.parse::<u8>().is_ok());
    if labels.len() >= 4 && labels.iter().all(|label| is_number(label)) && !is_ipv4 {
        return Err(Some("an IPv4 address has four numbers from 0 to 255"));
    }
    Ok(())
}

/// With or without a zone, as in `fe80::1%2`.
fn is_ipv6(host: &str) -> bool {
    let address = host.split_once('%').map_or(host, |(address, _)| address);
    address.parse::<Ipv6Addr>().is_ok()
}

fn is_number(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_usual_spelling_of_an_endpoint_is_accepted() {
        for (text, address, is_https) in [
            ("db-1.example.:80", "db-1.example.:80", None),
            (" http://my_db:7420/ ", "my_db:7420", Some(false)),
            ("HTTPS://10.0.0.1:7420", "10.0.0.1:7420", Some(true)),
            ("http://[::1]:7420", "[::1]:7420", Some(false)),
            ("[fe80::1%2]:7420", "[fe80::1%2]:7420", None),
        ] {
            assert_eq!(Endpoint::parse(text), Ok(Endpoint { address, is_https }));
        }
    }

    #[test]
    fn a_malformed_address_is_refused_with_its_cause() {
        for (text, cause) in [
            ("", "host:port"),
            ("db", "host:port"),
            (":7420", "host:port"),
            ("db:", "host:port"),
            ("db:+80", "host:port"),
            ("db:80:80", "host:port"),
            ("http:/db:7420", "host:port"),
            ("http:db:7420", "host:port"),
            ("[::1]", "host:port"),
            ("db:74200", "65535"),
            ("db:0", "port 0"),
            ("::1:7420", "IPv6"),
            ("::1", "IPv6"),
            ("[db]:7420", "IPv6"),
            ("a:1;b:2", "list"),
            ("a:1 b:2", "list"),
            ("a:1,b:2", "list"),
            ("db:7420/v1", "path"),
            ("me:secret@db:7420", "password"),
            ("10.0.0.256:7420", "IPv4"),
            ("10.0.0.1.5:7420", "IPv4"),
            ("10..0.1:7420", "host name"),
            ("\"db:7420", "host name"),
            ("$HOST:7420", "host name"),
        ] {
            let errors = [
                Endpoint::parse(text).unwrap_err(),
                Endpoint::parse(&format!("http://{text}")).unwrap_err(),
                check_remote_address(text).unwrap_err(),
            ];
            for why in errors {
                assert!(why.contains(cause) && !why.contains("secret"), "{why}");
            }
        }
        let why = Endpoint::parse("tcp://db:1").unwrap_err();
        assert!(why.contains("begins with http://"), "{why}");
        let why = split_address("http://db:1").unwrap_err();
        assert!(why.contains("without http://"), "{why}");
    }
}
