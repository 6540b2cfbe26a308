//! Collects and reports the shards and namespaces that a restore cannot bring back to the time of `--until`.

use crate::backup::{RestorePoint, SavedShard, ShardSource, time_text};
use crate::commands::output::note;
use serde_json::{Value, json};
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub struct Partial {
    /// The time to which each such shard is restored, by namespace and shard index.
    shards: BTreeMap<(String, u32), String>,
    pub namespaces: Vec<String>,
}

impl Partial {
    /// Reports the gaps that the manifests show.
    pub fn from_manifests(point: &RestorePoint<'_>, sources: &[ShardSource<'_>]) -> Partial {
        let mut partial = Partial::from_sources(sources);
        let ended = &point.base().manifest.ended;
        for namespace in point.later_namespaces() {
            note!("namespace {namespace} is left out: it was made after {ended}");
            partial.namespaces.push(namespace.to_string());
        }
        partial
    }

    /// Reports the shards that the backups do not cover up to the target time.
    pub fn from_sources(sources: &[ShardSource<'_>]) -> Partial {
        let mut partial = Partial::default();
        for source in sources {
            if let Some(as_of) = source.covered_until {
                let why = "no backup has its log after that";
                partial.add(source.saved, as_of.to_string(), why);
            }
        }
        partial
    }

    /// Adds the gaps that the nodes found in the logs.
    pub fn add_behind(&mut self, behind: &[(&SavedShard, u64)]) {
        for (saved, reaches_ms) in behind {
            let why =
                "a primary whose clock was ahead wrote what follows; a later --until includes that";
            self.add(saved, time_text(*reaches_ms), why);
        }
    }

    fn add(&mut self, saved: &SavedShard, as_of: String, why: &str) {
        let (shard, namespace) = (saved.shard, &saved.namespace);
        note!("shard {shard} of {namespace} is as of {as_of}: {why}");
        let earliest = self.shards.entry((namespace.clone(), shard));
        let earliest = earliest.or_insert_with(|| as_of.clone());
        // Both times have the same format in UTC, so they compare as strings.
        if as_of < *earliest {
            *earliest = as_of;
        }
    }

    pub fn shards_json(&self) -> Vec<Value> {
        let shards = self.shards.iter();
        let shards = shards.map(|((namespace, shard), as_of)| json!({ "namespace": namespace, "shard": shard, "as_of": as_of }));
        shards.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_is_listed_once_with_the_earliest_time() {
        let saved = SavedShard {
            namespace: "shop".to_string(),
            shard: 3,
            ..SavedShard::default()
        };
        let mut partial = Partial::default();
        partial.add(&saved, "2027-02-01T02:00:00Z".to_string(), "");
        partial.add_behind(&[(&saved, 1_801_443_600_000), (&saved, 1_801_450_800_000)]);
        let expected =
            json!([{ "namespace": "shop", "shard": 3, "as_of": "2027-02-01T01:00:00Z" }]);
        assert_eq!(json!(partial.shards_json()), expected);
    }
}
