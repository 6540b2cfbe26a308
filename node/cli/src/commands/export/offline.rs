//! `understudy export --store`: exports the readable objects of a store that a node has set aside.

use super::{Args, CommandError, CommandResult, Exit, Out};
use crate::commands::output::note;
use bytes::Bytes;
use std::io;
use std::path::Path;
use understudy_proto::ShardId;
use understudy_proto::shard_of_key::shard_index;
use understudy_protocol::record::conflict::RESERVED_PREFIX;
use understudy_server::data_node::inventory::load_tables;
use understudy_store::storage::{Database, ObjectRange};

const PAGE_OBJECTS: usize = 1_000;
const PAGE_BYTES: usize = 1024 * 1024;

pub(super) fn run(args: &Args, store: &Path) -> CommandResult {
    let name = args.client.settings()?.namespace;
    let prefix = args.encoding.decode("the prefix", &args.prefix)?;
    let unreadable = |exit, why: String| {
        CommandError::new(
            exit,
            format!("{} cannot be exported", store.display()),
            why,
            "",
        )
    };
    let data_dir = store.join("..");
    let tables = load_tables(&data_dir).ok_or_else(|| {
        unreadable(
            Exit::NotFound,
            "it is not in a node's data directory with the file TABLES".into(),
        )
    })?;
    let namespace = tables.namespaces.iter().find(|it| it.name == name);
    let namespace = namespace.ok_or_else(|| {
        unreadable(
            Exit::NotFound,
            format!("the node knows no namespace {name:?}"),
        )
    })?;
    let scratch = tempfile::tempdir_in(&data_dir).or_else(|_| tempfile::tempdir());
    let scratch = scratch.map_err(|error| unreadable(Exit::Failed, error.to_string()))?;
    let (database, problems) = Database::salvage(store, scratch.path())
        .map_err(|error| unreadable(Exit::Failed, error.to_string()))?;

    let mut export = Export {
        database,
        out: args.open(&name, &prefix)?,
        problems,
    };
    let held = export.database.shards().ok();
    for (index, shard) in namespace.shard_ids().enumerate() {
        if held.as_ref().is_some_and(|held| !held.contains(&shard)) {
            note!("the store has no copy of shard {index}");
        }
        let range = ObjectRange {
            prefix: prefix.clone(),
            start: Bytes::new(),
            end: Some(Bytes::from_static(RESERVED_PREFIX)),
        };
        export
            .shard(index, shard, range)
            .map_err(|error| args.write_error(error))?;
    }
    let shards = Vec::from_iter(namespace.shard_ids());
    let incomplete = export
        .add_missing(&shards)
        .and_then(|()| export.out.finish());
    let incomplete = incomplete.map_err(|error| args.write_error(error))?;
    export.problems.extend(incomplete);
    match export.problems.is_empty() {
        true => Ok(Exit::Done),
        false => Err(CommandError::new(
            Exit::Failed,
            "objects may be missing or out of date",
            export.problems.join("; "),
            "",
        )),
    }
}

struct Export {
    database: Database,
    out: Out,
    problems: Vec<String>,
}

impl Export {
    /// Adds the readable objects that the exported ones refer to.
    fn add_missing(&mut self, shards: &[ShardId]) -> io::Result<()> {
        for key in self.out.references.missing() {
            let shard = shards[shard_index(&key, shards.len() as u32) as usize];
            let range = ObjectRange {
                prefix: key.clone(),
                start: Bytes::new(),
                end: Some([&key[..], &[0]].concat().into()),
            };
            let page = self
                .database
                .salvage_page(shard, &range, true, 1, PAGE_BYTES);
            for (key, object) in page.into_iter().flat_map(|page| page.items) {
                self.out.stored_object(&key, object)?;
            }
        }
        Ok(())
    }

    /// Reads forwards up to the first corrupt block, and then backwards up to the last one.
    fn shard(&mut self, index: usize, shard: ShardId, mut unread: ObjectRange) -> io::Result<()> {
        if let Ok(saved) = self.database.open_shard(shard)
            && saved
                .meta
                .live
                .applied
                .zip(saved.last)
                .is_some_and(|(applied, last)| applied < last.position)
        {
            self.problems
                .push(format!("shard {index} had not applied its last writes"));
        }
        for (is_forward, objects_max) in [
            (true, PAGE_OBJECTS),
            (true, 1),
            (false, PAGE_OBJECTS),
            (false, 1),
        ] {
            while let Ok(page) =
                self.database
                    .salvage_page(shard, &unread, is_forward, objects_max, PAGE_BYTES)
            {
                for (key, object) in page.items {
                    self.out.stored_object(&key, object)?;
                    match is_forward {
                        true => unread.start = [&key[..], &[0]].concat().into(),
                        false => unread.end = Some(key),
                    }
                }
                if page.done {
                    return Ok(());
                }
            }
        }
        let (from, to) = (unread.start, unread.end.unwrap_or_default());
        self.problems.push(format!(
            "shard {index} is unreadable from '{}' to '{}'",
            from.escape_ascii(),
            to.escape_ascii()
        ));
        Ok(())
    }
}
