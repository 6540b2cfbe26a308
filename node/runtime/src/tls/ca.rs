//! The cluster's own CA, stored in a directory. It issues and revokes certificates.
//!
//! `ca.crt` and `ca.crl` are copied to every machine. `ca.key` must stay here, because its holder can impersonate
//! anyone. Every certificate is listed in `ca.issued` before it is written, so that all certificates of a name can be
//! revoked.

use super::{Certificate, Files, Role, date, read_certificates, read_revoked};
use crate::clock;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, DnValue, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    PublicKeyData, RevokedCertParams, SanType, SerialNumber,
};
use rustix::fs::{FlockOperation, flock};
use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use time::{Duration, OffsetDateTime};
use tokio_rustls::rustls::pki_types::ServerName;
use understudy_client::tls::parse_private_key;

/// The maximum length of a name in X.509.
const NAME_BYTES_MAX: usize = 64;
const HOSTS_MAX: usize = 100;
/// Certificates are backdated by this time, so that a machine whose clock is behind accepts them at once.
const CLOCK_SKEW_MAX: Duration = Duration::hours(1);
/// The hosts that every server certificate includes, so that commands on the same machine can connect.
const OWN_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// The contents of a certificate to issue.
#[derive(Clone, Debug)]
pub struct CertificateRequest {
    pub name: String,
    pub roles: Vec<Role>,
    /// The hosts at which a server is reached. Empty for clients, and in a renewal to keep the old hosts.
    pub hosts: Vec<String>,
    pub days: u32,
    /// Whether to replace an existing certificate.
    pub renew: bool,
}

/// The CA in a directory, which is locked so that only one command uses it at a time.
pub struct Authority {
    dir: PathBuf,
    issuer: Issuer<'static, KeyPair>,
    /// Whether the CA's key identifier is computed as this code computes it. Other tools compute it differently, and
    /// OpenSSL refuses a certificate that names a wrong one.
    has_our_key_id: bool,
    /// The expiry of the CA. It caps all issued certificates, because a handshake checks only their expiry, not the
    /// CA's.
    until: OffsetDateTime,
    _lock: File,
}

