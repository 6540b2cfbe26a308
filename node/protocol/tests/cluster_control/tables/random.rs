//! Random commands on two managers.

use super::harness::registration;
use crate::cluster_control::builders::{bind_command, force_promotion, lease_change, raise_clock};
use proptest::prelude::*;
use understudy_proto::ids::*;
use understudy_protocol::control::message;
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::tables::access::*;
use understudy_protocol::tables::command::*;
use understudy_protocol::tables::invariants::violations;
use understudy_protocol::tables::*;

fn copy() -> impl Strategy<Value = ReplicaId> {
    (1..5_u64).prop_map(|n| ReplicaId {
        node: NodeId(n),
        store: StoreId(n.into()),
    })
}

fn process() -> impl Strategy<Value = ProcessId> {
    (copy(), 1..3_u64).prop_map(|(c, i)| ProcessId {
        node: c.node,
        store: c.store,
        incarnation: Incarnation(i),
    })
}

fn op() -> impl Strategy<Value = RowOp> {
    let epoch = || (1..6_u64).prop_map(Epoch);
    prop_oneof![
        (process(), prop::collection::vec(copy(), 0..3)).prop_map(|(primary, secondaries)| {
            RowOp::Place {
                primary,
                secondaries,
            }
        }),
        (epoch(), prop::option::of(copy()))
            .prop_map(|(epoch, preferred)| RowOp::BeginFailover { epoch, preferred }),
        (
            epoch(),
            process(),
            prop::collection::btree_set(copy(), 1..4)
        )
            .prop_map(|(epoch, promoted, sealed)| RowOp::Promote {
                epoch,
                promoted,
                last: LogPosition::ZERO,
                sealed,
                caught_up: Default::default(),
            }),
        (copy(), any::<bool>()).prop_map(|(copy, leaving)| RowOp::AddJoining { copy, leaving }),
        (epoch(), copy()).prop_map(|(epoch, copy)| RowOp::Complete { epoch, copy }),
        copy().prop_map(|copy| RowOp::MarkJoining { copy }),
        copy().prop_map(|copy| RowOp::MarkLeaving { copy }),
        copy().prop_map(|copy| RowOp::Remove { copy }),
        (copy(), epoch()).prop_map(|(copy, followed)| RowOp::CloseCuts { copy, followed }),
        (epoch(), copy()).prop_map(|(epoch, copy)| RowOp::AddInSync { epoch, copy }),
        (epoch(), copy()).prop_map(|(epoch, copy)| RowOp::DropInSync { epoch, copy }),
    ]
}

fn access_change() -> impl Strategy<Value = (String, bool, AccessChange)> {
    let name = || (0..3_u8).prop_map(|n| format!("x{n}"));
    let right = prop_oneof![Just(Right::Read), Just(Right::Admin)];
    let scope = prop_oneof![
        Just(Scope::Cluster),
        name().prop_map(|namespace| Scope::Log { namespace })
    ];
    let grant =
        (name(), scope, right).prop_map(|(name, scope, right)| Grant { name, scope, right });
    let change = prop_oneof![
        any::<bool>().prop_map(|on| AccessChange::Switch { on }),
        grant.clone().prop_map(AccessChange::Grant),
        grant.prop_map(AccessChange::Revoke),
        name().prop_map(|name| AccessChange::RevokeAll { name }),
        (name(), 0..3_u8, 1..300_000_u64).prop_map(|(name, n, until_ms)| {
            let sha256 = [n; 32];
            AccessChange::CreateToken(TokenRow {
                name,
                sha256,
                until_ms,
            })
        }),
        (0..3_u8).prop_map(|n| AccessChange::RevokeToken {
            id: format!("{n:02x}").repeat(6)
        }),
    ];
    (name(), any::<bool>(), change)
}

