//! Tests forced promotions in the leader: what it waits for, which replica it promotes, and what survives a change of
//! leader.

use super::rules::{LeaderHarness, S1};
use crate::cluster_control::builders::force_promotion;
use understudy_proto::ids::*;
use understudy_protocol::control::message::*;
use understudy_protocol::control::{Action, Awaited, Input};
use understudy_protocol::tables::*;

/// Longer than the failure detection timeout and any lease.
const LONG_MS: u64 = 4_000;

impl LeaderHarness {
    fn copy(&self, n: u64) -> ReplicaId {
        self.process(n).copy()
    }

    /// Applies the operator's `ForcePromotion` command and notifies the leader.
    fn force(
        &mut self,
        n: u64,
        min_position: LogPosition,
        primary_stopped: bool,
    ) -> Result<CommandResponse, Refusal> {
        let row = self.row(S1);
        let revision = row.revision;
        let forced = Forced {
            copy: self.copy(n),
            least: min_position,
            stopped: row.primary.filter(|_| primary_stopped),
        };
        let command = force_promotion(S1, revision, forced);
        let response = self.apply(command).response;
        self.step(Input::TablesChanged);
        response
    }

    fn respond_to_seal(&mut self, n: u64, outcome: SealOutcome) {
        let epoch = self.row(S1).begun.expect("a begun failover").epoch;
        let from = self.process(n);
        let seals = vec![(Claim { shard: S1, epoch }, outcome)];
        self.step(Input::SealResponse(SealResponse { from, seals }));
    }

    fn waits_for(&self) -> Vec<Awaited> {
        let failover = self.controller.failover(self.now, &self.tables, S1);
        failover.expect("a failover is under way").waits_for
    }
}

/// Returns the response of a replica that has promised, and whose log ends at `version` of epoch 1.
fn sealed(version: u64) -> SealOutcome {
    SealOutcome::Sealed {
        last: LogPosition::new(1, version),
    }
}

/// Starts a failover by silencing the shard's primary. Returns the nodes of the two secondaries.
fn with_silent_primary() -> (LeaderHarness, u64, u64) {
    let mut harness = LeaderHarness::new();
    let others = harness.secondaries(S1);
    harness.run(LONG_MS, &others);
    assert!(harness.row(S1).begun.is_some());
    (harness, others[0], others[1])
}

#[test]
fn the_chosen_replica_is_promoted_though_another_has_more() {
    let (mut harness, longer, shorter) = with_silent_primary();
    harness
        .force(shorter, LogPosition::new(1, 3), false)
        .unwrap();
    harness.respond_to_seal(longer, sealed(9));
    assert_eq!(harness.row(S1).epoch, Epoch(1));
    harness.respond_to_seal(shorter, sealed(3));
    let row = harness.row(S1);
    assert_eq!((row.epoch, row.forced), (Epoch(2), Some(Epoch(2))));
    assert_eq!(harness.primary(S1), shorter);
    // Both other replicas may have records that the new primary lacks. The one that promised becomes a witness.
    let cut = &harness.row(S1).open_cuts[0];
    assert_eq!(cut.stores.len(), 2);
    assert!(harness.row(S1).witnesses.contains(&harness.copy(longer)));
}

/// Two of three replicas are gone for good, and the third was away for so long that it was marked as joining.
#[test]
fn an_old_replica_is_promoted_when_there_is_no_other() {
    let (mut harness, gone, old) = with_silent_primary();
    let replica = harness.copy(old);
    let revision = harness.row(S1).revision;
    let change = RowChange {
        shard: S1,
        revision,
        op: RowOp::MarkJoining { copy: replica },
    };
    harness.apply(Command::ChangeRows(vec![change]));
    harness.run(LONG_MS, &[old]);
    assert!(harness.force(gone, LogPosition::new(1, 9), false).is_err());
    harness.force(old, LogPosition::new(1, 3), false).unwrap();
    harness.respond_to_seal(old, sealed(3));
    harness.run(LONG_MS, &[old]);
    assert_eq!(harness.row(S1).epoch, Epoch(2));
    assert_eq!(harness.primary(S1), old);
}

