//! I4: two replicas with the same (shard, epoch, version) have the same record there, and the same log before it.
//!
//! Each record contains its predecessor's checksum, so equal bytes imply equal logs up to that record.
//!
//! # Why it holds
//!
//! A replica accepts a record only if it is the next one in its log, and from the promised epoch or a later one. Each
//! record contains the running checksum of the log before it, which the replica compares with its own. When a replica
//! begins to follow a primary, the two logs are compared by their epoch starts. Up to the smaller end of the highest
//! epoch that both have, one primary wrote both logs (I3). The replica first undoes all its records after that point.

use super::{Branches, Checked, Violation};
use crate::record::EncodedRecord;
use understudy_proto::{ReplicaId, ShardId};

pub(super) fn same_record(
    branches: &mut Branches,
    replica: ReplicaId,
    shard: ShardId,
    record: &EncodedRecord,
) -> Checked {
    if branches.insert(shard, record)? {
        return Ok(());
    }
    let position = record.position;
    let what = format!(
        "shard {shard} at {replica}: {position} differs from the record at that position elsewhere"
    );
    Err(Violation::new("I4", what))
}
