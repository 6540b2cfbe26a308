//! The messages between nodes, agents and the managers' leader, apart from commands to the tables.
//!
//! Any message may be lost, duplicated, delayed or reordered, so the receiver checks the ids in it. Field and variant
//! names are part of the wire format. A *seal* makes a replica *promise* to reject records from earlier epochs. A
//! *witness* is a replica that grants its primary a lease by responding to lease requests (beacons).

use crate::features::FeatureLevel;
use crate::shard::effect::SealedReplica;
use crate::time::{ClusterTime, Duration, Instant};
use crate::writers::WriterShares;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::collections::BTreeSet;
use understudy_proto::ids::{
    ClientId, Epoch, Incarnation, LogPosition, NamespaceId, NodeId, ProcessId, ReplicaId, Revision,
    ShardId,
};

use crate::tables::LaunchId;

/// The maximum number of replica reports per heartbeat. The rest go with later heartbeats.
pub const REPORTS_PER_HEARTBEAT_MAX: usize = 4_096;
/// The maximum number of namespaces whose conflicts a heartbeat counts. The rest follow when these are resolved.
pub const CONFLICT_COUNTS_PER_HEARTBEAT_MAX: usize = 64;
/// The maximum number of namespaces whose transactions in doubt a heartbeat counts. Those with the oldest come first.
pub const IN_DOUBT_COUNTS_PER_HEARTBEAT_MAX: usize = 64;
/// The maximum number of client ids per heartbeat. The rest go with later heartbeats.
pub const CLIENTS_PER_HEARTBEAT_MAX: usize = 1_024;
/// The maximum number of assignment requests per heartbeat. The rest go with later heartbeats.
pub const REQUESTS_PER_HEARTBEAT_MAX: usize = 1_024;
/// The maximum number of shards with writer statistics per heartbeat. The rest go with later heartbeats.
pub const WRITERS_PER_HEARTBEAT_MAX: usize = 64;
/// The maximum number of shards per seal or hand-over request.
pub const SHARDS_PER_REQUEST_MAX: usize = 1_024;
/// The maximum number of deletable replicas per heartbeat response.
pub const DELETABLE_PER_RESPONSE_MAX: usize = 1_024;
/// The maximum number of broken links per heartbeat response.
pub const BROKEN_LINKS_PER_RESPONSE_MAX: usize = 16;

/// Encodes a message as MessagePack with named fields.
pub fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    rmp_serde::to_vec_named(message).expect("messages are always encodable as MessagePack")
}

/// Decodes the output of [`encode`].
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    rmp_serde::from_slice(bytes).map_err(|e| e.to_string())
}

/// A shard and an epoch in which a process acts, or wants to act, as its primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Claim {
    pub shard: ShardId,
    pub epoch: Epoch,
}

/// A digest of a set of claims. Both sides compute it, and the list is sent only if the digests differ.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimDigest {
    pub count: u32,
    /// The XOR of all claims' hashes, so that adding and removing a claim are equally cheap.
    pub hash: u64,
}

impl ClaimDigest {
    pub fn add(&mut self, claim: Claim) {
        self.count += 1;
        self.hash ^= hash(claim);
    }

    pub fn remove(&mut self, claim: Claim) {
        assert!(
            self.count > 0,
            "cannot remove {claim:?} from an empty digest"
        );
        self.count -= 1;
        self.hash ^= hash(claim);
    }
}

impl FromIterator<Claim> for ClaimDigest {
    fn from_iter<I: IntoIterator<Item = Claim>>(claims: I) -> ClaimDigest {
        let mut digest = ClaimDigest::default();
        claims.into_iter().for_each(|c| digest.add(c));
        digest
    }
}

fn hash(claim: Claim) -> u64 {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&claim.shard.0.to_be_bytes());
    bytes[8..].copy_from_slice(&claim.epoch.0.to_be_bytes());
    xxhash_rust::xxh3::xxh3_64(&bytes)
}

