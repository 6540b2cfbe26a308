//! The state of the model: the managers' tables, the stores and the ground truth. Also models how processes start, send
//! heartbeats and follow the tables.

use super::super::TablesHarness;
use super::super::recovery::{NOW, known};
use super::invariants::Truth;
use super::store::{Life, Store, View, index};
use crate::cluster_control::control::Rng;
use std::collections::BTreeSet;
use std::fmt::Arguments;
use std::rc::Rc;
use understudy_proto::ids::*;
use understudy_protocol::tables::*;

pub struct World {
    pub rng: Rng,
    pub managers: TablesHarness,
    pub stores: Vec<Store>,
    /// Snapshots of a manager's directory, oldest first.
    pub dirs: Vec<Tables>,
    pub truth: Truth,
    pub now_ms: u64,
    /// A store that just joined, to which the leader moves primaries to balance them.
    pub newcomer: Option<ReplicaId>,
    /// The chance that a process persists the tables that it has just received.
    pub persist_percent: u64,
    /// The first invariant that was violated.
    pub broken: Option<&'static str>,
    /// The names of the test situations that this history has reached.
    pub reached: BTreeSet<&'static str>,
    /// The number of trace lines so far.
    pub lines: usize,
    pub is_verbose: bool,
    /// A cached view of the current tables, built on demand.
    view: Option<Rc<View>>,
}

impl World {
    pub fn new(seed: u64, is_verbose: bool) -> World {
        World {
            rng: Rng(seed),
            managers: TablesHarness::default(),
            stores: Vec::new(),
            dirs: Vec::new(),
            truth: Truth::default(),
            now_ms: NOW,
            newcomer: None,
            persist_percent: 100,
            broken: None,
            reached: BTreeSet::new(),
            lines: 0,
            is_verbose,
            view: None,
        }
    }

    pub fn tables(&self) -> &Tables {
        &self.managers.tables
    }

    pub fn shards(&self) -> Vec<ShardId> {
        self.tables().shards().keys().copied().collect()
    }

    pub fn store(&self, replica: ReplicaId) -> &Store {
        &self.stores[index(replica)]
    }

    /// Returns whether the tables accepted the command.
    pub fn run(&mut self, command: Command) -> bool {
        let is_done = self.managers.run(command.clone()).is_ok();
        if is_done {
            self.trace_change(format_args!("{}", abbreviate(self.is_verbose, &command)));
        }
        is_done
    }

    /// Changes a shard's row. A refusal fails the run, because the leader proposes only valid changes.
    pub fn change(&mut self, shard: ShardId, op: RowOp) {
        let changed = self.managers.change(shard, op.clone());
        self.trace_change(format_args!(
            "shard {shard}: {}",
            abbreviate(self.is_verbose, &op)
        ));
        if let Err(why) = changed {
            self.fail("a refusal", why.to_string());
        }
    }

    pub fn add_store(&mut self, name: String, site: &'static str) -> usize {
        self.stores.push(Store::new(self.stores.len(), name, site));
        self.stores.len() - 1
    }

    pub fn start(&mut self, s: usize) {
        self.stores[s].end_process(Life::Registering);
        if !self.stores[s].reaches_managers() {
            return self.trace_store(s, format_args!("starts, and reaches no managers"));
        }
        let registration = self.stores[s].registration(self.lines);
        let node = self.tables().node_by_name(&registration.name);
        let is_new = node.is_none();
        let is_same_store = node.is_some_and(|it| it.store == registration.store);
        match self.managers.register_as(registration) {
            Ok(process) => {
                let registered = self.tables().version();
                self.trace_store(s, format_args!("registers as {process} at {registered}"));
                self.check_new_process(process, is_new && self.stores[s].node.is_none());
                let store = &mut self.stores[s];
                (store.node, store.life) = (Some(process.node), Life::Running(process));
                if !is_same_store && self.rng.percent(60) {
                    self.newcomer = Some(process.copy());
                }
            }
            Err(why) => self.trace_store(s, format_args!("is refused: {why}")),
        }
    }

    /// Returns whether the managers receive and accept the store's heartbeats.
    pub fn is_alive(&self, replica: ReplicaId) -> bool {
        let store = self.store(replica);
        let node = self.tables().node(replica.node);
        let node = node.filter(|node| node.state != NodeState::Removed);
        store.reaches_managers() && node.is_some_and(|node| Some(node.process()) == store.process())
    }

