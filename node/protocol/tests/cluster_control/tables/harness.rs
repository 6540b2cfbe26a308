//! A test harness that applies commands to the tables one after another.

use crate::cluster_control::builders::{
    bind_command, create_namespace, placement, promotion, raise_clock,
};
use understudy_proto::ids::*;
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::tables::command::*;
use understudy_protocol::tables::*;

pub struct TablesHarness {
    pub tables: Tables,
    index: u64,
}

/// Tables at the current feature level.
impl Default for TablesHarness {
    fn default() -> TablesHarness {
        let mut harness = TablesHarness::with_older_members();
        let to = FeatureLevel::KNOWN;
        let membership = harness.tables.membership_revision();
        let raise = Command::RaiseFeatureLevel { to, membership };
        harness.run(raise).unwrap();
        harness
    }
}

impl TablesHarness {
    /// Tables at the feature level of release 558b942.
    pub fn with_older_members() -> TablesHarness {
        TablesHarness {
            tables: Tables::default(),
            index: 0,
        }
    }

    pub fn run(&mut self, command: Command) -> Result<CommandResponse, Refusal> {
        crate::choose_mutant();
        self.index += 1;
        let client = ClientId::from_parts(1, 0);
        let sequence = Sequence(self.index);
        let id = RequestId { client, sequence };
        self.tables
            .apply(self.index, &Envelope { id, command })
            .response
    }

    pub fn register(
        &mut self,
        name: &str,
        store: u128,
        launch: &str,
    ) -> Result<ProcessId, Refusal> {
        self.register_as(registration(name, store, launch))
    }

    /// Registers a process as the owner of the data directory would, retrying with the current revision.
    pub fn register_as(&mut self, registration: Registration) -> Result<ProcessId, Refusal> {
        match self.run(Command::RegisterNode(registration.clone())) {
            Ok(CommandResponse::Registered { process }) => Ok(process),
            Ok(other) => panic!("{other:?}"),
            Err(Refusal::Changed { revision }) => self.register_as(Registration {
                revision: Some(revision),
                ..registration
            }),
            Err(refusal) => Err(refusal),
        }
    }

    pub fn set_state(&mut self, node: NodeId, state: NodeState) {
        let revision = self.tables.node(node).unwrap().revision;
        let command = Command::SetNodeState {
            node,
            revision,
            state,
        };
        self.run(command).unwrap();
    }

    pub fn set_down(&mut self, node: NodeId) {
        self.set_state(node, NodeState::Down);
    }

    pub fn create(&mut self, name: &str, shards: u32) -> Result<Namespace, Refusal> {
        self.create_with(name, shards, NamespaceSettings::default())
    }

    pub fn create_with(
        &mut self,
        name: &str,
        shards: u32,
        settings: NamespaceSettings,
    ) -> Result<Namespace, Refusal> {
        match self.run(create_namespace(name, shards, settings))? {
            CommandResponse::Namespace(namespace) => Ok(*namespace),
            other => panic!("{other:?}"),
        }
    }

    /// Registers `nodes` nodes, and places a shard in epoch 1 on the first three, with the first as primary.
    pub fn place(&mut self, settings: NamespaceSettings, nodes: u128) -> (ShardId, Vec<ProcessId>) {
        let nodes = (1..=nodes).map(|n| self.register(&format!("n{n}"), n, "a").unwrap());
        let nodes: Vec<ProcessId> = nodes.collect();
        let namespace = self.create_with("main", 1, settings);
        let shard = namespace.unwrap().first_shard;
        let place = placement(nodes[0], &nodes[1..3]);
        self.change(shard, place).unwrap();
        (shard, nodes)
    }

    pub fn change(&mut self, shard: ShardId, op: RowOp) -> Result<(), Refusal> {
        let revision = self.tables.shard(shard).unwrap().revision;
        self.change_at(shard, revision, op)
    }

    pub fn change_at(
        &mut self,
        shard: ShardId,
        revision: Revision,
        op: RowOp,
    ) -> Result<(), Refusal> {
        let change = RowChange {
            shard,
            revision,
            op,
        };
        match self.run(Command::ChangeRows(vec![change]))? {
            CommandResponse::Entries {
                refused: Some((_, why)),
                ..
            } => Err(*why),
            _ => Ok(()),
        }
    }

    #[track_caller]
    pub fn begin_failover(&mut self, shard: ShardId, epoch: Epoch) {
        let preferred = None;
        let begin = RowOp::BeginFailover { epoch, preferred };
        self.change(shard, begin).unwrap();
    }

    /// Completes the failover to `epoch`. The log of `promoted` ends at `last`.
    #[track_caller]
    pub fn promote(
        &mut self,
        shard: ShardId,
        epoch: Epoch,
        promoted: ProcessId,
        last: LogPosition,
        sealed: &[ProcessId],
    ) {
        let promote = promotion(epoch, promoted, last, sealed);
        self.change(shard, promote).unwrap();
    }

    /// Records the operator's choice of `replica` for a forced promotion.
    #[track_caller]
    pub fn force(
        &mut self,
        shard: ShardId,
        replica: ReplicaId,
        least: LogPosition,
        stopped: Option<ProcessId>,
    ) {
        let force = Command::ForcePromotion {
            shard,
            revision: self.tables.shard(shard).unwrap().revision,
            forced: Forced {
                copy: replica,
                least,
                stopped,
            },
        };
        self.run(force).unwrap();
    }

    pub fn clock(&mut self, to_ms: u64) -> Result<CommandResponse, Refusal> {
        let from_ms = self.tables.clock_ms();
        self.run(raise_clock(from_ms, to_ms, false))
    }

    pub fn bind(&mut self, name: &str, lease_ms: Option<u64>) -> Result<CommandResponse, Refusal> {
        self.run(bind_command(name, "h:1", lease_ms))
    }
}

pub fn registration(name: &str, store: u128, launch: &str) -> Registration {
    Registration {
        name: name.to_string(),
        store: StoreId(store),
        launch: LaunchId(launch.to_string()),
        knows: FeatureLevel::KNOWN,
        ..Registration::default()
    }
}
