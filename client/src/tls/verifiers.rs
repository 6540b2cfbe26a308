//! Verifies the certificates of peers.
//!
//! rustls looks up a revocation list by the CA's name alone. A CA that was renewed under the same name with a new key
//! is trusted alongside the old one for a while. So CAs that share a name get separate verifiers, each with its own
//! list.

use super::certificate::Certificate;
use super::der::Parts;
use super::files::Trust;
use std::net::Ipv4Addr;
use std::sync::Arc;
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, ServerName, UnixTime,
};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};

pub(super) struct Verifiers {
    pub client: Arc<dyn ClientCertVerifier>,
    /// Like `client`, but also accepts a client without a certificate.
    pub optional_client: Arc<dyn ClientCertVerifier>,
    pub server: Arc<dyn ServerCertVerifier>,
}

/// CAs that can share a verifier because no two have the same name and different keys, with their revocation lists.
#[derive(Default)]
struct Group<'a> {
    cas: Vec<(Parts<'a>, CertificateDer<'a>)>,
    lists: Vec<CertificateRevocationListDer<'static>>,
}

impl<'a> Group<'a> {
    fn partition(trust: &'a Trust) -> Vec<Group<'a>> {
        let mut groups: Vec<Group<'_>> = Vec::new();
        for der in &trust.cas {
            let Some(ca) = Parts::of_certificate(der) else {
                continue;
            };
            let fits = |group: &Group<'_>| {
                let mut others = group.cas.iter();
                others.all(|(other, _)| other.subject != ca.subject || other.key == ca.key)
            };
            let index = groups.iter().position(fits).unwrap_or_else(|| {
                groups.push(Group::default());
                groups.len() - 1
            });
            let group = &mut groups[index];
            let is_new = group.cas.iter().all(|(other, _)| other.key != ca.key);
            if let Some(list) = trust.revocations.list_of(ca.key).filter(|_| is_new) {
                group.lists.push(list.der.clone());
            }
            group.cas.push((ca, der.clone()));
        }
        groups
    }

    fn roots(&self) -> Result<Arc<RootCertStore>, Error> {
        let mut roots = RootCertStore::empty();
        for (_, ca) in &self.cas {
            roots.add(ca.clone())?;
        }
        Ok(Arc::new(roots))
    }
}

impl Verifiers {
    pub fn new(provider: &Arc<CryptoProvider>, trust: &Trust) -> Result<Verifiers, Error> {
        let to_error = |error| Error::General(format!("{error}"));
        let (mut required, mut optional) = (Vec::new(), Vec::new());
        let mut for_servers = Vec::new();
        for group in Group::partition(trust) {
            let roots = group.roots()?;
            // While a CA is being replaced, one of the two may have no revocation list yet.
            let clients = || {
                WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
                    .with_crls(group.lists.iter().cloned())
                    .allow_unknown_revocation_status()
            };
            required.push(clients().build().map_err(to_error)?);
            let or_none = clients().allow_unauthenticated();
            optional.push(or_none.build().map_err(to_error)?);
            let servers =
                WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone())
                    .with_crls(group.lists.iter().cloned())
                    .allow_unknown_revocation_status();
            for_servers.push(servers.build().map_err(to_error)?);
        }
        Ok(Verifiers {
            client: AnyOfClients::combine(required),
            optional_client: AnyOfClients::combine(optional),
            server: Arc::new(AnyOfServers(for_servers)),
        })
    }

    pub fn verify(&self, peer: &Certificate) -> Result<(), Error> {
        let Some((first, cas)) = peer.chain.split_first() else {
            return Ok(());
        };
        let now = UnixTime::now();
        if !peer.for_servers {
            let result = self.client.verify_client_cert(first, cas, now);
            return result.map(drop);
        }
        // Any name works here. It is checked last, and was already verified in the handshake.
        let name = ServerName::from(Ipv4Addr::LOCALHOST);
        let result = self.server.verify_server_cert(first, cas, &name, &[], now);
        result.map(drop)
    }

    /// Checks the own certificate as a peer would. Ignores expiry and revocation, which are reported earlier with
    /// advice, and must not stop a process from using the certificate that it has.
    pub fn check_own(&self, own: &Certificate) -> Result<(), Error> {
        let (first, cas) = own.chain.split_at(1);
        let result = self
            .client
            .verify_client_cert(&first[0], cas, UnixTime::now());
        match result {
            Err(Error::InvalidCertificate(
                CertificateError::Revoked
                | CertificateError::Expired
                | CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYet
                | CertificateError::NotValidYetContext { .. },
            )) => Ok(()),
            result => result.map(drop),
        }
    }
}

/// Returns the result of the first verifier that accepts, or else the error of the one that knows the certificate's CA.
fn verify_any<V, T>(
    verifiers: &[Arc<V>],
    verify: impl Fn(&V) -> Result<T, Error>,
) -> Result<T, Error>
where
    V: ?Sized,
{
    let mut refusal = Error::InvalidCertificate(CertificateError::UnknownIssuer);
    for verifier in verifiers {
        match verify(verifier) {
            Ok(accepted) => return Ok(accepted),
            Err(Error::InvalidCertificate(
                CertificateError::UnknownIssuer
                | CertificateError::BadSignature
                | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
            )) => {}
            Err(error) => refusal = error,
        }
    }
    Err(refusal)
}

#[derive(Debug)]
struct AnyOfClients {
    verifiers: Vec<Arc<dyn ClientCertVerifier>>,
    /// The subjects of all CAs, so that a client with several certificates can choose the right one.
    hints: Vec<DistinguishedName>,
}

impl AnyOfClients {
    fn combine(verifiers: Vec<Arc<dyn ClientCertVerifier>>) -> Arc<dyn ClientCertVerifier> {
        let hints = verifiers.iter().flat_map(|one| one.root_hint_subjects());
        Arc::new(AnyOfClients {
            hints: hints.cloned().collect(),
            verifiers,
        })
    }

    /// Returns a verifier for the checks that do not depend on the CA.
    fn first(&self) -> &dyn ClientCertVerifier {
        self.verifiers[0].as_ref()
    }
}

impl ClientCertVerifier for AnyOfClients {
    fn offer_client_auth(&self) -> bool {
        self.first().offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.first().client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        first: &CertificateDer<'_>,
        cas: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        verify_any(&self.verifiers, |one| {
            one.verify_client_cert(first, cas, now)
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.first()
            .verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.first()
            .verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.first().supported_verify_schemes()
    }
}

#[derive(Debug)]
struct AnyOfServers(Vec<Arc<WebPkiServerVerifier>>);

impl ServerCertVerifier for AnyOfServers {
    fn verify_server_cert(
        &self,
        first: &CertificateDer<'_>,
        cas: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        verify_any(&self.0, |one| {
            one.verify_server_cert(first, cas, name, ocsp, now)
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0[0].verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0[0].verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0[0].supported_verify_schemes()
    }
}
