//! `understudy publish`: makes the keys below a prefix equal to the files of a folder, in one request. So subscribers get all of it or
//! nothing, and a mistake in the middle publishes nothing.
//!
//! `folder` reads the files. What does not fit the request goes `ahead` of it, in parts, and `unneeded` parts are removed afterwards.

mod ahead;
mod folder;
mod unneeded;

use super::bytes::{Encoding, to_json, to_text};
use super::client::{ClientFlags, Context};
use super::consent::ConsentFlags;
use super::exit::{CommandError, CommandResult, Exit, one_line};
use super::output::{Progress, Rows, note};
use super::show::written_json;
use super::subscribers::until_used;
use super::write::{WriteFlags, exit_of, failed};
use ahead::{NAMING_BYTES, NAMING_OPS};
use bytes::Bytes;
use folder::{FileToPublish, Files};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;
use understudy_client::{Error, LogPosition, Namespace, Outcome, Scan, Write, Written};
use understudy_proto::large_file::{APART_PREFIX, LargeFile};
use understudy_proto::limits::{
    LARGE_FILE_PART_BYTES, OPS_PER_REQUEST_MAX, REQUEST_BYTES_MAX, VALUE_BYTES_MAX,
};

/// How often files are sent anew whose parts somebody removed before they were named.
const ATTEMPTS: usize = 3;

/// Make the keys below a prefix equal to the files of a folder, in one request.
///
/// A file `nginx/site.conf` becomes the key `PREFIXnginx/site.conf`. Files that are as they were published are left alone; keys without a
/// file are deleted. Large files, up to 512 MiB, are sent ahead in parts; an interrupted transfer goes on when the command is repeated.
/// Exit status 4: somebody else changed one of the keys meanwhile, or subscribers declined it, and nothing was published.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The folder
    folder: PathBuf,
    /// What the keys begin with, like `all/`
    #[arg(long, short = 'p', value_name = "PREFIX")]
    prefix: String,
    /// Only show what would change
    #[arg(long)]
    dry_run: bool,
    /// The folder may be empty: then all keys below the prefix are deleted
    #[arg(long)]
    allow_empty: bool,
    /// Wait until all subscribers use the new version. After --deadline-ms, name those that do not, and end with status 1
    #[arg(long)]
    wait: bool,
    /// How the prefix is written
    #[arg(long, value_enum, default_value_t)]
    encoding: Encoding,
    #[command(flatten)]
    write: WriteFlags,
    #[command(flatten)]
    consent: ConsentFlags,
    #[command(flatten)]
    client: ClientFlags,
}

/// What there is of a key, and what is to be.
struct Difference {
    key: Bytes,
    /// The record that wrote what there is; `None`: it is absent.
    pair: Option<LogPosition>,
    /// The new content; `None`: it is deleted.
    file: Option<FileToPublish>,
    /// It is sent in parts, and the request only names it.
    ahead: bool,
}

/// An object that is published.
struct There {
    pair: LogPosition,
    /// It has what the file of its key has.
    same: bool,
}

pub async fn run(args: Args) -> CommandResult {
    let prefix = args.encoding.decode("the prefix", &args.prefix)?;
    let files = folder::read(&args.folder, &prefix)?;
    if files.is_empty() && !args.allow_empty {
        let what = format!("{} has no files", args.folder.display());
        let todo = "name another folder, or delete all keys below the prefix with --allow-empty";
        return Err(CommandError::usage(what, todo));
    }
    let context = args.client.connect().await?;
    let there = published(&context.namespace(), &prefix, &files).await;
    let there = there.map_err(|error| error.before_write(args.write.request_id))?;
    let (mut differences, same) = compare(files, &there);
    divide(&mut differences)?;
    if args.dry_run {
        tell(&context, &differences, same.len(), None)?;
        return Ok(Exit::Done);
    }
    if differences.is_empty() {
        tell(&context, &differences, same.len(), None)?;
        remove_unneeded(&context).await;
        args.until_used(&context, None).await?;
        return Ok(Exit::Done);
    }
    let written = args.publish(&context, &differences, &same).await?;
    let (count, document) = (there.len(), written_json(&written));
    let shown = tell(&context, &differences, count, Some(document));
    if let Err(error) = shown {
        note!("warning: it was done, but {}: {}", error.what, error.why);
    }
    let exit = exit_of(&written);
    if written.applied() {
        remove_unneeded(&context).await;
        args.until_used(&context, Some(written.pair)).await?;
    }
    Ok(exit)
}

impl Args {
    /// `published`: by this command; without that the newest state counts.
    async fn until_used(
        &self,
        context: &Context,
        published: Option<LogPosition>,
    ) -> Result<(), CommandError> {
        if self.wait {
            let limit = Duration::from_millis(self.client.settings()?.deadline_ms);
            let all = until_used(context, published, limit).await?;
            note!("all {all} subscribers use it");
        }
        Ok(())
    }

