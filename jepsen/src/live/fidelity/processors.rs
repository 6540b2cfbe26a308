//! Reads CPU time from `/proc`: for the servers, for the harness's network thread, and for the rest of this process.

use crate::network::THREAD;
use std::time::Duration;
use understudy_devcluster::measure::procfs;

/// CPU time used so far, or between two samples.
#[derive(Clone, Copy, Default, Debug)]
pub struct CpuTime {
    pub servers: Duration,
    pub network: Duration,
    /// The rest of this process.
    pub clients: Duration,
}

impl CpuTime {
    /// Samples the CPU times. `servers` are process ids.
    pub fn now(servers: &[u32]) -> anyhow::Result<CpuTime> {
        let own = [std::process::id()];
        let servers = procfs::cpu_time(servers)?;
        let network = procfs::cpu_time_of_threads(&own, |name| name == THREAD)?;
        let clients = procfs::cpu_time(&own)?.saturating_sub(network);
        Ok(CpuTime {
            servers,
            network,
            clients,
        })
    }

    pub fn since(self, before: CpuTime) -> CpuTime {
        CpuTime {
            servers: self.servers.saturating_sub(before.servers),
            network: self.network.saturating_sub(before.network),
            clients: self.clients.saturating_sub(before.clients),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Instant;

    #[test]
    fn network_thread_is_counted_separately() {
        let busy = || {
            let began = Instant::now();
            while began.elapsed() < Duration::from_millis(200) {}
        };
        let own = [std::process::id()];
        let before = CpuTime::now(&own).unwrap();
        let thread = std::thread::Builder::new().name(THREAD.to_string());
        std::thread::scope(|scope| {
            let network = thread.spawn_scoped(scope, || {
                busy();
                CpuTime::now(&own).unwrap().since(before)
            });
            let used = network.unwrap().join().unwrap();
            assert!(used.network > Duration::ZERO, "{used:?}");
            // The counters are not read atomically.
            let all = used.network + used.clients;
            assert!(
                all.abs_diff(used.servers) < Duration::from_millis(100),
                "{used:?}"
            );
        });
    }
}