/// Generates a command, and whether its revisions are corrected before it is applied.
fn command() -> impl Strategy<Value = (Command, bool)> {
    let name = || (0..3_u8).prop_map(|n| format!("x{n}"));
    let client = || (0..4_u64).prop_map(|n| ClientId::from_parts(n * 40_000, n.into()));
    let node = || (1..5_u64).prop_map(NodeId);
    let state = prop_oneof![
        Just(NodeState::Up),
        Just(NodeState::Down),
        Just(NodeState::Suspect)
    ];
    let change = || {
        ((1..5_u64).prop_map(ShardId), op()).prop_map(|(shard, op)| RowChange {
            shard,
            revision: Revision::ZERO,
            op,
        })
    };
    let commands = prop_oneof![
        4 => (1..5_u128, 0..4_u8).prop_map(|(n, l)| Command::RegisterNode(Registration {
            knows: if l == 0 { FeatureLevel::RELEASED } else { FeatureLevel::KNOWN },
            ..registration(&format!("n{n}"), n, &format!("l{l}"))
        })),
        1 => (0..=FeatureLevel::KNOWN.0).prop_map(|to| Command::RaiseFeatureLevel {
            to: FeatureLevel(to),
            membership: Revision::ZERO,
        }),
        1 => (node(), state).prop_map(|(node, state)| Command::SetNodeState { node, revision: Revision::ZERO, state }),
        1 => (node(), any::<bool>()).prop_map(|(node, drain)| Command::DrainNode { node, drain }),
        1 => node().prop_map(|node| Command::RemoveNode { node }),
        1 => (name(), 1..3_u32, any::<bool>()).prop_map(|(name, shards, in_sync)| {
            let mode = if in_sync { ReplicationMode::InSync } else { ReplicationMode::Lazy };
            let settings = NamespaceSettings { mode, ..NamespaceSettings::default() };
            Command::CreateNamespace { name, shards, settings }
        }),
        1 => name().prop_map(|name| Command::DeleteNamespace { name }),
        12 => prop::collection::vec(change(), 1..3).prop_map(Command::ChangeRows),
        1 => copy().prop_map(|copy| Command::DeclareStoreLost { copy }),
        2 => ((1..5_u64).prop_map(ShardId), copy(), any::<bool>()).prop_map(|(shard, copy, stopped)| {
            let incarnation = Incarnation(1);
            let process = ProcessId { node: copy.node, store: copy.store, incarnation };
            let stopped = stopped.then_some(process);
            let forced = Forced { copy, least: LogPosition::ZERO, stopped };
            Command::ForcePromotion { shard, revision: Revision::ZERO, forced }
        }),
        1 => client().prop_map(|client| Command::RegisterSession { client }),
        1 => client().prop_map(|client| Command::CloseSession { client }),
        1 => (0..200_000_u64).prop_map(|to_ms| Command::RaiseClock { from_ms: 0, to_ms, step: false }),
        1 => (name(), prop::option::of(1..50_000_u64)).prop_map(|(name, lease_ms)| bind_command(&name, "h:1", lease_ms)),
        1 => name().prop_map(|name| Command::Unbind { name, revision: None }),
        2 => access_change().prop_map(|(by, certified, change)| {
            let by = Administrator { name: by, certified };
            Command::ChangeAccess { by, change }
        }),
        1 => (700..3_000_u64).prop_map(|lease| Command::SetSettings(lease_change(lease))),
    ];
    (commands, prop::bool::weighted(0.9))
}

fn with_right_revisions(tables: &Tables, command: Command) -> Command {
    match command {
        Command::ChangeRows(mut list) => {
            for change in &mut list {
                let row = tables.shard(change.shard);
                change.revision = row.map_or(Revision::ZERO, |r| r.revision);
            }
            Command::ChangeRows(list)
        }
        Command::ForcePromotion { shard, forced, .. } => {
            let revision = tables.shard(shard).map_or(Revision::ZERO, |r| r.revision);
            force_promotion(shard, revision, forced)
        }
        Command::SetNodeState { node, state, .. } => {
            let revision = tables.node(node).map_or(Revision::ZERO, |n| n.revision);
            Command::SetNodeState {
                node,
                revision,
                state,
            }
        }
        Command::RaiseFeatureLevel { to, .. } => Command::RaiseFeatureLevel {
            to,
            membership: tables.membership_revision(),
        },
        Command::RaiseClock { to_ms, step, .. } => {
            let from_ms = tables.clock_ms();
            raise_clock(from_ms, to_ms, step)
        }
        other => other,
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    /// One manager applies every command. Another restarts from a snapshot midway, and every entry is encoded and
    /// decoded. Their tables must be equal and consistent, and no epoch may decrease.
    #[test]
    fn managers_that_applied_the_same_log_are_equal(
        commands in prop::collection::vec((command(), 0..40_u64), 1..120),
        cut in 0..120_usize,
    ) {
        let mut one = Tables::default();
        let mut other = Tables::default();
        for (n, ((command, right), repeat)) in commands.into_iter().enumerate() {
            let command = if right { with_right_revisions(&one, command) } else { command };
            let sequence = Sequence(if repeat == 0 { 1 } else { n as u64 + 1 });
            let id = RequestId { client: ClientId::from_parts(1, 0), sequence };
            let bytes = message::encode(&Envelope { id, command });
            let envelope: Envelope = message::decode(&bytes).unwrap();
            let before = one.shards().clone();
            let applied = one.apply(n as u64 + 1, &envelope);
            prop_assert_eq!(violations(&one), Vec::<String>::new());
            for (shard, entry) in one.shards() {
                prop_assert!(before.get(shard).is_none_or(|b| b.epoch <= entry.epoch));
            }
            if n == cut {
                other = Tables::decode(&one.encode()).unwrap();
            } else {
                prop_assert_eq!(&applied, &other.apply(n as u64 + 1, &envelope));
            }
            prop_assert_eq!(&one, &other);
        }
    }
}
