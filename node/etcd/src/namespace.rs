//! Under which keys of the shard what stands.
//!
//! | key | has |
//! |---|---|
//! | the client's key | its value. One that begins with `fd`, `fe` or `ff` gets an `fd` before it, which keeps the order |
//! | `fe l ID` | a lease: its time to live in seconds, as decimal digits |
//! | `fe k ID KEY` | nothing: the lease has this key |
//! | `fe c` | the compacted revision, as decimal digits |
//! | `fe n` | the alarms, as an `AlarmResponse` |
//! | `fe a` | whether callers have to be users, as an `AuthState` |
//! | `fe u NAME`, `fe r NAME`, `fe t HASH` | a `User`, a `Role`, a `Token` |
//!
//! So a native client finds what etcd's clients write under the same keys, and these do not see what stands below `fe`.

use bytes::{BufMut, Bytes, BytesMut};

/// Keys from this byte on are escaped.
const ESCAPE: u8 = 0xfd;
const OWN: u8 = 0xfe;

/// Where the compacted revision stands.
pub const COMPACTED: &[u8] = &[OWN, b'c'];
/// Where it stands whether callers have to be users.
pub const AUTH: &[u8] = &[OWN, b'a'];
/// Where the alarms stand.
pub const ALARMS: &[u8] = &[OWN, b'n'];
/// Before the ids of all leases.
const LEASES: &[u8] = &[OWN, b'l'];
/// After these.
const LEASES_END: &[u8] = &[OWN, b'm'];

/// The keys that a request names: one, or a range.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Keys {
    One(Bytes),
    /// From the first one on and before the second.
    Range(Bytes, Bytes),
}

impl Keys {
    /// As etcd's requests say it, with a key that is not empty.
    pub fn new(key: &Bytes, range_end: &Bytes) -> Keys {
        match &range_end[..] {
            [] => Keys::One(to_shard_key(key)),
            [0] if key[..] == [0] => Keys::Range(Bytes::new(), Bytes::from_static(&[OWN])),
            [0] => Keys::Range(to_shard_key(key), Bytes::from_static(&[OWN])),
            _ => Keys::Range(to_shard_key(key), to_shard_key(range_end)),
        }
    }

    /// The first key, and the one after the last.
    pub fn bounds(&self) -> (Bytes, Bytes) {
        match self {
            Keys::One(key) => (key.clone(), [&key[..], &[0]].concat().into()),
            Keys::Range(from, to) => (from.clone(), to.clone()),
        }
    }

    pub fn has(&self, key: &[u8]) -> bool {
        match self {
            Keys::One(one) => one[..] == *key,
            Keys::Range(from, to) => from[..] <= *key && *key < to[..],
        }
    }
}

/// What stands under a name.
#[derive(Clone, Copy, Debug)]
#[repr(u8)]
pub enum Named {
    User = b'u',
    Role = b'r',
    Token = b't',
}

impl Named {
    pub fn key(self, name: impl AsRef<[u8]>) -> Bytes {
        [&[OWN, self as u8], name.as_ref()].concat().into()
    }

    /// Before all of them, and after.
    pub fn all(self) -> ([u8; 2], [u8; 2]) {
        ([OWN, self as u8], [OWN, self as u8 + 1])
    }
}

/// The key under which the shard has a client's key.
pub fn to_shard_key(key: &Bytes) -> Bytes {
    match key.first() {
        Some(first) if *first >= ESCAPE => [&[ESCAPE], &key[..]].concat().into(),
        _ => key.clone(),
    }
}

/// The client's key that stands under one of the shard. `None`: no client has it.
pub fn to_user_key(key: &Bytes) -> Option<Bytes> {
    match key.first() {
        Some(&ESCAPE) => Some(key.slice(1..)),
        Some(first) if *first > ESCAPE => None,
        _ => Some(key.clone()),
    }
}

/// Where a lease stands.
pub fn lease_key(id: i64) -> Bytes {
    with_id(LEASES, id, b"")
}

/// Where all leases stand.
pub fn all_leases() -> Keys {
    Keys::Range(Bytes::from_static(LEASES), Bytes::from_static(LEASES_END))
}

/// The lease that stands there.
pub fn lease_of(key: &[u8]) -> Option<i64> {
    let id = key.strip_prefix(LEASES)?.try_into().ok()?;
    Some(i64::from_be_bytes(id))
}

/// Where it stands that a lease has a key of the shard.
pub fn attached_key(lease: i64, key: &[u8]) -> Bytes {
    with_id(&[OWN, b'k'], lease, key)
}

/// All of these of one lease, and the length of what stands before each key.
pub fn attached_keys(lease: i64) -> (Bytes, Bytes, usize) {
    let from = attached_key(lease, b"");
    // Keys are shorter than this, and none begins so.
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
