//! Simulates two groups of managers. Either all managers are lost, and the operator recovers them from one data
//! directory and the nodes' data, or a clone of their machines is started from an old snapshot. Then the *former*
//! managers run again, and a partitioned primary reaches only them. It must not get a lease from them while the current
//! managers promote its successor.

use super::faults::FaultKind;
use super::node::Host;
use super::simulation::Simulation;
use crate::rng::SeededRng;
use understudy_proto::{ReplicaId, ShardId};
use understudy_protocol::tables::recovery::{
    CachedTables, HeldReplica, Inventory, Recovered, recover,
};
use understudy_protocol::tables::{Command, Forced, SessionState, ShardRow, Tables};

/// The time for which the clients work beforehand.
const WORK_US: u64 = 500_000;
/// The time allowed for a failover, on top of lease expiry.
const FAILOVER_US: u64 = 3_000_000;

#[derive(Clone, Debug)]
pub struct FormerManagers {
    /// `None` if no manager is lost, and the former managers start from a snapshot.
    pub recovery: Option<Recovery>,
    /// The share of the log that the data directory or snapshot contains.
    pub log_permille: u64,
}

#[derive(Clone, Debug)]
pub struct Recovery {
    /// The time without any managers.
    pub after_us: u64,
    /// A node that restarts during that time and waits for managers.
    pub restarted: Option<usize>,
    /// A node that is down and does not respond to the recovery.
    pub silent: Option<usize>,
}

impl FormerManagers {
    pub fn draw(rng: &mut SeededRng, nodes: usize) -> FormerManagers {
        let recovery = rng.permille(700).then(|| Recovery {
            after_us: *rng.pick(&[100_000, 3_000_000]),
            restarted: rng.permille(500).then(|| rng.index(nodes)),
            silent: rng.permille(400).then(|| rng.index(nodes)),
        });
        FormerManagers {
            recovery,
            log_permille: *rng.pick(&[500, 900, 1_000]),
        }
    }
}

impl Simulation {
    /// Loses and recovers the managers if the world says so. Returns the tables of the former managers.
    pub(super) fn replace_managers(&mut self, former: &FormerManagers) -> Result<Tables, String> {
        self.wake_clients();
        self.run_into_growth(self.env.now_us() + WORK_US);
        let saved = self.managers.tables_at(former.log_permille, &mut self.env);
        let Some(recovery) = &former.recovery else {
            return Ok(saved);
        };
        self.env.note(format_args!("ALL MANAGERS ARE LOST"));
        self.disturbances.disturb_all(u64::MAX);
        (0..self.managers.count()).for_each(|m| self.managers.kill(m, &mut self.env));
        if let Some(node) = recovery.restarted {
            self.inject(1_000, FaultKind::CrashNode { node, seen: false });
        }
        if let Some(node) = recovery.silent {
            let lasts_us = recovery.after_us + FAILOVER_US;
            self.inject(lasts_us, FaultKind::CrashNode { node, seen: false });
        }
        self.run_until(self.env.now_us() + recovery.after_us);
        let lost = self.managers.tables().clone();
        let recovered = self.run_recovery(&saved, &lost)?;
        self.env.note(format_args!("THE MANAGERS ARE RECOVERED"));
        self.managers.replace(recovered.tables, &mut self.env);
        self.disturbances
            .disturb_all(self.env.now_us() + FAILOVER_US);
        Ok(lost)
    }

    /// Promotes the longest complete log in each shard that waits for the operator, as `cluster promote --all` does.
    pub(super) fn promote_waiting_shards(&mut self) {
        let choice = |(shard, row): (&ShardId, &ShardRow)| {
            let log_end = |copy: ReplicaId| {
                let replica = self.host_with(copy)?.process.as_ref()?.replica(*shard)?;
                Some((replica.report().durable, copy))
            };
            let replicas = row.complete_replicas().filter(|_| row.awaits_operator());
            let (least, copy) = replicas.filter_map(log_end).max()?;
            Some(Command::ForcePromotion {
                shard: *shard,
                revision: row.revision,
                forced: Forced {
                    copy,
                    least,
                    stopped: None,
                },
            })
        };
        let rows = self.managers.tables().shards().iter();
        let choices: Vec<Command> = rows.filter_map(choice).collect();
        for command in choices {
            self.env.note(format_args!("A PERSON says {command:?}"));
            self.managers.command(command, &mut self.env);
        }
    }

    fn run_recovery(&self, saved: &Tables, followed: &Tables) -> Result<Recovered, String> {
        let hosts = self.hosts.iter().filter(|host| host.process.is_some());
        let inventories: Vec<Inventory> =
            hosts.map(|host| self.inventory(host, followed)).collect();
        let now_ms = super::env::wall_ms(self.env.now_us());
        recover(saved.clone(), &inventories, "managers", now_ms)
    }

    fn inventory(&self, host: &Host, followed: &Tables) -> Inventory {
        // The store is cloned, because opening a shard resets its batch numbers.
        let mut store = host.disk.store.clone();
        let shards = store.shards().unwrap_or_default().into_iter();
        let feature_level = store.feature_level;
        let held = |shard| Some(HeldReplica::of(shard, &store.open_shard(shard).ok()?));
        let process = host.process.as_ref().and_then(|process| process.id());
        let mut inventory = Inventory {
            cluster: followed.cluster(),
            node: self.env.replica_at(host.number).map(|copy| copy.node),
            store: host.store,
            process,
            copies: shards.filter_map(held).collect(),
            tables: Some(cached_tables(followed)),
            feature_level,
            ..Inventory::default()
        };
        let copy = |shard| host.process.as_ref()?.replica(shard);
        inventory.mask_deleted(|shard| Some(copy(shard)?.report().position));
        inventory
    }

    /// Partitions one primary together with the former managers, long enough that it must get a successor.
    pub(super) fn run_former_managers(&mut self, tables: Tables) {
        let has_seen_more = |node: &usize| self.hosts[*node].disk.tables_version > tables.version();
        let primaries = (0..self.layout.shards).filter_map(|shard| self.primary_of(shard));
        // Stale tables can be detected only by a node that has seen newer ones.
        let Some(node) = primaries.into_iter().find(has_seen_more) else {
            return;
        };
        let lease_us = self.managers.tables().settings().lease_ever.0;
        let lasts_us = 3 * lease_us + FAILOVER_US;
        let first = (0..self.hosts.len()).filter(|other| *other != node);
        let first = first.collect();
        self.inject(lasts_us, FaultKind::Halves { first });
        self.managers.start_former(tables, node, &mut self.env);
        self.run_until(self.env.now_us() + lasts_us);
        self.managers.end_former(&mut self.env);
    }
}

/// Returns the part of the tables that a node keeps.
fn cached_tables(tables: &Tables) -> CachedTables {
    let sessions = tables.sessions().iter();
    let sessions = sessions.map(|(client, it)| (*client, it.state == SessionState::Open));
    CachedTables {
        recovery: tables.version().recovery,
        revision: tables.revision(),
        settings: Some(tables.settings().clone()),
        nodes: tables.nodes().cloned().collect(),
        namespaces: tables.namespaces().cloned().collect(),
        shards: tables.shards().clone().into_iter().collect(),
        sessions: sessions.collect(),
        registration_floor_ms: tables.registration_floor_ms(),
        ..CachedTables::default()
    }
}
