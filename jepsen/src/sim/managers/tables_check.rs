//! The checks that run whenever a command is applied to the managers' tables. Its effect is validated once, and every
//! manager must get the same result (I11: managers that applied the same log have equal tables, also across restarts).
//!
//! # Why I11 holds
//!
//! Tables change only in `Tables::apply`, whose inputs are the command and the tables: no clock, random number or
//! process setting. So equal logs give equal tables. Raft agrees on the log, and a command gets its response once a
//! majority has it. A newer release's rule applies only from the feature level that introduced it, and the level is in
//! the tables, so managers of two releases agree. A repeated command finds its first result by its id. When a result is
//! evicted, the client's timestamp or the client itself is kept, and commands dated up to then are refused, so nothing
//! runs twice.

use crate::sim::env::{Env, wall_ms};
use crate::sim::faults::Moment;
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::{Epoch, Incarnation, ProcessId, ReplicaId, Revision, ShardId};
use understudy_protocol::assignment::InSyncSet;
use understudy_protocol::features::Feature;
use understudy_protocol::invariants::{Checked, Parent, Row, Violation};
use understudy_protocol::tables::command::{RowChange, RowOp};
use understudy_protocol::tables::watch::Changed;
use understudy_protocol::tables::{
    Applied, Command, CommandResponse, Envelope, GrowthStep, Refusal, SealedParent, ShardRow,
    Tables, invariants,
};
use understudy_protocol::transaction::Layout;

#[derive(Debug, Default)]
pub struct TablesCheck {
    /// The result of each command at the manager that applied it first.
    results: Vec<Applied>,
    /// The highest epoch so far, by namespace name and shard index within the namespace.
    epochs: BTreeMap<(String, u64), (ShardId, Epoch)>,
    /// The tables at the start of the log: empty, or the result of a recovery.
    snapshot: Tables,
}

impl TablesCheck {
    /// Applies the command at the zero-based log index `at`.
    pub fn apply(
        &mut self,
        tables: &mut Tables,
        at: usize,
        envelope: &Envelope,
        env: &mut Env,
    ) -> Applied {
        let index = at as u64 + 1;
        if at < self.results.len() {
            let applied = tables.apply(index, envelope);
            if applied != self.results[at] {
                let what = format!("the command {index} came to something else at another manager");
                env.fail("I11", what);
            }
            return applied;
        }
        let promotions = promotions(&envelope.command, tables);
        let stale = stale_rows(&envelope.command, tables);
        let parents = parents(&envelope.command, tables);
        let applied = tables.apply(index, envelope);
        self.results.push(applied.clone());
        if let (Command::Grow(step), Ok(CommandResponse::Namespace(namespace))) =
            (&envelope.command, &applied.response)
            && !applied.changes.is_empty()
        {
            match step {
                GrowthStep::Begin { .. } => env.trigger(Moment::GrowthBegun, None, None),
                GrowthStep::Cancel { .. } => env.growths.cancellations += 1,
                GrowthStep::Switch { .. } => on_switch(parents, namespace.layout(), env),
            }
        }
        if let Command::DeclareStoreLost { copy: replica } = &envelope.command
            && applied.response.is_ok()
        {
            env.invariants.on_declared_lost(*replica);
        }
        // Tables whose clock is hours ahead cannot tell that an evicted id was dated in the future.
        let is_clock_right = tables.clock_ms() < wall_ms(env.now_us()) + 3_600_000;
        if tables.may_use(Feature::StrictTables) && is_clock_right {
            env.check(check_new_client(envelope, &applied, env.now_us()));
        }
        for (shard, revision) in stale {
            if tables
                .shard(shard)
                .is_some_and(|row| row.revision != revision)
            {
                let what = format!("a stale change of the row of shard {shard} was made");
                env.fail("I11", what);
            }
        }
        self.check_changes(tables, index, envelope, &applied, promotions, env);
        applied
    }

    /// Checks the changes that a command made, when the first manager applies the command.
    fn check_changes(
        &mut self,
        tables: &Tables,
        index: u64,
        envelope: &Envelope,
        applied: &Applied,
        promotions: Vec<Promotion>,
        env: &mut Env,
    ) {
        if applied.changes.is_empty() {
            return;
        }
        env.note(format_args!("TABLES {index} {}", brief(&envelope.command)));
        if let Some(fault) = invariants::violations(tables).into_iter().next() {
            env.fail("I11", fault);
        }
        for promotion in promotions {
            let row = tables.shard(promotion.shard);
            if row.and_then(|row| row.primary) == Some(promotion.promoted) {
                let forced = row.is_some_and(|row| row.forced == Some(promotion.epoch));
                env.statistics.forced += u64::from(forced);
                promotion.check(env);
            }
        }
        for change in &applied.changes {
            if let Changed::ShardDeleted(shard) = &change.what {
                env.invariants.on_deleted(*shard);
            }
            if let Changed::Shard(shard, entry) = &change.what {
                env.check(self.check_epoch_grows(*shard, entry, tables));
                on_row(*shard, entry, env);
            }
        }
    }