#[test]
fn promotion_waits_for_a_witness_unless_the_old_primary_is_declared_stopped() {
    let mut harness = LeaderHarness::new();
    let others = harness.secondaries(S1);
    let (survivor, witness) = (others[0], others[1]);
    // The only witness is gone too, and the remaining replica is not a witness.
    let replica = harness.copy(survivor);
    let revision = harness.row(S1).revision;
    let op = RowOp::DropWitness { copy: replica };
    let change = RowChange {
        shard: S1,
        revision,
        op,
    };
    harness.apply(Command::ChangeRows(vec![change]));
    harness.run(LONG_MS, &[survivor]);
    harness
        .force(survivor, LogPosition::new(1, 1), false)
        .unwrap();
    harness.respond_to_seal(survivor, sealed(5));
    harness.run(LONG_MS, &[survivor]);
    assert_eq!(
        harness.row(S1).epoch,
        Epoch(1),
        "nobody knows that it is over"
    );
    let witness = harness.copy(witness);
    assert_eq!(
        harness.waits_for(),
        vec![Awaited::OneOfTheWitnesses(vec![witness])]
    );
    harness
        .force(survivor, LogPosition::new(1, 1), true)
        .unwrap();
    harness.run(10, &[survivor]);
    assert_eq!(harness.row(S1).epoch, Epoch(2));
    assert_eq!(harness.primary(S1), survivor);
}

#[test]
fn seal_skips_the_lease_wait_if_the_old_primary_is_declared_stopped() {
    let (mut harness, survivor, _) = with_silent_primary();
    harness.respond_to_seal(survivor, SealOutcome::GraceNotOver);
    let revision = harness.row(S1).revision;
    let forced = Forced {
        copy: harness.copy(survivor),
        least: LogPosition::ZERO,
        stopped: harness.row(S1).primary,
    };
    harness.apply(force_promotion(S1, revision, forced));
    let actions = harness.step(Input::TablesChanged);
    let skips_wait = actions.iter().any(|action| match action {
        Action::Seal(request) => request.seals.iter().any(|seal| seal.over),
        _ => false,
    });
    assert!(skips_wait, "{actions:?}");
}

#[test]
fn managers_lease_is_awaited_and_reported() {
    let mut harness = LeaderHarness::new();
    let others = harness.secondaries(S1);
    // The primary itself requests the new epoch, so its lease is still valid when it goes down.
    harness.request_new_epoch(S1);
    let primary = harness.process(harness.primary(S1));
    harness.set_down(primary.node.0);
    harness.force(others[0], LogPosition::ZERO, false).unwrap();
    harness.respond_to_seal(others[0], sealed(4));
    assert_eq!(harness.row(S1).epoch, Epoch(1));
    let awaited = harness.waits_for();
    assert!(
        matches!(awaited[..], [Awaited::LeaseOfTheManagers { .. }]),
        "{awaited:?}"
    );
    harness.run(LONG_MS, &others);
    assert_eq!(harness.primary(S1), others[0]);
}

#[test]
fn new_leader_continues_a_forced_promotion() {
    let (mut harness, longer, shorter) = with_silent_primary();
    harness
        .force(shorter, LogPosition::new(1, 3), true)
        .unwrap();
    harness.respond_to_seal(longer, sealed(9));
    harness.elect();
    harness.respond_to_seal(longer, sealed(9));
    assert_eq!(harness.row(S1).epoch, Epoch(1), "the choice stands");
    assert_eq!(
        harness.waits_for(),
        vec![Awaited::Seal(harness.copy(shorter))]
    );
    harness.respond_to_seal(shorter, sealed(3));
    // The operator's declaration that the old primary is stopped survives too, so the new leader does not wait.
    assert_eq!(harness.primary(S1), shorter);
}

#[test]
fn replica_with_less_than_the_operator_saw_is_not_promoted() {
    let (mut harness, survivor, other) = with_silent_primary();
    harness
        .force(survivor, LogPosition::new(1, 3), true)
        .unwrap();
    harness.respond_to_seal(survivor, sealed(2));
    harness.run(LONG_MS, &[survivor, other]);
    assert_eq!(harness.row(S1).epoch, Epoch(1));
    let (have, shown) = (LogPosition::new(1, 2), LogPosition::new(1, 3));
    assert_eq!(
        harness.waits_for(),
        vec![Awaited::AsMuchAsShown { have, shown }]
    );
    // The operator checks again and repeats the command.
    harness
        .force(survivor, LogPosition::new(1, 2), true)
        .unwrap();
    harness.run(10, &[survivor, other]);
    assert_eq!(harness.primary(S1), survivor);
}

#[test]
fn repeated_command_with_the_same_id_runs_once() {
    let (mut harness, survivor, _) = with_silent_primary();
    let revision = harness.row(S1).revision;
    let forced = Forced {
        copy: harness.copy(survivor),
        least: LogPosition::ZERO,
        stopped: harness.row(S1).primary,
    };
    let command = force_promotion(S1, revision, forced);
    let first = harness.apply(command.clone());
    let client = ClientId::from_parts(1, 0);
    let sequence = Sequence(harness.index);
    let id = RequestId { client, sequence };
    harness.index += 1;
    let index = harness.index;
    let repeated = harness.tables.apply(index, &Envelope { id, command });
    assert!(repeated.duplicate && repeated.response == first.response);
    assert!(first.response.is_ok());
}
