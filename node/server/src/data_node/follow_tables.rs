//! Follows the managers' *tables* (the cluster metadata), and passes each changed shard assignment to its replica.
//!
//! If the stream breaks, or its manager is behind the leader, the node resumes at the next manager after the last
//! revision that arrived. If no manager responds or leads, the node queries the other nodes for the managers, which may
//! all have been replaced while this node was away.
//!
//! Tables from before this process's registration are ignored. An earlier process acted on newer tables, and its
//! deletions and promises would not fit the older assignments.

use super::manager_client::TablesUpdate;
use super::node::Node;
use super::services::namespace_restore;
use crate::shard::Group;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use understudy_proto::{Revision, ShardId};
use understudy_protocol::assignment::Assignment;
use understudy_protocol::tables::{Changed, Namespace, Reservation, TableChange, Tables};
use understudy_protocol::time::Duration as CoreDuration;
use understudy_runtime::clock;
use understudy_runtime::process::RoleError;

/// The delay before trying the next manager.
const RETRY_DELAY: Duration = Duration::from_millis(50);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for which a manager may send nothing while the leader is known to have a newer revision.
const LAG_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest delay of a switch by the saving of the tables. A disk that is slower fails the node's replicas too.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time without a leader after which other managers are searched for. This is many times the duration of an
/// election.
const LEADERLESS_AFTER: CoreDuration = CoreDuration::from_millis(5_000);

