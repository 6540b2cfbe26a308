//! The cluster's own CA, in a folder: it makes certificates, and revokes them.
//!
//! `ca.crt` and `ca.crl` go to every machine. `ca.key` stays here: whoever has it can be anybody. `ca.issued` lists every certificate
//! before it is made, so that all of a name can be revoked.

use super::{Certificate, Files, Role, date, read_certificates, read_revoked};
use crate::clock;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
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

/// Bytes of a name; X.509 allows no more.
const NAME_BYTES_MAX: usize = 64;
const HOSTS_MAX: usize = 100;
/// A machine whose clock is behind by less takes a new certificate at once.
const CLOCKS_APART: Duration = Duration::hours(1);
/// Commands on the machine itself reach its servers here.
const OWN_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// What a certificate is to say.
#[derive(Clone, Debug)]
pub struct CertificateRequest {
    pub name: String,
    pub roles: Vec<Role>,
    /// Where a server is reached; empty for clients, and to keep those of the certificate that is renewed.
    pub hosts: Vec<String>,
    pub days: u32,
    /// Take the place of the one that is there.
    pub renew: bool,
}

/// The CA of a folder. One command at a time has it.
pub struct Authority {
    folder: PathBuf,
    issuer: Issuer<'static, KeyPair>,
    /// Other tools compute a CA's key identifier differently, and OpenSSL refuses a certificate that names a wrong one.
    has_our_key_id: bool,
    /// When the CA ends, and everything that it made. A handshake looks only at the certificates below it.
    until: OffsetDateTime,
    _lock: File,
}

impl Authority {
    /// Makes a CA in a folder that has none.
    pub fn create(folder: &Path, days: u32) -> Result<Certificate, String> {
        let made = fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(folder);
        made.map_err(|error| format!("{} cannot be made: {error}", folder.display()))?;
        let _lock = lock(folder)?;
        let (certificate, key) = (folder.join("ca.crt"), folder.join("ca.key"));
        for path in [&certificate, &key] {
            if path.exists() {
                return Err(format!(
                    "{} is there already: a cluster has one CA; name another folder with --dir",
                    path.display()
                ));
            }
        }
        // Two clusters of the same name would take each other's revocations for their own.
        let name = format!("understudy {:08x}", rand::random::<u32>());
        let mut params = ca_params(&name);
        params.not_after = now() + Duration::days(days.into());
        let pair = KeyPair::generate().map_err(failed)?;
        let signed = params.self_signed(&pair).map_err(failed)?;
        write(&key, &pair.serialize_pem(), 0o600)?;
        write(&certificate, &signed.pem(), 0o644)?;
        Certificate::parse(signed.der())
    }

