//! `understudy publish`: makes the keys below a prefix equal to the files of a directory, in one request. So
//! subscribers get all changes or none, and an error part-way publishes nothing.
//!
//! `files` reads the files. `upload_parts` uploads in parts, before the request, the files that do not fit into it. `garbage_collection`
//! afterwards removes parts that are no longer referenced.

mod files;
mod garbage_collection;
mod upload_parts;

use super::bytes::{Encoding, to_json, to_text};
use super::client::{ClientFlags, Context};
use super::consent::ConsentFlags;
use super::delete::check_max_delete;
use super::exit::{CommandError, CommandResult, Exit, one_line};
use super::output::{Progress, Rows, note};
use super::show::written_json;
use super::subscribers::Rollout;
use super::write::{BaseWriteFlags, exit_of, failed};
use bytes::Bytes;
pub use files::hash_of_key;
use files::{FileToPublish, Files};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;
use understudy_client::{Error, LogPosition, Namespace, Outcome, Scan, Write, Written};
use understudy_proto::large_file::{APART_PREFIX, LargeFile};
use understudy_proto::limits::{
    LARGE_FILE_PART_BYTES, OPS_PER_REQUEST_MAX, REQUEST_BYTES_MAX, VALUE_BYTES_MAX,
};
use upload_parts::{REFERENCE_BYTES, REFERENCE_OPS};

/// The maximum number of attempts, if uploaded parts are removed before the request references them.
const ATTEMPTS: usize = 3;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The directory to upload
    #[arg(value_name = "DIR")]
    folder: PathBuf,
    /// The prefix of the keys, such as `all/`
    #[arg(long, short = 'p', value_name = "PREFIX")]
    prefix: String,
    /// Leave out the files and directories with this name, or with this path below DIR. Can be repeated
    #[arg(long, value_name = "NAME")]
    exclude: Vec<PathBuf>,
    /// If more keys than this would be deleted, publish nothing, and exit with status 2
    #[arg(long, value_name = "NUMBER")]
    max_delete: Option<u64>,
    /// Only show what would change
    #[arg(long)]
    dry_run: bool,
    /// Accept an empty directory, which deletes all keys under the prefix. By default it is refused, because it may be a volume that is not
    /// mounted
    #[arg(long)]
    allow_empty: bool,
    /// Wait until all subscribers use the new version. After --deadline-ms, list those that are behind, and exit with status 1. The version
    /// stays published
    #[arg(long)]
    wait: bool,
    /// The encoding of the prefix
    #[arg(long, value_enum, default_value_t)]
    encoding: Encoding,
    #[command(flatten)]
    write: BaseWriteFlags,
    #[command(flatten)]
    consent: ConsentFlags,
    #[command(flatten)]
    client: ClientFlags,
}

/// The difference between a published key and its file.
struct Difference {
    key: Bytes,
    /// The log position of the key's last write, or `None` if the key is absent.
    position: Option<LogPosition>,
    /// The new content, or `None` to delete the key.
    file: Option<FileToPublish>,
    /// The file is uploaded in parts beforehand, and the request only references it.
    in_parts: bool,
}

/// An object that is already published.
struct Published {
    position: LogPosition,
    /// The object's content equals the file's.
    is_equal: bool,
}