    /// I3: a recreated namespace reuses no log position of its predecessor, because programs may have kept those
    /// positions.
    fn check_epoch_grows(&mut self, shard: ShardId, row: &ShardRow, tables: &Tables) -> Checked {
        let namespace = tables.namespace(row.namespace);
        let Some(namespace) = namespace.filter(|_| row.epoch > Epoch::ZERO) else {
            return Ok(());
        };
        let first = namespace.shard_ids().next().unwrap_or(shard);
        let key = (namespace.name.clone(), shard.0 - first.0);
        let previous = self.epochs.insert(key, (shard, row.epoch));
        let previous = previous.filter(|(other, epoch)| *other != shard && row.epoch <= *epoch);
        let previous = previous.filter(|_| tables.may_use(Feature::StrictTables));
        let Some((other, epoch)) = previous else {
            return Ok(());
        };
        let what = format!(
            "shard {shard} begins with epoch {} where shard {other} was in epoch {epoch}",
            row.epoch
        );
        let invariant = "I3";
        Err(Violation { invariant, what })
    }

    /// Continues the log from the tables that a recovery produced.
    pub fn begin_with(&mut self, tables: &Tables, env: &mut Env) {
        self.results.truncate(tables.applied() as usize);
        self.snapshot = tables.clone();
        for (shard, entry) in tables.shards() {
            on_row(*shard, entry, env);
        }
    }

    /// Returns the tables after a restart from a snapshot, and checks that they are unchanged.
    pub fn reload(&self, tables: &Tables, env: &mut Env) -> Tables {
        match Tables::decode(&tables.encode()) {
            Ok(decoded) => {
                if decoded != *tables {
                    env.fail("I11", "a snapshot gives other tables".to_string());
                }
                decoded
            }
            Err(error) => {
                env.fail("I11", error.to_string());
                tables.clone()
            }
        }
    }

    /// Returns the tables after a restart that replays the log.
    pub fn replay(&mut self, log: &[Envelope], env: &mut Env) -> Tables {
        let mut tables = self.snapshot.clone();
        for (at, envelope) in log.iter().enumerate().skip(tables.applied() as usize) {
            self.apply(&mut tables, at, envelope, env);
        }
        tables
    }
}

/// Returns the shards that the command would replace by their children.
fn parents(command: &Command, tables: &Tables) -> Vec<Parent> {
    let Command::Grow(GrowthStep::Switch { namespace, parents }) = command else {
        return Vec::new();
    };
    let shards = tables.namespace(*namespace).into_iter();
    let shards = shards.flat_map(|it| it.shard_ids()).zip(parents);
    let parent = |(shard, sealed): (ShardId, &SealedParent)| {
        Some(Parent {
            shard,
            children: tables.shard(shard)?.children?,
            heirs: sealed.heirs.iter().copied().collect(),
        })
    };
    shards.filter_map(parent).collect()
}

fn on_switch(parents: Vec<Parent>, new: Layout, env: &mut Env) {
    env.note(format_args!("SWITCH to {new:?}"));
    let checked = env.invariants.on_switch(&parents, new);
    env.splits
        .extend(parents.iter().map(|it| (it.shard, it.children)));
    env.switched = checked.is_ok().then_some((parents, new));
    env.check(checked);
}

fn on_row(shard: ShardId, entry: &ShardRow, env: &mut Env) {
    let (old, mut row) = (env.invariants.row(shard), row_of(entry));
    // A recovery names a placeholder process as primary until its failover has found a real one.
    if row
        .primary
        .is_some_and(|it| it.incarnation == Incarnation::ZERO)
    {
        row.primary = old.and_then(|old| old.primary);
    }
    let changes_mode = old.is_some_and(|old| old.in_sync.is_some() != entry.is_in_sync());
    env.statistics.mode_changes += u64::from(changes_mode);
    if let Some(kind) = moment(old, &row) {
        let entered = old.and_then(|old| row.secondaries.difference(&old.secondaries).next());
        let node = entered.and_then(|replica| env.host_of(replica.node));
        env.trigger(kind, Some(shard), node);
    }
    env.note(format_args!("ROW s{shard} {}", brief_row(entry)));
    let checked = env.invariants.on_row(shard, row);
    env.check(checked);
    if env.invariants.primary_lacks_acked(shard) {
        env.near_miss_us = Some(env.now_us());
    }
}

fn row_of(entry: &ShardRow) -> Row {
    let listed = entry
        .open_cuts
        .iter()
        .flat_map(|cut| cut.stores.iter().copied());
    Row {
        epoch: entry.epoch,
        primary: entry.primary,
        cut_stores: listed.collect(),
        secondaries: entry.secondaries.iter().copied().collect(),
        in_sync: entry.min_in_sync.map(|min| InSyncSet {
            members: entry.in_sync.clone(),
            eligible: entry.eligible.clone(),
            min,
        }),
        eligible: entry.eligible.clone(),
        witnesses: entry.witnesses.clone(),
        forced: entry.forced,
    }
}

