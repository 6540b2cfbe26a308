//! Reports restores of one namespace that have begun and not finished.

use crate::commands::exit::CommandError;
use crate::commands::output;
use serde_json::{Value, json};
use understudy_client::v1::UnfinishedRestore;
use understudy_proto::shell::{namespace_command, quote};

pub fn to_json(restores: &[UnfinishedRestore]) -> Vec<Value> {
    let entry = |it: &UnfinishedRestore| json!({ "name": it.name, "shards": it.shards, "stored": it.stored });
    restores.iter().map(entry).collect()
}

pub fn note(restore: &UnfinishedRestore) {
    let UnfinishedRestore {
        name,
        shards,
        stored,
    } = restore;
    output::note!(
        "{} is being restored, and has {stored} of {shards} shards. After an interruption, {}",
        quote(name),
        advice(name)
    );
}

pub fn with_advice(name: &str, error: CommandError) -> CommandError {
    let todo = advice(name);
    CommandError { todo, ..error }
}

fn advice(name: &str) -> String {
    let remove = namespace_command("delete", name, "");
    format!("resume the restore with the command that began it, or remove it with `{remove}`")
}
