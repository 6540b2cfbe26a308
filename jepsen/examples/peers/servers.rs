//! Runs the servers of Redis or etcd, with their data in a temporary directory.
//!
//! These programs have no `--exit-with-parent`, so they run as processes of the live harness, which are killed when this process
//! dies. Understudy's servers run as a `LocalCluster` instead.

use anyhow::bail;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use understudy_devcluster::measure::temp_dir;
use understudy_jepsen::live::process::{Process, Start};
use understudy_jepsen::live::sandbox::Sandbox;

/// The time that servers get to become ready.
pub const START_TIMEOUT: Duration = Duration::from_secs(60);
pub const DIR_PREFIX: &str = "understudy-peers-";
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The servers of one system. Dropping this value kills the processes and then removes the directory.
pub struct Servers {
    processes: Vec<(String, Process)>,
    dir: TempDir,
}

impl Servers {
    /// Creates the temporary directory inside `parent`. No server runs yet.
    pub fn new(parent: &Path) -> anyhow::Result<Servers> {
        let (processes, dir) = (Vec::new(), temp_dir(DIR_PREFIX, Some(parent))?);
        Ok(Servers { processes, dir })
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Creates the data directory of one server.
    pub fn create_dir(&self, name: &str) -> anyhow::Result<PathBuf> {
        let dir = self.dir().join(name);
        std::fs::create_dir(&dir)?;
        Ok(dir)
    }

    pub async fn start(
        &mut self,
        name: &str,
        program: &Path,
        arguments: Vec<String>,
    ) -> anyhow::Result<()> {
        let start = Start {
            program: program.to_path_buf(),
            arguments,
            environment: Vec::new(),
            log: self.dir().join(format!("{name}.log")),
        };
        let process = Process::new(Sandbox::on_host_network(name)?, start);
        process.start().await?;
        self.processes.push((name.to_string(), process));
        Ok(())
    }

    /// Calls [`poll`] for these servers.
    pub async fn wait_until<T>(
        &self,
        timeout: Duration,
        check: impl AsyncFnMut() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let exited = || {
            self.processes
                .iter()
                .find_map(|(name, process)| Some((name.clone(), process.take_exit_status()?)))
        };
        poll(self.dir(), timeout, exited, check).await
    }

    /// Returns the ids of the running processes, in the order in which they were started.
    pub fn pids(&self) -> Vec<u32> {
        self.processes
            .iter()
            .filter_map(|(_, process)| process.pid())
            .collect()
    }
}

/// Repeats `check` until it succeeds. Fails after `timeout`, or as soon as `exited` names a server that has exited.
///
/// The error quotes the last line of each log in `dir`, because that directory is about to be removed.
pub async fn poll<T>(
    dir: &Path,
    timeout: Duration,
    exited: impl Fn() -> Option<(String, std::process::ExitStatus)>,
    mut check: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + timeout;
    loop {
        let error = match check().await {
            Ok(result) => return Ok(result),
            Err(error) => error,
        };
        if let Some((name, status)) = exited() {
            bail!("{name} exited ({status}); {}", log_tails(dir)?);
        }
        if Instant::now() >= deadline {
            return Err(error.context(format!("not ready in time; {}", log_tails(dir)?)));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn log_tails(dir: &Path) -> anyhow::Result<String> {
    let mut tails = Vec::new();
    for entry in std::fs::read_dir(dir)?.flatten() {
        // The other entries are data directories, which cannot be read as files.
        if let Ok(log) = std::fs::read(entry.path()) {
            let log = String::from_utf8_lossy(&log);
            let last = log.lines().last().unwrap_or_default();
            tails.push(format!("{}: {last}", entry.file_name().display()));
        }
    }
    Ok(tails.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_server_that_exits_is_reported_with_its_last_log_line() {
        let parent = tempfile::tempdir().unwrap();
        let mut servers = Servers::new(parent.path()).unwrap();
        let args = ["-c", "echo no such disk; exit 3"].map(String::from);
        let start = servers.start("broken", Path::new("sh"), args.to_vec());
        start.await.unwrap();
        let never = || async { anyhow::Result::<()>::Err(anyhow::anyhow!("not ready")) };
        let error = servers.wait_until(START_TIMEOUT, never).await.unwrap_err();
        let error = error.to_string();
        assert!(error.contains("broken exited"), "{error}");
        assert!(error.contains("no such disk"), "{error}");
        drop(servers);
        assert_eq!(std::fs::read_dir(parent.path()).unwrap().count(), 0);
    }
}
