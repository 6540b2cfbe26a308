//! Whether a process's disk has room to start on, and what it does until then: it waits and says so.
//!
//! A manager whose log cannot grow ends, and a store on a full disk does not open. Started again, such a process would end again and
//! again; so it stays, and goes on as soon as there is room.

use crate::admin::{Admin, Readiness};
use crate::machine::Machine;
use crate::process::{RoleError, Stop};
use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;

const MIB: u64 = 1024 * 1024;
/// How often room is looked for, and how often the log says that there is none.
const LOOK_EVERY: Duration = Duration::from_millis(500);
const TELL_EVERY: Duration = Duration::from_secs(60);

/// What a process needs to open what it lives on.
#[derive(Debug)]
pub struct Start<'a> {
    pub data: &'a Path,
    /// Bytes that it may write before anything else; on a small disk an eighth of that is enough.
    pub needs: u64,
    /// What it says that it does meanwhile.
    pub stage: &'a str,
    pub admin: &'a Admin,
    pub stop: &'a Stop,
}

impl Start<'_> {
    /// Opens it once there is room. Quotas, and file systems that say nothing of their files, are met only by trying. `None`: told to
    /// stop meanwhile.
    pub async fn when_there_is_room<T>(
        &self,
        open: impl AsyncFnMut() -> Result<T, RoleError>,
    ) -> Result<Option<T>, RoleError> {
        self.open_every(LOOK_EVERY, open).await
    }

    async fn open_every<T>(
        &self,
        pause: Duration,
        mut open: impl AsyncFnMut() -> Result<T, RoleError>,
    ) -> Result<Option<T>, RoleError> {
        let begins = || Readiness::NotReady(self.stage.to_string());
        self.admin.set_readiness(begins());
        let mut told: Option<Instant> = None;
        loop {
            let why = match lacks_room(self.data, self.needs) {
                Some(why) => why,
                None => {
                    let opened = open().await;
                    match opened.as_ref().err().and_then(for_want_of_room) {
                        Some(why) => why.to_string(),
                        None => {
                            self.admin.set_readiness(begins());
                            return opened.map(Some);
                        }
                    }
                }
            };
            if told.is_none_or(|at| at.elapsed() >= TELL_EVERY) {
                tracing::warn!(%why, "this process does not start before its disk has room");
                told = Some(Instant::now());
            }
            let waits = format!("waits for room: {why}");
            self.admin.set_readiness(Readiness::NotReady(waits));
            tokio::select! {
                () = self.stop.wait() => return Ok(None),
                () = tokio::time::sleep(pause) => {}
            }
        }
    }
}

/// What is missing under that folder, which need not be there yet, in words. `None`: there is room, or nobody can tell.
fn lacks_room(folder: &Path, needs: u64) -> Option<String> {
    let there = folder.ancestors().find(|path| path.is_dir());
    #[expect(clippy::disallowed_methods)]
    let found = rustix::fs::statvfs(there.unwrap_or(Path::new("."))).ok()?;
    let free = found.f_bavail.saturating_mul(found.f_frsize);
    let total = found.f_blocks.saturating_mul(found.f_frsize);
    let total = Machine::current().disk_bytes.unwrap_or(total);
    // Some file systems count no files and say 0 of 0.
    if found.f_files > 0 && found.f_favail == 0 {
        return Some(format!(
            "the disk of {} has no room for more files: remove some",
            folder.display()
        ));
    }
    let needs = needs.min(total / 8);
    (free < needs).then(|| {
        format!(
            "the disk of {} is full: {} MiB are free and {} MiB needed; make room",
            folder.display(),
            free / MIB,
            needs.div_ceil(MIB)
        )
    })
}

/// Nothing is wrong with a folder whose disk is full or did not answer: its process is to be started again, and may then wait for room.
pub fn to_be_started_again(error: RoleError) -> RoleError {
    match error {
        RoleError::FolderUnusable(why) if tells_of_room(&why) || may_pass(&why) => {
            RoleError::Failed(format!("{why}; started again it tries once more"))
        }
        error => error,
    }
}

