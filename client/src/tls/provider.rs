//! The crypto provider for all handshakes and signature checks.

use tokio_rustls::rustls::crypto::{CryptoProvider, ring};

/// Returns the provider with AES-128 first, because server CPUs run it fastest and the client's order decides.
///
/// ring is marked as deprecated because it has no post-quantum key exchange. The alternative provider is a C library
/// several times as large.
#[allow(deprecated)]
pub(super) fn provider() -> CryptoProvider {
    let mut provider = ring::default_provider();
    let fastest = ring::cipher_suite::TLS13_AES_128_GCM_SHA256;
    let is_other = |suite: &tokio_rustls::rustls::SupportedCipherSuite| *suite != fastest;
    provider.cipher_suites.retain(is_other);
    provider.cipher_suites.insert(0, fastest);
    provider
}