    /// Returns whether the store may be given a role.
    pub fn is_eligible(&self, replica: ReplicaId) -> bool {
        self.is_alive(replica) && !self.tables().is_lost(replica)
    }

    /// Lets the leader mark nodes up or down. A process whose heartbeat it refuses exits.
    pub fn process_heartbeats(&mut self) {
        for s in 0..self.stores.len() {
            let store = &self.stores[s];
            let is_refused = |process: ProcessId| !self.is_alive(process.copy());
            if store.reaches_managers() && store.process().is_some_and(is_refused) {
                self.stores[s].end_process(Life::Stopped);
                self.trace_store(s, format_args!("is superseded, and ends"));
            }
        }
        let change = |row: &NodeRow| {
            let state = match self.is_alive(row.copy()) {
                true => row.alive_state(),
                false => NodeState::Down,
            };
            (row.state != state && row.state != NodeState::Removed).then_some((row.id, state))
        };
        let changes: Vec<_> = self.tables().nodes().filter_map(change).collect();
        for (node, state) in changes {
            self.managers.set_state(node, state);
            self.trace_change(format_args!("node {node} is {state:?}"));
        }
    }

    /// Gives the process the newest tables, if it reaches the managers.
    pub fn follow(&mut self, s: usize) {
        if !self.stores[s]
            .copy()
            .is_some_and(|replica| self.is_alive(replica))
        {
            return;
        }
        let version = self.tables().version();
        if self.view.as_ref().map(|it| it.known.version()) != Some(version) {
            self.view = Some(self.view_of(self.tables()));
        }
        let (store, tables) = (&mut self.stores[s], &self.managers.tables);
        store.follows = self.view.clone();
        store.forget_closed_sessions(tables);
        if self.rng.percent(self.persist_percent) {
            store.persisted = self.view.clone();
        }
        if self.rng.percent(70) {
            let stays = |shard: &ShardId| !tables.shard_is_deleted(*shard);
            store.copies.retain(|shard, _| stays(shard));
        }
    }

    pub fn view_of(&self, tables: &Tables) -> Rc<View> {
        let stores = self.stores.iter().filter_map(Store::copy);
        Rc::new(View {
            known: known(tables),
            lost: stores.filter(|replica| tables.is_lost(*replica)).collect(),
        })
    }

    pub fn pick<T: Clone>(&mut self, among: &[T]) -> Option<T> {
        let at = self.rng.below(among.len().max(1) as u64);
        among.get(at as usize).cloned()
    }

    pub fn pick_store(&mut self, fits: impl Fn(&World, &Store) -> bool) -> Option<usize> {
        let all = 0..self.stores.len();
        let fitting: Vec<usize> = all.filter(|s| fits(self, &self.stores[*s])).collect();
        self.pick(&fitting)
    }

    pub fn trace(&mut self, line: Arguments) {
        if self.broken.is_none() {
            self.lines += 1;
            if self.is_verbose {
                println!("{line}");
            }
        }
    }

    pub fn trace_store(&mut self, s: usize, line: Arguments) {
        let store = match self.is_verbose {
            true => self.stores[s].to_string(),
            false => String::new(),
        };
        self.trace(format_args!("{store} {line}"));
    }

    /// Traces a change of the tables.
    fn trace_change(&mut self, line: Arguments) {
        let revision = self.tables().revision();
        self.trace(format_args!("  r{revision} {line}"));
    }

    pub fn fail(&mut self, invariant: &'static str, why: String) {
        self.trace(format_args!("FAILS by {invariant}: {why}"));
        self.broken = self.broken.or(Some(invariant));
    }
}

/// Formats a value for the trace, with replicas as node/store and processes as node/store#incarnation.
pub fn abbreviate(is_verbose: bool, value: &impl std::fmt::Debug) -> String {
    if !is_verbose {
        return String::new();
    }
    let mut text = format!("{value:?}");
    for (long, short) in [
        ("ReplicaId { node: NodeId(", "("),
        ("ProcessId { node: NodeId(", "("),
        ("), store: StoreId(0000000", "/"),
        ("-0000-0000-0000-000000000000) }", ")"),
        (
            "-0000-0000-0000-000000000000), incarnation: Incarnation(",
            "#",
        ),
    ] {
        text = text.replace(long, short);
    }
    text
}
