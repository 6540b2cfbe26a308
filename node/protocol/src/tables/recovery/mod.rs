//! Disaster recovery: rebuilds the tables after a majority of the managers was lost.
//!
//! The inputs are the tables in one manager's directory, and an *inventory* from each store that responds. All tables
//! among them may be stale, and a recovery never tries to infer what an unresponsive store has done since. It makes one
//! distinction: the recovery is *complete* if every known store responded, and *forced* otherwise (`stores`). The
//! operator guarantees that all unresponsive stores are stopped.
//!
//! Each node stores the recovery's number as its *fence* before it reads its inventory. From then on it applies no older
//! tables, and a manager that hears of the number exits. So old managers that return cannot change anything that the
//! inventories describe, and of two recoveries only the later one continues.
//!
//! 1. **A complete recovery loses no acknowledged write.** Each shard continues with its running primary or with the
//!    longest log, and the other replicas resubmit the records that this log lacks (`rows`). A namespace that no
//!    surviving tables know stays unused on the disks, and the report lists its shards.
//! 2. **A forced recovery is a forced promotion of every shard.** Open cuts list the missing stores, and `in_sync`
//!    shards wait until the operator accepts the loss (`rows`).
//! 3. **A recovery deletes nothing and runs no request twice.** No id is reused or counts as deleted (`counters`), and
//!    all sessions end unless every closed session is known (`clients`).
//!
//! The result uses only states that released managers apply in the same way. The random model in
//! `tests/cluster_control/tables/recovery_model` checks the three guarantees.

mod clients;
mod counters;
mod inventory;

mod report;
mod rows;
mod source;
mod stores;
mod version;

pub(super) use counters::{Jump, REVISION_MARGIN, REVISIONS_PER_MS, UNKNOWN_MARGIN};
pub use inventory::{CachedTables, HeldReplica, Inventory};
pub use report::{
    NodeFound, NodeResponse, RecoveryAction, RecoveryReport, ReplicaFound, ShardFound, UnknownShard,
};
pub use source::{TablesSource, check_not_rolled_back};
pub use version::{
    Freshness, LeaderMark, RECOVERY, SeenTables, TablesVersion, Terms, recovery_number,
};

use super::access::{AccessUpdate, GRANTS_FROM_FOUNDING};
use super::invariants::violations;
use super::state::Tables;
use crate::features::{Feature, FeatureLevel};
use clients::recover_sessions;
use rows::recover_rows;
use source::{check_ids, check_no_process_acts, choose_source};
use stores::recover_stores;
use understudy_proto::ids::Revision;

const HOUR_MS: u64 = 3_600_000;

/// The recovered tables, and a report on how they were derived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    pub tables: Tables,
    pub report: RecoveryReport,
}

/// The operator's corrections to a recovery. Each of them makes the recovery a forced one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Overrides {
    /// The tables to use instead of the newest ones.
    pub source: Option<TablesSource>,
    /// True if a store may be missing that no surviving tables name.
    pub force: bool,
}

/// Builds the tables that new managers start with. `tables` must contain only committed changes. `managers` is the
/// binding prefix under which the lost managers published their addresses. `now_ms` is the wall-clock time.
pub fn recover(
    tables: Tables,
    inventories: &[Inventory],
    managers: &str,
    now_ms: u64,
) -> Result<Recovered, String> {
    let number = tables.next_recovery(inventories, now_ms);
    recover_with(
        tables,
        inventories,
        managers,
        (number, now_ms),
        Overrides::default(),
    )
}

/// Like [`recover`], with the recovery's number from [`Tables::next_recovery`], and the operator's corrections.
pub fn recover_with(
    directory: Tables,
    inventories: &[Inventory],
    managers: &str,
    (number, now_ms): (u64, u64),
    overrides: Overrides,
) -> Result<Recovered, String> {
    check_cluster(&directory, inventories)?;
    let is_later = |it: &&Inventory| {
        it.fence > Some(number) || it.tables.as_ref().is_some_and(|it| it.recovery >= number)
    };
    if let Some(later) = inventories.iter().find(is_later) {
        return Err(format!(
            "another recovery has reached node {} meanwhile",
            later.node.unwrap_or_default()
        ));
    }
    let jump = Jump(number);
    let mut tables = directory.clone();
    let source = choose_source(&directory, inventories, overrides.source)?;
    if let Some((_, cached)) = source {
        tables.adopt(cached);
    }
    match overrides.source {
        Some(_) => check_no_process_acts(inventories)?,
        None => check_ids(&tables, source.map(|it| it.0), &directory, inventories)?,
    }
    tables.recover_feature_level(directory.feature_level(), inventories)?;
    let (nodes, naming) = (&mut tables.membership, &mut tables.naming);
    let stores = recover_stores(nodes, naming, &directory, inventories, jump)?;
    // A repeated recovery must not accept a loss that an earlier one left to the operator.
    let is_undecided = naming.shards().values().any(|row| row.awaits_operator());
    let forced = is_undecided || !stores.missing.is_empty() || overrides != Overrides::default();
    let (sessions, bindings) = (&mut tables.sessions, &tables.bindings);
    let sessions_closed = recover_sessions(sessions, bindings, inventories, forced, now_ms);
    naming.recover_modes(inventories, forced);
    naming.recover_restores(inventories, forced);
    let (shards, unknown) = recover_rows(naming, nodes, &stores, forced, jump);
    tables.advance(directory.revision, inventories, jump);
    tables.bindings.recover(number, managers, tables.revision);
    if let Some(fault) = violations(&tables).first() {
        return Err(format!(
            "the recovered tables would be inconsistent: {fault}"
        ));
    }
    let at_risk = (tables.namespaces()).filter(|it| forced && it.has_transactions());
    let report = RecoveryReport {
        transactions_at_risk: at_risk.map(|it| it.name.clone()).collect(),
        revision: directory.revision,
        new_revision: tables.revision,
        newer: source.map(|(node, cached)| (node, cached.revision)),
        forced,
        nodes: stores.report(&tables),
        missing: stores.missing,
        shards,
        unknown,
        sessions_closed,
        registration_floor_ms: tables.sessions.floor_ms(),
    };
    Ok(Recovered { tables, report })
}

