//! The servers' side of TLS: handshakes at their ports, and the cluster's CA.
//!
//! Certificates are parsed and validated by the client's module of the same name, so that both ends agree.

mod acceptor;
mod ca;
mod stream;

pub use acceptor::Acceptor;
pub use ca::{Authority, CertificateRequest};
pub use stream::{Caller, ServerStream};
pub use understudy_client::tls::{
    Certificate, Files, LOOK_EVERY, Role, Speaks, Tls, date, read_certificates, read_revoked, why,
};

use crate::config::{TlsSettings, parse_time};
use std::path::Path;
use std::time::Duration;

/// How long before a certificate expires the warnings begin.
pub const RENEW_WITHIN: Duration = Duration::from_secs(30 * 24 * 3_600);

/// The file in a process's data directory that stores the newest revocation lists that the process has seen.
const REVOKED: &str = "REVOKED";

/// Stores revocations in the process's data directory, so that they survive a restart even if the revocation file is
/// older then.
pub fn persist_revocations(tls: Option<&Tls>, dir: &Path) {
    let result = tls.map(|tls| tls.keep_revocations_in(dir.join(REVOKED)));
    if let Some(Err(why)) = result {
        tracing::warn!(
            why,
            "cannot persist certificate revocations; an older revocation list may apply after a restart"
        );
    }
}

/// Loads a client's TLS files. The CA alone is enough, if the client authenticates with a token.
pub fn load_client(settings: &TlsSettings) -> Result<Option<Tls>, String> {
    if settings.is_on() || settings.ca.as_os_str().is_empty() {
        return load(settings);
    }
    let mut files = Files::of_ca(&settings.ca);
    if !settings.revoked.as_os_str().is_empty() {
        files.revoked.clone_from(&settings.revoked);
        files.revoked_is_named = true;
    }
    Tls::load(files).map(Some)
}

/// Loads the TLS files of a server or client. Returns `None` if no certificate is configured. An error is one line.
pub fn load(settings: &TlsSettings) -> Result<Option<Tls>, String> {
    if settings.cert.as_os_str().is_empty() {
        return Ok(None);
    }
    let mut files = Files::beside(&settings.cert);
    for (file, configured) in [
        (&mut files.key, &settings.key),
        (&mut files.ca, &settings.ca),
        (&mut files.revoked, &settings.revoked),
    ] {
        if !configured.as_os_str().is_empty() {
            file.clone_from(configured);
        }
    }
    files.revoked_is_named = !settings.revoked.as_os_str().is_empty();
    let plain_until = parse_time(&settings.plain_until)?.map(Into::into);
    Tls::load_moving(files, plain_until).map(Some)
}
