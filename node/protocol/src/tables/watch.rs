//! The change log for watchers: a bounded ring of changes with their revisions. A watcher gets every change, or an
//! error if some were dropped.

use super::access::AccessUpdate;
use super::bindings::Binding;
use super::membership::NodeRow;
use super::namespace_restore::Reservation;
use super::naming::Namespace;
use super::row::ShardRow;
use super::sessions::Session;
use super::settings::ClusterSettings;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use understudy_proto::ids::{ClientId, NamespaceId, Revision, ShardId};
use understudy_proto::limits::{TABLE_CHANGES_BYTES_MAX, TABLE_CHANGES_MAX};

/// One change to the tables. All changes of one command have the same revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableChange {
    pub revision: Revision,
    pub what: Changed,
}

/// The changed item, with its new value. Large values are boxed, because the ring is usually full of sessions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Changed {
    Settings(Box<ClusterSettings>),
    Node(Box<NodeRow>),
    Namespace(Box<Namespace>),
    NamespaceDeleted(NamespaceId),
    Shard(ShardId, Box<ShardRow>),
    ShardDeleted(ShardId),
    Session(ClientId, Session),
    Bound(String, Binding),
    Unbound(String),
    Access(Box<AccessUpdate>),
    /// An attempt to restore the namespace has begun. `None`: the restore has finished or was removed.
    Restore(NamespaceId, Option<Box<Reservation>>),
}

/// The requested changes are no longer kept. The watcher must read the tables, and then watch from their revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compacted {
    /// The first revision whose changes are all kept.
    pub first: Revision,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredChangeLog")]
pub(super) struct ChangeLog {
    /// Sorted by revision.
    ring: VecDeque<TableChange>,
    /// Changes at or before this revision may have been dropped.
    missing_through: Revision,
    /// The size of all changes in the ring. It is not stored, because other versions measure changes differently. They compute their
    /// own sum if a snapshot has none.
    #[serde(skip_serializing)]
    bytes: usize,
}

#[derive(Deserialize)]
struct StoredChangeLog {
    ring: VecDeque<TableChange>,
    missing_through: Revision,
}

impl From<StoredChangeLog> for ChangeLog {
    fn from(stored: StoredChangeLog) -> ChangeLog {
        ChangeLog {
            bytes: stored.ring.iter().map(TableChange::bytes).sum(),
            ring: stored.ring,
            missing_through: stored.missing_through,
        }
    }
}

impl TableChange {
    /// The approximate size in memory. The encoding covers every string and list, also those of future variants.
    fn bytes(&self) -> usize {
        let encoded = rmp_serde::to_vec(self).expect("a change always serializes to MessagePack");
        let boxed = match &self.what {
            Changed::Settings(it) => size_of_val(&**it),
            Changed::Node(it) => size_of_val(&**it),
            Changed::Namespace(it) => size_of_val(&**it),
            Changed::Shard(_, it) => size_of_val(&**it),
            Changed::Access(it) => size_of_val(&**it),
            Changed::Restore(_, Some(it)) => size_of_val(&**it),
            _ => 0,
        };
        size_of::<TableChange>() + boxed + encoded.len()
    }
}

impl ChangeLog {
    /// Drops the oldest changes beyond the limits, at every feature level. Managers of other versions may keep more of them. That is
    /// safe, because no command reads the ring. Watchers read it, and a recovery does to recognise tables that were rolled back.
    pub(super) fn extend(&mut self, changes: &[TableChange]) {
        for change in changes {
            let newest = self.ring.back().map_or(Revision::ZERO, |c| c.revision);
            assert!(newest <= change.revision, "revision {newest} goes back");
            // One entry beyond the limit would double the ring's allocation.
            self.truncate(TABLE_CHANGES_MAX - 1);
            self.ring.push_back(change.clone());
            self.bytes += change.bytes();
        }
        self.truncate(TABLE_CHANGES_MAX);
        // A ring from a snapshot has any capacity, and in time touches all of it.
        self.ring.shrink_to(TABLE_CHANGES_MAX);
    }

    fn truncate(&mut self, count_max: usize) {
        while (self.ring.len() > count_max || self.bytes > TABLE_CHANGES_BYTES_MAX)
            && let Some(oldest) = self.ring.pop_front()
        {
            self.missing_through = oldest.revision;
            self.bytes -= oldest.bytes();
        }
    }

