//! Expiry records, which remove dedup entries, and the state that remains of a client afterwards. A client's *floor* is
//! the sequence up to which its entries may be removed.
//!
//! The primary decides, and every replica removes exactly the entries that the record names, so all remove them at the
//! same version. The record contains the old entries, so that an undo can restore them. The remaining state is stored
//! as a dedup entry with sequence 0, which no request has. It is therefore included in snapshots, undone and checked
//! like any other entry.
//!
//! # Stored form
//!
//! An expiry record has no request id and changes no object. It removes no entry from after the oldest open cut
//! (unresolved failover) that the primary knows. If a failover orphans the record, it is undone and not resubmitted.
//!
//! | field | form |
//! |---|---|
//! | sessions | u64: the revision of the tables that determined which sessions have ended |
//! | before | optional bytes: the previous dedup entry with the shard's state |
//! | clients | list, at least one, sorted by id |
//!
//! Each client:
//!
//! | field | form |
//! |---|---|
//! | client, floor | a request id with the client's new floor as its sequence; 0 if the client's session ended |
//! | stays | flag; 0 if the session ended, and no state of the client remains |
//! | before | optional bytes: the previous dedup entry with the client's state |
//! | removed | list sorted by sequence, none above the floor: varint sequence, bytes (the dedup entry) |
//!
//! The remaining state is stored in dedup entries with sequence 0 and outcome 1 without results:
//!
//! | state | client id | position | fingerprint |
//! |---|---|---|---|
//! | of a client | the client's | the highest of its removed entries | its floor |
//! | of the shard | 0, which no client has | the highest of the removed entries of ended sessions | the highest revision of the tables at which a session was found to have ended |
//! | time mark, from feature level 11 on | byte 0xfd, 7 zero bytes, a version | (0, 0) | the shard's clock when that version was the last, in milliseconds |
//!
//! An idempotency key and a time mark are removed like a client whose session ended (`shard/primary/key_expiry.rs`).

use crate::codec::{Malformed, Put, Reader};
use crate::dedup::{DedupEntry, Fate};
use crate::outcome::Outcome;
use bytes::BufMut;
use understudy_proto::{ClientId, LogPosition, RequestId, Revision, Sequence, Version};

/// The state of a client some of whose dedup entries have expired.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ClientState {
    /// A request at or below this sequence that has no entry never runs, because it may have run and expired.
    pub floor: Sequence,
    /// The highest log position of an entry that was removed.
    pub removed: LogPosition,
}

/// The state of a shard in which a client's session has ended.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ShardState {
    /// A client without an entry may write only if it was checked against at least this revision of the Sessions table.
    pub sessions: Revision,
    /// The highest log position of a removed entry of an ended session.
    pub removed: LogPosition,
}

/// Returns the id of the dedup entry that holds a client's state.
pub fn client_state_id(client: ClientId) -> RequestId {
    RequestId {
        client,
        sequence: Sequence(0),
    }
}

/// Returns the id of the dedup entry that holds the shard's state. No client has this id, because it is not a UUIDv7.
pub fn shard_state_id() -> RequestId {
    client_state_id(ClientId(0))
}

/// The client id of a time mark, without its version. Read as a date, the id is later than that of any session, and the
/// ids of idempotency keys follow it.
const TIME_MARKS: u128 = 0xfd << 120;

/// The lowest client id that cannot belong to a session.
pub const SESSIONS_END: ClientId = ClientId(TIME_MARKS);

/// Returns the pseudo-client whose floor is the shard's clock at the time when `version` was the last of the log.
pub fn time_mark_client(version: Version) -> ClientId {
    ClientId(TIME_MARKS | u128::from(version.0))
}

/// The inverse of [`time_mark_client`]. Returns `None` for any other client.
pub fn time_mark_version(client: ClientId) -> Option<Version> {
    u64::try_from(client.0 ^ TIME_MARKS).ok().map(Version)
}

pub(crate) fn state_entry(position: LogPosition, number: u64) -> DedupEntry {
    DedupEntry {
        position,
        fingerprint: number,
        outcome: Outcome::Applied(Default::default()),
        conflicts: Vec::new(),
        fate: Fate::InEffect,
    }
}

impl ClientState {
    pub fn from_entry(entry: &DedupEntry) -> ClientState {
        ClientState {
            floor: Sequence(entry.fingerprint),
            removed: entry.position,
        }
    }

    pub fn entry(&self) -> DedupEntry {
        state_entry(self.removed, self.floor.0)
    }
}

impl ShardState {
    pub fn from_entry(entry: &DedupEntry) -> ShardState {
        ShardState {
            sessions: Revision(entry.fingerprint),
            removed: entry.position,
        }
    }

    pub fn entry(&self) -> DedupEntry {
        state_entry(self.removed, self.sessions.0)
    }
}

/// The body of an expiry record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExpiryBody {
    /// The revision of the Sessions table that determined which sessions have ended.
    pub sessions: Revision,
    /// The shard's previous state. It is read and changed only if a session ended.
    pub before: Option<DedupEntry>,
    /// Sorted by client id.
    pub clients: Vec<ClientExpiry>,
}

/// The expiry of one client's entries.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClientExpiry {
    pub client: ClientId,
    /// The new floor, or `None` if the session ended and no state of the client remains.
    pub floor: Option<Sequence>,
    /// The client's previous state.
    pub before: Option<DedupEntry>,
    /// The removed entries, sorted by sequence.
    pub removed: Vec<(Sequence, DedupEntry)>,
}