impl Authority {
    /// Creates a CA in a directory that has none.
    pub fn create(dir: &Path, days: u32) -> Result<Certificate, String> {
        let created = fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir);
        created.map_err(|error| format!("{} cannot be created: {error}", dir.display()))?;
        let _lock = lock(dir)?;
        let (certificate, key) = (dir.join("ca.crt"), dir.join("ca.key"));
        for path in [&certificate, &key] {
            if path.exists() {
                return Err(format!(
                    "{} is there already: a cluster has one CA; name another directory with --dir",
                    path.display()
                ));
            }
        }
        // The name is random, because two clusters with the same CA name would apply each other's revocations.
        let name = format!("understudy {:08x}", rand::random::<u32>());
        let mut params = ca_params(&name);
        params.not_after = now() + Duration::days(days.into());
        let key_pair = KeyPair::generate().map_err(rcgen_error)?;
        let signed = params.self_signed(&key_pair).map_err(rcgen_error)?;
        write(&key, &key_pair.serialize_pem(), 0o600)?;
        write(&certificate, &signed.pem(), 0o644)?;
        Certificate::parse(signed.der())
    }

    pub fn open(dir: &Path) -> Result<Authority, String> {
        let path = dir.join("ca.key");
        let read = |path: &Path| {
            fs::read(path).map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => format!(
                    "{} is not there: make a CA with `understudy cert create-ca`, or name its directory with --dir",
                    path.display()
                ),
                _ => format!("{} cannot be read: {error}", path.display()),
            })
        };
        let key = read(&path)?;
        let lock = lock(dir)?;
        let mismatch = || {
            let dir = dir.display();
            format!(
                "ca.crt and ca.key in {dir} are not of one CA: copy both from the same directory, or name that with --dir"
            )
        };
        let key = parse_private_key(&key).map_err(|why| format!("{} {why}", path.display()))?;
        let key = KeyPair::try_from(&key).map_err(rcgen_error)?;
        // During a CA rotation, the file has both CAs.
        let mut cas = read_certificates(&dir.join("ca.crt"))?.into_iter();
        let ca = cas.find(|ca| ca.is_ca && ca.is_for_key(key.der_bytes()));
        let ca = ca.ok_or_else(mismatch)?;
        let Some(params) = issuer_params(&ca, &key)? else {
            return Err(format!(
                "the CA in {} was made by another tool, and its subject is not just a common name: sign certificates with that tool, \
                 or make a CA with `understudy cert create-ca`",
                dir.display()
            ));
        };
        let has_our_key_id = ca.is_for_key(&params.key_identifier(&key));
        let issuer = Issuer::new(params, key);
        Ok(Authority {
            dir: dir.to_path_buf(),
            issuer,
            has_our_key_id,
            until: ca.until.into(),
            _lock: lock,
        })
    }

    /// Writes a certificate and its key, and returns the parsed certificate.
    pub fn issue(&self, request: CertificateRequest) -> Result<Certificate, String> {
        self.issue_at(now(), request)
    }

    /// Like `issue`, with `now` as the current time.
    pub fn issue_at(
        &self,
        now: OffsetDateTime,
        mut request: CertificateRequest,
    ) -> Result<Certificate, String> {
        check_name(&request.name)?;
        if self.until <= now {
            let (dir, until) = (self.dir.display(), date(self.until.into()));
            return Err(format!(
                "the CA in {dir} ended at {until}: make another with --dir in a new directory"
            ));
        }
        let files = Files::beside(self.dir.join(format!("{}.crt", request.name)));
        let previous = self.previous(&files, &request)?;
        let is_server = request.roles.iter().any(|role| !is_client(*role));
        if let Some(previous) = previous {
            if previous.roles.iter().any(|role| !is_client(*role)) != is_server {
                return Err(format!(
                    "{} is the certificate of {}: choose another name",
                    files.certificate.display(),
                    previous.whose()
                ));
            }
            if request.hosts.is_empty() {
                request.hosts = previous.hosts;
            }
        }
        if is_server && request.hosts.is_empty() {
            return Err(
                "name the hosts under which the server is reached, such as 10.0.0.1".to_string(),
            );
        }
        let mut params = params(&request.name, &request.roles, now, request.days);
        params.not_after = params.not_after.min(self.until);
        if is_server {
            params.subject_alt_names = alternative_names(&request.hosts)?;
            let usages = &mut params.extended_key_usages;
            usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let usages = &mut params.extended_key_usages;
        usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = self.has_our_key_id;
        let key_pair = KeyPair::generate().map_err(rcgen_error)?;
        let signed = params
            .signed_by(&key_pair, &self.issuer)
            .map_err(rcgen_error)?;
        let certificate = Certificate::parse(signed.der())?;
        self.record_issued(&certificate)?;
        // A server that reloads between the two writes finds a mismatched pair, and keeps its old certificate.
        write(&files.key, &key_pair.serialize_pem(), 0o600)?;
        write(&files.certificate, &signed.pem(), 0o644)?;
        Ok(certificate)
    }

    /// Returns the certificate that is to be renewed, if any.
    fn previous(
        &self,
        files: &Files,
        request: &CertificateRequest,
    ) -> Result<Option<Certificate>, String> {
        let path = files.certificate.display();
        match (files.certificate.exists(), request.renew) {
            (false, false) => Ok(None),
            (true, true) => Ok(read_certificates(&files.certificate)?.into_iter().next()),
            (true, false) => Err(format!(
                "{path} is there already: add --renew to replace it"
            )),
            (false, true) => Err(format!("{path} is not there: omit --renew")),
        }
    }

    fn record_issued(&self, certificate: &Certificate) -> Result<(), String> {
        let path = self.dir.join("ca.issued");
        // The line break comes first, so that a line left incomplete by a power cut does not corrupt the next one.
        let line = format!(
            "\n{} {} {}",
            certificate.serial,
            date(certificate.until),
            certificate.name
        );
        let opened = OpenOptions::new().create(true).append(true).open(&path);
        let written = opened.and_then(|mut file| {
            file.write_all(line.as_bytes())?;
            file.sync_all()
        });
        written.map_err(|error| format!("{} cannot be written: {error}", path.display()))
    }

    /// Revokes all certificates issued for the name. Returns how many of them were not revoked before.
    pub fn revoke(&self, name: &str) -> Result<usize, String> {
        let serials = self.serials_of(name)?;
        if serials.is_empty() {
            return Err(format!(
                "no certificate was made for '{name}' here: `understudy cert show` lists them"
            ));
        }
        let path = self.dir.join("ca.crl");
        let mut revoked = match path.exists() {
            true => read_revoked(&path, &self.dir.join("ca.crt"))?,
            false => BTreeSet::new(),
        };
        let old_len = revoked.len();
        revoked.extend(serials);
        let now = now();
        let certificates = revoked.iter().map(|serial| RevokedCertParams {
            serial_number: SerialNumber::from(serial_bytes(serial)),
            revocation_time: now,
            reason_code: None,
            invalidity_date: None,
        });
        let list = CertificateRevocationListParams {
            this_update: now,
            // Far in the future, so that the list never has to be renewed.
            next_update: now + Duration::days(3_650),
            crl_number: SerialNumber::from(clock::unix_ms()),
            issuing_distribution_point: None,
            revoked_certs: certificates.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let signed = list.signed_by(&self.issuer).map_err(rcgen_error)?;
        write(&path, &signed.pem().map_err(rcgen_error)?, 0o644)?;
        Ok(revoked.len() - old_len)
    }

    /// The serial numbers of all certificates of that name.
    fn serials_of(&self, name: &str) -> Result<Vec<String>, String> {
        let path = self.dir.join("ca.issued");
        let text = match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            read => read.map_err(|error| format!("{} cannot be read: {error}", path.display()))?,
        };
        let serials = text.lines().filter_map(|line| {
            let mut fields = line.splitn(3, ' ');
            let (serial, _until, holder) = (fields.next()?, fields.next()?, fields.next()?);
            (holder == name).then(|| serial.to_string())
        });
        Ok(serials.collect())
    }
}

