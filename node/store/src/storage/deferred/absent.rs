//! Remembers object keys that RocksDB does not have. Some absent keys are read by every request, such as the settings
//! of an etcd namespace, and each read from RocksDB costs thousands of instructions.
//!
//! # Why an entry needs no invalidation
//!
//! An entry has the number of rotations at which both layers lacked the key, and was made because RocksDB lacked the
//! key after that. It counts only while that number is current, and only for a key that both layers lack.
//!
//! Until the next rotation, RocksDB receives only the changes of the old layer, which has none for the key. Any later
//! write of the key is in the young layer, which readers check first. A reader that was overtaken by a rotation makes
//! an entry that is already outdated.

use crate::storage::keys::Key;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

/// Each key has one slot, and replaces the key that is there. With this many, two frequent keys rarely share one.
const SLOTS: usize = 1_024;
/// Longer keys are not remembered, so that an entry needs no allocation.
const KEY_BYTES_MAX: usize = 48;

#[derive(Debug)]
pub(super) struct AbsentKeys(Vec<Slot>);

/// A number of rotations, and a key that was absent then.
type Slot = Mutex<Option<(u64, Key)>>;

impl AbsentKeys {
    pub fn new() -> AbsentKeys {
        AbsentKeys((0..SLOTS).map(|_| Slot::default()).collect())
    }

    /// Returns the result of `read`, unless the key is known to be absent. Both layers lacked the key at `rotations`.
    pub fn read_through<T, E>(
        &self,
        key: &[u8],
        rotations: u64,
        read: impl FnOnce() -> Result<Option<T>, E>,
    ) -> Result<Option<T>, E> {
        if key.len() > KEY_BYTES_MAX {
            return read();
        }
        let slot = &self.0[xxh3_64(key) as usize % SLOTS];
        if matches!(&*slot.lock(), Some((at, absent)) if *at == rotations && absent[..] == *key) {
            return Ok(None);
        }
        let value = read()?;
        if value.is_none() {
            *slot.lock() = Some((rotations, Key::from(key)));
        }
        Ok(value)
    }
}
