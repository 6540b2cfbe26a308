//! Builds the rustls configurations from the TLS files.
//!
//! Both ends of a connection need an unrevoked certificate from a CA in `ca.crt`. Only a client may use a token
//! instead. Session resumption is disabled, because a resumed session would rely on the checks made when it started.

use super::certificate::Certificate;
use super::files::{Files, Identity, Trust};
use super::provider::provider;
use super::revocations::Revocations;
use super::verifiers::Verifiers;
use std::sync::Arc;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::server::NoServerSessionStorage;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{CertificateError, ClientConfig, Error, RootCertStore, ServerConfig};

pub(super) struct Configs {
    /// The process's own certificate and key. `None` for a client that uses a token.
    pub own: Option<Arc<Identity>>,
    trust: Trust,
    /// Increases whenever `trust` changes.
    pub generation: u64,
    verifiers: Verifiers,
    pub client: Arc<ClientConfig>,
    /// The client configuration for protocols other than HTTP/2.
    pub http1_client: Arc<ClientConfig>,
    /// `None` without a certificate, which every server needs.
    pub servers: Option<Servers>,
}

/// The server configurations for each kind of client authentication.
pub(super) struct Servers {
    pub certificate_only: ServerConfigs,
    /// For ports that accept a token instead of a certificate.
    pub token_allowed: ServerConfigs,
}

/// The server configurations for each set of ALPN protocols.
pub(super) struct ServerConfigs {
    pub grpc: Arc<ServerConfig>,
    pub http1: Arc<ServerConfig>,
    pub grpc_and_http1: Arc<ServerConfig>,
}

impl ServerConfigs {
    fn new(server: &ServerConfig) -> ServerConfigs {
        let with_alpn = |protocols: &[&[u8]]| {
            let mut config = server.clone();
            config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
            Arc::new(config)
        };
        ServerConfigs {
            grpc: with_alpn(&[b"h2"]),
            http1: with_alpn(&[b"http/1.1"]),
            grpc_and_http1: with_alpn(&[b"h2", b"http/1.1"]),
        }
    }
}

impl Configs {
    /// Reads the files. An error is one line that says what is wrong with them.
    pub fn read(files: &Files) -> Result<Configs, String> {
        let trust = files.read_trust()?;
        let own = read_own(files, &trust)?;
        Configs::build(files, own, trust, 1)
    }

    /// Reads the files after a change. On an error, the faulty part keeps its old value. The usable parts are still
    /// returned, because revocations must apply even while the own certificate is half renewed or expired.
    pub fn reload(&self, files: &Files) -> (Option<Configs>, Result<(), String>) {
        let on_disk = match files.read_trust() {
            Ok(trust) => trust,
            Err(why) => return (None, Err(why)),
        };
        let (trust, rolled_back) = on_disk.merge_earlier(&self.trust.revocations);
        let generation = match trust == self.trust {
            true => self.generation,
            false => self.generation + 1,
        };
        let own = read_own(files, &trust);
        match own.and_then(|own| Configs::build(files, own, trust.clone(), generation)) {
            Ok(configs) if rolled_back => (Some(configs), Err(files.rollback_error())),
            Ok(configs) => (Some(configs), Ok(())),
            Err(why) => {
                // If both are wrong, report the revocation list. A bad certificate gets noticed anyway, but a missing
                // list does not.
                let why = if rolled_back {
                    files.rollback_error()
                } else {
                    why
                };
                let fallback = Configs::build(files, self.own.clone(), trust, generation);
                (fallback.ok(), Err(why))
            }
        }
    }

    /// Adds the revocations that an earlier process saved. Returns `None` if the bytes are corrupt.
    pub fn with_saved(&self, files: &Files, saved: &[u8]) -> Option<Result<Configs, String>> {
        let saved = Revocations::from_bytes(saved, &self.trust.cas)?;
        let (trust, _) = self.trust.clone().merge_earlier(&saved);
        Some(Configs::build(
            files,
            self.own.clone(),
            trust,
            self.generation + 1,
        ))
    }

    /// Serializes all known revocations for a later process.
    pub fn revocations(&self) -> Vec<u8> {
        self.trust.revocations.to_bytes()
    }

    fn build(
        files: &Files,
        own: Option<Arc<Identity>>,
        trust: Trust,
        generation: u64,
    ) -> Result<Configs, String> {
        let describe = |error: Error| match error {
            Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature,
            ) => files.foreign_ca_error(&files.certificate),
            Error::InvalidCertRevocationList(_) => files.foreign_ca_error(&files.revoked),
            Error::InconsistentKeys(_) => format!(
                "{} is not the key of {}: copy both from the same directory",
                files.key.display(),
                files.certificate.display()
            ),
            other => format!("{}: {other}", files.certificate.display()),
        };
        for ca in &trust.cas {
            let added = RootCertStore::empty().add(ca.clone());
            added.map_err(|error| {
                format!("{} is not a CA certificate: {error}", files.ca.display())
            })?;
        }
        let provider = Arc::new(provider());
        let verifiers = Verifiers::new(&provider, &trust).map_err(describe)?;
        let mut servers = None;
        if let Some(own) = &own {
            verifiers.check_own(&own.certificate).map_err(describe)?;
            let server =
                |client_verifier| server_config(own, client_verifier, &provider).map_err(describe);
            servers = Some(Servers {
                certificate_only: ServerConfigs::new(&server(&verifiers.client)?),
                token_allowed: ServerConfigs::new(&server(&verifiers.optional_client)?),
            });
        }
        let client = client_config(own.as_deref(), &verifiers, &provider).map_err(describe)?;
        let mut grpc_client = client.clone();
        grpc_client.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Configs {
            servers,
            client: Arc::new(grpc_client),
            http1_client: Arc::new(client),
            own,
            trust,
            generation,
            verifiers,
        })
    }

    /// Returns the names of the trusted CAs.
    pub fn cas(&self) -> Vec<String> {
        let cas = self.trust.cas.iter();
        let names = cas.filter_map(|ca| Some(Certificate::parse(ca).ok()?.name));
        names.collect()
    }

    /// Returns why a certificate that passed its handshake is no longer trusted. Does not report expiry.
    pub fn why_untrusted(&self, peer: &Certificate) -> Option<&'static str> {
        match self.verifiers.verify(peer) {
            Err(Error::InvalidCertificate(CertificateError::Revoked)) => Some("was revoked"),
            Err(Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature,
            )) => Some("is of a CA that was taken out of ca.crt"),
            _ => None,
        }
    }
}

fn read_own(files: &Files, trust: &Trust) -> Result<Option<Arc<Identity>>, String> {
    if !files.has_own() {
        return Ok(None);
    }
    let own = files.read_own()?;
    files.check(&own, trust)?;
    Ok(Some(Arc::new(own)))
}

fn client_config(
    own: Option<&Identity>,
    verifiers: &Verifiers,
    provider: &Arc<CryptoProvider>,
) -> Result<ClientConfig, Error> {
    let builder = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifiers.server.clone());
    let mut config = match own {
        Some(own) => {
            builder.with_client_auth_cert(own.certificate.chain.clone(), own.key.clone_key())?
        }
        None => builder.with_no_client_auth(),
    };
    config.resumption = Resumption::disabled();
    Ok(config)
}

fn server_config(
    own: &Identity,
    client_verifier: &Arc<dyn ClientCertVerifier>,
    provider: &Arc<CryptoProvider>,
) -> Result<ServerConfig, Error> {
    let mut config = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(client_verifier.clone())
        .with_single_cert(own.certificate.chain.clone(), own.key.clone_key())?;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}
