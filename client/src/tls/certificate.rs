//! Parses the name, roles, hosts and validity period of an X.509 certificate.
//!
//! The subject's common name (CN) is the name, and its organizational units (OU) are the roles. Directory services add
//! the CNs of parent containers and OUs of their own. So only the last CN counts, and only OUs in which every word is a
//! role. This module does not decide on trust: the handshake verifies that a certificate belongs to the cluster.

use super::der::{
    ALTERNATIVE_NAMES, COMMON_NAME, EXTENDED_KEY_USAGE, ORGANIZATIONAL_UNIT, Parts, Tagged,
    attribute_values, hexadecimal,
};
use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::{Duration, SystemTime};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::server::ParsedCertificate;

/// The tags of the subject alternative names that identify a server.
const DNS_NAME: u8 = 0x82;
const ADDRESS: u8 = 0x87;
/// The tags of other subject alternative names.
const MAIL: u8 = 0x81;
const URI: u8 = 0x86;
/// The OIDs of the extended key usages serverAuth and anyExtendedKeyUsage.
const SERVER: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 1];
const ANY: &[u8] = &[0x55, 0x1d, 0x25, 0];

/// The role of a certificate's holder in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[non_exhaustive]
pub enum Role {
    Manager,
    Node,
    Agent,
    /// A relay, which serves subscribers and has the grants of its name.
    Relay,
    /// An application or a user.
    Client,
    /// An operator of the cluster.
    Admin,
}

impl Role {
    pub const ALL: [Role; 6] = [
        Role::Manager,
        Role::Node,
        Role::Agent,
        Role::Relay,
        Role::Client,
        Role::Admin,
    ];

    /// Returns the role's name as it appears in a certificate.
    pub fn word(self) -> &'static str {
        match self {
            Role::Manager => "manager",
            Role::Node => "node",
            Role::Agent => "agent",
            Role::Relay => "relay",
            Role::Client => "client",
            Role::Admin => "admin",
        }
    }

    fn parse(text: &str) -> Option<Role> {
        Role::ALL.into_iter().find(|role| role.word() == text)
    }
}

/// The parsed fields of one certificate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Certificate {
    /// The common name, or else the only URI, email address or DNS name. Empty if there is none, or if it is ambiguous.
    pub name: String,
    pub roles: Vec<Role>,
    /// The DNS names and IP addresses for which a server may use the certificate.
    pub hosts: Vec<String>,
    /// The serial number in hexadecimal, which is unique within its CA.
    pub serial: String,
    pub from: SystemTime,
    /// The end of the validity period, which starts at `from`.
    pub until: SystemTime,
    /// The CA's name.
    pub issuer: String,
    /// Whether a server may present the certificate.
    pub for_servers: bool,
    pub is_ca: bool,
    /// The certificate in DER, followed by the CA certificates that came with it.
    pub(super) chain: Vec<CertificateDer<'static>>,
}

impl Certificate {
    /// Parses a certificate in DER. The error is a predicate, such as "is not a certificate", for the caller to prefix
    /// with a subject.
    pub fn parse(der: &[u8]) -> Result<Certificate, String> {
        let parts = Parts::of_certificate(der).ok_or("is not a certificate")?;
        let alt_names = parts.extension(ALTERNATIVE_NAMES).unwrap_or_default();
        let usages = parts.extension(EXTENDED_KEY_USAGE);
        let for_server = |(_, usage): &Tagged<'_>| [SERVER, ANY].contains(usage);
        let name = common_name(parts.subject).or_else(|| only_name(&alt_names));
        Ok(Certificate {
            name: name.unwrap_or_default(),
            roles: roles(parts.subject),
            hosts: alt_names.iter().filter_map(host).collect(),
            serial: hexadecimal(parts.serial),
            from: parts.from,
            until: parts.until,
            issuer: common_name(parts.issuer).unwrap_or_default(),
            for_servers: usages.is_none_or(|usages| usages.iter().any(for_server)),
            is_ca: parts.is_ca(),
            chain: vec![CertificateDer::from(der.to_vec())],
        })
    }

