//! Chooses the *source* of a recovery: the one set of tables from which the new tables are built.
//!
//! The source is the manager's directory or a node's cache, whichever has the highest version. Tables are never merged.
//! Managers that were rolled back may have given one id to two namespaces. The wrong source would then attribute
//! replicas to another namespace, so the recovery refuses, and the operator chooses the source.

use super::{CachedTables, Inventory, Terms};
use crate::features::Feature;
use crate::tables::naming::Namespace;
use crate::tables::state::Tables;
use understudy_proto::ids::{NodeId, Revision};

/// The origin of a set of tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TablesSource {
    Directory,
    Node(NodeId),
}

fn cached(inventories: &[Inventory]) -> impl Iterator<Item = (NodeId, &CachedTables)> {
    (inventories.iter()).filter_map(|it| Some((it.node?, it.tables.as_ref()?)))
}

/// Returns the newest tables that any node has cached.
pub(super) fn newest_cached(inventories: &[Inventory]) -> Option<(NodeId, &CachedTables)> {
    cached(inventories).max_by_key(|(node, tables)| (tables.version(), *node))
}

/// Fails if the directory would be the source, although a node has seen tables that are not among its earlier states. The
/// directory was then rolled back, and has issued revisions twice.
pub fn check_not_rolled_back(
    directory: &Tables,
    terms: &Terms,
    inventories: &[Inventory],
) -> Result<(), String> {
    let own = directory.version();
    if newest_cached(inventories).is_some_and(|(_, it)| it.version() > own) {
        return Ok(());
    }
    // Managers of release 558b942 allowed two leaders in one term.
    let has_leader = |it: &CachedTables| {
        !directory.may_use(Feature::Consent) || terms.admit(own.revision, it.led)
    };
    let diverges = |it: &CachedTables| {
        it.recovery == own.recovery && !(has_leader(it) && directory.may_follow(it))
    };
    match cached(inventories).find(|(_, it)| diverges(it)) {
        None => Ok(()),
        Some((node, _)) => Err(format!(
            "the manager's directory was rolled back, and lacks changes that node {node} has seen: use another directory, or choose the \
             tables that the nodes last worked with (--tables-from {node}, or --tables-from directory)"
        )),
    }
}

impl Tables {
    /// Returns the tables that stand for a lost manager's directory. Every node has newer ones.
    pub fn just_founded(cluster: understudy_proto::ClusterId) -> Tables {
        let mut tables = Tables::default();
        tables.settings.cluster = Some(cluster);
        tables
    }

    /// Whether these tables can be a later state of `earlier`. Each row is then as it was, or has a later revision.
    fn may_follow(&self, earlier: &CachedTables) -> bool {
        let fits = |now: Revision, then: Revision| now == then || now > earlier.revision;
        let has_namespace = |then: &Namespace| match self.namespace(then.id) {
            Some(now) => fits(now.revision, then.revision),
            None => then.id <= self.naming.last_namespace,
        };
        earlier.namespaces.iter().all(has_namespace)
            && earlier.shards.iter().all(|(id, then)| {
                self.shard(*id)
                    .is_none_or(|now| fits(now.revision, then.revision) && now.epoch >= then.epoch)
            })
            && earlier.nodes.iter().all(|then| {
                self.node(then.id)
                    .is_none_or(|now| fits(now.revision, then.revision))
            })
    }

    /// Replaces the directory's tables by the source. If that is a node's cache, returns the node and the revision.
    pub(super) fn adopt_source(
        &mut self,
        inventories: &[Inventory],
        chosen: Option<TablesSource>,
    ) -> Result<Option<(NodeId, Revision)>, String> {
        let source = match chosen {
            None => newest_cached(inventories).filter(|(_, it)| it.version() > self.version()),
            Some(TablesSource::Directory) => None,
            Some(TablesSource::Node(node)) => {
                let own = cached(inventories).filter(|(id, _)| *id == node);
                let own = own.max_by_key(|(_, tables)| tables.version());
                Some(own.ok_or_else(|| format!("node {node} reported no tables"))?)
            }
        };
        let in_directory: Vec<Namespace> = self.namespaces().cloned().collect();
        if let Some((_, tables)) = source {
            self.adopt(tables);
        }
        let adopted = source.map(|(node, tables)| (node, tables.revision));
        if chosen.is_some() {
            return check_no_process_acts(inventories).map(|()| adopted);
        }
        let origin = |node: Option<NodeId>| match node {
            Some(node) => format!("node {node} (--tables-from {node})"),
            None => "the manager's directory (--tables-from directory)".to_string(),
        };
        let others = cached(inventories).map(|(node, it)| (Some(node), &it.namespaces));
        for (node, namespaces) in others.chain([(None, &in_directory)]) {
            if let Some((own, other)) = namespaces.iter().find_map(|it| self.id_conflict(it)) {
                let (source, node) = (origin(source.map(|(node, _)| node)), origin(node));
                return Err(format!(
                    "the same ids belong to namespace '{own}' according to {source}, and to '{other}' according to {node}: \
                     choose the tables that the nodes last worked with"
                ));
            }
        }
        Ok(adopted)
    }

    /// Returns both names if these tables give the id of `other`, or of one of its shards, to a different name.
    fn id_conflict<'a>(&'a self, other: &'a Namespace) -> Option<(&'a str, &'a str)> {
        let owners = other.shard_ids().filter_map(|shard| self.shard(shard));
        let ids = owners.map(|row| row.namespace).chain([other.id]);
        let mut namespaces = ids.filter_map(|id| self.namespace(id));
        let own = namespaces.find(|own| own.name != other.name)?;
        Some((&own.name, &other.name))
    }

    /// Takes over a node's tables. The parts that nodes do not receive, such as bindings, stay those of the directory.
    fn adopt(&mut self, cached: &CachedTables) {
        self.revision = cached.revision;
        if let Some(settings) = &cached.settings {
            self.settings = settings.clone();
        }
        self.membership.nodes = cached.nodes.iter().map(|it| (it.id, it.clone())).collect();
        let namespaces = || cached.namespaces.iter();
        self.naming.namespaces = namespaces().map(|it| (it.id, it.clone())).collect();
        self.naming.names = namespaces().map(|it| (it.name.clone(), it.id)).collect();
        self.naming.shards = cached.shards.iter().cloned().collect();
        if let Some(access) = &cached.access {
            self.access = access.clone();
        }
        self.adopt_sessions(cached);
    }
}

/// A process that follows other tables than the chosen ones may hold leases for which no failover would wait.
fn check_no_process_acts(inventories: &[Inventory]) -> Result<(), String> {
    match inventories.iter().find_map(|it| it.process) {
        Some(process) => Err(format!(
            "node {} may still be a primary under other tables: restart all nodes before you use --tables-from",
            process.node
        )),
        None => Ok(()),
    }
}
