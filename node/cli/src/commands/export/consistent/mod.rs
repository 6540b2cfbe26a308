//! `understudy export --consistent`: exports the objects as they were at one moment, while clients write.
//!
//! `reading` copies the objects of each shard, and follows the logs of the copied shards. It then ends all logs at a
//! common time, the *cut*, as a backup does. `copies` passes the objects and their changes to `sorter`, which orders them
//! by key on disk. `replay` folds them into the exported objects. The output begins when the logs are no longer needed.
//!
//! # Why the result is exact
//!
//! - **Each shard is at a committed position of its log.** A copy reflects one committed position. Records are added
//!   only if they are committed, and continue the copy's running checksum. So the failover of an `in_sync` shard undoes
//!   nothing that was read. If a log no longer continues its copy, the shard is copied again.
//! - **The cut has every write that was acknowledged before the export began.** Before the common time is chosen, all
//!   logs are read up to their current ends, whatever the times of their records. The exception is a write that a
//!   failover has orphaned. The managers list such shards, and the command then fails.
//! - **The cut has all records that its records depend on.** `backup/alignment.rs` shows this, for any clocks.
//! - **A transaction is exported completely if the cut has its decision record, and otherwise not at all.** That record
//!   has the coordinator's part, and depends on all intents. So each other part is either finished, or still an intent.
//!   In the second case the decision is still stored, because its deletion depends on the finish record. Without the
//!   decision record no part is finished. An intent is therefore applied exactly if a stored decision names its attempt,
//!   its shard and its position.
//! - **Intents can be applied after all records.** An intent locks its keys, so only additions without a result can
//!   have changed them since, or be in other intents. Those commute. The conditions were checked for the vote.
//!
//! Without transactions across shards, no record depends on another shard, so the clocks need not be raised. In both
//! cases, writes of different shards that do not depend on each other are ordered only by their primaries' clocks.

mod copies;
mod reading;
mod replay;
mod sorter;

use super::{Args, CommandError, CommandResult, Exit, Sink};
use crate::commands::backup::check_admin;
use crate::commands::client::Context;
use crate::commands::output::Progress;
use bytes::Bytes;
use std::io;
use understudy_client::Error;
use understudy_proto::failure::Reason;
use understudy_protocol::codec::Malformed;

pub(super) async fn run(args: &Args, context: &Context, prefix: Bytes) -> CommandResult {
    let cluster = context.client.cluster();
    check_admin(&cluster).await.map_err(cluster_error)?;
    let reader = reading::Reader::new(context, prefix.clone()).await?;
    let failed = |error| args.write_error(error);
    let mut out = args.open(context.namespace_name(), &prefix)?;
    if let Sink::File(file) = &out.sink {
        file.mark().map_err(failed)?;
    }
    let (copies, with_orphans) = reader.read().await?;
    let mut objects = copies.into_objects()?;
    let mut progress = Progress::new();
    while let Some((key, object)) = objects.next_object()? {
        out.stored_object(&key, object).map_err(failed)?;
        progress.update(|| format!("{} objects", out.count));
    }
    drop(progress);
    args.complete(out, &context.namespace()).await?;
    match with_orphans {
        None => Ok(Exit::Done),
        Some(index) => Err(CommandError::new(
            Exit::Failed,
            "the export may lack acknowledged writes",
            format!("shard {index} waits for writes that a failover cut off"),
            "export again when `understudy cluster status` shows no open cut",
        )),
    }
}

fn cluster_error(error: Error) -> CommandError {
    let mut failed = CommandError::of("the export", &error);
    if error.failure().map(|it| it.reason) == Some(Reason::PermissionDenied) {
        failed.todo = "--consistent needs the grant `admin --cluster`, like a backup".into();
    }
    failed
}

fn disk_error(error: io::Error) -> CommandError {
    let dir = std::env::temp_dir();
    let what = format!(
        "the export cannot use a temporary file in {}",
        dir.display()
    );
    let todo = "free some disk space, or set TMPDIR to another directory";
    CommandError::new(Exit::Failed, what, error.to_string(), todo)
}

fn data_error(Malformed(why): Malformed) -> CommandError {
    let todo =
        "use the version that the nodes run, and check the data with `understudy cluster verify`";
    CommandError::new(
        Exit::Failed,
        "the export cannot use a shard's data",
        why,
        todo,
    )
}
