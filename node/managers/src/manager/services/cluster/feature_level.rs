//! Reports the cluster's feature level: which levels the members support, and why the level does not rise.
//!
//! The *feature level* limits the cluster to the features that all its members support.

use std::collections::{BTreeMap, HashMap};
use understudy_proto::{NodeId, v1};
use understudy_protocol::control::MemberLevels;
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::tables::{NodeState, Tables};

/// Builds the report. `levels` holds the members' levels according to the leader, or is `None` if no leader responded.
pub(super) fn report(tables: &Tables, levels: Option<&MemberLevels>) -> v1::FeatureLevel {
    let level = tables.feature_level();
    let newest = levels.map_or(Some(FeatureLevel::KNOWN), MemberLevels::newest);
    let newest = newest.unwrap_or(level).max(level);
    let max = tables.feature_level_max();
    let waits_for = match levels {
        _ if newest == level => Vec::new(),
        Some(levels) => waits_for(tables, levels, newest),
        None => vec![
            "no leader reported the members' feature levels; a leader of an older version cannot report them"
                .to_string(),
        ],
    };
    let levels = levels.cloned().unwrap_or_default();
    v1::FeatureLevel {
        level: level.0,
        newest: newest.0,
        max: max.map_or(0, |max| max.0),
        managers: to_proto(&levels.managers),
        nodes: to_proto(&levels.nodes),
        waits_for,
    }
}

fn to_proto(levels: &BTreeMap<NodeId, Option<FeatureLevel>>) -> HashMap<u64, u32> {
    let level = |(member, level): (&NodeId, &Option<FeatureLevel>)| {
        (member.0, level.map_or(0, |level| level.0))
    };
    levels.iter().map(level).collect()
}

/// Lists the obstacles that keep the level from rising to `newest`.
fn waits_for(tables: &Tables, levels: &MemberLevels, newest: FeatureLevel) -> Vec<String> {
    let managers = levels
        .managers
        .iter()
        .map(|(id, knows)| (tables.describe_manager(id.0), knows))
        .filter_map(|(name, knows)| match knows {
            Some(knows) if *knows >= newest => None,
            Some(knows) => Some(format!("{name} knows {knows}: install the new version")),
            None => Some(format!("{name} does not answer: start it, or remove it")),
        });
    let nodes = levels.nodes.iter().filter_map(|(id, knows)| {
        let row = tables.node(*id);
        let name = tables.describe_node(*id);
        match knows {
            Some(knows) if *knows >= newest => None,
            Some(knows) => Some(format!(
                "{name} knows {knows}: install the new version"
            )),
            None if row.is_some_and(|row| row.state == NodeState::Down) => Some(format!(
                "{name} is down, and has copies or writes that a failover cut off: start it, or remove it"
            )),
            None => Some(format!("{name} has not reported its version yet")),
        }
    });
    let cap = tables.feature_level_max().filter(|max| *max < newest);
    let cap = cap.map(|max| {
        format!(
            "it is held at {max}: `understudy cluster settings --feature-level-max 0` lets it rise"
        )
    });
    managers.chain(nodes).chain(cap).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::{ClientId, RequestId, Sequence, StoreId};
    use understudy_protocol::tables::{
        Command, Envelope, LaunchId, Registration, hold_feature_level,
    };

    fn tables(commands: impl IntoIterator<Item = Command>) -> Tables {
        let mut tables = Tables::default();
        for (command, index) in commands.into_iter().zip(1..) {
            let id = RequestId {
                client: ClientId::from_parts(1, 0),
                sequence: Sequence(index),
            };
            let applied = tables.apply(index, &Envelope { id, command });
            applied.response.expect("the command is valid");
        }
        tables
    }

    fn node(n: u64) -> Command {
        Command::RegisterNode(Registration {
            name: format!("n{n}"),
            store: StoreId(n.into()),
            launch: LaunchId("a".to_string()),
            ..Registration::default()
        })
    }

    fn levels(of: &[(u64, u32)]) -> BTreeMap<NodeId, Option<FeatureLevel>> {
        let level = |(id, level): &(u64, u32)| {
            let level = (*level > 0).then_some(FeatureLevel(*level));
            (NodeId(*id), level)
        };
        of.iter().map(level).collect()
    }

    #[test]
    fn each_obstacle_to_a_higher_level_is_named_with_a_remedy() {
        let tables = tables([
            node(1),
            node(2),
            hold_feature_level(Some(FeatureLevel::RELEASED)),
        ]);
        let known = MemberLevels {
            managers: levels(&[(1, 2), (2, 1), (3, 0)]),
            nodes: levels(&[(1, 2), (2, 0)]),
        };
        let actual = report(&tables, Some(&known));
        assert_eq!((actual.level, actual.newest, actual.max), (1, 2, 1));
        assert_eq!((actual.managers[&3], actual.nodes[&1]), (0, 2));
        let prefixes = [
            "manager 2 (manager-2) knows 1",
            "manager 3 (manager-3) does not",
            "node 2 (n2) has not",
            "it is held at 1",
        ];
        assert_eq!(
            actual.waits_for.len(),
            prefixes.len(),
            "{:?}",
            actual.waits_for
        );
        for (why, prefix) in actual.waits_for.iter().zip(prefixes) {
            assert!(why.starts_with(prefix), "{why}");
        }
    }

    #[test]
    fn nothing_is_awaited_if_all_members_have_the_same_level() {
        let tables = tables([node(1)]);
        let known = MemberLevels {
            managers: levels(&[(1, 1)]),
            nodes: levels(&[(1, 1)]),
        };
        assert!(report(&tables, Some(&known)).waits_for.is_empty());
        let without_leader = report(&tables, None);
        assert_eq!(
            (without_leader.newest, without_leader.waits_for.len()),
            (FeatureLevel::KNOWN.0, 1)
        );
    }
}
