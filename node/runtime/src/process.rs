//! The inputs of a server role (bound listeners, a [`Stop`], the state of the admin port), and the errors with which it
//! can end.
//!
//! Ports are bound before the role starts, so that "port in use" is reported in one place, before the data directory is
//! touched. A role returns when it has stopped cleanly.

use crate::admin::Admin;
use crate::config::Listen;
use crate::listening::{ConnectionLimits, Listener};
use crate::transport::Transport;
use socket2::SockRef;
use std::fmt;
use tokio::net::TcpListener;
use understudy_proto::limits::LISTEN_QUEUE_MAX;

pub use crate::ports::{BoundAddrs, advertised};
pub use crate::stop::{Stop, Stopper, stopper};

/// The reason why a role did not start, or ended. Each message is one line that says what to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RoleError {
    /// The settings conflict with something that was only found at the start. Exit status 2.
    Config(String),
    /// The data directory is locked, corrupt, or belongs to another role or cluster. Nothing in it was changed. Status
    /// 3.
    DirUnusable(String),
    /// The managers removed this process permanently. Status 4, which means that a supervisor must not restart it.
    Removed(String),
    /// Everything else. Status 1.
    Failed(String),
}

/// The exit status of a process that was removed from its cluster.
pub const REMOVED_STATUS: u8 = 4;

impl RoleError {
    pub fn exit_status(&self) -> u8 {
        match self {
            RoleError::Failed(_) => 1,
            RoleError::Config(_) => 2,
            RoleError::DirUnusable(_) => 3,
            RoleError::Removed(_) => REMOVED_STATUS,
        }
    }
}

impl fmt::Display for RoleError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RoleError::Config(why) => write!(f, "configuration: {why}"),
            RoleError::DirUnusable(why) => write!(f, "the data directory is unusable: {why}"),
            RoleError::Failed(why) | RoleError::Removed(why) => f.write_str(why),
        }
    }
}

impl std::error::Error for RoleError {}

/// The three ports of a process, bound.
#[derive(Debug)]
pub struct Listeners {
    pub public: TcpListener,
    pub internal: TcpListener,
    pub admin: TcpListener,
}

impl Listeners {
    pub async fn bind(listen: &Listen) -> Result<Listeners, RoleError> {
        Ok(Listeners {
            public: bind("listen.public", &listen.public).await?,
            internal: bind("listen.internal", &listen.internal).await?,
            admin: bind("listen.admin", &listen.admin).await?,
        })
    }

    pub fn bound(&self) -> Result<BoundAddrs, RoleError> {
        let address = |listener: &TcpListener| {
            let address = listener.local_addr();
            address
                .map_err(|error| RoleError::Failed(format!("a bound port has no address: {error}")))
        };
        Ok(BoundAddrs {
            public: address(&self.public)?,
            internal: address(&self.internal)?,
            admin: address(&self.admin)?,
        })
    }
}

/// Binds one port. `key` is the name of its setting, for error messages.
pub async fn bind(key: &str, address: &str) -> Result<TcpListener, RoleError> {
    let bound = TcpListener::bind(address).await.and_then(|listener| {
        // A second call replaces tokio's queue of 128 connections.
        SockRef::from(&listener).listen(LISTEN_QUEUE_MAX as i32)?;
        Ok(listener)
    });
    bound.map_err(|error| {
        let why = match error.kind() {
            std::io::ErrorKind::AddrInUse => {
                format!("{key} = {address} is in use by another process; stop that one or choose another port")
            }
            std::io::ErrorKind::PermissionDenied => {
                format!("{key} = {address} is not allowed for this user; choose a port above 1023")
            }
            std::io::ErrorKind::AddrNotAvailable => {
                format!("{key} = {address} is not an address of this machine; choose one that is")
            }
            _ => format!("{key} = {address} cannot be listened on: {error}"),
        };
        RoleError::Failed(why)
    })
}

/// Returns the kernel's id of the current boot, or an empty string if it is unavailable.
pub fn boot_id() -> String {
    let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    text.map(|id| id.trim().to_string()).unwrap_or_default()
}

/// A recorded process, possibly recorded by a process that has exited since. The kernel reuses pids, so the start time
/// (in ticks since boot) is part of the identity.
#[derive(Clone, Copy, Debug)]
pub struct RecordedProcess {
    pub pid: u32,
    pub start_time: u64,
}

impl RecordedProcess {
    /// Returns the process if it is still running. `boot` is the boot id at the time when it was recorded.
    pub fn find(pid: u32, start_time: u64, boot: &str) -> Option<RecordedProcess> {
        let recorded = RecordedProcess { pid, start_time };
        let same_boot = boot == boot_id() && !boot.is_empty();
        (same_boot && recorded.is_running()).then_some(recorded)
    }

    /// Whether the process is still running. Returns true if that cannot be determined.
    pub fn is_running(self) -> bool {
        match std::fs::read_to_string(format!("/proc/{}/stat", self.pid)) {
            Ok(stat) => {
                let actual = start_time_in(&stat);
                actual == Some(self.start_time) && !has_ended(&stat)
            }
            // Error 3 is ESRCH: the process exited during the read.
            Err(error) => {
                error.kind() != std::io::ErrorKind::NotFound && error.raw_os_error() != Some(3)
            }
        }
    }
}

/// Returns the start time of a process in ticks since boot, or `None` if it does not exist.
pub fn start_time_of(pid: u32) -> Option<u64> {
    start_time_in(&std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
}

/// Parses field 22 of `/proc/PID/stat`. Field 2, the name in parentheses, may contain any character.
fn start_time_in(stat: &str) -> Option<u64> {
    let (_, rest) = stat.rsplit_once(')')?;
    rest.split_ascii_whitespace().nth(19)?.parse().ok()
}

/// Whether field 3, the state, is zombie or dead.
fn has_ended(stat: &str) -> bool {
    let rest = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
    rest.trim_start().starts_with(['Z', 'X'])
}

/// The resources that `main` passes to a role.
#[derive(Debug)]
pub struct Process {
    pub public: Listener,
    pub internal: Listener,
    /// The TLS configuration and access control for incoming and outgoing connections.
    pub transport: Transport,
    pub bound: BoundAddrs,
    pub stop: Stop,
    /// The connection limit of each port.
    pub connections_max: ConnectionLimits,
    /// Metrics, readiness and status; main serves its port before the role starts and until it has ended.
    pub admin: Admin,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_start_time_is_found_behind_any_name() {
        let fields: Vec<String> = (3..=52).map(|n| n.to_string()).collect();
        let stat = format!("7 (a) b) {}", fields.join(" "));
        assert_eq!(start_time_in(&stat), Some(22));
        assert_eq!(start_time_in("7 (a"), None);
    }
}
