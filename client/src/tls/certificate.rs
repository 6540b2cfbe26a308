//! What a certificate says: who it is for, as what, under which hosts, and from when to when.
//!
//! The subject's common name is the name, its organizational units are the roles. Directories write the names of all folders above the
//! holder's own, and units of their own, so only the last name counts, and a unit in which every word is a role. Nothing is decided here;
//! whether a certificate is one of the cluster's is for the handshake.

use super::der::{
    ALTERNATIVE_NAMES, COMMON_NAME, EXTENDED_KEY_USAGE, ORGANIZATIONAL_UNIT, Parts, Tagged,
    hexadecimal, texts,
};
use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::{Duration, SystemTime};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::server::ParsedCertificate;

/// The kinds of names that servers have.
const DNS_NAME: u8 = 0x82;
const ADDRESS: u8 = 0x87;
/// Other kinds of names for a holder.
const MAIL: u8 = 0x81;
const URI: u8 = 0x86;
/// What a key may be used for.
const SERVER: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 1];
const ANY: &[u8] = &[0x55, 0x1d, 0x25, 0];

/// As what somebody takes part.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[non_exhaustive]
pub enum Role {
    Manager,
    Node,
    Agent,
    /// It serves subscribers, and may do what was granted to its name.
    Relay,
    /// A program or a person.
    Client,
    /// A person who runs the cluster.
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

    /// As it stands in a certificate.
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

    fn parse(word: &str) -> Option<Role> {
        Role::ALL.into_iter().find(|role| role.word() == word)
    }
}

/// The facts of one certificate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Certificate {
    /// Its common name; without one its only URI, mail address or DNS name. Empty: it has none, or nobody can tell which it is.
    pub name: String,
    pub roles: Vec<Role>,
    /// DNS names and addresses under which a server with it may be reached.
    pub hosts: Vec<String>,
    /// As hexadecimal digits; no other certificate of the same CA has it.
    pub serial: String,
    pub from: SystemTime,
    pub until: SystemTime,
    /// The CA's name.
    pub issuer: String,
    /// Whether a server may show it.
    pub for_servers: bool,
    pub is_ca: bool,
    /// As it came, with those of its CAs behind it.
    pub(super) chain: Vec<CertificateDer<'static>>,
}

impl Certificate {
    /// An error: it is none.
    pub fn parse(der: &[u8]) -> Result<Certificate, String> {
        let parts = Parts::of_certificate(der).ok_or("is no certificate")?;
        let others = parts.extension(ALTERNATIVE_NAMES).unwrap_or_default();
        let usages = parts.extension(EXTENDED_KEY_USAGE);
        let for_server = |(_, usage): &Tagged<'_>| [SERVER, ANY].contains(usage);
        let name = common_name(parts.subject).unwrap_or_else(|| only_name(&others));
        Ok(Certificate {
            name: name.unwrap_or_default(),
            roles: roles(parts.subject),
            hosts: others.iter().filter_map(host).collect(),
            serial: hexadecimal(parts.serial),
            from: parts.from,
            until: parts.until,
            issuer: common_name(parts.issuer).flatten().unwrap_or_default(),
            for_servers: usages.is_none_or(|usages| usages.iter().any(for_server)),
            is_ca: parts.is_ca(),
            chain: vec![CertificateDer::from(der.to_vec())],
        })
    }

