//! Encodes and decodes the messages between replicas. Bytes in an unknown format are rejected as malformed, never
//! guessed at. This module has the protobuf form of every message. [`packed`] has a cheaper form of the frequent ones.
//!
//! The fields are copied one to one. The protocol's `shard::message` module explains them. A *fate* on the wire is a
//! `Reconciliation`: the primary's decision about one orphan.

pub mod packed;

use super::ids::{log_position, request_id, to_log_position};
use super::records::{self, decode_object, encode_object};
use bytes::Bytes;
use understudy_proto::{
    ClientId, Epoch, LogPosition, ReplicaId, RequestId, Revision, Sequence, ShardId, v1,
};
use understudy_protocol::codec::Malformed;
use understudy_protocol::dedup::DedupEntry;
use understudy_protocol::object::Object;
use understudy_protocol::record::conflict::ConflictReason;
use understudy_protocol::shard::message::{
    Ack, Beacon, BeaconResponse, Branch, BranchMode, CopyChunk, DeltaChunk, Echo, Message, Pulse,
    Reconciliation, ReconciliationKind, Reject, Scrub, ScrubEntry, Scrubbed, Submit, Submitted,
    Subscribe,
};
use understudy_protocol::store::{Orphan, SnapshotProgress};
use understudy_protocol::tables::settings::LEASE_MAX;
use understudy_protocol::time::{Duration, Instant};
use understudy_protocol::transaction::TransactionMessage;

use v1::peer_message::Kind;

fn log_positions(positions: &[LogPosition]) -> Vec<v1::Pair> {
    positions.iter().copied().map(log_position).collect()
}

fn to_log_positions(positions: Vec<v1::Pair>) -> Vec<LogPosition> {
    positions
        .into_iter()
        .map(|position| to_log_position(Some(position)))
        .collect()
}

/// Encodes a message about a shard.
pub fn encode(shard: ShardId, message: Message) -> v1::PeerMessage {
    let kind = match message {
        Message::Subscribe(m) => Kind::Subscribe(v1::Subscribe {
            epoch: m.epoch.0,
            stream: m.stream,
            position: Some(log_position(m.position)),
            checksum: m.checksum,
            epoch_starts: log_positions(&m.epoch_starts),
            credit: m.credit,
            copying: m
                .copying
                .map(|progress| progress.to_bytes())
                .unwrap_or_default(),
            base: Some(log_position(m.base)),
            delta_since: m.delta_since.map(log_position),
            whole_records: m.whole,
            waits_for_held_back: m.knows_flow_control,
        }),
        Message::Branch(m) => Kind::Branch(v1::Branch {
            epoch: m.epoch.0,
            stream: m.stream,
            cut: Some(log_position(m.cut)),
            mode: match m.mode {
                BranchMode::Records => v1::branch::Mode::Records,
                BranchMode::Undo => v1::branch::Mode::Undo,
                BranchMode::Rebuild => v1::branch::Mode::Rebuild,
            } as i32,
        }),
        Message::Records(m) => Kind::Records(records::encode(m)),
        Message::Ack(m) => Kind::Ack(v1::Ack {
            low_space: m.low_space,
            epoch: m.epoch.0,
            stream: m.stream,
            position: Some(log_position(m.position)),
            sent_us: m.sent.0,
            beacon: m.beacon.map(|response| v1::BeaconAnswer {
                sent_us: response.sent.0,
                lease_us: response.lease.0,
            }),
            row_revision: m.revision.map_or(0, |revision| revision.0),
        }),
        Message::CopyChunk(m) => Kind::Chunk(encode_chunk(*m)),
        Message::Pulse(m) => Kind::Pulse(v1::Pulse {
            epoch: m.epoch.0,
            position: Some(log_position(m.position)),
            base: Some(log_position(m.base)),
            echo: m.echo.map(|echo| v1::Echo {
                stream: echo.stream,
                sent_us: echo.sent.0,
            }),
            commit: Some(log_position(m.commit)),
            stream: m.stream,
            beacon: m.beacon.map(|beacon| v1::Beacon {
                sent_us: beacon.sent.0,
                lease_us: beacon.lease.0,
                leased: beacon.leased,
            }),
            held_back_after: m.held_back_after.map(log_position),
        }),
        Message::Reject(m) => Kind::Reject(v1::Reject { epoch: m.epoch.0 }),
        Message::Submit(m) => Kind::Submit(v1::Submit {
            epoch: m.epoch.0,
            orphans: m.orphans.iter().map(Orphan::encode).collect(),
            stream: m.stream,
        }),
        Message::Submitted(m) => Kind::Submitted(v1::Submitted {
            epoch: m.epoch.0,
            fates: m
                .reconciled
                .into_iter()
                .map(encode_reconciliation)
                .collect(),
            everywhere: Some(log_position(m.durable_on_all)),
            stream: m.stream,
        }),
        Message::Delta(m) => Kind::Delta(encode_delta(*m)),
        Message::Scrub(m) => Kind::Scrub(v1::Scrub {
            epoch: m.epoch.0,
            stream: m.stream,
            number: m.number,
            after: m.after,
            last: m.last,
            at: Some(log_position(m.at)),
            digest: m.digest,
        }),
        Message::Scrubbed(m) => Kind::Scrubbed(v1::Scrubbed {
            epoch: m.epoch.0,
            stream: m.stream,
            number: m.number,
            at: Some(log_position(m.at)),
            same: m.same,
            more: m.more,
            entries: m.entries.into_iter().map(encode_entry).collect(),
        }),
        Message::Transaction(m) => {
            return v1::PeerMessage {
                shard: shard.0,
                kind: None,
                transaction: m.encode(),
            };
        }
    };
    v1::PeerMessage {
        shard: shard.0,
        kind: Some(kind),
        ..v1::PeerMessage::default()
    }
}

