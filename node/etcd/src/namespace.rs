//! The layout of etcd's data in the keys of the shard.
//!
//! | key | has |
//! |---|---|
//! | the client's key | its value. One that begins with `fd`, `fe` or `ff` gets an `fd` before it, which keeps the order |
//! | `fe l ID` | a lease: its time to live in seconds, as decimal digits. The component `d` is its checkpoint, if any |
//! | `fe e` | the clock that the checkpoints of leases refer to |
//! | `fe k ID KEY` | nothing: the lease has this key |
//! | `fe c` | the compacted revision, as decimal digits |
//! | `fe d` | the range tombstones and the sweep's cursor, as components |
//! | `fe n` | the alarms, as an `AlarmResponse` |
//! | `fe a` | whether authentication is on, as an `AuthState` |
//! | `fe u NAME`, `fe r NAME`, `fe t HASH` | a `User`, a `Role`, a `Token` |
//!
//! So a native client finds the values of etcd's clients under the same keys, and etcd's clients do not see the
//! internal keys under `fe`.

use bytes::{BufMut, Bytes, BytesMut};

/// Client keys that begin with this byte or a higher one are escaped.
const ESCAPE: u8 = 0xfd;
const INTERNAL: u8 = 0xfe;

/// The key of the compacted revision.
pub const COMPACTED: &[u8] = &[INTERNAL, b'c'];
/// The key of the authentication state.
pub const AUTH: &[u8] = &[INTERNAL, b'a'];
/// The key of the range tombstones.
pub const TOMBSTONES: &[u8] = &[INTERNAL, b'd'];
/// The key of the alarms.
pub const ALARMS: &[u8] = &[INTERNAL, b'n'];
/// The key of the lease clock.
pub const LEASE_CLOCK: &[u8] = &[INTERNAL, b'e'];
/// The key prefix of all leases.
const LEASES: &[u8] = &[INTERNAL, b'l'];
/// The first key after all leases.
const LEASES_END: &[u8] = &[INTERNAL, b'm'];

/// The keys that a request names: one, or a range.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Keys {
    One(Bytes),
    /// From the first key up to, but not including, the second.
    Range(Bytes, Bytes),
}

impl Keys {
    /// Interprets `key` and `range_end` as etcd's requests do. `key` must not be empty.
    pub fn new(key: &Bytes, range_end: &Bytes) -> Keys {
        match &range_end[..] {
            [] => Keys::One(to_shard_key(key)),
            [0] if key[..] == [0] => Keys::Range(Bytes::new(), Bytes::from_static(&[INTERNAL])),
            [0] => Keys::Range(to_shard_key(key), Bytes::from_static(&[INTERNAL])),
            _ => Keys::Range(to_shard_key(key), to_shard_key(range_end)),
        }
    }

    /// Returns the first key and the exclusive end.
    pub fn bounds(&self) -> (Bytes, Bytes) {
        match self {
            Keys::One(key) => (key.clone(), [&key[..], &[0]].concat().into()),
            Keys::Range(from, to) => (from.clone(), to.clone()),
        }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Keys::One(one) => one[..] == *key,
            Keys::Range(from, to) => from[..] <= *key && *key < to[..],
        }
    }
}

/// The kinds of internal objects that are stored by name.
#[derive(Clone, Copy, Debug)]
#[repr(u8)]
pub enum NamedKind {
    User = b'u',
    Role = b'r',
    Token = b't',
}

impl NamedKind {
    pub fn key(self, name: impl AsRef<[u8]>) -> Bytes {
        [&[INTERNAL, self as u8], name.as_ref()].concat().into()
    }

    /// Returns the key range of all objects of this kind.
    pub fn key_range(self) -> ([u8; 2], [u8; 2]) {
        ([INTERNAL, self as u8], [INTERNAL, self as u8 + 1])
    }
}

/// Returns the shard key that stores a client's key.
pub fn to_shard_key(key: &Bytes) -> Bytes {
    match key.first() {
        Some(first) if *first >= ESCAPE => [&[ESCAPE], &key[..]].concat().into(),
        _ => key.clone(),
    }
}

/// Returns the client's key for a shard key, or `None` for an internal key.
pub fn to_user_key(key: &Bytes) -> Option<Bytes> {
    match key.first() {
        Some(&ESCAPE) => Some(key.slice(1..)),
        Some(first) if *first > ESCAPE => None,
        _ => Some(key.clone()),
    }
}

/// Returns the key of a lease.
pub fn lease_key(id: i64) -> Bytes {
    with_id(LEASES, id, b"")
}

/// Returns the key range of all leases.
pub fn all_leases() -> Keys {
    Keys::Range(Bytes::from_static(LEASES), Bytes::from_static(LEASES_END))
}

/// Returns the lease id in a lease's key.
#[inline]
pub fn lease_of(key: &[u8]) -> Option<i64> {
    let id = key.strip_prefix(LEASES)?.try_into().ok()?;
    Some(i64::from_be_bytes(id))
}

/// Returns the key that records that a shard key is attached to a lease.
pub fn attached_key(lease: i64, key: &[u8]) -> Bytes {
    with_id(&[INTERNAL, b'k'], lease, key)
}

/// Returns the range of a lease's attachment keys, and the length of the prefix before each attached key.
pub fn attached_keys(lease: i64) -> (Bytes, Bytes, usize) {
    let from = attached_key(lease, b"");
    // No shard key of a client begins with these bytes, so this is above all of them.
    let to = attached_key(lease, &[0xff; 2]);
    let length = from.len();
    (from, to, length)
}

fn with_id(prefix: &[u8], id: i64, rest: &[u8]) -> Bytes {
    let mut key = BytesMut::with_capacity(prefix.len() + 8 + rest.len());
    key.put_slice(prefix);
    key.put_i64(id);
    key.put_slice(rest);
    key.freeze()
}
