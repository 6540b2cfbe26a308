//! Extracts the fields of X.509 certificates and revocation lists that this crate uses, with `x509-parser`.
//!
//! Certificate chains are validated by rustls, not here. Truncated or malformed input gives `None`.
//!
//! Names, keys and algorithms are returned as DER *contents*, without their tag and length, and are compared byte by byte.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use x509_parser::asn1_rs::Any;
use x509_parser::oid_registry::OID_X509_EXT_CRL_NUMBER;
use x509_parser::prelude::{ASN1Time, CertificateRevocationList, FromDer, X509Certificate};

/// DER tags.
const BIT_STRING: u8 = 0x03;
const UTF8: u8 = 0x0c;
const PRINTABLE: u8 = 0x13;
const TELETEX: u8 = 0x14;
const IA5: u8 = 0x16;
const UNIVERSAL: u8 = 0x1c;
const BMP: u8 = 0x1e;

/// Object identifiers (OIDs) of name attributes and of extensions.
pub const COMMON_NAME: &[u8] = &[0x55, 4, 3];
pub const ORGANIZATIONAL_UNIT: &[u8] = &[0x55, 4, 11];
pub const ALTERNATIVE_NAMES: &[u8] = &[0x55, 0x1d, 0x11];
pub const EXTENDED_KEY_USAGE: &[u8] = &[0x55, 0x1d, 0x25];

/// The tag and the contents of a DER value.
pub type Tagged<'a> = (u8, &'a [u8]);

/// Splits concatenated DER values. Each piece keeps its tag and length.
pub fn split_der(mut bytes: &[u8]) -> Option<Vec<&[u8]>> {
    let mut pieces = Vec::new();
    while !bytes.is_empty() {
        let (rest, _) = Any::from_der(bytes).ok()?;
        pieces.push(&bytes[..bytes.len() - rest.len()]);
        bytes = rest;
    }
    Some(pieces)
}

/// Returns the contents of the first DER value.
fn contents(der: &[u8]) -> Option<&[u8]> {
    Some(Any::from_der(der).ok()?.1.data)
}

/// Splits concatenated DER values into their tags and contents.
fn values(bytes: &[u8]) -> Option<Vec<Tagged<'_>>> {
    let pieces = split_der(bytes)?.into_iter();
    pieces.map(|der| Some((der[0], contents(der)?))).collect()
}

/// The fields of a certificate.
pub struct Parts<'a> {
    pub serial: &'a [u8],
    pub issuer: &'a [u8],
    pub from: SystemTime,
    pub until: SystemTime,
    pub subject: &'a [u8],
    /// The public key with its algorithm (`SubjectPublicKeyInfo`).
    pub key: &'a [u8],
    parsed: X509Certificate<'a>,
}

impl<'a> Parts<'a> {
    pub fn of_certificate(der: &'a [u8]) -> Option<Parts<'a>> {
        let Ok(([], parsed)) = X509Certificate::from_der(der) else {
            return None;
        };
        Some(Parts {
            serial: parsed.raw_serial(),
            issuer: contents(parsed.issuer.as_raw())?,
            from: system_time(parsed.validity.not_before),
            until: system_time(parsed.validity.not_after),
            subject: contents(parsed.subject.as_raw())?,
            key: contents(parsed.subject_pki.raw)?,
            parsed,
        })
    }

    /// Returns the elements of the first extension with that OID.
    pub fn extension(&self, oid: &[u8]) -> Option<Vec<Tagged<'a>>> {
        let mut extensions = self.parsed.extensions().iter();
        let extension = extensions.find(|extension| extension.oid.as_bytes() == oid)?;
        values(contents(extension.value)?)
    }

    pub fn is_ca(&self) -> bool {
        self.parsed.is_ca()
    }
}