fn encode_chunk(m: CopyChunk) -> v1::CopyChunk {
    v1::CopyChunk {
        epoch: m.epoch.0,
        stream: m.stream,
        continues: m.starts_at.to_bytes(),
        then: m.ends_at.to_bytes(),
        from: Some(log_position(m.from)),
        checksum: m.checksum,
        epoch_starts: log_positions(&m.epoch_starts),
        at: Some(log_position(m.at)),
        objects: m
            .objects
            .into_iter()
            .map(|(key, object)| v1::CopiedObject {
                key,
                object: object.encode(),
            })
            .collect(),
        dedup: m
            .dedup
            .into_iter()
            .map(|(id, entry)| v1::CopiedDedup {
                id: Some(request_id(id)),
                entry: entry.encode(),
            })
            .collect(),
    }
}

fn encode_delta(m: DeltaChunk) -> v1::DeltaChunk {
    let mut dedup: Vec<v1::DeltaDedup> = Vec::new();
    let mut last_client = None;
    for (id, entry) in m.dedup {
        if last_client.replace(id.client) != Some(id.client) {
            dedup.push(v1::DeltaDedup {
                client: Bytes::copy_from_slice(&id.client.to_bytes()),
                ..v1::DeltaDedup::default()
            });
        }
        let group = dedup.last_mut().expect("it was just pushed");
        group.sequences.push(id.sequence.0);
        let entry = entry.map(|entry| entry.encode()).unwrap_or_default();
        group.entries.push(entry);
    }
    v1::DeltaChunk {
        epoch: m.epoch.0,
        stream: m.stream,
        continues: m.starts_at.to_bytes(),
        then: m.ends_at.to_bytes(),
        since: Some(log_position(m.since)),
        upto: Some(log_position(m.upto)),
        checksum: m.checksum,
        epoch_starts: log_positions(&m.epoch_starts),
        at: Some(log_position(m.at)),
        objects: m.objects.into_iter().map(encode_object).collect(),
        dedup,
    }
}

