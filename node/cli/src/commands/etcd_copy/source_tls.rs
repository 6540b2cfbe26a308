//! TLS for the source etcd. Its certificates are not from this cluster's CA and carry no roles, so they are verified as
//! a browser would verify them.

use super::source::read;
use crate::commands::exit::CommandError;
use hyper_util::rt::TokioIo;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tonic::codegen::{BoxFuture, Service};
use tonic::transport::Uri;
use understudy_client::tls::parse_private_key;

#[derive(Clone)]
pub struct Connector(TlsConnector);

impl Connector {
    /// Loads the TLS configuration. `own` is the client certificate and its key.
    // All handshakes of this program use this provider.
    #[allow(deprecated)]
    pub fn load(ca: &Path, own: Option<(&Path, &Path)>) -> Result<Connector, CommandError> {
        let mut roots = RootCertStore::empty();
        for certificate in certificates("--from-ca", ca)? {
            let added = roots.add(certificate);
            added.map_err(|error| invalid("--from-ca", ca, &format!("is not a CA: {error}")))?;
        }
        let config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
            .with_safe_default_protocol_versions()
            .expect("the provider has ciphers for the default versions")
            .with_root_certificates(roots);
        let mut config = match own {
            None => config.with_no_client_auth(),
            Some((certificate, file)) => {
                let chain = certificates("--from-cert", certificate)?;
                let key = parse_private_key(&read("--from-key", file)?);
                let key = key.map_err(|why| invalid("--from-key", file, &why))?;
                config.with_client_auth_cert(chain, key).map_err(|error| {
                    let why = format!("does not fit --from-cert: {error}");
                    invalid("--from-key", file, &why)
                })?
            }
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Connector(TlsConnector::from(Arc::new(config))))
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<TlsStream<TcpStream>>;
    type Error = io::Error;
    type Future = BoxFuture<Self::Response, io::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let tls = self.0.clone();
        Box::pin(async move {
            let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
            let name = ServerName::try_from(host.to_string()).map_err(io::Error::other)?;
            let stream = TcpStream::connect((host, uri.port_u16().unwrap_or_default())).await?;
            stream.set_nodelay(true)?;
            Ok(TokioIo::new(tls.connect(name, stream).await?))
        })
    }
}

/// Reads a PEM file that must have at least one certificate.
fn certificates(flag: &str, path: &Path) -> Result<Vec<CertificateDer<'static>>, CommandError> {
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read(flag, path)?).collect();
    let parsed = parsed.ok().filter(|parsed| !parsed.is_empty());
    parsed.ok_or_else(|| invalid(flag, path, "has no certificate in PEM"))
}

fn invalid(flag: &str, path: &Path, why: &str) -> CommandError {
    CommandError::usage(format!("{flag} {} {why}", path.display()), "")
}
