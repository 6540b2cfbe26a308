//! The log and the snapshot of a data folder, opened together and made to fit.
//!
//! A snapshot that another manager sent is on the disk before the log is cut. After a power cut in between, the old log may be beside
//! it: shorter, or with an end that a leader had cut off. Whatever of it is no beginning of the snapshot was never committed, since the
//! snapshot has what was, and the rest the snapshot has as well. So such a log goes, and begins anew after the snapshot.

use super::codec;
use super::log::Log;
use super::snapshot::Snapshots;
use std::io;
use std::path::Path;
use tokio::sync::oneshot;

/// What [`open`] gives.
pub(super) struct Opened {
    pub(super) log: Log,
    /// Resolves when the log can be opened again.
    pub(super) log_closed: oneshot::Receiver<()>,
    pub(super) snapshots: Snapshots,
    /// Somebody has led this manager, or it voted.
    pub(super) log_is_used: bool,
}

pub(super) fn open(folder: &Path) -> io::Result<Opened> {
    let (log, log_closed) = Log::open(&folder.join("raft")).map_err(about("the managers' log"))?;
    let snapshots = Snapshots::open(&folder.join("snapshot"));
    let snapshots = snapshots.map_err(about("the tables' snapshot"))?;
    let log_is_used = !log.is_unused()?;
    // A log that is gone altogether stays as it is: whoever opens the folder next has to see that.
    if let Some(last) = snapshots.last().filter(|_| log_is_used)
        && !log.has(last)?
    {
        tracing::info!(%last, "the log does not lead up to the snapshot, and begins anew after it");
        log.begin_after(last)?;
    }
    Ok(Opened {
        log,
        log_closed,
        snapshots,
        log_is_used,
    })
}

fn about(what: &'static str) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{what}: {error}"))
}

impl Opened {
    /// Whether the folder was in use, and its log knows nothing of it: the manager would vote as if it had never acknowledged anything,
    /// or found another cluster. Such a folder is refused unless it knows of other managers, which can take it in again (`set_back`).
    /// `has_cluster`: the folder names one. `initial`: how many managers the configuration names; none if this one was added.
    pub(super) fn has_lost_its_log(
        &self,
        folder: &Path,
        has_cluster: bool,
        initial: usize,
    ) -> io::Result<bool> {
        let was_in_use = has_cluster || self.snapshots.last().is_some();
        if self.log_is_used || !was_in_use {
            return Ok(false);
        }
        if self.snapshots.voters().unwrap_or(initial) != 1 {
            return Ok(true);
        }
        let log = folder.join("raft");
        let (folder, log) = (folder.display(), log.display());
        Err(codec::invalid(format!(
            "it has been in use, and the managers' log is gone from {log}: is a disk not mounted? If the log is lost and a majority of the \
             managers runs, remove this one, and add a manager with a new id and an empty folder. Otherwise go on with what the rest of \
             the folder and the nodes know: `understudy cluster managers recover --data-dir {folder}`"
        )))
    }
}