/// Returns the values of the attribute `oid`, grouped by the components (RDNs) of `name` that have it, from the outermost component
/// to the holder's own. A value that cannot be decoded is `None`.
///
/// `X509Name` is not used, because it silently stops at a malformed component. An outer name would then pass for the holder's.
pub fn attribute_values(name: &[u8], oid: &[u8]) -> Vec<Vec<Option<String>>> {
    let in_component = |(_, component): Tagged<'_>| -> Vec<Option<String>> {
        let attributes = values(component).unwrap_or_default().into_iter();
        let attributes = attributes.filter_map(|(_, attribute)| values(attribute));
        let texts = attributes.filter_map(|attribute| match attribute.as_slice() {
            [(_, id), value] if *id == oid => Some(decode_string(*value)),
            _ => None,
        });
        texts.collect()
    };
    let components = values(name)
        .unwrap_or_default()
        .into_iter()
        .map(in_component);
    components.filter(|texts| !texts.is_empty()).collect()
}

/// Decodes a string of a name. Invalid encodings and control characters give `None`, so that two different names never look the same.
fn decode_string((tag, bytes): Tagged<'_>) -> Option<String> {
    let text = match tag {
        UTF8 | PRINTABLE | IA5 => std::str::from_utf8(bytes).ok()?.to_string(),
        // Teletex strings are Latin-1 in practice.
        TELETEX => bytes.iter().copied().map(char::from).collect(),
        BMP => {
            let (units, []) = bytes.as_chunks() else {
                return None;
            };
            let units = units.iter().copied().map(u16::from_be_bytes);
            char::decode_utf16(units).collect::<Result<_, _>>().ok()?
        }
        UNIVERSAL => {
            let (units, []) = bytes.as_chunks() else {
                return None;
            };
            let units = units.iter().copied().map(u32::from_be_bytes);
            units.map(char::from_u32).collect::<Option<_>>()?
        }
        _ => return None,
    };
    (!text.contains(char::is_control)).then_some(text)
}

/// The fields of a certificate revocation list (CRL).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RevocationList<'a> {
    /// The subject of the CA that issued the list.
    pub issuer: &'a [u8],
    /// The CRL number without leading zeros, or empty if the list has none. Later lists of a CA have higher numbers.
    pub number: Vec<u8>,
    /// The time of issue (`thisUpdate`).
    pub issued_at: SystemTime,
    pub serials: BTreeSet<String>,
}

impl<'a> RevocationList<'a> {
    pub fn parse(der: &'a [u8]) -> Option<RevocationList<'a>> {
        let Ok(([], list)) = CertificateRevocationList::from_der(der) else {
            return None;
        };
        // Read as unsigned, because some CAs omit the leading zero of a number whose highest bit is set.
        let mut extensions = list.extensions().iter();
        let number = extensions.find(|extension| extension.oid == OID_X509_EXT_CRL_NUMBER);
        let number = number.map_or(Some(&[][..]), |extension| contents(extension.value))?;
        let revoked = list.iter_revoked_certificates();
        Some(RevocationList {
            issuer: contents(list.tbs_cert_list.issuer.as_raw())?,
            number: number
                .iter()
                .copied()
                .skip_while(|byte| *byte == 0)
                .collect(),
            issued_at: system_time(list.last_update()),
            serials: revoked
                .map(|entry| hexadecimal(entry.raw_serial()))
                .collect(),
        })
    }
}

/// The signed bytes of a certificate or revocation list, with the signature and its algorithm.
pub struct Signed<'a> {
    pub message: &'a [u8],
    pub algorithm: &'a [u8],
    pub signature: &'a [u8],
}

