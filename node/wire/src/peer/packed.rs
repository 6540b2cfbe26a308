//! The packed form of the frequent messages between replicas: records, acknowledgements, replication heartbeats (pulses)
//! and the messages of transactions across shards. It is sent from feature level 13 on.
//!
//! A *run* is the messages of one batch, of all shards, one after the other in the order of sending. The receiver
//! slices the records out of the run without copying them. Invalid bytes produce a [`Malformed`] error, never a panic.
//!
//! # Format
//!
//! The types are those of [`understudy_protocol::codec`]. Each message begins with its kind, a u8. Kind 0 is followed by
//! a `PeerMessage` as bytes, so every message can be part of a run. Kind 4, from feature level 16 on, is followed by the
//! shard (varint) and a [`TransactionMessage`] as bytes. The other kinds continue with flags (u8), shard
//! (varint), epoch (varint) and stream (u64). Times and durations are varints of microseconds.
//!
//! | kind | flags | further fields |
//! |---|---|---|
//! | 1 records | 1: may wait | commit point, count (varint), the records as they are logged. Each begins with its length |
//! | 2 ack | 1: has a beacon, 2: low space | position, send time, revision (varint, 0 for none); the beacon's send time and lease |
//! | 3 pulse | 1: has a beacon, 2: leased, 4: has an echo, 8: held back | position, base, commit point; the beacon's send time and lease; the echo's stream (u64) and send time; the last position sent |
//!
//! A reader rejects unknown kinds and flags.

use super::decode_lease;
use bytes::{BufMut, Bytes};
use understudy_proto::{Epoch, LogPosition, ReplicaId, Revision, ShardId};
use understudy_protocol::codec::{Malformed, SliceReader};
use understudy_protocol::record::EncodedRecord;
use understudy_protocol::record::replication_format::SentRecord;
use understudy_protocol::shard::message::{
    Ack, Beacon, BeaconResponse, Echo, Message, Pulse, Records,
};
use understudy_protocol::time::Instant;
use understudy_protocol::transaction::TransactionMessage;

/// The kind of a message that is a length-delimited `PeerMessage`.
pub const KIND_PROTOBUF: u8 = 0;
const KIND_RECORDS: u8 = 1;
const KIND_ACK: u8 = 2;
const KIND_PULSE: u8 = 3;
const KIND_TRANSACTION: u8 = 4;

const MAY_WAIT: u8 = 1;
const HAS_BEACON: u8 = 1;
const LOW_SPACE: u8 = 2;
const LEASED: u8 = 2;
const HAS_ECHO: u8 = 4;
const HELD_BACK: u8 = 8;

/// The maximum size of a message without its records. It keeps a queued message small. Only a message with unusually
/// large numbers exceeds it, and is then sent as protobuf.
const HEAD_BYTES_MAX: usize = 63;
/// The maximum number of records to allocate before they are read.
const RECORDS_PREALLOC_MAX: usize = 256;

const INVALID: Malformed = Malformed("a truncated or invalid packed message");

/// A message that is ready to be written to a run. Its records are not copied until then.
#[derive(Debug)]
pub struct PackedMessage {
    head: Head,
    payload: Payload,
}

#[derive(Debug)]
enum Payload {
    /// Only records in the form in which they are logged.
    Records(Vec<SentRecord>),
    Transaction(Vec<u8>),
}

/// The encoded fields that precede the payload.
#[derive(Debug)]
struct Head {
    bytes: [u8; HEAD_BYTES_MAX],
    /// Exceeds `HEAD_BYTES_MAX` if the fields do not fit. The largest message has 148 bytes.
    length: u8,
}

impl PackedMessage {
    /// Packs a message, and takes its records. Returns `None`, and leaves the message unchanged, if it has no packed
    /// form.
    #[inline]
    pub fn take(shard: ShardId, message: &mut Message) -> Option<PackedMessage> {
        let is_as_logged = |record: &SentRecord| matches!(record, SentRecord::Record(_));
        let mut head = Head {
            bytes: [0; HEAD_BYTES_MAX],
            length: 0,
        };
        match &*message {
            Message::Records(sent) if sent.records.iter().all(is_as_logged) => {
                head.put_records(shard, sent)
            }
            Message::Ack(ack) => head.put_ack(shard, ack),
            Message::Pulse(pulse) => head.put_pulse(shard, pulse),
            Message::Transaction(message) => {
                let mut encoded = Vec::with_capacity(message.size());
                message.encode_to(&mut encoded);
                head.put_array([KIND_TRANSACTION]);
                head.put_varint(shard.0);
                head.put_varint(encoded.len() as u64);
                let payload = Payload::Transaction(encoded);
                return Some(PackedMessage { head, payload });
            }
            _ => return None,
        }
        if usize::from(head.length) > HEAD_BYTES_MAX {
            return None;
        }
        let records = match message {
            Message::Records(sent) => std::mem::take(&mut sent.records),
            _ => Vec::new(),
        };
        let payload = Payload::Records(records);
        Some(PackedMessage { head, payload })
    }

