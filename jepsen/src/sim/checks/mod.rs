//! The checks that look at the whole world: who holds leases, every disk against its log, convergence, the history.

mod availability;
mod values;

pub use availability::{Disturbances, ExpectedFailover};

use crate::sim::node::Host;
use crate::sim::simulation::Simulation;
use understudy_proto::{CopyId, ShardId};
use understudy_protocol::invariants::{Holder, ShardReports, Violation, unconverged};
use understudy_protocol::object::Value;
use understudy_protocol::record::conflict::is_reserved;
use understudy_protocol::shard::effect::Report;
use understudy_protocol::store::Stored;
use understudy_protocol::tables::ShardRow;
use values::values_are_explained;

impl Simulation {
    /// I2: at this moment, by each process's own clock.
    pub(in crate::sim) fn check_holders(&mut self) {
        for shard in self.all_shards() {
            self.check_holders_of(shard);
        }
    }

    pub(in crate::sim) fn check_holders_of(&mut self, shard: ShardId) {
        let mut holders: Vec<Holder> = Vec::new();
        let mut wrong = None;
        for host in &self.hosts {
            let now = host.clock.read(self.env.now_us());
            let Some(process) = host.process.as_ref() else {
                continue;
            };
            let Some(holder) = process.holder(shard, now) else {
                continue;
            };
            if let Some(copy) = process.replica(shard)
                && copy.has_witnesses(now)
            {
                let demanded = copy.demanded_witnesses();
                let invariants = &self.env.invariants;
                let checked = invariants.on_witnessed(shard, holder.process, &demanded);
                wrong = wrong.or(checked.err());
            }
            holders.push(holder);
        }
        let checked = self.env.invariants.on_holders(shard, &holders);
        self.env.check(wrong.map_or(checked, Err));
    }

    pub(in crate::sim) fn check_everything(&mut self) {
        self.check_holders();
        for shard in self.all_shards() {
            for host in &self.hosts {
                let Some(copy) = self.env.copy_at(host.number) else {
                    continue;
                };
                if copy.store != host.store {
                    continue;
                }
                let checked = self
                    .env
                    .invariants
                    .check_copy(copy, shard, &host.disk.store);
                self.env.check(checked);
            }
            let checked = self.env.invariants.check_acknowledged(shard);
            self.env.check(checked);
        }
        let line = format!("CHECKED all after {} events", self.events);
        self.env.note(format_args!("{line}"));
    }

    /// I13: what is still missing.
    pub(in crate::sim) fn missing(&self) -> Option<String> {
        let tables = self.managers.tables();
        let missing = self
            .all_shards()
            .find_map(|shard| match tables.shard(shard) {
                None => Some(format!("shard {shard} does not exist")),
                Some(row) => self
                    .standing(shard)
                    .and_then(|standing| unconverged(&standing))
                    .or_else(|| self.stray(shard, row))
                    .or_else(|| self.left_open(shard, row))
                    .or_else(|| self.orphans_left(shard))
                    .or_else(|| self.damaged(shard, row)),
            });
        missing.or_else(|| self.out_of_step())
    }

    /// A subscriber that lacks something, or an update that waits.
    fn out_of_step(&self) -> Option<String> {
        let distribution = self.distribution.as_ref()?;
        let row = self.managers.tables().shard(distribution.shard)?;
        let at = self
            .report(row.primary?.copy(), distribution.shard)?
            .committed;
        let open = self.env.invariants.left_open(distribution.shard, at);
        let waits = open.map(|update| format!("{update} waits for consent"));
        waits.or_else(|| distribution.missing(at))
    }

    /// A cut that waits for a store that is here and has given back everything.
    fn left_open(&self, shard: ShardId, row: &ShardRow) -> Option<String> {
        let mut listed = row.open_cuts.iter().flat_map(|cut| &cut.stores);
        listed.find_map(|copy| {
            let host = &self.hosts[*self.env.hosts.get(&copy.node)?];
            let process = host.process.as_ref()?;
            let here = process.id()?.copy() == *copy;
            let orphans = process.replica(shard).map_or(0, |it| it.report().orphans);
            let waits = || format!("an open cut of s{shard} waits for {}", host.endpoint());
            (here && orphans == 0).then(waits)
        })
    }

