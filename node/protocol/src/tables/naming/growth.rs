//! Applies the commands that multiply a namespace's shards. `tables/growth.rs` has the argument for their safety.

use super::{Namespace, Naming};
use crate::tables::changes::Changes;
use crate::tables::command::{CommandResponse, RowOp};
use crate::tables::forced::ETCD_NAMESPACE;
use crate::tables::growth::{EPOCH_STRIDE, EarlierLayout, Growth, GrowthStep, SealedParent};
use crate::tables::membership::Membership;
use crate::tables::refusal::{Refusal, expect_revision, invalid, not_allowed};
use crate::tables::responses::CommandResult;
use crate::tables::row::ShardRow;
use crate::tables::watch::Changed;
use understudy_proto::ids::{Epoch, NamespaceId};
use understudy_proto::limits::{RESTORE_SPLIT_MAX, SHARDS_PER_NAMESPACE_MAX};

impl Naming {
    pub fn grow(
        &mut self,
        nodes: &Membership,
        clock_ms: u64,
        step: &GrowthStep,
        changes: &mut Changes,
    ) -> CommandResult {
        let namespace = match step {
            GrowthStep::Begin {
                name,
                shards,
                may_separate_keys,
            } => {
                self.check_growth(name, *shards, *may_separate_keys, false)?;
                self.begin_growth(self.known_namespace(name)?, *shards, changes)
            }
            GrowthStep::Cancel { name, only } => {
                let namespace = self.known_namespace(name)?;
                if namespace.growth.is_none() || only.is_some_and(|it| Some(it) != namespace.growth)
                {
                    return Err(not_allowed(&format!(
                        "there is no growth to cancel: the namespace has {} shards",
                        namespace.shards
                    )));
                }
                self.set_growth(namespace, None, changes)
            }
            GrowthStep::Switch { namespace, parents } => {
                self.switch_layout(nodes, clock_ms, *namespace, parents, changes)?
            }
        };
        Ok(CommandResponse::Namespace(Box::new(namespace)))
    }

    /// Returns why the namespace may not grow to this number of shards. `with_transactions` assumes that it has them.
    pub fn check_growth(
        &self,
        name: &str,
        shards: u32,
        may_separate_keys: bool,
        with_transactions: bool,
    ) -> Result<(), Refusal> {
        let namespace = self.known_namespace(name)?;
        let old = namespace.shards;
        match namespace.growth {
            Some(growth) if growth.shards != shards => {
                return Err(not_allowed(&format!(
                    "the namespace is already growing to {} shards: wait until it has, or cancel that",
                    growth.shards
                )));
            }
            None if shards != old => {}
            _ => return Ok(()),
        }
        let max = SHARDS_PER_NAMESPACE_MAX.min(old * RESTORE_SPLIT_MAX);
        if shards < old {
            let why = format!("cannot fall below the current {old}: a namespace does not shrink");
            return Err(invalid("shards", &why));
        }
        if !shards.is_multiple_of(old) || shards > max {
            let why = format!("has to be a multiple of the current {old}, and at most {max}");
            return Err(invalid("shards", &why));
        }
        let why = match namespace.settings.transactions || with_transactions {
            _ if name == ETCD_NAMESPACE => {
                "the namespace etcd keeps its one shard, because etcd's revisions come from a single log"
            }
            false if namespace.is_distribution() => {
                "an in_sync namespace with one shard is a distribution, whose subscribers need a single log; if it has no \
                 subscribers, turn on transactions first"
            }
            false if !may_separate_keys => {
                "without transactions, keys that share a shard today may end up in different shards, and a request with such \
                 keys then fails; keys with a common {tag} stay together. Turn on transactions first, or accept this with \
                 --separate-keys"
            }
            _ => return self.check_room_for(shards),
        };
        Err(not_allowed(why))
    }

    /// Does nothing if the namespace has this number of shards, or is growing to it.
    fn begin_growth(
        &mut self,
        namespace: Namespace,
        shards: u32,
        changes: &mut Changes,
    ) -> Namespace {
        if namespace.growth.is_some() || namespace.shards == shards {
            return namespace;
        }
        let first_shard = self.last_shard.next();
        self.last_shard.0 += u64::from(shards);
        let growth = Growth {
            first_shard,
            shards,
        };
        self.set_growth(namespace, Some(growth), changes)
    }

    fn set_growth(
        &mut self,
        mut namespace: Namespace,
        growth: Option<Growth>,
        changes: &mut Changes,
    ) -> Namespace {
        (namespace.growth, namespace.revision) = (growth, changes.revision);
        changes.push(Changed::Namespace(Box::new(namespace.clone())));
        for (index, shard) in (0..).zip(namespace.shard_ids()) {
            let row = self.shards.get_mut(&shard);
            let row = row.expect("a namespace has the rows of its shards");
            row.children = namespace.children(index);
            changes.push_row(shard, row);
        }
        self.namespaces.insert(namespace.id, namespace.clone());
        namespace
    }

