//! Lists and reads conflicts: orphans that the operator has to decide on.
//!
//! A conflict is resolved by a [`crate::Decision`], or by an ordinary write with [`crate::Write::resolve`].

use crate::error::Error;
use crate::namespace::Namespace;
use crate::object::{Object, Outcome, pair, request_id, wire_pair, wire_request_id};
use crate::routing::any_server;
use crate::routing::any_server::sender;
use crate::transport::channel::Channel;
use crate::transport::stubs::request_log;
use bytes::Bytes;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::op::Kind;
use understudy_proto::{LogPosition, RequestId, v1};

/// Above this number of objects, a conflict's state is a digest, so that it fits into a command-line argument or an
/// HTML form.
const STATE_OBJECTS_MAX: usize = 2_000;
/// The minimum timeout of an attempt. The primary reads all objects of a conflict before it responds.
const ATTEMPT_MIN: Duration = Duration::from_secs(5);

/// Identifies a conflict within a namespace. The text form is `SHARD/CLIENT:SEQ@EPOCH.VERSION`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConflictId {
    /// The shard's index inside the namespace.
    pub shard: u32,
    /// The orphaned request.
    pub request_id: RequestId,
    /// The log position that the request's record had on the old primary, before the failover cut it off.
    pub cut_off: LogPosition,
}

impl ConflictId {
    pub(crate) fn wire(self) -> v1::ConflictId {
        v1::ConflictId {
            request_id: Some(wire_request_id(self.request_id)),
            cut_off: Some(wire_pair(self.cut_off)),
        }
    }

    /// Converts the id from a response. Returns `None` if it is malformed.
    pub fn from_wire(shard: u32, wire: &v1::ConflictId) -> Option<ConflictId> {
        Some(ConflictId {
            shard,
            request_id: wire.request_id.as_ref().and_then(request_id)?,
            cut_off: pair(wire.cut_off),
        })
    }
}

impl fmt::Display for ConflictId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}@{}", self.shard, self.request_id, self.cut_off)
    }
}

impl FromStr for ConflictId {
    type Err = String;

    fn from_str(text: &str) -> Result<ConflictId, String> {
        let invalid =
            || format!("'{text}' is not a conflict id; expected SHARD/CLIENT:SEQ@EPOCH.VERSION");
        let (shard, rest) = text.split_once('/').ok_or_else(invalid)?;
        let (id, cut_off) = rest.split_once('@').ok_or_else(invalid)?;
        Ok(ConflictId {
            shard: shard.parse().map_err(|_| invalid())?,
            request_id: id.parse().map_err(|_| invalid())?,
            cut_off: cut_off.parse().map_err(|_| invalid())?,
        })
    }
}

/// A conflict in a list.
#[derive(Clone, Debug, PartialEq)]
pub struct ConflictSummary {
    pub id: ConflictId,
    /// The log position of the record that created the conflict. Pass it to [`crate::Write::resolve`].
    pub pair: LogPosition,
    /// One of `object-changed`, `outcome-conflict`, `may-have-run`, `cannot-be-told` and `by-policy`.
    pub reason: String,
    /// The first few keys that the request read, tested or wrote.
    pub keys: Vec<Bytes>,
    /// The total number of these keys.
    pub key_count: u32,
    /// The time at which the request ran, in Unix milliseconds on its primary's clock. For display only.
    pub primary_time_ms: u64,
}

/// One page of a list.
#[derive(Clone, Debug, PartialEq)]
pub struct ConflictsPage {
    pub conflicts: Vec<ConflictSummary>,
    /// The token of the next page. Empty on the last page.
    pub token: Bytes,
    /// Shards that no primary served. Their conflicts are missing from the list.
    pub unserved_shards: Vec<u32>,
}

/// A builder that lists conflicts page by page.
#[derive(Clone, Debug)]
#[must_use = "nothing is read until a page is requested"]
pub struct Conflicts {
    namespace: Namespace,
    request: v1::ListConflictsRequest,
    done: bool,
}

