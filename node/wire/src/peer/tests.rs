//! Tests that messages between replicas round-trip, and that malformed ones are refused.

use super::*;
use understudy_proto::{NodeId, StoreId};
use understudy_protocol::dedup::Fate;
use understudy_protocol::object::LastWrite;
use understudy_protocol::outcome::Outcome;
use understudy_protocol::record::expiry::{client_state_id, shard_state_id};

const SHARD: ShardId = ShardId(6);

fn sender() -> ReplicaId {
    ReplicaId {
        node: NodeId(2),
        store: StoreId(9),
    }
}

fn chunk() -> DeltaChunk {
    let id = |client, sequence| RequestId {
        client: ClientId(client),
        sequence: Sequence(sequence),
    };
    let last = LastWrite {
        pair: LogPosition::new(2, 9),
        request: id(5, 6),
    };
    let entry = DedupEntry {
        position: last.pair,
        fingerprint: 7,
        outcome: Outcome::Applied(Default::default()),
        conflicts: vec![LogPosition::new(1, 8)],
        fate: Fate::Unknown,
    };
    let object = Object::plain(Bytes::from_static(b"v"), last);
    DeltaChunk {
        epoch: Epoch(2),
        stream: 3,
        starts_at: SnapshotProgress::Objects { after: None },
        ends_at: SnapshotProgress::Dedup {
            after: Some(id(5, 6)),
        },
        since: LogPosition::new(1, 4),
        upto: LogPosition::new(2, 9),
        checksum: 11,
        epoch_starts: vec![LogPosition::new(1, 1), LogPosition::new(2, 8)],
        at: LogPosition::new(2, 10),
        objects: vec![
            (Bytes::from_static(b"gone"), None),
            (Bytes::from_static(b"here"), Some(object)),
        ],
        // The shard's own state has client id 0. A client's state has sequence number 0.
        dedup: vec![
            (id(0, 0), Some(entry.clone())),
            (id(5, 0), Some(entry)),
            (id(5, 6), None),
            (id(8, 6), None),
        ],
    }
}

#[test]
fn a_delta_chunk_round_trips() {
    let sent = Message::Delta(Box::new(chunk()));
    let message = encode(SHARD, sent.clone());
    let Some(Kind::Delta(delta)) = &message.kind else {
        panic!("{message:?}");
    };
    assert_eq!(delta.dedup.len(), 3, "entries are grouped by client");
    assert_eq!(decode(sender(), message), Ok((SHARD, sent)));
}

#[test]
fn a_malformed_delta_chunk_is_refused() {
    let decode_changed = |change: fn(&mut v1::DeltaChunk)| {
        let mut delta = encode_delta(chunk());
        change(&mut delta);
        let message = v1::PeerMessage {
            shard: SHARD.0,
            kind: Some(Kind::Delta(delta)),
            ..v1::PeerMessage::default()
        };
        decode(sender(), message)
    };
    assert!(decode_changed(|_| ()).is_ok());
    assert!(decode_changed(|delta| delta.continues = Bytes::new()).is_err());
    assert!(decode_changed(|delta| delta.then = Bytes::from_static(b"\x09")).is_err());
    assert!(decode_changed(|delta| delta.dedup[0].client = Bytes::from_static(b"short")).is_err());
    assert!(decode_changed(|delta| delta.dedup[1].sequences.push(9)).is_err());
    assert!(decode_changed(|delta| delta.dedup[0].entries[0] = Bytes::from_static(b"x")).is_err());
    assert!(decode_changed(|delta| delta.objects[1].object = Bytes::from_static(b"x")).is_err());
}

/// This includes the entries that record expiry, whose sequence number is 0.
#[test]
fn every_dedup_entry_of_a_snapshot_arrives() {
    let shard = ShardId(6);
    let client = ClientId(5);
    let request = RequestId {
        client,
        sequence: Sequence(1),
    };
    let entry = |id| {
        let entry = DedupEntry {
            position: LogPosition::new(2, 9),
            fingerprint: 7,
            outcome: Outcome::Applied(Default::default()),
            conflicts: Vec::new(),
            fate: Fate::InEffect,
        };
        (id, entry)
    };
    let ids = [client_state_id(client), request, shard_state_id()];
    let chunk = CopyChunk {
        epoch: Epoch(2),
        stream: 3,
        starts_at: SnapshotProgress::Dedup { after: None },
        ends_at: SnapshotProgress::Dedup {
            after: Some(client_state_id(client)),
        },
        from: LogPosition::new(2, 9),
        checksum: 4,
        epoch_starts: vec![LogPosition::new(1, 1), LogPosition::new(2, 9)],
        at: LogPosition::new(2, 9),
        objects: Vec::new(),
        dedup: ids.map(entry).to_vec(),
    };
    let from = ReplicaId {
        node: NodeId(2),
        store: StoreId(9),
    };
    let sent = encode(shard, Message::CopyChunk(Box::new(chunk.clone())));
    assert_eq!(
        decode(from, sent),
        Ok((shard, Message::CopyChunk(Box::new(chunk))))
    );
}

/// Without these fields, replicas would still catch up, but records would be sent many times.
#[test]
fn flow_control_fields_round_trip() {
    let replica = sender();
    let pulse = |held_back_after| {
        Message::Pulse(Pulse {
            epoch: Epoch(1),
            position: LogPosition::new(1, 9),
            base: LogPosition::ZERO,
            echo: None,
            commit: LogPosition::ZERO,
            stream: 1,
            beacon: None,
            held_back_after,
        })
    };
    let subscribe = |waits_for_held_back| {
        Message::Subscribe(Box::new(Subscribe {
            epoch: Epoch(1),
            stream: 1,
            copy: replica,
            position: LogPosition::ZERO,
            checksum: 0,
            epoch_starts: Vec::new(),
            credit: 1_000,
            copying: None,
            base: LogPosition::ZERO,
            delta_since: None,
            whole: false,
            knows_flow_control: waits_for_held_back,
        }))
    };
    // An empty replica is held back after position zero, which differs from not being held back.
    let pulses = [None, Some(LogPosition::ZERO), Some(LogPosition::new(1, 4))].map(pulse);
    for message in pulses.into_iter().chain([false, true].map(subscribe)) {
        let sent = encode(ShardId(7), message.clone());
        assert_eq!(decode(replica, sent).ok(), Some((ShardId(7), message)));
    }
}
