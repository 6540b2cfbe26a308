//! Uploads files that do not fit into the publish request ahead of it, in *parts*: ordinary objects with keys derived
//! from the file's hash. The request then only references the file.
//!
//! Each such file also has a metadata object. Its component `parts` counts the parts that are stored, from the first
//! on, and rises only in the same request that writes them. Every write that relies on parts has a condition on this
//! count, and a removal first sets it to 0. So an upload resumes where another one stopped, two publishers may upload
//! the same file, and no object references deleted parts.

use super::super::exit::{CommandError, Exit};
use super::super::output::Progress;
use super::files::{Digest, FileToPublish, hash_of_key};
use bytes::Bytes;
use std::ops::Range;
use std::time::{Duration, Instant};
use understudy_client::{Error, Namespace, Object, Outcome, Value, Write};
use understudy_proto::large_file::{COMPONENT, FileHash, LargeFile};
use understudy_runtime::clock;

/// The maximum number of parts in one request, which holds 4 MiB.
const PARTS_PER_REQUEST: u32 = 3;
/// The maximum number of consecutive conflicts with other writers of the file's metadata.
const CONFLICTS_MAX: u32 = 100;

/// The metadata component with the number of stored parts.
pub const PARTS: &str = "parts";
/// The metadata component with the number of parts that may remain after a removal has started.
pub const LEFT: &str = "left";
/// The metadata component with the time of the last upload, in Unix milliseconds. The cleanup skips files that are in
/// transit.
pub const SENT_MS: &str = "sent_ms";

/// The number of operations and conditions that referencing one file adds to the request. `REFERENCE_BYTES` is their
/// approximate size without the key.
pub const REFERENCE_OPS: usize = 5;
pub const REFERENCE_BYTES: usize = 1_000;

/// Uploads the missing parts of a file. `deadline` applies to each request.
pub async fn upload(
    namespace: &Namespace,
    local: &FileToPublish,
    deadline: Duration,
    progress: &mut Progress,
) -> Result<LargeFile, CommandError> {
    let digest = local.digest()?;
    let (file, what) = (digest.file, format!("sending {}", local.path.display()));
    let failed = |error| CommandError::of(&what, &error);
    let (mut conflicts, mut per_request) = (0, 1);
    let mut stored = stored_parts(namespace, file.hash).await.map_err(failed)?;
    while stored.usable != file.parts() || stored.listed.is_none() {
        let upto = file.parts().min(stored.usable + per_request);
        let mut write = write_parts(namespace, local, &digest, stored.usable..upto)?;
        if let Some(listed) = stored.listed.filter(|it| *it > stored.usable) {
            // A removal must still find the later parts.
            write = write.set_component(file.hash.key(), LEFT, listed.to_string());
        }
        let write = match stored.listed {
            Some(parts) => if_parts(write, file.hash, parts),
            None => write.if_absent(file.hash.key()),
        };
        let began = Instant::now();
        let written = write.await.map_err(failed)?;
        per_request = parts_in_time(began.elapsed() / per_request, deadline);
        match written.outcome {
            Outcome::Applied(_) => {
                (stored.listed, stored.usable) = (Some(upto), upto);
                conflicts = 0;
            }
            Outcome::ConditionFailed { .. } if conflicts < CONFLICTS_MAX => {
                // Another client is uploading or removing the same file.
                conflicts += 1;
                stored = stored_parts(namespace, file.hash).await.map_err(failed)?;
            }
            outcome => {
                let why = format!("a part was not taken: {outcome:?}");
                return Err(CommandError::new(Exit::Failed, what, why, "try again"));
            }
        }
        progress.update(|| format!("{what}: {upto} of {} parts", file.parts()));
    }
    // Write nothing if all parts are stored: the same publish request may already be waiting for consent, which blocks
    // other writes of this object.
    Ok(file)
}

/// Returns the number of parts for the next request, so that it takes at most half of its deadline on a slow link.
fn parts_in_time(per_part: Duration, deadline: Duration) -> u32 {
    ((deadline / 2).div_duration_f64(per_part) as u32).clamp(1, PARTS_PER_REQUEST)
}

/// Builds a write of the given parts that also updates the count in the metadata.
fn write_parts(
    namespace: &Namespace,
    local: &FileToPublish,
    digest: &Digest,
    numbers: Range<u32>,
) -> Result<Write, CommandError> {
    let (hash, upto) = (digest.file.hash, numbers.end);
    let mut write = namespace.transaction();
    for number in numbers {
        write = write.put(hash.part_key(number), local.part(digest, number)?);
    }
    Ok(write
        .set_component(hash.key(), COMPONENT, digest.file.to_string())
        .set_component(hash.key(), PARTS, upto.to_string())
        .set_component(hash.key(), SENT_MS, clock::unix_ms().to_string()))
}

fn if_parts(write: Write, hash: FileHash, parts: u32) -> Write {
    write.if_component(hash.key(), PARTS, Value::Data(parts.to_string().into()))
}

/// Returns whether all parts are stored. Returns true if the caller may not read the metadata, which leaves repairs to
/// other publishers.
pub async fn is_complete(namespace: &Namespace, file: &LargeFile) -> Result<bool, Error> {
    match stored_parts(namespace, file.hash).await {
        Ok(stored) => Ok(stored.listed.is_some() && stored.usable == file.parts()),
        Err(Error::Refused(_)) => Ok(true),
        Err(error) => Err(error),
    }
}

struct StoredParts {
    /// The count in the metadata, if that object exists.
    listed: Option<u32>,
    /// The same count, or 0 if a listed part is missing, as after an interrupted import or a client's deletion.
    usable: u32,
}

async fn stored_parts(namespace: &Namespace, hash: FileHash) -> Result<StoredParts, Error> {
    let object = namespace.get(hash.key()).await?;
    let listed = object.map(|object| number(&object, PARTS) as u32);
    let mut usable = listed.unwrap_or(0);
    if usable > 0 {
        let parts = namespace.count().start(hash.part_key(0));
        match parts.end(hash.part_key(usable)).send().await {
            Ok(count) if count < u64::from(usable) => usable = 0,
            // A publisher need not have the permission to read the parts.
            Ok(_) | Err(Error::Refused(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(StoredParts { listed, usable })
}

/// Parses a component as a number. Returns 0 if it is absent or invalid.
pub fn number(object: &Object, component: &str) -> u64 {
    let text = object.data(component).map(|data| &data[..]);
    let text = text.and_then(|text| std::str::from_utf8(text).ok());
    text.and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Adds the operations that make `key` reference the file. They are deterministic, so a repeated request is identical.
pub fn add_reference(write: Write, key: &Bytes, replaces: bool, file: &LargeFile) -> Write {
    let write = match replaces {
        // Delete the object first, or its other components would remain.
        true => write.delete(key.clone()),
        false => write,
    };
    write
        .set_component(key.clone(), COMPONENT, file.to_string())
        .put(file.hash.use_key(hash_of_key(key)), key.clone())
        // This write makes the condition of a concurrent removal fail.
        .set_component(file.hash.key(), LEFT, "0")
}

/// Adds the condition that all parts still exist. These conditions come first in the request, so the index of a failed
/// condition identifies them.
pub fn if_complete(write: Write, file: &LargeFile) -> Write {
    if_parts(write, file.hash, file.parts())
}
