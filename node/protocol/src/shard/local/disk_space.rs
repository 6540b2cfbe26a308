//! What a copy takes while its node's disk is nearly full.
//!
//! What frees room goes on: a primary takes requests that only delete, and its log is kept no longer than its copies need it.
//! A deletion costs room before it gives any, for its record holds what was deleted until the log is trimmed. So it is
//! taken as long as what is left bears that. A copy takes records on the same terms, and no part of a full copy.

use crate::outcome::Outcome;
use crate::record::RequestBody;
use crate::record::sent::SentRecord;
use crate::request::Op;
use crate::store::Room;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::STREAM_CREDIT_BYTES;

/// A record is written to the store's journal, and once more when its memory is flushed.
const WRITTEN_TWICE: u64 = 2;

fn frees(op: &Op) -> bool {
    matches!(
        op,
        Op::Delete { .. } | Op::RemoveComponent { .. } | Op::Get { .. }
    )
}

fn bytes_written(body: &RequestBody) -> u64 {
    body.size() as u64 * WRITTEN_TWICE
}

/// How much has to be left on a disk that is nearly full for what became of an update that waited for consent. `None`: it is not taken
/// there. What says that nothing changes ends the update, and is taken like a deletion.
pub fn room_for_outcome(body: &RequestBody) -> Option<u64> {
    let ends = matches!(body.outcome, Outcome::Declined(_)) || body.ops.iter().all(frees);
    ends.then(|| bytes_written(body))
}

/// Why the disk has no room for anything that grows.
pub fn refused_to_grow(room: Room) -> Option<Failure> {
    matches!(room, Room::Short { .. }).then(|| {
        let what =
            "this node's disk is nearly full: it takes only deletes until there is room on it";
        Failure::no(Reason::StorageFull, what)
    })
}

/// Why the disk has no room for what a request came to.
pub fn refused_for_room(room: Room, body: &RequestBody) -> Option<Failure> {
    let Room::Short { left } = room else {
        return None;
    };
    if !body.ops.iter().all(frees) {
        return refused_to_grow(room);
    }
    let needed = bytes_written(body);
    (needed > left).then(|| {
        let what = format!(
            "this node's disk is full: deleting this takes {needed} bytes for a while, and {left} are left; delete less at \
             a time, wait until the log is trimmed, or make room on the disk"
        );
        Failure::no(Reason::StorageFull, what)
    })
}

/// Whether the records fit on the disk.
pub fn has_room_for(room: Room, records: &[SentRecord]) -> bool {
    match room {
        Room::Short { left } => {
            let bytes: usize = records.iter().map(SentRecord::size).sum();
            bytes as u64 * WRITTEN_TWICE <= left
        }
        Room::Enough | Room::Tight => true,
    }
}

/// What a copy lets be sent to it: never more than it could write.
pub fn credit(room: Room) -> u64 {
    match room {
        Room::Short { left } => STREAM_CREDIT_BYTES.min(left / WRITTEN_TWICE),
        Room::Enough | Room::Tight => STREAM_CREDIT_BYTES,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::declined::{DeclineCause, Declined};
    use crate::object::Value;
    use crate::record::change::{Change, ComponentChange, ObjectChange};
    use bytes::Bytes;
    use understudy_proto::{ClientId, LogPosition, RequestId, Sequence};

    fn body(ops: Vec<Op>, old: usize) -> RequestBody {
        let id = RequestId {
            client: ClientId(1),
            sequence: Sequence(1),
        };
        let value = Value::Data(Bytes::from(vec![0; old]));
        let change = Change::Set {
            old: Some((value, LogPosition::new(1, 2))),
            new: None,
        };
        RequestBody {
            id,
            fingerprint: 0,
            ops,
            preconditions: Vec::new(),
            outcome: Outcome::Applied(Default::default()),
            changes: vec![ObjectChange {
                key: Bytes::from_static(b"k"),
                before: None,
                components: vec![ComponentChange {
                    name: Bytes::new(),
                    change,
                }],
            }],
            earlier: Vec::new(),
        }
    }

    #[test]
    fn a_full_disk_takes_what_frees_and_says_what_it_does_not_take() {
        let key = Bytes::from_static(b"k");
        let delete = Op::Delete { key: key.clone() };
        let put = Op::Put {
            key,
            value: Bytes::from_static(b"v"),
        };
        let why = |room, ops, old| refused_for_room(room, &body(ops, old)).map(|f| f.message);
        let short = Room::Short { left: 10_000 };
        assert_eq!(why(Room::Tight, vec![put.clone()], 9_000), None);
        assert_eq!(why(short, vec![delete.clone()], 4_000), None);
        let large = why(short, vec![delete.clone()], 6_000).unwrap();
        assert!(large.contains("10000 are left"), "{large}");
        let mixed = why(short, vec![delete.clone(), put.clone()], 1).unwrap();
        assert!(mixed.contains("only deletes"), "{mixed}");

        let applied = |op| room_for_outcome(&body(vec![op], 1_000));
        assert_eq!(applied(put.clone()), None);
        assert!(applied(delete).is_some_and(|room| room > 2_000));
        let declined = RequestBody {
            outcome: Outcome::Declined(Box::new(Declined {
                cause: DeclineCause::Cancelled,
                subscribers: Vec::new(),
                more: 0,
            })),
            ..body(vec![put], 1_000)
        };
        assert!(room_for_outcome(&declined).is_some_and(|room| room > 2_000));
    }
}