fn lock(dir: &Path) -> Result<File, String> {
    let path = dir.display();
    let lock = File::open(dir).map_err(|error| format!("{path} cannot be read: {error}"))?;
    flock(&lock, FlockOperation::NonBlockingLockExclusive)
        .map_err(|_| format!("another command is using {path}: try again when it has finished"))?;
    Ok(lock)
}

fn is_client(role: Role) -> bool {
    matches!(role, Role::Client | Role::Admin)
}

/// Validates a certificate's name, which is also used as a file name.
fn check_name(name: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let is_valid = !name.is_empty() && name.len() <= NAME_BYTES_MAX && name.chars().all(is_allowed);
    match is_valid && !name.starts_with(['.', '-']) && name != "ca" {
        true => Ok(()),
        false => Err(format!(
            "'{name}' cannot be the name of a certificate: it has 1 to {NAME_BYTES_MAX} letters, digits, '-', '_' and '.', does not \
             begin with '.' or '-', and is not 'ca'"
        )),
    }
}

/// Returns the CA's parameters. They depend only on its name, so they can be rebuilt from an existing certificate.
fn ca_params(name: &str) -> CertificateParams {
    let mut params = params(name, &[], now(), 0);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![
        KeyUsagePurpose::KeyCertSign,
        KeyUsagePurpose::CrlSign,
        KeyUsagePurpose::DigitalSignature,
    ];
    params
}

/// Returns parameters whose subject has exactly the bytes of the CA's, if there are any. OpenSSL encodes a name in UTF-8,
/// and Go programs such as kubeadm encode it as a printable string.
fn issuer_params(ca: &Certificate, key: &KeyPair) -> Result<Option<CertificateParams>, String> {
    let printable = ca
        .name
        .as_str()
        .try_into()
        .ok()
        .map(DnValue::PrintableString);
    for name in [DnValue::Utf8String(ca.name.clone())]
        .into_iter()
        .chain(printable)
    {
        let mut params = ca_params(&ca.name);
        params.distinguished_name.push(DnType::CommonName, name);
        let sample = params.self_signed(key).map_err(rcgen_error)?;
        if Certificate::parse(sample.der())?.names_issuer(ca) {
            return Ok(Some(params));
        }
    }
    Ok(None)
}

fn params(name: &str, roles: &[Role], now: OffsetDateTime, days: u32) -> CertificateParams {
    let mut params = CertificateParams::default();
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, name);
    if !roles.is_empty() {
        let role_names: Vec<&str> = roles.iter().map(|role| role.word()).collect();
        subject.push(DnType::OrganizationalUnitName, role_names.join(" "));
    }
    params.distinguished_name = subject;
    params.not_before = now - CLOCK_SKEW_MAX;
    params.not_after = now + Duration::days(days.into());
    params
}

