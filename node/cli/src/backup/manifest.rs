//! `manifest.json`: the description of a backup's contents, for the operator and for `restore`.

use super::{BadBackup, hex};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::HashMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use understudy_proto::{LogPosition, v1};
use understudy_protocol::record::conflict::is_reserved;

/// The format of a full backup.
const FORMAT: u32 = 1;
/// The format of an incremental backup. The number differs so that a reader of format 1 does not mistake it for a full
/// backup.
const FORMAT_SINCE: u32 = 2;
/// The format of any backup that has a namespace with the setting `transactions`. A reader of format 2 would ignore the
/// common times, and could restore half a transaction.
const FORMAT_TRANSACTIONS: u32 = 3;
/// The format of a backup with updates of the tables, or with shards that have no file. A reader of format 3 would ignore
/// the updates, and let ended clients write again.
const FORMAT_UPDATES: u32 = 4;
/// The field with the checksum of all other fields.
const SHA256_FIELD: &str = "sha256";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Manifest {
    /// The version of the program that wrote the backup.
    pub version: String,
    /// The name of the directory in which the backup was made. Empty in backups of earlier versions.
    pub name: String,
    pub cluster_id: String,
    /// The feature level that the restoring cluster must support.
    pub feature_level: u32,
    /// The start and the end (`ended`) of the backup, as RFC 3339 in UTC.
    pub began: String,
    pub ended: String,
    pub namespaces: Vec<SavedNamespace>,
    pub shards: Vec<SavedShard>,
    pub files: Vec<SavedFile>,
    /// Warnings about data that the backup could not include, one sentence each.
    pub lacks: Vec<String>,
    /// The backup that this one builds on. `None` for a full backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<Predecessor>,
    /// The revision of the tables, from which the next backup needs their changes. 0 if the managers did not send it.
    pub tables_revision: u64,
    /// True if the file `tables` has only the changes since the previous backup.
    pub tables_continue: bool,
    /// The number of updates in that file.
    pub table_updates: u32,
    /// The `since_ms` of a hold that keeps all later records, or 0 if the cluster has no holds.
    pub held_from_ms: u64,
    /// The largest distance by which a primary's record time was ahead of the clock that dates this backup, or behind it.
    pub clock_error_ms: i64,
    /// The latest revision at which the managers recorded a wrong clock.
    pub wrong_clock_revision: u64,
    /// In an incremental backup, the time from which the chain has no gap (`times.rs`). 0 in backups of earlier versions.
    pub until_from_ms: u64,
    /// The namespaces whose shards could not be ended at one time.
    pub unaligned: Vec<String>,
    /// The directory of the backup's chain, if `backup next` made it.
    pub chain: String,
    /// The earlier chains of the same cluster that `backup next` may still delete, oldest first.
    pub earlier_chains: Vec<String>,
    /// The checksum of all other fields, by which the next backup refers to this one. Set only by `decode`.
    #[serde(skip)]
    pub sha256: String,
}

