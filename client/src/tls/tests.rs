//! Tests certificates and revocation lists from external CAs, and rollbacks of the TLS files.

use super::{Certificate, Files, Role, Tls};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, DnValue, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams,
    SanType, SerialNumber,
};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use tempfile::TempDir;
use time::{Duration, OffsetDateTime};

fn subject(parts: &[(DnType, &str)]) -> DistinguishedName {
    let mut subject = DistinguishedName::new();
    for (kind, text) in parts {
        subject.push(kind.clone(), DnValue::Utf8String((*text).to_string()));
    }
    subject
}

fn certificate_for(subject: DistinguishedName, others: Vec<SanType>) -> Certificate {
    let mut params = CertificateParams::default();
    params.distinguished_name = subject;
    params.subject_alt_names = others;
    let signed = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
    Certificate::parse(signed.der()).unwrap()
}

#[test]
fn an_ordinary_organizational_unit_is_not_a_role() {
    let roles = |units: &str| {
        let unit = (DnType::OrganizationalUnitName, units);
        certificate_for(subject(&[unit, (DnType::CommonName, "alice")]), Vec::new()).roles
    };
    assert_eq!(roles("admin"), [Role::Admin]);
    assert_eq!(roles("manager node"), [Role::Manager, Role::Node]);
    for unit in ["IT admin", "Admin", "", "node-1", "client services"] {
        assert_eq!(roles(unit), [], "{unit}");
    }
}

#[test]
fn without_a_common_name_the_only_alternative_name_is_used() {
    let name = |others: &[SanType]| certificate_for(subject(&[]), others.to_vec()).name;
    let uri = |text: &str| SanType::URI(text.try_into().unwrap());
    let mail = |text: &str| SanType::Rfc822Name(text.try_into().unwrap());
    let host = |text: &str| SanType::DnsName(text.try_into().unwrap());
    let spiffe = "spiffe://prod/billing";
    assert_eq!(name(&[host("billing"), uri(spiffe)]), spiffe);
    assert_eq!(name(&[mail("alice@example.com")]), "alice@example.com");
    assert_eq!(name(&[host("billing")]), "billing");
    assert_eq!(name(&[host("billing"), host("billing.example")]), "");
    assert_eq!(name(&[]), "");
    let named = subject(&[(DnType::CommonName, "alice")]);
    assert_eq!(certificate_for(named, vec![uri(spiffe)]).name, "alice");
}

/// A test CA with a given name and a new key.
struct Ca {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

impl Ca {
    fn new(name: &str) -> Ca {
        let mut params = CertificateParams::default();
        params.distinguished_name = subject(&[(DnType::CommonName, name)]);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate().unwrap();
        let pem = params.self_signed(&key).unwrap().pem();
        let issuer = Issuer::new(params, key);
        Ca { issuer, pem }
    }

    /// Writes a certificate with this serial number, and its key.
    fn issue(&self, dir: &Path, name: &str, number: u64) -> PathBuf {
        let mut params = CertificateParams::default();
        params.distinguished_name = subject(&[(DnType::CommonName, name)]);
        params.serial_number = Some(SerialNumber::from(number));
        let key = KeyPair::generate().unwrap();
        let signed = params.signed_by(&key, &self.issuer).unwrap();
        let path = dir.join(format!("{name}.crt"));
        fs::write(&path, signed.pem()).unwrap();
        let key_path = path.with_extension("key");
        fs::write(&key_path, key.serialize_pem()).unwrap();
        fs::set_permissions(&key_path, Permissions::from_mode(0o600)).unwrap();
        path
    }

    /// Returns a revocation list in PEM, with the CRL number `list` and these serial numbers.
    fn crl(&self, list: u64, numbers: &[u64]) -> String {
        let now = OffsetDateTime::now_utc();
        let revoked = numbers.iter().map(|number| RevokedCertParams {
            serial_number: SerialNumber::from(*number),
            revocation_time: now,
            reason_code: None,
            invalidity_date: None,
        });
        let list = CertificateRevocationListParams {
            this_update: now,
            next_update: now + Duration::days(1),
            crl_number: SerialNumber::from(list),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.issuer).unwrap().pem().unwrap()
    }
}

/// Returns why the certificate in this file is no longer trusted, if it is not.
fn why_untrusted(tls: &Tls, file: &Path) -> Option<&'static str> {
    let chain = super::files::certificates(file).unwrap();
    let certificate = Certificate::of_chain(&chain).unwrap();
    tls.configs().why_untrusted(&certificate)
}

struct World {
    dir: TempDir,
    ca: Ca,
    bob: PathBuf,
}