    pub fn open(folder: &Path) -> Result<Authority, String> {
        let path = folder.join("ca.key");
        let read = |path: &Path| {
            fs::read(path).map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => format!(
                    "{} is not there: make a CA with `understudy cert create-ca`, or name its folder with --dir",
                    path.display()
                ),
                _ => format!("{} cannot be read: {error}", path.display()),
            })
        };
        let key = read(&path)?;
        let lock = lock(folder)?;
        let wrong = || {
            let folder = folder.display();
            format!(
                "ca.crt and ca.key in {folder} are not of one CA: copy both from the same folder, or name that with --dir"
            )
        };
        let key = parse_private_key(&key).map_err(|why| format!("{} {why}", path.display()))?;
        let key = KeyPair::try_from(&key).map_err(failed)?;
        // While another CA takes its place, the file has both.
        let mut cas = read_certificates(&folder.join("ca.crt"))?.into_iter();
        let ca = cas.find(|ca| ca.is_ca && ca.is_for_key(key.der_bytes()));
        let ca = ca.ok_or_else(wrong)?;
        let params = ca_params(&ca.name);
        let sample = params.self_signed(&key).map_err(failed)?;
        if !Certificate::parse(sample.der())?.names_issuer(&ca) {
            return Err(format!(
                "the CA in {} was made by another tool, and its subject is not just a common name in UTF-8: sign certificates with that tool, \
                 or make a CA with `understudy cert create-ca`",
                folder.display()
            ));
        }
        let has_our_key_id = ca.is_for_key(&params.key_identifier(&key));
        let issuer = Issuer::new(params, key);
        Ok(Authority {
            folder: folder.to_path_buf(),
            issuer,
            has_our_key_id,
            until: ca.until.into(),
            _lock: lock,
        })
    }

    /// Writes a certificate and its key, and tells what it says.
    pub fn issue(&self, wanted: CertificateRequest) -> Result<Certificate, String> {
        self.issue_at(now(), wanted)
    }

    /// The same as if it were that time.
    pub fn issue_at(
        &self,
        now: OffsetDateTime,
        mut wanted: CertificateRequest,
    ) -> Result<Certificate, String> {
        check_name(&wanted.name)?;
        if self.until <= now {
            let (folder, until) = (self.folder.display(), date(self.until.into()));
            return Err(format!(
                "the CA in {folder} ended at {until}: make another with --dir in a new folder"
            ));
        }
        let files = Files::beside(self.folder.join(format!("{}.crt", wanted.name)));
        let before = self.before(&files, &wanted)?;
        let is_server = wanted.roles.iter().any(|role| !is_client(*role));
        if let Some(before) = before {
            if before.roles.iter().any(|role| !is_client(*role)) != is_server {
                return Err(format!(
                    "{} is the certificate of {}: choose another name",
                    files.certificate.display(),
                    before.whose()
                ));
            }
            if wanted.hosts.is_empty() {
                wanted.hosts = before.hosts;
            }
        }
        if is_server && wanted.hosts.is_empty() {
            return Err(
                "name the hosts under which the server is reached, such as 10.0.0.1".to_string(),
            );
        }
        let mut params = params(&wanted.name, &wanted.roles, now, wanted.days);
        params.not_after = params.not_after.min(self.until);
        if is_server {
            params.subject_alt_names = alternative_names(&wanted.hosts)?;
            let usages = &mut params.extended_key_usages;
            usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let usages = &mut params.extended_key_usages;
        usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = self.has_our_key_id;
        let pair = KeyPair::generate().map_err(failed)?;
        let signed = params.signed_by(&pair, &self.issuer).map_err(failed)?;
        let certificate = Certificate::parse(signed.der())?;
        self.note(&certificate)?;
        // A server that looks in between finds two that do not fit, and keeps what it has.
        write(&files.key, &pair.serialize_pem(), 0o600)?;
        write(&files.certificate, &signed.pem(), 0o644)?;
        Ok(certificate)
    }

    /// The certificate that is to be renewed.
    fn before(
        &self,
        files: &Files,
        wanted: &CertificateRequest,
    ) -> Result<Option<Certificate>, String> {
        let path = files.certificate.display();
        match (files.certificate.exists(), wanted.renew) {
            (false, false) => Ok(None),
            (true, true) => Ok(read_certificates(&files.certificate)?.into_iter().next()),
            (true, false) => Err(format!(
                "{path} is there already: add --renew to replace it"
            )),
            (false, true) => Err(format!("{path} is not there: leave --renew away")),
        }
    }

    fn note(&self, certificate: &Certificate) -> Result<(), String> {
        let path = self.folder.join("ca.issued");
        // The line break comes first, so that a line which a power cut left unfinished spoils no other.
        let line = format!(
            "\n{} {} {}",
            certificate.serial,
            date(certificate.until),
            certificate.name
        );
        let opened = OpenOptions::new().create(true).append(true).open(&path);
        let noted = opened.and_then(|mut file| {
            file.write_all(line.as_bytes())?;
            file.sync_all()
        });
        noted.map_err(|error| format!("{} cannot be written: {error}", path.display()))
    }

    /// Revokes every certificate that was made for that name; tells how many were not before.
    pub fn revoke(&self, name: &str) -> Result<usize, String> {
        let of_name = self.issued(name)?;
        if of_name.is_empty() {
            return Err(format!(
                "no certificate was made for '{name}' here: `understudy cert show` lists them"
            ));
        }
        let path = self.folder.join("ca.crl");
        let mut revoked = match path.exists() {
            true => read_revoked(&path, &self.folder.join("ca.crt"))?,
            false => BTreeSet::new(),
        };
        let before = revoked.len();
        revoked.extend(of_name);
        let now = now();
        let certificates = revoked.iter().map(|serial| RevokedCertParams {
            serial_number: SerialNumber::from(bytes(serial)),
            revocation_time: now,
            reason_code: None,
            invalidity_date: None,
        });
        let list = CertificateRevocationListParams {
            this_update: now,
            // Nobody has to make it anew because time passed.
            next_update: now + Duration::days(3_650),
            crl_number: SerialNumber::from(clock::unix_ms()),
            issuing_distribution_point: None,
            revoked_certs: certificates.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let signed = list.signed_by(&self.issuer).map_err(failed)?;
        write(&path, &signed.pem().map_err(failed)?, 0o644)?;
        Ok(revoked.len() - before)
    }

    /// The serial numbers of all certificates of that name.
    fn issued(&self, name: &str) -> Result<Vec<String>, String> {
        let path = self.folder.join("ca.issued");
        let text = match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            read => read.map_err(|error| format!("{} cannot be read: {error}", path.display()))?,
        };
        let of_name = text.lines().filter_map(|line| {
            let mut words = line.splitn(3, ' ');
            let (serial, _until, noted) = (words.next()?, words.next()?, words.next()?);
            (noted == name).then(|| serial.to_string())
        });
        Ok(of_name.collect())
    }
}

