//! Determines the outcome of a write, for its retries and lookups.

use super::replica::LocalReplica;
use crate::dedup::{DedupEntry, Fate};
use crate::lost_outcomes::{LOST_OUTCOMES, LostOutcomes};
use crate::record::conflict::conflict_key;
use crate::shard::effect::Context;
use crate::store::StoreError;
use understudy_proto::RequestId;

impl LocalReplica {
    pub fn lost_outcomes(&self, context: &Context<'_>) -> Result<Option<LostOutcomes>, StoreError> {
        Ok(self
            .dedup(context, LOST_OUTCOMES)?
            .map(|(_, entry)| LostOutcomes::from_entry(&entry)))
    }

    /// A write is in conflict exactly while one of its conflicts exists, even if a retry is in effect.
    pub fn fate(
        &self,
        context: &Context<'_>,
        id: RequestId,
        entry: &DedupEntry,
    ) -> Result<Fate, StoreError> {
        for position in &entry.conflicts {
            if self
                .newest(context, &conflict_key(id, *position))?
                .is_some()
            {
                return Ok(Fate::InConflict);
            }
        }
        Ok(match entry.fate {
            Fate::InConflict => Fate::Unknown,
            fate => fate,
        })
    }
}
