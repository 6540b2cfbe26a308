//! Collects the data that the operator sees before a forced promotion: the end of each replica's log, and the requests
//! that the chosen replica lacks.
//!
//! The managers query each replica, which changes nothing. The responses can become outdated, so the operator's
//! confirmation includes a token that covers everything that was displayed. The promotion is rejected if any of it has
//! changed.

use super::message::encode;
use crate::record::Record;
use crate::shard::branch;
use crate::store::{StoreError, Stored};
use crate::tables::ShardRow;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use understudy_proto::ids::{
    Epoch, LogPosition, ProcessId, ReplicaId, RequestId, Revision, ShardId,
};

/// The maximum number of requests in one response.
pub const LACKING_MAX: usize = 1_000;
/// The bytes of records that a replica reads for one response. It reads more only if they contain no request.
const READ_BYTES: usize = 4 * 1024 * 1024;

/// The last position of a log, and the first position of each of its epochs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEnd {
    pub last: LogPosition,
    pub epoch_starts: Vec<LogPosition>,
}

/// A request for the state of a process's replica of a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescribeRequest {
    pub to: ProcessId,
    pub shard: ShardId,
    /// If set, the response lists the requests that this other log lacks: at most `limit`, starting after `after`.
    pub beside: Option<LogEnd>,
    pub after: Option<LogPosition>,
    pub limit: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescribeResponse {
    pub from: ProcessId,
    /// `None` if the process has no readable replica of the shard.
    pub copy: Option<DescribedReplica>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescribedReplica {
    pub log: LogEnd,
    /// The highest epoch that the replica has promised to a failover.
    pub promise: Epoch,
    /// True if the replica has not failed and is not being rebuilt.
    pub complete: bool,
    /// The number of records in the replica's orphan log.
    pub orphans: u64,
    pub beyond: Option<Beyond>,
}

/// The part of a replica's log that another log lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Beyond {
    /// The divergence point: the last record that both logs have.
    pub cut: LogPosition,
    /// The number of records after `cut`, including those that are not client requests.
    pub records: u64,
    /// The client requests after `cut`, in log order.
    pub requests: Vec<(LogPosition, RequestId)>,
    /// True if more requests may follow the last listed one.
    pub more: bool,
    /// True if the log was trimmed past `cut`. The trimmed requests are not listed.
    pub trimmed: bool,
}

/// Lists the part of the local log that the log in `request.beside` lacks. Runs on a node.
pub fn list_beyond(
    stored: &dyn Stored,
    shard: ShardId,
    generation: u32,
    base: LogPosition,
    mine: &LogEnd,
    request: &DescribeRequest,
) -> Result<Option<Beyond>, StoreError> {
    let Some(other) = &request.beside else {
        return Ok(None);
    };
    let cut = branch::divergence_point(
        &mine.epoch_starts,
        mine.last,
        &other.epoch_starts,
        other.last,
    );
    let limit = (request.limit as usize).min(LACKING_MAX);
    // The page cursor may be on another replica's branch, so only the order of log positions can determine what follows
    // it.
    let after = request.after.unwrap_or(cut);
    let before = branch::end_before(&mine.epoch_starts, mine.last, after).min(after);
    let mut next = cut.max(base).max(before).version;
    let (mut requests, mut read) = (Vec::new(), 0);
    // With a limit of zero, skip reading the log.
    while limit > 0 && next < mine.last.version && requests.len() <= limit {
        let enough = read >= READ_BYTES && !requests.is_empty();
        if enough {
            break;
        }
        let records = stored.records(shard, generation, next.next(), READ_BYTES)?;
        let Some(last) = records.last() else { break };
        next = last.position.version;
        read += records.iter().map(|r| r.bytes.len()).sum::<usize>();
        for encoded in records.iter().filter(|record| record.position <= mine.last) {
            let decoded = Record::decode(&encoded.bytes);
            let (record, _) = decoded.map_err(|malformed| {
                StoreError::Corrupt(format!(
                    "shard {shard}: record {}: {malformed}",
                    encoded.position
                ))
            })?;
            let id = record.request_id();
            let id = id.filter(|_| record.position > after && !record.is_internal());
            requests.extend(id.map(|id| (record.position, id)));
        }
    }
    let more = requests.len() > limit || next < mine.last.version;
    requests.truncate(limit);
    Ok(Some(Beyond {
        cut,
        records: mine.last.version.0.saturating_sub(cut.version.0),
        requests,
        more,
        trimmed: base > cut,
    }))
}