/// A reference to the previous backup of a chain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Predecessor {
    /// The name of its directory, which is first looked up next to the referring backup.
    pub folder: String,
    /// The original path of the previous backup.
    pub path: String,
    /// The checksum of its manifest.
    pub sha256: String,
    /// The number of backups in the chain that ends with it. Zero in backups of earlier versions.
    #[serde(default)]
    pub chain_length: usize,
    /// The time at which the first of these backups ended.
    #[serde(default)]
    pub chain_start: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedNamespace {
    pub name: String,
    pub id: u64,
    /// The number of shards.
    pub shards: u32,
    /// The sites that may hold replicas. Empty means all sites.
    pub sites: Vec<String>,
    /// Whether the namespace has the setting `transactions`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub transactions: bool,
    /// The ids that the namespace had before it grew.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier_ids: Vec<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedShard {
    pub namespace: String,
    /// The shard's index in the namespace.
    pub shard: u32,
    /// The shard's id in the cluster.
    pub shard_id: u64,
    /// With `version`, the log position of the last record.
    pub epoch: u64,
    pub version: u64,
    /// The log's running checksum at that position, or 0 if unknown.
    pub checksum: u64,
    /// The time of the last record in Unix milliseconds, by the primary's clock, or 0 if unknown.
    pub written_ms: u64,
    /// True if only the records since the previous backup are stored, false for the full shard.
    pub continues: bool,
    /// True if there are no records since the previous backup. The shard then has no file.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unchanged: bool,
    /// The number of objects, without the protocol's own, such as the intents and decisions of transactions.
    pub objects: u64,
    /// The number of dedup entries.
    pub requests: u64,
    pub records: u64,
    /// The time at which all shards of the namespace end (`alignment.rs`), in Unix milliseconds by their clocks. Set only
    /// if the namespace has transactions across shards, and several shards.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub common_ms: Option<u64>,
    /// The newest epoch that began with a forced promotion, when the backup ended. Set only together with `common_ms`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forced_epoch: Option<u64>,
    /// The times at which the shard's records cannot be divided into earlier and later ones (`record_times.rs`).
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub doubtful_ms: Vec<Range<u64>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedFile {
    pub name: String,
    pub bytes: u64,
    pub sha256: String,
    /// The position of the file inside a snapshot. `None` for a file in a directory.
    #[serde(skip)]
    pub offset: Option<u64>,
}

impl Manifest {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut document =
            serde_json::to_value(self).expect("a manifest has only strings and numbers");
        document["format"] = match self.since {
            _ if self.table_updates > 0 || self.shards.iter().any(|it| it.unchanged) => {
                FORMAT_UPDATES
            }
            _ if self.namespaces.iter().any(|it| it.transactions) => FORMAT_TRANSACTIONS,
            None => FORMAT,
            Some(_) => FORMAT_SINCE,
        }
        .into();
        document[SHA256_FIELD] = checksum(&document).into();
        format!("{document:#}\n").into_bytes()
    }

    pub(super) fn decode(path: &Path, bytes: &[u8]) -> Result<Manifest, BadBackup> {
        let damaged = || {
            BadBackup::damaged(
                path,
                "is damaged: its contents changed after it was written",
            )
        };
        let mut document: Value = serde_json::from_slice(bytes).map_err(|_| damaged())?;
        let format = document["format"].as_u64().ok_or_else(damaged)?;
        if format > u64::from(FORMAT_UPDATES) {
            return Err(BadBackup::new(
                format!(
                    "{} has format {format}, and this version reads up to {FORMAT_UPDATES}",
                    path.display()
                ),
                "use the version that made the backup, or a later one",
            ));
        }
        let fields = document.as_object_mut().ok_or_else(damaged)?;
        let expected = fields.remove(SHA256_FIELD).ok_or_else(damaged)?;
        if expected != checksum(&document) {
            return Err(damaged());
        }
        let mut manifest: Manifest = serde_json::from_value(document).map_err(|_| damaged())?;
        manifest.sha256 = expected.as_str().unwrap_or_default().to_string();
        let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '-';
        let names = manifest.files.iter().map(|file| &file.name);
        if !names
            .clone()
            .all(|name| !name.is_empty() && name.chars().all(is_plain))
        {
            return Err(damaged());
        }
        Ok(manifest)
    }

    pub fn file(&self, name: &str) -> Option<&SavedFile> {
        self.files.iter().find(|file| file.name == name)
    }

    pub(super) fn files_by_name(&self) -> HashMap<&str, &SavedFile> {
        self.files.iter().map(|file| (&*file.name, file)).collect()
    }

    pub(super) fn shards_by_id(&self) -> HashMap<u64, &SavedShard> {
        self.shards.iter().map(|it| (it.shard_id, it)).collect()
    }

    /// Returns `lacks` without the warnings about other namespaces. A warning about a shard begins with `shard N of NAMESPACE`.
    pub fn lacks_of(&self, namespace: &str) -> impl Iterator<Item = &String> {
        self.lacks.iter().filter(move |warning| {
            let shard = warning.strip_prefix("shard ");
            let Some((_, rest)) = shard.and_then(|it| it.split_once(" of ")) else {
                return true;
            };
            let rest = rest.strip_prefix(namespace);
            rest.is_some_and(|it| it.starts_with([' ', ':']))
        })
    }

    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }

    /// Returns the number of objects in the shards that this backup stores in full.
    pub fn objects(&self) -> u64 {
        self.shards.iter().map(|shard| shard.objects).sum()
    }

    /// Returns the end time in Unix milliseconds. Everything in the backup was written before it.
    pub fn ended_ms(&self) -> u64 {
        unix_ms(&self.ended)
    }

    /// Returns the start time in Unix milliseconds. Everything written before it is in the backup.
    pub fn began_ms(&self) -> u64 {
        unix_ms(&self.began)
    }
}

/// Formats a time as RFC 3339, in UTC.
pub fn time_text(unix_ms: u64) -> String {
    let seconds = i64::try_from(unix_ms / 1_000).unwrap_or_default();
    let time = OffsetDateTime::from_unix_timestamp(seconds).ok();
    time.and_then(|time| time.format(&Rfc3339).ok())
        .unwrap_or_default()
}

