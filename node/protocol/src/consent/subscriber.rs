//! A subscriber's registration in the log. From these, any new primary knows whose consent an update needs.

use super::plain_value;
use crate::codec::{Malformed, Put, Reader};
use crate::object::Object;
use crate::time::Duration;
use bytes::{BufMut, Bytes};
use understudy_proto::SubscriberId;
use understudy_proto::failure::Failure;
use understudy_proto::limits::{CONSENT_SCOPE_BYTES_MAX, NAME_BYTES_MAX};
use understudy_proto::scope::Scope;

/// The key prefix of subscribers. The subscriber id follows it.
pub const SUBSCRIBER_PREFIX: &[u8] = &[0xff, 0xff, b's'];

/// A subscriber whose consent is required for updates within its scope.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Subscriber {
    /// A display name.
    pub name: String,
    pub scope: Scope,
    /// The registration expires after this much silence, unless an open update waits for the subscriber.
    pub keep: Duration,
}

/// The smallest allowed value of `keep`.
const KEEP_MIN: Duration = Duration::from_millis(1_000);
const FORMAT: u8 = 1;

pub fn subscriber_key(id: SubscriberId) -> Bytes {
    [SUBSCRIBER_PREFIX, &id.to_bytes()].concat().into()
}

impl Subscriber {
    /// Validates the registration before it is logged.
    pub fn check(&self) -> Result<(), Failure> {
        let bytes: usize = self.scope.prefixes().iter().map(Bytes::len).sum();
        if bytes > CONSENT_SCOPE_BYTES_MAX {
            return Err(Failure::too_large("scope", bytes, CONSENT_SCOPE_BYTES_MAX));
        }
        if self.name.len() > NAME_BYTES_MAX || self.name.chars().any(char::is_control) {
            let why = format!("at most {NAME_BYTES_MAX} bytes, without control characters");
            return Err(Failure::field("name", why));
        }
        match self.keep < KEEP_MIN {
            true => Err(Failure::field("keep_ms", "at least 1,000")),
            false => Ok(()),
        }
    }

    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(64);
        out.put_u8(FORMAT);
        out.put_bytes_field(self.name.as_bytes());
        out.put_varint(self.keep.as_millis());
        out.put_varint(self.scope.prefixes().len() as u64);
        for prefix in self.scope.prefixes() {
            out.put_bytes_field(prefix);
        }
        out.into()
    }

    pub fn decode(bytes: &Bytes) -> Result<Subscriber, Malformed> {
        let mut reader = Reader::new(bytes.clone());
        if reader.u8()? != FORMAT {
            return Err(Malformed("subscriber of an unknown format"));
        }
        let name = reader.text()?;
        let keep = Duration::from_millis(reader.u32_varint()?.into());
        let scope = Scope::new(reader.list(Reader::bytes_field)?);
        reader.finish()?;
        Ok(Subscriber {
            name,
            scope: scope.map_err(|_| Malformed("scope of a subscriber"))?,
            keep,
        })
    }

    /// Decodes a subscriber and its id from a stored object.
    pub fn of_object(key: &[u8], object: &Object) -> Result<(SubscriberId, Subscriber), Malformed> {
        let id = key.strip_prefix(SUBSCRIBER_PREFIX);
        let id = id.and_then(SubscriberId::from_slice);
        let id = id.ok_or(Malformed("key of a subscriber"))?;
        Ok((id, Subscriber::decode(plain_value(object)?)?))
    }
}
