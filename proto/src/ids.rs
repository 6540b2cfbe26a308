//! Newtypes for ids and counters that could be confused with each other, with their text formats.
//!
//! A record is identified by its [`LogPosition`] (epoch, version), never by a version alone.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::fmt;
use std::str::FromStr;

macro_rules! counter {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl $name {
            pub const ZERO: $name = $name(0);

            /// Returns the next value. Panics on u64 overflow, which cannot happen in practice.
            #[must_use]
            pub fn next(self) -> $name {
                $name(self.0.checked_add(1).expect(concat!(stringify!($name), " exhausted")))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self.0)
            }
        }

        impl From<u64> for $name {
            fn from(value: u64) -> Self {
                $name(value)
            }
        }

        impl FromStr for $name {
            type Err = InvalidId;
            fn from_str(text: &str) -> Result<Self, InvalidId> {
                text.parse().map($name).map_err(|_| InvalidId::new(stringify!($name), text))
            }
        }
    };
}

counter!(
    /// Identifies a data node or a manager. The manager group assigns it at the first join and never reuses it.
    NodeId
);
counter!(
    /// Identifies a shard across all namespaces. Never reused during the life of the cluster.
    ShardId
);
counter!(
    /// Identifies a namespace. Never reused, even if a namespace of the same name is created again.
    NamespaceId
);
counter!(
    /// Counts the starts of a node's process. The managers increment it at each registration.
    Incarnation
);
counter!(
    /// A shard's counter of primaries, like a Raft term. Every change of the primary increments it.
    Epoch
);
counter!(
    /// The number of a record in a shard's log, like a Raft index.
    Version
);
counter!(
    /// A revision of a table or of one of its entries.
    Revision
);
counter!(
    /// The sequence number of a client's request, starting at 1.
    Sequence
);

macro_rules! wide {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub u128);

        impl $name {
            pub fn to_bytes(self) -> [u8; 16] {
                self.0.to_be_bytes()
            }

            /// Parses exactly 16 big-endian bytes. Returns `None` for any other length.
            pub fn from_slice(bytes: &[u8]) -> Option<Self> {
                <[u8; 16]>::try_from(bytes).ok().map(|bytes| $name(u128::from_be_bytes(bytes)))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(std::str::from_utf8(&hyphenated(self.0)).map_err(|_| fmt::Error)?)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self)
            }
        }

        impl FromStr for $name {
            type Err = InvalidId;
            fn from_str(text: &str) -> Result<Self, InvalidId> {
                let hex: String = text.chars().filter(|c| *c != '-').collect();
                if hex.len() != 32 || !hex.bytes().all(|b| b.is_ascii_hexdigit()) {
                    return Err(InvalidId::new(stringify!($name), text));
                }
                u128::from_str_radix(&hex, 16).map($name).map_err(|_| InvalidId::new(stringify!($name), text))
            }
        }

        impl Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
                if s.is_human_readable() { s.collect_str(self) } else { s.serialize_bytes(&self.to_bytes()) }
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
                if d.is_human_readable() {
                    String::deserialize(d)?.parse().map_err(serde::de::Error::custom)
                } else {
                    let bytes = bytes::Bytes::deserialize(d)?;
                    $name::from_slice(&bytes).ok_or_else(|| serde::de::Error::custom("an id has 16 bytes"))
                }
            }
        }
    };
}

wide!(
    /// Identifies a client: a UUIDv7 that the client generates itself.
    ClientId
);
wide!(
    /// Identifies a node's data directory. Chosen at random when the directory is created, discarded or restored.
    StoreId
);
wide!(
    /// Identifies the cluster. Chosen at random when the first manager initialises the group.
    ClusterId
);
wide!(
    /// Identifies a subscriber of a distribution. Chosen at random when its cache is created.
    SubscriberId
);

impl ClientId {
    /// A UUIDv7 (RFC 9562, section 5.7) from a time in milliseconds since 1970 and 74 random bits.
    pub fn from_parts(unix_ms: u64, random: u128) -> ClientId {
        let rand_a = (random >> 62) & 0xfff;
        let rand_b = random & ((1 << 62) - 1);
        ClientId((u128::from(unix_ms) << 80) | (0x7 << 76) | (rand_a << 64) | (0b10 << 62) | rand_b)
    }

    /// The time that the client wrote into its id, in milliseconds since 1970.
    pub fn unix_ms(self) -> u64 {
        (self.0 >> 80) as u64
    }

    /// The same random bits with another time.
    pub fn dated(self, unix_ms: u64) -> ClientId {
        ClientId((u128::from(unix_ms) << 80) | (self.0 & ((1 << 80) - 1)))
    }

    /// Whether the id has the version and variant bits of a UUIDv7.
    pub fn is_uuid_v7(self) -> bool {
        (self.0 >> 76) & 0xf == 7 && (self.0 >> 62) & 0b11 == 0b10
    }

    /// Whether the id was derived from an idempotency key. Such a client has no session.
    pub fn is_keyed(self) -> bool {
        self.0 & KEYED_MASK == ClientId::FIRST_KEYED.0
    }

    /// The lowest id that an idempotency key can have. Read as a date, its first byte is after the year 10,000, so
    /// keyed ids sort after the ids of all sessions.
    pub const FIRST_KEYED: ClientId = ClientId((0xfe << 120) | (0x8 << 76) | (0b10 << 62));
}

/// The bits that all keyed client ids share: the first byte, and the version and variant of a UUID.
const KEYED_MASK: u128 = (0xff << 120) | (0xf << 76) | (0b11 << 62);

