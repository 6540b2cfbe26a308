//! Classifies a shard by its most severe problem, for the lists of shards on the command line and the admin page.

use understudy_client::v1;

/// A problem of a shard, the most severe first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Trouble {
    WithoutPrimary,
    BelowMinInSync,
    ShortOfReplicas,
    /// After a failover, some store may still hold writes that the new primary lacks (orphans).
    OpenCut,
}

impl Trouble {
    pub fn of(shard: &v1::ShardInfo) -> Option<Trouble> {
        match shard {
            _ if shard.without_primary => Some(Trouble::WithoutPrimary),
            _ if shard.below_min_in_sync => Some(Trouble::BelowMinInSync),
            _ if shard.short_of_copies => Some(Trouble::ShortOfReplicas),
            _ if !shard.open_cuts.is_empty() => Some(Trouble::OpenCut),
            _ => None,
        }
    }

    pub fn text(self) -> &'static str {
        match self {
            Trouble::WithoutPrimary => "no primary",
            Trouble::BelowMinInSync => "too few copies in sync",
            Trouble::ShortOfReplicas => "short of copies",
            Trouble::OpenCut => "open cut",
        }
    }

    /// Returns the CSS class for the severity.
    pub fn class(self) -> &'static str {
        match self {
            Trouble::WithoutPrimary | Trouble::BelowMinInSync => "bad",
            Trouble::ShortOfReplicas | Trouble::OpenCut => "warn",
        }
    }
}