pub async fn run(args: Args) -> CommandResult {
    let prefix = args.encoding.decode("the prefix", &args.prefix)?;
    let files = files::read(&args.folder, &prefix, &args.exclude)?;
    if files.is_empty() && !args.allow_empty {
        let what = format!("{} has no files", args.folder.display());
        let todo = "name another directory, or delete all keys below the prefix with --allow-empty";
        return Err(CommandError::usage(what, todo));
    }
    let context = args.client.connect().await?;
    let existing = list_published(&context.namespace(), &prefix, &files).await;
    let existing = existing.map_err(|error| error.before_write(args.write.request_id))?;
    let (mut differences, unchanged) = compare(files, &existing);
    let deleted = differences.iter().filter(|each| each.file.is_none());
    let deleted: Vec<&Bytes> = deleted.map(|each| &each.key).collect();
    warn_of_prefix(&prefix, &deleted);
    let limit = args.max_delete.unwrap_or(u64::MAX);
    let allowed = check_max_delete("publishing", deleted.len() as u64, limit);
    choose_uploads(&mut differences)?;
    if args.dry_run {
        print_changes(&context, &differences, unchanged.len(), None)?;
        return allowed.map(|()| Exit::Done);
    }
    allowed?;
    let rollout = match args.wait {
        true => Some(
            Rollout::begin(&context)
                .await
                .map_err(|error| error.before_write(args.write.request_id))?,
        ),
        false => None,
    };
    if differences.is_empty() {
        print_changes(&context, &differences, unchanged.len(), None)?;
        remove_unneeded(&context).await;
        args.wait_until_used(&context, rollout, None).await?;
        return Ok(Exit::Done);
    }
    let written = args.publish(&context, &differences, &unchanged).await?;
    let (count, document) = (existing.len(), written_json(&written.clone().into()));
    let printed = print_changes(&context, &differences, count, Some(document));
    if let Err(error) = printed {
        note!("warning: it was done, but {}: {}", error.what, error.why);
    }
    let exit = exit_of(&written);
    if written.applied() {
        remove_unneeded(&context).await;
        args.wait_until_used(&context, rollout, Some(written.pair))
            .await?;
    }
    Ok(exit)
}

/// Warns of a prefix that covers more than one directory: `host/web-1` also covers `host/web-10/`.
fn warn_of_prefix(prefix: &[u8], deleted: &[&Bytes]) {
    if prefix.ends_with(b"/") || (prefix.is_empty() && deleted.is_empty()) {
        return;
    }
    let scope = match to_text(prefix).as_str() {
        "" => "the prefix is empty, so it covers the whole namespace".to_string(),
        text => format!(
            "the prefix '{text}' does not end with '/', so it covers more keys than '{text}/', and file names follow it directly"
        ),
    };
    // The keys outside the directory are the surprising ones.
    let directory = [prefix, b"/"].concat();
    match deleted.iter().min_by_key(|key| key.starts_with(&directory)) {
        None => note!("warning: {scope}"),
        Some(key) => note!(
            "warning: {scope}; publishing deletes {} keys, such as '{}'; --max-delete sets a limit",
            deleted.len(),
            to_text(key)
        ),
    }
}

impl Args {
    /// With `--wait`, waits until all subscribers use `published`, the version that this command wrote, or else the
    /// newest version.
    async fn wait_until_used(
        &self,
        context: &Context,
        rollout: Option<Rollout>,
        published: Option<LogPosition>,
    ) -> Result<(), CommandError> {
        if let Some(rollout) = rollout {
            let limit = Duration::from_millis(self.client.settings()?.deadline_ms);
            // The version is published, so the status must not say that nothing ran.
            let count = rollout
                .wait(context, published, limit)
                .await
                .map_err(|error| CommandError {
                    exit: Exit::Failed,
                    ..error
                })?;
            note!("all {count} subscribers use it");
        }
        Ok(())
    }

    async fn publish(
        &self,
        context: &Context,
        differences: &[Difference],
        unchanged: &[(Bytes, LogPosition)],
    ) -> Result<Written, CommandError> {
        let namespace = context.namespace();
        let mut attempt = 1;
        loop {
            let mut uploaded = Vec::new();
            let mut progress = Progress::new();
            for each in differences.iter().filter(|each| each.in_parts) {
                if let Some(local) = &each.file {
                    let deadline = context.client.settings().deadline;
                    let file =
                        upload_parts::upload(&namespace, local, deadline, &mut progress).await;
                    uploaded.push(file.map_err(|error| error.before_write(self.write.request_id))?);
                }
            }
            drop(progress);
            let write = request(&namespace, differences, unchanged, &uploaded)?;
            let write = self.consent.apply(self.write.apply(write));
            let written = write
                .await
                .map_err(|error| failed(context.output, "publishing", &error))?;
            match &written.outcome {
                // With the caller's own request id, a retry would only return the same outcome.
                Outcome::ConditionFailed { index }
                    if (*index as usize) < uploaded.len()
                        && attempt < ATTEMPTS
                        && self.write.request_id.is_none() =>
                {
                    note!("uploaded parts were removed by another client; they are sent again");
                    attempt += 1;
                }
                _ => return Ok(written),
            }
        }
    }
}