fn alternative_names(hosts: &[String]) -> Result<Vec<SanType>, String> {
    if hosts.len() > HOSTS_MAX {
        return Err(format!(
            "{} hosts are too many: the limit is {HOSTS_MAX}",
            hosts.len()
        ));
    }
    let own = OWN_HOSTS.map(str::to_string);
    let all: BTreeSet<&String> = hosts.iter().chain(&own).collect();
    let name = |host: &&String| {
        let invalid =
            || format!("'{host}' is not a valid host: write a name or an address, without a port");
        if let Ok(address) = host.parse::<IpAddr>() {
            return Ok(SanType::IpAddress(address));
        }
        if !host.contains('*') {
            ServerName::try_from(host.as_str()).map_err(|_| invalid())?;
        } else if !is_wildcard(host) {
            return Err(format!(
                "'{host}' is not a valid host: a wildcard is the whole first label, before at least two more, as in *.db.example"
            ));
        }
        let name = host.as_str().try_into().map_err(|_| invalid())?;
        Ok(SanType::DnsName(name))
    };
    all.iter().map(name).collect()
}

/// Returns whether `host` is a wildcard name that TLS clients accept. They ignore one with a single label after the `*`.
fn is_wildcard(host: &str) -> bool {
    host.strip_prefix("*.").is_some_and(|domain| {
        let is_name = matches!(ServerName::try_from(domain), Ok(ServerName::DnsName(_)));
        is_name && domain.contains('.') && !domain.ends_with('.')
    })
}

fn now() -> OffsetDateTime {
    let seconds = clock::unix_ms() / 1_000;
    OffsetDateTime::UNIX_EPOCH + Duration::seconds(seconds.cast_signed())
}

/// Decodes a serial number from the hexadecimal form in which it is displayed.
fn serial_bytes(serial: &str) -> Vec<u8> {
    let digits = serial.as_bytes().chunks(2);
    let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok();
    digits.filter_map(byte).collect()
}

/// Writes a file atomically. The file has its final mode from the start, so others can never read a key.
fn write(path: &Path, text: &str, mode: u32) -> Result<(), String> {
    let temporary = path.with_extension("new");
    let try_write = || {
        let _ = fs::remove_file(&temporary);
        let mut options = OpenOptions::new();
        let mut file = options
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(&temporary)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, path)?;
        // Without this sync, a power cut could bring back the replaced file.
        match path.parent() {
            Some(dir) => File::open(dir)?.sync_all(),
            None => Ok(()),
        }
    };
    try_write().map_err(|error| format!("{} cannot be written: {error}", path.display()))
}

fn rcgen_error(error: rcgen::Error) -> String {
    format!("cannot create the certificate: {error}")
}

#[cfg(test)]
mod tests {
    use super::super::Tls;
    use super::*;

    /// Issues a certificate with a CA that OpenSSL has made, and loads it as a server does.
    fn issue_with(certificate: &str, key: &str) -> Result<(), String> {
        let keys = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../client/tests/keys");
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        fs::copy(keys.join(certificate), directory.join("ca.crt")).unwrap();
        fs::copy(keys.join(key), directory.join("ca.key")).unwrap();
        let authority = Authority::open(directory)?;
        for name in ["n1", "n2"] {
            authority.issue(CertificateRequest {
                name: name.to_string(),
                roles: vec![Role::Node],
                hosts: vec!["127.0.0.1".to_string()],
                days: 1,
                renew: false,
            })?;
        }
        authority.revoke("n2")?;
        Tls::load(Files::beside(directory.join("n1.crt"))).map(drop)
    }

    #[test]
    fn a_ca_of_another_tool_signs_or_is_refused_with_the_cause() {
        issue_with("ca-pkcs1.crt", "pkcs1.pem").unwrap();
        issue_with("ca-sec1.crt", "sec1-prime256v1.pem").unwrap();
        for (certificate, key, cause) in [
            ("ca-sec1.crt", "encrypted-pkcs8.pem", "passphrase"),
            ("ca-sec1.crt", "sec1-secp521r1.pem", "P-521"),
            ("ca-sec1.crt", "pkcs1.pem", "not of one CA"),
            ("ca-organization.crt", "sec1-prime256v1.pem", "subject"),
        ] {
            let why = issue_with(certificate, key).unwrap_err();
            assert!(why.contains(cause), "{why}");
        }
    }
}