impl Namespace {
    /// Lists the conflicts of this namespace: orphans that the operator has to decide on.
    pub fn conflicts(&self) -> Conflicts {
        Conflicts::new(self.clone())
    }

    /// Reads both sides of a conflict. [`crate::Write::resolve`] resolves it.
    pub async fn conflict(&self, id: ConflictId) -> Result<Conflict, Error> {
        Conflict::get(self, id).await
    }
}

impl Conflicts {
    fn new(namespace: Namespace) -> Conflicts {
        let request = v1::ListConflictsRequest {
            namespace: namespace.name().to_string(),
            ..Default::default()
        };
        Conflicts {
            namespace,
            request,
            done: false,
        }
    }

    /// Sets the number of conflicts per page: at most 1,000, and 0 means 100.
    pub fn page_size(mut self, conflicts: u32) -> Conflicts {
        self.request.limit = conflicts;
        self
    }

    /// Continues after the page that returned this token.
    pub fn page_token(mut self, token: impl Into<Bytes>) -> Conflicts {
        self.request.page_token = token.into();
        self
    }

    /// Lists only the shard with this index.
    pub fn shard(mut self, index: u32) -> Conflicts {
        self.request.shard = Some(index);
        self
    }

    /// Returns the next page, or `None` after the last one. After an error, the next call retries the same page.
    pub async fn next_page(&mut self) -> Result<Option<ConflictsPage>, Error> {
        if self.done {
            return Ok(None);
        }
        let send = sender!(request_log, list_conflicts, self.request.clone());
        let response = call_any_server(&self.namespace, send).await?;
        self.request.page_token.clone_from(&response.page_token);
        self.done = response.page_token.is_empty();
        let conflicts = response.conflicts.into_iter().map(summary);
        Ok(Some(ConflictsPage {
            conflicts: conflicts.collect::<Result<_, _>>()?,
            token: response.page_token,
            unserved_shards: response.unserved_shards,
        }))
    }
}

fn summary(wire: v1::list_conflicts_response::Conflict) -> Result<ConflictSummary, Error> {
    let id = wire.id.as_ref();
    let id = id.and_then(|id| ConflictId::from_wire(wire.shard, id));
    Ok(ConflictSummary {
        id: id.ok_or_else(|| malformed("a conflict has no id"))?,
        pair: pair(wire.pair),
        reason: wire.reason,
        keys: wire.keys,
        key_count: wire.key_count,
        primary_time_ms: wire.primary_time_ms,
    })
}

/// Both sides of a conflict: the orphaned request, and the current state of its objects.
#[derive(Clone, Debug, PartialEq)]
pub struct Conflict {
    pub id: ConflictId,
    /// The log position of the record that created the conflict. Pass it to [`crate::Write::resolve`].
    pub pair: LogPosition,
    pub reason: String,
    /// The request's original record, with its operations, outcome, and old and new values.
    pub cut_off: Box<v1::LogRecord>,
    /// The current state of the objects that the request read, tested or wrote, in the order of its changes.
    pub here: Vec<CurrentObject>,
}

/// The current state of one object of a conflict.
#[derive(Clone, Debug, PartialEq)]
pub struct CurrentObject {
    pub key: Bytes,
    /// The log position of the object's last write when the conflict arose. `None` if the object was absent then.
    pub stood: Option<LogPosition>,
    /// The current object, or `None` if it is absent.
    pub object: Option<Object>,
    /// Whether the components were omitted because the conflict's objects are too large in total.
    pub left_out: bool,
}

