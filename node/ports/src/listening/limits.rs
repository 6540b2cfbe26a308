//! How the files that a process may open are divided among its ports.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use understudy_proto::limits::{
    ADMIN_CONNECTIONS_MAX, INTERNAL_CONNECTIONS_MAX, PUBLIC_CONNECTIONS_MAX,
};

/// How many connections each port may have at a time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ConnectionLimits {
    pub public: usize,
    pub internal: usize,
    pub admin: usize,
}

/// Files that connections never take, beside the store's: the logs', and the connections that this process opens.
const FILES_KEPT: usize = 256;
/// What a port has in any case, however few files the process may open.
const LEAST: usize = 16;

impl ConnectionLimits {
    /// Raises the process's limit of open files as far as it may, and divides it.
    /// `store_files`: those that the store may hold open.
    pub fn of_process(store_files: usize) -> ConnectionLimits {
        let room = ConnectionLimits::within(raise_files_limit().saturating_sub(store_files));
        let wanted = ConnectionLimits::within(usize::MAX);
        if room != wanted {
            let ConnectionLimits {
                public, internal, ..
            } = room;
            tracing::warn!(
                public,
                internal,
                "fewer connections are accepted than usual: raise the limit of open files (ulimit -Hn)"
            );
        }
        room
    }

    fn within(files: usize) -> ConnectionLimits {
        let spare = files.saturating_sub(FILES_KEPT);
        let share = |part: usize, most: usize| (spare / 8).saturating_mul(part).clamp(LEAST, most);
        ConnectionLimits {
            public: share(5, PUBLIC_CONNECTIONS_MAX),
            internal: share(2, INTERNAL_CONNECTIONS_MAX),
            admin: share(1, ADMIN_CONNECTIONS_MAX),
        }
    }
}

fn raise_files_limit() -> usize {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: maximum,
        maximum,
    };
    let holds = match setrlimit(Resource::Nofile, raised) {
        Ok(()) => maximum,
        Err(_) => current,
    };
    // None is without a limit.
    holds.map_or(usize::MAX, |files| {
        usize::try_from(files).unwrap_or(usize::MAX)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_files_leave_few_connections_and_each_port_some() {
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
