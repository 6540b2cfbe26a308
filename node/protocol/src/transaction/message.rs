//! The messages between the primaries of a coordinator and a participant. They may be lost, duplicated and reordered.
//!
//! # Encoding
//!
//! Varint index of the sender, the attempt, varint time, and one of these:
//!
//! | tag | message | fields |
//! |---|---|---|
//! | 1 | prepare | flag *may wait*, flag *needs an intent*, part |
//! | 2 | vote | position, outcome |
//! | 3 | refuse | u8: the index of the `Refusal` |
//! | 4 | ask | |
//! | 5 | commit | request id, position, flag *is doubtful* |
//! | 6 | done | |
//! | 7 | abort | u8: the index of the `Certainty` |
//! | 8 | release | position |
//! | 9 | released | flag |
//! | 10 | prepare, from feature level 17 on | as for 1, varint number of parts, varint milliseconds left |
//! | 11 | commit, from feature level 17 on | as for 5, fingerprint (u64) |
//!
//! From feature level 17 on, a message that takes a relay ends with the flag *was relayed* and the relay's varint node id.

use super::{AttemptId, Route, decode_part, encode_part, part_capacity};
use crate::codec::{Malformed, Put, Reader};
use crate::outcome::Outcome;
use crate::request::Request;
use bytes::{BufMut, Bytes};
use understudy_proto::{LogPosition, RequestId};

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TransactionMessage {
    /// The sender's index in the namespace.
    pub from: u32,
    pub attempt: AttemptId,
    /// The sender's record time. The receiver's later records get at least this time.
    pub time_ms: u64,
    pub kind: Kind,
    pub route: Route,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Kind {
    /// To a participant: lock the part's keys, and vote.
    Prepare(Prepare),
    /// To the coordinator: the keys are locked, and the part has this outcome. The *receipt* identifies the locks. It is
    /// the position of the intent, or the epoch and a number if the part is not logged.
    Vote {
        receipt: LogPosition,
        outcome: Outcome,
    },
    /// To the coordinator: nothing is locked.
    Refuse(Refusal),
    /// To the coordinator: requests the outcome of the attempt.
    Ask,
    /// To a participant: apply an intent.
    Commit(Commit),
    /// To the coordinator: the part is applied.
    Done,
    /// To a participant: unlock, and apply nothing.
    Abort(Certainty),
    /// To a participant in a transaction that only reads: unlock.
    Release { receipt: LogPosition },
    /// To the coordinator: whether the locks of that receipt were still held.
    Released { was_held: bool },
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Prepare {
    pub part: Request,
    /// Whether the part may queue for its locks.
    pub may_wait: bool,
    /// False if the whole transaction only reads. The locks are then only in memory.
    pub needs_intent: bool,
    /// Set from feature level 17 on.
    pub whole: Option<Whole>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Commit {
    pub request: RequestId,
    /// The position of the intent.
    pub receipt: LogPosition,
    /// Whether a forced promotion may have revived the decision, after another primary had aborted the attempt.
    pub is_doubtful: bool,
    /// The request's fingerprint, if the decision is doubtful and the coordinator still has its dedup entry. Set from feature
    /// level 17 on.
    pub fingerprint: Option<u64>,
}

/// The properties of the whole transaction that a participant needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Whole {
    /// The number of shards that log a part if the transaction is applied.
    pub parts: u32,
    pub time_left_ms: u32,
}

/// Why a participant did not lock its keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// A key is locked, and the part may not wait.
    Busy,
    Overloaded,
    DiskFull,
    TooFewInSync,
    /// The request id is not new in this shard, so an earlier attempt's part may have been applied.
    MayHaveRun,
    /// This shard knows the request id with other content.
    Reused,
    /// A lookup has fenced the request id in this shard.
    Fenced,
    /// The part would wait for an unknown time, for example for a failed shard. The coordinator releases its locks, and retries.
    Later,
}

impl Refusal {
    /// Returns the closest refusal that a node of feature level 16 can read.
    pub fn at_level_16(self) -> Refusal {
        match self {
            Refusal::Reused | Refusal::Fenced => Refusal::MayHaveRun,
            Refusal::Later => Refusal::Overloaded,
            known => known,
        }
    }
}

/// How the coordinator knows that a participant has nothing to apply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Certainty {
    /// The coordinator has just ended the attempt.
    Known,
    /// The coordinator has no decision that waits for this participant. Either there never was one, or the participant
    /// has reported that its part is applied.
    Presumed,
    /// Like `Presumed`, but a forced promotion of the coordinator may have lost the decision.
    Doubtful,
}

