//! Reads the managers' tables from a chain: the newest file that has them in full, and the updates that follow.

use super::{BackupDir, BadBackup, Chain, PartReader};
use bytes::Bytes;
use prost::Message;
use understudy_proto::v1;
use understudy_protocol::control::message;
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::tables::SavedTables;
use understudy_protocol::tables::namespace_restore::SavedSession;
use understudy_protocol::tables::saved_updates::MergedTables;

impl Chain {
    /// Returns the tables as of the backup with this index, and their sessions apart from them.
    pub(super) fn tables(
        &self,
        index: usize,
    ) -> Result<(SavedTables, Vec<SavedSession>), BadBackup> {
        let dirs = &self.dirs[..=index];
        let first = dirs.iter().rposition(|dir| !dir.manifest.tables_continue);
        let first = first
            .ok_or_else(|| BadBackup::damaged(dirs[0].path(), "has only changes of the tables"))?;
        let mut merged = MergedTables::default();
        for dir in &dirs[first..] {
            read_into(&mut merged, dir)?;
        }
        let (tables, sessions) = merged.finish();
        // A restore encodes the tables again, which would drop the fields that this version does not know.
        if tables.feature_level > FeatureLevel::KNOWN {
            let (name, level) = (dirs[index].path().display(), tables.feature_level);
            return Err(BadBackup::new(
                format!("{name} has feature level {level}, which this version does not know"),
                "use the version that made the backup, or a later one",
            ));
        }
        Ok((tables, sessions))
    }
}

fn read_into(merged: &mut MergedTables, dir: &BackupDir) -> Result<(), BadBackup> {
    let file = dir.manifest.file("tables");
    let file = file.ok_or_else(|| BadBackup::damaged(dir.path(), "has no file tables"))?;
    let mut reader = dir.read(file)?;
    let mut next = next_part(&mut reader)?;
    while let Some(first) = next {
        let mut document = first.part.to_vec();
        next = next_part(&mut reader)?;
        while let Some(part) = next.take_if(|part| !part.begins_update) {
            document.extend_from_slice(&part.part);
            next = next_part(&mut reader)?;
        }
        merge_tables(merged, &document, first.begins_update).map_err(|_| reader.unreadable())?;
    }
    Ok(())
}

fn next_part(reader: &mut PartReader) -> Result<Option<v1::TablesPart>, BadBackup> {
    let part = reader.next_part()?.map(Bytes::from);
    let part = part.map(v1::TablesPart::decode).transpose();
    part.map_err(|_| reader.unreadable())
}

/// Applies one document: an update, or the tables in full.
pub fn merge_tables(
    merged: &mut MergedTables,
    document: &[u8],
    is_update: bool,
) -> Result<(), String> {
    match is_update {
        true => merged.apply(message::decode(document)?),
        false => *merged = MergedTables::new(message::decode(document)?),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::{Manifest, NewBackup};

    #[test]
    fn tables_of_a_newer_version_are_refused() {
        for level in [FeatureLevel::KNOWN, FeatureLevel(FeatureLevel::KNOWN.0 + 1)] {
            let root = tempfile::tempdir().unwrap();
            let tables = SavedTables {
                feature_level: level,
                ..SavedTables::default()
            };
            let part = v1::TablesPart {
                part: message::encode(&tables).into(),
                ..v1::TablesPart::default()
            };
            let mut backup = NewBackup::begin(root.path()).unwrap();
            let mut file = backup.write("tables").unwrap();
            file.add(&part.encode_to_vec()).unwrap();
            backup.add_file(file.finish().unwrap());
            backup.finish(Manifest::default()).unwrap();

            let read = Chain::open(root.path()).unwrap().tables(0);
            match level == FeatureLevel::KNOWN {
                true => assert_eq!(read.unwrap().0, tables),
                false => assert!(read.unwrap_err().to_string().contains("does not know")),
            }
        }
    }
}