    async fn publish(
        &self,
        context: &Context,
        differences: &[Difference],
        same: &[(Bytes, LogPosition)],
    ) -> Result<Written, CommandError> {
        let namespace = context.namespace();
        let mut attempt = 1;
        loop {
            let mut sent = Vec::new();
            let mut progress = Progress::new();
            for each in differences.iter().filter(|each| each.ahead) {
                if let Some(found) = &each.file {
                    let deadline = context.client.settings().deadline;
                    let file = ahead::send(&namespace, found, deadline, &mut progress).await;
                    sent.push(file.map_err(|error| error.before_write(self.write.request_id))?);
                }
            }
            drop(progress);
            let write = request(&namespace, differences, same, &sent)?;
            let write = self.consent.apply(self.write.apply(write));
            let written = write
                .await
                .map_err(|error| failed(context.output, "publishing", &error))?;
            match &written.outcome {
                // Under an id of the caller's it would only get this outcome again.
                Outcome::ConditionFailed { index }
                    if (*index as usize) < sent.len()
                        && attempt < ATTEMPTS
                        && self.write.request_id.is_none() =>
                {
                    note!("somebody removed parts that were sent; they are sent again");
                    attempt += 1;
                }
                _ => return Ok(written),
            }
        }
    }
}

/// The objects below the prefix, compared with the files page by page.
async fn published(
    namespace: &Namespace,
    prefix: &Bytes,
    files: &Files,
) -> Result<BTreeMap<Bytes, There>, CommandError> {
    let mut there = BTreeMap::new();
    for mut scan in scans(namespace, prefix) {
        loop {
            let page = scan.next_page().await;
            let page =
                page.map_err(|error| CommandError::of("reading what is published", &error))?;
            let Some(page) = page else { break };
            for object in page.objects {
                let file = files.get(&object.key);
                let mut same = match file {
                    Some(found) => found.is(&object)?,
                    None => false,
                };
                if let Some(file) = object.large_file().filter(|_| same) {
                    // Somebody may have deleted parts of it: then it is sent again.
                    let whole = ahead::is_whole(namespace, &file).await;
                    same = whole.map_err(|error| CommandError::of("reading parts", &error))?;
                }
                let pair = object.pair;
                there.insert(object.key, There { pair, same });
            }
        }
    }
    Ok(there)
}

/// Of all objects below the prefix but those that large files are made of.
fn scans(namespace: &Namespace, prefix: &Bytes) -> Vec<Scan> {
    let all = namespace.scan().prefix(prefix.clone()).page_size(10_000);
    if !APART_PREFIX.as_bytes().starts_with(prefix) {
        return vec![all];
    }
    // The first key behind all that begin so.
    let behind = APART_PREFIX.replace('/', "0");
    vec![all.clone().end(APART_PREFIX), all.start(behind)]
}

/// What has to change, and the keys that are as they should be, with their last writers.
fn compare(
    files: Files,
    there: &BTreeMap<Bytes, There>,
) -> (Vec<Difference>, Vec<(Bytes, LogPosition)>) {
    let (mut differences, mut same) = (Vec::new(), Vec::new());
    for (key, published) in there {
        match published.same {
            true => same.push((key.clone(), published.pair)),
            false => differences.push(Difference {
                key: key.clone(),
                pair: Some(published.pair),
                file: files.get(key).cloned(),
                ahead: false,
            }),
        }
    }
    let new = files
        .into_iter()
        .filter(|(key, _)| !there.contains_key(key));
    differences.extend(new.map(|(key, file)| Difference {
        key,
        pair: None,
        file: Some(file),
        ahead: false,
    }));
    differences.sort_by(|a, b| a.key.cmp(&b.key));
    (differences, same)
}

impl Difference {
    /// Operations and conditions, and bytes, that it takes of the request.
    fn takes(&self) -> (usize, usize) {
        match &self.file {
            Some(_) if self.ahead => (NAMING_OPS, 2 * self.key.len() + NAMING_BYTES),
            Some(found) => (1, self.key.len() + found.bytes as usize),
            None => (1, self.key.len()),
        }
    }
}

fn taken(differences: &[Difference]) -> (usize, usize) {
    let each = differences.iter().map(Difference::takes);
    each.fold((0, 0), |all, each| (all.0 + each.0, all.1 + each.1))
}

