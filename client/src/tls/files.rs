//! Locates and reads a process's TLS files, and detects changes to them.
//!
//! Every problem with a file is reported in one line, which names the file and says what to do.

use super::certificate::Certificate;
use super::private_key::parse_private_key;
use super::revocations::{Revocations, Unusable};
use crate::secret_file::permissions_advice;
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer,
};

/// The size limit for TLS files. A revocation list of this size holds about 100,000 certificates.
const BYTES_MAX: u64 = 8 * 1024 * 1024;
/// The permission bits for users other than the owner and the group.
const OTHERS: u32 = 0o007;

/// A file's inode, size and modification time, for detecting changes. `None` if the file does not exist.
pub(super) type FileStamp = Option<(u64, u64, i64, i64)>;

/// The paths of the certificate, the key, the CA and the revocation list.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Files {
    pub certificate: PathBuf,
    pub key: PathBuf,
    pub ca: PathBuf,
    /// The certificate revocation list (CRL). It may be missing while nothing is revoked, unless its path was set
    /// explicitly (`revoked_is_named`).
    pub revoked: PathBuf,
    pub revoked_is_named: bool,
}

impl Files {
    /// Returns the paths that `understudy cert` uses, which are all next to the certificate.
    pub fn beside(certificate: impl Into<PathBuf>) -> Files {
        let certificate = certificate.into();
        Files {
            key: certificate.with_extension("key"),
            ca: certificate.with_file_name("ca.crt"),
            revoked: certificate.with_file_name("ca.crl"),
            revoked_is_named: false,
            certificate,
        }
    }

    /// Returns the paths for a client that has a token and no certificate.
    pub fn of_ca(ca: impl Into<PathBuf>) -> Files {
        let ca = ca.into();
        Files {
            certificate: PathBuf::new(),
            key: PathBuf::new(),
            revoked: ca.with_file_name("ca.crl"),
            revoked_is_named: false,
            ca,
        }
    }

    pub(super) fn has_own(&self) -> bool {
        !self.certificate.as_os_str().is_empty()
    }

    pub(super) fn stamps(&self) -> [FileStamp; 4] {
        let paths = [&self.certificate, &self.key, &self.ca, &self.revoked];
        paths.map(|path| {
            let metadata = fs::metadata(path).ok()?;
            Some((
                metadata.ino(),
                metadata.size(),
                metadata.mtime(),
                metadata.mtime_nsec(),
            ))
        })
    }

    /// Reads the own certificate and its key. [`Files::check`] and the handshake validate them.
    pub(super) fn read_own(&self) -> Result<Identity, String> {
        let chain = certificates(&self.certificate)?;
        let path = self.certificate.display();
        let certificate = Certificate::of_chain(&chain);
        let certificate = certificate.map_err(|why| format!("{path} {why}"))?;
        if certificate.is_ca {
            // Refuse this here, so that the missing-key error does not suggest copying the CA's key to this machine.
            return Err(format!(
                "{path} is the certificate of the CA itself: use one that the CA issued"
            ));
        }
        Ok(Identity {
            certificate,
            key: self.read_key()?,
        })
    }

