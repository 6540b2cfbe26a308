//! Whether the tables that a node followed are newer than the folder's.
//!
//! Both have only what was committed, so the higher version is the newer one, unless the folder's managers were set back to an earlier
//! state and went on from there before a node told them so. They gave revisions a second time. If the node has a change that the folder
//! does not, the two have parted, and the node's tables count: the copies went by them.

use super::KnownTables;
use crate::tables::sessions::SessionState;
use crate::tables::state::Tables;
use crate::tables::watch::Changed;
use std::collections::BTreeSet;
use understudy_proto::ids::{ClientId, Revision};

impl Tables {
    pub(super) fn is_older_than(&self, known: &KnownTables) -> bool {
        let own = self.version();
        // A recovery by an earlier version has no number, but it keeps no change of the time before.
        let is_near = known.recovery == own.recovery && self.changes_after(known.revision).is_ok();
        known.version() > own || (is_near && self.parts_from(known))
    }

    /// Of nodes and namespaces only what every version keeps is compared.
    fn parts_from(&self, known: &KnownTables) -> bool {
        let mut shards = known.shards.iter();
        let mut nodes = known.nodes.iter();
        let mut namespaces = known.namespaces.iter();
        let mut sessions = known.sessions.iter();
        let (settings, access) = (known.settings.as_ref(), known.access.as_ref());
        shards.any(|(shard, row)| {
            let is_it =
                |it: &Changed| matches!(it, Changed::Shard(id, it) if id == shard && it == row);
            self.shard(*shard) != Some(row) && self.lacks(row.revision, is_it)
        }) || nodes.any(|node| {
            let same = (node.process(), node.state);
            let is_it =
                |it: &Changed| matches!(it, Changed::Node(it) if (it.process(), it.state) == same);
            self.lacks(node.revision, is_it)
        }) || namespaces.any(|namespace| {
            let same = (namespace.id, &namespace.name);
            let is_it =
                |it: &Changed| matches!(it, Changed::Namespace(it) if (it.id, &it.name) == same);
            self.lacks(namespace.revision, is_it)
        }) || sessions.any(|(client, open)| !open && self.lacks_end(*client))
            || self.lacks_forgotten_end(known)
            || self.lacks_deletion(known)
            || self.deleted_alone(known)
            || settings.is_some_and(|it| it.revision > self.settings.revision)
            || access.is_some_and(|it| it.revision > self.access.revision)
    }

    /// Whether the changes of that revision are kept, and that one is not among them.
    fn lacks(&self, revision: Revision, is_it: impl Fn(&Changed) -> bool) -> bool {
        let before = revision.0.checked_sub(1).map(Revision);
        let kept = before.and_then(|before| self.changes_after(before).ok());
        kept.is_some_and(|changes| {
            let mut changes = changes.take_while(|change| change.revision == revision);
            !changes.any(|change| is_it(&change.what))
        })
    }

    /// A deletion leaves no row. But on one branch the node has every namespace that has not changed since its revision.
    fn lacks_deletion(&self, known: &KnownTables) -> bool {
        let kept: BTreeSet<_> = known.namespaces.iter().map(|it| it.id).collect();
        self.namespaces()
            .any(|it| it.revision <= known.revision && !kept.contains(&it.id))
    }

    /// And it has none that was deleted up to its revision.
    fn deleted_alone(&self, known: &KnownTables) -> bool {
        let later = self.changes_after(known.revision).into_iter().flatten();
        let deleted_later = later.filter_map(|change| match change.what {
            Changed::NamespaceDeleted(id) => Some(id),
            _ => None,
        });
        let deleted_later: BTreeSet<_> = deleted_later.collect();
        let mut ids = known.namespaces.iter().map(|it| it.id);
        ids.any(|id| self.namespace(id).is_none() && !deleted_later.contains(&id))
    }

    /// No session opens again, and none is forgotten before the floor has passed it. An open one shows nothing: the node that registered it
    /// knows it before its tables do, and the folder may be between the two.
    fn lacks_end(&self, client: ClientId) -> bool {
        match self.session(client) {
            Some(row) => row.state == SessionState::Open,
            None => client.unix_ms() > self.registration_floor_ms(),
        }
    }

    /// A node forgets an end when its floor has passed the id. But on one branch it has every session that is open since its revision.
    fn lacks_forgotten_end(&self, known: &KnownTables) -> bool {
        let kept: BTreeSet<_> = known.sessions.iter().map(|(client, _)| client).collect();
        self.sessions().iter().any(|(client, row)| {
            let was_open = row.state == SessionState::Open && row.revision <= known.revision;
            was_open && client.unix_ms() <= known.registration_floor_ms && !kept.contains(client)
        })
    }
}
