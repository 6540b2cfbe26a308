//! The role of a client's record in a transaction across shards. The role is stored as conditions on reserved keys, which
//! follow the client's conditions:
//!
//! | role | conditions |
//! |---|---|
//! | decision | the key `ff ff 70` is absent |
//! | finish | the intent is at its log position |
//! | finish without a dedup entry | both, in this order |

use super::{Slot, Stored, TRANSACTION_PREFIX, is_transaction_key};
use crate::object::Value;
use crate::record::RequestBody;
use crate::record::change::Change;
use crate::request::{Op, Precondition};
use bytes::Bytes;
use understudy_proto::LogPosition;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RecordRole {
    /// The request names only this shard.
    Whole,
    /// The coordinator's part, with the outcome of the transaction.
    Decision,
    /// A participant's part, which applies the intent at this position.
    Finish {
        intent: LogPosition,
        has_entry: bool,
    },
}

impl RecordRole {
    #[inline]
    pub fn of(conditions: &[Precondition]) -> RecordRole {
        let mut marks = conditions
            .iter()
            .rev()
            .take_while(|it| is_transaction_key(it.key()));
        match marks.next() {
            None => RecordRole::Whole,
            Some(Precondition::WrittenAt { position, .. }) => RecordRole::Finish {
                intent: *position,
                has_entry: marks.next().is_none(),
            },
            Some(_) => RecordRole::Decision,
        }
    }

    /// Appends the conditions that store this role. `slot` is that of the intent or the decision.
    pub fn encode(self, slot: Slot, conditions: &mut Vec<Precondition>) {
        if let RecordRole::Decision
        | RecordRole::Finish {
            has_entry: false, ..
        } = self
        {
            let key = Bytes::from_static(TRANSACTION_PREFIX);
            conditions.push(Precondition::Absent { key, absent: true });
        }
        if let RecordRole::Finish { intent, .. } = self {
            let (key, position) = (slot.key(), intent);
            conditions.push(Precondition::WrittenAt { key, position });
        }
    }
}

impl RequestBody {
    /// For a part of a transaction, returns the number of shards that log a part. A finish record from below feature level
    /// 17 lacks the number.
    pub fn parts(&self) -> Option<u32> {
        let on_slot = self.ops.last().filter(|op| is_transaction_key(op.key()));
        let stored = match (self.role(), on_slot) {
            (RecordRole::Decision, Some(Op::Put { value, .. })) => value,
            (RecordRole::Decision, _) => return Some(1),
            (RecordRole::Finish { .. }, Some(op)) => {
                match &self.change(op.key())?.components.first()?.change {
                    Change::Set {
                        old: Some((Value::Data(intent), _)),
                        ..
                    } => intent,
                    _ => return None,
                }
            }
            _ => return None,
        };
        match Stored::decode(stored.clone()).ok()? {
            Stored::Intent(intent) => intent.parts,
            Stored::Decision(decision) => Some(1 + decision.writers.len() as u32),
        }
    }
}
