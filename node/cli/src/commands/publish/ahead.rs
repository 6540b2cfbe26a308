//! Files that do not fit the request are sent ahead, in parts: ordinary objects, named by the file's hash. The request then only names
//! them.
//!
//! What is known of such a file is an object, too: its component `parts` says how many are there, from the first on, and only rises
//! together with them. Every write that relies on parts has a condition on it; who removes them first sets it to 0. So a transfer goes on
//! where another one stopped, two publishers may send the same file, and nothing names parts that are gone.

use super::super::exit::{CommandError, Exit};
use super::super::output::Progress;
use super::folder::{Digest, FileToPublish, hash_of_key};
use bytes::Bytes;
use std::ops::Range;
use std::time::{Duration, Instant};
use understudy_client::{Error, Namespace, Object, Outcome, Value, Write};
use understudy_ports::clock;
use understudy_proto::large_file::{COMPONENT, FileHash, LargeFile};

/// Parts of one request, which has room for 4 MiB.
const PARTS_PER_REQUEST: u32 = 3;
/// How often in a row somebody else may change what is known of the file.
const CHANGES_MAX: u32 = 100;

/// How many parts are there.
pub const PARTS: &str = "parts";
/// How many may be left, after somebody began to remove them.
pub const LEFT: &str = "left";
/// When a part was sent last, in milliseconds since 1970: who removes files leaves those alone that are on their way.
pub const SENT_MS: &str = "sent_ms";

/// Operations and conditions of the request for each file that it names, and about how many bytes they have besides the key.
pub const NAMING_OPS: usize = 5;
pub const NAMING_BYTES: usize = 1_000;

/// Sends what is missing of a file. `deadline`: of each request.
pub async fn send(
    namespace: &Namespace,
    found: &FileToPublish,
    deadline: Duration,
    progress: &mut Progress,
) -> Result<LargeFile, CommandError> {
    let digest = found.digest()?;
    let (file, what) = (digest.file, format!("sending {}", found.path.display()));
    let failed = |error| CommandError::of(&what, &error);
    let (mut changes, mut per_request) = (0, 1);
    let mut there = parts_of(namespace, file.hash).await.map_err(failed)?;
    while there != Some(file.parts()) {
        let from = there.unwrap_or(0);
        let upto = file.parts().min(from + per_request);
        let write = parts(namespace, found, &digest, from..upto);
        let write = match there {
            Some(parts) => if_parts(write?, file.hash, parts),
            None => write?.if_absent(file.hash.key()),
        };
        let began = Instant::now();
        let written = write.await.map_err(failed)?;
        per_request = parts_in_time(began.elapsed() / per_request, deadline);
        match written.outcome {
            Outcome::Applied(_) => (there, changes) = (Some(upto), 0),
            Outcome::ConditionFailed { .. } if changes < CHANGES_MAX => {
                // Somebody else sends the same file, or removes it.
                changes += 1;
                there = parts_of(namespace, file.hash).await.map_err(failed)?;
            }
            outcome => {
                let why = format!("a part was not taken: {outcome:?}");
                return Err(CommandError::new(Exit::Failed, what, why, "try again"));
            }
        }
        progress.tell(|| format!("{what}: {upto} of {} parts", file.parts()));
    }
    // Nothing is written when all is there: the same request may wait for consent already, and nobody else may write this meanwhile.
    Ok(file)
}

/// How many parts the next request gets, so that it takes at most half of its deadline on a slow link.
fn parts_in_time(per_part: Duration, deadline: Duration) -> u32 {
    ((deadline / 2).div_duration_f64(per_part) as u32).clamp(1, PARTS_PER_REQUEST)
}

/// Some parts, and that they and all before them are there.
fn parts(
    namespace: &Namespace,
    found: &FileToPublish,
    digest: &Digest,
    numbers: Range<u32>,
) -> Result<Write, CommandError> {
    let (hash, upto) = (digest.file.hash, numbers.end);
    let mut write = namespace.transaction();
    for number in numbers {
        write = write.put(hash.part_key(number), found.part(digest, number)?);
    }
    Ok(write
        .set_component(hash.key(), COMPONENT, digest.file.to_string())
        .set_component(hash.key(), PARTS, upto.to_string())
        .set_component(hash.key(), SENT_MS, clock::unix_ms().to_string()))
}

fn if_parts(write: Write, hash: FileHash, parts: u32) -> Write {
    write.if_component(hash.key(), PARTS, Value::Data(parts.to_string().into()))
}

/// Whether all parts are there, as far as is known. Who may not see that leaves it to others.
pub async fn is_whole(namespace: &Namespace, file: &LargeFile) -> Result<bool, Error> {
    match parts_of(namespace, file.hash).await {
        Ok(parts) => Ok(parts == Some(file.parts())),
        Err(Error::Refused(_)) => Ok(true),
        Err(error) => Err(error),
    }
}

async fn parts_of(namespace: &Namespace, hash: FileHash) -> Result<Option<u32>, Error> {
    let object = namespace.get(hash.key()).await?;
    Ok(object.map(|object| number(&object, PARTS) as u32))
}

/// A number in a component; 0 where there is none.
pub fn number(object: &Object, component: &str) -> u64 {
    let text = object.data(component).map(|data| &data[..]);
    let text = text.and_then(|text| std::str::from_utf8(text).ok());
    text.and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Lets an object name the file, in a request that is to be the same whenever it is repeated.
pub fn name(write: Write, key: &Bytes, replaces: bool, file: &LargeFile) -> Write {
    let write = match replaces {
        // Other components would stay.
        true => write.delete(key.clone()),
        false => write,
    };
    write
        .set_component(key.clone(), COMPONENT, file.to_string())
        .put(file.hash.use_key(hash_of_key(key)), key.clone())
        // Who is about to remove the file notices that.
        .set_component(file.hash.key(), LEFT, "0")
}

/// All parts are there still. These conditions come first, so that their number tells that it is one of them.
pub fn if_there(write: Write, file: &LargeFile) -> Write {
    if_parts(write, file.hash, file.parts())
}