/// Says which files are sent ahead: those that fit no value, and then the largest, until the rest fits one request.
fn divide(differences: &mut [Difference]) -> Result<(), CommandError> {
    let bytes = |each: &Difference| each.file.as_ref().map_or(0, |file| file.bytes);
    let mut by_size: Vec<usize> = (0..differences.len()).collect();
    by_size.sort_by_key(|at| std::cmp::Reverse(bytes(&differences[*at])));
    let mut fits = taken(differences).1;
    for at in by_size {
        let each = &mut differences[at];
        if bytes(each) <= VALUE_BYTES_MAX as u64 && fits <= REQUEST_BYTES_MAX {
            break;
        }
        let before = each.takes().1;
        each.ahead = each.file.is_some();
        fits = fits - before + each.takes().1;
    }
    let (ops, bytes) = taken(differences);
    if ops <= OPS_PER_REQUEST_MAX && bytes <= REQUEST_BYTES_MAX {
        return Ok(());
    }
    let ahead = differences.iter().filter(|each| each.ahead).count();
    let what = format!(
        "{} files changed, of which {ahead} are too large for one request",
        differences.len()
    );
    let todo = format!(
        "one request has at most {OPS_PER_REQUEST_MAX} changes, and {NAMING_OPS} are needed for a large file: publish parts of the folder \
         one by one, each below its own prefix"
    );
    Err(CommandError::usage(what, todo))
}

/// As many conditions as there is room for, those on changed keys first: what somebody else published meanwhile is not mixed with this.
/// `sent`: the files that went ahead, in the order of their keys.
fn request(
    namespace: &Namespace,
    differences: &[Difference],
    same: &[(Bytes, LogPosition)],
    sent: &[LargeFile],
) -> Result<Write, CommandError> {
    let mut write = sent.iter().fold(namespace.transaction(), ahead::if_there);
    let mut ahead = sent.iter();
    for each in differences {
        write = match (&each.file, each.ahead) {
            (None, _) => write.delete(each.key.clone()),
            (Some(found), false) => write.put(each.key.clone(), found.content()?),
            (Some(_), true) => {
                let file = ahead.next().expect("all that go ahead were sent");
                ahead::name(write, &each.key, each.pair.is_some(), file)
            }
        };
    }
    let changed = differences.iter().map(|each| (&each.key, each.pair));
    let same = same.iter().map(|(key, pair)| (key, Some(*pair)));
    let (ops, mut bytes) = taken(differences);
    for (key, pair) in changed.chain(same).take(OPS_PER_REQUEST_MAX - ops) {
        bytes += key.len();
        if bytes > REQUEST_BYTES_MAX {
            break;
        }
        write = match pair {
            Some(pair) => write.if_pair(key.clone(), pair),
            None => write.if_absent(key.clone()),
        };
    }
    Ok(write)
}

/// What cannot be removed now goes another time.
async fn remove_unneeded(context: &Context) {
    match unneeded::remove(&context.namespace()).await {
        // Who may not see them leaves them to others.
        Ok(_) | Err(Error::Refused(_)) => {}
        Err(error) => {
            let why = one_line(&error.to_string());
            note!("warning: parts of large files that nothing names may be left: {why}");
        }
    }
}

fn tell(
    context: &Context,
    differences: &[Difference],
    there: usize,
    written: Option<Value>,
) -> Result<(), CommandError> {
    let change = |difference: &Difference| match (difference.pair, &difference.file) {
        (None, _) => "new",
        (Some(_), Some(_)) => "changed",
        (Some(_), None) => "deleted",
    };
    let parts = |difference: &Difference| {
        let file = difference.file.as_ref().filter(|_| difference.ahead)?;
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
        note!("nothing to publish: the {there} keys are as the folder");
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
            let pair = &written["pair"];
            let pair = format!("{}.{}", pair["epoch"], pair["version"]);
            rows.row([outcome.to_string(), format!("as {pair}"), String::new()]);
        }
        rows
    })?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn there(same: bool) -> There {
        There {
            pair: LogPosition::new(1, 7),
            same,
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
    fn a_folder_says_what_is_new_changed_deleted_and_the_same() {
        let files = files(&[("all/same", 1), ("all/changed", 1), ("all/sub/new", 1)]);
        let published = [
            ("all/same", there(true)),
            ("all/changed", there(false)),
            ("all/gone", there(false)),
        ];
        let published = published.map(|(key, there)| (Bytes::from(key), there));
        let (differences, same) = compare(files, &BTreeMap::from(published));
        assert_eq!(same, [("all/same".into(), LogPosition::new(1, 7))]);
        let shown = differences
            .iter()
            .map(|it| (&it.key[..], it.pair.is_some(), it.file.is_some()));
        let expected: [(&[u8], bool, bool); 3] = [
            (b"all/changed", true, true),
            (b"all/gone", true, false),
            (b"all/sub/new", false, true),
        ];
        assert!(shown.eq(expected));
    }

    #[test]
    fn what_does_not_fit_goes_ahead_the_largest_first() {
        let ahead = |sizes: &[(&str, u64)]| {
            let (mut differences, _) = compare(files(sizes), &BTreeMap::new());
            let fits = divide(&mut differences);
            let ahead = differences.into_iter().filter(|it| it.ahead);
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