fn check_cluster(directory: &Tables, inventories: &[Inventory]) -> Result<(), String> {
    let cluster = directory.cluster();
    let cluster =
        cluster.ok_or("the directory belongs to a manager whose cluster was never founded")?;
    let is_foreign = |it: &&Inventory| it.cluster.is_some_and(|other| other != cluster);
    match inventories.iter().find(is_foreign) {
        Some(inventory) => Err(format!(
            "node {} belongs to another cluster than the manager's directory",
            inventory.node.unwrap_or_default()
        )),
        None => Ok(()),
    }
}

impl Tables {
    /// Returns the tables that stand for a lost manager's directory. Every node has newer ones.
    pub fn just_founded(cluster: understudy_proto::ClusterId) -> Tables {
        let mut tables = Tables::default();
        tables.settings.cluster = Some(cluster);
        tables
    }

    pub fn version(&self) -> TablesVersion {
        TablesVersion {
            recovery: recovery_number(self.binding(RECOVERY)),
            revision: self.revision(),
        }
    }

    /// Compares the tables with a version that a peer has seen. A manager that is about to join has no tables yet, and
    /// accepts any version.
    pub fn freshness(&self, seen: TablesVersion) -> Freshness {
        let own = self.version();
        if self.cluster().is_none() || seen <= own {
            Freshness::Known
        } else if seen.recovery > own.recovery {
            Freshness::Recovered
        } else {
            Freshness::Newer
        }
    }

    /// Returns the next recovery number. It is normally the wall-clock time, so that two independent recoveries differ.
    /// Epochs are derived from the number's seconds. So if the clock has not passed the last number, the result exceeds
    /// that number by the margin for unknown epochs, and still varies with the time.
    pub fn next_recovery(&self, stores: &[Inventory], now_ms: u64) -> u64 {
        let known = stores.iter().filter_map(|it| it.tables.as_ref());
        let known = known
            .map(|known| known.recovery)
            .chain(stores.iter().filter_map(|it| it.fence))
            .max();
        let last = self.version().recovery.max(known.unwrap_or_default());
        match now_ms / 1_000 > last / 1_000 {
            true => now_ms,
            false => last + (UNKNOWN_MARGIN + 1) * 1_000 + now_ms % HOUR_MS,
        }
    }

    /// Takes over a node's tables. The parts that nodes do not receive, such as bindings, stay those of the directory.
    fn adopt(&mut self, cached: &CachedTables) {
        self.revision = cached.revision;
        if let Some(settings) = &cached.settings {
            self.settings = settings.clone();
        }
        self.membership.adopt(&cached.nodes);
        self.naming.adopt(cached);
        if let Some(access) = &cached.access {
            self.access = access.clone();
        }
        self.sessions.adopt(cached);
    }

    /// Sets the highest feature level found, because any disk may hold data of that level. The recovered rows need at
    /// least `StrictTables`. Raising the level further would lock out the older nodes of an unfinished upgrade.
    fn recover_feature_level(
        &mut self,
        directory: FeatureLevel,
        inventories: &[Inventory],
    ) -> Result<(), String> {
        let before = self.feature_level();
        let levels = inventories.iter().map(|it| it.feature_level);
        let levels = levels.chain([directory, Feature::StrictTables.level()]);
        let (level, known) = (levels.fold(before, FeatureLevel::max), FeatureLevel::KNOWN);
        if level > known {
            return Err(format!(
                "the cluster has risen to feature level {level}, and this version knows {known}: use the version that the nodes run"
            ));
        }
        let mut processes = inventories.iter().filter_map(|it| it.registration.as_ref());
        if let Some(old) = processes.find(|it| it.knows < level) {
            return Err(format!(
                "node {} supports feature level {}, and the recovered cluster needs {level}: install this version on that node",
                old.name, old.knows
            ));
        }
        self.settings.feature_level = level;
        if !before.has(Feature::Access) && self.binding(GRANTS_FROM_FOUNDING).is_some() {
            self.access
                .apply(&AccessUpdate::Switched(true), self.revision);
        }
        // The state that this step repairs always comes from the manager's directory.
        if !directory.has(Feature::StrictTables) {
            self.become_strict();
        }
        Ok(())
    }

    /// Advances the counters. Gives everything a new revision and drops the change history, so that all watchers read the
    /// tables again.
    fn advance(&mut self, directory: Revision, inventories: &[Inventory], jump: Jump) {
        let cached = inventories.iter().filter_map(|it| it.tables.as_ref());
        let recorded = inventories.iter().map(|it| it.forgot_by);
        let seen = cached.map(|tables| tables.revision).chain(recorded);
        let revision = jump.revision(seen.fold(directory, Revision::max));
        self.revision = revision;
        self.settings.revision = revision;
        self.membership.advance(inventories, jump, revision);
        self.naming.advance(inventories, jump, revision);
        self.sessions.revision = revision;
        if !self.access.is_unused() {
            self.access.revision = revision;
        }
        self.changes.reset(revision);
    }
}
