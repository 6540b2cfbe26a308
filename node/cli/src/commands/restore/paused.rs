//! Pauses expiry in the tables of a backup. The managers then create the namespaces with this setting, so no primary
//! ever runs without it.

use crate::commands::exit::{CommandError, Exit};
use bytes::Bytes;
use understudy_protocol::control::message;
use understudy_protocol::features::{Feature, FeatureLevel};
use understudy_protocol::tables::SavedTables;

/// The size of one part, well below the limit of a message.
const PART_BYTES: usize = 1024 * 1024;

/// Returns the parts of the same tables, with expiry paused in every namespace.
pub fn pause_expiry(parts: &[Bytes]) -> Result<Vec<Bytes>, CommandError> {
    let failed = |why: String| {
        let what = "expiry cannot be paused in this backup";
        let todo = "use the version that made the backup, or a newer one";
        CommandError::new(Exit::Failed, what, why, todo)
    };
    let mut tables: SavedTables = message::decode(&parts.concat()).map_err(failed)?;
    // Encoding the tables again would drop the fields that this version does not know.
    if tables.feature_level > FeatureLevel::KNOWN {
        return Err(failed(format!(
            "it has feature level {}",
            tables.feature_level
        )));
    }
    // The level makes older managers refuse the restore. They would otherwise ignore the setting.
    tables.feature_level = tables.feature_level.max(Feature::Expiry.level());
    for namespace in &mut tables.namespaces {
        namespace.settings.expiry_paused = true;
    }
    let bytes = message::encode(&tables);
    Ok(bytes
        .chunks(PART_BYTES)
        .map(Bytes::copy_from_slice)
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::{NamespaceId, Revision, ShardId};
    use understudy_protocol::tables::{Namespace, NamespaceSettings};

    fn parts(tables: &SavedTables) -> Vec<Bytes> {
        let bytes = message::encode(tables);
        bytes.chunks(50).map(Bytes::copy_from_slice).collect()
    }

    #[test]
    fn pausing_changes_only_the_setting_and_the_required_level() {
        let mut tables = SavedTables {
            namespaces: vec![Namespace {
                id: NamespaceId(1),
                revision: Revision(7),
                name: "shop".to_string(),
                first_shard: ShardId(1),
                shards: 2,
                settings: NamespaceSettings::default(),
                origin: None,
            }],
            ..SavedTables::default()
        };
        let paused = pause_expiry(&parts(&tables)).unwrap();
        tables.namespaces[0].settings.expiry_paused = true;
        tables.feature_level = Feature::Expiry.level();
        assert_eq!(message::decode(&paused.concat()), Ok(tables));
    }

    #[test]
    fn tables_of_a_newer_version_are_not_rewritten() {
        let tables = SavedTables {
            feature_level: FeatureLevel(FeatureLevel::KNOWN.0 + 1),
            ..SavedTables::default()
        };
        assert!(pause_expiry(&parts(&tables)).is_err());
    }
}
