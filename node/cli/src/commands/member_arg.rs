//! A command-line argument that identifies a node or a manager, by its id or by its name.

use super::client::Context;
use super::exit::{CommandError, Exit};
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use understudy_client::v1::NodeInfo;

/// The number of names that an error lists.
const NAMES_SHOWN: usize = 10;

/// A number is always an id, even if a member has that number as its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberArg {
    Id(u64),
    Name(String),
}

impl MemberArg {
    pub async fn node_id(&self, context: &Context) -> Result<u64, CommandError> {
        if let MemberArg::Id(id) = self {
            return Ok(*id);
        }
        let listed = context.client.cluster().nodes().await;
        let listed = listed.map_err(|error| CommandError::of("listing the nodes", &error))?;
        self.find_node(&listed.nodes)
    }

    /// A removed node's name can be used again. Until then it still identifies that node, so that a removal can be repeated.
    fn find_node(&self, nodes: &[NodeInfo]) -> Result<u64, CommandError> {
        let mut nodes: Vec<_> = nodes.iter().collect();
        nodes.sort_by_key(|node| (node.state != "removed", node.node));
        let mut latest = BTreeMap::new();
        for node in nodes {
            latest.insert(node.name.as_str(), node.node);
        }
        self.find("node", latest.into_iter().map(|(name, id)| (id, name)))
    }

    pub async fn manager_id(&self, context: &Context) -> Result<u64, CommandError> {
        if let MemberArg::Id(id) = self {
            return Ok(*id);
        }
        let listed = context.client.cluster().managers().await;
        let listed = listed.map_err(|error| CommandError::of("listing the managers", &error))?;
        let managers = listed.managers.iter();
        self.find("manager", managers.map(|it| (it.id, it.name.as_str())))
    }

    /// Looks a name up in `members`. An id is not checked, so that a removal can be repeated.
    pub fn find<'a>(
        &self,
        role: &str,
        members: impl IntoIterator<Item = (u64, &'a str)>,
    ) -> Result<u64, CommandError> {
        let wanted = match self {
            MemberArg::Id(id) => return Ok(*id),
            MemberArg::Name(name) => name,
        };
        let members: Vec<_> = members.into_iter().collect();
        let matching = members.iter().filter(|(_, name)| name == wanted);
        match matching.map(|(id, _)| *id).collect::<Vec<_>>().as_slice() {
            [id] => Ok(*id),
            [] => {
                let shown = members.iter().take(NAMES_SHOWN);
                let names: Vec<_> = shown.map(|(_, name)| *name).collect();
                Err(CommandError::new(
                    Exit::NotFound,
                    format!("there is no {role} named {self}"),
                    format!("the known names include {names:?}"),
                    "correct the name, or give the id; nothing was changed",
                ))
            }
            ids => Err(CommandError::usage(
                format!("the {role}s {ids:?} are all named {self}"),
                "give the id; nothing was changed",
            )),
        }
    }
}

impl FromStr for MemberArg {
    type Err = String;

    fn from_str(text: &str) -> Result<MemberArg, String> {
        match text.parse() {
            Ok(id) => Ok(MemberArg::Id(id)),
            Err(_) if text.is_empty() => Err("give a name or an id".to_string()),
            Err(_) => Ok(MemberArg::Name(text.to_string())),
        }
    }
}

impl fmt::Display for MemberArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MemberArg::Id(id) => id.fmt(f),
            MemberArg::Name(name) => write!(f, "{name:?}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_node_keeps_its_name_until_another_node_takes_it() {
        let nodes = [(1, "removed"), (2, "down"), (3, "removed")].map(|(node, state)| NodeInfo {
            node,
            name: "n".to_string(),
            state: state.to_string(),
            ..NodeInfo::default()
        });
        let name = MemberArg::Name("n".to_string());
        assert_eq!(name.find_node(&nodes[..1]), Ok(1));
        assert_eq!(name.find_node(&nodes), Ok(2));
    }

    #[test]
    fn a_number_is_an_id_and_a_name_has_to_match_exactly_one_member() {
        let members = [(3, "n1"), (1, "3"), (4, "twin"), (5, "twin")];
        let find = |text: &str| {
            let found = text.parse::<MemberArg>().unwrap().find("node", members);
            found.map_err(|error| error.exit)
        };
        assert_eq!(find("n1"), Ok(3));
        assert_eq!(find("3"), Ok(3));
        assert_eq!(find("9"), Ok(9));
        assert_eq!(find("n"), Err(Exit::NotFound));
        assert_eq!(find("twin"), Err(Exit::Usage));
        assert!("".parse::<MemberArg>().is_err());
    }
}
