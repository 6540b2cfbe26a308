//! Signs the request ids in the forms that decide conflicts.
//!
//! This process writes on the visitor's behalf. A visitor who could choose the id could make another client's request count as executed.

use super::guard::secret;
use ring::hmac::{HMAC_SHA256, Key, sign, verify};
use std::fmt::Write;
use understudy_client::RequestId;

/// The separator between an id and its signature.
const SEPARATOR: char = '~';

/// Holds a random key, so forms from before a restart of the process are rejected.
pub(super) struct RequestSigner(Key);

impl RequestSigner {
    pub fn new() -> RequestSigner {
        RequestSigner(Key::new(HMAC_SHA256, secret().as_bytes()))
    }

    /// Returns the id with a signature that binds it to the form's CSRF token.
    pub fn sign(&self, csrf: &str, request: RequestId) -> String {
        let mut signed = format!("{request}{SEPARATOR}");
        for byte in sign(&self.0, message(csrf, &request.to_string()).as_bytes()).as_ref() {
            write!(signed, "{byte:02x}").expect("writing to a string cannot fail");
        }
        signed
    }

    /// Returns the id, or `None` if it was not signed for that CSRF token.
    pub fn verify(&self, csrf: &str, signed: &str) -> Option<RequestId> {
        let (request, signature) = signed.split_once(SEPARATOR)?;
        let digits = signature.as_bytes().chunks(2);
        let bytes = digits.map(|two| u8::from_str_radix(std::str::from_utf8(two).ok()?, 16).ok());
        let signature: Vec<u8> = bytes.collect::<Option<_>>()?;
        verify(&self.0, message(csrf, request).as_bytes(), &signature).ok()?;
        request.parse().ok()
    }
}

fn message(csrf: &str, request: &str) -> String {
    format!("{csrf} {request}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_client::ClientId;

    #[test]
    fn only_an_id_with_its_own_signature_is_accepted() {
        let id = |sequence| {
            let client = ClientId::from_parts(1, 2);
            format!("{client}:{sequence}").parse::<RequestId>()
        };
        let (one, two) = (id(1).unwrap(), id(2).unwrap());
        let signer = RequestSigner::new();
        let signed = signer.sign("word", one);
        assert_eq!(signer.verify("word", &signed), Some(one));
        assert_eq!(signer.verify("other", &signed), None);
        assert_eq!(RequestSigner::new().verify("word", &signed), None);
        let forged = signed.replace(&one.to_string(), &two.to_string());
        let bare = one.to_string();
        for wrong in [&forged, &bare, &format!("{bare}~"), &format!("{bare}~zz")] {
            assert_eq!(signer.verify("word", wrong), None, "{wrong}");
        }
    }
}
