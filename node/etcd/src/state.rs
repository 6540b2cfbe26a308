//! The view of a shard while a command runs: the stored objects, overlaid with the command's own writes.
//!
//! The two are kept apart, because an etcd transaction reads its own writes, but its comparisons see the state at its
//! start. *Internal* objects are this package's own: leases, users and so on.

mod ranges;

pub use ranges::{SMALL_BYTES, SMALL_KEYS};

use crate::entry::{Entry, decode_message, parse_number};
use crate::messages::Reads;
use crate::namespace::{Keys, TOMBSTONES, lease_key};
use crate::refusal::Abort;
use crate::revision;
use crate::tombstone::{self, Tombstone};
use bytes::Bytes;
use prost::Message;
use std::collections::BTreeMap;
use understudy_protocol::computed::{Computed, State};
use understudy_protocol::object::Object;
use understudy_protocol::request::Op;

pub struct Overlay<'a> {
    base: &'a mut dyn State,
    /// The client keys that the command wrote. `None`: deleted.
    written: BTreeMap<Bytes, Option<Entry>>,
    /// The same keys in the order of their first write, which is the order of their watch events.
    order: Vec<Bytes>,
    /// The operations on internal objects.
    internal_ops: Vec<Op>,
    reads: Reads,
    /// The number and size of the objects that small reads may still take.
    small_budget: (usize, usize),
    /// Read when the command first finds a client's key.
    tombstones: Option<Vec<Tombstone>>,
    /// The hidden keys that the command has read, with their leases.
    hidden: BTreeMap<Bytes, i64>,
    /// The ranges of the command's own tombstone.
    new_tombstone: Vec<Keys>,
    /// The value for [`Computed::deleted_prefix`].
    deleted_prefix: Option<Bytes>,
}

