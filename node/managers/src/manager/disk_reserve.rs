//! Keeps the last free space of a manager's disk for failovers and leases.

use crate::raft::Group;
use understudy_proto::failure::{Failure, Reason};
use understudy_runtime::free_space::below_reserves;

const RESERVE_BYTES: u64 = 128 * 1024 * 1024;

/// Returns a warning if less than twice the reserve is free.
pub(super) fn warning(group: &Group) -> Option<String> {
    below_reserves(group.data_dir(), RESERVE_BYTES, 2)
}

/// Refuses a request that enlarges the tables, if less than the reserve is free.
pub(super) fn check(group: &Group) -> Result<(), Failure> {
    below_reserves(group.data_dir(), RESERVE_BYTES, 1)
        .map_or(Ok(()), |why| Err(Failure::no(Reason::StorageFull, why)))
}
