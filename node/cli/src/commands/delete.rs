//! `understudy delete`: deletes one object, one component, or all objects with a key prefix. Deleting an absent object
//! is not an error.

use super::bytes::Encoding;
use super::client::{ClientFlags, Context};
use super::consent::ConsentFlags;
use super::exit::{CommandError, CommandResult, Exit};
use super::output::{Progress, Rows, note};
use super::write::{ConditionFlags, WriteFlags, cut_off, describe, failed, send};
use bytes::Bytes;
use serde_json::json;
use understudy_client::Error;
use understudy_client::proto::failure::Reason;

const USE_BATCHES: &str = "add --in-batches to delete the objects in several requests";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The object's key
    key: String,
    /// Remove only this component
    #[arg(long, short = 'c', value_name = "NAME")]
    component: Option<String>,
    /// Remove every object whose key begins with KEY: atomically in each shard, up to 10,000 objects or 8 MiB
    #[arg(
        long,
        conflicts_with_all = [
            "component", "request_id", "idempotency_key", "if_absent", "if_present", "if_pair", "if_value",
            "consent_ms", "consent_willing",
        ]
    )]
    prefix: bool,
    /// With --prefix: remove any number of objects, in many requests. Readers can see a partial deletion
    #[arg(long, requires = "prefix")]
    in_batches: bool,
    /// With --prefix: count the objects first. If there are more than this, remove nothing, and exit with status 2
    #[arg(long, value_name = "NUMBER", requires = "prefix")]
    max_delete: Option<u64>,
    /// The encoding of the key on the command line
    #[arg(long, value_enum, default_value_t)]
    encoding: Encoding,
    #[command(flatten)]
    condition: ConditionFlags,
    #[command(flatten)]
    write: WriteFlags,
    #[command(flatten)]
    consent: ConsentFlags,
    #[command(flatten)]
    client: ClientFlags,
}

pub async fn run(args: Args) -> CommandResult {
    let key = args.encoding.decode("the key", &args.key)?;
    let context = args.client.connect().await?;
    if args.prefix {
        if let Some(limit) = args.max_delete {
            check_count(&context, &key, limit).await?;
        }
        if key.is_empty() {
            let name = context.namespace_name();
            note!(
                "warning: the prefix is empty, so this deletes every object in the namespace {name:?}; --max-delete sets a limit"
            );
        }
        let deleted = match args.in_batches {
            true => delete_in_batches(&context, key, &args.write).await?,
            false => delete_all(&context, key, &args.write).await?,
        };
        let rows = || Rows::facts([("deleted", deleted.to_string())]);
        context
            .output
            .print_done(&json!({ "deleted": deleted }), rows);
        return Ok(Exit::Done);
    }
    let namespace = context.namespace();
    let write = match &args.component {
        Some(name) => namespace.remove_component(key.clone(), name.clone()),
        None => namespace.delete(key.clone()),
    };
    let write = args.condition.apply(write, &key);
    let write = args.consent.apply(write);
    send(&context, write, &args.write, &describe("delete", &key)).await
}

async fn check_count(context: &Context, prefix: &Bytes, limit: u64) -> Result<(), CommandError> {
    let count = context.namespace().count().prefix(prefix.clone()).await;
    let what = describe("prefix deletion", prefix);
    let count = count.map_err(|error| CommandError::of(&what, &error))?;
    check_max_delete(&what, count, limit)
}

/// Fails if the action `what` would delete more objects than `--max-delete` allows.
pub fn check_max_delete(what: &str, count: u64, limit: u64) -> Result<(), CommandError> {
    if count <= limit {
        return Ok(());
    }
    Err(CommandError::usage(
        format!("{what} would delete {count} objects, more than --max-delete {limit}"),
        "check the prefix, or raise the limit; nothing was changed",
    ))
}

/// Deletes the prefix shard by shard. If one shard fails, the deletions in earlier shards remain.
async fn delete_all(
    context: &Context,
    prefix: Bytes,
    flags: &WriteFlags,
) -> Result<u64, CommandError> {
    let namespace = context.namespace();
    let what = describe("prefix deletion", &prefix);
    let no_route = |error| CommandError::of(&what, &error).before_write(flags.request_id());
    let (mut deleted, mut shards) = (0, namespace.prefix_shards(prefix.clone()));
    while let Some(shard) = shards.next().await.map_err(no_route)? {
        let write = flags.apply(namespace.delete_prefix_in(shard, prefix.clone()));
        let mut error = match write.await.map(|it| (it.deleted(), cut_off(&it))) {
            Ok((_, Some((exit, why)))) => CommandError::new(exit, what, why, ""),
            Ok((Some(more), _)) => {
                deleted += more;
                continue;
            }
            Ok((None, _)) => {
                let why = format!("the objects in shard {shard} do not fit into one record");
                CommandError::new(Exit::Failed, what, why, USE_BATCHES)
            }
            Err(error) if shards.has_grown(&error).await => continue,
            Err(error)
                if error
                    .failure()
                    .is_some_and(|it| it.reason == Reason::TooLarge) =>
            {
                CommandError {
                    todo: USE_BATCHES.to_string(),
                    ..CommandError::of(what, &error)
                }
            }
            Err(error) => prefix_error(context, &what, &error),
        };
        if deleted > 0 {
            note!("{deleted} objects of other shards were deleted");
            error.why = error
                .why
                .replace("nothing was changed", "this shard is unchanged");
            error.todo = error
                .todo
                .replace("nothing was changed", "this shard is unchanged");
        }
        return Err(error);
    }
    Ok(deleted)
}

async fn delete_in_batches(
    context: &Context,
    prefix: Bytes,
    flags: &WriteFlags,
) -> Result<u64, CommandError> {
    let what = describe("prefix deletion", &prefix);
    let batches = context.namespace().delete_prefix_in_batches(prefix);
    let mut batches = batches.copies(flags.copies());
    let (mut deleted, mut progress) = (0, Progress::new());
    loop {
        match batches.next_batch().await {
            Ok(Some(more)) => deleted += more,
            Ok(None) => break,
            Err(error) => {
                drop(progress);
                if deleted > 0 {
                    note!("{deleted} objects of earlier batches were deleted");
                }
                return Err(prefix_error(context, &what, &error));
            }
        }
        progress.update(|| format!("{deleted} objects deleted"));
    }
    drop(progress);
    for shard in batches.unfinished_shards() {
        note!(
            "warning: keys with the prefix remain in shard {shard}, because clients add them faster than they are deleted; stop the writers, and run the command again"
        );
    }
    Ok(deleted)
}

/// Converts the error of a prefix deletion, which has no request id to retry with.
fn prefix_error(context: &Context, what: &str, error: &Error) -> CommandError {
    let is_final = error.failure().is_some_and(|it| it.ends_retries());
    let mut error = failed(context.output, what, error);
    if error.exit == Exit::Unknown && !is_final {
        error.todo = "run the same command again".to_string();
    }
    error
}