/// A node's report on its replica of a shard. Sent on each change, and repeated until a leader acknowledges it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaReport {
    pub shard: ShardId,
    /// False if the replica was deleted or never existed.
    pub present: bool,
    pub last: LogPosition,
    /// The highest epoch that the replica has promised or seen.
    pub promised: Epoch,
    /// The newest epoch whose primary the replica follows, after moving all divergent records to its orphan log. A
    /// primary reports its own epoch.
    pub followed: Epoch,
    /// The number of records in the replica's orphan log.
    pub orphans: u64,
    /// True if the replica's contents are unusable and must be replaced by a snapshot.
    #[serde(default)]
    pub damaged: bool,
    /// A counter that rises while the replica stores a snapshot or a delta, or undoes records. It shows progress while
    /// `last` does not rise, and is zero at other times.
    #[serde(default)]
    pub transfer_batches: u64,
    /// The copy into the shard's children, while its namespace grows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub split: Option<SplitReport>,
}

/// The state of a replica's copy into its shard's children.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SplitReport {
    /// Identifies the growth.
    pub first_child: ShardId,
    pub stage: SplitStage,
    /// The size of the keys and objects that were copied so far.
    pub copied_bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SplitStage {
    Copying,
    /// The children have all data, and receive every further change.
    Copied,
    /// The replica is sealed. The children are durable, and reflect its whole log.
    Sealed,
    Blocked(SplitObstacle),
}

/// A reason to cancel a growth.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SplitObstacle {
    /// The node's disk is nearly full.
    DiskSpace,
    /// The namespace has subscribers, or updates that wait for their consent.
    Subscribers,
}

impl ReplicaReport {
    /// Returns whether the two reports differ at most in the replica's progress.
    pub fn differs_only_in_progress(&self, other: &ReplicaReport) -> bool {
        let aligned = ReplicaReport {
            last: other.last,
            transfer_batches: other.transfer_batches,
            split: self.split.map(|split| SplitReport {
                copied_bytes: other.split.map_or(0, |it| it.copied_bytes),
                ..split
            }),
            ..*self
        };
        aligned == *other
    }
}

/// One direction between two nodes: the stream that `from` opens to the internal port of `to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Link {
    pub from: NodeId,
    pub to: NodeId,
}

/// The replication traffic that a node has received within the last lease.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkReport {
    /// The nodes from which any bytes have arrived.
    pub heard: BTreeSet<NodeId>,
    /// The nodes in `heard` from which no complete message has arrived, because a large one is in transit.
    pub partial: BTreeSet<NodeId>,
}

/// A primary's request to the managers to change its shard's assignment. Repeated until the shard's row shows the
/// change.
///
/// A request with a `revision` applies only if the row still has that revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AssignmentRequest {
    /// The primary needs an epoch of `at_least` or higher, because it restarted or found a higher promise.
    NewEpoch {
        shard: ShardId,
        epoch: Epoch,
        at_least: Epoch,
    },
    /// Makes a joining replica a secondary. The replica has everything, and the primary retains its log for it as for a
    /// secondary. Older versions send revision zero.
    Complete {
        shard: ShardId,
        epoch: Epoch,
        #[serde(default)]
        revision: Revision,
        copy: ReplicaId,
    },
    /// Demotes a secondary to joining, because it is being rebuilt or lacks records that must be trimmed. Older
    /// versions send revision zero.
    MarkJoining {
        shard: ShardId,
        epoch: Epoch,
        #[serde(default)]
        revision: Revision,
        copy: ReplicaId,
    },
    /// Adds a replica to the in-sync set. It has all committed records, and the primary already requires its
    /// acknowledgements.
    AddInSync {
        shard: ShardId,
        epoch: Epoch,
        revision: Revision,
        copy: ReplicaId,
    },
    /// Removes a replica that sends no acknowledgements from the in-sync set.
    DropInSync {
        shard: ShardId,
        epoch: Epoch,
        revision: Revision,
        copy: ReplicaId,
    },
    /// Makes a secondary a witness. It responds to beacons, and the primary already requires its responses.
    AddWitness {
        shard: ShardId,
        epoch: Epoch,
        revision: Revision,
        copy: ReplicaId,
    },
    /// Removes a witness that does not respond or is not a secondary. If it is the last one, the primary has released
    /// the witness lease.
    DropWitness {
        shard: ShardId,
        epoch: Epoch,
        revision: Revision,
        copy: ReplicaId,
    },
    /// Hands the shard over to `to`, because the primary's objects differ from those of replicas that agree with each
    /// other.
    HandOver {
        shard: ShardId,
        epoch: Epoch,
        to: ReplicaId,
    },
}