/// Decodes a message from the replica `from`.
pub fn decode(from: ReplicaId, message: v1::PeerMessage) -> Result<(ShardId, Message), Malformed> {
    if message.kind.is_none() && !message.transaction.is_empty() {
        let step = Box::new(TransactionMessage::decode(message.transaction)?);
        return Ok((ShardId(message.shard), Message::Transaction(step)));
    }
    let kind = message.kind.ok_or(Malformed("a message without a kind"))?;
    let decoded = match kind {
        Kind::Subscribe(m) => Message::Subscribe(Box::new(Subscribe {
            epoch: Epoch(m.epoch),
            stream: m.stream,
            copy: from,
            position: to_log_position(m.position),
            checksum: m.checksum,
            epoch_starts: to_log_positions(m.epoch_starts),
            credit: m.credit,
            copying: match m.copying.is_empty() {
                true => None,
                false => Some(SnapshotProgress::from_bytes(m.copying)?),
            },
            base: to_log_position(m.base),
            delta_since: m.delta_since.map(|since| to_log_position(Some(since))),
            whole: m.whole_records,
            knows_flow_control: m.waits_for_held_back,
        })),
        Kind::Branch(m) => Message::Branch(Branch {
            epoch: Epoch(m.epoch),
            stream: m.stream,
            cut: to_log_position(m.cut),
            mode: match m.mode() {
                v1::branch::Mode::Records => BranchMode::Records,
                v1::branch::Mode::Undo => BranchMode::Undo,
                v1::branch::Mode::Rebuild => BranchMode::Rebuild,
                v1::branch::Mode::Unspecified => return Err(Malformed("mode of a branch")),
            },
        }),
        Kind::Records(m) => {
            let shard = ShardId(message.shard);
            Message::Records(records::decode(shard, m)?)
        }
        Kind::Ack(m) => Message::Ack(Ack {
            low_space: m.low_space,
            epoch: Epoch(m.epoch),
            stream: m.stream,
            copy: from,
            position: to_log_position(m.position),
            sent: Instant(m.sent_us),
            beacon: m.beacon.map(|response| BeaconResponse {
                sent: Instant(response.sent_us),
                lease: decode_lease(response.lease_us),
            }),
            revision: (m.row_revision > 0).then_some(Revision(m.row_revision)),
        }),
        Kind::Chunk(m) => Message::CopyChunk(Box::new(decode_chunk(m)?)),
        Kind::Pulse(m) => Message::Pulse(Pulse {
            epoch: Epoch(m.epoch),
            position: to_log_position(m.position),
            base: to_log_position(m.base),
            echo: m.echo.map(|echo| Echo {
                stream: echo.stream,
                sent: Instant(echo.sent_us),
            }),
            commit: to_log_position(m.commit),
            stream: m.stream,
            beacon: m.beacon.map(|beacon| Beacon {
                sent: Instant(beacon.sent_us),
                lease: decode_lease(beacon.lease_us),
                leased: beacon.leased,
            }),
            held_back_after: m.held_back_after.map(|sent| to_log_position(Some(sent))),
        }),
        Kind::Reject(m) => Message::Reject(Reject {
            epoch: Epoch(m.epoch),
        }),
        Kind::Submit(m) => {
            let received = |bytes: &Bytes| Orphan::decode_received(ShardId(message.shard), bytes);
            Message::Submit(Submit {
                epoch: Epoch(m.epoch),
                stream: m.stream,
                copy: from,
                orphans: m.orphans.iter().map(received).collect::<Result<_, _>>()?,
            })
        }
        Kind::Submitted(m) => Message::Submitted(Submitted {
            epoch: Epoch(m.epoch),
            stream: m.stream,
            reconciled: m
                .fates
                .into_iter()
                .map(decode_reconciliation)
                .collect::<Result<_, _>>()?,
            durable_on_all: to_log_position(m.everywhere),
        }),
        Kind::Delta(m) => Message::Delta(Box::new(decode_delta(m)?)),
        Kind::Scrub(m) => Message::Scrub(Scrub {
            epoch: Epoch(m.epoch),
            stream: m.stream,
            number: m.number,
            after: m.after,
            last: m.last,
            at: to_log_position(m.at),
            digest: m.digest,
        }),
        Kind::Part(_) => return Err(Malformed("a part in place of a message")),
        Kind::Scrubbed(m) => Message::Scrubbed(Scrubbed {
            epoch: Epoch(m.epoch),
            stream: m.stream,
            copy: from,
            number: m.number,
            at: to_log_position(m.at),
            same: m.same,
            more: m.more,
            entries: m.entries.into_iter().map(decode_entry).collect(),
        }),
    };
    Ok((ShardId(message.shard), decoded))
}

fn encode_entry(entry: ScrubEntry) -> v1::ScrubbedObject {
    v1::ScrubbedObject {
        key: entry.key,
        pair: Some(log_position(entry.pair)),
        digest: entry.digest,
    }
}

fn decode_entry(m: v1::ScrubbedObject) -> ScrubEntry {
    ScrubEntry {
        key: m.key,
        pair: to_log_position(m.pair),
        digest: m.digest,
    }
}

/// Caps a lease at the longest one that can be configured.
fn decode_lease(us: u64) -> Duration {
    Duration(us).min(LEASE_MAX)
}

fn encode_reconciliation(reconciliation: Reconciliation) -> v1::submitted::Fate {
    use v1::submitted::fate::Kind;
    let kind = match reconciliation.kind {
        ReconciliationKind::Stands => Kind::Stands,
        ReconciliationKind::Applied => Kind::Applied,
        ReconciliationKind::OutcomeOnly => Kind::OutcomeOnly,
        ReconciliationKind::Conflict(ConflictReason::ObjectChanged) => Kind::ConflictObjectChanged,
        ReconciliationKind::Conflict(ConflictReason::OutcomeConflict) => Kind::ConflictOutcome,
        ReconciliationKind::Conflict(ConflictReason::MayHaveRun) => Kind::ConflictMayHaveRun,
        ReconciliationKind::Conflict(ConflictReason::Undecidable) => Kind::ConflictCannotBeTold,
        ReconciliationKind::Conflict(ConflictReason::ByPolicy) => Kind::ConflictByPolicy,
        ReconciliationKind::Discarded => Kind::Discarded,
    };
    v1::submitted::Fate {
        pair: Some(log_position(reconciliation.pair)),
        kind: kind as i32,
        stands: Some(log_position(reconciliation.outcome_at)),
    }
}