impl<'a> Signed<'a> {
    pub fn parse(der: &'a [u8]) -> Option<Signed<'a>> {
        let content = contents(der)?;
        let [_, (_, algorithm), signature] = *values(content)?.as_slice() else {
            return None;
        };
        Some(Signed {
            message: split_der(content)?.first()?,
            algorithm,
            signature: bits(signature)?,
        })
    }
}

/// Splits [`Parts::key`] into the algorithm and the key itself.
pub fn public_key(key: &[u8]) -> Option<(&[u8], &[u8])> {
    let [(_, algorithm), key] = *values(key)?.as_slice() else {
        return None;
    };
    Some((algorithm, bits(key)?))
}

/// Returns the bytes of a bit string that has no unused bits, as in keys and signatures.
fn bits((tag, value): Tagged<'_>) -> Option<&[u8]> {
    match value {
        [0, bytes @ ..] if tag == BIT_STRING => Some(bytes),
        _ => None,
    }
}

/// Formats a DER integer without the leading zero byte that only keeps it positive.
pub fn hexadecimal(number: &[u8]) -> String {
    let number = match number {
        [0, rest @ ..] if !rest.is_empty() => rest,
        _ => number,
    };
    number.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Converts a time. Times before 1970 become the Unix epoch.
fn system_time(time: ASN1Time) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(time.timestamp().max(0).cast_unsigned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTEGER: u8 = 0x02;
    const UTC_TIME: u8 = 0x17;
    const SEQUENCE: u8 = 0x30;

    #[test]
    fn truncated_values_are_rejected() {
        let long = [&[SEQUENCE, 0x81, 0x80][..], &[7; 0x80]].concat();
        assert_eq!(values(&long), Some(vec![(SEQUENCE, &[7; 0x80][..])]));
        assert_eq!(values(&[INTEGER, 1, 5, INTEGER, 0]).unwrap().len(), 2);
        for end in 1..long.len() {
            assert_eq!(values(&long[..end]), None, "{end}");
        }
    }

    #[test]
    fn every_string_type_is_decoded() {
        let read = |tag, bytes: &[u8]| decode_string((tag, bytes));
        let jurgen = || Some("Jürgen".to_string());
        assert_eq!(read(UTF8, "Jürgen".as_bytes()), jurgen());
        assert_eq!(read(TELETEX, b"J\xfcrgen"), jurgen());
        assert_eq!(read(BMP, b"\0J\0\xfc\0r\0g\0e\0n"), jurgen());
        let wide: Vec<u8> = "Jürgen"
            .chars()
            .flat_map(|c| u32::from(c).to_be_bytes())
            .collect();
        assert_eq!(read(UNIVERSAL, &wide), jurgen());
        for (tag, wrong) in [
            (UTF8, &b"J\xfcrgen"[..]),
            (BMP, b"\0J\0"),
            (BMP, b"\xd8\0"),
            (UTF8, b"alice\0bob"),
            (INTEGER, b"7"),
        ] {
            assert_eq!(read(tag, wrong), None, "{tag} {wrong:?}");
        }
    }

    #[test]
    fn years_have_two_or_four_digits() {
        let seconds = |tag, text: &str| {
            let der = [&[tag, text.len() as u8], text.as_bytes()].concat();
            let time = system_time(ASN1Time::from_der(&der).ok()?.1);
            Some(time.duration_since(UNIX_EPOCH).unwrap().as_secs())
        };
        assert_eq!(seconds(UTC_TIME, "700102000001Z"), Some(86_401));
        assert_eq!(seconds(0x18, "19700102000001Z"), Some(86_401));
        assert_eq!(seconds(UTC_TIME, "490101000000Z"), Some(2_493_072_000));
        for wrong in ["", "x", "701302000001Z", "7001"] {
            assert_eq!(seconds(UTC_TIME, wrong), None, "{wrong}");
        }
    }

    #[test]
    fn crl_number_with_highest_bit_set_is_unsigned() {
        let der = |tag, parts: &[&[u8]]| {
            let contents = parts.concat();
            [vec![tag, contents.len() as u8], contents].concat()
        };
        // The OIDs are those of Ed25519 and of the CRL number.
        let algorithm = der(SEQUENCE, &[&[6, 3, 0x2b, 0x65, 0x70]]);
        let oid = [6, 3, 0x55, 0x1d, 0x14];
        for number in [&[0, 0x80, 1][..], &[0x80, 1]] {
            let octets = der(0x04, &[&der(INTEGER, &[number])]);
            let extension = der(SEQUENCE, &[&oid, &octets]);
            let extensions = der(0xa0, &[&der(SEQUENCE, &[&extension])]);
            let (version, issuer) = ([INTEGER, 1, 1], [SEQUENCE, 0]);
            let time = der(UTC_TIME, &[b"700102000001Z"]);
            let signed = der(
                SEQUENCE,
                &[&version, &algorithm, &issuer, &time, &extensions],
            );
            let list = der(SEQUENCE, &[&signed, &algorithm, &[BIT_STRING, 2, 0, 0]]);
            assert_eq!(RevocationList::parse(&list).unwrap().number, [0x80, 1]);
        }
    }
}
