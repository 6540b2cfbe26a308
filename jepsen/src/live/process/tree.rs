//! A command with all processes that descend from it, whatever their process group, session or user.
//!
//! A keeper process holds the tree together. Kills and pauses return only after they have taken effect.

use super::keeper;
use super::procfs::{self, Entry};
use super::server_watch::ServerWatch;
use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal};
use std::io::{self, Read};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::process::{Child, ChildStdin, ChildStdout, Command, ExitStatus};
use std::time::{Duration, Instant};

/// The timeout for a signal to take effect. A process that waits for a slow or frozen disk reacts only afterwards.
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The event that ends a tree by itself. Its remaining processes are then killed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lifetime {
    /// The first process exits.
    FirstProcess,
    /// The first process fails, or the last one exits. This allows a server to daemonize.
    LastProcess,
}

/// The processes of one command. They are killed when this value is dropped, or when the harness ends in any way.
#[derive(Debug)]
pub struct ProcessTree {
    keeper: Child,
    /// The keeper kills the tree when this socket closes.
    socket: UnixStream,
    first_pid: u32,
    server: ServerWatch,
}

impl ProcessTree {
    /// Starts the command in the namespaces of the calling thread, which may end before the tree.
    pub fn spawn(command: Command, lifetime: Lifetime) -> io::Result<ProcessTree> {
        let (mut socket, keeper_socket) = UnixStream::pair()?;
        let keeper = keeper::spawn(command, lifetime, keeper_socket)?;
        let mut first_pid = [0; 4];
        socket.read_exact(&mut first_pid)?;
        Ok(ProcessTree {
            keeper,
            socket,
            first_pid: u32::from_ne_bytes(first_pid),
            server: ServerWatch::default(),
        })
    }

    /// The id of the first process.
    pub fn id(&self) -> u32 {
        self.first_pid
    }

    /// Takes the command's stdin and stdout, if they are piped.
    pub fn take_pipes(&mut self) -> (Option<ChildStdin>, Option<ChildStdout>) {
        (self.keeper.stdin.take(), self.keeper.stdout.take())
    }

    /// Returns the command's exit status once all processes are gone.
    pub fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        self.keeper.try_wait()
    }

    /// Kills all processes as a crash of their machine would, and waits until they are gone.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        self.send_kill()?;
        self.end()
    }

    /// Kills all processes without waiting. A thread that waits for a disk never returns from its system call.
    pub(super) fn send_kill(&mut self) -> anyhow::Result<()> {
        // Stop all first, so that none can react to the death of another, for example by saving its data.
        let processes = self.processes()?;
        signal(processes.iter(), Signal::STOP)?;
        signal(processes.iter().rev(), Signal::KILL)
    }

    /// Sends SIGTERM to all processes. Returns the exit status if they are gone within `timeout`.
    pub(super) fn terminate(&mut self, timeout: Duration) -> anyhow::Result<Option<ExitStatus>> {
        signal(self.processes()?.iter().rev(), Signal::TERM)?;
        Ok(self.wait(timeout)?)
    }

    /// Stops all processes, and waits until all their threads have stopped.
    pub(super) fn pause(&mut self) -> anyhow::Result<()> {
        let until = Instant::now() + SIGNAL_TIMEOUT;
        let mut stopped = Vec::new();
        // Repeat until no new process appears, because a process can fork before it stops.
        loop {
            let processes = self.processes()?;
            let ids: Vec<Pid> = processes.iter().map(|process| process.pid).collect();
            if ids == stopped {
                return Ok(());
            }
            ensure!(Instant::now() < until, "new processes keep appearing");
            // Parents stop first and resume last. `su` and shells with job control react to a stopped child.
            for process in &processes {
                while process.is_active() {
                    ensure!(Instant::now() < until, "a process still runs after SIGSTOP");
                    signal([process], Signal::STOP)?;
                    std::thread::sleep(POLL_INTERVAL);
                }
            }
            stopped = ids;
        }
    }

    pub(super) fn resume(&mut self) -> anyhow::Result<()> {
        signal(self.processes()?.iter().rev(), Signal::CONT)
    }

    /// Whether any process has neither stopped nor exited.
    pub(super) fn is_active(&mut self) -> io::Result<bool> {
        Ok(self.processes()?.iter().any(Entry::is_active))
    }

    /// Whether any process listens on a TCP port in the tree's network.
    pub(super) fn port_is_open(&self, port: u16) -> bool {
        !procfs::listening_sockets(Pid::from_child(&self.keeper), port).is_empty()
    }

    /// Finds the process that listens on a TCP port in the tree's network.
    pub(super) fn listener(&mut self, port: u16) -> io::Result<Listener> {
        let keeper = Pid::from_child(&self.keeper);
        let sockets = procfs::listening_sockets(keeper, port);
        let mut is_certain = !sockets.is_empty();
        for process in self.processes()? {
            match process.has_open(&sockets) {
                Some(true) => return Ok(Listener::Inside(process.pid)),
                Some(false) => {}
                None => is_certain = false,
            }
        }
        // The server may have closed its socket during the search.
        match is_certain && sockets == procfs::listening_sockets(keeper, port) {
            true => Ok(Listener::Outside),
            false => Ok(Listener::Unknown),
        }
    }

    /// Returns true once for each server on a TCP port that has ended while the tree continues.
    pub(super) fn take_server_exit(&mut self, port: u16) -> bool {
        matches!(self.try_wait(), Ok(None)) && self.server.poll(Pid::from_child(&self.keeper), port)
    }

    fn processes(&mut self) -> io::Result<Vec<Entry>> {
        match self.try_wait()? {
            // The keeper's id may already belong to another process.
            Some(_) => Ok(Vec::new()),
            None => procfs::descendants(Pid::from_child(&self.keeper)),
        }
    }

    /// Makes the keeper kill the remaining processes. It exits when none is left.
    fn end(&mut self) -> anyhow::Result<()> {
        self.socket.shutdown(Shutdown::Both)?;
        let status = self.wait(SIGNAL_TIMEOUT)?;
        ensure!(status.is_some(), "a process still runs after SIGKILL");
        Ok(())
    }

    fn wait(&mut self, timeout: Duration) -> io::Result<Option<ExitStatus>> {
        let until = Instant::now() + timeout;
        while self.try_wait()?.is_none() && Instant::now() < until {
            std::thread::sleep(POLL_INTERVAL);
        }
        self.try_wait()
    }
}

/// Waits for the processes, so that they are gone before their directories are removed.
impl Drop for ProcessTree {
    fn drop(&mut self) {
        // After a timeout the keeper continues on its own.
        let _ = self.end();
    }
}

/// The process that listens on a port, relative to a tree.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Listener {
    Inside(Pid),
    Outside,
    /// The port is unused, or the harness may not inspect the processes.
    Unknown,
}

fn signal<'a>(
    processes: impl IntoIterator<Item = &'a Entry>,
    signal: Signal,
) -> anyhow::Result<()> {
    processes.into_iter().try_for_each(|process| {
        let sent = process.signal(signal);
        sent.with_context(|| format!("cannot signal process {}", process.pid.as_raw_nonzero()))
    })
}
