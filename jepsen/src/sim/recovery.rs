//! All managers are lost, and a person recovers them from a folder and from what the nodes hold. Or somebody starts a copy of their
//! machines from an old snapshot. Then the former managers have power again, and a primary that is cut off reaches them alone: it must not
//! get a lease from them while the others promote its successor.

use super::faults::FaultKind;
use super::node::Host;
use super::simulation::Simulation;
use crate::dice::Dice;
use std::collections::BTreeSet;
use understudy_proto::{CopyId, LogPosition, ShardId};
use understudy_protocol::tables::recovery::{
    HeldCopy, Inventory, KnownTables, Recovered, RecoveryAction, recover,
};
use understudy_protocol::tables::{Command, Forced, SessionState, ShardRow, Tables};

/// The clients work for so long before.
const WORK_US: u64 = 500_000;
/// Besides leases: what a failover takes.
const FAILOVER_US: u64 = 3_000_000;

#[derive(Clone, Debug)]
pub struct FormerManagers {
    /// `None`: nothing is lost, and the former ones come from a snapshot.
    pub recovery: Option<Recovery>,
    /// The folder, or the snapshot, has so many thousandths of the log.
    pub log_permille: u64,
}

#[derive(Clone, Debug)]
pub struct Recovery {
    /// There are no managers for so long.
    pub after_us: u64,
    /// This node starts again meanwhile, and waits for managers.
    pub restarted: Option<usize>,
    /// This one is down, and does not answer.
    pub silent: Option<usize>,
}

impl FormerManagers {
    /// `spare`: every shard can do without any one node. Else the recovery would wait for a person.
    pub fn draw(dice: &mut Dice, nodes: usize, spare: bool) -> FormerManagers {
        let recovery = dice.permille(700).then(|| Recovery {
            after_us: *dice.pick(&[100_000, 3_000_000]),
            restarted: dice.permille(500).then(|| dice.index(nodes)),
            silent: (spare && dice.permille(400)).then(|| dice.index(nodes)),
        });
        FormerManagers {
            recovery,
            log_permille: *dice.pick(&[500, 900, 1_000]),
        }
    }
}

impl Simulation {
    /// Gives the tables that the former managers have.
    pub(super) fn leave_former_managers(
        &mut self,
        former: &FormerManagers,
    ) -> Result<Tables, String> {
        self.wake_clients();
        self.run_until(self.env.now_us() + WORK_US);
        let folder = self.managers.folder(former.log_permille, &mut self.env);
        let Some(recovery) = &former.recovery else {
            return Ok(folder);
        };
        self.env.note(format_args!("ALL MANAGERS ARE LOST"));
        self.disturbances.everything(u64::MAX);
        (0..self.managers.count()).for_each(|m| self.managers.kill(m, &mut self.env));
        if let Some(node) = recovery.restarted {
            self.strike(1_000, FaultKind::CrashNode { node, seen: false });
        }
        if let Some(node) = recovery.silent {
            let lasts_us = recovery.after_us + FAILOVER_US;
            self.strike(lasts_us, FaultKind::CrashNode { node, seen: false });
        }
        self.run_until(self.env.now_us() + recovery.after_us);
        let lost = self.managers.tables().clone();
        let mut recovered = self.recovered(&folder, &lost)?;
        let mut shards = recovered.report.shards.iter();
        if recovery.silent.is_some() && shards.any(|it| it.action == RecoveryAction::Person) {
            // Another store is missing beside the silent one. The manual says to start its node, and to look again.
            self.run_until(self.env.now_us() + 2 * FAILOVER_US);
            recovered = self.recovered(&folder, &lost)?;
        }
        self.env.note(format_args!("THE MANAGERS ARE RECOVERED"));
        self.managers.replace(recovered.tables, &mut self.env);
        self.disturbances
            .everything(self.env.now_us() + FAILOVER_US);
        Ok(lost)
    }

    /// Stores that were destroyed never answer. Where they are so many that a shard waits for a person, that one takes the proposed copy.
    pub(super) fn choose_beside_destroyed_stores(&mut self) {
        let is_gone = |copy: &&CopyId| self.hosts.iter().all(|host| host.store != copy.store);
        let choice = |(shard, row): (&ShardId, &ShardRow)| {
            let listed = row.open_cuts.iter().flat_map(|cut| &cut.stores);
            let gone: BTreeSet<&CopyId> = listed.filter(is_gone).collect();
            let proposed = row.forcing().filter(|_| row.awaits_a_person())?;
            (gone.len() >= row.min_in_sync? as usize).then_some(Command::ForcePromotion {
                shard: *shard,
                revision: row.revision,
                forced: Forced {
                    copy: proposed.copy,
                    least: LogPosition::ZERO,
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

    fn recovered(&self, folder: &Tables, followed: &Tables) -> Result<Recovered, String> {
        let hosts = self.hosts.iter().filter(|host| host.process.is_some());
        let found: Vec<Inventory> = hosts.map(|host| self.inventory(host, followed)).collect();
        let now_ms = super::env::wall_ms(self.env.now_us());
        recover(folder.clone(), &found, "managers", now_ms)
    }

    fn inventory(&self, host: &Host, followed: &Tables) -> Inventory {
        // Of a copy of the disk: to open a shard begins its batches anew.
        let mut store = host.disk.store.clone();
        let shards = store.shards().unwrap_or_default().into_iter();
        let feature_level = store.feature_level;
        let held = |shard| Some(HeldCopy::of(shard, &store.open_shard(shard).ok()?));
        let process = host.process.as_ref().and_then(|process| process.id());
        let mut found = Inventory {
            cluster: followed.cluster(),
            node: self.env.copy_at(host.number).map(|copy| copy.node),
            store: host.store,
            process,
            copies: shards.filter_map(held).collect(),
            tables: Some(known(followed)),
            follows: process.is_some(),
            feature_level,
            ..Inventory::default()
        };
        let copy = |shard| host.process.as_ref()?.replica(shard);
        found.leave_out_deleted(|shard| Some(copy(shard)?.report().position));
        found
    }

    /// One of the primaries is cut off with them, until it must have a successor.
    pub(super) fn meet_former_managers(&mut self, tables: Tables) {
        let has_seen_more = |node: &usize| self.hosts[*node].disk.seen > tables.version();
        let primaries = (0..self.layout.shards).filter_map(|shard| self.primary_of(shard));
        // Of old tables nobody can tell, where whoever has seen newer ones is out of reach.
        let Some(node) = primaries.into_iter().find(has_seen_more) else {
            return;
        };
        let lease_us = self.managers.tables().settings().lease_ever.0;
        let lasts_us = 3 * lease_us + FAILOVER_US;
        let first = (0..self.hosts.len()).filter(|other| *other != node);
        let first = first.collect();
        self.strike(lasts_us, FaultKind::Halves { first });
        self.managers.start_former(tables, node, &mut self.env);
        self.run_until(self.env.now_us() + lasts_us);
        self.managers.end_former(&mut self.env);
    }
}

/// What a node keeps of the tables that it follows.
fn known(tables: &Tables) -> KnownTables {
    let sessions = tables.sessions().iter();
    let sessions = sessions.map(|(client, it)| (*client, it.state == SessionState::Open));
    KnownTables {
        recovery: tables.version().recovery,
        revision: tables.revision(),
        settings: Some(tables.settings().clone()),
        nodes: tables.nodes().cloned().collect(),
        namespaces: tables.namespaces().cloned().collect(),
        shards: tables.shards().clone().into_iter().collect(),
        sessions: sessions.collect(),
        registration_floor_ms: tables.registration_floor_ms(),
        ..KnownTables::default()
    }
}