    pub fn is_records(&self) -> bool {
        self.head.bytes[0] == KIND_RECORDS
    }

    #[inline]
    pub fn encoded_len(&self) -> usize {
        let payload = match &self.payload {
            Payload::Records(records) => logged(records).map(Bytes::len).sum(),
            Payload::Transaction(encoded) => encoded.len(),
        };
        usize::from(self.head.length) + payload
    }

    pub fn encode(&self, out: &mut impl BufMut) {
        out.put_slice(&self.head.bytes[..usize::from(self.head.length)]);
        match &self.payload {
            Payload::Records(records) => logged(records).for_each(|record| out.put_slice(record)),
            Payload::Transaction(encoded) => out.put_slice(encoded),
        }
    }
}

#[inline]
fn logged(records: &[SentRecord]) -> impl Iterator<Item = &Bytes> {
    records.iter().filter_map(|record| match record {
        SentRecord::Record(record) => Some(&record.bytes),
        _ => None,
    })
}

fn flag(flag: u8, is_set: bool) -> u8 {
    if is_set { flag } else { 0 }
}

impl Head {
    fn put_records(&mut self, shard: ShardId, sent: &Records) {
        let flags = flag(MAY_WAIT, sent.may_wait);
        self.begin([KIND_RECORDS, flags], shard, sent.epoch, sent.stream);
        self.put_position(sent.commit);
        self.put_varint(sent.records.len() as u64);
    }

    fn put_ack(&mut self, shard: ShardId, ack: &Ack) {
        let flags = flag(HAS_BEACON, ack.beacon.is_some()) | flag(LOW_SPACE, ack.low_space);
        self.begin([KIND_ACK, flags], shard, ack.epoch, ack.stream);
        self.put_position(ack.position);
        self.put_varint(ack.sent.0);
        self.put_varint(ack.revision.map_or(0, |revision| revision.0));
        if let Some(beacon) = ack.beacon {
            self.put_varint(beacon.sent.0);
            self.put_varint(beacon.lease.0);
        }
    }

    fn put_pulse(&mut self, shard: ShardId, pulse: &Pulse) {
        let flags = flag(HAS_BEACON, pulse.beacon.is_some())
            | flag(LEASED, pulse.beacon.is_some_and(|beacon| beacon.leased))
            | flag(HAS_ECHO, pulse.echo.is_some())
            | flag(HELD_BACK, pulse.held_back_after.is_some());
        self.begin([KIND_PULSE, flags], shard, pulse.epoch, pulse.stream);
        self.put_position(pulse.position);
        self.put_position(pulse.base);
        self.put_position(pulse.commit);
        if let Some(beacon) = pulse.beacon {
            self.put_varint(beacon.sent.0);
            self.put_varint(beacon.lease.0);
        }
        if let Some(echo) = pulse.echo {
            self.put_array(echo.stream.to_be_bytes());
            self.put_varint(echo.sent.0);
        }
        if let Some(position) = pulse.held_back_after {
            self.put_position(position);
        }
    }

    #[inline]
    fn begin(&mut self, kind_and_flags: [u8; 2], shard: ShardId, epoch: Epoch, stream: u64) {
        self.put_array(kind_and_flags);
        self.put_varint(shard.0);
        self.put_varint(epoch.0);
        self.put_array(stream.to_be_bytes());
    }

    #[inline]
    fn put_array<const N: usize>(&mut self, array: [u8; N]) {
        let at = usize::from(self.length);
        if let Some(space) = self.bytes.get_mut(at..at + N) {
            space.copy_from_slice(&array);
        }
        self.length += N as u8;
    }

    #[inline]
    fn put_varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.put_array([value as u8 | 0x80]);
            value >>= 7;
        }
        self.put_array([value as u8]);
    }

    #[inline]
    fn put_position(&mut self, position: LogPosition) {
        self.put_varint(position.epoch.0);
        self.put_varint(position.version.0);
    }
}

/// One message of a run.
#[derive(PartialEq, Eq, Debug)]
pub enum Unpacked {
    Message(ShardId, Message),
    /// An encoded `PeerMessage`.
    Protobuf(Bytes),
}

/// Reads the messages of a run.
#[derive(Debug)]
pub struct RunReader<'a> {
    from: ReplicaId,
    run: &'a Bytes,
    unread: SliceReader<'a>,
}

/// The fields that records, acknowledgements and pulses have.
#[derive(Clone, Copy)]
struct Common {
    flags: u8,
    shard: ShardId,
    epoch: Epoch,
    stream: u64,
}

impl Common {
    fn has(self, flag: u8) -> bool {
        self.flags & flag != 0
    }
}

