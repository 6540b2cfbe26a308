//! The destination of the output of the agent's processes: the systemd journal if the agent logs there, otherwise files
//! in the agent's data directory.
//!
//! The processes outlive the agent, so they must not inherit its standard output or error. A reader of those streams
//! (`| tee`, a supervisor) would never see the end of file. The size of a log file is limited ([`log_files`]).

use rustix::fs::fstat;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use understudy_runtime::log_files;

/// The variable that systemd sets to the device and inode of the journal's stream.
const JOURNAL: &str = "JOURNAL_STREAM";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Logs {
    Journal,
    /// NAME.log and NAME.log.1 in this directory.
    Files(PathBuf),
}

impl Logs {
    pub fn choose(data: &Path) -> Logs {
        let journal = std::env::var(JOURNAL).unwrap_or_default();
        match is_stream(io::stderr(), &journal) {
            true => Logs::Journal,
            false => Logs::Files(data.join("logs")),
        }
    }

    /// Opens the standard output and error of a process. If that fails, the process still runs and its output is
    /// discarded.
    pub fn open(&self, name: &str) -> (Stdio, Stdio) {
        let opened = match self {
            Logs::Journal => io::stderr().as_fd().try_clone_to_owned().map(File::from),
            Logs::Files(dir) => {
                // The directory usually exists. If it cannot be created, as on a full disk, opening the file reports
                // the error.
                let _ = fs::create_dir(dir);
                let mut options = File::options();
                options.create(true).append(true).open(file(dir, name))
            }
        };
        let streams = opened.and_then(|log| Ok((log.try_clone()?, log)));
        match streams {
            Ok((out, err)) => (out.into(), err.into()),
            Err(error) => {
                tracing::warn!(name, %error, "agent: cannot open the log of a process; its output is discarded");
                (Stdio::null(), Stdio::null())
            }
        }
    }

    /// Describes the log's location for the operator.
    pub fn location(&self, name: &str) -> String {
        match self {
            Logs::Journal => "the journal".to_string(),
            Logs::Files(dir) => file(dir, name).display().to_string(),
        }
    }

    /// Keeps the log files within their size limit, for as long as the agent runs.
    pub async fn rotate(self) {
        if let Logs::Files(dir) = self {
            log_files::rotate_periodically(move || files_in(&dir)).await;
        }
    }
}

fn file(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.log"))
}

/// Returns whether `stream` is the file that `named` identifies as `device:inode`.
fn is_stream(stream: impl AsFd, named: &str) -> bool {
    fstat(stream).is_ok_and(|stat| named == format!("{}:{}", stat.st_dev, stat.st_ino))
}

/// Lists the current log files. The directory does not exist until the first log is opened.
fn files_in(dir: &Path) -> io::Result<Vec<PathBuf>> {
    if !dir.exists() {
        return Ok(Vec::new());
    }
    let paths = fs::read_dir(dir)?.map(|entry| Ok(entry?.path()));
    let is_log = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "log");
    let mut paths = paths.collect::<io::Result<Vec<_>>>()?;
    paths.retain(is_log);
    Ok(paths)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotated_files_are_not_listed() {
        let dir = tempfile::tempdir().unwrap();
        let logs = dir.path().join("logs");
        assert_eq!(files_in(&logs).unwrap(), Vec::<PathBuf>::new());
        fs::create_dir(&logs).unwrap();
        for name in ["n1.log", "n1.log.1"] {
            fs::write(logs.join(name), "x").unwrap();
        }
        assert_eq!(files_in(&logs).unwrap(), [file(&logs, "n1")]);
    }

    #[test]
    fn only_the_stream_that_systemd_names_is_the_journal() {
        let (_reader, writer) = io::pipe().unwrap();
        let stat = fstat(&writer).unwrap();
        assert!(is_stream(
            &writer,
            &format!("{}:{}", stat.st_dev, stat.st_ino)
        ));
        assert!(!is_stream(
            &writer,
            &format!("{}:{}", stat.st_dev, stat.st_ino + 1)
        ));
        assert!(!is_stream(&writer, ""));
    }
}