impl Conflict {
    /// Returns a fingerprint of the conflict and its objects. The fingerprint changes whenever one of them changes.
    pub fn state(&self) -> String {
        let here = self.here.iter().map(|here| match &here.object {
            Some(object) => object.pair.to_string(),
            None => "-".to_string(),
        });
        let text: Vec<String> = std::iter::once(self.pair.to_string()).chain(here).collect();
        let text = text.join(",");
        if self.here.len() <= STATE_OBJECTS_MAX {
            return text;
        }
        let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
        let (first, _) = digest
            .as_ref()
            .split_first_chunk()
            .expect("a SHA-256 digest has 32 bytes");
        format!("{},{:032x}", self.pair, u128::from_be_bytes(*first))
    }

    /// Returns the outcome that the request had on the old primary.
    pub fn outcome(&self) -> Option<Outcome> {
        self.cut_off.outcome.clone()?.try_into().ok()
    }

    /// Returns the conflict that the orphaned request resolved, if that request was itself a decision.
    pub fn decided(&self) -> Option<ConflictId> {
        ConflictId::from_wire(self.id.shard, self.cut_off.resolves.as_ref()?)
    }

    /// Returns the orphaned operations, to be applied again to the current objects. If they resolve the conflict, the
    /// primary uses the expiry times that the write recorded, and refuses with `NOT_ALLOWED` if one of those has
    /// passed.
    ///
    /// Returns `None` if the request changed nothing or was a decision. In the latter case the conflict that it
    /// [decided](Conflict::decided) is open again or was resolved differently, and taking both would apply one write
    /// twice.
    pub fn cut_off_ops(&self) -> Option<Vec<v1::Op>> {
        let was_applied =
            matches!(self.outcome(), Some(Outcome::Applied(_))) && self.decided().is_none();
        let is_write = |op: &&v1::Op| !matches!(op.kind, Some(Kind::Get(_)));
        was_applied.then(|| self.cut_off.ops.iter().filter(is_write).cloned().collect())
    }

    async fn get(namespace: &Namespace, id: ConflictId) -> Result<Conflict, Error> {
        let request = v1::GetConflictRequest {
            namespace: namespace.name().to_string(),
            shard: id.shard,
            id: Some(id.wire()),
            refuse_forwarding: false,
        };
        let send = sender!(request_log, get_conflict, request);
        let response = call_any_server(namespace, send).await?;
        let here = response.here.into_iter().map(|here| CurrentObject {
            key: here.key,
            stood: here.stood.map(|stood| pair(Some(stood))),
            object: here.object.map(Object::from),
            left_out: here.left_out,
        });
        let cut_off = response.cut_off;
        Ok(Conflict {
            id,
            pair: pair(response.pair),
            reason: response.reason,
            cut_off: Box::new(cut_off.ok_or_else(|| malformed("a conflict has no record"))?),
            here: here.collect(),
        })
    }
}

async fn call_any_server<T, F, R>(namespace: &Namespace, send: F) -> Result<T, Error>
where
    F: Fn(Channel) -> R,
    R: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
{
    let shared = namespace.shared();
    let (call, _) = namespace.call(shared.deadline(None)).await?;
    any_server::call(shared, call.min_timeout(ATTEMPT_MIN), send).await
}

fn malformed(message: &str) -> Error {
    let message = format!("malformed response: {message}");
    Error::Refused(Failure::no(Reason::Internal, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::{ClientId, Sequence};

    #[test]
    fn a_conflict_id_round_trips_through_text_and_wire() {
        let id = ConflictId {
            shard: 3,
            request_id: RequestId {
                client: ClientId::from_parts(1_000, 5),
                sequence: Sequence(17),
            },
            cut_off: LogPosition::new(2, 40),
        };
        assert_eq!(id.to_string().parse(), Ok(id));
        assert_eq!(ConflictId::from_wire(3, &id.wire()), Some(id));
        for wrong in ["", "3", "3/1:2", "x/1:2@1.2", "3/1@1.2"] {
            let error = wrong.parse::<ConflictId>().unwrap_err();
            assert!(error.contains("SHARD/CLIENT:SEQ@EPOCH.VERSION"), "{error}");
        }
    }
}
