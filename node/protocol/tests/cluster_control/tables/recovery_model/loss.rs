//! The managers are lost: which folder is left, who answers and how, and the recovery itself.
//!
//! The person does as the manual says: no process of a store that does not answer runs any more.

use super::super::recovery::MANAGERS;
use super::store::{Life, Store, View, index};
use super::world::{World, shown};
use std::collections::BTreeSet;
use std::rc::Rc;
use understudy_proto::ids::*;
use understudy_protocol::tables::recovery::*;
use understudy_protocol::tables::*;

const HOUR_MS: u64 = 3_600_000;

/// What a recovery could know, and what it could not.
pub struct Loss {
    pub answering: BTreeSet<usize>,
    pub folder: Rc<View>,
    /// The newest of the folder's tables and those that were told.
    pub remembered: Rc<View>,
    /// As the managers had them in the end.
    pub last: Rc<View>,
}

impl Loss {
    pub fn answers(&self, copy: CopyId) -> bool {
        self.answering.contains(&index(copy))
    }
}

impl World {
    pub fn lose_managers(&mut self) {
        self.say(format_args!("THE MANAGERS ARE LOST"));
        self.now_ms += HOUR_MS;
        let answering = self.draw_answers();
        let folder = self.draw_folder(&answering);
        let told = answering.iter().filter_map(|s| self.stores[*s].tells());
        let own = self.view_of(&folder);
        let newest = told.chain([&own]).max_by_key(|it| it.known.version());
        let loss = Loss {
            remembered: newest.unwrap().clone(),
            folder: own,
            last: self.view_of(self.tables()),
            answering,
        };
        let recovered = self.recover(&folder, &loss).or_else(|_| {
            self.say(format_args!(
                "it is refused, and the stopped nodes are started"
            ));
            for s in &loss.answering {
                if self.stores[*s].life == Life::Stopped {
                    self.stores[*s].life = Life::Waits;
                }
            }
            self.recover(&folder, &loss)
        });
        let Recovered { tables, report } = match recovered {
            Ok(recovered) => recovered,
            Err(why) => return self.fail("a refusal", why),
        };
        for (shard, row) in tables.shards() {
            self.say(format_args!(
                "  shard {shard}: {}",
                shown(self.is_told, row)
            ));
        }
        self.managers.tables = tables;
        self.truth.chosen.clear();
        self.newcomer = None;
        self.note_situations(&loss, &report);
        self.allow_for_limits(&loss);
        self.demand_of_recovery(&loss, &report);
        self.copy_folder();
        self.reconnect();
    }

    /// Mostly few, and those that have most: a recovery that misses many waits for a person anyway.
    fn draw_silent(&mut self) -> BTreeSet<usize> {
        if self.rng.percent(15) {
            let all = 0..self.stores.len();
            return all.filter(|s| !self.stores[*s].is_cut_off).collect();
        }
        let rows = self.tables().shards().values();
        let members = rows.flat_map(|row| row.copies().take(1).chain(row.in_sync.clone()));
        let members: Vec<usize> = members.map(index).collect();
        let mut silent = BTreeSet::new();
        for _ in 0..self.pick(&[0, 0, 1, 1, 1, 2, 2, 4]).unwrap() {
            silent.extend(match self.rng.percent(70) {
                true => self.pick(&members),
                false => self.pick_store(|_, _| true),
            });
        }
        silent
    }

    fn draw_answers(&mut self) -> BTreeSet<usize> {
        let silent = self.draw_silent();
        let restarts = self.pick(&[0, 0, 30, 100]).unwrap();
        let power_fails = self.rng.percent(50);
        let mut answering = BTreeSet::new();
        for mut s in 0..self.stores.len() {
            let is_cut_off = self.stores[s].is_cut_off;
            if self.stores[s].life == Life::Gone {
                continue;
            }
            if silent.contains(&s) {
                self.stores[s].end_process(Life::Stopped);
                continue;
            }
            let ends = self.rng.percent(restarts) || (power_fails && !is_cut_off);
            if ends || self.stores[s].process().is_none() {
                if self.rng.percent(3) {
                    s = self.begin_empty(s).unwrap_or(s);
                }
                let life = self.pick(&[Life::Waits, Life::Waits, Life::Stopped]);
                self.stores[s].end_process(life.unwrap());
            }
            answering.insert(s);
        }
        answering
    }

