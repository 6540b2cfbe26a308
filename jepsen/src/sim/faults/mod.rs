//! Faults as data. A plan is drawn from the seed before the cluster exists, so the same plan can be run on another
//! cluster.
//!
//! A plan names nodes, managers and shards only by index. `apply` executes it, and skips a fault that is impossible
//! when it is due, for example because the node is already down. `undo` ends the faults.
//! `forced_promotion` models the operator's actions.

mod apply;
mod follow_up;
mod forced_promotion;
mod links;
mod lost_stores;
mod plan;
mod survivors;
mod undo;

pub use follow_up::{FollowUpState, FollowUps, Moment, Trigger};
pub use forced_promotion::ForcedPromotion;
pub use plan::{ClusterSize, FaultMix, FaultPlan};
pub use undo::Undo;

use serde::{Deserialize, Serialize};

/// One fault with its start time and duration.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Fault {
    pub at_us: u64,
    pub lasts_us: u64,
    pub what: FaultKind,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultKind {
    /// The process crashes, loses unsynced data, and restarts afterwards. With `seen`, its agent reports the exit.
    CrashNode {
        node: usize,
        seen: bool,
    },
    /// Like `CrashNode`, but the node's packets in flight are lost too.
    NodeLosesPower {
        node: usize,
    },
    /// The shard's current primary crashes.
    CrashPrimary {
        shard: u32,
        seen: bool,
    },
    /// Several nodes crash at once.
    CrashNodes {
        nodes: Vec<usize>,
    },
    CrashManager {
        manager: usize,
    },
    /// The current leader of the managers crashes.
    CrashLeader,
    /// The leader transfers its leadership.
    TransferLeadership,
    /// The process is paused while its clock keeps running. Packets for it are queued.
    PauseNode {
        node: usize,
    },
    PausePrimary {
        shard: u32,
    },
    PauseLeader,
    /// The node is partitioned from all other endpoints.
    IsolateNode {
        node: usize,
    },
    IsolateManager {
        manager: usize,
    },
    IsolateLeader,
    /// A partition between the nodes in `first` and the others. Managers and clients stay on the side of `first`.
    Halves {
        first: Vec<usize>,
    },
    /// Packets from `from` to `to` are lost. The other direction works.
    OneWay {
        from: usize,
        to: usize,
    },
    /// Packets from `from` to `to` are delayed by `delay_us`.
    SlowLink {
        from: usize,
        to: usize,
        delay_us: u64,
    },
    /// The node's disk is full, and its process reports that.
    DiskFull {
        node: usize,
    },
    /// All nodes and managers crash at once.
    PowerCut,
    /// The node's machine is replaced by an empty one. Afterwards the old machine is started again in its place.
    OldMachine {
        node: usize,
    },
    /// The operator deletes a namespace and recreates it under the same name.
    MadeAgain,
    /// The operator changes each namespace to its other mode.
    ChangeMode,
    ChangeLease {
        lease_ms: u64,
    },
    /// The operator sets the number of replicas of each namespace.
    ChangeCopies {
        copies: u32,
    },
    /// The process is told to stop gracefully. Afterwards it is killed if it still runs, and restarts.
    StopNode {
        node: usize,
    },
    /// The operator begins the next growth of the namespace.
    Grow,
    CancelGrowth,
    /// The operator removes the cap on the feature level, which is the last step of an upgrade.
    RemoveLevelCap,
    /// The operator wrongly declares the node's store lost, or names the store of `other` by mistake, and notices
    /// later.
    GivesUp {
        node: usize,
        other: Option<usize>,
    },
    /// The shard's primary reaches clients and managers, but no other node.
    PrimaryAlone {
        shard: u32,
    },
    /// These nodes are partitioned from the managers.
    NodesFromManagers {
        nodes: Vec<usize>,
    },
    /// The leader and the shard's primary reach only each other and the clients. With `returns`, the old leader is
    /// re-elected when the fault ends, before it has applied the entries that it missed.
    LeaderWithPrimary {
        shard: u32,
        returns: bool,
    },
    /// The links between these nodes and the managers lose many packets.
    Flaky {
        nodes: Vec<usize>,
        loss_permille: u32,
    },
    /// All nodes are partitioned from the managers for longer than a lease. Afterwards only the primary's links to them
    /// stay lossy, so the primary reappears while its failover is in progress.
    Flicker {
        shard: u32,
        loss_permille: u32,
    },
    /// The operator drains the node, and later cancels the drain.
    Drain {
        node: usize,
    },
    /// The managers are partitioned from each other.
    ManagersApart,
    /// The whole network loses, duplicates and delays packets.
    Noise {
        loss_permille: u32,
        repeat_permille: u32,
        delay_max_us: u64,
    },
    /// A disk write fails, and the process exits.
    DiskFails {
        node: usize,
    },
    /// The disk stalls for a while.
    DiskHangs {
        node: usize,
    },
    /// The operator moves the shard's primary to another replica.
    Transfer {
        shard: u32,
    },
    /// The node's data directory is lost, and the node restarts with a new store.
    LoseStore {
        node: usize,
    },
    /// All managers crash or are paused for longer than a lease.
    NoManagers {
        paused: bool,
    },
    /// The shard's primary reaches no manager, and one of its witnesses is down. So it has no lease, although the other
    /// replicas still hear it.
    NeitherLease {
        shard: u32,
    },
    /// A primary whose predecessor on the same node crashed is paused just when the predecessor's exit report is
    /// repeated.
    PauseSuccessor,
    /// The disk stops taking writes, and the process stays up to report that. Afterwards it restarts on a working disk.
    StoreFails {
        node: usize,
    },
    /// The shard's primary or one of its secondaries reads corrupt data `times` times, and its process stays up.
    CopyBreaks {
        shard: u32,
        primary: bool,
        times: u32,
    },
    /// The node's replica misses some of the primary's records, requests them, and turns out to have a different log.
    LogDiffers {
        shard: u32,
        node: usize,
    },
    /// Many packets from the other nodes to this node are lost.
    LossyNode {
        node: usize,
        loss_permille: u32,
    },
    /// One replica of the shard is partitioned and falls behind. Then the others crash for `away_us`, and the operator
    /// forces the promotion of the remaining one. With `lose`, the others come back with empty disks.
    LeftAlone {
        shard: u32,
        away_us: u64,
        lose: bool,
    },
    /// The shard's primary reaches no manager and keeps serving on its witnesses' lease. The operator believes that it
    /// is gone, and forces the promotion of another replica without declaring the primary stopped.
    ForcedBeside {
        shard: u32,
    },
}
