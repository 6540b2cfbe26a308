//! Describes the disks that have failed, are full or have corrupt data, and the damage that the cluster cannot repair by
//! itself.

use super::replicas::{is_running, shards_of};
use super::{Observed, node_names, nodes_to_start};
use understudy_proto::shell::namespace_command;
use understudy_proto::{NodeId, ShardId};
use understudy_protocol::tables::{Namespace, ShardRow, Tables};

pub(super) fn unusable_disks(observed: &Observed<'_>) -> Vec<String> {
    let (tables, reported) = (observed.tables, observed.reported);
    let failed = reported.failed.iter().map(|id| {
        let name = tables.describe_node(*id);
        format!("the disk of {name} has failed a write: restart the node, and replace the disk if it fails again")
    });
    let unwell = (reported.full_or_damaged.iter()).map(|id| full_or_damaged_store(tables, *id));
    let unrepaired = (tables.namespaces()).filter_map(|it| no_intact_replica(observed, it));
    let damaged = reported.damaged_copies.iter().map(|(id, count)| {
        let name = tables.describe_node(*id);
        format!("{count} copies on {name} have corrupt data, and wait to be rebuilt from an intact primary")
    });
    failed
        .chain(unwell)
        .chain(unrepaired)
        .chain(damaged)
        .collect()
}

fn full_or_damaged_store(tables: &Tables, id: NodeId) -> String {
    let name = tables.describe_node(id);
    let Some(node) = tables.node(id).filter(|node| node.store_damaged) else {
        return format!(
            "the disk of {name} is full, so the node gets no new copies: free some space"
        );
    };
    let is_only_replica = |row: &ShardRow| row.complete_replicas().eq([node.copy()]);
    let advice = match tables.shards().values().any(is_only_replica) {
        true => format!(
            "it has the only copy of some shards: move them with `understudy cluster drain {id} --empty`, and end the drain with --undo \
             when this problem is gone"
        ),
        false => "if this lasts, the conditions in the node's /status say why".to_string(),
    };
    format!(
        "the store of {name} has an unreadable block, and frees no disk space until it is replaced; {advice}"
    )
}

/// Describes the namespace's shards whose running replicas are all damaged, so that none of them is rebuilt.
fn no_intact_replica(observed: &Observed<'_>, namespace: &Namespace) -> Option<String> {
    let tables = observed.tables;
    let affected = |shard: ShardId| {
        let row = tables.shard(shard)?;
        let damaged = |node| observed.reported.damaged_shards.get(&node);
        let mut running = row
            .complete_replicas()
            .filter(|it| is_running(tables, *it))
            .peekable();
        running.peek()?;
        let is_affected = running.all(|it| damaged(it.node).is_some_and(|it| it.contains(&shard)));
        is_affected.then_some(row)
    };
    let rows: Vec<&ShardRow> = namespace.shard_ids().filter_map(affected).collect();
    if rows.is_empty() {
        return None;
    }
    let away = nodes_to_start(tables, rows.iter().flat_map(|row| row.complete_replicas()));
    let advice = if !away.is_empty() {
        format!("start {}", node_names(tables, &away))
    } else if rows.iter().all(|row| !row.joining.is_empty()) {
        "a new copy is being created".to_string()
    } else {
        let copies = rows
            .iter()
            .map(|row| row.complete_replicas().count())
            .max()?
            + 1;
        let raise = namespace_command("alter", &namespace.name, &format!("--copies {copies}"));
        format!("create a copy on a further node with `{raise}`")
    };
    Some(format!(
        "{} have no intact copy running: {advice}; if no intact copy results, restore a backup as \"When the only replica is damaged\" in \
         docs/operate/repair/disks.md describes",
        shards_of(namespace, &rows)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_that_a_leader_of_version_0_3_reports_is_a_problem() {
        let report =
            r#"{"full_or_damaged": [], "failed": [], "conflicts": {}, "damaged_copies": {"2": 3}}"#;
        let problems = unusable_disks(&Observed {
            tables: &Tables::default(),
            silent: &[],
            reported: &serde_json::from_str(report).unwrap(),
        });
        assert_eq!(problems.len(), 1);
        assert!(
            problems[0].starts_with("3 copies on node 2"),
            "{problems:?}"
        );
    }
}