    /// One from before the last recovery only if a store tells of that recovery.
    fn draw_folder(&mut self, answering: &BTreeSet<usize>) -> Tables {
        if self.rng.percent(25) {
            self.copy_folder();
        }
        let recovery = self.tables().version().recovery;
        let mut told = answering.iter().filter_map(|s| self.stores[*s].tells());
        let may_be_older = told.any(|it| it.known.recovery == recovery) && self.rng.percent(40);
        let fits = |at: &usize| may_be_older || self.folders[*at].version().recovery == recovery;
        let fitting: Vec<usize> = (0..self.folders.len()).filter(fits).collect();
        let at = match self.rng.percent(50) {
            true => fitting.last().copied(),
            false => self.pick(&fitting),
        };
        self.folders[at.unwrap()].clone()
    }

    fn recover(&mut self, folder: &Tables, loss: &Loss) -> Result<Recovered, String> {
        self.say(format_args!("the folder is of {}", folder.version()));
        let mut found = Vec::new();
        for s in loss.answering.iter().copied() {
            let inventory = self.stores[s].inventory(folder.cluster());
            let life = shown(self.is_told, &self.stores[s].life);
            let tables = inventory.tables.as_ref().map(KnownTables::version);
            let tables = tables.unwrap_or_default();
            self.say_of(s, format_args!("answers: {life}, with {tables}"));
            for held in &inventory.copies {
                self.say(format_args!("    {held:?}"));
            }
            found.push(inventory);
        }
        recover(folder.clone(), &found, MANAGERS, self.now_ms)
    }

    /// Most of those that answered reach the new manager.
    fn reconnect(&mut self) {
        for s in 0..self.stores.len() {
            let store = &mut self.stores[s];
            (store.is_cut_off, store.is_deaf) = (false, self.rng.percent(10));
            if store.is_deaf {
                self.say_of(s, format_args!("reaches no managers"));
            }
            if self.stores[s].life == Life::Waits && self.rng.percent(80) {
                self.start(s);
            }
        }
    }

    fn note_situations(&mut self, loss: &Loss, report: &RecoveryReport) {
        let answers: Vec<&Store> = loss.answering.iter().map(|s| &self.stores[*s]).collect();
        let nodes: Vec<NodeId> = answers.iter().filter_map(|it| it.node).collect();
        let copies = || answers.iter().flat_map(|it| &it.copies);
        let epoch = |shard| loss.remembered.row(shard).map(|row| row.epoch);
        let is_done = |action| report.shards.iter().any(|it| it.action == action);
        let is_silent = |it: &NodeFound| it.answered == NodeResponse::No;
        let mut rows = self.tables().shards().values();
        let situations = [
            ("a second recovery", loss.last.known.recovery > 0),
            (
                "a folder from before a recovery",
                loss.folder.known.recovery < loss.last.known.recovery,
            ),
            (
                "two stores of a node answer",
                BTreeSet::from_iter(&nodes).len() < nodes.len(),
            ),
            (
                "a folder of a node is read",
                answers.iter().any(|it| it.life == Life::Stopped),
            ),
            (
                "nobody remembers the last tables",
                loss.remembered.known.version() < loss.last.known.version(),
            ),
            (
                "a copy is later than every row",
                copies().any(|(shard, it)| epoch(*shard).is_some_and(|row| row < it.last().epoch)),
            ),
            (
                "a copy with orphans answers",
                copies().any(|(_, it)| !it.orphans.is_empty()),
            ),
            (
                "the folder counts a store as lost that was taken back",
                !loss.folder.lost.is_subset(&loss.last.lost),
            ),
            ("a shard stays", is_done(RecoveryAction::Stays)),
            ("a shard is placed anew", is_done(RecoveryAction::Placement)),
            ("a shard awaits a person", is_done(RecoveryAction::Person)),
            ("a shard is unknown", !report.unknown.is_empty()),
            (
                "an in_sync shard goes on without a store",
                report.nodes.iter().any(is_silent)
                    && rows.any(|row| row.is_in_sync() && !row.awaits_a_person()),
            ),
        ];
        let reached = situations.into_iter().filter(|(_, is)| *is);
        self.reached.extend(reached.map(|(situation, _)| situation));
    }
}
