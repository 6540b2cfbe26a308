//! The view of a shard while a command runs: the stored objects, overlaid with the command's own writes.
//!
//! The two are kept apart, because an etcd transaction reads its own writes, but its comparisons see the state at its
//! start. *Internal* objects are this package's own: leases, users and so on.

use crate::entry::{Entry, decode_message, parse_number};
use crate::namespace::{Keys, lease_key};
use crate::refusal::Abort;
use bytes::Bytes;
use prost::Message;
use std::collections::BTreeMap;
use understudy_protocol::computed::State;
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
}

impl<'a> Overlay<'a> {
    pub fn new(base: &'a mut dyn State) -> Overlay<'a> {
        Overlay {
            base,
            written: BTreeMap::new(),
            order: Vec::new(),
            internal_ops: Vec::new(),
        }
    }

    /// Returns the revision before the command.
    pub fn revision(&self) -> i64 {
        self.base.next().version.0 as i64 - 1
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
        !self.written.is_empty() || !self.internal_ops.is_empty()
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
    /// client has written or deleted the key since, which detaches it.
    pub fn entry_of_lease(
        &mut self,
        key: &Bytes,
        lease: i64,
    ) -> Result<(Option<Entry>, usize), Abort> {
        let Some(object) = self.base.get(key)? else {
            return Ok((None, 0));
        };
        let entry = Entry::from_object(key, &object).ok();
        Ok((entry.filter(|entry| entry.lease == lease), object.size()))
    }

    pub fn write_internal(&mut self, op: Op) {
        self.internal_ops.push(op);
    }

    /// Reads a client's key, including the command's own writes.
    pub fn entry(&mut self, key: &Bytes) -> Result<Option<Entry>, Abort> {
        if let Some(written) = self.written.get(key) {
            return Ok(written.clone());
        }
        self.entry_before(key)
    }

    /// Reads a client's key as it was before the command.
    pub fn entry_before(&mut self, key: &Bytes) -> Result<Option<Entry>, Abort> {
        let found = self.base.get(key)?;
        let entry = found.map(|object| Entry::from_object(key, &object));
        Ok(entry.transpose()?)
    }

    /// Reads a range in key order, including the command's own writes.
    pub fn entries(&mut self, keys: &Keys) -> Result<Vec<(Bytes, Entry)>, Abort> {
        let before = self.entries_before(keys)?;
        if self.written.is_empty() {
            return Ok(before);
        }
        let mut entries: BTreeMap<Bytes, Entry> = before.into_iter().collect();
        for (key, written) in self.written.iter().filter(|(key, _)| keys.contains(key)) {
            match written {
                Some(entry) => entries.insert(key.clone(), entry.clone()),
                None => entries.remove(key),
            };
        }
        Ok(entries.into_iter().collect())
    }

    pub fn entries_before(&mut self, keys: &Keys) -> Result<Vec<(Bytes, Entry)>, Abort> {
        let found = match keys {
            Keys::One(key) => {
                let entry = self.entry_before(key)?;
                return Ok(entry
                    .map(|entry| (key.clone(), entry))
                    .into_iter()
                    .collect());
            }
            Keys::Range(from, to) if from >= to => Vec::new(),
            Keys::Range(from, to) => self.base.range(from, Some(to))?,
        };
        let entries = found.into_iter().map(|(key, object)| {
            let entry = Entry::from_object(&key, &object)?;
            Ok((key, entry))
        });
        entries.collect()
    }

    pub fn write(&mut self, key: Bytes, entry: Option<Entry>) {
        if self.written.insert(key.clone(), entry).is_none() {
            self.order.push(key);
        }
    }

    /// Returns the operations for the command's record.
    pub fn into_ops(self) -> Vec<Op> {
        let mut ops = Vec::with_capacity(self.written.len() + self.internal_ops.len());
        for key in &self.order {
            match &self.written[key] {
                Some(entry) => entry.write(key, &mut ops),
                None => ops.push(Op::Delete { key: key.clone() }),
            }
        }
        ops.extend(self.internal_ops);
        ops
    }
}