/// Parses a time that this program wrote into Unix milliseconds.
pub(super) fn unix_ms(time: &str) -> u64 {
    let time = OffsetDateTime::parse(time, &Rfc3339).ok();
    let seconds = time.and_then(|time| u64::try_from(time.unix_timestamp()).ok());
    seconds.unwrap_or_default() * 1_000
}

impl SavedFile {
    /// Returns the file that holds the bytes. `backup` is a directory or a snapshot.
    pub(super) fn path_in(&self, backup: &Path) -> PathBuf {
        match self.offset {
            Some(_) => backup.to_path_buf(),
            None => backup.join(&self.name),
        }
    }
}

impl SavedShard {
    /// Adds the items of a part to the counts.
    pub fn count(&mut self, part: &v1::ShardPart) {
        let objects = part.objects.iter().filter(|it| !is_reserved(&it.key));
        self.objects += objects.count() as u64;
        self.requests += part.requests.len() as u64;
        self.records += part.records.len() as u64;
    }

    /// Returns the log position of the last record.
    pub fn position(&self) -> LogPosition {
        LogPosition::new(self.epoch, self.version)
    }

    /// Returns the entry of the next backup, if the shard has no newer records.
    pub fn next_unchanged(&self) -> SavedShard {
        SavedShard {
            continues: true,
            unchanged: true,
            objects: 0,
            requests: 0,
            records: 0,
            common_ms: None,
            doubtful_ms: Vec::new(),
            ..self.clone()
        }
    }

    /// Returns the name of the shard's file.
    pub fn file(&self) -> String {
        let kind = if self.continues { "records" } else { "shard" };
        format!("{kind}-{}", self.shard_id)
    }
}

/// Returns the SHA-256 of the document as compact JSON, with the members in their order.
fn checksum(document: &Value) -> String {
    hex(digest(&SHA256, document.to_string().as_bytes()).as_ref())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest() -> Manifest {
        Manifest {
            version: "0.1.0".to_string(),
            feature_level: 4,
            files: vec![SavedFile {
                name: "shard-17".to_string(),
                bytes: 1 << 40,
                sha256: "00ff".to_string(),
                offset: None,
            }],
            lacks: vec!["node 3 is down".to_string()],
            ..Manifest::default()
        }
    }

    #[test]
    fn a_manifest_round_trips() {
        let since = Predecessor {
            folder: "monday".to_string(),
            ..Predecessor::default()
        };
        for (since, transactions, format) in [
            (None, false, 1),
            (Some(since.clone()), false, 2),
            (None, true, 3),
            (Some(since), true, 3),
        ] {
            let namespace = SavedNamespace {
                transactions,
                ..SavedNamespace::default()
            };
            let manifest = Manifest {
                since,
                namespaces: vec![SavedNamespace::default(), namespace],
                ..manifest()
            };
            let bytes = manifest.encode();
            let text = format!("\"format\": {format}");
            assert!(String::from_utf8_lossy(&bytes).contains(&text));
            let decoded = Manifest::decode(Path::new("m"), &bytes).unwrap();
            assert_eq!(decoded.sha256.len(), 64);
            let sha256 = String::new();
            assert_eq!(Manifest { sha256, ..decoded }, manifest);
        }
    }

    #[test]
    fn a_namespace_gets_its_own_warnings_and_those_about_nodes() {
        let lacks = [
            "node 3 does not answer",
            "shard 0 of shop: a failover",
            "shard 12 of shop got another primary",
            "shard 0 of shops waits",
        ];
        let manifest = Manifest {
            lacks: lacks.map(String::from).to_vec(),
            ..Manifest::default()
        };
        assert_eq!(Vec::from_iter(manifest.lacks_of("shop")), lacks[..3]);
    }

    #[test]
    fn an_altered_truncated_or_newer_manifest_is_refused() {
        let text = String::from_utf8(manifest().encode()).unwrap();
        let why = |text: &str| {
            let decoded = Manifest::decode(Path::new("m"), text.as_bytes());
            decoded.unwrap_err().to_string()
        };
        let altered = text.replace("\"feature_level\": 4", "\"feature_level\": 3");
        assert_ne!(altered, text);
        assert!(why(&altered).contains("is damaged"));
        assert!(why(&text[..text.len() / 2]).contains("is damaged"));
        assert!(why("[1]").contains("is damaged"));
        let newer = why(&text.replace("\"format\": 1", "\"format\": 5"));
        assert!(
            newer.contains("has format 5, and this version reads up to 4"),
            "{newer}"
        );
        let outside = Manifest {
            files: vec![SavedFile {
                name: "../shard-1".to_string(),
                ..SavedFile::default()
            }],
            ..manifest()
        };
        assert!(Manifest::decode(Path::new("m"), &outside.encode()).is_err());
    }
}
