//! Decides which writes a replica accepts while its node's disk is nearly full.
//!
//! Operations that free space continue: a primary accepts requests that only delete, and retains its log no longer than
//! its followers need it. A deletion uses space before it frees any, because its record holds the deleted value until
//! the log is trimmed. So a deletion is accepted only if it fits into the remaining space. A follower accepts records
//! under the same condition, and accepts no chunks of a snapshot.

use crate::features::Feature;
use crate::outcome::Outcome;
use crate::record::RequestBody;
use crate::record::replication_format::SentRecord;
use crate::request::Op;
use crate::shard::effect::Context;
use crate::store::DiskSpace;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::STREAM_CREDIT_BYTES;

/// A record is written twice: to the store's journal, and again when the store flushes its memory.
const WRITTEN_TWICE: u64 = 2;

/// Whether the operation cannot increase the size of the objects.
fn frees_space(op: &Op) -> bool {
    matches!(
        op,
        Op::Delete { .. } | Op::RemoveComponent { .. } | Op::Get { .. }
    )
}

fn bytes_written(body: &RequestBody) -> u64 {
    body.size() as u64 * WRITTEN_TWICE
}

/// Returns the free space that a nearly full disk needs for the outcome of an update with consent, or `None` if such a
/// disk cannot accept it. A declined outcome only closes the update, and is treated like a deletion.
pub fn space_for_outcome(body: &RequestBody) -> Option<u64> {
    let only_frees =
        matches!(body.outcome, Outcome::Declined(_)) || body.ops.iter().all(frees_space);
    only_frees.then(|| bytes_written(body))
}

/// Returns the error for a write that adds data, if the disk is nearly full.
pub fn reject_growth(space: DiskSpace) -> Option<Failure> {
    matches!(space, DiskSpace::Short { .. }).then(|| {
        let message =
            "this node's disk is nearly full: it accepts only deletes until space is freed";
        Failure::no(Reason::StorageFull, message)
    })
}

/// Returns the error for a request whose record does not fit on the disk.
pub fn reject_if_no_space(space: DiskSpace, body: &RequestBody) -> Option<Failure> {
    match body.ops.iter().all(frees_space) {
        true => reject_cleanup(space, body),
        false => reject_growth(space),
    }
}

/// Returns the error for a request that frees space, if its record does not fit on the disk.
pub fn reject_cleanup(space: DiskSpace, body: &RequestBody) -> Option<Failure> {
    let DiskSpace::Short { left } = space else {
        return None;
    };
    let needed = bytes_written(body);
    (needed > left).then(|| {
        let message = format!(
            "this node's disk is full: this deletion temporarily needs {needed} bytes, and {left} are left; delete less at \
             a time, wait until the log is trimmed, or free disk space"
        );
        Failure::no(Reason::StorageFull, message)
    })
}

/// Whether the records fit on the disk.
pub fn has_space_for(space: DiskSpace, records: &[SentRecord]) -> bool {
    match space {
        DiskSpace::Short { left } => {
            let bytes: usize = records.iter().map(SentRecord::size).sum();
            bytes as u64 * WRITTEN_TWICE <= left
        }
        DiskSpace::Enough | DiskSpace::Tight => true,
    }
}

/// Returns a follower's flow control credit, which never exceeds the bytes that it could write.
pub fn credit(space: DiskSpace) -> u64 {
    match space {
        DiskSpace::Short { left } => STREAM_CREDIT_BYTES.min(left / WRITTEN_TWICE),
        DiskSpace::Enough | DiskSpace::Tight => STREAM_CREDIT_BYTES,
    }
}

/// Whether a follower tells its primary to keep the log short.
pub fn reports_low_space(context: &Context<'_>) -> bool {
    context.stored.disk_space() != DiskSpace::Enough
        && context.stored.may_use(Feature::LowSpaceReports)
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
            merged: None,
        }
    }

    #[test]
    fn nearly_full_disk_accepts_only_deletes_that_fit_and_explains_rejections() {
        let key = Bytes::from_static(b"k");
        let delete = Op::Delete { key: key.clone() };
        let put = Op::Put {
            key,
            value: Bytes::from_static(b"v"),
        };
        let why = |space, ops, old| reject_if_no_space(space, &body(ops, old)).map(|f| f.message);
        let short = DiskSpace::Short { left: 10_000 };
        assert_eq!(why(DiskSpace::Tight, vec![put.clone()], 9_000), None);
        assert_eq!(why(short, vec![delete.clone()], 4_000), None);
        let large = why(short, vec![delete.clone()], 6_000).unwrap();
        assert!(large.contains("10000 are left"), "{large}");
        let mixed = why(short, vec![delete.clone(), put.clone()], 1).unwrap();
        assert!(mixed.contains("only deletes"), "{mixed}");

        let applied = |op| space_for_outcome(&body(vec![op], 1_000));
        assert_eq!(applied(put.clone()), None);
        assert!(applied(delete).is_some_and(|space| space > 2_000));
        let declined = RequestBody {
            outcome: Outcome::Declined(Box::new(Declined {
                cause: DeclineCause::Cancelled,
                subscribers: Vec::new(),
                unlisted: 0,
            })),
            ..body(vec![put], 1_000)
        };
        assert!(space_for_outcome(&declined).is_some_and(|room| room > 2_000));
    }
}