impl AssignmentRequest {
    pub fn shard(&self) -> ShardId {
        match self {
            AssignmentRequest::NewEpoch { shard, .. }
            | AssignmentRequest::Complete { shard, .. }
            | AssignmentRequest::MarkJoining { shard, .. }
            | AssignmentRequest::AddInSync { shard, .. }
            | AssignmentRequest::DropInSync { shard, .. }
            | AssignmentRequest::AddWitness { shard, .. }
            | AssignmentRequest::DropWitness { shard, .. }
            | AssignmentRequest::HandOver { shard, .. } => *shard,
        }
    }

    /// Returns the replica that would gain a role for which its store must be present.
    pub fn added_replica(&self) -> Option<ReplicaId> {
        match self {
            AssignmentRequest::Complete { copy: replica, .. }
            | AssignmentRequest::AddInSync { copy: replica, .. }
            | AssignmentRequest::AddWitness { copy: replica, .. } => Some(*replica),
            _ => None,
        }
    }
}

/// A node's self-reported state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    #[default]
    Serving,
    /// The node is shutting down. Its primaries move away.
    Stopping,
    /// The store is full or damaged. The node's primaries move away, and it gets no new ones.
    StoreUnwell,
    /// The store no longer accepts writes. The process has stopped acting as primary, so failovers need not wait for
    /// its leases.
    StoreFailed,
}

/// A heartbeat from a node's process to the manager that it believes to be the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatRequest {
    pub process: ProcessId,
    /// Starts at 1, and rises with each heartbeat.
    pub sequence: u64,
    /// The node's wall clock.
    pub wall_ms: u64,
    /// `None` if the process does not know the cluster time.
    #[serde(default)]
    pub time: Option<TimeReport>,
    pub condition: Condition,
    pub claims: ClaimDigest,
    /// The full list of claims. Only sent if a response requested it.
    pub claim_list: Option<Vec<Claim>>,
    /// The term of the last leader that responded. Reports that it acknowledged are not repeated.
    pub term: u64,
    pub reports: Vec<ReplicaReport>,
    /// The pending assignment requests.
    pub asks: Vec<AssignmentRequest>,
    /// The sessions that were active since they were last reported and acknowledged.
    pub active: Vec<ClientId>,
    /// Writer statistics for claimed shards, in round-robin order.
    #[serde(default)]
    pub writers: Vec<WriterShares>,
    /// The highest feature level that the process supports.
    #[serde(default)]
    pub knows: FeatureLevel,
    /// The revision of the tables that the process uses.
    #[serde(default)]
    pub follows: Revision,
    /// Sent twice per lease. Earlier versions never send it.
    #[serde(default)]
    pub links: Option<LinkReport>,
    /// The number of open conflicts at the node's primaries, for each namespace that has any. Only for display.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conflicts: Vec<(NamespaceId, u64)>,
    /// The same for transactions in doubt.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub in_doubt: Vec<(NamespaceId, InDoubt)>,
}

/// The parts of transactions across shards that wait for their decision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InDoubt {
    pub count: u64,
    /// The age of the oldest part, or 0.
    pub oldest_ms: u64,
}

impl InDoubt {
    pub fn merge(self, other: InDoubt) -> InDoubt {
        InDoubt {
            count: self.count.saturating_add(other.count),
            oldest_ms: self.oldest_ms.max(other.oldest_ms),
        }
    }
}

