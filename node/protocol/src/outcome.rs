//! The outcome of a request. It is logged, so that every retry gets the same response.
//!
//! # Stored form
//!
//! | tag | outcome | fields |
//! |---|---|---|
//! | 1 | applied | list of results, one for each operation of the caller |
//! | 2 | precondition failed | varint index |
//! | 3 | operation failed | varint index; u8: 1 wrong kind, 2 overflow, 3 too large |
//! | 4 | subscribers did not consent | u8: 1 a subscriber declined, 2 timed out, 3 cancelled; list of subscribers: id (16), name (bytes), reason (bytes, empty: no answer); varint: the number of further subscribers that are not listed |
//! | 5 | a bound failed on bytes, from feature level 17 on | varint index |
//!
//! | tag | result | fields |
//! |---|---|---|
//! | 1 | did not exist before | - |
//! | 2 | existed before | - |
//! | 3 | counter | signed: the counter after the add |
//! | 4 | length | varint: the length after the append |
//! | 5 | no object, or no result | - |
//! | 6 | object | bytes: the object's stored form |

use crate::codec::{Malformed, Put, Reader};
use crate::declined::Declined;
use crate::object::{Object, Value};
use bytes::Bytes;
use std::ops::Deref;
use std::sync::Arc;

/// The result of one operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum OpResult {
    /// For put, delete, set and remove: whether the object or component existed before.
    Existed(bool),
    /// add: the counter afterwards.
    Counter(i64),
    /// append: the length afterwards.
    Length(u64),
    /// For get: the object, if it exists. The record, the dedup entry and the response share it. An addition without
    /// a result gets `None`, because released clients reject any new kind of result.
    Object(Option<Arc<Object>>),
}

/// The reason why an operation could not run on the current state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FailedOp {
    WrongKind,
    Overflow,
    TooLarge,
}

/// The logged outcome of a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// One result for each operation.
    Applied(Results),
    /// The precondition of this index did not hold.
    ConditionFailed(u32),
    /// Like `ConditionFailed`, for a bound on a value that is no counter. Only a primary makes this distinction, because
    /// it depends on the feature level.
    NotACounter(u32),
    /// The operation of this index could not run.
    Failed(u32, FailedOp),
    /// Subscribers did not consent.
    Declined(Box<Declined>),
}

/// The tag of `Outcome::Declined`.
const TAG_DECLINED: u8 = 4;
const TAG_NOT_A_COUNTER: u8 = 5;

/// Returns whether the outcome at the reader's position is *external*: rerunning the request's operations would not
/// reproduce it. That is so for `Declined` and `NotACounter`, or if the outcome holds the return value of a server-side
/// function, which is stored as a single object result. `reads` must be true if the request has a `Get`, because an
/// object result then comes from that operation.
pub(crate) fn is_external(reader: &mut Reader, reads: bool) -> bool {
    match reader.u8() {
        Ok(TAG_DECLINED | TAG_NOT_A_COUNTER) => true,
        Ok(TAG_APPLIED) if !reads => reader.varint() == Ok(1) && reader.u8() == Ok(TAG_OBJECT),
        _ => false,
    }
}

const TAG_APPLIED: u8 = 1;
/// The tag of a result that holds an object.
const TAG_OBJECT: u8 = 6;

impl Outcome {
    /// Returns the approximate size in bytes.
    pub fn size(&self) -> usize {
        match self {
            Outcome::Applied(results) => results.iter().map(OpResult::size).sum(),
            Outcome::Declined(declined) => declined.size(),
            _ => 8,
        }
    }