    /// Orphans in a store that is here.
    fn orphans_left(&self, shard: ShardId) -> Option<String> {
        self.hosts.iter().find_map(|host| {
            let orphans = host.process.as_ref()?.replica(shard)?.report().orphans;
            let left = || format!("{} has {orphans} orphans of s{shard}", host.endpoint());
            (orphans > 0).then(left)
        })
    }

    /// A copy that broke and did not begin anew. Where all of them did, none is given up.
    fn damaged(&self, shard: ShardId, row: &ShardRow) -> Option<String> {
        let is_damaged = |host: &Host| {
            let process = host.process.as_ref();
            process.is_some_and(|process| process.is_damaged(shard))
        };
        let mut full = row.full_copies();
        let sound = full.any(|copy| {
            let host = self.env.hosts.get(&copy.node);
            host.is_some_and(|host| !is_damaged(&self.hosts[*host]))
        });
        let damaged = self.hosts.iter().find(|host| is_damaged(host));
        let host = damaged.filter(|_| sound)?;
        Some(format!(
            "{} has a damaged copy of s{shard}",
            host.endpoint()
        ))
    }

    /// A copy that no row names and that was not deleted.
    fn stray(&self, shard: ShardId, row: &ShardRow) -> Option<String> {
        self.hosts.iter().find_map(|host| {
            let process = host.process.as_ref()?;
            let stray = !row.names(process.id()?.copy()) && process.replica(shard)?.is_present();
            let keeps = || {
                format!(
                    "{} keeps a copy of s{shard} that no row names",
                    host.endpoint()
                )
            };
            stray.then(keeps)
        })
    }

    fn standing(&self, shard: ShardId) -> Option<ShardReports> {
        let row = self.managers.tables().shard(shard)?;
        let with = |copy: CopyId| (copy, self.report(copy, shard));
        Some(ShardReports {
            shard,
            epoch: row.epoch,
            wanted: self.copies.min(self.hosts.len()),
            begun: row.begun.is_some(),
            primary: row.primary.map(|process| with(process.copy())),
            secondaries: row.secondaries.iter().copied().map(with).collect(),
            joining: row.joining.iter().copied().map(with).collect(),
            leaving: row.leaving.iter().copied().collect(),
            in_sync: row.is_in_sync().then_some(row.in_sync.len()),
            witnesses: row.witnesses.len(),
        })
    }

    fn report(&self, copy: CopyId, shard: ShardId) -> Option<Report> {
        let host = &self.hosts[*self.env.hosts.get(&copy.node)?];
        let process = host.process.as_ref()?;
        let replica = process
            .replica(shard)
            .filter(|_| host.store == copy.store)?;
        Some(replica.report())
    }

    /// What the clients saw against what is there in the end.
    pub(in crate::sim) fn check_history(&mut self) {
        let mut values = Vec::new();
        for number in 0..self.layout.shards {
            let shard = self.shard(number);
            let row = self.managers.tables().shard(shard);
            let Some(primary) = row.and_then(|row| row.primary) else {
                continue;
            };
            let host = &self.hosts[self.env.hosts[&primary.node]];
            let generation = host
                .process
                .as_ref()
                .and_then(|process| process.replica(shard))
                .map_or(0, |replica| replica.meta().live.generation);
            let page = host
                .disk
                .store
                .objects_after(shard, generation, None, usize::MAX);
            let objects = page.map(|page| page.items).unwrap_or_default();
            for (_, object) in objects.into_iter().filter(|(key, _)| !is_reserved(key)) {
                for component in object.components {
                    if let Value::Data(data) = component.value {
                        values.push(String::from_utf8_lossy(&data).into_owned());
                    }
                }
            }
        }
        if let Err(what) = values_are_explained(&self.history, &values) {
            self.env.check(Err(Violation {
                invariant: "I8",
                what,
            }));
        }
    }
}