/// Dedup entries to write, or to remove if `None`.
pub type Entries = Vec<(RequestId, Option<DedupEntry>)>;

impl ClientExpiry {
    /// Returns the highest log position of the entries that are removed now or were removed earlier.
    fn highest(&self) -> LogPosition {
        let before = self.before.iter().map(|entry| entry.position);
        let removed = self.removed.iter().map(|(_, entry)| entry.position);
        before.chain(removed).max().unwrap_or_default()
    }

    pub fn ids(&self) -> impl Iterator<Item = RequestId> + '_ {
        self.removed.iter().map(|(sequence, _)| RequestId {
            client: self.client,
            sequence: *sequence,
        })
    }

    /// An idempotency key has no state, and deleting one anyway would double the store's tombstones.
    fn state_id(&self) -> Option<RequestId> {
        let has_none = self.client.is_keyed() && self.floor.is_none() && self.before.is_none();
        (!has_none).then(|| client_state_id(self.client))
    }

    fn new_state(&self) -> Option<DedupEntry> {
        let state = |floor| ClientState {
            floor,
            removed: self.highest(),
        };
        self.floor.map(|floor| state(floor).entry())
    }
}

impl ExpiryBody {
    fn ended_clients(&self) -> impl Iterator<Item = &ClientExpiry> {
        self.clients.iter().filter(|client| client.floor.is_none())
    }

    /// Returns the changes that applying the record makes to the dedup entries.
    pub fn apply_changes(&self) -> Entries {
        let mut entries = Entries::new();
        for client in &self.clients {
            entries.extend(client.ids().map(|id| (id, None)));
            entries.extend(client.state_id().map(|id| (id, client.new_state())));
        }
        if let Some(highest) = self.ended_clients().map(ClientExpiry::highest).max() {
            let before = self
                .before
                .as_ref()
                .map(ShardState::from_entry)
                .unwrap_or_default();
            let after = ShardState {
                sessions: before.sessions.max(self.sessions),
                removed: before.removed.max(highest),
            };
            entries.push((shard_state_id(), Some(after.entry())));
        }
        entries
    }

    /// Returns the changes that undoing the record makes to the dedup entries.
    pub fn undo_changes(&self) -> Entries {
        let mut entries = Entries::new();
        for client in &self.clients {
            let removed = client.removed.iter().map(|(_, entry)| Some(entry.clone()));
            entries.extend(client.ids().zip(removed));
            entries.extend(client.state_id().map(|id| (id, client.before.clone())));
        }
        if self.ended_clients().next().is_some() {
            entries.push((shard_state_id(), self.before.clone()));
        }
        entries
    }

    /// Returns the number of removed entries.
    pub fn removed_count(&self) -> usize {
        self.clients.iter().map(|client| client.removed.len()).sum()
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.sessions.0);
        put_entry(self.before.as_ref(), out);
        out.put_varint(self.clients.len() as u64);
        for client in &self.clients {
            out.put_request_id(RequestId {
                client: client.client,
                sequence: client.floor.unwrap_or(Sequence(0)),
            });
            out.put_u8(u8::from(client.floor.is_some()));
            put_entry(client.before.as_ref(), out);
            out.put_varint(client.removed.len() as u64);
            for (sequence, entry) in &client.removed {
                out.put_varint(sequence.0);
                out.put_bytes_field(&entry.encode());
            }
        }
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<ExpiryBody, Malformed> {
        let body = ExpiryBody {
            sessions: Revision(reader.u64()?),
            before: read_entry(reader)?,
            clients: reader.list(read_client)?,
        };
        if body.clients.is_empty() {
            return Err(Malformed("expiry record without clients"));
        }
        if !body.clients.is_sorted_by(|a, b| a.client < b.client) {
            return Err(Malformed("clients out of order"));
        }
        Ok(body)
    }
}

fn put_entry(entry: Option<&DedupEntry>, out: &mut Vec<u8>) {
    out.put_u8(u8::from(entry.is_some()));
    if let Some(entry) = entry {
        out.put_bytes_field(&entry.encode());
    }
}

fn read_entry(reader: &mut Reader) -> Result<Option<DedupEntry>, Malformed> {
    match reader.bool()? {
        true => Ok(Some(DedupEntry::decode(reader.bytes_field()?)?)),
        false => Ok(None),
    }
}

fn read_client(reader: &mut Reader) -> Result<ClientExpiry, Malformed> {
    let RequestId { client, sequence } = reader.request_id()?;
    let (stays, floor) = (reader.bool()?, sequence);
    let expiry = ClientExpiry {
        client,
        floor: stays.then_some(floor),
        before: read_entry(reader)?,
        removed: reader.list(|reader| {
            let sequence = Sequence(reader.varint()?);
            Ok((sequence, DedupEntry::decode(reader.bytes_field()?)?))
        })?,
    };
    if !stays && floor != Sequence(0) {
        return Err(Malformed("floor for a client whose session ended"));
    }
    let is_sorted = expiry.removed.is_sorted_by(|a, b| a.0 < b.0);
    let above_floor = expiry
        .removed
        .last()
        .is_some_and(|(last, _)| stays && *last > floor);
    let has_zero = expiry
        .removed
        .first()
        .is_some_and(|(first, _)| *first == Sequence(0));
    if !is_sorted || above_floor || has_zero {
        return Err(Malformed("removed entries out of order"));
    }
    Ok(expiry)
}
