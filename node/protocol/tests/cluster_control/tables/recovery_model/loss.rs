//! Models the loss of the managers: picks the surviving manager directory and the stores that respond, and runs the
//! recovery.
//!
//! The operator follows the manual, and stops the process of every store that does not respond. If the
//! surviving tables do not name such a store, the operator forces the recovery.

use super::super::recovery::MANAGERS;
use super::events::ALL_CHANGES;
use super::store::{Life, Store, View, index};
use super::world::{World, abbreviate};
use std::collections::BTreeSet;
use std::rc::Rc;
use understudy_proto::ids::*;
use understudy_protocol::tables::recovery::*;
use understudy_protocol::tables::*;

const HOUR_MS: u64 = 3_600_000;

/// The information that a recovery had, and the true state that it could not know.
pub struct Loss {
    /// The indexes of the stores that respond to the recovery.
    pub answering: BTreeSet<usize>,
    /// The tables in the surviving manager directory.
    pub dir: Rc<View>,
    /// The newest tables among those in the manager's directory and those that stores reported.
    pub remembered: Rc<View>,
    /// The tables as the managers had them when they were lost.
    pub last: Rc<View>,
}

impl Loss {
    pub fn answers(&self, replica: ReplicaId) -> bool {
        self.answering.contains(&index(replica))
    }
}

impl World {
    pub fn lose_managers(&mut self) {
        self.trace(format_args!("THE MANAGERS ARE LOST"));
        self.now_ms += self.pick(&[30_000, HOUR_MS]).unwrap();
        let answering = self.draw_responders();
        let dir = self.draw_dir(&answering);
        let reported = answering
            .iter()
            .filter_map(|s| self.stores[*s].reported_tables());
        let dir_view = self.view_of(&dir);
        let newest = reported
            .chain([&dir_view])
            .max_by_key(|it| it.known.version());
        let loss = Loss {
            remembered: newest.unwrap().clone(),
            dir: dir_view,
            last: self.view_of(self.tables()),
            answering,
        };
        let recovered = self.recover(&dir, &loss).or_else(|_| {
            self.trace(format_args!(
                "it is refused, and the stopped nodes are started"
            ));
            for s in &loss.answering {
                if self.stores[*s].life == Life::Stopped {
                    self.stores[*s].life = Life::Registering;
                }
            }
            self.recover(&dir, &loss)
        });
        let Recovered { tables, report } = match recovered {
            Ok(recovered) => recovered,
            Err(why) => return self.fail("a refusal", why),
        };
        for (shard, row) in tables.shards() {
            self.trace(format_args!(
                "  shard {shard}: {}",
                abbreviate(self.is_verbose, row)
            ));
        }
        self.let_old_managers_return(&loss);
        self.managers.tables = tables;
        self.truth.chosen.clear();
        self.newcomer = None;
        self.note_situations(&loss, &report);
        self.write_meanwhile(&loss);
        self.allow_for_limits(&loss);
        self.check_recovery(&loss, &report);
        self.snapshot_manager_dir();
        self.reconnect();
    }

    /// Picks the stores that do not respond: mostly few, and mostly those with the newest data. A recovery that misses
    /// many stores waits for the operator anyway.
    fn draw_silent(&mut self) -> BTreeSet<usize> {
        if self.rng.percent(15) {
            let all = 0..self.stores.len();
            return all.filter(|s| !self.stores[*s].is_partitioned).collect();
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

    /// Picks the stores that respond to the recovery, and stops or restarts processes at random.
    fn draw_responders(&mut self) -> BTreeSet<usize> {
        let silent = self.draw_silent();
        let restarts = self.pick(&[0, 0, 30, 100]).unwrap();
        let power_fails = self.rng.percent(50);
        let mut answering = BTreeSet::new();
        for mut s in 0..self.stores.len() {
            let is_cut_off = self.stores[s].is_partitioned;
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
                    s = self.reset_store(s).unwrap_or(s);
                }
                let life = self.pick(&[Life::Registering, Life::Registering, Life::Stopped]);
                self.stores[s].end_process(life.unwrap());
            }
            answering.insert(s);
        }
        answering
    }

    /// Picks the surviving manager directory. A directory from before the last recovery is picked only if a store
    /// reports tables of that recovery.
    fn draw_dir(&mut self, answering: &BTreeSet<usize>) -> Tables {
        if self.rng.percent(25) {
            self.snapshot_manager_dir();
        }
        let recovery = self.tables().version().recovery;
        let mut reported = answering
            .iter()
            .filter_map(|s| self.stores[*s].reported_tables());
        let may_be_older = reported.any(|it| it.known.recovery == recovery) && self.rng.percent(40);
        let fits = |at: &usize| may_be_older || self.dirs[*at].version().recovery == recovery;
        let fitting: Vec<usize> = (0..self.dirs.len()).filter(fits).collect();
        let at = match self.rng.percent(50) {
            true => fitting.last().copied(),
            false => self.pick(&fitting),
        };
        self.dirs[at.unwrap()].clone()
    }