/// What the system says when a machine lacks something for a moment, or a disk is not reached that may be on a network.
const MAY_PASS: [&str; 14] = [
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

fn may_pass(message: &str) -> bool {
    MAY_PASS.iter().any(|words| message.contains(words))
}

/// What the error says, when it is that there is no room.
fn for_want_of_room(error: &RoleError) -> Option<&str> {
    match error {
        RoleError::FolderUnusable(why) | RoleError::Failed(why) => {
            tells_of_room(why).then_some(why.as_str())
        }
        RoleError::Config(_) | RoleError::Removed(_) => None,
    }
}

fn tells_of_room(message: &str) -> bool {
    // RocksDB hands on the system's words and no number.
    ["No space left on device", "Disk quota exceeded"]
        .iter()
        .any(|words| message.contains(words))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::stopper;

    const NEEDS: u64 = 2 * MIB;

    fn words(errno: rustix::io::Errno) -> String {
        std::io::Error::from_raw_os_error(errno.raw_os_error()).to_string()
    }

    #[test]
    fn only_what_no_restart_can_better_is_the_folders_fault() {
        use rustix::io::Errno;
        let status = |why: String| {
            let error = to_be_started_again(RoleError::FolderUnusable(why));
            error.exit_status()
        };
        let passing = [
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
        for errno in passing {
            assert_eq!(status(words(errno)), 1, "{errno}");
        }
        for errno in [Errno::ACCESS, Errno::ROFS, Errno::NOTDIR] {
            assert_eq!(status(words(errno)), 3, "{errno}");
        }
        assert_eq!(status("a block is damaged".to_string()), 3);
    }

    #[test]
    fn a_folder_that_is_not_there_yet_is_judged_by_its_disk() {
        let folder = tempfile::tempdir().unwrap();
        let found = lacks_room(&folder.path().join("not/there/yet"), NEEDS);
        assert_eq!(found, lacks_room(folder.path(), NEEDS));
        let nobody_can_tell = lacks_room(Path::new("/proc/self"), NEEDS);
        assert_eq!(nobody_can_tell, None);
    }

    #[tokio::test]
    async fn what_does_not_open_for_want_of_room_is_tried_until_it_does() {
        let folder = tempfile::tempdir().unwrap();
        let admin = Admin::default();
        let (stopper, stop) = stopper();
        let start = Start {
            data: folder.path(),
            needs: 0,
            stage: "opens",
            admin: &admin,
            stop: &stop,
        };
        let full = [rustix::io::Errno::NOSPC, rustix::io::Errno::DQUOT].map(words);
        let mut errors = full.clone().into_iter();
        let mut said = Vec::new();
        let opened = start.open_every(Duration::ZERO, async || {
            said.push(admin.readiness());
            match errors.next() {
                Some(why) => Err(RoleError::Failed(why)),
                None => Ok(7),
            }
        });
        assert_eq!(opened.await, Ok(Some(7)));
        let waits = full.clone().map(|why| format!("waits for room: {why}"));
        let expected = ["opens".to_string()].into_iter().chain(waits);
        let expected: Vec<Readiness> = expected.map(Readiness::NotReady).collect();
        assert_eq!(said, expected);
        assert_eq!(admin.readiness(), Readiness::NotReady("opens".to_string()));

        let damaged = || RoleError::FolderUnusable("it is damaged".to_string());
        let refused = start.when_there_is_room(async || Err::<(), _>(damaged()));
        assert_eq!(refused.await, Err(damaged()), "no room would help");
        stopper.stop();
        let [no_space, _] = full;
        let stopped =
            start.when_there_is_room(async || Err::<(), _>(RoleError::Failed(no_space.clone())));
        assert_eq!(stopped.await, Ok(None));
    }
}
