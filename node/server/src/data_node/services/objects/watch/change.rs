//! Selects the changes of a log record that a watch delivers.

use understudy_proto::v1;
use understudy_proto::v1::watch_response::Change;

/// Returns the message for a record of the shard with this index, or `None` if the record changed no key with the prefix.
pub(super) fn change_of(index: u32, record: v1::LogRecord, prefix: &[u8]) -> Option<Change> {
    let change = Change {
        shard: index,
        pair: record.pair,
        request_id: record.request_id.clone(),
        primary_time_ms: record.primary_time_ms,
        expired: record.kind() == v1::log_record::Kind::Expired,
        across_shards: record.across_shards,
        parts: record.parts,
        changes: changes_of(record, prefix),
    };
    (!change.changes.is_empty()).then_some(change)
}

/// Returns the record's changes to keys with the prefix. A conflict or discarded record stands for an orphan that was
/// not applied again. Such a record lists the changes that the orphan would have made, but changed nothing.
fn changes_of(record: v1::LogRecord, prefix: &[u8]) -> Vec<v1::ObjectChange> {
    use v1::log_record::Kind;
    if matches!(record.kind(), Kind::Conflict | Kind::Discarded) {
        return Vec::new();
    }
    let mut changes = record.changes;
    changes.retain(|change| is_write(change) && change.key.starts_with(prefix));
    changes
}

/// Whether the record wrote the object. A change of only the time to live has no components.
fn is_write(change: &v1::ObjectChange) -> bool {
    !change.components.is_empty()
        || change.old_expires_at_ms.is_some()
        || change.expires_at_ms.is_some()
        || change.touched
}

#[cfg(test)]
mod tests {
    use super::*;
    use v1::log_record::Kind;

    #[test]
    fn conflicts_discarded_records_and_read_keys_are_not_changes() {
        let change = |key: &'static str, components: usize| v1::ObjectChange {
            key: key.into(),
            components: vec![v1::ComponentChange::default(); components],
            ..v1::ObjectChange::default()
        };
        let changed_keys = |kind: Kind| {
            let record = v1::LogRecord {
                kind: kind.into(),
                changes: vec![change("a1", 1), change("a2", 0), change("b", 1)],
                ..v1::LogRecord::default()
            };
            let changes = changes_of(record, b"a").into_iter();
            changes.map(|change| change.key).collect::<Vec<_>>()
        };
        assert_eq!(changed_keys(Kind::Request), ["a1"]);
        assert_eq!(changed_keys(Kind::RecordedAgain), ["a1"]);
        assert!(changed_keys(Kind::Conflict).is_empty());
        assert!(changed_keys(Kind::Discarded).is_empty());
    }
}
