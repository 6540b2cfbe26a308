//! `understudy export`: writes all objects as JSON lines that `import` reads.
//!
//! A plain export is a scan, which is consistent only within one page of one shard. `consistent` exports a snapshot.

mod consistent;
mod offline;

use super::bytes::Encoding;
use super::client::ClientFlags;
use super::etcd;
use super::exit::{CommandError, CommandResult, Exit};
use super::output::{Progress, note};
use super::show::object_json;
use super::unfinished::UnfinishedExport;
use bytes::Bytes;
use std::io::{self, BufWriter, Write};
use std::path::PathBuf;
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
    let mut scan = context.namespace().scan().prefix(prefix).page_size(10_000);
    let mut page = scan
        .next_page_with_expiry()
        .await
        .map_err(|error| CommandError::of("the export", &error))?;
    let mut out = args.open()?;
    let failed = |error: io::Error| args.write_error(error);
    let mut progress = Progress::new();
    let mut count = 0_u64;
    while let Some(objects) = page {
        for found in &objects.objects {
            if etcd::is_tied_to_log(context.namespace_name(), &found.object.key) {
                continue;
            }
            out.object(&found.object, found.expiry.as_ref().map(|it| it.at_ms))
                .map_err(failed)?;
            count += 1;
        }
        progress.update(|| format!("{count} objects"));
        page = scan
            .next_page_with_expiry()
            .await
            .map_err(|error| CommandError::of("the export", &error))?;
    }
    out.finish().map_err(failed)?;
    drop(progress);
    note!("{count} objects written");
    note!(
        "this export is not a snapshot if clients wrote meanwhile; --consistent shows one moment"
    );
    Ok(Exit::Done)
}

enum Out {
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
        let mut line = object_json(object);
        if let Some(at_ms) = expires_at_ms {
            line["expires_at_ms"] = at_ms.into();
        }
        self.line(&line.to_string())
    }

    fn stored_object(&mut self, key: &Bytes, object: Object) -> io::Result<()> {
        let expires_at_ms = object.expires_at_ms();
        self.object(&understudy_wire::object(key, object).into(), expires_at_ms)
    }

    fn line(&mut self, line: &str) -> io::Result<()> {
        match self {
            Out::Stdout(out) => writeln!(out, "{line}"),
            Out::File(file) => file.line(line),
        }
    }

    fn finish(self) -> io::Result<()> {
        match self {
            Out::Stdout(mut out) => out.flush(),
            Out::File(file) => file.finish(),
        }
    }
}

impl Args {
    /// Opens the output. Never overwrites an existing file, except for an interrupted export.
    fn open(&self) -> Result<Out, CommandError> {
        let Some(path) = &self.file else {
            return Ok(Out::Stdout(BufWriter::new(io::stdout())));
        };
        UnfinishedExport::create(path)
            .map(Out::File)
            .map_err(|error| {
                let what = format!("{} cannot be created", path.display());
                let todo = "name a file that does not exist yet";
                CommandError::new(Exit::Usage, what, error.to_string(), todo)
            })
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
