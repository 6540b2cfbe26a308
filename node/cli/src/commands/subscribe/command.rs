//! Runs the commands of `--check` and `--apply` in a version's directory, with a timeout and a limit on the captured
//! output.
//!
//! At most one command of each kind runs at a time, even if this process is killed: the running command is recorded in
//! a pid file, and the next process waits for it. Background processes that a command starts keep running. The process
//! group is killed only if the command itself has to be stopped.

use super::super::exit::one_line;
use rustix::process::{Pid, Signal, kill_process_group};
use std::fs;
use std::io::{self, Read};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};
use understudy_runtime::process::{RecordedProcess, boot_id, start_time_of};

/// The length of the output's tail that is included in errors.
const OUTPUT_BYTES_MAX: usize = 600;
/// How long to wait for more output after the command exits. Its background processes may keep the pipe open.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(200);
/// How long to wait after SIGTERM in a forced stop, and after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The variables that systemd sets for this process. Children must not inherit them, or systemd would accept their
/// notifications.
const SYSTEMD_VARIABLES: [&str; 5] = [
    "NOTIFY_SOCKET",
    "WATCHDOG_PID",
    "WATCHDOG_USEC",
    "LISTEN_FDS",
    "LISTEN_PID",
];

/// The flag that gave the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Check,
    Apply,
}

/// The reason why a command did not succeed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The command exited with an error, or timed out.
    Refused(String),
    /// The command could not be started, or was stopped because the subscriber is stopping.
    NotRun(String),
}

impl Failure {
    pub fn why(&self) -> &str {
        match self {
            Failure::Refused(why) | Failure::NotRun(why) => why,
        }
    }
}

/// Runs the commands. Clones share their state.
#[derive(Clone, Debug)]
pub struct Commands {
    /// The directory for the pid files.
    dir: PathBuf,
    limit: Duration,
    running: Arc<Mutex<Running>>,
}

#[derive(Debug, Default)]
struct Running {
    groups: Vec<Pid>,
    /// Set when the subscriber stops. No further command starts.
    stopping: bool,
}

impl Commands {
    /// `limit` is the timeout of each command.
    pub fn new(dir: &Path, limit: Duration) -> Commands {
        Commands {
            dir: dir.to_path_buf(),
            limit,
            running: Arc::default(),
        }
    }

    /// Runs a command in the directory, whose path is also in `UNDERSTUDY_DIR`. An error includes the end of the
    /// command's output.
    pub fn run(&self, kind: Kind, command: &str, dir: &Path) -> Result<(), Failure> {
        let failed =
            |error: io::Error| Failure::NotRun(format!("'{command}' cannot be run: {error}"));
        let pid_file = self.pid_file(kind);
        self.wait_for_leftover(kind, &pid_file);
        let (output, writer) = io::pipe().map_err(failed)?;
        let stderr = writer.try_clone().map_err(failed)?;
        let mut shell = Command::new("/bin/sh");
        shell.arg("-c").arg(command).current_dir(dir);
        shell.env("UNDERSTUDY_DIR", dir).stdin(Stdio::null());
        shell.stdout(writer).stderr(stderr).process_group(0);
        for variable in SYSTEMD_VARIABLES {
            shell.env_remove(variable);
        }
        let child = self.start(&mut shell, command)?;
        let group = Pid::from_child(&child);
        // Ignore errors: the pid file only matters for a restart after a kill.
        let _ = fs::write(&pid_file, pid_file_text(child.id()));
        // `shell` holds the pipe's write ends. Without dropping it, the reader would never see EOF.
        drop(shell);
        let (tail, end) = capture(output);
        let exit = self.wait_for_exit(child, group);
        self.lock().groups.retain(|running| *running != group);
        let _ = fs::remove_file(&pid_file);
        let _ = end.recv_timeout(DRAIN_TIMEOUT);
        let output = tail_text(&tail);
        let is_stopping = self.lock().stopping;
        match exit {
            Some(Ok(status)) if status.success() => Ok(()),
            _ if is_stopping => Err(stopping()),
            Some(Ok(status)) => Err(Failure::Refused(format!(
                "'{command}' ended with {status}{output}"
            ))),
            Some(Err(error)) => Err(failed(error)),
            None => {
                let seconds = self.limit.as_secs_f64();
                Err(Failure::Refused(format!(
                    "'{command}' did not end within {seconds} s{output}"
                )))
            }
        }
    }