fn decode_reconciliation(m: v1::submitted::Fate) -> Result<Reconciliation, Malformed> {
    use v1::submitted::fate::Kind;
    let kind = match m.kind() {
        Kind::Stands => ReconciliationKind::Stands,
        Kind::Applied => ReconciliationKind::Applied,
        Kind::OutcomeOnly => ReconciliationKind::OutcomeOnly,
        Kind::ConflictObjectChanged => ReconciliationKind::Conflict(ConflictReason::ObjectChanged),
        Kind::ConflictOutcome => ReconciliationKind::Conflict(ConflictReason::OutcomeConflict),
        Kind::ConflictMayHaveRun => ReconciliationKind::Conflict(ConflictReason::MayHaveRun),
        Kind::ConflictCannotBeTold => ReconciliationKind::Conflict(ConflictReason::Undecidable),
        Kind::ConflictByPolicy => ReconciliationKind::Conflict(ConflictReason::ByPolicy),
        Kind::Discarded => ReconciliationKind::Discarded,
        Kind::Unspecified => return Err(Malformed("fate of an orphan")),
    };
    Ok(Reconciliation {
        pair: to_log_position(m.pair),
        kind,
        outcome_at: to_log_position(m.stands),
    })
}

/// Decodes the id of a dedup entry. Sequence number 0, which no request has, is valid: it holds the state of a client
/// or of the shard.
fn entry_id(id: Option<v1::RequestId>) -> Result<RequestId, Malformed> {
    let id = id.ok_or(Malformed("request id"))?;
    Ok(RequestId {
        client: ClientId::from_slice(&id.client_id).ok_or(Malformed("request id"))?,
        sequence: Sequence(id.sequence),
    })
}

fn decode_chunk(m: v1::CopyChunk) -> Result<CopyChunk, Malformed> {
    let object = |copied: v1::CopiedObject| Ok((copied.key, Object::decode(copied.object)?));
    let dedup =
        |copied: v1::CopiedDedup| Ok((entry_id(copied.id)?, DedupEntry::decode(copied.entry)?));
    Ok(CopyChunk {
        epoch: Epoch(m.epoch),
        stream: m.stream,
        starts_at: SnapshotProgress::from_bytes(m.continues)?,
        ends_at: SnapshotProgress::from_bytes(m.then)?,
        from: to_log_position(m.from),
        checksum: m.checksum,
        epoch_starts: to_log_positions(m.epoch_starts),
        at: to_log_position(m.at),
        objects: m
            .objects
            .into_iter()
            .map(object)
            .collect::<Result<_, Malformed>>()?,
        dedup: m
            .dedup
            .into_iter()
            .map(dedup)
            .collect::<Result<_, Malformed>>()?,
    })
}

fn decode_delta(m: v1::DeltaChunk) -> Result<DeltaChunk, Malformed> {
    let mut dedup = Vec::new();
    for group in m.dedup {
        let client = ClientId::from_slice(&group.client).ok_or(Malformed("client id"))?;
        if group.sequences.len() != group.entries.len() {
            return Err(Malformed("entries without their numbers"));
        }
        for (sequence, entry) in group.sequences.into_iter().zip(group.entries) {
            let id = RequestId {
                client,
                sequence: Sequence(sequence),
            };
            let entry = match entry.is_empty() {
                true => None,
                false => Some(DedupEntry::decode(entry)?),
            };
            dedup.push((id, entry));
        }
    }
    Ok(DeltaChunk {
        epoch: Epoch(m.epoch),
        stream: m.stream,
        starts_at: SnapshotProgress::from_bytes(m.continues)?,
        ends_at: SnapshotProgress::from_bytes(m.then)?,
        since: to_log_position(m.since),
        upto: to_log_position(m.upto),
        checksum: m.checksum,
        epoch_starts: to_log_positions(m.epoch_starts),
        at: to_log_position(m.at),
        objects: m
            .objects
            .into_iter()
            .map(decode_object)
            .collect::<Result<_, Malformed>>()?,
        dedup,
    })
}

#[cfg(test)]
mod tests;