/// Lists the objects below the prefix, and compares them with the files page by page.
async fn list_published(
    namespace: &Namespace,
    prefix: &Bytes,
    files: &Files,
) -> Result<BTreeMap<Bytes, Published>, CommandError> {
    let mut existing = BTreeMap::new();
    for mut scan in scans(namespace, prefix) {
        loop {
            let page = scan.next_page().await;
            let page =
                page.map_err(|error| CommandError::of("reading what is published", &error))?;
            let Some(page) = page else { break };
            for object in page.objects {
                let file = files.get(&object.key);
                let mut is_equal = match file {
                    Some(local) => local.matches(&object)?,
                    None => false,
                };
                if let Some(file) = object.large_file().filter(|_| is_equal) {
                    // If parts of the file were deleted, upload it again.
                    let complete = upload_parts::is_complete(namespace, &file).await;
                    is_equal =
                        complete.map_err(|error| CommandError::of("reading parts", &error))?;
                }
                let position = object.pair;
                existing.insert(object.key, Published { position, is_equal });
            }
        }
    }
    Ok(existing)
}

/// Returns scans over all objects below the prefix, except the internal objects of large files.
fn scans(namespace: &Namespace, prefix: &Bytes) -> Vec<Scan> {
    let all = namespace.scan().prefix(prefix.clone()).page_size(10_000);
    if !APART_PREFIX.as_bytes().starts_with(prefix) {
        return vec![all];
    }
    // The first key after all keys with that prefix.
    let after = APART_PREFIX.replace('/', "0");
    vec![all.clone().end(APART_PREFIX), all.start(after)]
}

/// Returns the changes, and the unchanged keys with their log positions.
fn compare(
    files: Files,
    existing: &BTreeMap<Bytes, Published>,
) -> (Vec<Difference>, Vec<(Bytes, LogPosition)>) {
    let (mut differences, mut unchanged) = (Vec::new(), Vec::new());
    for (key, published) in existing {
        match published.is_equal {
            true => unchanged.push((key.clone(), published.position)),
            false => differences.push(Difference {
                key: key.clone(),
                position: Some(published.position),
                file: files.get(key).cloned(),
                in_parts: false,
            }),
        }
    }
    let new = files
        .into_iter()
        .filter(|(key, _)| !existing.contains_key(key));
    differences.extend(new.map(|(key, file)| Difference {
        key,
        position: None,
        file: Some(file),
        in_parts: false,
    }));
    differences.sort_by(|a, b| a.key.cmp(&b.key));
    (differences, unchanged)
}

impl Difference {
    /// Returns this change's share of the request: the number of operations, and the bytes including its conditions.
    fn cost(&self) -> (usize, usize) {
        match &self.file {
            Some(_) if self.in_parts => (REFERENCE_OPS, 3 * self.key.len() + REFERENCE_BYTES),
            Some(file) => (1, 2 * self.key.len() + file.bytes as usize),
            None => (1, 2 * self.key.len()),
        }
    }
}

fn total_cost(differences: &[Difference]) -> (usize, usize) {
    let each = differences.iter().map(Difference::cost);
    each.fold((0, 0), |all, each| (all.0 + each.0, all.1 + each.1))
}