    /// Returns whether both outcomes have the same result and values, ignoring when the values were written and when
    /// they expire.
    pub fn is_same_as(&self, other: &Outcome) -> bool {
        match (self, other) {
            (Outcome::Applied(mine), Outcome::Applied(others)) => {
                mine.len() == others.len()
                    && mine
                        .iter()
                        .zip(others)
                        .all(|(mine, other)| mine.is_same_as(other))
            }
            (
                Outcome::ConditionFailed(mine) | Outcome::NotACounter(mine),
                Outcome::ConditionFailed(other) | Outcome::NotACounter(other),
            ) => mine == other,
            _ => self == other,
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Outcome::Applied(results) => {
                out.push(TAG_APPLIED);
                out.put_varint(results.len() as u64);
                for result in results {
                    encode_result(result, out);
                }
            }
            Outcome::ConditionFailed(index) => {
                out.push(2);
                out.put_varint(u64::from(*index));
            }
            Outcome::NotACounter(index) => {
                out.push(TAG_NOT_A_COUNTER);
                out.put_varint(u64::from(*index));
            }
            Outcome::Failed(index, why) => {
                out.push(3);
                out.put_varint(u64::from(*index));
                out.push(match why {
                    FailedOp::WrongKind => 1,
                    FailedOp::Overflow => 2,
                    FailedOp::TooLarge => 3,
                });
            }
            Outcome::Declined(declined) => {
                out.push(TAG_DECLINED);
                declined.encode(out);
            }
        }
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Outcome, Malformed> {
        Ok(match reader.u8()? {
            TAG_APPLIED => Outcome::Applied(Results(match reader.count()? {
                1 => OneOrMany::One(decode_result(reader)?),
                count => OneOrMany::Many(reader.elements(count, decode_result)?),
            })),
            2 => Outcome::ConditionFailed(index(reader)?),
            TAG_NOT_A_COUNTER => Outcome::NotACounter(index(reader)?),
            3 => {
                let index = index(reader)?;
                let why = match reader.u8()? {
                    1 => FailedOp::WrongKind,
                    2 => FailedOp::Overflow,
                    3 => FailedOp::TooLarge,
                    _ => return Err(Malformed("unknown kind of failure")),
                };
                Outcome::Failed(index, why)
            }
            TAG_DECLINED => Outcome::Declined(Box::new(Declined::decode(reader)?)),
            _ => return Err(Malformed("unknown kind of outcome")),
        })
    }
}

fn index(reader: &mut Reader) -> Result<u32, Malformed> {
    u32::try_from(reader.varint()?).map_err(|_| Malformed("index over 32 bits"))
}

fn encode_result(result: &OpResult, out: &mut Vec<u8>) {
    match result {
        OpResult::Existed(existed) => out.push(if *existed { 2 } else { 1 }),
        OpResult::Counter(counter) => {
            out.push(3);
            out.put_signed(*counter);
        }
        OpResult::Length(length) => {
            out.push(4);
            out.put_varint(*length);
        }
        OpResult::Object(None) => out.push(5),
        OpResult::Object(Some(object)) => {
            out.push(TAG_OBJECT);
            out.put_bytes_field(&object.to_vec());
        }
    }
}

fn decode_result(reader: &mut Reader) -> Result<OpResult, Malformed> {
    Ok(match reader.u8()? {
        1 => OpResult::Existed(false),
        2 => OpResult::Existed(true),
        3 => OpResult::Counter(reader.signed()?),
        4 => OpResult::Length(reader.varint()?),
        5 => OpResult::Object(None),
        TAG_OBJECT => OpResult::Object(Some(Arc::new(Object::decode(reader.bytes_field()?)?))),
        _ => return Err(Malformed("unknown kind of result")),
    })
}

impl OpResult {
    fn is_same_as(&self, other: &OpResult) -> bool {
        match (self, other) {
            (OpResult::Object(Some(mine)), OpResult::Object(Some(other))) => {
                let values = |object: &Object| -> Vec<(Bytes, Value)> {
                    let components = object.visible_components().iter();
                    components
                        .map(|c| (c.name.clone(), c.value.clone()))
                        .collect()
                };
                values(mine) == values(other)
            }
            _ => self == other,
        }
    }

    /// Returns the size that counts towards a record's limit.
    pub fn size(&self) -> usize {
        match self {
            OpResult::Object(Some(object)) => object
                .components
                .iter()
                .map(|c| c.name.len() + c.value.size() + 24)
                .sum(),
            _ => 12,
        }
    }
}

/// The list of a request's results, one per operation. Most requests have a single result, which is stored inline,
/// because outcomes are cloned for the response, the dedup entry and each retry.
#[derive(Clone)]
pub struct Results(OneOrMany);

#[derive(Clone)]
enum OneOrMany {
    One(OpResult),
    /// Zero or several results.
    Many(Vec<OpResult>),
}

impl Results {
    pub fn push(&mut self, result: OpResult) {
        match &mut self.0 {
            OneOrMany::Many(results) if results.is_empty() => self.0 = OneOrMany::One(result),
            OneOrMany::Many(results) => results.push(result),
            OneOrMany::One(first) => self.0 = OneOrMany::Many(vec![first.clone(), result]),
        }
    }
}

impl From<OpResult> for Results {
    #[inline]
    fn from(result: OpResult) -> Results {
        Results(OneOrMany::One(result))
    }
}

impl Default for Results {
    fn default() -> Results {
        Results(OneOrMany::Many(Vec::new()))
    }
}

impl Deref for Results {
    type Target = [OpResult];

    fn deref(&self) -> &[OpResult] {
        match &self.0 {
            OneOrMany::One(result) => std::slice::from_ref(result),
            OneOrMany::Many(results) => results,
        }
    }
}

impl FromIterator<OpResult> for Results {
    fn from_iter<I: IntoIterator<Item = OpResult>>(iter: I) -> Results {
        let mut results = Results::default();
        iter.into_iter().for_each(|result| results.push(result));
        results
    }
}

impl IntoIterator for Results {
    type Item = OpResult;
    type IntoIter = std::iter::Chain<std::option::IntoIter<OpResult>, std::vec::IntoIter<OpResult>>;

    fn into_iter(self) -> Self::IntoIter {
        let (one, many) = match self.0 {
            OneOrMany::One(result) => (Some(result), Vec::new()),
            OneOrMany::Many(results) => (None, results),
        };
        one.into_iter().chain(many)
    }
}

impl<'a> IntoIterator for &'a Results {
    type Item = &'a OpResult;
    type IntoIter = std::slice::Iter<'a, OpResult>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl PartialEq for Results {
    fn eq(&self, other: &Results) -> bool {
        **self == **other
    }
}

impl Eq for Results {}

impl std::fmt::Debug for Results {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Debug::fmt(&**self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_behave_like_a_list() {
        let list: Vec<OpResult> = (0..4).map(OpResult::Counter).collect();
        for count in 0..=list.len() {
            let results: Results = list[..count].iter().cloned().collect();
            assert_eq!(results[..], list[..count]);
            assert_eq!(results, results.clone());
            let back: Vec<OpResult> = results.into_iter().collect();
            assert_eq!(back, list[..count]);
        }
    }
}
