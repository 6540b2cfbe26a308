//! Defines the figures that both `cluster status` and the admin port show.

use super::problems::has_live_primary;
use understudy_protocol::tables::{NodeState, Tables};

pub(super) struct Figures {
    pub nodes: usize,
    pub shards_without_primary: usize,
    pub open_cuts: usize,
}

impl Figures {
    pub fn of(tables: &Tables) -> Figures {
        let rows = || tables.shards().values();
        Figures {
            nodes: tables
                .nodes()
                .filter(|it| it.state != NodeState::Removed)
                .count(),
            shards_without_primary: rows().filter(|row| !has_live_primary(tables, row)).count(),
            open_cuts: rows().map(|row| row.open_cuts.len()).sum(),
        }
    }
}