    /// The first one, behind which may be those of its CAs.
    pub(super) fn of_chain(chain: &[CertificateDer<'_>]) -> Result<Certificate, String> {
        let first = chain.first().ok_or("is missing")?;
        let chain = chain.iter().map(|one| one.clone().into_owned()).collect();
        let first = Certificate::parse(first)?;
        Ok(Certificate { chain, ..first })
    }

    /// The one that the other end of a connection showed.
    pub fn shown(chain: Option<&[CertificateDer<'_>]>) -> Result<Certificate, String> {
        let shown = Certificate::of_chain(chain.unwrap_or_default());
        shown.map_err(|why| format!("its certificate {why}"))
    }

    /// Whether it is for that public key, given as it stands in a certificate.
    pub fn is_for_key(&self, key: &[u8]) -> bool {
        let Some(der) = self.chain.first() else {
            return false;
        };
        !key.is_empty() && der.windows(key.len()).any(|part| part == key)
    }

    /// Whether its issuer is exactly the subject of that CA, as a handshake requires.
    pub fn names_issuer(&self, ca: &Certificate) -> bool {
        fn parts(certificate: &Certificate) -> Option<Parts<'_>> {
            Parts::of_certificate(certificate.chain.first()?)
        }
        let both = parts(self).zip(parts(ca));
        both.is_some_and(|(own, ca)| own.issuer == ca.subject)
    }

    /// Whether clients believe a server with it that they reach under that name or address.
    pub fn is_for(&self, host: &str) -> bool {
        let parsed = self.chain.first().map(ParsedCertificate::try_from);
        match (parsed, ServerName::try_from(host)) {
            (Some(Ok(parsed)), Ok(host)) => verify_server_name(&parsed, &host).is_ok(),
            _ => false,
        }
    }

    /// Like "node db1"; a certificate of somebody else's CA may have neither, and is told by its number.
    pub fn whose(&self) -> String {
        let roles: Vec<&str> = self.roles.iter().map(|role| role.word()).collect();
        match (roles.join("/"), self.name.as_str()) {
            (_, "") => format!("number {}", self.serial),
            (roles, name) if roles.is_empty() => name.to_string(),
            (roles, name) => format!("{roles} {name}"),
        }
    }

    /// Whether it ends within that time, or has ended.
    pub fn ends_within(&self, time: Duration) -> bool {
        self.until <= SystemTime::now() + time
    }

    /// Why it does not count at this time. `None`: it does.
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
    /// Most often a clock is behind.
    NotYet(SystemTime),
}

impl fmt::Display for OutOfTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            OutOfTime::Expired(until) => {
                write!(
                    f,
                    "ended at {}: make another with `understudy cert` and --renew",
                    date(*until)
                )
            }
            OutOfTime::NotYet(from) => write!(
                f,
                "begins at {}, and this machine's clock says {}: set the clock",
                date(*from),
                date(SystemTime::now())
            ),
        }
    }
}

/// The holder's own stands last. `None`: there is none. `Some(None)`: there are two at that place, or it cannot be read.
fn common_name(name: &[u8]) -> Option<Option<String>> {
    let mut last = texts(name, COMMON_NAME).pop()?;
    let only = last.pop().flatten();
    Some(only.filter(|name| last.is_empty() && !name.is_empty()))
}

/// Of those who have no common name. If there are two of a kind, nobody can tell which is meant.
fn only_name(others: &[Tagged<'_>]) -> Option<String> {
    let of = |kind| others.iter().filter(move |(tag, _)| *tag == kind);
    let kind = [URI, MAIL, DNS_NAME]
        .into_iter()
        .find(|kind| of(*kind).next().is_some())?;
    let (Some((_, name)), None) = (of(kind).next(), of(kind).nth(1)) else {
        return None;
    };
    let name = std::str::from_utf8(name).ok()?;
    (!name.is_empty() && !name.contains(char::is_control)).then(|| name.to_string())
}

/// What the units say, each of which has nothing but roles.
fn roles(subject: &[u8]) -> Vec<Role> {
    let units = texts(subject, ORGANIZATIONAL_UNIT).into_iter().flatten();
    let roles = units.flatten().filter_map(|unit| {
        let words = unit.split_whitespace().map(Role::parse);
        words.collect::<Option<Vec<Role>>>()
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

/// To the second, in UTC.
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

    /// A name as a certificate has it, of parts with one text or several.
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
    fn of_all_names_of_a_directory_the_holder_s_own_counts() {
        let users = [(COMMON_NAME, "Users")];
        let alice = [(COMMON_NAME, "alice")];
        let found = |parts: &[&[(&[u8], &str)]]| common_name(&name(parts));
        assert_eq!(found(&[&users, &alice]), Some(Some("alice".to_string())));
        assert_eq!(found(&[]), None);
        let both = [(COMMON_NAME, "alice"), (COMMON_NAME, "bob")];
        assert_eq!(found(&[&users, &both]), Some(None), "nobody can tell which");
        let with_unit = [(ORGANIZATIONAL_UNIT, "node"), (COMMON_NAME, "db1")];
        assert_eq!(found(&[&with_unit]), Some(Some("db1".to_string())));
        assert_eq!(roles(&name(&[&with_unit])), [Role::Node]);
    }
}
