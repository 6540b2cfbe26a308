//! In a recovery of lost managers, decides whether a node's cached tables are newer than the *base* tables, which come
//! from a manager's directory.
//!
//! Both hold only committed changes, so normally the higher version is newer. The exception is managers that were
//! rolled back and continued before a node alerted them: they issued some revisions twice. If the node has a change
//! that the base tables lack, the histories have diverged. The node's tables then win, because the replicas acted on
//! them.

use super::CachedTables;
use crate::tables::sessions::SessionState;
use crate::tables::state::Tables;
use crate::tables::watch::Changed;
use std::collections::BTreeSet;
use understudy_proto::ids::{ClientId, Revision};

impl Tables {
    pub(super) fn is_older_than(&self, cached: &CachedTables) -> bool {
        let own = self.version();
        // A recovery by an earlier version has no number, but it also keeps no earlier changes.
        let is_comparable =
            cached.recovery == own.recovery && self.changes_after(cached.revision).is_ok();
        cached.version() > own || (is_comparable && self.diverges_from(cached))
    }

    /// Whether the histories have diverged. For nodes and namespaces, only the fields that every version keeps are
    /// compared.
    fn diverges_from(&self, cached: &CachedTables) -> bool {
        let mut shards = cached.shards.iter();
        let mut nodes = cached.nodes.iter();
        let mut namespaces = cached.namespaces.iter();
        let mut sessions = cached.sessions.iter();
        let (settings, access) = (cached.settings.as_ref(), cached.access.as_ref());
        shards.any(|(shard, row)| {
            let is_match =
                |it: &Changed| matches!(it, Changed::Shard(id, it) if id == shard && it == row);
            self.shard(*shard) != Some(row) && self.lacks_change(row.revision, is_match)
        }) || nodes.any(|node| {
            let same = (node.process(), node.state);
            let is_match =
                |it: &Changed| matches!(it, Changed::Node(it) if (it.process(), it.state) == same);
            self.lacks_change(node.revision, is_match)
        }) || namespaces.any(|namespace| {
            let same = (namespace.id, &namespace.name);
            let is_match =
                |it: &Changed| matches!(it, Changed::Namespace(it) if (it.id, &it.name) == same);
            self.lacks_change(namespace.revision, is_match)
        }) || sessions.any(|(client, open)| !open && self.lacks_close(*client))
            || self.lacks_dropped_close(cached)
            || self.lacks_deletion(cached)
            || self.has_extra_deletion(cached)
            || settings.is_some_and(|it| it.revision > self.settings.revision)
            || access.is_some_and(|it| it.revision > self.access.revision)
    }

    /// Whether the history still covers the revision, and has no matching change in it.
    fn lacks_change(&self, revision: Revision, is_match: impl Fn(&Changed) -> bool) -> bool {
        let before = revision.0.checked_sub(1).map(Revision);
        let history = before.and_then(|before| self.changes_after(before).ok());
        history.is_some_and(|changes| {
            let mut changes = changes.take_while(|change| change.revision == revision);
            !changes.any(|change| is_match(&change.what))
        })
    }

    /// Whether the node saw a deletion that these tables lack. A deletion leaves no row, but with a shared history the
    /// node has every namespace that is unchanged since its revision.
    fn lacks_deletion(&self, cached: &CachedTables) -> bool {
        let cached_ids: BTreeSet<_> = cached.namespaces.iter().map(|it| it.id).collect();
        self.namespaces()
            .any(|it| it.revision <= cached.revision && !cached_ids.contains(&it.id))
    }

    /// Whether only these tables saw a deletion. With a shared history the node has no namespace that was deleted up to
    /// its revision.
    fn has_extra_deletion(&self, cached: &CachedTables) -> bool {
        let later = self.changes_after(cached.revision).into_iter().flatten();
        let deleted_later = later.filter_map(|change| match change.what {
            Changed::NamespaceDeleted(id) => Some(id),
            _ => None,
        });
        let deleted_later: BTreeSet<_> = deleted_later.collect();
        let mut ids = cached.namespaces.iter().map(|it| it.id);
        ids.any(|id| self.namespace(id).is_none() && !deleted_later.contains(&id))
    }

    /// Whether these tables lack the closing of a session that the node saw closed. Sessions never reopen, and are kept
    /// until the floor passes them. An open session proves nothing: the registering node knows it before its tables do,
    /// and the base tables may date from in between.
    fn lacks_close(&self, client: ClientId) -> bool {
        match self.session(client) {
            Some(row) => row.state == SessionState::Open,
            None => client.unix_ms() > self.registration_floor_ms(),
        }
    }

    /// Whether the node has already dropped a session that is open here. A node drops a closed session when its floor
    /// passes the id. With a shared history it has every session that has been open since its revision.
    fn lacks_dropped_close(&self, cached: &CachedTables) -> bool {
        let cached_ids: BTreeSet<_> = cached.sessions.iter().map(|(client, _)| client).collect();
        self.sessions().iter().any(|(client, row)| {
            let was_open = row.state == SessionState::Open && row.revision <= cached.revision;
            was_open
                && client.unix_ms() <= cached.registration_floor_ms
                && !cached_ids.contains(client)
        })
    }
}
