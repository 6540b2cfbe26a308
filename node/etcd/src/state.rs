//! The shard's objects while a command runs: as they were found, under what it wrote itself.
//!
//! etcd lets a transaction read what it wrote before, and compares with what was there at the beginning: so both are kept apart.

use crate::entry::{Entry, message, number};
use crate::namespace::{Keys, lease_key};
use crate::refusal::Stop;
use bytes::Bytes;
use prost::Message;
use std::collections::BTreeMap;
use understudy_protocol::computed::State;
use understudy_protocol::object::Object;
use understudy_protocol::request::Op;

pub struct Working<'a> {
    found: &'a mut dyn State,
    /// Keys of clients that the command wrote; `None`: deleted.
    written: BTreeMap<Bytes, Option<Entry>>,
    /// The same keys in the order in which they were written first: watchers are told of them in that order.
    order: Vec<Bytes>,
    /// Operations on what is this package's own.
    own: Vec<Op>,
}

impl<'a> Working<'a> {
    pub fn new(found: &'a mut dyn State) -> Working<'a> {
        Working {
            found,
            written: BTreeMap::new(),
            order: Vec::new(),
            own: Vec::new(),
        }
    }

    /// The revision that the command finds.
    pub fn revision(&self) -> i64 {
        self.found.next().version.0 as i64 - 1
    }

    /// The one that its writes have.
    pub fn next_revision(&self) -> i64 {
        self.revision() + 1
    }

    /// The one of the state that the next step sees.
    pub fn seen_revision(&self) -> i64 {
        match self.has_written() {
            true => self.next_revision(),
            false => self.revision(),
        }
    }

    pub fn epoch(&self) -> u64 {
        self.found.next().epoch.0
    }

    pub fn has_written(&self) -> bool {
        !self.written.is_empty() || !self.own.is_empty()
    }

    /// Of this package's own.
    pub fn own(&mut self, key: &Bytes) -> Result<Option<Object>, Stop> {
        Ok(self.found.get(key)?)
    }

    /// The same where it holds a message.
    pub fn own_message<M: Message + Default>(&mut self, key: &Bytes) -> Result<Option<M>, Stop> {
        let found = self.own(key)?;
        Ok(found.map(|object| message(key, &object)).transpose()?)
    }

    pub fn write_message(&mut self, key: Bytes, message: &impl Message) {
        let value = message.encode_to_vec().into();
        self.write_own(Op::Put { key, value });
    }

    pub fn own_range(&mut self, from: &[u8], to: &[u8]) -> Result<Vec<(Bytes, Object)>, Stop> {
        Ok(self.found.range(from, Some(to))?)
    }

    /// The first ones of a range of them, and whether these are all.
    pub fn own_first(
        &mut self,
        from: &[u8],
        to: &[u8],
        keys: usize,
        bytes: usize,
    ) -> Result<(Vec<Bytes>, bool), Stop> {
        let (found, are_all) = self.found.first(from, Some(to), keys, bytes)?;
        Ok((found.into_iter().map(|(key, _)| key).collect(), are_all))
    }

    /// A lease's time to live. `None`: there is no such lease, or it is ending.
    pub fn ttl(&mut self, lease: i64) -> Result<Option<i64>, Stop> {
        let found = self.own(&lease_key(lease))?;
        Ok(found.as_ref().and_then(number).filter(|ttl| *ttl > 0))
    }

    /// A key that a lease has, and how large its object is. `None`: a native client wrote or deleted it since, so no lease has it.
    pub fn entry_of_lease(
        &mut self,
        key: &Bytes,
        lease: i64,
    ) -> Result<(Option<Entry>, usize), Stop> {
        let Some(object) = self.found.get(key)? else {
            return Ok((None, 0));
        };
        let entry = Entry::of(key, &object).ok();
        Ok((entry.filter(|entry| entry.lease == lease), object.size()))
    }

    pub fn write_own(&mut self, op: Op) {
        self.own.push(op);
    }

    /// A client's key, as it is by now.
    pub fn entry(&mut self, key: &Bytes) -> Result<Option<Entry>, Stop> {
        if let Some(written) = self.written.get(key) {
            return Ok(written.clone());
        }
        self.entry_before(key)
    }

    /// As it was at the beginning.
    pub fn entry_before(&mut self, key: &Bytes) -> Result<Option<Entry>, Stop> {
        let found = self.found.get(key)?;
        let entry = found.map(|object| Entry::of(key, &object));
        Ok(entry.transpose()?)
    }

    /// In the order of the keys.
    pub fn entries(&mut self, keys: &Keys) -> Result<Vec<(Bytes, Entry)>, Stop> {
        let before = self.entries_before(keys)?;
        if self.written.is_empty() {
            return Ok(before);
        }
        let mut entries: BTreeMap<Bytes, Entry> = before.into_iter().collect();
        for (key, written) in self.written.iter().filter(|(key, _)| keys.has(key)) {
            match written {
                Some(entry) => entries.insert(key.clone(), entry.clone()),
                None => entries.remove(key),
            };
        }
        Ok(entries.into_iter().collect())
    }

    pub fn entries_before(&mut self, keys: &Keys) -> Result<Vec<(Bytes, Entry)>, Stop> {
        let found = match keys {
            Keys::One(key) => {
                let entry = self.entry_before(key)?;
                return Ok(entry
                    .map(|entry| (key.clone(), entry))
                    .into_iter()
                    .collect());
            }
            Keys::Range(from, to) if from >= to => Vec::new(),
            Keys::Range(from, to) => self.found.range(from, Some(to))?,
        };
        let entries = found.into_iter().map(|(key, object)| {
            let entry = Entry::of(&key, &object)?;
            Ok((key, entry))
        });
        entries.collect()
    }

    pub fn write(&mut self, key: Bytes, entry: Option<Entry>) {
        if self.written.insert(key.clone(), entry).is_none() {
            self.order.push(key);
        }
    }

    /// What the record will have.
    pub fn into_ops(self) -> Vec<Op> {
        let mut ops = Vec::with_capacity(self.written.len() + self.own.len());
        for key in &self.order {
            match &self.written[key] {
                Some(entry) => entry.write(key, &mut ops),
                None => ops.push(Op::Delete { key: key.clone() }),
            }
        }
        ops.extend(self.own);
        ops
    }
}