/// A node's cluster time when it sent a heartbeat, from which a new leader continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeReport {
    pub time: ClusterTime,
    /// The term of the leader that last sent the time.
    pub source_term: u64,
    /// The heartbeat was sent after this moment on the monotonic clock of the leader of `stamp_term`.
    pub stamp: Instant,
    pub stamp_term: u64,
}

/// The claims for which a response grants a lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Grants {
    Nothing,
    /// All claims of the heartbeat, apart from `except`.
    AllClaimed {
        except: Vec<Claim>,
    },
    /// Only the listed claims.
    Pairs(Vec<Claim>),
}

/// The leader's response to one heartbeat. The lease counts from when that heartbeat was sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatResponse {
    pub process: ProcessId,
    /// The heartbeat's sequence.
    pub sequence: u64,
    pub outcome: HeartbeatOutcome,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HeartbeatOutcome {
    /// The leader accepted the heartbeat, with all its reports and sessions.
    Taken(AcceptedHeartbeat),
    Refused(HeartbeatRefusal),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptedHeartbeat {
    pub term: u64,
    pub grants: Grants,
    pub lease: Duration,
    pub heartbeat_interval: Duration,
    /// True if the claim digest does not match the tables. The next heartbeat must carry the claim list.
    pub claim_list_wanted: bool,
    /// True if the leader lacks reports. The node must report all its replicas.
    pub full_report_wanted: bool,
    /// The revision of the leader's tables. A node with an older revision must fetch updates.
    pub tables_revision: Revision,
    /// The replicas that the node may delete, each provided that it knows no newer revision of the shard's row.
    pub deletable: Vec<(ShardId, Revision)>,
    /// True if the operator declared the process's store lost.
    #[serde(default)]
    pub store_lost: bool,
    /// Client ids up to this timestamp can no longer be registered, as of `tables_revision`.
    #[serde(default)]
    pub registration_floor_ms: u64,
    /// The broken links from and to the node.
    #[serde(default)]
    pub broken_links: Vec<Link>,
    /// The lower bound of the cluster time, in milliseconds since 1970. 0 if the leader does not know the time yet.
    #[serde(default)]
    pub clock_ms: u64,
    /// The distance to the upper bound.
    #[serde(default)]
    pub clock_spread_ms: u64,
    /// The leader's monotonic clock, for [`TimeReport::stamp`].
    #[serde(default)]
    pub stamp: Instant,
}

/// The reason why a heartbeat was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HeartbeatRefusal {
    /// This manager is not the leader. Try another one: `leader`, if it is known.
    NotLeading { leader: Option<NodeId> },
    /// The node is unknown, and must register.
    Unknown,
    /// The process must exit. A later process or another store is registered for the node, or the cluster uses a
    /// feature level that the process does not support.
    Superseded,
    /// The heartbeat is a duplicate, or a later one arrived first.
    Stale,
}

/// A batch of seals for the replicas on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealRequest {
    pub to: ProcessId,
    pub term: u64,
    pub seals: Vec<Seal>,
    /// The longest lease that was ever configured. A process that has just started waits this long before it promises.
    pub longest: Duration,
}

/// A request to one replica to promise an epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Seal {
    pub shard: ShardId,
    /// The epoch to promise.
    pub epoch: Epoch,
    /// True if the old primary has exited or promised, so that its leases are void. The replica then skips its grace
    /// period.
    pub over: bool,
}

impl Seal {
    pub fn claim(&self) -> Claim {
        Claim {
            shard: self.shard,
            epoch: self.epoch,
        }
    }

