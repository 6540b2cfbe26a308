//! Checks on the whole simulated cluster: lease holders, each disk against its log, convergence, and the clients'
//! history. I2, I13 and so on are the invariants of docs/internals/protocol.md.

mod availability;
mod expiry;
mod values;

pub use availability::{Disturbances, ExpectedFailover};

use crate::sim::node::Host;
use crate::sim::simulation::Simulation;
use bytes::Bytes;
use understudy_proto::{ReplicaId, ShardId};
use understudy_protocol::invariants::{Holder, ShardReports, unconverged};
use understudy_protocol::object::{Object, Value};
use understudy_protocol::record::conflict::is_reserved;
use understudy_protocol::shard::effect::Report;
use understudy_protocol::store::Stored;
use understudy_protocol::tables::{NodeState, ShardRow};
use values::values_are_explained;

impl Simulation {
    /// Checks I2 for every shard at this instant, with each process judging its lease by its own clock.
    pub(in crate::sim) fn check_holders(&mut self) {
        let replaced = Vec::from_iter(self.env.splits.keys().copied());
        for shard in self.all_shards().chain(replaced) {
            self.check_holders_of(shard);
        }
    }

    pub(in crate::sim) fn check_holders_of(&mut self, shard: ShardId) {
        let mut holders: Vec<Holder> = Vec::new();
        let mut violation = None;
        for host in &self.hosts {
            let now = host.clock.read(self.env.now_us());
            let Some(process) = host.process.as_ref() else {
                continue;
            };
            let Some(holder) = process.holder(shard, now) else {
                continue;
            };
            if let Some(replica) = process.replica(shard)
                && replica.has_witness_lease(now)
            {
                let required = replica.required_witnesses();
                let invariants = &self.env.invariants;
                let checked = invariants.on_witnessed(shard, holder.process, &required);
                violation = violation.or(checked.err());
            }
            holders.push(holder);
        }
        let checked = self.env.invariants.on_holders(shard, &holders);
        self.env.check(violation.map_or(checked, Err));
    }

    pub(in crate::sim) fn check_everything(&mut self) {
        self.check_holders();
        for shard in self.all_shards() {
            for host in &self.hosts {
                let Some(replica) = self.env.replica_at(host.number) else {
                    continue;
                };
                if replica.store != host.store {
                    continue;
                }
                let checked = self
                    .env
                    .invariants
                    .check_replica(replica, shard, &host.disk.store);
                self.env.check(checked);
            }
            let checked = self.env.invariants.check_acknowledged(shard);
            self.env.check(checked);
        }
        let events = self.events;
        self.env
            .note(format_args!("CHECKED all after {events} events"));
    }

    /// Returns a reason why the cluster has not converged yet (I13), if there is one.
    pub(in crate::sim) fn pending_reason(&self) -> Option<String> {
        let tables = self.managers.tables();
        let reason = self
            .all_shards()
            .find_map(|shard| match tables.shard(shard) {
                None => Some(format!("shard {shard} does not exist")),
                // A change of mode needs intact secondaries.
                Some(row) if tables.is_changing_mode(row) && !self.are_all_damaged(row, shard) => {
                    Some(format!("shard {shard} has not changed its mode"))
                }
                Some(row) => self
                    .shard_reports(shard)
                    .and_then(|reports| unconverged(&reports))
                    .or_else(|| self.unassigned_replica(shard, row))
                    .or_else(|| self.uneven_sites(shard, row))
                    .or_else(|| self.stuck_open_cut(shard, row))
                    .or_else(|| self.orphans_left(shard))
                    .or_else(|| self.damaged_copy(shard, row))
                    .or_else(|| self.due_object(shard))
                    .or_else(|| self.unfinished_transaction(shard)),
            });
        reason
            .or_else(|| self.distribution_lag())
            .or_else(|| self.unfinished_upgrade())
            .or_else(|| self.unfinished_growth())
    }

    /// Reports a site that has a free node, and two replicas fewer than another site.
    fn uneven_sites(&self, shard: ShardId, row: &ShardRow) -> Option<String> {
        let nodes = self.managers.tables().nodes();
        let nodes = nodes.filter(|node| node.state == NodeState::Up);
        let (holders, free): (Vec<_>, Vec<_>) =
            nodes.partition(|node| row.has_replica(node.copy()));
        let count = |site: &str| holders.iter().filter(|node| node.site == site).count();
        let most = holders.iter().map(|node| count(&node.site)).max()?;
        let node = free.iter().find(|node| count(&node.site) + 2 <= most)?;
        Some(format!("s{shard} lacks a copy at {}", node.site))
    }

    /// Reports an update that waits for consent, or a subscriber that lags behind.
    fn distribution_lag(&self) -> Option<String> {
        let distribution = self.distribution.as_ref()?;
        let row = self.managers.tables().shard(distribution.shard)?;
        let committed = self
            .report(row.primary?.copy(), distribution.shard)?
            .committed;
        let open = self.env.invariants.left_open(distribution.shard, committed);
        let reason = open.map(|update| format!("{update} waits for consent"));
        reason.or_else(|| distribution.pending_reason(committed))
    }

