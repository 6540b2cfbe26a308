//! I2: a node acknowledges or serves as primary only while it has a lease, and no two processes hold a lease for a
//! shard at once.
//!
//! The driver reports the lease holders at one instant of global time, each evaluated on its own clock.
//!
//! # Why it holds
//!
//! A primary can hold two kinds of lease, the managers' and the witnesses'. Either one is enough.
//!
//! 1. A lease is for one process in one epoch, and the shard's row names one process per epoch (I1). So two holders
//!    would be in different epochs. The later epoch begins with a promotion, which waits until both leases of earlier
//!    primaries have ended.
//! 2. The managers' lease: the leader grants none once the failover begins, and waits for the longest lease after its
//!    last response to that process. The holder counts its lease from when it sent the heartbeat, so the lease ends
//!    before the leader's wait does. An earlier leader granted leases only while a majority had acknowledged it within
//!    the election timeout. A new leader waits for that timeout plus the longest lease.
//! 3. The witness lease needs responses from every replica that may be in the row's witness set: those in the newest
//!    row that the primary knows, and those that it requested to add. A replica enters the set only by such a request,
//!    at exactly the revision that the primary knew. The last witness leaves only after the primary has released the
//!    lease. So sealing one witness ends the lease. A witness accepts a seal only when a whole lease length has passed
//!    since it last responded to a beacon. It then responds to no more beacons of that epoch. After a restart it waits
//!    for the longest lease, which covers the responses of its earlier processes.
//! 4. A restarted process is not the one that the row names. It requests a new epoch, and holds no lease until then.

use super::{Checked, Violation};
use std::collections::BTreeSet;
use understudy_proto::{Epoch, ProcessId, ReplicaId, ShardId};

/// A process that holds a lease now, from the managers or from its witnesses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Holder {
    pub process: ProcessId,
    pub epoch: Epoch,
}

pub(super) fn check_one_holder(shard: ShardId, holders: &[Holder]) -> Checked {
    match holders {
        [one, rest @ ..] if rest.iter().any(|other| other.process != one.process) => {
            let each = holders
                .iter()
                .map(|h| format!("{} in epoch {}", h.process, h.epoch));
            let list = each.collect::<Vec<_>>().join(", ");
            Err(Violation::new(
                "I2",
                format!("shard {shard}: leases are held by {list}"),
            ))
        }
        _ => Ok(()),
    }
}

/// Checks that every lease holder is the primary in the newest row. Another is promoted only after both leases have
/// ended.
pub(super) fn holder_is_primary(
    shard: ShardId,
    holders: &[Holder],
    primary: Option<(ProcessId, Epoch)>,
) -> Checked {
    for holder in holders {
        if let Some((process, epoch)) = primary
            && process != holder.process
        {
            let what = format!(
                "shard {shard}: {} holds a lease of epoch {}, but {process} is the primary of epoch {epoch}",
                holder.process, holder.epoch
            );
            return Err(Violation::new("I2", what));
        }
    }
    Ok(())
}

/// Checks that a holder of the witness lease requires responses from every replica whose promise would end that lease.
pub(super) fn needs_every_witness(
    shard: ShardId,
    process: ProcessId,
    witnesses: &BTreeSet<ReplicaId>,
    required: &BTreeSet<ReplicaId>,
) -> Checked {
    if !witnesses.is_empty() && witnesses.is_subset(required) {
        return Ok(());
    }
    let what = format!(
        "shard {shard}: {process} has a lease from {required:?}, but the witness set is {witnesses:?}"
    );
    Err(Violation::new("I2", what))
}

pub(super) fn served_inside_its_lease(
    process: ProcessId,
    shard: ShardId,
    serving: Option<Epoch>,
    has_lease: bool,
) -> Checked {
    match serving {
        Some(_) if has_lease => Ok(()),
        Some(epoch) => {
            let what = format!("shard {shard}: {process} serves in epoch {epoch} without a lease");
            Err(Violation::new("I2", what))
        }
        None => {
            let what =
                format!("shard {shard}: {process} responds as primary but is not the primary");
            Err(Violation::new("I2", what))
        }
    }
}
