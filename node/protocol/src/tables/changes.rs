//! Collects the changes of one command while the tables apply it.

use super::row::ShardRow;
use super::watch::{Changed, TableChange};
use crate::features::{Feature, FeatureLevel};
use understudy_proto::ids::{Revision, ShardId};

pub(super) struct Changes {
    /// The revision of the tables before the command.
    before: Revision,
    /// The revision of the changes. Only a restore raises it, before its first change.
    pub(super) revision: Revision,
    /// The feature level before the command.
    pub(super) level: FeatureLevel,
    list: Vec<TableChange>,
}

impl Changes {
    pub(super) fn new(before: Revision, level: FeatureLevel) -> Changes {
        Changes {
            before,
            revision: before.next(),
            level,
            list: Vec::new(),
        }
    }

    /// Whether the rules of `Feature::StrictTables` apply. Until then every manager must compute the same tables as
    /// earlier versions do.
    pub(super) fn is_strict(&self) -> bool {
        self.level.has(Feature::StrictTables)
    }

    pub(super) fn push(&mut self, what: Changed) {
        let revision = self.revision;
        self.list.push(TableChange { revision, what });
    }

    /// Gives the row the command's revision, and records the change.
    pub(super) fn push_row(&mut self, shard: ShardId, row: &mut ShardRow) {
        row.revision = self.revision;
        self.push(Changed::Shard(shard, Box::new(row.clone())));
    }

    /// Returns the revision that the tables have after the command.
    pub(super) fn revision_after(&self) -> Revision {
        self.list.last().map_or(self.before, |_| self.revision)
    }

    pub(super) fn into_list(self) -> Vec<TableChange> {
        self.list
    }
}
