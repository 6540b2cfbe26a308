//! Certificate revocation lists (CRLs): for each CA, the newest list that this process has ever seen.
//!
//! The CRL file can roll back, for example if a directory is restored, two operators have different copies, or one of
//! two lists is lost. Revoked certificates then stay revoked. A list belongs to the CA whose key signed it, because a
//! CA can be renewed under the same name with a new key.

use super::der::{Parts, RevocationList, Signed, public_key, split_der};
use super::provider::provider;
use std::collections::BTreeSet;
use std::time::SystemTime;
use tokio_rustls::rustls::pki_types::{CertificateDer, CertificateRevocationListDer};

/// One revocation list.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Crl {
    pub der: CertificateRevocationListDer<'static>,
    /// The public key of the signing CA, encoded as in its certificate.
    pub key: Vec<u8>,
    /// The order of lists, newest last: the length of the CRL number, the number, and the time of issue.
    order: (usize, Vec<u8>, SystemTime),
    serials: BTreeSet<String>,
}

/// The revocation lists, at most one per CA.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Revocations {
    lists: Vec<Crl>,
}

/// The reason why a list cannot be used.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Unusable {
    /// The data is not a revocation list.
    Damaged,
    /// The list is from an unknown CA.
    Foreign,
    /// Another list from the same CA was already added.
    Duplicate,
}

impl Revocations {
    /// Adds a list that one of these CAs issued. Ignores a list signed by an earlier key of a CA with the same name,
    /// because that key's certificates are no longer trusted.
    pub fn add(
        &mut self,
        der: &CertificateRevocationListDer<'_>,
        cas: &[CertificateDer<'_>],
    ) -> Result<(), Unusable> {
        let list = RevocationList::parse(der).ok_or(Unusable::Damaged)?;
        let cas = cas.iter().filter_map(|ca| Parts::of_certificate(ca));
        let mut same_name = cas.filter(|ca| ca.subject == list.issuer).peekable();
        same_name.peek().ok_or(Unusable::Foreign)?;
        let Some(ca) = same_name.find(|ca| is_signed_by(der, ca.key)) else {
            return Ok(());
        };
        if self.list_of(ca.key).is_some() {
            return Err(Unusable::Duplicate);
        }
        self.lists.push(Crl {
            key: ca.key.to_vec(),
            order: (list.number.len(), list.number.to_vec(), list.issued_at),
            serials: list.serials,
            der: der.as_ref().to_vec().into(),
        });
        Ok(())
    }

    /// Returns the list of the CA with this public key.
    pub fn list_of(&self, key: &[u8]) -> Option<&Crl> {
        self.lists.iter().find(|list| list.key == key)
    }

    pub fn contains(&self, serial: &str) -> bool {
        self.lists.iter().any(|list| list.serials.contains(serial))
    }

    pub fn into_serials(self) -> BTreeSet<String> {
        self.lists
            .into_iter()
            .flat_map(|list| list.serials)
            .collect()
    }

    /// Merges in those lists of `seen` that are newer and belong to one of these CAs. Also returns true if there were
    /// any.
    pub fn merge_earlier(
        mut self,
        seen: &Revocations,
        cas: &[CertificateDer<'_>],
    ) -> (Revocations, bool) {
        let keys: Vec<&[u8]> = (cas.iter().filter_map(|ca| Parts::of_certificate(ca)))
            .map(|ca| ca.key)
            .collect();
        let mut rolled_back = false;
        for earlier in seen
            .lists
            .iter()
            .filter(|list| keys.contains(&list.key.as_slice()))
        {
            let is_newer = self
                .list_of(&earlier.key)
                .is_none_or(|current| current.order < earlier.order);
            if is_newer {
                self.lists.retain(|list| list.key != earlier.key);
                self.lists.push(earlier.clone());
                rolled_back = true;
            }
        }
        (self, rolled_back)
    }

    // ---- persistence

    pub fn to_bytes(&self) -> Vec<u8> {
        self.lists
            .iter()
            .flat_map(|list| list.der.to_vec())
            .collect()
    }

    /// Returns `None` if the bytes are corrupt. Ignores the lists of CAs that are no longer trusted.
    pub fn from_bytes(bytes: &[u8], cas: &[CertificateDer<'_>]) -> Option<Revocations> {
        let mut revocations = Revocations::default();
        for list in split_der(bytes)? {
            match revocations.add(&CertificateRevocationListDer::from(list), cas) {
                Ok(()) | Err(Unusable::Foreign) => {}
                Err(Unusable::Damaged | Unusable::Duplicate) => return None,
            }
        }
        Some(revocations)
    }
}

fn is_signed_by(list: &[u8], key: &[u8]) -> bool {
    let (Some(signed), Some((key_algorithm, key))) = (Signed::parse(list), public_key(key)) else {
        return false;
    };
    let supported = provider().signature_verification_algorithms;
    supported.all.iter().any(|algorithm| {
        algorithm.signature_alg_id().as_ref() == signed.algorithm
            && algorithm.public_key_alg_id().as_ref() == key_algorithm
            && algorithm
                .verify_signature(key, signed.message, signed.signature)
                .is_ok()
    })
}
