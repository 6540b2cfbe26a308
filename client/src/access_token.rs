//! Access tokens: the secrets with which clients authenticate if they have no certificate.
//!
//! The creator of a token generates it randomly, displays its text once, and registers its hash with the cluster. A
//! token is only sent over TLS, and never appears in the debug output of a client's settings.

use crate::secret_file::permissions_advice;
use std::fmt;
use std::fs;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use tonic::codegen::http::HeaderValue;

/// Makes a token recognizable to readers and to secret scanners.
const PREFIX: &str = "understudy-";
const RANDOM_BYTES: usize = 32;
/// A token's id consists of this many leading bytes of its hash.
const ID_BYTES: usize = 6;
/// The file mode bits for users other than the owner and the group.
const OTHERS_MODE: u32 = 0o007;

/// An access token, whose text is `understudy-` followed by 64 hexadecimal digits.
#[derive(Clone, PartialEq, Eq)]
pub struct AccessToken(Box<str>);

impl AccessToken {
    /// Generates a token from 256 random bits.
    pub fn random() -> AccessToken {
        let bytes: [u8; RANDOM_BYTES] = rand::random();
        AccessToken(format!("{PREFIX}{}", hexadecimal(&bytes)).into())
    }

    /// Parses a token. The error does not repeat the input, which may be another secret.
    pub fn parse(text: &str) -> Result<AccessToken, String> {
        let text = text.trim();
        let digits = text.strip_prefix(PREFIX);
        let is_valid = |digits: &str| {
            let is_hex = |digit: u8| matches!(digit, b'0'..=b'9' | b'a'..=b'f');
            digits.len() == 2 * RANDOM_BYTES && digits.bytes().all(is_hex)
        };
        match digits.is_some_and(is_valid) {
            true => Ok(AccessToken(text.into())),
            false => Err(format!(
                "is no token: one is {PREFIX} and {} hexadecimal digits, as `understudy token create NAME` shows it",
                2 * RANDOM_BYTES
            )),
        }
    }

    /// Reads a token from a file that contains nothing else. Fails if other users may access the file.
    pub fn read(path: &Path) -> Result<AccessToken, String> {
        let name = path.display();
        let unreadable = |error| format!("{name} cannot be read: {error}");
        let mut file = fs::File::open(path).map_err(unreadable)?;
        let metadata = file.metadata().map_err(unreadable)?;
        if metadata.is_file() && metadata.mode() & OTHERS_MODE != 0 {
            return Err(format!(
                "{name} has a token that every user of this machine can read: {}",
                permissions_advice(path)
            ));
        }
        let mut text = Vec::new();
        // A longer file cannot be a token.
        let mut head = Read::by_ref(&mut file).take(1_024);
        head.read_to_end(&mut text).map_err(unreadable)?;
        let token = AccessToken::parse(&String::from_utf8_lossy(&text));
        token.map_err(|why| format!("what {name} has {why}"))
    }

    /// Returns the secret text, to be shown once to the token's holder.
    pub fn text(&self) -> &str {
        &self.0
    }

    /// Returns the hash that the cluster stores.
    pub fn sha256(&self) -> [u8; 32] {
        let digest = ring::digest::digest(&ring::digest::SHA256, self.0.as_bytes());
        let digest = digest.as_ref().try_into();
        digest.expect("SHA-256 has 32 bytes")
    }

    /// Returns the id by which operators refer to the token. The id reveals nothing about the text.
    pub fn id(&self) -> String {
        hexadecimal(&self.sha256()[..ID_BYTES])
    }

    /// Returns the value of the `authorization` header.
    pub(crate) fn header(&self) -> HeaderValue {
        let header = HeaderValue::from_str(&format!("Bearer {}", self.0));
        let mut header = header.expect("a token has only letters, digits and a hyphen");
        header.set_sensitive(true);
        header
    }
}

impl fmt::Debug for AccessToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AccessToken({})", self.id())
    }
}

fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_round_trips_and_other_text_is_rejected() {
        let token = AccessToken::random();
        assert_ne!(token, AccessToken::random());
        assert_eq!(
            AccessToken::parse(&format!(" {}\n", token.text())),
            Ok(token.clone())
        );
        let (short, other) = (&token.text()[1..], "-----BEGIN PRIVATE KEY-----");
        for wrong in ["", short, other, &format!("{}0", token.text())] {
            let why = AccessToken::parse(wrong).unwrap_err();
            assert!(wrong.is_empty() || !why.contains(wrong), "{why}");
        }
    }

    #[test]
    fn debug_output_of_settings_hides_the_token() {
        let token = AccessToken::random();
        let digits = token.text().strip_prefix(PREFIX).unwrap();
        let settings = crate::settings::Settings {
            token: Some(token.clone()),
            ..Default::default()
        };
        let printed = format!("{settings:?} {:?}", token.header());
        assert!(printed.contains(&token.id()), "{printed}");
        assert!(!printed.contains(digits), "{printed}");
    }
}
