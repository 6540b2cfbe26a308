//! The file `status.json` in a subscriber's directory: the version in use, how fresh it is, and why it is not the
//! newest.

use super::super::exit::one_line;
use super::super::show::position_json;
use serde_json::{Value, json};
use std::path::Path;
use understudy_client::Subscriber;
use understudy_runtime::clock;

pub const FILE: &str = "status.json";

/// Builds the status. It has timestamps instead of an age, because an age in a file would go stale.
pub fn document(subscriber: &Subscriber, dir: Option<&Path>, failed: Option<&str>) -> Value {
    let now = clock::unix_ms();
    let newest_at = subscriber
        .age()
        .map(|age| now.saturating_sub(age.as_millis() as u64));
    let trouble = subscriber
        .trouble()
        .map(|error| one_line(&error.to_string()));
    json!({
        "version": position_json(subscriber.version()),
        "folder": dir.map(Path::to_string_lossy),
        "newest_at": newest_at.map(clock::utc),
        "newest_at_ms": newest_at,
        "refused": subscriber.rejected(),
        "trouble": failed.map(str::to_string).or(trouble),
        "written_at": clock::utc(now),
        "written_at_ms": now,
    })
}
