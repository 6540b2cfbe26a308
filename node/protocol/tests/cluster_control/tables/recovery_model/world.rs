//! The managers' tables, the stores, and the truth about both. Here processes start, are heard, and follow the tables.

use super::super::TablesHarness;
use super::super::recovery::{NOW, known};
use super::demands::Truth;
use super::store::{Life, Store, View, index};
use crate::control::Rng;
use std::collections::BTreeSet;
use std::fmt::Arguments;
use std::rc::Rc;
use understudy_proto::ids::*;
use understudy_protocol::tables::*;

pub struct World {
    pub rng: Rng,
    pub managers: TablesHarness,
    pub stores: Vec<Store>,
    /// Copies of a manager's folder, the oldest first.
    pub folders: Vec<Tables>,
    pub truth: Truth,
    pub now_ms: u64,
    /// A store that has just come, and to which the leader moves primaries to even them out.
    pub newcomer: Option<CopyId>,
    /// How likely a process writes the tables that it has just followed into its folder.
    pub keeps_percent: u64,
    /// The first demand that did not hold.
    pub broken: Option<&'static str>,
    pub reached: BTreeSet<&'static str>,
    /// Of the history so far.
    pub lines: usize,
    pub is_told: bool,
    /// Of the tables as they are, once somebody has asked for it.
    view: Option<Rc<View>>,
}

impl World {
    pub fn new(seed: u64, is_told: bool) -> World {
        World {
            rng: Rng(seed),
            managers: TablesHarness::default(),
            stores: Vec::new(),
            folders: Vec::new(),
            truth: Truth::default(),
            now_ms: NOW,
            newcomer: None,
            keeps_percent: 100,
            broken: None,
            reached: BTreeSet::new(),
            lines: 0,
            is_told,
            view: None,
        }
    }

    pub fn tables(&self) -> &Tables {
        &self.managers.tables
    }

    pub fn shards(&self) -> Vec<ShardId> {
        self.tables().shards().keys().copied().collect()
    }

    pub fn store(&self, copy: CopyId) -> &Store {
        &self.stores[index(copy)]
    }

    /// Gives whether the tables took it.
    pub fn run(&mut self, command: Command) -> bool {
        let is_done = self.managers.run(command.clone()).is_ok();
        if is_done {
            self.note(format_args!("{}", shown(self.is_told, &command)));
        }
        is_done
    }

    /// The leader proposes only what fits the row.
    pub fn change(&mut self, shard: ShardId, op: RowOp) {
        let changed = self.managers.change(shard, op.clone());
        self.note(format_args!("shard {shard}: {}", shown(self.is_told, &op)));
        if let Err(why) = changed {
            self.fail("a refusal", why.to_string());
        }
    }

    pub fn add_store(&mut self, name: String, site: &'static str) -> usize {
        self.stores.push(Store::new(self.stores.len(), name, site));
        self.stores.len() - 1
    }

    pub fn start(&mut self, s: usize) {
        self.stores[s].end_process(Life::Waits);
        if !self.stores[s].reaches_managers() {
            return self.say_of(s, format_args!("starts, and reaches no managers"));
        }
        let registration = self.stores[s].registration(self.lines);
        let node = self.tables().node_by_name(&registration.name);
        let is_new = node.is_none();
        let was_the_node = node.is_some_and(|it| it.store == registration.store);
        match self.managers.register_as(registration) {
            Ok(process) => {
                let registered = self.tables().version();
                self.say_of(s, format_args!("registers as {process} at {registered}"));
                self.demand_new_process(process, is_new && self.stores[s].node.is_none());
                let store = &mut self.stores[s];
                (store.node, store.life) = (Some(process.node), Life::Runs(process));
                (store.registered, store.is_unheard_of) = (registered, false);
                if !was_the_node && self.rng.percent(60) {
                    self.newcomer = Some(process.copy());
                }
            }
            Err(why) => self.say_of(s, format_args!("is refused: {why}")),
        }
    }

    /// Whether the managers take the heartbeats of that store.
    pub fn is_heard(&self, copy: CopyId) -> bool {
        let store = self.store(copy);
        let node = self.tables().node(copy.node);
        let node = node.filter(|node| node.state != NodeState::Removed);
        store.reaches_managers() && node.is_some_and(|node| Some(node.process()) == store.process())
    }

    /// Whether it may get a role.
    pub fn is_here(&self, copy: CopyId) -> bool {
        self.is_heard(copy) && !self.tables().is_lost(copy)
    }

    /// The leader notes who is up and who is down. A process that it refuses ends.
    pub fn hear(&mut self) {
        for s in 0..self.stores.len() {
            let store = &self.stores[s];
            let is_refused = |process: ProcessId| !self.is_heard(process.copy());
            if store.reaches_managers() && store.process().is_some_and(is_refused) {
                self.stores[s].end_process(Life::Stopped);
                self.say_of(s, format_args!("is superseded, and ends"));
            }
        }
        let change = |row: &NodeRow| {
            let state = match self.is_heard(row.copy()) {
                true => row.alive_state(),
                false => NodeState::Down,
            };
            (row.state != state && row.state != NodeState::Removed).then_some((row.id, state))
        };
        let changes: Vec<_> = self.tables().nodes().filter_map(change).collect();
        for (node, state) in changes {
            self.managers.is_in(node, state);
            self.note(format_args!("node {node} is {state:?}"));
        }
    }

    /// The process gets the newest tables, if it can.
    pub fn follow(&mut self, s: usize) {
        if !self.stores[s]
            .copy()
            .is_some_and(|copy| self.is_heard(copy))
        {
            return;
        }
        let version = self.tables().version();
        if self.view.as_ref().map(|it| it.known.version()) != Some(version) {
            self.view = Some(self.view_of(self.tables()));
        }
        let (store, tables) = (&mut self.stores[s], &self.managers.tables);
        store.follows = self.view.clone();
        if self.rng.percent(self.keeps_percent) {
            store.kept = self.view.clone();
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
            lost: stores.filter(|copy| tables.is_lost(*copy)).collect(),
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

    pub fn say(&mut self, line: Arguments) {
        if self.broken.is_none() {
            self.lines += 1;
            if self.is_told {
                println!("{line}");
            }
        }
    }

    pub fn say_of(&mut self, s: usize, line: Arguments) {
        let store = match self.is_told {
            true => self.stores[s].to_string(),
            false => String::new(),
        };
        self.say(format_args!("{store} {line}"));
    }

    /// Of a change of the tables.
    fn note(&mut self, line: Arguments) {
        let revision = self.tables().revision();
        self.say(format_args!("  r{revision} {line}"));
        self.truth.note_minimums(&self.managers.tables);
    }

    pub fn fail(&mut self, demand: &'static str, why: String) {
        self.say(format_args!("FAILS by {demand}: {why}"));
        self.broken = self.broken.or(Some(demand));
    }
}

/// With copies as node/store, and processes as node/store#incarnation.
pub fn shown(is_told: bool, what: &impl std::fmt::Debug) -> String {
    if !is_told {
        return String::new();
    }
    let mut text = format!("{what:?}");
    for (long, short) in [
        ("CopyId { node: NodeId(", "("),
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
