//! Caches two sequence numbers per client: its *floor*, at or below which no request may run any more, and its *newest*
//! number, above which no dedup entry exists.
//!
//! Both are read from the store once per client. A new request, with a number above the newest, then needs no store
//! lookup for its dedup entry.

use crate::record::expiry::{ClientState, client_state_id};
use crate::shard::step::Step;
use crate::store::StoreError;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use understudy_proto::{ClientId, RequestId, Sequence};

/// The maximum number of cached clients. The cache is cleared when it overflows.
const CLIENTS_MAX: usize = 65_536;

#[derive(Debug, Default)]
pub struct ClientSequences {
    clients: BTreeMap<ClientId, SequenceRange>,
}

#[derive(Debug)]
struct SequenceRange {
    floor: Sequence,
    /// An upper bound on the sequence numbers of the client's dedup entries.
    newest: Sequence,
}

impl ClientSequences {
    /// Returns whether the request may already have a dedup entry, and assumes from now on that it has one.
    pub fn observe(&mut self, step: &Step<'_>, id: RequestId) -> Result<bool, StoreError> {
        let range = self.load(step, id.client)?;
        let may_have = id.sequence <= range.newest;
        range.newest = range.newest.max(id.sequence);
        Ok(may_have)
    }

    pub fn may_have_entry(&mut self, step: &Step<'_>, id: RequestId) -> Result<bool, StoreError> {
        Ok(id.sequence <= self.load(step, id.client)?.newest)
    }

    pub fn floor(&mut self, step: &Step<'_>, client: ClientId) -> Result<Sequence, StoreError> {
        Ok(self.load(step, client)?.floor)
    }

    /// Raises a client's floor, for an expiry record that is about to be logged.
    pub fn raise_floor(&mut self, client: ClientId, floor: Sequence) {
        if let Some(range) = self.clients.get_mut(&client) {
            range.floor = floor;
        }
    }

    /// Removes a client whose dedup state has expired completely.
    pub fn forget(&mut self, client: ClientId) {
        self.clients.remove(&client);
    }

    /// Records that the request is getting a dedup entry, possibly without having passed through `observe`.
    pub fn on_entry(&mut self, id: RequestId) {
        if let Some(range) = self.clients.get_mut(&id.client) {
            range.newest = range.newest.max(id.sequence);
        }
    }

    /// Clears the cache, because requests of any clients got dedup entries without passing through `observe`.
    pub fn clear(&mut self) {
        self.clients.clear();
    }

    fn load(
        &mut self,
        step: &Step<'_>,
        client: ClientId,
    ) -> Result<&mut SequenceRange, StoreError> {
        if self.clients.len() >= CLIENTS_MAX && !self.clients.contains_key(&client) {
            self.clients.clear();
        }
        match self.clients.entry(client) {
            Entry::Occupied(range) => Ok(range.into_mut()),
            Entry::Vacant(slot) => {
                let state = step.dedup(client_state_id(client))?;
                let floor = state.map_or(Sequence(0), |(_, entry)| {
                    ClientState::from_entry(&entry).floor
                });
                let newest = step.local.newest_sequence(step.context, client)?;
                Ok(slot.insert(SequenceRange { floor, newest }))
            }
        }
    }
}
