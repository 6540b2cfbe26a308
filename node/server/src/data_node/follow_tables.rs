//! Follows the managers' tables and gives every row that changed to its replica.
//!
//! A stream that breaks, or whose manager lacks what the leader has, is begun again at the next manager, after the last revision
//! that arrived. When none of them answers, or none leads, the other nodes are asked for the managers: all may have been replaced
//! while this node was away.
//!
//! Tables from before this process' registration are not taken. An earlier process went by newer ones, and what it deleted or promised
//! would not fit their rows.

use super::manager_client::TablesUpdate;
use super::node::Node;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use understudy_ports::clock;
use understudy_proto::ShardId;
use understudy_protocol::assignment::Assignment;
use understudy_protocol::tables::{Changed, TableChange, Tables};
use understudy_protocol::time::Duration as Length;

/// Before another manager is asked.
const PAUSE: Duration = Duration::from_millis(50);
const LIMIT: Duration = Duration::from_secs(2);
/// How long a manager may send nothing of what a leader had before.
const BEHIND: Duration = Duration::from_secs(1);
/// Many times what an election takes.
const UNLED: Length = Length::from_millis(5_000);

pub(super) async fn run(node: Arc<Node>) {
    let mut which = 0;
    let mut silent = 0;
    let mut complete = false;
    loop {
        let after = complete.then(|| node.directory.read().revision);
        let addresses = node.managers.known().addresses();
        let address = &addresses[which % addresses.len()];
        silent += 1;
        match node.managers.follow(address, after, LIMIT).await {
            Ok(mut stream) => loop {
                let wanted = node.leader_revision.revision();
                let next = match timeout(BEHIND, stream.next()).await {
                    Ok(next) => next,
                    Err(_) if stream.has_moved() => continue,
                    Err(_) if node.directory.read().revision < wanted => {
                        tracing::debug!(address, %wanted, "a manager is behind the leader");
                        break;
                    }
                    Err(_) => {
                        // It may be cut off from the others, or none of them any more.
                        if is_unled(&node) {
                            node.managers.ask_nodes().await;
                        }
                        continue;
                    }
                };
                match next {
                    Ok(Some(TablesUpdate::Tables(tables))) if !tables.has_registered(node.me) => {
                        tracing::debug!(address, "a manager is behind this process' registration");
                        break;
                    }
                    Ok(Some(followed)) => {
                        (complete, silent) = (true, 0);
                        take(&node, followed);
                    }
                    Ok(None) => break,
                    Err(failure) => {
                        tracing::debug!(address, %failure, "the stream of the tables broke");
                        break;
                    }
                }
            },
            Err(failure) => {
                tracing::debug!(address, %failure, "a manager does not send the tables")
            }
        }
        which += 1;
        if silent >= addresses.len() {
            silent = 0;
            node.managers.ask_nodes().await;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Whether no manager led for a while, as far as the heartbeats tell.
fn is_unled(node: &Node) -> bool {
    let control = node.control();
    let led_at = control.led_at();
    led_at.is_none_or(|at| clock::now().since(at) > UNLED)
}

/// Shards that are deleted, and of which the store has something: their copies, or only what these promised.
fn deleted_shards(node: &Node, tables: &Tables) -> Vec<ShardId> {
    let mut stored = node.database.shards().unwrap_or_else(|error| {
        tracing::warn!(%error, "it cannot be told which copies are of deleted shards");
        Vec::new()
    });
    stored.retain(|shard| tables.shard_is_deleted(*shard));
    stored
}

fn take(node: &Node, followed: TablesUpdate) {
    let deleted = match &followed {
        TablesUpdate::Tables(tables) => deleted_shards(node, tables),
        TablesUpdate::Changes(..) => Vec::new(),
    };
    let mut directory = node.directory.write();
    let nodes_change = match &followed {
        TablesUpdate::Tables(_) => true,
        TablesUpdate::Changes(_, changes) => {
            let of_node = |change: &TableChange| matches!(change.what, Changed::Node(_));
            changes.iter().any(of_node)
        }
    };
    let namespaces_go = match &followed {
        TablesUpdate::Tables(_) => true,
        TablesUpdate::Changes(_, changes) => {
            let is_gone =
                |change: &TableChange| matches!(change.what, Changed::NamespaceDeleted(_));
            changes.iter().any(is_gone)
        }
    };
    let grants_before = directory.access().revision();
    let changed: Vec<ShardId> = match followed {
        // A manager that is behind has nothing new.
        TablesUpdate::Tables(tables) if tables.revision() < directory.revision => return,
        TablesUpdate::Tables(tables) => directory.replace(&tables),
        TablesUpdate::Changes(revision, changes) => {
            let known = directory.revision;
            let newer = changes.into_iter().filter(|change| change.revision > known);
            let shards = newer
                .filter_map(|change| directory.change(change))
                .collect();
            directory.revision = directory.revision.max(revision);
            shards
        }
    };
    let me = node.me.copy();
    let rows: Vec<_> = changed
        .into_iter()
        .chain(deleted)
        .map(|shard| {
            let row = directory.assignment(shard, me);
            let deleted = || Assignment::of_nobody(directory.revision);
            (shard, row.unwrap_or_else(deleted))
        })
        .collect();
    node.database
        .raise_feature_level(directory.settings().feature_level);
    let others = nodes_change.then(|| directory.others_to_ask(node.me.node));
    let (revision, grants) = (directory.revision, directory.access().revision());
    node.managers.saw(directory.version().into());
    if namespaces_go {
        let has_shard = |shard| directory.shard(shard).is_some();
        let usage = &node.counts.usage;
        usage.keep(|id| directory.has_namespace(id), has_shard);
    }
    // Before anybody finds what is new.
    node.access.update(directory.access());
    drop(directory);
    if let Some(others) = others {
        node.managers.known().set_nodes(node.cluster, others);
    }
    for (shard, row) in rows {
        node.host.assign(shard, row);
    }
    // Last: somebody may wait until the node goes by all of it.
    let somebody_waits = grants > grants_before;
    node.control().follow(revision, somebody_waits);
    if somebody_waits {
        node.urgent.notify_one();
    }
}