    fn switch_layout(
        &mut self,
        nodes: &Membership,
        clock_ms: u64,
        id: NamespaceId,
        parents: &[SealedParent],
        changes: &mut Changes,
    ) -> Result<Namespace, Refusal> {
        let old = self.namespace(id).cloned();
        let old = old.filter(|it| it.shards as usize == parents.len());
        let Some((growth, old)) = old.and_then(|it| Some((it.growth?, it))) else {
            return Err(not_allowed("that namespace is not growing"));
        };
        let mut highest = Epoch::ZERO;
        for (shard, parent) in old.shard_ids().zip(parents) {
            highest = highest.max(self.shards[&shard].check_sealed(parent)?);
        }
        let next_epoch = Epoch((highest.0 + 1).next_multiple_of(EPOCH_STRIDE));
        let mut new = Namespace {
            id: self.last_namespace.next(),
            revision: changes.revision,
            first_shard: growth.first_shard,
            shards: growth.shards,
            origin: Some(old.fingerprint_id()),
            growth: None,
            ..old.clone()
        };
        new.earlier.push(EarlierLayout {
            id,
            first_shard: old.first_shard,
            shards: old.shards,
            next_epoch,
            ended_ms: clock_ms,
        });
        let rows = (0..new.shards).map(|index| {
            let parent = index % old.shards;
            let epoch = Epoch(next_epoch.0 + u64::from(index) * EPOCH_STRIDE);
            let sealed = &parents[parent as usize];
            let turn = (index / old.shards) as usize;
            let parent = &self.shards[&old.layout().shard(parent)];
            self.child_row(nodes, &new, parent, sealed, turn, epoch)
        });
        let rows = rows.collect::<Result<Vec<ShardRow>, Refusal>>()?;

        self.last_namespace = new.id;
        self.add(&new, rows, changes);
        // A namespace leaves after its rows.
        for shard in old.shard_ids() {
            self.shards.remove(&shard);
            changes.push(Changed::ShardDeleted(shard));
        }
        self.namespaces.remove(&id);
        changes.push(Changed::NamespaceDeleted(id));
        Ok(new)
    }

    /// Builds the row of a parent's child with the number `turn`. All heirs have the same contents, as in a first placement.
    fn child_row(
        &self,
        nodes: &Membership,
        namespace: &Namespace,
        parent: &ShardRow,
        sealed: &SealedParent,
        turn: usize,
        epoch: Epoch,
    ) -> Result<ShardRow, Refusal> {
        let leader = sealed.primaries[turn % sealed.primaries.len()];
        let primary = nodes.process_of(leader);
        let primary = primary.ok_or_else(|| not_allowed("no node has that store now"))?;
        let mut secondaries = sealed.heirs.clone();
        secondaries.retain(|heir| *heir != leader);
        let op = RowOp::Place {
            primary,
            secondaries: secondaries.clone(),
        };
        self.check_op_targets(nodes, &op)?;
        // The child keeps its parent's mode. A minimum that changed during the seal applies from now on.
        let setting = namespace.settings.row_min_in_sync();
        let min_in_sync = parent.min_in_sync.map(|min| setting.unwrap_or(min));
        let mut row = ShardRow::new(namespace.id, min_in_sync);
        row.place_shard(primary, &secondaries, epoch)?;
        row.forced = parent.forced;
        row.heirs = sealed.heirs.iter().copied().collect();
        Ok(row)
    }
}

impl ShardRow {
    /// Checks that the heirs can replace this shard. Returns the epoch that they have promised.
    fn check_sealed(&self, parent: &SealedParent) -> Result<Epoch, Refusal> {
        expect_revision(Some(parent.revision), self.revision)?;
        let begun = self.begun.filter(|it| it.forced.is_none() && !it.uncertain);
        let begun = begun.ok_or_else(|| not_allowed("the shard is not being sealed"))?;
        let is_heir = |replica| parent.heirs.contains(&replica);
        let are_heirs_valid = self.primary.is_some_and(|it| is_heir(it.copy()))
            && (parent.heirs.iter()).all(|heir| self.candidates().any(|it| it == *heir))
            && !parent.primaries.is_empty()
            && parent.primaries.iter().copied().all(is_heir);
        match are_heirs_valid && self.open_cuts.is_empty() {
            true => Ok(begun.epoch),
            false => Err(not_allowed("those heirs may lack writes of the shard")),
        }
    }
}
