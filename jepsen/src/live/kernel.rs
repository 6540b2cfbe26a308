//! The system calls that have no safe wrapper: entering namespaces, separating a file table, opening a TUN device, shutting
//! down a file system, raising the priority of a thread, and reading the action of a signal.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;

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

/// Moves this thread into the mount namespace of the process's main thread.
#[allow(unsafe_code)] // as above
pub fn leave_own_mounts() -> io::Result<()> {
    use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space};
    let namespace = File::open("/proc/self/ns/mnt")?;
    // SAFETY: a separate working directory changes no memory and no file descriptor of this process.
    unsafe { rustix::thread::unshare_unsafe(UnshareFlags::FS) }?;
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))?;
    Ok(())
}

/// Lets a thread of this process run before all ordinary threads.
#[allow(unsafe_code)] // rustix has no wrapper
pub(crate) fn make_real_time(thread: rustix::process::Pid) -> io::Result<()> {
    // SAFETY: all zeros are a valid `sched_param`, and the call only reads it.
    let result = unsafe {
        let mut parameters: libc::sched_param = std::mem::zeroed();
        parameters.sched_priority = 1;
        libc::sched_setscheduler(thread.as_raw_pid(), libc::SCHED_FIFO, &parameters)
    };
    match result {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Runs `work` on a thread with a file table of its own, which starts with only the standard streams. Needs Linux 5.9.
///
/// # Safety
/// `work` must not use a descriptor of another thread, nor pass one to a thread that it did not start.
#[allow(unsafe_code)] // no dependency wraps `close_range`
pub unsafe fn spawn_with_own_files(
    name: &str,
    work: impl FnOnce() + Send + 'static,
) -> io::Result<()> {
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::Builder::new()
        .name(name.into())
        .spawn(move || {
            // SAFETY: the call closes only this thread's copies of the descriptors, which `work` does not use.
            match unsafe {
                libc::syscall(
                    libc::SYS_close_range,
                    3,
                    u32::MAX,
                    libc::CLOSE_RANGE_UNSHARE,
                )
            } {
                0 => {
                    let _ = sender.send(Ok(()));
                    work();
                }
                _ => drop(sender.send(Err(io::Error::last_os_error()))),
            }
        })?;
    receiver.recv().map_err(io::Error::other)?
}

/// Gives this thread, and the processes that it starts, System V IPC objects that disappear with their last user.
#[allow(unsafe_code)] // as above
pub fn own_ipc() -> io::Result<()> {
    // SAFETY: a new IPC namespace changes no memory and no file descriptor of this process.
    unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWIPC) }?;
    Ok(())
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

/// Stops all writes of the ext4 file system that has this file, without flushing its data or its journal. Every access
/// then fails until the file system is mounted again. The caller must own the file system.
#[allow(unsafe_code)] // no dependency wraps this ioctl
pub fn shut_down_file_system(file: &File) -> io::Result<()> {
    use rustix::ioctl::{Opcode, Setter, ioctl, opcode};
    const EXT4_IOC_SHUTDOWN: Opcode = opcode::read::<u32>(b'X', 125);
    const EXT4_GOING_FLAGS_NOLOGFLUSH: u32 = 2;
    // SAFETY: the kernel only reads one `u32` from the argument, although the opcode declares the other direction.
    unsafe {
        let request = Setter::<EXT4_IOC_SHUTDOWN, u32>::new(EXT4_GOING_FLAGS_NOLOGFLUSH);
        Ok(ioctl(file, request)?)
    }
}

/// Whether this process ignores SIGHUP, as it does under `nohup`.
#[allow(unsafe_code)] // no dependency wraps `sigaction`
pub fn ignores_hangup() -> bool {
    // SAFETY: all zeros is a valid `sigaction`, and without a new action the call only reads the current one.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(libc::SIGHUP, std::ptr::null(), &raw mut action);
        action.sa_sigaction == libc::SIG_IGN
    }
}