/// A request that the chosen replica lacks, and the replicas that have it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LackingRequest {
    pub pair: LogPosition,
    pub request: RequestId,
    pub at: BTreeSet<ReplicaId>,
}

/// Merges the replicas' responses in log position order. Returns the first `limit` requests, and whether there are
/// more.
pub fn merge_lacking(
    tails: &BTreeMap<ReplicaId, Beyond>,
    limit: usize,
) -> (Vec<LackingRequest>, bool) {
    let mut all: BTreeMap<(LogPosition, RequestId), BTreeSet<ReplicaId>> = BTreeMap::new();
    // Stop at the earliest end of a partial page, because that replica's later requests are unknown.
    let ends = tails.values().filter(|beyond| beyond.more);
    let end = ends
        .filter_map(|b| b.requests.last().map(|(position, _)| *position))
        .min();
    let mut more = end.is_some();
    for (replica, beyond) in tails {
        for request in &beyond.requests {
            all.entry(*request).or_default().insert(*replica);
        }
    }
    let within = |position: &LogPosition| end.is_none_or(|end| *position <= end);
    let mut list = Vec::new();
    for ((position, request), at) in all {
        if list.len() == limit || !within(&position) {
            more = true;
            break;
        }
        list.push(LackingRequest {
            pair: position,
            request,
            at,
        });
    }
    (list, more)
}

/// A token for the state that the operator saw: the shard's row, the chosen replica, and the log end of each replica
/// that responded. Its text form is `revision-position-digest`.
///
/// The promotion command depends only on this token and the operator's confirmation, so a retried call produces the
/// same command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateToken {
    /// The revision of the shard's row.
    pub revision: Revision,
    /// The end of the chosen replica's log.
    pub chosen_end: LogPosition,
    digest: u64,
}

impl StateToken {
    /// Computes the token. Returns `None` if the chosen replica did not report its log end.
    pub fn compute(
        shard: ShardId,
        row: &ShardRow,
        chosen: ReplicaId,
        ends: &BTreeMap<ReplicaId, Option<LogPosition>>,
    ) -> Option<StateToken> {
        let state = (shard, row.revision, row.primary, chosen, ends);
        Some(StateToken {
            revision: row.revision,
            chosen_end: ends.get(&chosen).copied().flatten()?,
            digest: xxhash_rust::xxh3::xxh3_64(&encode(&state)),
        })
    }
}

impl fmt::Display for StateToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}-{}-{:016x}",
            self.revision, self.chosen_end, self.digest
        )
    }
}

