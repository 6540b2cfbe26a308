//! Makes a starting process wait until its disk has enough free space.
//!
//! A manager exits if its log cannot grow, and a store does not open on a full disk. To avoid a restart loop, the
//! process stays up, reports the problem, and continues as soon as there is space.

use crate::admin::{Admin, Readiness};
use crate::machine::Machine;
use crate::process::{RoleError, Stop};
use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;

const MIB: u64 = 1024 * 1024;
/// The intervals between checks of the free space, and between warnings about it.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// The parameters for opening a process's storage.
#[derive(Debug)]
pub struct StorageOpener<'a> {
    pub data: &'a Path,
    /// The free bytes required. On a small disk, an eighth of the disk is enough.
    pub bytes_needed: u64,
    /// The stage that the readiness reports while the storage is opened.
    pub stage: &'a str,
    pub admin: &'a Admin,
    pub stop: &'a Stop,
}

impl StorageOpener<'_> {
    /// Calls `open` once there is enough space, and retries while it fails for lack of space. Only such a failure
    /// reveals an exhausted quota, or a lack of inodes on a file system that does not report them. Returns `None` if
    /// the process is stopped meanwhile.
    pub async fn open_when_space<T>(
        &self,
        open: impl AsyncFnMut() -> Result<T, RoleError>,
    ) -> Result<Option<T>, RoleError> {
        self.open_every(CHECK_INTERVAL, open).await
    }

    async fn open_every<T>(
        &self,
        pause: Duration,
        mut open: impl AsyncFnMut() -> Result<T, RoleError>,
    ) -> Result<Option<T>, RoleError> {
        let stage = || Readiness::NotReady(self.stage.to_string());
        self.admin.set_readiness(stage());
        let mut warned_at: Option<Instant> = None;
        loop {
            let why = match space_shortage(self.data, self.bytes_needed) {
                Some(why) => why,
                None => {
                    let opened = open().await;
                    match opened.as_ref().err().and_then(out_of_space_message) {
                        Some(why) => why.to_string(),
                        None => {
                            self.admin.set_readiness(stage());
                            return opened.map(Some);
                        }
                    }
                }
            };
            if warned_at.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
                tracing::warn!(%why, "start delayed: not enough free disk space");
                warned_at = Some(Instant::now());
            }
            let reason = format!("waits for room: {why}");
            self.admin.set_readiness(Readiness::NotReady(reason));
            tokio::select! {
                () = self.stop.wait() => return Ok(None),
                () = tokio::time::sleep(pause) => {}
            }
        }
    }
}

/// Describes the lack of space on the disk of `dir`, which need not exist yet. Returns `None` if there is enough, or if
/// that is unknown.
fn space_shortage(dir: &Path, needed: u64) -> Option<String> {
    below_reserves(dir, needed, 1)
}

/// Like `space_shortage`, for `count` reserves. A reserve is at most an eighth of the disk.
pub fn below_reserves(dir: &Path, reserve: u64, count: u64) -> Option<String> {
    let existing = dir.ancestors().find(|path| path.is_dir());
    #[expect(clippy::disallowed_methods)]
    let stats = rustix::fs::statvfs(existing.unwrap_or(Path::new("."))).ok()?;
    let free = stats.f_bavail.saturating_mul(stats.f_frsize);
    let total = stats.f_blocks.saturating_mul(stats.f_frsize);
    let total = Machine::current().disk_bytes.unwrap_or(total);
    // Some file systems do not count inodes, and report 0 of 0.
    if stats.f_files > 0 && stats.f_favail == 0 {
        return Some(format!(
            "the disk of {} has no free inodes: remove some files",
            dir.display()
        ));
    }
    let needed = count * reserve.min(total / 8);
    (free < needed).then(|| {
        format!(
            "the disk of {} is full: {} MiB are free and {} MiB needed; free disk space",
            dir.display(),
            free / MIB,
            needed.div_ceil(MIB)
        )
    })
}

/// Reclassifies an unusable-directory error as an ordinary failure if its cause is a full disk or a transient fault.
/// The process is then restarted, and can wait for space.
pub fn restartable_if_transient(error: RoleError) -> RoleError {
    match error {
        RoleError::DirUnusable(why) if is_out_of_space(&why) || is_transient(&why) => {
            RoleError::Failed(format!("{why}; a restart will try again"))
        }
        error => error,
    }
}