    /// Reports an open cut (a failover after which a store may still have orphans) that waits for a running store with
    /// no orphans left.
    fn stuck_open_cut(&self, shard: ShardId, row: &ShardRow) -> Option<String> {
        let mut listed = row.open_cuts.iter().flat_map(|cut| &cut.stores);
        listed.find_map(|replica| {
            let host = &self.hosts[self.env.host_of(replica.node)?];
            let process = host.process.as_ref()?;
            let is_running = process.id()?.copy() == *replica;
            let orphans = process.replica(shard).map_or(0, |it| it.report().orphans);
            let reason = || format!("an open cut of s{shard} waits for {}", host.endpoint());
            (is_running && orphans == 0).then(reason)
        })
    }

    /// Reports orphans in the store of a running process.
    fn orphans_left(&self, shard: ShardId) -> Option<String> {
        self.hosts.iter().find_map(|host| {
            let orphans = host.process.as_ref()?.replica(shard)?.report().orphans;
            let reason = || format!("{} has {orphans} orphans of s{shard}", host.endpoint());
            (orphans > 0).then(reason)
        })
    }

    /// Reports a corrupt replica that has not been rebuilt. If all replicas are corrupt, none is discarded, so none is
    /// reported.
    fn damaged_copy(&self, shard: ShardId, row: &ShardRow) -> Option<String> {
        let damaged = self.hosts.iter().find(|host| is_damaged(host, shard));
        let host = damaged.filter(|_| !self.are_all_damaged(row, shard))?;
        Some(format!(
            "{} has a damaged copy of s{shard}",
            host.endpoint()
        ))
    }

    pub(in crate::sim) fn are_all_damaged(&self, row: &ShardRow, shard: ShardId) -> bool {
        row.complete_replicas().all(|replica| {
            let host = self.env.hosts.get(&replica.node);
            host.is_none_or(|host| is_damaged(&self.hosts[*host], shard))
        })
    }

    /// Reports an unassigned replica that has not been deleted.
    fn unassigned_replica(&self, shard: ShardId, row: &ShardRow) -> Option<String> {
        self.hosts.iter().find_map(|host| {
            let process = host.process.as_ref()?;
            let stray =
                !row.has_replica(process.id()?.copy()) && process.replica(shard)?.is_present();
            let reason = || {
                format!(
                    "{} keeps a copy of s{shard} that no row names",
                    host.endpoint()
                )
            };
            stray.then(reason)
        })
    }

    fn shard_reports(&self, shard: ShardId) -> Option<ShardReports> {
        let row = self.managers.tables().shard(shard)?;
        let namespace = self.managers.tables().namespace(row.namespace)?;
        let with_report = |replica: ReplicaId| (replica, self.report(replica, shard));
        Some(ShardReports {
            shard,
            epoch: row.epoch,
            required: (namespace.settings.copies as usize).min(self.hosts.len()),
            begun: row.begun.is_some(),
            primary: row.primary.map(|process| with_report(process.copy())),
            secondaries: row.secondaries.iter().copied().map(with_report).collect(),
            joining: row.joining.iter().copied().map(with_report).collect(),
            leaving: row.leaving.iter().copied().collect(),
            in_sync: row.is_in_sync().then_some(row.in_sync.len()),
            witnesses: row.witnesses.len(),
        })
    }

    fn report(&self, copy: ReplicaId, shard: ShardId) -> Option<Report> {
        let host = &self.hosts[self.env.host_of(copy.node)?];
        let process = host.process.as_ref()?;
        let replica = process
            .replica(shard)
            .filter(|_| host.store == copy.store)?;
        Some(replica.report())
    }

    /// Returns the objects on the disk of the shard's primary, including the reserved ones.
    pub(in crate::sim) fn objects_of_primary(&self, shard: ShardId) -> Vec<(Bytes, Object)> {
        let row = self.managers.tables().shard(shard);
        let Some(primary) = row.and_then(|row| row.primary) else {
            return Vec::new();
        };
        let host = &self.hosts[self.env.hosts[&primary.node]];
        let replica = host.process.as_ref().and_then(|it| it.replica(shard));
        let generation = replica.map_or(0, |replica| replica.meta().live.generation);
        let store = &host.disk.store;
        let page = store.objects_after(shard, generation, None, usize::MAX);
        page.map(|page| page.items).unwrap_or_default()
    }

    /// Checks the final values against the history that the clients observed.
    pub(in crate::sim) fn check_history(&mut self) {
        if self.env.invariants.transaction_counts().losses > 0 {
            // A transaction whose decision was lost may have run again, and then a participant has applied its part twice.
            return;
        }
        let mut values = Vec::new();
        for number in 0..self.layout.shards {
            let objects = self.objects_of_primary(self.shard(number));
            for (_, object) in objects.into_iter().filter(|(key, _)| !is_reserved(key)) {
                for component in object.components {
                    if let Value::Data(data) = component.value {
                        values.push(String::from_utf8_lossy(&data).into_owned());
                    }
                }
            }
        }
        if let Err(what) = values_are_explained(&self.history, &values) {
            self.env.fail("I8", what);
        }
    }
}

fn is_damaged(host: &Host, shard: ShardId) -> bool {
    let process = host.process.as_ref();
    process.is_some_and(|process| process.is_damaged(shard))
}