impl World {
    fn new() -> World {
        let dir = tempfile::tempdir().unwrap();
        let ca = Ca::new("example");
        fs::write(dir.path().join("ca.crt"), &ca.pem).unwrap();
        ca.issue(dir.path(), "server", 1);
        let bob = ca.issue(dir.path(), "bob", 2);
        World { dir, ca, bob }
    }

    fn write(&self, name: &str, text: &str) {
        // A new inode makes the change visible even within one clock tick.
        let (path, temp_path) = (self.dir.path().join(name), self.dir.path().join("new"));
        fs::write(&temp_path, text).unwrap();
        fs::rename(temp_path, path).unwrap();
    }

    fn start(&self) -> Tls {
        let tls = Tls::load(Files::beside(self.dir.path().join("server.crt"))).unwrap();
        let saved_path = self.dir.path().join("REVOKED");
        tls.keep_revocations_in(saved_path).unwrap();
        tls
    }
}

#[test]
fn an_older_list_undoes_no_revocation_before_or_after_a_restart() {
    let world = World::new();
    let (older, newer) = (world.ca.crl(1, &[]), world.ca.crl(300, &[2]));
    world.write("ca.crl", &newer);
    let tls = world.start();
    assert_eq!(why_untrusted(&tls, &world.bob), Some("was revoked"));
    world.write("ca.crl", &older);
    let error = tls.look_again().unwrap_err();
    assert!(error.contains("is older than"), "{error}");
    assert_eq!(why_untrusted(&tls, &world.bob), Some("was revoked"));
    let restarted = world.start();
    assert_eq!(why_untrusted(&restarted, &world.bob), Some("was revoked"));
    assert!(
        restarted
            .look_again()
            .unwrap_err()
            .contains("is older than")
    );
    fs::remove_file(world.dir.path().join("ca.crl")).unwrap();
    assert!(restarted.look_again().unwrap_err().contains("is missing"));
    assert_eq!(
        why_untrusted(&world.start(), &world.bob),
        Some("was revoked")
    );
    world.write("ca.crl", &world.ca.crl(70_000, &[]));
    assert_eq!(restarted.look_again(), Ok(false));
    assert_eq!(
        why_untrusted(&restarted, &world.bob),
        None,
        "a newer list may take it back"
    );
}

#[test]
fn a_ca_renewed_with_a_new_key_has_its_own_list() {
    let world = World::new();
    let renewed = Ca::new("example");
    let carol = renewed.issue(world.dir.path(), "carol", 2);
    let dave = renewed.issue(world.dir.path(), "dave", 4);
    let tls = world.start();
    // Both CAs are trusted, each with its own list.
    world.write("ca.crt", &(world.ca.pem.clone() + &renewed.pem));
    let of_old = world.ca.crl(5, &[2]);
    world.write("ca.crl", &of_old);
    assert_eq!(tls.look_again(), Ok(false));
    assert_eq!(why_untrusted(&tls, &world.bob), Some("was revoked"));
    assert_eq!(
        why_untrusted(&tls, &carol),
        None,
        "the same number of another key"
    );
    world.write("ca.crl", &(of_old.clone() + &renewed.crl(1, &[4])));
    assert_eq!(tls.look_again(), Ok(false));
    assert_eq!(why_untrusted(&tls, &dave), Some("was revoked"));
    assert_eq!(why_untrusted(&tls, &carol), None);
    // Only the new CA and the old CA's list remain.
    renewed.issue(world.dir.path(), "server", 5);
    world.write("ca.crt", &renewed.pem);
    world.write("ca.crl", &of_old);
    assert!(tls.look_again().unwrap_err().contains("is older than"));
    assert_eq!(why_untrusted(&tls, &carol), None);
    assert_eq!(why_untrusted(&tls, &dave), Some("was revoked"));
    let why = why_untrusted(&tls, &world.bob);
    assert_eq!(why, Some("is of a CA that was taken out of ca.crt"));
}

#[test]
fn a_corrupt_file_of_saved_revocations_is_rewritten() {
    let world = World::new();
    world.write("ca.crl", &world.ca.crl(1, &[2]));
    world.start();
    let saved_path = world.dir.path().join("REVOKED");
    let intact = fs::read(&saved_path).unwrap();
    fs::write(&saved_path, &intact[..intact.len() - 1]).unwrap();
    let tls = Tls::load(Files::beside(world.dir.path().join("server.crt"))).unwrap();
    let why = tls.keep_revocations_in(saved_path.clone()).unwrap_err();
    assert!(
        why.contains("was damaged") && why.lines().count() == 1,
        "{why}"
    );
    assert_eq!(fs::read(&saved_path).unwrap(), intact);
}