fn lock(folder: &Path) -> Result<File, String> {
    let shown = folder.display();
    let lock = File::open(folder).map_err(|error| format!("{shown} cannot be read: {error}"))?;
    flock(&lock, FlockOperation::NonBlockingLockExclusive)
        .map_err(|_| format!("another command works in {shown}: try again when it has ended"))?;
    Ok(lock)
}

fn is_client(role: Role) -> bool {
    matches!(role, Role::Client | Role::Admin)
}

/// It is also the name of a file.
fn check_name(name: &str) -> Result<(), String> {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let fits = !name.is_empty() && name.len() <= NAME_BYTES_MAX && name.chars().all(plain);
    match fits && !name.starts_with(['.', '-']) && name != "ca" {
        true => Ok(()),
        false => Err(format!(
            "'{name}' cannot be the name of a certificate: it has 1 to {NAME_BYTES_MAX} letters, digits, '-', '_' and '.', does not \
             begin with '.' or '-', and is not 'ca'"
        )),
    }
}

/// From its name alone, so that the same come from a certificate that was made earlier.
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

fn params(name: &str, roles: &[Role], now: OffsetDateTime, days: u32) -> CertificateParams {
    let mut params = CertificateParams::default();
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, name);
    if !roles.is_empty() {
        let words: Vec<&str> = roles.iter().map(|role| role.word()).collect();
        subject.push(DnType::OrganizationalUnitName, words.join(" "));
    }
    params.distinguished_name = subject;
    params.not_before = now - CLOCKS_APART;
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
        let wrong = || format!("'{host}' is no host: write a name or an address, without a port");
        if let Ok(address) = host.parse::<IpAddr>() {
            return Ok(SanType::IpAddress(address));
        }
        ServerName::try_from(host.as_str()).map_err(|_| wrong())?;
        let name = host.as_str().try_into().map_err(|_| wrong())?;
        Ok(SanType::DnsName(name))
    };
    all.iter().map(name).collect()
}

fn now() -> OffsetDateTime {
    let seconds = clock::unix_ms() / 1_000;
    OffsetDateTime::UNIX_EPOCH + Duration::seconds(seconds.cast_signed())
}

/// Of hexadecimal digits as certificates are shown with.
fn bytes(serial: &str) -> Vec<u8> {
    let digits = serial.as_bytes().chunks(2);
    let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok();
    digits.filter_map(byte).collect()
}

/// The whole file or nothing of it, and never readable for others before it has its mode.
fn write(path: &Path, text: &str, mode: u32) -> Result<(), String> {
    let beside = path.with_extension("new");
    let written = || {
        let _ = fs::remove_file(&beside);
        let mut options = OpenOptions::new();
        let mut file = options
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(&beside)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&beside, path)?;
        // Else a power cut could bring back the file that it replaced.
        match path.parent() {
            Some(folder) => File::open(folder)?.sync_all(),
            None => Ok(()),
        }
    };
    written().map_err(|error| format!("{} cannot be written: {error}", path.display()))
}

fn failed(error: rcgen::Error) -> String {
    format!("no certificate can be made: {error}")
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