impl<'a> Overlay<'a> {
    pub fn new(base: &'a mut dyn State, reads: Reads) -> Overlay<'a> {
        Overlay {
            base,
            written: BTreeMap::new(),
            order: Vec::new(),
            internal_ops: Vec::new(),
            reads,
            small_budget: (SMALL_KEYS, SMALL_BYTES),
            tombstones: None,
            hidden: BTreeMap::new(),
            new_tombstone: Vec::new(),
            deleted_prefix: None,
        }
    }

    /// Whether the calling node reads the keys and values of the response.
    pub fn is_deferred(&self) -> bool {
        self.reads == Reads::Deferred
    }

    pub fn has_new_tombstone(&self) -> bool {
        !self.new_tombstone.is_empty()
    }

    /// Returns the revision before the command.
    pub fn revision(&self) -> i64 {
        revision::of(self.base.next()) - 1
    }

    /// Returns the revision of the command's writes.
    pub fn next_revision(&self) -> i64 {
        self.revision() + 1
    }

    /// Returns the revision of the state that the command's next step sees.
    pub fn visible_revision(&self) -> i64 {
        match self.has_written() {
            true => self.next_revision(),
            false => self.revision(),
        }
    }

    pub fn epoch(&self) -> u64 {
        self.base.next().epoch.0
    }

    pub fn has_written(&self) -> bool {
        !self.written.is_empty() || !self.internal_ops.is_empty() || self.has_new_tombstone()
    }

    /// Reads an internal object.
    pub fn read_internal(&mut self, key: &Bytes) -> Result<Option<Object>, Abort> {
        Ok(self.base.get(key)?)
    }

    /// Reads an internal object that holds a message.
    pub fn read_message<M: Message + Default>(&mut self, key: &Bytes) -> Result<Option<M>, Abort> {
        let found = self.read_internal(key)?;
        Ok(found
            .map(|object| decode_message(key, &object))
            .transpose()?)
    }

    pub fn write_message(&mut self, key: Bytes, message: &impl Message) {
        let value = message.encode_to_vec().into();
        self.write_internal(Op::Put { key, value });
    }

    pub fn internal_range(
        &mut self,
        from: &[u8],
        to: &[u8],
    ) -> Result<Vec<(Bytes, Object)>, Abort> {
        Ok(self.base.range(from, Some(to))?)
    }

    /// Returns the first objects of a range, hidden ones included, and whether these are all.
    pub fn first_objects(
        &mut self,
        from: &[u8],
        to: &[u8],
        keys: usize,
        bytes: usize,
    ) -> Result<(Vec<(Bytes, Object)>, bool), Abort> {
        Ok(self.base.first(from, Some(to), keys, bytes)?)
    }

    /// Returns the first keys of a range of internal objects, and whether these are all.
    pub fn first_keys(
        &mut self,
        from: &[u8],
        to: &[u8],
        keys: usize,
        bytes: usize,
    ) -> Result<(Vec<Bytes>, bool), Abort> {
        let (found, is_complete) = self.base.first(from, Some(to), keys, bytes)?;
        Ok((found.into_iter().map(|(key, _)| key).collect(), is_complete))
    }

    /// Returns a lease's time to live. `None` if the lease does not exist, or is being revoked.
    pub fn ttl(&mut self, lease: i64) -> Result<Option<i64>, Abort> {
        let found = self.read_internal(&lease_key(lease))?;
        Ok(found.as_ref().and_then(parse_number).filter(|ttl| *ttl > 0))
    }

    /// Returns the entry of a key that is attached to the lease, and its object's size. The entry is `None` if a native
    /// client has written or deleted the key since, which detaches it, or if a tombstone hides the key.
    pub fn entry_of_lease(
        &mut self,
        key: &Bytes,
        lease: i64,
    ) -> Result<(Option<Entry>, usize), Abort> {
        let Some(object) = self.base.get(key)? else {
            return Ok((None, 0));
        };
        let entry = match Entry::from_object(key, &object) {
            Ok(entry) if entry.lease == lease => self.unless_hidden(key, entry)?,
            _ => None,
        };
        Ok((entry, object.size()))
    }

    pub fn write_internal(&mut self, op: Op) {
        self.internal_ops.push(op);
    }

    /// Reads a client's key, including the command's own writes.
    pub fn entry(&mut self, key: &Bytes) -> Result<Option<Entry>, Abort> {
        if let Some(written) = self.written.get(key) {
            return Ok(written.clone());
        }
        let mut entry = self.entry_before(key)?;
        let is_deleted = self.new_tombstone.iter().any(|keys| keys.contains(key));
        if let Some(entry) = entry.take_if(|_| is_deleted) {
            self.hidden.insert(key.clone(), entry.lease);
        }
        Ok(entry)
    }

    /// Reads a client's key as it was before the command.
    pub fn entry_before(&mut self, key: &Bytes) -> Result<Option<Entry>, Abort> {
        match self.base.get(key)? {
            Some(object) => self.unless_hidden(key, Entry::from_object(key, &object)?),
            None => Ok(None),
        }
    }

    /// Returns the lease of a hidden key that the command has read, or 0.
    pub fn lease_of_hidden(&self, key: &Bytes) -> i64 {
        self.hidden.get(key).copied().unwrap_or(0)
    }

    /// Returns the tombstones before the command, oldest first.
    pub fn tombstones(&mut self) -> Result<&[Tombstone], Abort> {
        if self.tombstones.is_none() {
            let object = self.base.get(&Bytes::from_static(TOMBSTONES))?;
            self.tombstones = Some(object.as_ref().map(Tombstone::all_in).unwrap_or_default());
        }
        Ok(self.tombstones.as_deref().unwrap_or_default())
    }

    fn unless_hidden(&mut self, key: &Bytes, entry: Entry) -> Result<Option<Entry>, Abort> {
        if self
            .tombstones()?
            .iter()
            .any(|it| it.hides(key, entry.modified))
        {
            self.hidden.insert(key.clone(), entry.lease);
            return Ok(None);
        }
        Ok(Some(entry))
    }

    pub fn write(&mut self, key: Bytes, entry: Option<Entry>) {
        if self.written.insert(key.clone(), entry).is_none() {
            self.order.push(key);
        }
    }

    /// Returns the content of the command's record, without a response.
    pub fn into_computed(self) -> Computed {
        let mut ops = Vec::with_capacity(self.written.len() + self.internal_ops.len());
        for key in &self.order {
            match &self.written[key] {
                Some(entry) => entry.write(key, self.hidden.contains_key(key), &mut ops),
                None => ops.push(Op::Delete { key: key.clone() }),
            }
        }
        if self.has_new_tombstone() {
            ops.push(tombstone::store(&self.new_tombstone, self.next_revision()));
        }
        ops.extend(self.internal_ops);
        Computed {
            ops,
            deleted_prefix: self.deleted_prefix,
            ..Computed::default()
        }
    }
}
