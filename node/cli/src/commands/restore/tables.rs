//! Prepares the managers' tables of a backup for the calls that restore them.
//!
//! The sessions are divided among several calls, so that a manager's memory and a call's time do not depend on their number.
//! Each call begins the restore again, and keeps the sessions of the earlier ones.

use crate::backup::{BadBackup, RestorePoint};
use bytes::Bytes;
use understudy_protocol::control::message;
use understudy_protocol::features::Feature;
use understudy_protocol::tables::SavedTables;
use understudy_protocol::tables::namespace_restore::SavedSession;

/// The size of one part, well below the limit of a message.
const PART_BYTES: usize = 1024 * 1024;
const CALL_SESSIONS: usize = 100_000;

pub struct Tables {
    /// Without the sessions.
    tables: SavedTables,
    sessions: Vec<SavedSession>,
}

impl Tables {
    pub fn read(point: &RestorePoint<'_>) -> Result<Tables, BadBackup> {
        let (tables, sessions) = point.tables()?;
        Ok(Tables { tables, sessions })
    }

    /// Pauses expiry in every namespace. The managers create the namespaces with this setting, so no primary ever runs
    /// without it.
    pub fn pause_expiry(&mut self) {
        // The level makes older managers refuse the restore. They would otherwise ignore the setting.
        self.tables.feature_level = self.tables.feature_level.max(Feature::Expiry.level());
        for namespace in &mut self.tables.namespaces {
            namespace.settings.expiry_paused = true;
        }
    }

    /// Drops the rows that the restore of this namespace does not use.
    pub fn keep_only(&mut self, name: &str) {
        let tables = &mut self.tables;
        tables.namespaces.retain(|it| it.name == name);
        let id = tables.namespaces.first().map(|it| it.id);
        tables.shards.retain(|(_, row)| Some(row.namespace) == id);
        tables.grants.retain(|it| it.namespace() == Some(name));
        tables.bindings.clear();
    }

    /// Returns the parts for each call that begins the restore. There is at least one.
    pub fn calls(&self) -> impl Iterator<Item = Vec<Bytes>> {
        let without_sessions = self.sessions.is_empty().then_some(&[][..]);
        let sessions = self.sessions.chunks(CALL_SESSIONS).chain(without_sessions);
        sessions.map(|sessions| to_parts(&self.tables.with_sessions(sessions)))
    }

    pub fn without_sessions(&self) -> Vec<Bytes> {
        to_parts(&self.tables)
    }
}

fn to_parts(tables: &SavedTables) -> Vec<Bytes> {
    let bytes = Bytes::from(message::encode(tables));
    bytes
        .chunks(PART_BYTES)
        .map(|it| bytes.slice_ref(it))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::ClientId;

    #[test]
    fn the_calls_have_each_session_once() {
        for (count, calls) in [(0, 1), (CALL_SESSIONS, 1), (2 * CALL_SESSIONS + 1, 3)] {
            let session = |number: usize| SavedSession {
                client: ClientId(number as u128),
                open: number.is_multiple_of(2),
                owner: number.is_multiple_of(3).then(|| "alice".into()),
            };
            let tables = Tables {
                tables: SavedTables::default(),
                sessions: (0..count).map(session).collect(),
            };
            let mut all = SavedTables::default();
            assert_eq!(tables.calls().count(), calls);
            for parts in tables.calls() {
                let sent: SavedTables = message::decode(&parts.concat()).unwrap();
                all.sessions.extend(sent.sessions);
                all.owners.extend(sent.owners);
            }
            assert!(all == tables.tables.with_sessions(&tables.sessions));
        }
    }
}