    /// Returns the grace period for a [`crate::shard::effect::Seal`].
    pub fn grace(&self, longest: Duration) -> Option<Duration> {
        (!self.over).then_some(longest)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealResponse {
    pub from: ProcessId,
    pub seals: Vec<(Claim, SealOutcome)>,
}

/// The result of one seal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SealOutcome {
    /// The promise is durable, and so is `last`, the replica's last record.
    Sealed { last: LogPosition },
    /// The replica did not promise, because it responded to a beacon or its process started too recently.
    GraceNotOver,
    /// The replica has already promised a higher epoch.
    PromisedHigher { epoch: Epoch },
    /// The node has no replica of the shard.
    NoCopy,
    /// The promise is durable, but the replica is incomplete and must not be promoted.
    SealedIncomplete,
}

impl SealOutcome {
    /// Converts a replica's seal result for the managers. `None` means that the store has no replica of the shard.
    pub fn of(sealed: Option<SealedReplica>) -> SealOutcome {
        match sealed {
            Some(SealedReplica::Promised {
                position,
                complete: true,
                ..
            }) => SealOutcome::Sealed { last: position },
            Some(SealedReplica::Higher { epoch }) => SealOutcome::PromisedHigher { epoch },
            Some(SealedReplica::Promised { .. }) => SealOutcome::SealedIncomplete,
            Some(SealedReplica::GraceNotOver) => SealOutcome::GraceNotOver,
            Some(SealedReplica::NotHandedOver) | None => SealOutcome::NoCopy,
        }
    }
}

/// The leader's view of a failover in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverProgress {
    pub epoch: Epoch,
    /// Empty if the promotion is imminent.
    pub waits_for: Vec<Awaited>,
}

/// A condition that a failover waits for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Awaited {
    /// The start of the failover is not recorded in the tables yet.
    TheTables,
    /// None of these candidates has promised the epoch yet.
    OneOfTheCandidates(Vec<ReplicaId>),
    /// The replica that the operator chose has not promised the epoch yet.
    Seal(ReplicaId),
    /// The replica that the operator chose has a shorter log than was displayed to the operator.
    AsMuchAsShown {
        have: LogPosition,
        shown: LogPosition,
    },
    /// None of these witnesses has promised the epoch, so the old primary may still have their lease. An exit report or
    /// a declaration by the operator also ends this wait.
    OneOfTheWitnesses(Vec<ReplicaId>),
    /// The old primary may still have the managers' lease, for at most `left`.
    LeaseOfTheManagers { left: Duration },
}

/// A request to a primary to hand over: block new requests, wait until the target has the whole log, and promise the
/// new epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandOverRequest {
    pub to: ProcessId,
    pub term: u64,
    pub hand_overs: Vec<HandOver>,
    /// If the target does not acknowledge within this time, the primary continues in its epoch and responds `Failed`.
    pub limit: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandOver {
    pub shard: ShardId,
    pub epoch: Epoch,
    /// The epoch to promise.
    pub new_epoch: Epoch,
    pub target: ReplicaId,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandOverResponse {
    pub from: ProcessId,
    pub hand_overs: Vec<(HandOver, HandOverOutcome)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HandOverOutcome {
    /// The target has everything up to `last`, and the promise is durable.
    Promised { last: LogPosition },
    /// The primary continues in its epoch.
    Failed,
}

impl HandOverOutcome {
    pub fn of(sealed: SealedReplica) -> HandOverOutcome {
        match sealed {
            SealedReplica::Promised { position, .. } => {
                HandOverOutcome::Promised { last: position }
            }
            SealedReplica::Higher { .. }
            | SealedReplica::NotHandedOver
            | SealedReplica::GraceNotOver => HandOverOutcome::Failed,
        }
    }
}

/// An agent's report that the process of one specific launch has exited.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitReport {
    /// The random id that the agent chose for this start of the process, and with which the process registered.
    pub launch: LaunchId,
    /// The node and incarnation as which the process registered, if the agent knows them. They must match the launch.
    pub process: Option<(NodeId, Incarnation)>,
}

/// A request to an agent to restart a process that is silent, or whose store accepts no writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartRequest {
    pub process: ProcessId,
    /// The id by which the agent knows the process. A later launch is left alone.
    pub launch: LaunchId,
    /// host:port of the agent.
    pub agent: String,
}
