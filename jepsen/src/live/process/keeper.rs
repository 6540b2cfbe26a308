//! The keeper: a process between the harness and a command, which adopts the command's orphans and kills them in the end.
//!
//! ```text
//! harness ──socket── keeper ─┬─ first process ── children
//!                            └─ orphans, such as daemons
//! ```
//!
//! A process can leave its process group and session, and a change of user clears its parent-death signal. Cgroups and
//! pid namespaces need privileges. But no process can stop being a descendant of a subreaper. The keeper kills its
//! descendants when the socket closes, which also happens if the harness gets SIGKILL.
//!
//! The keeper is a fork that never calls `exec`, so it works in every program that links this library. The harness has
//! threads, so the code here must not allocate, lock or panic.

#![allow(unsafe_code)] // `fork` and signal masks have no safe wrappers.

use super::{Lifetime, procfs};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{self, DumpableBehavior, Pid, Signal, WaitOptions, WaitStatus};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};

/// The longest wait for a child to exit before the keeper searches for survivors.
const SEARCH_AFTER: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 20_000_000,
};

/// Starts the command below a keeper, and returns the keeper. The id of the first process is written to `socket`.
pub fn spawn(mut command: Command, lifetime: Lifetime, socket: UnixStream) -> io::Result<Child> {
    // A separate process group, so that Ctrl-C and a kill of the harness's group do not reach the keeper.
    command.process_group(0);
    // SAFETY: `fork_keeper` only makes system calls.
    unsafe { command.pre_exec(move || fork_keeper(socket.as_raw_fd(), lifetime)) };
    command.spawn()
}

/// Turns the calling process into the keeper. Returns in a new child, which then executes the command.
fn fork_keeper(socket: RawFd, lifetime: Lifetime) -> io::Result<()> {
    process::set_child_subreaper(Some(process::getpid()))?;
    let (signals, previous_mask) = block_signals()?;
    // SAFETY: this process has one thread.
    let forked = unsafe { libc::fork() };
    if forked < 0 {
        return Err(io::Error::last_os_error());
    }
    let Some(first) = Pid::from_raw(forked) else {
        set_signal_mask(&previous_mask);
        process::setpgid(None, None)?;
        process::set_parent_process_death_signal(Some(Signal::KILL))?;
        return Ok(());
    };
    // With a name of its own, the keeper survives a user who kills the harness by name.
    let _ = rustix::thread::set_name(c"keeper");
    // SAFETY: the socket stays open until this process exits.
    let socket = unsafe { BorrowedFd::borrow_raw(socket) };
    let _ = rustix::io::write(socket, &forked.to_ne_bytes());
    let mut keeper = Keeper {
        first: Some(first),
        lifetime,
        status: None,
        ending: close_files_except([socket.as_raw_fd(), signals.as_raw_fd()]).is_err(),
        signals,
    };
    keeper.wait_for_end(socket);
    keeper.kill_descendants();
    exit_with(keeper.status)
}

struct Keeper {
    /// The first process, until it is reaped and its id can be reused.
    first: Option<Pid>,
    lifetime: Lifetime,
    /// The status of the last child that exited before `ending` was set.
    status: Option<WaitStatus>,
    ending: bool,
    /// Readable when a signal, such as SIGCHLD, is pending.
    signals: OwnedFd,
}

impl Keeper {
    fn wait_for_end(&mut self, socket: BorrowedFd<'_>) {
        while self.reap() && !self.ending {
            let mut events = [
                PollFd::new(&socket, PollFlags::IN),
                PollFd::new(&self.signals, PollFlags::IN),
            ];
            let _ = poll(&mut events, None);
            self.ending = !events[0].revents().is_empty();
        }
    }

    /// Kills children until none is left; their children become the keeper's. The id of a child cannot be reused before
    /// the keeper reaps it.
    fn kill_descendants(&mut self) {
        // The process group usually has all descendants, which saves the search.
        if let Some(first) = self.first {
            let _ = process::kill_process_group(first, Signal::KILL);
        }
        let keeper = Some(process::getpid());
        while self.reap() {
            let mut events = [PollFd::new(&self.signals, PollFlags::IN)];
            let _ = poll(&mut events, Some(&SEARCH_AFTER));
            if !self.reap() {
                return;
            }
            let _ = procfs::for_each_process(|entry| {
                if entry.parent == keeper {
                    let _ = process::kill_process(entry.pid, Signal::KILL);
                }
            });
        }
    }

    /// Reaps the children that have exited, and returns whether any child remains.
    fn reap(&mut self) -> bool {
        let _ = rustix::io::read(&self.signals, &mut [0; 1024]);
        loop {
            match process::wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) => self.on_exit(pid, status),
                Ok(None) => return true,
                Err(_) => return false,
            }
        }
    }

    fn on_exit(&mut self, pid: Pid, status: WaitStatus) {
        if !self.ending {
            self.status = Some(status);
        }
        if self.first == Some(pid) {
            self.first = None;
            self.ending |=
                self.lifetime == Lifetime::FirstProcess || status.exit_status() != Some(0);
        }
    }
}

/// Blocks all signals. Returns a descriptor that receives them, and the previous mask.
fn block_signals() -> io::Result<(OwnedFd, libc::sigset_t)> {
    // SAFETY: a signal set is plain data, and the new descriptor has no other owner.
    unsafe {
        let mut all = std::mem::zeroed();
        libc::sigfillset(&raw mut all);
        match libc::signalfd(-1, &raw const all, libc::SFD_CLOEXEC | libc::SFD_NONBLOCK) {
            -1 => Err(io::Error::last_os_error()),
            signals => Ok((OwnedFd::from_raw_fd(signals), set_signal_mask(&all))),
        }
    }
}

/// Returns the previous mask.
fn set_signal_mask(mask: &libc::sigset_t) -> libc::sigset_t {
    // SAFETY: a signal set is plain data, and both sets outlive the call.
    unsafe {
        let mut previous = std::mem::zeroed();
        libc::sigprocmask(libc::SIG_SETMASK, mask, &raw mut previous);
        previous
    }
}

/// Closes the inherited files. Otherwise the keeper would hold open the harness's connections and pipes.
fn close_files_except(kept: [RawFd; 2]) -> io::Result<()> {
    // SAFETY: the owners of the descriptors never run again in this process. Closing stdin first frees a descriptor
    // for the listing.
    let close = |file| unsafe { libc::close(file) };
    close(libc::STDIN_FILENO);
    procfs::for_each_number(c"/proc/self/fd", |dir, file| {
        if file != dir.as_raw_fd() && !kept.contains(&file) {
            close(file);
        }
    })
}

/// Ends the keeper in the way that the command ended, so that the harness sees the command's status.
fn exit_with(status: Option<WaitStatus>) -> ! {
    let _ = process::set_dumpable_behavior(DumpableBehavior::NotDumpable);
    // SAFETY: these calls are async-signal-safe, and a zeroed signal set is empty.
    unsafe {
        if let Some(signal) = status.and_then(WaitStatus::terminating_signal) {
            let mut only = std::mem::zeroed();
            libc::sigaddset(&raw mut only, signal);
            libc::signal(signal, libc::SIG_DFL);
            libc::sigprocmask(libc::SIG_UNBLOCK, &raw const only, std::ptr::null_mut());
            libc::raise(signal);
        }
        libc::_exit(status.and_then(WaitStatus::exit_status).unwrap_or(1))
    }
}
