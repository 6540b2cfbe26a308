//! Merges two messages of one shard that directly follow each other on a connection, so that the replica handles them in
//! one step.
//!
//! The result is always something that the protocol allows anyway. Merged records are the message that the primary
//! would have sent if it had waited. A superseded acknowledgement is a lost message.

use crate::shard::message::{Ack, Message, Records};

/// Merges `later` into `earlier` if possible. If this returns true, the caller discards `later`. Otherwise both messages
/// are unchanged.
pub fn merge(earlier: &mut Message, later: &mut Message) -> bool {
    match (earlier, later) {
        (Message::Records(earlier), Message::Records(later)) if continues(earlier, later) => {
            earlier.records.append(&mut later.records);
            earlier.commit = later.commit;
            true
        }
        (Message::Ack(earlier), Message::Ack(later)) if supersedes(earlier, later) => {
            *earlier = *later;
            true
        }
        _ => false,
    }
}

fn continues(earlier: &Records, later: &Records) -> bool {
    let key = |sent: &Records| (sent.epoch, sent.stream, sent.may_wait, sent.catches_up);
    let (Some(last), Some(next)) = (earlier.records.last(), later.records.first()) else {
        return false;
    };
    key(earlier) == key(later)
        && last.position().version.0.checked_add(1) == Some(next.position().version.0)
        && earlier.commit <= later.commit
}

/// An ack with the response to a beacon renews a lease, so it is never dropped. An ack without one makes an idle primary
/// send a pulse, for which a read may be waiting. So only another such ack replaces it.
fn supersedes(earlier: &Ack, later: &Ack) -> bool {
    let key = |ack: &Ack| (ack.epoch, ack.stream, ack.copy, ack.revision);
    key(earlier) == key(later)
        && earlier.beacon.is_none()
        && later.beacon.is_none()
        && earlier.position <= later.position
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::replication_format::{EncodedOperation, SentRecord};
    use crate::shard::message::BeaconResponse;
    use crate::time::{Duration, Instant};
    use std::ops::Range;
    use understudy_proto::{Epoch, LogPosition, NodeId, ReplicaId, Revision, StoreId};

    fn records(versions: Range<u64>) -> Records {
        let record = |version| {
            SentRecord::Operation(EncodedOperation {
                position: LogPosition::new(1, version),
                bytes: Default::default(),
            })
        };
        Records {
            epoch: Epoch(1),
            stream: 1,
            commit: LogPosition::new(1, versions.end - 1),
            records: versions.map(record).collect(),
            may_wait: false,
            catches_up: false,
        }
    }

    fn ack(version: u64) -> Ack {
        Ack {
            low_space: false,
            epoch: Epoch(1),
            stream: 1,
            copy: ReplicaId {
                node: NodeId(2),
                store: StoreId(9),
            },
            position: LogPosition::new(1, version),
            sent: Instant(version),
            beacon: None,
            revision: Some(Revision(1)),
        }
    }

    fn merged(earlier: Message, later: Message) -> Option<Message> {
        let mut both = (earlier.clone(), later.clone());
        if merge(&mut both.0, &mut both.1) {
            return Some(both.0);
        }
        assert_eq!(both, (earlier, later));
        None
    }

    #[test]
    fn only_consecutive_records_of_one_stream_are_merged() {
        let after = |later| merged(Message::Records(records(1..3)), Message::Records(later));
        assert_eq!(after(records(3..5)), Some(Message::Records(records(1..5))));
        let changes: [fn(&mut Records); 7] = [
            |later| *later = records(4..5),
            |later| *later = records(2..5),
            |later| later.records.clear(),
            |later| later.epoch = Epoch(2),
            |later| later.stream = 2,
            |later| later.may_wait = true,
            |later| later.commit = LogPosition::ZERO,
        ];
        for change in changes {
            let mut later = records(3..5);
            change(&mut later);
            assert_eq!(after(later), None);
        }
    }

    #[test]
    fn an_ack_is_superseded_unless_it_says_more_than_the_later_one() {
        let before = |earlier| merged(Message::Ack(earlier), Message::Ack(ack(5)));
        assert_eq!(before(ack(3)), Some(Message::Ack(ack(5))));
        let changes: [fn(&mut Ack); 5] = [
            |earlier| *earlier = ack(6),
            |earlier| earlier.epoch = Epoch(2),
            |earlier| earlier.stream = 2,
            |earlier| earlier.revision = None,
            |earlier| {
                let (sent, lease) = (Instant(1), Duration(1));
                earlier.beacon = Some(BeaconResponse { sent, lease });
            },
        ];
        for change in changes {
            let mut earlier = ack(3);
            change(&mut earlier);
            assert_eq!(before(earlier), None);
        }
    }

    #[test]
    fn a_request_for_a_pulse_is_not_superseded_by_the_response_to_a_beacon() {
        let (sent, lease) = (Instant(1), Duration(1));
        let beacon = Some(BeaconResponse { sent, lease });
        let later = Ack { beacon, ..ack(5) };
        assert_eq!(merged(Message::Ack(ack(5)), Message::Ack(later)), None);
    }
}
