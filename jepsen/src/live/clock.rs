//! A separate wall clock for one process. libfaketime adds an offset from a file, which can change while the process
//! runs.
//!
//! Only the wall clock is shifted. Monotonic clocks, on which leases are measured, do not jump on real machines either.

use anyhow::{Context, bail};
use rustix::fs::inotify;
use std::io::{BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// The directories to search for the library. Debian installs it in a subdirectory named after the architecture.
const DIRS: [&str; 3] = ["/usr/lib", "/usr/lib64", "/usr/local/lib"];
const LIBRARY: &str = "faketime/libfaketimeMT.so.1";

#[derive(Debug)]
pub struct Clock {
    library: PathBuf,
    file: PathBuf,
    shm_owner: ShmOwner,
}

/// A helper process that owns libfaketime's shared memory. A killed process would leak its own segment, which would
/// block a later process with the same pid. So all processes use this helper's segment, and the helper exits cleanly
/// when its stdin closes at the end of the run.
#[derive(Debug)]
struct ShmOwner(Child);

impl Clock {
    /// Creates a clock whose offset is stored in `file`.
    pub fn new(file: PathBuf) -> anyhow::Result<Clock> {
        let library =
            find_library().context("libfaketime is not installed (Debian's package faketime)")?;
        let shm_owner = ShmOwner::start(&library)?;
        let clock = Clock {
            library,
            file,
            shm_owner,
        };
        clock.shift(0)?;
        Ok(clock)
    }

    /// The environment variables that make a process use this clock.
    pub fn environment(&self) -> Vec<(String, String)> {
        let text = |path: &Path| path.display().to_string();
        let variables = [
            ("LD_PRELOAD", text(&self.library)),
            ("FAKETIME_SHARED", self.shm_owner.shm_names()),
            ("FAKETIME_TIMESTAMP_FILE", text(&self.file)),
            // Seconds until a change is seen.
            ("FAKETIME_CACHE_DURATION", "1".to_string()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_string()),
            ("FAKETIME_DONT_RESET", "1".to_string()),
        ];
        let variables = variables.into_iter();
        variables
            .map(|(name, value)| (name.to_string(), value))
            .collect()
    }

    /// Sets the clock's offset from the real time.
    pub fn shift(&self, seconds: i64) -> anyhow::Result<()> {
        // Write and rename, so that the process never reads a partial file.
        let new = self.file.with_extension("new");
        std::fs::write(&new, format!("{seconds:+}\n"))?;
        // A server that has dropped root must be able to read the file, whatever the umask.
        std::fs::set_permissions(&new, PermissionsExt::from_mode(0o644))?;
        std::fs::rename(&new, &self.file).context("cannot replace the clock offset file")
    }

    /// Starts to watch for reads of the current offset.
    pub fn watch(&self) -> anyhow::Result<ClockWatch> {
        let events = inotify::init(inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK)
            .context("cannot watch the clock offset file")?;
        inotify::add_watch(&events, &self.file, inotify::WatchFlags::ACCESS)?;
        Ok(ClockWatch(events))
    }
}

/// Evidence that a shift took effect. A Go program may load the library, but reads the time without it.
pub struct ClockWatch(OwnedFd);

impl ClockWatch {
    pub fn was_read(&self) -> bool {
        rustix::io::ioctl_fionread(&self.0).is_ok_and(|bytes| bytes > 0)
    }
}

impl ShmOwner {
    fn start(library: &Path) -> anyhow::Result<ShmOwner> {
        let child = Command::new("cat")
            .env("LD_PRELOAD", library)
            .env_remove("FAKETIME_SHARED")
            // A separate process group, so that Ctrl-C reaches only the harness.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn();
        let mut owner = ShmOwner(child.context("the command `cat` cannot be run")?);
        // Once `cat` has echoed a line, the library is initialized.
        let (to, from) = (owner.0.stdin.as_mut(), owner.0.stdout.as_mut());
        to.context("its input is piped")?.write_all(b"\n")?;
        let mut line = String::new();
        BufReader::new(from.context("its output is piped")?).read_line(&mut line)?;
        let shm_path = format!("/dev/shm/faketime_shm_{}", owner.0.id());
        if !Path::new(&shm_path).exists() {
            bail!("{} has no effect here", library.display());
        }
        Ok(owner)
    }

    fn shm_names(&self) -> String {
        let id = self.0.id();
        format!("/faketime_sem_{id} /faketime_shm_{id}")
    }
}

impl Drop for ShmOwner {
    fn drop(&mut self) {
        // `wait` closes the child's stdin first.
        let _ = self.0.wait();
    }
}

fn find_library() -> Option<PathBuf> {
    let in_subdirs = |dir: &str| {
        let entries = std::fs::read_dir(dir).ok()?;
        let dirs = entries.filter_map(|entry| Some(entry.ok()?.path()));
        let mut candidates = dirs.map(|dir| dir.join(LIBRARY));
        candidates.find(|candidate| candidate.is_file())
    };
    let in_dir = |dir: &str| Some(Path::new(dir).join(LIBRARY)).filter(|path| path.is_file());
    DIRS.iter()
        .find_map(|dir| in_dir(dir).or_else(|| in_subdirs(dir)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Prints a notice and passes if the library is not installed.
    #[test]
    fn process_sees_a_shifted_wall_clock() {
        let dir = tempfile::tempdir().unwrap();
        if find_library().is_none() {
            return eprintln!("skipped: libfaketime is not installed");
        }
        let clock = Clock::new(dir.path().join("clock")).unwrap();
        let time = || {
            let mut date = Command::new("date");
            let output = date.arg("+%s").envs(clock.environment()).output().unwrap();
            let text = String::from_utf8(output.stdout).unwrap();
            text.trim().parse::<i64>().unwrap()
        };
        let now = time();
        clock.shift(-86_400).unwrap();
        let watch = clock.watch().unwrap();
        assert!(!watch.was_read());
        let earlier = time();
        assert!(watch.was_read());
        assert!(
            (86_000..=86_400).contains(&(now - earlier)),
            "{now} {earlier}"
        );
    }
}
