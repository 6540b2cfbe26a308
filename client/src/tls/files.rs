//! The files of a process's TLS: which they are, when they changed, and what is in them.
//!
//! Everything that can be wrong with a file is told here, in one line that names it and says what to do.

use super::certificate::Certificate;
use super::private_key::parse_private_key;
use super::revocations::{Revocations, Unusable};
use crate::secret_file::how_to_close;
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer,
};

/// No file of certificates is larger; a list of that size names a hundred thousand of them.
const BYTES_MAX: u64 = 8 * 1024 * 1024;
/// The rights of everybody beside the owner and the group.
const OTHERS: u32 = 0o007;

/// What changes when a file does. `None`: there is none.
pub(super) type Mark = Option<(u64, u64, i64, i64)>;

/// Where certificates, keys and revocations lie.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Files {
    pub certificate: PathBuf,
    pub key: PathBuf,
    pub ca: PathBuf,
    /// It may be missing as long as nothing was revoked, unless it was named.
    pub revoked: PathBuf,
    pub revoked_is_named: bool,
}

impl Files {
    /// As `understudy cert` puts them: all beside the certificate.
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

    /// For a client that has a token, and no certificate.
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

    pub(super) fn marks(&self) -> [Mark; 4] {
        let paths = [&self.certificate, &self.key, &self.ca, &self.revoked];
        paths.map(|path| {
            let about = fs::metadata(path).ok()?;
            Some((about.ino(), about.size(), about.mtime(), about.mtime_nsec()))
        })
    }

    /// One's own certificate with its key. Whether both count is for [`Files::check`] and the handshake.
    pub(super) fn read_own(&self) -> Result<Own, String> {
        let chain = certificates(&self.certificate)?;
        let path = self.certificate.display();
        let certificate = Certificate::of_chain(&chain);
        let certificate = certificate.map_err(|why| format!("{path} {why}"))?;
        if certificate.is_ca {
            // Nobody is to copy the CA's key here.
            return Err(format!(
                "{path} is the certificate of the CA itself: name one that the CA made"
            ));
        }
        Ok(Own {
            certificate,
            key: self.read_key()?,
        })
    }

    fn read_key(&self) -> Result<PrivateKeyDer<'static>, String> {
        let path = self.key.display();
        let about = fs::metadata(&self.key).map_err(|error| unreadable(&self.key, &error))?;
        if about.mode() & OTHERS != 0 {
            return Err(format!(
                "{path} is a private key that every user of this machine can read: {}",
                how_to_close(&self.key)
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
        let wrong = || {
            format!(
                "{path} holds no list of revoked certificates, which begins with -----BEGIN X509 CRL-----"
            )
        };
        let lists = CertificateRevocationListDer::pem_slice_iter(&read(&self.revoked)?)
            .collect::<Result<Vec<_>, _>>();
        let lists = lists.map_err(|_| wrong())?;
        // A file that is just being written may be empty; that must not give back what was revoked.
        if lists.is_empty() {
            return Err(wrong());
        }
        let mut revocations = Revocations::default();
        for list in &lists {
            revocations.add(list, cas).map_err(|why| match why {
                Unusable::Damaged => wrong(),
                Unusable::Foreign => self.foreign(&self.revoked),
                Unusable::Second => format!("{path} has two lists of one CA: keep the newer one"),
            })?;
        }
        Ok(revocations)
    }

    /// The file of revocations has none, or older ones than have been seen.
    pub(super) fn went_back(&self) -> String {
        let path = self.revoked.display();
        match self.revoked.exists() {
            true => format!(
                "{path} is older than the list that counts here: copy the newest from the folder where `understudy cert revoke` wrote it"
            ),
            false => format!(
                "{path} is missing: copy it back. Certificates that it had revoked stay revoked here"
            ),
        }
    }

    /// What everybody else would refuse.
    pub(super) fn check(&self, own: &Own, trust: &Trust) -> Result<(), String> {
        let path = self.certificate.display();
        if let Some(why) = own.certificate.out_of_time() {
            return Err(format!("{path} {why}"));
        }
        match trust.revocations.contains(&own.certificate.serial) {
            true => Err(format!(
                "{path} was revoked: make another with `understudy cert` and --renew"
            )),
            false => Ok(()),
        }
    }

    /// About a file that does not belong to the CA.
    pub(super) fn foreign(&self, file: &Path) -> String {
        let (file, ca) = (file.display(), self.ca.display());
        format!("{file} is of another CA than {ca}: copy both from the same folder")
    }
}

pub(super) struct Own {
    pub certificate: Certificate,
    pub key: PrivateKeyDer<'static>,
}

/// Whom to believe.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Trust {
    pub cas: Vec<CertificateDer<'static>>,
    pub revocations: Revocations,
}

impl Trust {
    /// With what was revoked before. `true`: the files do not have all of it any more.
    pub fn with_seen(self, seen: &Revocations) -> (Trust, bool) {
        let Trust { cas, revocations } = self;
        let (revocations, went_back) = revocations.with_seen(seen, &cas);
        (Trust { cas, revocations }, went_back)
    }
}

/// At least one.
pub(super) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let found = CertificateDer::pem_slice_iter(&read(path)?).collect::<Result<Vec<_>, _>>();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        _ => Err(format!(
            "{} holds no certificate, which begins with -----BEGIN CERTIFICATE-----",
            path.display()
        )),
    }
}

/// The certificates of a file, as facts.
pub fn read_certificates(path: &Path) -> Result<Vec<Certificate>, String> {
    let found = certificates(path)?;
    let facts = |der: &CertificateDer<'_>| {
        Certificate::parse(der).map_err(|why| format!("{} {why}", path.display()))
    };
    found.iter().map(facts).collect()
}

/// The serial numbers that a list of revocations names; none if there is no such file. `ca`: the CA whose list it has to be.
pub fn read_revoked(path: &Path, ca: &Path) -> Result<BTreeSet<String>, String> {
    let files = Files {
        revoked: path.to_path_buf(),
        ..Files::beside(ca)
    };
    let revocations = files.read_revocations(&certificates(ca)?)?;
    Ok(revocations.into_serials())
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    let about = fs::metadata(path).map_err(|error| unreadable(path, &error))?;
    if about.len() > BYTES_MAX {
        return Err(format!(
            "{} has {} bytes, the limit is {BYTES_MAX}: it is no file of certificates",
            path.display(),
            about.len()
        ));
    }
    fs::read(path).map_err(|error| unreadable(path, &error))
}

fn unreadable(path: &Path, error: &io::Error) -> String {
    let path = path.display();
    match error.kind() {
        io::ErrorKind::NotFound => {
            format!(
                "{path} is not there: copy it from the folder where `understudy cert` made it, or name another"
            )
        }
        io::ErrorKind::PermissionDenied => {
            format!("{path} cannot be read by this user: change its owner")
        }
        _ => format!("{path} cannot be read: {error}"),
    }
}
