//! Reads a private key in PEM (PKCS#8, PKCS#1 or SEC1), and names the cause if it cannot be used.

use super::provider::provider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};

const SUPPORTED: &str =
    "supported are ECDSA with P-256 or P-384, Ed25519, and RSA with 2048, 3072 or 4096 bits";

const OCTET_STRING: u8 = 0x04;
const SEQUENCE: u8 = 0x30;
const VERSION_0: &[u8] = b"\x02\x01\x00";

// Object identifiers in DER.
const RSA: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x01";
const EC: &[u8] = b"\x06\x07\x2a\x86\x48\xce\x3d\x02\x01";
const P_256: &[u8] = b"\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07";
const P_384: &[u8] = b"\x06\x05\x2b\x81\x04\x00\x22";
const NULL: &[u8] = b"\x05\x00";

/// Unsupported kinds of keys, each recognized by an object identifier. The first match wins.
const UNUSABLE: [(&[u8], &str); 10] = [
    (b"\x06\x05\x2b\x81\x04\x00\x23", "a key on the curve P-521"),
    (b"\x06\x05\x2b\x81\x04\x00\x21", "a key on the curve P-224"),
    (
        b"\x06\x05\x2b\x81\x04\x00\x0a",
        "a key on the curve secp256k1",
    ),
    (
        b"\x06\x09\x2b\x24\x03\x03\x02\x08\x01\x01",
        "a key on a Brainpool curve",
    ),
    (
        b"\x06\x07\x2a\x86\x48\xce\x3d\x01\x01",
        "a key with explicit curve parameters",
    ),
    (b"\x06\x03\x2b\x65\x71", "an Ed448 key"),
    (b"\x06\x03\x2b\x65\x6e", "an X25519 key"),
    (b"\x06\x07\x2a\x86\x48\xce\x38\x04\x01", "a DSA key"),
    (
        b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0a",
        "an RSA-PSS key",
    ),
    (RSA, "an RSA key of this size"),
];

/// Parses the first private key of a file, and returns it as PKCS#8. The error continues a sentence that begins with
/// the file's name.
pub fn parse_private_key(file: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    let pem = file.strip_prefix(b"\xef\xbb\xbf").unwrap_or(file);
    let key = PrivateKeyDer::from_pem_slice(pem).map_err(|_| why_unreadable(pem))?;
    let candidates = match &key {
        PrivateKeyDer::Pkcs1(_) => vec![pkcs8(RSA, NULL, key.secret_der())],
        PrivateKeyDer::Sec1(_) => [P_256, P_384]
            .map(|curve| pkcs8(EC, curve, key.secret_der()))
            .into(),
        _ => vec![key.clone_key()],
    };
    let keys = provider().key_provider;
    let is_usable = |key: &PrivateKeyDer<'static>| keys.load_private_key(key.clone_key()).is_ok();
    let usable = candidates.into_iter().find(is_usable);
    usable.ok_or_else(|| why_unusable(&key))
}

fn why_unreadable(file: &[u8]) -> String {
    let has = |text: &str| contains(file, text.as_bytes());
    if has("BEGIN ENCRYPTED PRIVATE KEY") || has("Proc-Type: 4,ENCRYPTED") {
        "is encrypted with a passphrase, which is not supported: decrypt it with `openssl pkey -in FILE -out NEW_FILE`".to_string()
    } else if has("BEGIN OPENSSH PRIVATE KEY") {
        "is an SSH key: name the file that was made with the certificate".to_string()
    } else if has("BEGIN DSA PRIVATE KEY") {
        format!("has a DSA key, which is not supported: {SUPPORTED}")
    } else if file.first() == Some(&SEQUENCE) && std::str::from_utf8(file).is_err() {
        "is binary (DER or PKCS#12), not PEM: convert it with `openssl pkey -inform der` or `openssl pkcs12 -nodes`".to_string()
    } else {
        "has no private key: name the file that was made with the certificate".to_string()
    }
}

fn why_unusable(key: &PrivateKeyDer<'_>) -> String {
    let is_pkcs1 = matches!(key, PrivateKeyDer::Pkcs1(_));
    let der = if is_pkcs1 { RSA } else { key.secret_der() };
    match UNUSABLE.iter().find(|(oid, _)| contains(der, oid)) {
        Some((_, kind)) => format!("has {kind}, which is not supported: {SUPPORTED}"),
        None => format!(
            "has a key that is corrupt, or whose algorithm or curve is not supported: {SUPPORTED}"
        ),
    }
}

/// A `PrivateKeyInfo` of RFC 5208.
fn pkcs8(algorithm: &[u8], parameters: &[u8], key: &[u8]) -> PrivateKeyDer<'static> {
    let algorithm = tagged(SEQUENCE, &[algorithm, parameters].concat());
    let fields = [VERSION_0, &algorithm, &tagged(OCTET_STRING, key)].concat();
    PrivatePkcs8KeyDer::from(tagged(SEQUENCE, &fields)).into()
}

fn tagged(tag: u8, value: &[u8]) -> Vec<u8> {
    let length = value.len().to_be_bytes();
    let digits = &length[value.len().leading_zeros() as usize / 8..];
    match value.len() {
        short @ ..0x80 => [&[tag, short as u8][..], value].concat(),
        _ => [&[tag, 0x80 | digits.len() as u8][..], digits, value].concat(),
    }
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(name: &str) -> Vec<u8> {
        let directory = env!("CARGO_MANIFEST_DIR");
        std::fs::read(format!("{directory}/tests/keys/{name}.pem")).unwrap()
    }

    #[test]
    fn every_format_of_a_supported_key_becomes_pkcs8() {
        for name in ["pkcs1", "sec1-prime256v1", "sec1-secp384r1", "ed25519"] {
            let text = String::from_utf8(file(name)).unwrap();
            let from_windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
            for text in [text, from_windows] {
                let key = parse_private_key(text.as_bytes());
                assert!(
                    matches!(key, Ok(PrivateKeyDer::Pkcs8(_))),
                    "{name}: {key:?}"
                );
            }
        }
    }

    #[test]
    fn an_unusable_key_is_refused_with_its_cause() {
        let der = PrivateKeyDer::from_pem_slice(&file("pkcs1")).unwrap();
        for (bytes, cause) in [
            (file("encrypted-pkcs8"), "passphrase"),
            (file("encrypted-sec1"), "passphrase"),
            (file("sec1-secp521r1"), "curve P-521"),
            (file("pkcs8-secp521r1"), "curve P-521"),
            (file("sec1-secp256k1"), "curve secp256k1"),
            (file("pkcs1-1024"), "RSA key of this size"),
            (der.secret_der().to_vec(), "not PEM"),
            (Vec::new(), "has no private key"),
        ] {
            let why = parse_private_key(&bytes).unwrap_err();
            assert!(why.contains(cause), "{cause}: {why}");
        }
    }
}