impl FromStr for StateToken {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<StateToken, &'static str> {
        let wrong = "a state is what the command showed, as 217-1.57-9f3c0a55b1e2d4c8";
        let mut parts = text.splitn(3, '-');
        let mut part = || parts.next().ok_or(wrong);
        let revision = part()?.parse().map_err(|_| wrong)?;
        let (epoch, version) = part()?.split_once('.').ok_or(wrong)?;
        let number = |text: &str| text.parse::<u64>().map_err(|_| wrong);
        let chosen_end = LogPosition::new(number(epoch)?, number(version)?);
        let digest = part()?;
        let digest = match digest.len() {
            16 => u64::from_str_radix(digest, 16).map_err(|_| wrong)?,
            _ => return Err(wrong),
        };
        Ok(StateToken {
            revision: Revision(revision),
            chosen_end,
            digest,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outcome::Outcome;
    use crate::record::{Body, Format, RequestBody};
    use crate::store::{Batch, StoreChange};
    use crate::testing::MemoryStore;
    use understudy_proto::ids::{ClientId, NodeId, Sequence, StoreId};

    fn copy(n: u64) -> ReplicaId {
        ReplicaId {
            node: NodeId(n),
            store: StoreId(n.into()),
        }
    }

    fn request(n: u64) -> (LogPosition, RequestId) {
        let client = ClientId::from_parts(1, 0);
        let sequence = Sequence(n);
        (LogPosition::new(1, n), RequestId { client, sequence })
    }

    fn beyond(numbers: std::ops::RangeInclusive<u64>, more: bool) -> Beyond {
        Beyond {
            cut: LogPosition::new(1, 2),
            records: 9,
            requests: numbers.map(request).collect(),
            more,
            trimmed: false,
        }
    }

    #[test]
    fn state_token_round_trips_and_covers_the_displayed_state() {
        let mut row = ShardRow::new(understudy_proto::ids::NamespaceId(1), None);
        row.revision = Revision(217);
        let ends = BTreeMap::from([(copy(1), Some(LogPosition::new(1, 57))), (copy(2), None)]);
        let of = |row: &ShardRow, chosen, ends: &BTreeMap<_, _>| {
            StateToken::compute(ShardId(3), row, chosen, ends)
        };
        let state = of(&row, copy(1), &ends).unwrap();
        let text = state.to_string();
        assert!(text.starts_with("217-1.57-"), "{text}");
        assert_eq!(text.parse(), Ok(state));
        assert_eq!(of(&row, copy(2), &ends), None);
        let mut came_back = ends.clone();
        came_back.insert(copy(2), Some(LogPosition::new(1, 90)));
        assert_ne!(of(&row, copy(1), &came_back), Some(state));
        row.revision = Revision(218);
        assert_ne!(of(&row, copy(1), &ends), Some(state));
        for wrong in [
            "",
            "217",
            "217-1.57",
            "217-157-9f3c0a55b1e2d4c8",
            "217-1.57-9f",
            "x-1.57-9f3c0a55b1e2d4c8",
        ] {
            assert!(wrong.parse::<StateToken>().is_err(), "{wrong}");
        }
    }

    /// Lists up to `limit` requests after `after`, from a log of 100 requests that diverges at version 10.
    fn listed(after: Option<LogPosition>, limit: u32) -> (Vec<u64>, bool) {
        let shard = ShardId(1);
        let mut store = MemoryStore::new();
        let mut changes = Vec::new();
        for n in 1..=100 {
            let (position, id) = request(n);
            let body = RequestBody {
                id,
                fingerprint: 0,
                ops: Vec::new(),
                preconditions: Vec::new(),
                outcome: Outcome::Applied(Default::default()),
                changes: Vec::new(),
                earlier: Vec::new(),
                merged: None,
            };
            let record = Record {
                format: Format::default(),
                shard,
                position,
                previous: LogPosition::ZERO,
                previous_epoch_start: LogPosition::ZERO,
                previous_checksum: 0,
                time_ms: 0,
                body: Body::Request(Box::new(body)),
            };
            changes.push(StoreChange::AppendRecord {
                generation: 0,
                record: record.encode(),
            });
        }
        let number = 1;
        let batch = Batch {
            shard,
            number,
            changes,
        };
        store.write(batch).unwrap();
        store.sync();
        let log = |last| LogEnd {
            last,
            epoch_starts: vec![LogPosition::new(1, 1)],
        };
        let describe = DescribeRequest {
            to: ProcessId {
                node: NodeId(1),
                store: StoreId(1),
                incarnation: understudy_proto::ids::Incarnation(1),
            },
            shard,
            beside: Some(log(LogPosition::new(1, 10))),
            after,
            limit,
        };
        let mine = log(LogPosition::new(1, 100));
        let tail = super::list_beyond(&store, shard, 0, LogPosition::ZERO, &mine, &describe);
        let tail = tail.unwrap().unwrap();
        assert_eq!((tail.cut, tail.records), (LogPosition::new(1, 10), 90));
        let versions = tail.requests.iter().map(|(position, _)| position.version.0);
        (versions.collect(), tail.more)
    }

    #[test]
    fn listing_resumes_after_the_previous_page() {
        assert_eq!(listed(None, 3), (vec![11, 12, 13], true));
        assert_eq!(
            listed(Some(LogPosition::new(1, 13)), 2),
            (vec![14, 15], true)
        );
        assert_eq!(
            listed(Some(LogPosition::new(1, 98)), 3),
            (vec![99, 100], false)
        );
        // The previous page ended on another replica's longer branch. Only higher log positions are listed.
        assert_eq!(listed(Some(LogPosition::new(1, 300)), 3), (vec![], false));
        // With a limit of zero, only the count is returned.
        assert_eq!(listed(None, 0), (vec![], true));
    }

    #[test]
    fn merged_list_has_no_gaps() {
        let tails = BTreeMap::from([
            (copy(1), beyond(3..=6, true)),
            (copy(2), beyond(3..=8, false)),
        ]);
        let (list, more) = merge_lacking(&tails, 100);
        let versions: Vec<u64> = list.iter().map(|l| l.pair.version.0).collect();
        // Whether the first replica has 1.7 is unknown until its next page.
        assert_eq!((versions, more), (vec![3, 4, 5, 6], true));
        assert!(list.iter().all(|l| l.at.len() == 2));
        let (list, more) = merge_lacking(&tails, 2);
        assert_eq!((list.len(), more), (2, true));
        let tails = BTreeMap::from([(copy(2), beyond(3..=8, false))]);
        let (list, more) = merge_lacking(&tails, 100);
        assert_eq!((list.len(), more), (6, false));
    }
}
