//! An assignment request from a primary takes effect only on the revision of the row that it saw, and not during a
//! failover.

use super::*;
use crate::cluster_control::builders::{complete_request, drop_request, in_sync_with_minimum};

pub(super) const IN_SYNC: ShardId = ShardId(3);

impl LeaderHarness {
    fn request_for_secondary(
        &mut self,
        shard: ShardId,
        assignment_request: impl Fn(Epoch, Revision, ReplicaId) -> AssignmentRequest,
    ) -> ReplicaId {
        let row = self.row(shard);
        let (epoch, revision, replica) = (row.epoch, row.revision, row.secondaries[0]);
        self.send_request(shard, assignment_request(epoch, revision, replica));
        replica
    }

    pub(super) fn send_request(&mut self, shard: ShardId, assignment_request: AssignmentRequest) {
        let mut request = self.heartbeat(self.primary(shard));
        request.asks = vec![assignment_request];
        self.send(request);
        self.step(Input::TablesChanged);
    }

    /// Adds an in_sync shard to the default cluster.
    pub(super) fn with_in_sync() -> LeaderHarness {
        let mut harness = LeaderHarness::new();
        let settings = in_sync_with_minimum(2);
        harness.create("in_sync", 1, settings);
        harness.step(Input::TablesChanged);
        assert_eq!(harness.row(IN_SYNC).in_sync.len(), 3);
        harness
    }
}

pub(super) fn drop_in_sync(
    epoch: Epoch,
    revision: Revision,
    replica: ReplicaId,
) -> AssignmentRequest {
    drop_request(IN_SYNC, epoch, revision, replica)
}

#[test]
fn request_based_on_an_older_row_has_no_effect() {
    let mut harness = LeaderHarness::new();
    let row = harness.row(S1).clone();
    let (epoch, replica) = (row.epoch, row.secondaries[0]);
    let mark = |revision| AssignmentRequest::MarkJoining {
        shard: S1,
        epoch,
        revision,
        copy: replica,
    };
    let complete = |revision| complete_request(S1, epoch, revision, replica);
    harness.send_request(S1, mark(row.revision));
    assert!(harness.row(S1).joining.contains(&replica));
    // A stale request: the replica was complete once, but now lacks trimmed records.
    harness.send_request(S1, complete(row.revision));
    assert!(harness.row(S1).joining.contains(&replica));
    let joining = harness.row(S1).revision;
    harness.send_request(S1, complete(joining));
    assert!(harness.row(S1).is_secondary(replica));
    // A stale request: the replica was far behind once.
    harness.send_request(S1, mark(row.revision));
    assert!(harness.row(S1).is_secondary(replica));
    // Some older versions do not send the revision.
    harness.send_request(S1, mark(Revision::ZERO));
    assert!(harness.row(S1).joining.contains(&replica));
}

#[test]
fn a_member_leaves_at_its_primarys_request_but_not_in_a_failover() {
    let mut harness = LeaderHarness::with_in_sync();
    let dropped = harness.request_for_secondary(IN_SYNC, drop_in_sync);
    assert!(!harness.row(IN_SYNC).in_sync.contains(&dropped));

    let mut harness = LeaderHarness::with_in_sync();
    harness.request_new_epoch(IN_SYNC);
    // A replica that promised the next epoch is silent towards the old primary, and may be the only candidate.
    let sealed = harness.request_for_secondary(IN_SYNC, drop_in_sync);
    assert!(harness.row(IN_SYNC).in_sync.contains(&sealed));
}