    fn read_key(&self) -> Result<PrivateKeyDer<'static>, String> {
        let path = self.key.display();
        let metadata = fs::metadata(&self.key).map_err(|error| unreadable(&self.key, &error))?;
        if metadata.mode() & OTHERS != 0 {
            return Err(format!(
                "{path} is a private key that every user of this machine can read: {}",
                permissions_advice(&self.key)
            ));
        }
        parse_private_key(&read(&self.key)?).map_err(|why| format!("{path} {why}"))
    }

    pub(super) fn read_trust(&self) -> Result<Trust, String> {
        let cas = certificates(&self.ca)?;
        let revocations = self.read_revocations(&cas)?;
        Ok(Trust { cas, revocations })
    }

    fn read_revocations(&self, cas: &[CertificateDer<'static>]) -> Result<Revocations, String> {
        if !self.revoked_is_named && !self.revoked.exists() {
            return Ok(Revocations::default());
        }
        let path = self.revoked.display();
        let invalid = || {
            format!(
                "{path} holds no list of revoked certificates, which begins with -----BEGIN X509 CRL-----"
            )
        };
        let lists = CertificateRevocationListDer::pem_slice_iter(&read(&self.revoked)?)
            .collect::<Result<Vec<_>, _>>();
        let lists = lists.map_err(|_| invalid())?;
        // A file that is being written may be empty. That must not undo revocations.
        if lists.is_empty() {
            return Err(invalid());
        }
        let mut revocations = Revocations::default();
        for list in &lists {
            revocations.add(list, cas).map_err(|why| match why {
                Unusable::Damaged => invalid(),
                Unusable::Foreign => self.foreign_ca_error(&self.revoked),
                Unusable::Duplicate => {
                    format!("{path} has two lists of one CA: keep the newer one")
                }
            })?;
        }
        Ok(revocations)
    }

    /// Returns the error for a revocation file that is missing, or older than a list that was seen before.
    pub(super) fn rollback_error(&self) -> String {
        let path = self.revoked.display();
        match self.revoked.exists() {
            true => format!(
                "{path} is older than the list in use: copy the newest from the directory of the CA"
            ),
            false => format!(
                "{path} is missing: copy it back. Certificates that it had revoked stay revoked here"
            ),
        }
    }

    /// Fails if the own certificate is outside its validity period or revoked, because every peer would refuse it.
    pub(super) fn check(&self, own: &Identity, trust: &Trust) -> Result<(), String> {
        let path = self.certificate.display();
        if let Some(why) = own.certificate.out_of_time() {
            return Err(format!("{path} {why}"));
        }
        match trust.revocations.contains(&own.certificate.serial) {
            true => Err(format!(
                "{path} was revoked: create a new one with --renew, see `understudy cert --help`"
            )),
            false => Ok(()),
        }
    }

    /// Returns the error for a file that belongs to another CA.
    pub(super) fn foreign_ca_error(&self, file: &Path) -> String {
        let (file, ca) = (file.display(), self.ca.display());
        format!("{file} is of another CA than {ca}: copy both from the same directory")
    }
}

/// The process's own certificate and private key.
pub(super) struct Identity {
    pub certificate: Certificate,
    pub key: PrivateKeyDer<'static>,
}

/// The trusted CAs and their revocation lists.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Trust {
    pub cas: Vec<CertificateDer<'static>>,
    pub revocations: Revocations,
}

impl Trust {
    /// Merges in the revocations seen earlier. Also returns true if the files no longer contain all of them.
    pub fn merge_earlier(self, seen: &Revocations) -> (Trust, bool) {
        let Trust { cas, revocations } = self;
        let (revocations, rolled_back) = revocations.merge_earlier(seen, &cas);
        (Trust { cas, revocations }, rolled_back)
    }
}

/// Reads the certificates of a PEM file. Fails if there is none.
pub(super) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let parsed = CertificateDer::pem_slice_iter(&read(path)?).collect::<Result<Vec<_>, _>>();
    match parsed {
        Ok(parsed) if !parsed.is_empty() => Ok(parsed),
        _ => Err(format!(
            "{} holds no certificate, which begins with -----BEGIN CERTIFICATE-----",
            path.display()
        )),
    }
}

/// Reads and parses the certificates of a PEM file.
pub fn read_certificates(path: &Path) -> Result<Vec<Certificate>, String> {
    let parsed = certificates(path)?;
    let parse = |der: &CertificateDer<'_>| {
        Certificate::parse(der).map_err(|why| format!("{} {why}", path.display()))
    };
    parsed.iter().map(parse).collect()
}

/// Returns the serial numbers in a revocation list, or none if the file does not exist. The list must be from the CA in
/// the file `ca`.
pub fn read_revoked(path: &Path, ca: &Path) -> Result<BTreeSet<String>, String> {
    let files = Files {
        revoked: path.to_path_buf(),
        ..Files::beside(ca)
    };
    let revocations = files.read_revocations(&certificates(ca)?)?;
    Ok(revocations.into_serials())
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    let metadata = fs::metadata(path).map_err(|error| unreadable(path, &error))?;
    if metadata.len() > BYTES_MAX {
        return Err(format!(
            "{} has {} bytes, the limit is {BYTES_MAX}: it is not a certificate file",
            path.display(),
            metadata.len()
        ));
    }
    fs::read(path).map_err(|error| unreadable(path, &error))
}

fn unreadable(path: &Path, error: &io::Error) -> String {
    let path = path.display();
    match error.kind() {
        io::ErrorKind::NotFound => {
            format!("{path} is not there: copy it from the directory of the CA, or name another")
        }
        io::ErrorKind::PermissionDenied => {
            format!("{path} cannot be read by this user: change its owner")
        }
        _ => format!("{path} cannot be read: {error}"),
    }
}