    /// Stops the running commands, and prevents new ones from starting.
    pub fn stop_all(&self) {
        self.lock().stopping = true;
        for signal in [Signal::TERM, Signal::KILL] {
            let until = Instant::now() + KILL_TIMEOUT;
            for group in &self.lock().groups {
                // The command may have just exited.
                let _ = kill_process_group(*group, signal);
            }
            while !self.lock().groups.is_empty() && Instant::now() < until {
                thread::sleep(POLL_INTERVAL);
            }
        }
    }

    fn start(&self, shell: &mut Command, command: &str) -> Result<Child, Failure> {
        let mut running = self.lock();
        if running.stopping {
            return Err(stopping());
        }
        let child = shell.spawn();
        let child = child
            .map_err(|error| Failure::NotRun(format!("'{command}' cannot be run: {error}")))?;
        running.groups.push(Pid::from_child(&child));
        Ok(child)
    }

    /// Waits for the command. Returns `None` if it timed out and was killed.
    fn wait_for_exit(&self, mut child: Child, group: Pid) -> Option<io::Result<ExitStatus>> {
        let (sender, status) = channel();
        thread::spawn(move || sender.send(child.wait()));
        if let Ok(status) = status.recv_timeout(self.limit) {
            return Some(status);
        }
        // The command may have just exited.
        let _ = kill_process_group(group, Signal::KILL);
        let _ = status.recv_timeout(KILL_TIMEOUT);
        None
    }

