//! The figures and names that both `cluster status` and the admin page derive from a status.

use understudy_client::proto::member_name;
use understudy_client::proto::v1::{StatusResponse, TransactionsInDoubt};

pub fn voters(status: &StatusResponse) -> usize {
    status.managers.iter().filter(|it| it.voter).count()
}

/// A draining node counts, because it still serves.
pub fn running_nodes(status: &StatusResponse) -> u32 {
    status.nodes_up + status.nodes_draining
}

/// Returns the words that follow the number of transactions in doubt.
pub fn in_doubt_text(in_doubt: &TransactionsInDoubt) -> String {
    match (in_doubt.count, in_doubt.oldest_ms) {
        (0, _) => "in doubt".to_string(),
        (_, ms @ ..1_000) => format!("in doubt, the oldest for {ms} ms"),
        (_, ms) => format!("in doubt, the oldest for {} s", ms / 1_000),
    }
}

pub fn leader_text(status: &StatusResponse) -> String {
    let leader = status.managers.iter().find(|it| it.id == status.leader);
    match status.leader {
        0 => "none leads".to_string(),
        id => format!(
            "{} leads",
            member_name::manager(id, leader.map_or("", |it| &it.name))
        ),
    }
}
