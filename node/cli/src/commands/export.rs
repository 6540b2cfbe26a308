//! `understudy export`: writes all objects as JSON lines that `import` reads.
//!
//! A plain export is a scan, which is consistent only within one page of one shard. `consistent` exports a snapshot.
//! Every export ends with the objects that `references` finds missing.

mod consistent;
mod offline;
mod references;

use super::bytes::Encoding;
use super::client::ClientFlags;
use super::etcd;
use super::exit::{CommandError, CommandResult, Exit};
use super::origin::CheckedScan;
use super::output::{Progress, note};
use super::show::object_json;
use super::unfinished::UnfinishedExport;
use bytes::Bytes;
use references::References;
use std::io::{self, BufWriter, Write};
use std::path::PathBuf;
use understudy_client::{Error, Namespace};
use understudy_proto::failure::Reason;
use understudy_protocol::object::Object;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Only keys that begin with this prefix
    #[arg(default_value = "")]
    prefix: String,
    /// Write to this new file. By default to standard output. A file that an interrupted export has left is replaced
    #[arg(long, short = 'f', value_name = "FILE")]
    file: Option<PathBuf>,
    /// Export the objects as they were at one moment, with whole transactions only. Needs the grant `admin --cluster`
    #[arg(long, conflicts_with = "store")]
    consistent: bool,
    /// Read this damaged store, such as DATA_DIR/store.damaged-1, instead of the cluster. Exit status 1: objects may be missing
    #[arg(long, value_name = "DIR")]
    store: Option<PathBuf>,
    /// The encoding of the prefix
    #[arg(long, value_enum, default_value_t)]
    encoding: Encoding,
    #[command(flatten)]
    client: ClientFlags,
}

pub async fn run(args: Args) -> CommandResult {
    if let Some(store) = &args.store {
        return offline::run(&args, store);
    }
    let context = args.client.connect().await?;
    let prefix = args.encoding.decode("the prefix", &args.prefix)?;
    if args.consistent {
        return consistent::run(&args, &context, prefix).await;
    }
    let namespace = context.namespace();
    let scan = namespace.scan().prefix(prefix.clone()).page_size(10_000);
    let mut scan = CheckedScan::new("the export", &context, scan);
    let mut page = scan.next_page().await?;
    let mut out = args.open(context.namespace_name(), &prefix)?;
    let failed = |error: io::Error| args.write_error(error);
    let mut progress = Progress::new();
    while let Some(objects) = page {
        for found in &objects.objects {
            out.object(&found.object, found.expiry.as_ref().map(|it| it.at_ms))
                .map_err(failed)?;
        }
        progress.update(|| format!("{} objects", out.count));
        page = scan.next_page().await?;
    }
    drop(progress);
    args.complete(out, &context.namespace()).await?;
    note!(
        "this export is not a snapshot if clients wrote meanwhile; --consistent shows one moment"
    );
    Ok(Exit::Done)
}

/// The output of an export, and what it has so far.
struct Out {
    sink: Sink,
    namespace: String,
    references: References,
    count: u64,
}

enum Sink {
    Stdout(BufWriter<io::Stdout>),
    File(UnfinishedExport),
}

impl Out {
    /// The remaining time is left out, so that an unchanged object always gives the same line.
    fn object(
        &mut self,
        object: &understudy_client::Object,
        expires_at_ms: Option<u64>,
    ) -> io::Result<()> {
        if etcd::is_tied_to_log(&self.namespace, &object.key) {
            return Ok(());
        }
        self.references.add(object);
        self.count += 1;
        let mut line = object_json(object);
        if let Some(at_ms) = expires_at_ms {
            line["expires_at_ms"] = at_ms.into();
        }
        match &mut self.sink {
            Sink::Stdout(out) => writeln!(out, "{line}"),
            Sink::File(file) => file.line(&line.to_string()),
        }
    }

    fn stored_object(&mut self, key: &Bytes, object: Object) -> io::Result<()> {
        let expires_at_ms = object.expires_at_ms();
        self.object(&understudy_wire::object(key, object).into(), expires_at_ms)
    }

    /// Completes the output. Returns the description of a large file that lacks parts, if there is one.
    fn finish(self) -> io::Result<Option<String>> {
        match self.sink {
            Sink::Stdout(mut out) => out.flush()?,
            Sink::File(file) => file.finish()?,
        }
        note!("{} objects written", self.count);
        self.references.warn_of_leases();
        Ok(self.references.incomplete_file())
    }
}

impl Args {
    /// Opens the output. Never overwrites an existing file, except for an interrupted export.
    fn open(&self, namespace: &str, prefix: &[u8]) -> Result<Out, CommandError> {
        let sink = match &self.file {
            None => Sink::Stdout(BufWriter::new(io::stdout())),
            Some(path) => Sink::File(UnfinishedExport::create(path).map_err(|error| {
                let what = format!("{} cannot be created", path.display());
                let todo = "name a file that does not exist yet";
                CommandError::new(Exit::Usage, what, error.to_string(), todo)
            })?),
        };
        Ok(Out {
            sink,
            namespace: namespace.to_string(),
            references: References::new(namespace, prefix),
            count: 0,
        })
    }

    /// Adds the objects that the exported ones refer to, and completes the output.
    async fn complete(&self, mut out: Out, namespace: &Namespace) -> Result<(), CommandError> {
        let failed = |error| self.write_error(error);
        let mut todo = "export again if the file was replaced meanwhile, or else publish it again";
        for key in out.references.missing() {
            match namespace.get(key).await {
                Ok(Some(object)) => out.object(&object, None).map_err(failed)?,
                Ok(None) => {}
                Err(Error::Refused(failure)) if failure.reason == Reason::PermissionDenied => {
                    todo = "export with the permission to read the prefix .understudy/";
                    break;
                }
                Err(error) => return Err(CommandError::of("the export", &error)),
            }
        }
        match out.finish().map_err(failed)? {
            None => Ok(()),
            Some(why) => Err(CommandError::new(
                Exit::Failed,
                "the export is incomplete",
                why,
                todo,
            )),
        }
    }

    fn write_error(&self, error: io::Error) -> CommandError {
        match &self.file {
            None => CommandError::from(error),
            Some(path) => {
                let what = format!("{} is unfinished", path.display());
                let todo = "free some disk space, and repeat the command";
                CommandError::new(Exit::Failed, what, error.to_string(), todo)
            }
        }
    }
}