/// Checks that a new program with a correct clock is not mistaken for a client whose results were evicted.
fn check_new_client(envelope: &Envelope, applied: &Applied, now_us: u64) -> Checked {
    let age_ms = wall_ms(now_us).checked_sub(envelope.id.client.unix_ms());
    let is_new =
        matches!(envelope.command, Command::Bind { .. }) && age_ms.is_some_and(|age| age < 5_000);
    match applied.response {
        Err(Refusal::Expired) if is_new => Err(Violation {
            invariant: "I11",
            what: "the first command of a program whose clock is right is refused as expired"
                .to_string(),
        }),
        _ => Ok(()),
    }
}

/// Classifies a change of a shard's row as a trigger for follow-up faults.
fn moment(old: Option<&Row>, new: &Row) -> Option<Moment> {
    let old = old.filter(|old| old.primary.is_some())?;
    if old.epoch < new.epoch {
        return Some(Moment::Promoted);
    }
    let members = |row: &Row| row.in_sync.as_ref().map_or(0, |set| set.members.len());
    let (before, after) = (
        (old.secondaries.len(), members(old)),
        (new.secondaries.len(), members(new)),
    );
    match before.0 < after.0 || before.1 < after.1 {
        true => Some(Moment::Entered),
        false => (before != after).then_some(Moment::Left),
    }
}

/// Returns the rows whose only change in the command names a stale revision. These rows must stay unchanged.
fn stale_rows(command: &Command, tables: &Tables) -> Vec<(ShardId, Revision)> {
    let Command::ChangeRows(changes) = command else {
        return Vec::new();
    };
    let stale = changes.iter().filter_map(|change| {
        let is_only = changes
            .iter()
            .filter(|other| other.shard == change.shard)
            .count()
            == 1;
        let row = tables.shard(change.shard)?;
        (is_only && row.revision != change.revision).then_some((change.shard, row.revision))
    });
    stale.collect()
}

/// A promotion that a command requests, with the candidates from before the command.
struct Promotion {
    shard: ShardId,
    epoch: understudy_proto::Epoch,
    promoted: ProcessId,
    sealed: BTreeSet<ReplicaId>,
    candidates: BTreeSet<ReplicaId>,
}

impl Promotion {
    fn check(self, env: &mut Env) {
        let checked = env.invariants.on_promoted(
            self.shard,
            self.epoch,
            self.promoted.copy(),
            &self.sealed,
            &self.candidates,
        );
        env.check(checked);
    }
}

fn promotions(command: &Command, tables: &Tables) -> Vec<Promotion> {
    let Command::ChangeRows(changes) = command else {
        return Vec::new();
    };
    changes
        .iter()
        .filter_map(|change| promotion(change, tables))
        .collect()
}

fn promotion(change: &RowChange, tables: &Tables) -> Option<Promotion> {
    let RowOp::Promote {
        epoch,
        promoted,
        sealed,
        ..
    } = &change.op
    else {
        return None;
    };
    let row = tables.shard(change.shard)?;
    Some(Promotion {
        shard: change.shard,
        epoch: *epoch,
        promoted: *promoted,
        sealed: sealed.clone(),
        candidates: row.promotable().collect(),
    })
}

fn brief(command: &Command) -> String {
    match command {
        Command::ChangeRows(changes) => {
            let each = changes
                .iter()
                .map(|change| format!("s{} {:?}", change.shard, change.op));
            each.collect::<Vec<_>>().join("; ")
        }
        Command::RegisterNode(r) => format!("register {} {}", r.name, r.launch.0),
        other => {
            let text = format!("{other:?}");
            text.chars().take(120).collect()
        }
    }
}

fn brief_row(entry: &ShardRow) -> String {
    let list = |replicas: &mut dyn Iterator<Item = ReplicaId>| {
        replicas
            .map(|c| c.node.to_string())
            .collect::<Vec<_>>()
            .join(",")
    };
    let primary = entry.primary.map_or("none".to_string(), |p| p.to_string());
    let secondaries = list(&mut entry.secondaries.iter().copied());
    let joining = list(&mut entry.joining.iter().copied());
    let cuts: Vec<String> = entry
        .open_cuts
        .iter()
        .map(|cut| format!("{}@{}", cut.cut, list(&mut cut.stores.iter().copied())))
        .collect();
    let begun = entry.begun.map(|begun| begun.epoch);
    let forced = entry.forcing().map(|forced| forced.copy.node);
    let set = match entry.min_in_sync {
        None => String::new(),
        Some(min) => {
            let members = list(&mut entry.in_sync.iter().copied());
            let eligible = list(&mut entry.eligible.iter().copied());
            format!(" in sync [{members}] of {min} eligible [{eligible}]")
        }
    };
    let witnesses = list(&mut entry.witnesses.iter().copied());
    format!(
        "epoch {} primary {primary} secondaries [{secondaries}] joining [{joining}] witnesses [{witnesses}] cuts {cuts:?} begun {begun:?} forced {forced:?} {:?}{set}",
        entry.epoch, entry.forced
    )
}