/// Chooses the files to upload ahead: those that exceed the value limit, and then the largest ones until the rest fits
/// into one request.
fn choose_uploads(differences: &mut [Difference]) -> Result<(), CommandError> {
    let bytes = |each: &Difference| each.file.as_ref().map_or(0, |file| file.bytes);
    let mut by_size: Vec<usize> = (0..differences.len()).collect();
    by_size.sort_by_key(|at| std::cmp::Reverse(bytes(&differences[*at])));
    let mut total = total_cost(differences).1;
    for at in by_size {
        let each = &mut differences[at];
        if bytes(each) <= VALUE_BYTES_MAX as u64 && total <= REQUEST_BYTES_MAX {
            break;
        }
        let old_cost = each.cost().1;
        each.in_parts = each.file.is_some();
        total = total - old_cost + each.cost().1;
    }
    let (ops, bytes) = total_cost(differences);
    if ops <= OPS_PER_REQUEST_MAX && bytes <= REQUEST_BYTES_MAX {
        return Ok(());
    }
    let ahead = differences.iter().filter(|each| each.in_parts).count();
    let what = format!(
        "{} files changed, of which {ahead} are too large for one request",
        differences.len()
    );
    let todo = format!(
        "one request has at most {OPS_PER_REQUEST_MAX} changes, and {REFERENCE_OPS} are needed for a large file: publish parts of the directory \
         one by one, each below its own prefix"
    );
    Err(CommandError::usage(what, todo))
}

/// Builds the request. Each changed key has a condition, so that no concurrent change is overwritten. So do as many
/// unchanged keys as fit. `uploaded` has the uploaded files in key order.
fn request(
    namespace: &Namespace,
    differences: &[Difference],
    unchanged: &[(Bytes, LogPosition)],
    uploaded: &[LargeFile],
) -> Result<Write, CommandError> {
    let mut write = uploaded
        .iter()
        .fold(namespace.transaction(), upload_parts::if_complete);
    let mut ahead = uploaded.iter();
    for each in differences {
        write = match (&each.file, each.in_parts) {
            (None, _) => write.delete(each.key.clone()),
            (Some(file), false) => write.put(each.key.clone(), file.content()?),
            (Some(_), true) => {
                let file = ahead.next().expect("every large file was uploaded");
                upload_parts::add_reference(write, &each.key, each.position.is_some(), file)
            }
        };
    }
    let changed = differences.iter().map(|each| (&each.key, each.position));
    let mut bytes = total_cost(differences).1;
    let unchanged = unchanged.iter().map_while(|(key, position)| {
        bytes += key.len();
        (bytes <= REQUEST_BYTES_MAX).then_some((key, Some(*position)))
    });
    let spare = OPS_PER_REQUEST_MAX.saturating_sub(total_cost(differences).0 + differences.len());
    for (key, position) in changed.chain(unchanged.take(spare)) {
        write = match position {
            Some(position) => write.if_pair(key.clone(), position),
            None => write.if_absent(key.clone()),
        };
    }
    Ok(write)
}

/// Removes unreferenced parts. After a failure, a later publish removes them.
async fn remove_unneeded(context: &Context) {
    match garbage_collection::remove(&context.namespace()).await {
        // A user without the permission leaves the cleanup to other publishers.
        Ok(_) | Err(Error::Refused(_)) => {}
        Err(error) => {
            let why = one_line(&error.to_string());
            note!("warning: parts of large files that nothing names may be left: {why}");
        }
    }
}