impl TransactionMessage {
    /// Returns the approximate size of the encoded message.
    pub fn size(&self) -> usize {
        match &self.kind {
            Kind::Prepare(prepare) => part_capacity(&prepare.part),
            Kind::Vote { outcome, .. } => 96 + outcome.size(),
            _ => 96,
        }
    }

    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(self.size());
        self.encode_to(&mut out);
        out.into()
    }

    pub fn encode_to(&self, out: &mut Vec<u8>) {
        out.put_varint(self.from.into());
        self.attempt.encode(out);
        out.put_varint(self.time_ms);
        match &self.kind {
            Kind::Prepare(prepare) => {
                let tag = if prepare.whole.is_some() { 10 } else { 1 };
                out.extend([tag, prepare.may_wait.into(), prepare.needs_intent.into()]);
                encode_part(&prepare.part, out);
                if let Some(whole) = prepare.whole {
                    out.put_varint(whole.parts.into());
                    out.put_varint(whole.time_left_ms.into());
                }
            }
            Kind::Vote { receipt, outcome } => {
                out.push(2);
                out.put_log_position(*receipt);
                outcome.encode(out);
            }
            Kind::Refuse(refusal) => out.extend([3, *refusal as u8]),
            Kind::Ask => out.push(4),
            Kind::Commit(commit) => {
                out.push(if commit.fingerprint.is_some() { 11 } else { 5 });
                out.put_request_id(commit.request);
                out.put_log_position(commit.receipt);
                out.push(commit.is_doubtful.into());
                if let Some(fingerprint) = commit.fingerprint {
                    out.put_u64(fingerprint);
                }
            }
            Kind::Done => out.push(6),
            Kind::Abort(certainty) => out.extend([7, *certainty as u8]),
            Kind::Release { receipt } => {
                out.push(8);
                out.put_log_position(*receipt);
            }
            Kind::Released { was_held } => out.extend([9, (*was_held).into()]),
        }
        self.route.encode(out);
    }

    pub fn decode(bytes: Bytes) -> Result<TransactionMessage, Malformed> {
        let mut reader = Reader::new(bytes);
        let message = TransactionMessage {
            from: reader.u32_varint()?,
            attempt: AttemptId::decode(&mut reader)?,
            time_ms: reader.varint()?,
            kind: decode_kind(&mut reader)?,
            route: Route::decode(&mut reader)?,
        };
        reader.finish()?;
        Ok(message)
    }
}

fn decode_kind(reader: &mut Reader) -> Result<Kind, Malformed> {
    Ok(match reader.u8()? {
        tag @ (1 | 10) => Kind::Prepare(Prepare {
            may_wait: reader.bool()?,
            needs_intent: reader.bool()?,
            part: decode_part(reader)?,
            whole: match tag {
                1 => None,
                _ => Some(Whole {
                    parts: reader.u32_varint()?,
                    time_left_ms: reader.u32_varint()?,
                }),
            },
        }),
        2 => Kind::Vote {
            receipt: reader.log_position()?,
            outcome: Outcome::decode(reader)?,
        },
        3 => Kind::Refuse(match reader.u8()? {
            0 => Refusal::Busy,
            1 => Refusal::Overloaded,
            2 => Refusal::DiskFull,
            3 => Refusal::TooFewInSync,
            4 => Refusal::MayHaveRun,
            5 => Refusal::Reused,
            6 => Refusal::Fenced,
            7 => Refusal::Later,
            _ => return Err(Malformed("unknown refusal of a transaction")),
        }),
        4 => Kind::Ask,
        tag @ (5 | 11) => Kind::Commit(Commit {
            request: reader.request_id()?,
            receipt: reader.log_position()?,
            is_doubtful: reader.bool()?,
            fingerprint: (tag == 11).then(|| reader.u64()).transpose()?,
        }),
        6 => Kind::Done,
        7 => Kind::Abort(match reader.u8()? {
            0 => Certainty::Known,
            1 => Certainty::Presumed,
            2 => Certainty::Doubtful,
            _ => return Err(Malformed("unknown certainty of an abort")),
        }),
        8 => Kind::Release {
            receipt: reader.log_position()?,
        },
        9 => Kind::Released {
            was_held: reader.bool()?,
        },
        _ => return Err(Malformed("unknown message of a transaction")),
    })
}