    /// Drops all changes. Watchers below this revision must read the tables again.
    pub(super) fn reset(&mut self, before: Revision) {
        self.ring.clear();
        self.bytes = 0;
        self.missing_through = before;
    }

    /// Returns all changes with a revision above `after`, oldest first.
    pub(super) fn after(
        &self,
        after: Revision,
    ) -> Result<impl Iterator<Item = &TableChange> + '_, Compacted> {
        if after < self.missing_through {
            return Err(Compacted {
                first: self.missing_through.next(),
            });
        }
        let start = self.ring.partition_point(|c| c.revision <= after);
        Ok(self.ring.range(start..))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(revision: u64) -> TableChange {
        TableChange {
            revision: Revision(revision),
            what: Changed::ShardDeleted(ShardId(revision)),
        }
    }

    #[test]
    fn a_watch_gets_every_change_or_an_error() {
        let mut log = ChangeLog::default();
        let all: Vec<TableChange> = (1..=TABLE_CHANGES_MAX as u64 + 3).map(change).collect();
        log.extend(&all[..10]);
        assert_eq!(log.after(Revision::ZERO).unwrap().count(), 10);
        log.extend(&all[10..]);
        let first = Revision(4);
        assert_eq!(
            log.after(Revision(2)).err(),
            Some(Compacted { first }),
            "revision 3 is gone"
        );
        let rest: Vec<u64> = log
            .after(Revision(3))
            .unwrap()
            .map(|c| c.revision.0)
            .collect();
        assert_eq!(rest.first(), Some(&4));
        assert_eq!(rest.len(), TABLE_CHANGES_MAX);
        assert_eq!(log.ring.capacity(), TABLE_CHANGES_MAX);
        assert_eq!(log.after(Revision(1 << 40)).unwrap().count(), 0);
    }

    #[test]
    fn a_ring_from_a_snapshot_has_no_spare_capacity() {
        let mut log = ChangeLog::default();
        log.extend(&vec![change(1); TABLE_CHANGES_MAX]);
        let snapshot = rmp_serde::to_vec_named(&log).unwrap();
        let mut log: ChangeLog = rmp_serde::from_slice(&snapshot).unwrap();
        log.extend(&[change(2)]);
        assert_eq!(log.ring.capacity(), TABLE_CHANGES_MAX);
        assert!(log.ring.capacity() * size_of::<TableChange>() <= 2 << 20);
    }

    #[test]
    fn a_partly_dropped_revision_is_not_streamed() {
        let mut log = ChangeLog::default();
        log.extend(&[change(1), change(1)]);
        let rest: Vec<TableChange> = (0..TABLE_CHANGES_MAX as u64 - 1)
            .map(|i| change(2 + i))
            .collect();
        log.extend(&rest);
        assert!(log.after(Revision::ZERO).is_err());
        assert!(log.after(Revision(1)).is_ok());
    }
    #[test]
    fn large_changes_are_dropped_earlier() {
        let endpoint = "e".repeat(1_024);
        let binding = Binding {
            revision: Revision(1),
            endpoints: vec![endpoint; 64],
            lease_ms: None,
            expires_ms: None,
        };
        let mut log = ChangeLog::default();
        log.extend(&[change(1)]);
        for revision in 2..=2_000 {
            let what = Changed::Bound("n".to_string(), binding.clone());
            let revision = Revision(revision);
            log.extend(&[TableChange { revision, what }]);
        }
        let kept = log.ring.len();
        assert!((100..128).contains(&kept), "{kept}");
        let sum: usize = log.ring.iter().map(TableChange::bytes).sum();
        assert_eq!(log.bytes, sum);
        let stored = rmp_serde::to_vec_named(&log).unwrap();
        assert!(stored.len() <= TABLE_CHANGES_BYTES_MAX);
        assert_eq!(rmp_serde::from_slice::<ChangeLog>(&stored).unwrap(), log);
        assert!(log.after(Revision(2_000 - kept as u64)).is_ok());
        assert!(log.after(Revision(1_999 - kept as u64)).is_err());
    }
}
