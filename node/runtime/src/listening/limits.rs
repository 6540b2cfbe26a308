//! Divides the process's limit of open files among its ports.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use understudy_proto::limits::{
    ADMIN_CONNECTIONS_MAX, INTERNAL_CONNECTIONS_MAX, PUBLIC_CONNECTIONS_MAX,
};

/// The maximum number of connections of each port.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ConnectionLimits {
    pub public: usize,
    pub internal: usize,
    pub admin: usize,
}

/// File descriptors reserved for logs and outgoing connections, in addition to the store's.
const FILES_RESERVED: usize = 256;
/// The minimum number of connections of a port, however low the limit of open files is.
const CONNECTIONS_MIN: usize = 16;

impl ConnectionLimits {
    /// Raises the process's limit of open files as far as allowed, and divides it. `store_files` is the number of files
    /// that the store may hold open.
    pub fn for_process(store_files: usize) -> ConnectionLimits {
        let limits = ConnectionLimits::within(raise_files_limit().saturating_sub(store_files));
        let defaults = ConnectionLimits::within(usize::MAX);
        if limits != defaults {
            let ConnectionLimits {
                public, internal, ..
            } = limits;
            tracing::warn!(
                public,
                internal,
                "connection limits reduced: raise the limit of open files (ulimit -Hn)"
            );
        }
        limits
    }

    fn within(files: usize) -> ConnectionLimits {
        let spare = files.saturating_sub(FILES_RESERVED);
        let eighths = |count: usize, max: usize| {
            (spare / 8)
                .saturating_mul(count)
                .clamp(CONNECTIONS_MIN, max)
        };
        ConnectionLimits {
            public: eighths(5, PUBLIC_CONNECTIONS_MAX),
            internal: eighths(2, INTERNAL_CONNECTIONS_MAX),
            admin: eighths(1, ADMIN_CONNECTIONS_MAX),
        }
    }
}

fn raise_files_limit() -> usize {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: maximum,
        maximum,
    };
    let limit = match setrlimit(Resource::Nofile, raised) {
        Ok(()) => maximum,
        Err(_) => current,
    };
    // `None` means unlimited.
    limit.map_or(usize::MAX, |files| {
        usize::try_from(files).unwrap_or(usize::MAX)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_low_file_limit_reduces_connections_but_leaves_each_port_some() {
        let most = ConnectionLimits {
            public: 16_384,
            internal: 1_024,
            admin: 256,
        };
        assert_eq!(ConnectionLimits::within(usize::MAX), most);
        assert_eq!(ConnectionLimits::within(30_000), most);
        let few = ConnectionLimits::within(1_024 - 512);
        assert_eq!((few.public, few.internal, few.admin), (160, 64, 32));
        let fewest = ConnectionLimits::within(0);
        assert_eq!((fewest.public, fewest.internal, fewest.admin), (16, 16, 16));
    }
}