/// Follows the tables until the process has to exit, and returns the reason.
pub(super) async fn run(node: Arc<Node>) -> RoleError {
    let mut manager_index = 0;
    let mut failures = 0;
    let mut has_tables = false;
    loop {
        let after = has_tables.then(|| node.directory.read().revision);
        let addresses = node.managers.known().addresses();
        let address = &addresses[manager_index % addresses.len()];
        failures += 1;
        match node.managers.follow(address, after, CONNECT_TIMEOUT).await {
            Ok(mut stream) => loop {
                let leader_revision = node.leader_revision.revision();
                let next = match timeout(LAG_TIMEOUT, stream.next()).await {
                    Ok(next) => next,
                    Err(_) if stream.made_progress() => continue,
                    Err(_) if node.directory.read().revision < leader_revision => {
                        tracing::debug!(address, %leader_revision, "tables: the manager is behind the leader; trying the next one");
                        break;
                    }
                    Err(_) => {
                        // This manager may be partitioned from the others, or removed from the group.
                        if is_leaderless(&node) {
                            node.managers.discover_via_nodes().await;
                        }
                        continue;
                    }
                };
                match next {
                    Ok(Some(TablesUpdate::Tables(tables))) if !tables.has_registered(node.me) => {
                        tracing::debug!(
                            address,
                            "tables: the manager has not applied this node's registration yet; trying the next one"
                        );
                        break;
                    }
                    Ok(Some(update)) => {
                        if let Some(name) = undone_growth(&node, &update) {
                            return RoleError::DirUnusable(format!(
                                "the namespace '{name}' has grown, but a recovery of the managers has returned it to its old \
                                 shards, which lack the writes since the switch. To give up these writes, rename the file \
                                 TABLES. To keep them, back up the namespace, and recover again with --tables-from and this \
                                 node's name"
                            ));
                        }
                        if !apply_update(&node, update).await {
                            break;
                        }
                        (has_tables, failures) = (true, 0);
                    }
                    Ok(None) => break,
                    Err(failure) => {
                        tracing::debug!(address, %failure, "tables: the stream from the manager broke");
                        break;
                    }
                }
            },
            Err(failure) => {
                tracing::debug!(address, %failure, "tables: cannot open a stream to the manager")
            }
        }
        manager_index += 1;
        if failures >= addresses.len() {
            failures = 0;
            node.managers.discover_via_nodes().await;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Returns a namespace whose switch this node has seen, and a recovery of the managers has not. The node has deleted the old
/// shards. If it joined, it would report that it has no orphans, and the writes to the new shards would vanish silently.
fn undone_growth(node: &Node, update: &TablesUpdate) -> Option<String> {
    let TablesUpdate::Tables(tables) = update else {
        return None;
    };
    let known = node.inventory_source.newest_tables();
    let known = known.filter(|it| it.recovery < tables.version().recovery)?;
    let mut namespaces = known.namespaces.into_iter();
    let undone = namespaces.find(|grown| {
        let recovered = tables.namespace_by_name(&grown.name);
        recovered.is_some_and(|it| grown.earlier.iter().any(|old| old.id == it.id))
    });
    undone.map(|it| it.name)
}

/// Returns whether no leader has responded to a heartbeat for a while.
fn is_leaderless(node: &Node) -> bool {
    let control = node.control();
    let last_response = control.accepted_at();
    last_response.is_none_or(|at| clock::now().since(at) > LEADERLESS_AFTER)
}

/// Returns the deleted shards of which the store still has a replica, or only a replica's promise.
fn deleted_shards(node: &Node, tables: &Tables) -> Vec<ShardId> {
    let mut stored = node.database.shards().unwrap_or_else(|error| {
        tracing::warn!(%error, "tables: cannot list the store's shards to find copies of deleted shards");
        Vec::new()
    });
    stored.retain(|shard| tables.shard_is_deleted(*shard));
    stored
}

/// Returns the unfinished restores that the update removes.
fn removed_restores(node: &Node, update: &TablesUpdate) -> Vec<Arc<Reservation>> {
    let is_deleted = |shard| match update {
        TablesUpdate::Tables(tables) => tables.shard_is_deleted(shard),
        TablesUpdate::Changes(_, changes) => changes
            .iter()
            .any(|it| it.what == Changed::ShardDeleted(shard)),
    };
    let directory = node.directory.read();
    let removed = directory
        .reservations()
        .filter(|it| is_deleted(it.namespace.first_shard));
    removed.cloned().collect()
}

/// Returns false if the update is from managers that a recovery has replaced.
async fn apply_update(node: &Arc<Node>, update: TablesUpdate) -> bool {
    let revision = node.directory.read().revision;
    // A manager that is behind has nothing new.
    if let TablesUpdate::Tables(tables) = &update
        && tables.revision() < revision
    {
        return tables.version().recovery >= node.inventory_source.fence.number();
    }
    let removed_restores = removed_restores(node, &update);
    let has_switch = has_switch(node, &update);
    let Some(applied) = apply_to_directory(node, update) else {
        return false;
    };
    // The replicas now delete the old shards. A recovery of the managers from the old tables would find no data.
    if has_switch {
        let saved = node.tables_saves.until_saved(applied.revision);
        if timeout(SAVE_TIMEOUT, saved).await.is_err() {
            tracing::warn!(
                "tables: switching to a namespace's new shards although the tables are not saved; a recovery of the managers needs another node's tables"
            );
        }
    }
    for (shard, assignment, group) in applied.assignments {
        node.host.assign(shard, assignment, group);
    }
    for reservation in removed_restores {
        tokio::spawn(namespace_restore::discard(node.clone(), reservation));
    }
    // Report the revision last, because an admin may be waiting until the node has applied all of it.
    node.control()
        .on_tables_applied(applied.revision, applied.grants_changed);
    if applied.grants_changed {
        node.wake_heartbeat.notify_one();
    }
    true
}

/// Whether the update has the result of a growth that is new to this process.
fn has_switch(node: &Node, update: &TablesUpdate) -> bool {
    let directory = node.directory.read();
    let is_new = |it: &Namespace| !it.earlier.is_empty() && !directory.has_namespace(it.id);
    match update {
        TablesUpdate::Tables(tables) => tables.namespaces().any(is_new),
        TablesUpdate::Changes(_, changes) => changes
            .iter()
            .any(|it| matches!(&it.what, Changed::Namespace(it) if is_new(it))),
    }
}

/// An update that the directory has, but the replicas have not.
struct Applied {
    revision: Revision,
    grants_changed: bool,
    assignments: Vec<(ShardId, Assignment, Option<Group>)>,
}

fn apply_to_directory(node: &Node, update: TablesUpdate) -> Option<Applied> {
    let deleted = match &update {
        TablesUpdate::Tables(tables) => deleted_shards(node, tables),
        TablesUpdate::Changes(..) => Vec::new(),
    };
    let mut directory = node.directory.write();
    let version = match &update {
        TablesUpdate::Tables(tables) => tables.version(),
        TablesUpdate::Changes(..) => directory.version(),
    };
    // This is checked under the lock, so the inventory that follows a fence has every update that was applied.
    if version.recovery < node.inventory_source.fence.number() {
        return None;
    }
    let nodes_changed = match &update {
        TablesUpdate::Tables(_) => true,
        TablesUpdate::Changes(_, changes) => {
            let is_node_change = |change: &TableChange| matches!(change.what, Changed::Node(_));
            changes.iter().any(is_node_change)
        }
    };
    let namespace_deleted = match &update {
        TablesUpdate::Tables(_) => true,
        TablesUpdate::Changes(_, changes) => {
            let is_deletion =
                |change: &TableChange| matches!(change.what, Changed::NamespaceDeleted(_));
            changes.iter().any(is_deletion)
        }
    };
    let old_grants = directory.access().revision();
    let changed: Vec<ShardId> = match update {
        TablesUpdate::Tables(tables) => directory.replace(&tables),
        TablesUpdate::Changes(revision, changes) => {
            let current = directory.revision;
            let newer = changes
                .into_iter()
                .filter(|change| change.revision > current);
            let shards = newer.filter_map(|change| directory.apply(change)).collect();
            directory.revision = directory.revision.max(revision);
            shards
        }
    };
    let me = node.me.copy();
    let assignments: Vec<_> = changed
        .into_iter()
        .chain(deleted)
        .map(|shard| {
            let assignment = directory.assignment(shard, me);
            let deleted = || Assignment::for_deleted(directory.revision);
            let assignment = assignment.unwrap_or_else(deleted);
            let is_needed = assignment.lists(me) || assignment.open_cut_lists_me();
            let group = directory
                .shard(shard)
                .filter(|_| is_needed)
                .map(|row| Group {
                    namespace: row.namespace,
                    primary: row.primary.map(|primary| primary.node),
                });
            (shard, assignment, group)
        })
        .collect();
    node.database
        .raise_feature_level(directory.settings().feature_level);
    let others = nodes_changed.then(|| directory.peer_addresses(node.me.node));
    let (revision, grants) = (directory.revision, directory.access().revision());
    node.managers.record_seen(directory.version().into());
    if namespace_deleted {
        let has_shard = |shard| directory.shard(shard).is_some();
        let usage = &node.counts.usage;
        usage.retain(|id| directory.has_namespace(id), has_shard);
    }
    // Update the grants under the lock, before any request can see the new tables.
    node.access.update(directory.access());
    drop(directory);
    if let Some(others) = others {
        node.managers.known().set_nodes(node.cluster, others);
    }
    Some(Applied {
        revision,
        grants_changed: grants > old_grants,
        assignments,
    })
}