    /// Waits for a command that a killed predecessor left running, and kills it after the timeout. A check is killed at
    /// once, because its result is no longer needed.
    fn wait_for_leftover(&self, kind: Kind, pid_file: &Path) {
        let Some((group, process)) = fs::read_to_string(pid_file)
            .ok()
            .and_then(|it| parse_pid_file(&it))
        else {
            return;
        };
        let timeout = match kind {
            Kind::Check => Duration::ZERO,
            Kind::Apply => self.limit,
        };
        let until = Instant::now() + timeout;
        while process.is_running() && Instant::now() < until && !self.lock().stopping {
            thread::sleep(POLL_INTERVAL);
        }
        // If the subscriber is stopping, leave the command for the next start to wait for.
        if process.is_running() && !self.lock().stopping {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }

    fn pid_file(&self, kind: Kind) -> PathBuf {
        self.dir.join(match kind {
            Kind::Check => "checking",
            Kind::Apply => "applying",
        })
    }

    fn lock(&self) -> MutexGuard<'_, Running> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn stopping() -> Failure {
    Failure::NotRun("the subscriber is being stopped".to_string())
}

fn pid_file_text(pid: u32) -> String {
    let start_time = start_time_of(pid).unwrap_or_default();
    format!("{pid} {start_time} {}\n", boot_id())
}

/// Parses a pid file. Returns the process group and its leader, if that process is still running.
fn parse_pid_file(text: &str) -> Option<(Pid, RecordedProcess)> {
    let mut fields = text.split_ascii_whitespace();
    let pid: u32 = fields.next()?.parse().ok()?;
    let start_time = fields.next()?.parse().ok()?;
    let process = RecordedProcess::find(pid, start_time, fields.next()?)?;
    Some((Pid::from_raw(pid.cast_signed())?, process))
}

/// Reads the output on a thread. Returns the buffer with its tail, and a channel that signals EOF.
fn capture(mut output: io::PipeReader) -> (Arc<Mutex<Vec<u8>>>, Receiver<()>) {
    let tail = Arc::new(Mutex::new(Vec::new()));
    let (eof, end) = channel();
    let shared = tail.clone();
    thread::spawn(move || {
        let mut piece = [0; 4096];
        while let Ok(length @ 1..) = output.read(&mut piece) {
            let mut tail = shared.lock().unwrap_or_else(PoisonError::into_inner);
            tail.extend(&piece[..length]);
            let old = tail.len().saturating_sub(OUTPUT_BYTES_MAX);
            tail.drain(..old);
        }
        let _ = eof.send(());
    });
    (tail, end)
}

fn tail_text(tail: &Mutex<Vec<u8>>) -> String {
    let tail = tail.lock().unwrap_or_else(PoisonError::into_inner);
    match one_line(&String::from_utf8_lossy(&tail)).as_str() {
        "" => String::new(),
        text => format!(": {text}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run_here(command: &str, limit_ms: u64) -> Result<(), String> {
        let dir = tempfile::tempdir().unwrap();
        let commands = Commands::new(dir.path(), Duration::from_millis(limit_ms));
        let ended = commands.run(Kind::Check, command, dir.path());
        ended.map_err(|failure| match failure {
            Failure::Refused(why) => why,
            Failure::NotRun(why) => panic!("{why}"),
        })
    }

    #[test]
    fn a_failing_command_reports_its_output_and_a_hanging_one_is_killed() {
        assert_eq!(
            run_here("test \"$PWD\" -ef \"$UNDERSTUDY_DIR\"", 20_000),
            Ok(())
        );
        let refused =
            run_here("echo one; echo 'line 3: no such word' >&2; exit 3", 20_000).unwrap_err();
        assert!(
            refused.contains("exit status: 3: one line 3: no such word"),
            "{refused}"
        );
        let verbose = run_here(
            "head -c 1000000 /dev/zero | tr '\\0' x; echo; echo the end; exit 1",
            20_000,
        );
        let verbose = verbose.unwrap_err();
        assert!(
            verbose.ends_with("the end") && verbose.len() < 1_000,
            "{}",
            verbose.len()
        );
        let hangs = run_here("echo begins; sleep 100", 300).unwrap_err();
        assert!(
            hangs.contains("did not end within 0.3 s: begins"),
            "{hangs}"
        );
    }

    #[test]
    fn a_command_that_cannot_run_is_not_a_refusal() {
        let dir = tempfile::tempdir().unwrap();
        let commands = Commands::new(dir.path(), Duration::from_secs(20));
        let gone = commands.run(Kind::Check, "true", &dir.path().join("gone"));
        assert!(matches!(gone, Err(Failure::NotRun(_))), "{gone:?}");
        let running = commands.clone();
        let began = dir.path().join("began");
        let path = dir.path().to_path_buf();
        let ended = thread::spawn(move || running.run(Kind::Check, "touch began; sleep 60", &path));
        while !began.exists() {
            thread::sleep(POLL_INTERVAL);
        }
        commands.stop_all();
        assert_eq!(ended.join().unwrap(), Err(stopping()));
        let later = commands.run(Kind::Apply, "true", dir.path());
        assert_eq!(later, Err(stopping()));
    }

    #[test]
    fn a_command_waits_for_the_one_that_a_killed_process_left() {
        let dir = tempfile::tempdir().unwrap();
        let commands = Commands::new(dir.path(), Duration::from_secs(20));
        let mut left = Command::new("/bin/sh");
        left.arg("-c").arg("sleep 0.5; echo first >> order");
        let mut left = left
            .current_dir(dir.path())
            .process_group(0)
            .spawn()
            .unwrap();
        fs::write(commands.pid_file(Kind::Apply), pid_file_text(left.id())).unwrap();
        let reaping = thread::spawn(move || left.wait());
        let second = commands.run(Kind::Apply, "echo second >> order", dir.path());
        assert_eq!(second, Ok(()));
        let order = fs::read_to_string(dir.path().join("order")).unwrap();
        assert_eq!(order, "first\nsecond\n");
        reaping.join().unwrap().unwrap();
        assert!(!commands.pid_file(Kind::Apply).exists());
    }
}