/// The system's error texts for a temporary lack of resources, or for an unreachable disk, which may be on a network.
const TRANSIENT_ERRORS: [&str; 14] = [
    "Too many open files",
    "Cannot allocate memory",
    "Resource temporarily unavailable",
    "Interrupted system call",
    "Device or resource busy",
    "Input/output error",
    "Remote I/O error",
    "Stale file handle",
    "No locks available",
    "Connection timed out",
    "Host is down",
    "No route to host",
    "Network is unreachable",
    "Transport endpoint is not connected",
];

fn is_transient(message: &str) -> bool {
    TRANSIENT_ERRORS.iter().any(|text| message.contains(text))
}

/// Returns the error's message if its cause is a lack of space.
fn out_of_space_message(error: &RoleError) -> Option<&str> {
    match error {
        RoleError::DirUnusable(why) | RoleError::Failed(why) => {
            is_out_of_space(why).then_some(why.as_str())
        }
        RoleError::Config(_) | RoleError::Removed(_) => None,
    }
}

fn is_out_of_space(message: &str) -> bool {
    // RocksDB passes on the system's error text, but not its number.
    ["No space left on device", "Disk quota exceeded"]
        .iter()
        .any(|text| message.contains(text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::stopper;

    const NEEDS: u64 = 2 * MIB;

    fn error_text(errno: rustix::io::Errno) -> String {
        std::io::Error::from_raw_os_error(errno.raw_os_error()).to_string()
    }

    #[test]
    fn only_permanent_errors_make_the_dir_unusable() {
        use rustix::io::Errno;
        let status = |why: String| {
            let error = restartable_if_transient(RoleError::DirUnusable(why));
            error.exit_status()
        };
        let transient = [
            Errno::MFILE,
            Errno::NFILE,
            Errno::NOMEM,
            Errno::AGAIN,
            Errno::INTR,
            Errno::BUSY,
            Errno::IO,
            Errno::REMOTEIO,
            Errno::STALE,
            Errno::NOLCK,
            Errno::TIMEDOUT,
            Errno::HOSTDOWN,
            Errno::HOSTUNREACH,
            Errno::NETUNREACH,
            Errno::NOTCONN,
            Errno::NOSPC,
        ];
        for errno in transient {
            assert_eq!(status(error_text(errno)), 1, "{errno}");
        }
        for errno in [Errno::ACCESS, Errno::ROFS, Errno::NOTDIR] {
            assert_eq!(status(error_text(errno)), 3, "{errno}");
        }
        assert_eq!(status("a block is damaged".to_string()), 3);
    }

    #[test]
    fn a_missing_dir_is_checked_by_its_parents_disk() {
        let dir = tempfile::tempdir().unwrap();
        let found = space_shortage(&dir.path().join("not/there/yet"), NEEDS);
        assert_eq!(found, space_shortage(dir.path(), NEEDS));
        let unknown = space_shortage(Path::new("/proc/self"), NEEDS);
        assert_eq!(unknown, None);
    }

    #[tokio::test]
    async fn opening_is_retried_while_the_disk_is_full() {
        let dir = tempfile::tempdir().unwrap();
        let admin = Admin::default();
        let (stopper, stop) = stopper();
        let start = StorageOpener {
            data: dir.path(),
            bytes_needed: 0,
            stage: "opens",
            admin: &admin,
            stop: &stop,
        };
        let full = [rustix::io::Errno::NOSPC, rustix::io::Errno::DQUOT].map(error_text);
        let mut errors = full.clone().into_iter();
        let mut reported = Vec::new();
        let opened = start.open_every(Duration::ZERO, async || {
            reported.push(admin.readiness());
            match errors.next() {
                Some(why) => Err(RoleError::Failed(why)),
                None => Ok(7),
            }
        });
        assert_eq!(opened.await, Ok(Some(7)));
        let waits = full.clone().map(|why| format!("waits for room: {why}"));
        let expected = ["opens".to_string()].into_iter().chain(waits);
        let expected: Vec<Readiness> = expected.map(Readiness::NotReady).collect();
        assert_eq!(reported, expected);
        assert_eq!(admin.readiness(), Readiness::NotReady("opens".to_string()));

        let damaged = || RoleError::DirUnusable("it is damaged".to_string());
        let refused = start.open_when_space(async || Err::<(), _>(damaged()));
        assert_eq!(refused.await, Err(damaged()), "no room would help");
        stopper.stop();
        let [no_space, _] = full;
        let stopped =
            start.open_when_space(async || Err::<(), _>(RoleError::Failed(no_space.clone())));
        assert_eq!(stopped.await, Ok(None));
    }
}