    fn recover(&mut self, dir: &Tables, loss: &Loss) -> Result<Recovered, String> {
        self.trace(format_args!("the folder is of {}", dir.version()));
        let mut inventories = Vec::new();
        for s in loss.answering.iter().copied() {
            let inventory = self.stores[s].inventory(dir.cluster());
            let life = abbreviate(self.is_verbose, &self.stores[s].life);
            let tables = inventory.tables.as_ref().map(CachedTables::version);
            let tables = tables.unwrap_or_default();
            self.trace_store(s, format_args!("answers: {life}, with {tables}"));
            for held in &inventory.copies {
                self.trace(format_args!("    {held:?}"));
            }
            inventories.push(inventory);
        }
        let mut stores = self.stores.iter().filter_map(Store::copy);
        let is_written_off = |replica| {
            [&loss.remembered, &loss.last]
                .iter()
                .all(|it| it.lost.contains(&replica))
        };
        let is_unlisted = |replica| !loss.answers(replica) && !loss.remembered.names(replica);
        let force = stores.any(|replica| is_unlisted(replica) && !is_written_off(replica));
        self.reached
            .extend(force.then_some("the operator forces a recovery"));
        let overrides = Overrides {
            force,
            ..Overrides::default()
        };
        check_not_rolled_back(dir, &Terms::default(), &inventories)?;
        let number = dir.next_recovery(&inventories, self.now_ms);
        let recovered = recover_with(
            dir.clone(),
            &inventories,
            MANAGERS,
            (number, self.now_ms),
            overrides,
        )?;
        for s in &loss.answering {
            self.stores[*s].fence = number;
        }
        Ok(recovered)
    }

    /// Sometimes lets the old managers run before the new one starts. They exit when a node with a fence calls them, so they
    /// work only with the other nodes. No write under their newer tables may be acknowledged.
    fn let_old_managers_return(&mut self, loss: &Loss) {
        if !self.rng.percent(30) {
            return;
        }
        self.trace(format_args!("THE OLD MANAGERS RETURN"));
        self.reached.insert("the old managers return");
        let (writes, tables) = (self.truth.writes.len(), &self.managers.tables);
        for store in &mut self.stores {
            store.lacks_managers |=
                tables.freshness(TablesVersion::fence(store.fence)) == Freshness::Recovered;
        }
        self.create();
        self.lead(ALL_CHANGES);
        for s in 0..self.stores.len() {
            self.follow(s);
            for shard in self
                .shards()
                .into_iter()
                .filter(|it| loss.last.row(*it).is_none())
            {
                self.write(s, shard);
            }
        }
        if self.truth.writes.len() > writes {
            self.fail(
                "(a)",
                "a write is acknowledged in a namespace that the recovery lacks".to_string(),
            );
        }
    }

    /// Lets the primaries that still have a lease from their witnesses take writes after the inventories were read.
    fn write_meanwhile(&mut self, loss: &Loss) {
        for shard in self.shards() {
            for s in &loss.answering {
                if loss.last.row(shard).is_some() && self.rng.percent(50) {
                    self.write(*s, shard);
                }
            }
        }
    }

    /// Lets most of the stores that responded reach the new manager.
    fn reconnect(&mut self) {
        for s in 0..self.stores.len() {
            let store = &mut self.stores[s];
            (store.is_partitioned, store.lacks_managers) = (false, self.rng.percent(10));
            if store.lacks_managers {
                self.trace_store(s, format_args!("reaches no managers"));
            }
            if self.stores[s].life == Life::Registering && self.rng.percent(80) {
                self.start(s);
            }
        }
    }

    fn note_situations(&mut self, loss: &Loss, report: &RecoveryReport) {
        let responses: Vec<&Store> = loss.answering.iter().map(|s| &self.stores[*s]).collect();
        let nodes: Vec<NodeId> = responses.iter().filter_map(|it| it.node).collect();
        let copies = || responses.iter().flat_map(|it| &it.copies);
        let epoch = |shard| loss.remembered.row(shard).map(|row| row.epoch);
        let is_done = |action| report.shards.iter().any(|it| it.action == action);
        let situations = [
            ("a second recovery", loss.last.known.recovery > 0),
            (
                "a folder from before a recovery",
                loss.dir.known.recovery < loss.last.known.recovery,
            ),
            (
                "two stores of a node answer",
                BTreeSet::from_iter(&nodes).len() < nodes.len(),
            ),
            (
                "a folder of a node is read",
                responses.iter().any(|it| it.life == Life::Stopped),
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
                !loss.dir.lost.is_subset(&loss.last.lost),
            ),
            ("a shard stays", is_done(RecoveryAction::KeepPrimary)),
            ("a shard is placed anew", is_done(RecoveryAction::Placement)),
            (
                "a shard awaits a person",
                is_done(RecoveryAction::OperatorChoice),
            ),
            ("a shard is unknown", !report.unknown.is_empty()),
        ];
        let reached = situations.into_iter().filter(|(_, is)| *is);
        self.reached.extend(reached.map(|(situation, _)| situation));
    }
}
