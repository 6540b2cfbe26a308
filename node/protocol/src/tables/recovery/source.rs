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
        it.recovery == own.recovery && !(has_leader(it) && may_follow(directory, it))
    };
    match cached(inventories).find(|(_, it)| diverges(it)) {
        None => Ok(()),
        Some((node, _)) => Err(format!(
            "the manager's directory was rolled back, and lacks changes that node {node} has seen: use another directory, or choose the \
             tables that the nodes last worked with (--tables-from {node}, or --tables-from directory)"
        )),
    }
}

/// Whether `tables` can be a later state of `earlier`. Each row is then as it was, or has a later revision.
fn may_follow(tables: &Tables, earlier: &CachedTables) -> bool {
    let fits = |now: Revision, then: Revision| now == then || now > earlier.revision;
    let has_namespace = |then: &Namespace| match tables.namespace(then.id) {
        Some(now) => fits(now.revision, then.revision),
        None => then.id <= tables.naming.last_namespace(),
    };
    earlier.namespaces.iter().all(has_namespace)
        && earlier.shards.iter().all(|(id, then)| {
            tables
                .shard(*id)
                .is_none_or(|now| fits(now.revision, then.revision) && now.epoch >= then.epoch)
        })
        && earlier.nodes.iter().all(|then| {
            tables
                .node(then.id)
                .is_none_or(|now| fits(now.revision, then.revision))
        })
}

/// Returns the node whose cache is the source, and that cache. Returns `None` for the directory.
pub(super) fn choose_source<'a>(
    directory: &Tables,
    inventories: &'a [Inventory],
    chosen: Option<TablesSource>,
) -> Result<Option<(NodeId, &'a CachedTables)>, String> {
    Ok(match chosen {
        None => newest_cached(inventories).filter(|(_, it)| it.version() > directory.version()),
        Some(TablesSource::Directory) => None,
        Some(TablesSource::Node(node)) => {
            let own = cached(inventories).filter(|(id, _)| *id == node);
            let own = own.max_by_key(|(_, tables)| tables.version());
            Some(own.ok_or_else(|| format!("node {node} reported no tables"))?)
        }
    })
}

/// Fails if any other tables use an id of the source differently. `tables` are those of the node `source`, or of the directory.
pub(super) fn check_ids(
    tables: &Tables,
    source: Option<NodeId>,
    directory: &Tables,
    inventories: &[Inventory],
) -> Result<(), String> {
    let in_directory: Vec<Namespace> = directory.namespaces().cloned().collect();
    let origin = |node: Option<NodeId>| match node {
        Some(node) => format!("node {node} (--tables-from {node})"),
        None => "the manager's directory (--tables-from directory)".to_string(),
    };
    let others = cached(inventories).map(|(node, it)| (Some(node), &it.namespaces));
    for (node, namespaces) in others.chain([(None, &in_directory)]) {
        if let Some((own, other)) = namespaces.iter().find_map(|it| id_conflict(tables, it)) {
            let (source, node) = (origin(source), origin(node));
            return Err(format!(
                "the same ids belong to namespace '{own}' according to {source}, and to '{other}' according to {node}: \
                 choose the tables that the nodes last worked with"
            ));
        }
    }
    Ok(())
}

/// Returns both names if `tables` give the id of `other`, or of one of its shards, to a different name.
fn id_conflict<'a>(tables: &'a Tables, other: &'a Namespace) -> Option<(&'a str, &'a str)> {
    let owners = other.shard_ids().filter_map(|shard| tables.shard(shard));
    let ids = owners.map(|row| row.namespace).chain([other.id]);
    let mut namespaces = ids.filter_map(|id| tables.namespace(id));
    let own = namespaces.find(|own| own.name != other.name)?;
    Some((&own.name, &other.name))
}

/// A process that follows other tables than the chosen ones may hold leases for which no failover would wait.
pub(super) fn check_no_process_acts(inventories: &[Inventory]) -> Result<(), String> {
    match inventories.iter().find_map(|it| it.process) {
        Some(process) => Err(format!(
            "node {} may still be a primary under other tables: restart all nodes before you use --tables-from",
            process.node
        )),
        None => Ok(()),
    }
}