/// Identifies an update permanently. A retry carries the same id, so the update does not run twice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct RequestId {
    pub client: ClientId,
    pub sequence: Sequence,
}

impl RequestId {
    /// Derives the id of a write from its idempotency key. The client id is a UUIDv8 with 114 bits of the key's SHA-256.
    pub fn from_idempotency_key(key: &[u8]) -> RequestId {
        let digest = Sha256::digest(key);
        let hash = ClientId::from_slice(&digest[..16]).expect("the slice has 16 bytes");
        RequestId {
            client: ClientId(hash.0 & !KEYED_MASK | ClientId::FIRST_KEYED.0),
            sequence: Sequence(1),
        }
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.client, self.sequence)
    }
}

impl FromStr for RequestId {
    type Err = InvalidId;
    fn from_str(text: &str) -> Result<Self, InvalidId> {
        let invalid = || InvalidId::new("RequestId", text);
        let (client, sequence) = text.split_once(':').ok_or_else(invalid)?;
        Ok(RequestId {
            client: client.parse().map_err(|_| invalid())?,
            sequence: sequence.parse().map_err(|_| invalid())?,
        })
    }
}

/// Identifies a record in its shard's log: (epoch, version), ordered by epoch first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct LogPosition {
    pub epoch: Epoch,
    pub version: Version,
}

/// The name of `LogPosition` in release 558b942. The gRPC messages still use it.
#[doc(hidden)]
pub type Pair = LogPosition;

impl LogPosition {
    /// Before the first record.
    pub const ZERO: LogPosition = LogPosition {
        epoch: Epoch(0),
        version: Version(0),
    };

    pub fn new(epoch: u64, version: u64) -> LogPosition {
        LogPosition {
            epoch: Epoch(epoch),
            version: Version(version),
        }
    }
}

impl fmt::Display for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch, self.version)
    }
}

impl fmt::Debug for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for LogPosition {
    type Err = InvalidId;
    fn from_str(text: &str) -> Result<Self, InvalidId> {
        let invalid = || InvalidId::new("EPOCH.VERSION", text);
        let (epoch, version) = text.split_once('.').ok_or_else(invalid)?;
        Ok(LogPosition {
            epoch: epoch.parse().map_err(|_| invalid())?,
            version: version.parse().map_err(|_| invalid())?,
        })
    }
}

/// Identifies a replica by node and store, so that a node with a new store has a different replica.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct ReplicaId {
    pub node: NodeId,
    pub store: StoreId,
}

/// The released name of `ReplicaId`.
#[doc(hidden)]
pub use ReplicaId as CopyId;

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:08x}", self.node, (self.store.0 >> 96) as u32)
    }
}

/// Identifies one run of a node's process on one store. A lease is granted to exactly one `ProcessId`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct ProcessId {
    pub node: NodeId,
    pub store: StoreId,
    pub incarnation: Incarnation,
}

impl ProcessId {
    pub fn copy(self) -> ReplicaId {
        ReplicaId {
            node: self.node,
            store: self.store,
        }
    }
}

impl fmt::Display for ProcessId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.copy(), self.incarnation)
    }
}

/// The error for a text that cannot be parsed as the expected kind of id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidId {
    kind: &'static str,
    text: String,
}

impl InvalidId {
    fn new(kind: &'static str, text: &str) -> InvalidId {
        InvalidId {
            kind,
            text: text.chars().take(80).collect(),
        }
    }
}

impl fmt::Display for InvalidId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "'{}' is not a valid {}", self.text, self.kind)
    }
}

impl std::error::Error for InvalidId {}

/// Formats an id as a UUID. Every HTTP response to a write has one, and `format!` would take ten times as long.
fn hyphenated(id: u128) -> [u8; 36] {
    const OFFSETS: [usize; 16] = [0, 2, 4, 6, 9, 11, 14, 16, 19, 21, 24, 26, 28, 30, 32, 34];
    let (digits, mut text) = (b"0123456789abcdef", [b'-'; 36]);
    for (byte, at) in id.to_be_bytes().into_iter().zip(OFFSETS) {
        text[at] = digits[usize::from(byte >> 4)];
        text[at + 1] = digits[usize::from(byte & 15)];
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_id_keeps_its_time_and_is_a_uuid_v7() {
        let id = ClientId::from_parts(1_795_365_000_123, u128::MAX);
        assert!(id.is_uuid_v7());
        assert_eq!(id.unix_ms(), 1_795_365_000_123);
        assert_eq!(id.to_string().parse::<ClientId>(), Ok(id));
        assert_eq!(ClientId::from_slice(&id.to_bytes()), Some(id));
        assert_eq!(&id.to_string()[14..15], "7");
    }

    #[test]
    fn invalid_ids_are_rejected_and_the_error_names_the_type() {
        assert!("12:x".parse::<RequestId>().is_err());
        assert!("1-2".parse::<LogPosition>().is_err());
        let error = "zz".parse::<ClientId>().unwrap_err();
        assert_eq!(error.to_string(), "'zz' is not a valid ClientId");
        assert_eq!(ClientId::from_slice(&[0; 15]), None);
        assert!("é".repeat(16).parse::<ClientId>().is_err());
    }

    #[test]
    fn log_positions_order_epoch_first() {
        assert!(LogPosition::new(2, 1) > LogPosition::new(1, 9));
        assert_eq!("3.14".parse::<LogPosition>(), Ok(LogPosition::new(3, 14)));
    }
}
