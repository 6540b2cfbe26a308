//! The system calls that have no safe wrapper: entering namespaces, opening a TUN device, and making a child die with
//! its parent.

use std::fs::OpenOptions;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Moves this thread, and the threads and processes that it starts, into a new network namespace. That has only a
/// loopback device, which is down. The namespace disappears with its last user, so a killed run leaks none.
#[allow(unsafe_code)] // rustix marks it unsafe because other flags would unshare the file table from other threads.
pub fn own_network() -> io::Result<()> {
    // SAFETY: a new network namespace changes no memory and no file descriptor of this process.
    unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNET) }?;
    Ok(())
}

/// Moves this thread, and the threads and processes that it starts, into a new mount namespace. Its mounts are
/// invisible outside and disappear with its last user.
#[allow(unsafe_code)] // as above
pub fn own_mounts() -> io::Result<()> {
    use rustix::mount::{MountPropagationFlags, mount_change};
    // SAFETY: a new mount namespace changes no memory and no file descriptor of this process.
    unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNS) }?;
    // Without this, mounts would still propagate to the host.
    let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    Ok(mount_change("/", private)?)
}

/// Opens a non-blocking TUN device in the calling thread's network namespace. Each read returns one packet that the
/// namespace sent, and each write delivers one to it. Closing the descriptor removes the device.
#[allow(unsafe_code)] // no dependency wraps this ioctl
pub fn open_tun(name: &str) -> io::Result<OwnedFd> {
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK | libc::O_CLOEXEC)
        .open("/dev/net/tun")?;
    // SAFETY: an `ifreq` is plain data for which all zeros is valid, and this initializes all bytes that the kernel
    // reads.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    // Raw IP packets, without the TUN header.
    request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;
    assert!(name.len() < libc::IFNAMSIZ, "the device name is too long");
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = from as libc::c_char;
    }
    // SAFETY: the file is open, and the `ifreq` that TUNSETIFF reads and writes outlives the call.
    let status = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF as _, &raw mut request) };
    match status {
        0 => Ok(OwnedFd::from(file)),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Makes the kernel kill the child when the spawning thread ends for any reason, even if the child is paused.
#[allow(unsafe_code)] // `pre_exec` is always unsafe
pub fn die_with_this_thread(command: &mut Command) {
    let before_exec = || {
        let kill = Some(rustix::process::Signal::KILL);
        Ok(rustix::process::set_parent_process_death_signal(kill)?)
    };
    // SAFETY: one system call, which takes no lock and allocates nothing.
    unsafe { command.pre_exec(before_exec) };
}