impl<'a> RunReader<'a> {
    /// `from` is the replica that sent the run.
    #[inline]
    pub fn new(from: ReplicaId, run: &'a Bytes) -> RunReader<'a> {
        let unread = SliceReader::new(run);
        RunReader { from, run, unread }
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.unread.is_empty()
    }

    /// Reads the next message, and verifies the CRCs of its records. After an error, the rest of the run is unreadable.
    #[inline]
    pub fn read(&mut self) -> Result<Unpacked, Malformed> {
        let [kind] = self.unread.array().ok_or(INVALID)?;
        let known_flags = match kind {
            KIND_PROTOBUF => {
                let encoded = self.unread.bytes_field().ok_or(INVALID)?;
                return Ok(Unpacked::Protobuf(self.run.slice_ref(encoded)));
            }
            KIND_TRANSACTION => return self.transaction(),
            KIND_RECORDS => MAY_WAIT,
            KIND_ACK => HAS_BEACON | LOW_SPACE,
            KIND_PULSE => HAS_BEACON | LEASED | HAS_ECHO | HELD_BACK,
            _ => return Err(Malformed("a packed message of an unknown kind")),
        };
        let common = self.common().ok_or(INVALID)?;
        if common.flags & !known_flags != 0 {
            return Err(Malformed("a packed message with an unknown flag"));
        }
        let message = match kind {
            KIND_RECORDS => Message::Records(self.records(common)?),
            KIND_ACK => Message::Ack(self.ack(common).ok_or(INVALID)?),
            _ => Message::Pulse(self.pulse(common).ok_or(INVALID)?),
        };
        Ok(Unpacked::Message(common.shard, message))
    }

    fn transaction(&mut self) -> Result<Unpacked, Malformed> {
        let shard = ShardId(self.unread.varint().ok_or(INVALID)?);
        let encoded = self.unread.bytes_field().ok_or(INVALID)?;
        let message = Box::new(TransactionMessage::decode(self.run.slice_ref(encoded))?);
        Ok(Unpacked::Message(shard, Message::Transaction(message)))
    }

    #[inline]
    fn common(&mut self) -> Option<Common> {
        let [flags] = self.unread.array()?;
        Some(Common {
            flags,
            shard: ShardId(self.unread.varint()?),
            epoch: Epoch(self.unread.varint()?),
            stream: self.unread.u64()?,
        })
    }

    #[inline]
    fn records(&mut self, common: Common) -> Result<Records, Malformed> {
        let commit = self.unread.log_position().ok_or(INVALID)?;
        let count = self.unread.varint().ok_or(INVALID)?;
        let mut records = Vec::with_capacity(count.min(RECORDS_PREALLOC_MAX as u64) as usize);
        for _ in 0..count {
            let bytes = self.record().ok_or(INVALID)?;
            let record = EncodedRecord::check(common.shard, bytes)?;
            records.push(SentRecord::Record(record));
        }
        Ok(Records {
            epoch: common.epoch,
            stream: common.stream,
            records,
            commit,
            may_wait: common.has(MAY_WAIT),
            catches_up: false,
        })
    }

    #[inline]
    fn record(&mut self) -> Option<Bytes> {
        let length: [u8; 4] = self.unread.clone().array()?;
        let total = (u32::from_be_bytes(length) as usize).checked_add(length.len())?;
        Some(self.run.slice_ref(self.unread.take(total)?))
    }

    #[inline]
    fn ack(&mut self, common: Common) -> Option<Ack> {
        Some(Ack {
            epoch: common.epoch,
            stream: common.stream,
            copy: self.from,
            low_space: common.has(LOW_SPACE),
            position: self.unread.log_position()?,
            sent: Instant(self.unread.varint()?),
            revision: Some(Revision(self.unread.varint()?)).filter(|revision| revision.0 > 0),
            beacon: match common.has(HAS_BEACON) {
                true => Some(BeaconResponse {
                    sent: Instant(self.unread.varint()?),
                    lease: decode_lease(self.unread.varint()?),
                }),
                false => None,
            },
        })
    }

    fn pulse(&mut self, common: Common) -> Option<Pulse> {
        Some(Pulse {
            epoch: common.epoch,
            stream: common.stream,
            position: self.unread.log_position()?,
            base: self.unread.log_position()?,
            commit: self.unread.log_position()?,
            beacon: match common.has(HAS_BEACON) {
                true => Some(Beacon {
                    sent: Instant(self.unread.varint()?),
                    lease: decode_lease(self.unread.varint()?),
                    leased: common.has(LEASED),
                }),
                false => None,
            },
            echo: match common.has(HAS_ECHO) {
                true => Some(Echo {
                    stream: self.unread.u64()?,
                    sent: Instant(self.unread.varint()?),
                }),
                false => None,
            },
            held_back_after: match common.has(HELD_BACK) {
                true => Some(self.unread.log_position()?),
                false => None,
            },
        })
    }
}

#[cfg(test)]
mod tests;