fn print_changes(
    context: &Context,
    differences: &[Difference],
    existing: usize,
    written: Option<Value>,
) -> Result<(), CommandError> {
    let change = |difference: &Difference| match (difference.position, &difference.file) {
        (None, _) => "new",
        (Some(_), Some(_)) => "changed",
        (Some(_), None) => "deleted",
    };
    let parts = |difference: &Difference| {
        let file = difference.file.as_ref().filter(|_| difference.in_parts)?;
        Some(file.bytes.div_ceil(LARGE_FILE_PART_BYTES as u64))
    };
    let changes = differences.iter().map(|difference| {
        json!({
            "key": to_json(&difference.key),
            "change": change(difference),
            "bytes": difference.file.as_ref().map(|file| file.bytes),
            "parts": parts(difference),
        })
    });
    let document = json!({
        "changes": changes.collect::<Vec<_>>(),
        "written": written,
    });
    if differences.is_empty() {
        note!("nothing to publish: the keys match the directory ({existing} in all)");
    }
    Ok(context.output.print(&document, || {
        let mut rows = Rows::new(["CHANGE", "KEY", "BYTES"]);
        for difference in differences {
            let bytes = difference.file.as_ref().map(|file| file.bytes);
            let bytes = match (bytes, parts(difference)) {
                (None, _) => "-".to_string(),
                (Some(bytes), None) => bytes.to_string(),
                (Some(bytes), Some(parts)) => format!("{bytes}, in {parts} parts"),
            };
            rows.row([
                change(difference).to_string(),
                to_text(&difference.key),
                bytes,
            ]);
        }
        if let Some(written) = &written {
            let outcome = written["outcome"].as_str().unwrap_or_default();
            let position = &written["pair"];
            let position = format!("{}.{}", position["epoch"], position["version"]);
            rows.row([outcome.to_string(), format!("as {position}"), String::new()]);
        }
        rows
    })?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn existing(same: bool) -> Published {
        Published {
            position: LogPosition::new(1, 7),
            is_equal: same,
        }
    }

    fn files(sizes: &[(&str, u64)]) -> Files {
        let files = sizes.iter().map(|(key, bytes)| {
            let path = PathBuf::from(key);
            (
                Bytes::from(key.to_string()),
                FileToPublish {
                    path,
                    bytes: *bytes,
                },
            )
        });
        files.collect()
    }

    #[test]
    fn compare_finds_new_changed_deleted_and_unchanged_keys() {
        let files = files(&[("all/same", 1), ("all/changed", 1), ("all/sub/new", 1)]);
        let published = [
            ("all/same", existing(true)),
            ("all/changed", existing(false)),
            ("all/gone", existing(false)),
        ];
        let published = published.map(|(key, existing)| (Bytes::from(key), existing));
        let (differences, same) = compare(files, &BTreeMap::from(published));
        assert_eq!(same, [("all/same".into(), LogPosition::new(1, 7))]);
        let actual = differences
            .iter()
            .map(|it| (&it.key[..], it.position.is_some(), it.file.is_some()));
        let expected: [(&[u8], bool, bool); 3] = [
            (b"all/changed", true, true),
            (b"all/gone", true, false),
            (b"all/sub/new", false, true),
        ];
        assert!(actual.eq(expected));
    }

    #[test]
    fn the_largest_files_are_uploaded_ahead_until_the_rest_fits() {
        let ahead = |sizes: &[(&str, u64)]| {
            let (mut differences, _) = compare(files(sizes), &BTreeMap::new());
            let fits = choose_uploads(&mut differences);
            let ahead = differences.into_iter().filter(|it| it.in_parts);
            let keys = ahead.map(|it| String::from_utf8(it.key.to_vec()).unwrap());
            (keys.collect::<Vec<_>>().join(" "), fits.is_ok())
        };
        let value = VALUE_BYTES_MAX as u64;
        assert_eq!(ahead(&[("a", value), ("b", 7)]), (String::new(), true));
        assert_eq!(ahead(&[("a", value + 1), ("b", 7)]), ("a".into(), true));
        let many = ["a", "b", "c", "d", "e", "f"].map(|key| (key, value - 9));
        let mut many = many.to_vec();
        many[4].1 = value;
        assert_eq!(ahead(&many), ("a b e".into(), true));
        let names: Vec<String> = (0..1_001).map(|n| format!("{n:04}")).collect();
        let small: Vec<(&str, u64)> = names.iter().map(|name| (name.as_str(), 1)).collect();
        assert_eq!(ahead(&small[..1_000]), (String::new(), true));
        assert!(!ahead(&small).1, "one request has 1,000 changes");
    }
}