    /// Parses the first certificate of a chain, and keeps the CA certificates after it.
    pub(super) fn of_chain(chain: &[CertificateDer<'_>]) -> Result<Certificate, String> {
        let first = chain.first().ok_or("is missing")?;
        let chain = chain.iter().map(|one| one.clone().into_owned()).collect();
        let first = Certificate::parse(first)?;
        Ok(Certificate { chain, ..first })
    }

    /// Parses the certificate that the peer of a connection presented.
    pub fn shown(chain: Option<&[CertificateDer<'_>]>) -> Result<Certificate, String> {
        let parsed = Certificate::of_chain(chain.unwrap_or_default());
        parsed.map_err(|why| format!("its certificate {why}"))
    }

    /// Whether the certificate is for this public key, which is encoded as in a certificate.
    pub fn is_for_key(&self, key: &[u8]) -> bool {
        let Some(der) = self.chain.first() else {
            return false;
        };
        !key.is_empty() && der.windows(key.len()).any(|part| part == key)
    }

    /// Whether the certificate's issuer is exactly the subject of this CA, as a handshake requires.
    pub fn names_issuer(&self, ca: &Certificate) -> bool {
        fn parts(certificate: &Certificate) -> Option<Parts<'_>> {
            Parts::of_certificate(certificate.chain.first()?)
        }
        let both = parts(self).zip(parts(ca));
        both.is_some_and(|(own, ca)| own.issuer == ca.subject)
    }

    /// Whether the certificate is valid for a server with this host name or IP address.
    pub fn is_for(&self, host: &str) -> bool {
        let parsed = self.chain.first().map(ParsedCertificate::try_from);
        match (parsed, ServerName::try_from(host)) {
            (Some(Ok(parsed)), Ok(host)) => verify_server_name(&parsed, &host).is_ok(),
            _ => false,
        }
    }

    /// Describes the holder, such as "node db1". A certificate from an external CA may lack a name, and is then
    /// described by its serial number.
    pub fn whose(&self) -> String {
        let roles: Vec<&str> = self.roles.iter().map(|role| role.word()).collect();
        match (roles.join("/"), self.name.as_str()) {
            (_, "") => format!("number {}", self.serial),
            (roles, name) if roles.is_empty() => name.to_string(),
            (roles, name) => format!("{roles} {name}"),
        }
    }

    /// Whether the certificate expires within this time, or has expired.
    pub fn ends_within(&self, time: Duration) -> bool {
        self.until <= SystemTime::now() + time
    }

    /// Returns why the certificate is not valid at the current time, or `None` if it is valid.
    pub fn out_of_time(&self) -> Option<OutOfTime> {
        let now = SystemTime::now();
        if now > self.until {
            return Some(OutOfTime::Expired(self.until));
        }
        (now < self.from).then_some(OutOfTime::NotYet(self.from))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OutOfTime {
    Expired(SystemTime),
    /// The certificate is not valid yet. Usually a clock is behind.
    NotYet(SystemTime),
}

impl fmt::Display for OutOfTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            OutOfTime::Expired(until) => {
                write!(
                    f,
                    "expired at {}: create a new one with --renew, see `understudy cert --help`",
                    date(*until)
                )
            }
            OutOfTime::NotYet(from) => write!(
                f,
                "is not valid before {}, and this machine's clock says {}: set the clock",
                date(*from),
                date(SystemTime::now())
            ),
        }
    }
}

/// Returns the last common name, which is the holder's own. The name is empty if it is ambiguous or unreadable, so that
/// no alternative name replaces it.
fn common_name(name: &[u8]) -> Option<String> {
    let mut last = attribute_values(name, COMMON_NAME).pop()?;
    let only = last.pop().flatten();
    Some(only.filter(|_| last.is_empty()).unwrap_or_default())
}

/// Returns the name of a certificate without a common name. Returns `None` if the preferred kind of alternative name
/// occurs twice.
fn only_name(alt_names: &[Tagged<'_>]) -> Option<String> {
    let of_kind = |kind| alt_names.iter().filter(move |(tag, _)| *tag == kind);
    let kind = [URI, MAIL, DNS_NAME]
        .into_iter()
        .find(|kind| of_kind(*kind).next().is_some())?;
    let (Some((_, name)), None) = (of_kind(kind).next(), of_kind(kind).nth(1)) else {
        return None;
    };
    let name = std::str::from_utf8(name).ok()?;
    (!name.is_empty() && !name.contains(char::is_control)).then(|| name.to_string())
}

/// Returns the roles from those organizational units that consist only of roles.
fn roles(subject: &[u8]) -> Vec<Role> {
    let units = attribute_values(subject, ORGANIZATIONAL_UNIT)
        .into_iter()
        .flatten();
    let roles = units.flatten().filter_map(|unit| {
        let parsed = unit.split_whitespace().map(Role::parse);
        parsed.collect::<Option<Vec<Role>>>()
    });
    roles.flatten().collect()
}

fn host((tag, name): &Tagged<'_>) -> Option<String> {
    match *tag {
        DNS_NAME => Some(String::from_utf8_lossy(name).into_owned()),
        ADDRESS => match <[u8; 4]>::try_from(*name) {
            Ok(bytes) => Some(Ipv4Addr::from(bytes).to_string()),
            Err(_) => {
                let bytes = <[u8; 16]>::try_from(*name).ok()?;
                Some(Ipv6Addr::from(bytes).to_string())
            }
        },
        _ => None,
    }
}

/// Formats a time as RFC 3339 in UTC, to the second.
pub fn date(time: SystemTime) -> String {
    let time = OffsetDateTime::from(time);
    let time = time.replace_nanosecond(0).unwrap_or(time);
    time.format(&Rfc3339).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(tag: u8, content: &[u8]) -> Vec<u8> {
        [&[tag, u8::try_from(content.len()).unwrap()], content].concat()
    }

    /// Encodes a distinguished name, each of whose parts has one or more attributes.
    fn name(parts: &[&[(&[u8], &str)]]) -> Vec<u8> {
        let attribute = |(kind, text): &(&[u8], &str)| {
            let text = value(0x0c, text.as_bytes());
            value(0x30, &[value(0x06, kind), text].concat())
        };
        let part = |part: &&[(&[u8], &str)]| {
            let attributes: Vec<u8> = part.iter().flat_map(attribute).collect();
            value(0x31, &attributes)
        };
        parts.iter().flat_map(part).collect()
    }

    #[test]
    fn the_last_common_name_is_the_holder() {
        let users = [(COMMON_NAME, "Users")];
        let alice = [(COMMON_NAME, "alice")];
        let found = |parts: &[&[(&[u8], &str)]]| common_name(&name(parts));
        assert_eq!(found(&[&users, &alice]), Some("alice".to_string()));
        assert_eq!(found(&[]), None);
        let both = [(COMMON_NAME, "alice"), (COMMON_NAME, "bob")];
        assert_eq!(found(&[&users, &both]), Some(String::new()), "ambiguous");
        let with_unit = [(ORGANIZATIONAL_UNIT, "node"), (COMMON_NAME, "db1")];
        assert_eq!(found(&[&with_unit]), Some("db1".to_string()));
        assert_eq!(roles(&name(&[&with_unit])), [Role::Node]);
    }
}
