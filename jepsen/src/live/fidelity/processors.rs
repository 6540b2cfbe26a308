//! Reads CPU time from `/proc`: for the servers, for the harness's network thread, and for the rest of this process.

use anyhow::Context;
use std::fs;
use std::path::Path;
use std::time::Duration;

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
        let mut used = CpuTime::default();
        for pid in servers {
            used.servers += read_cpu_time(&Path::new("/proc").join(pid.to_string()))?;
        }
        let threads = fs::read_dir("/proc/self/task").context("the threads of this process")?;
        for thread in threads {
            let thread = thread?.path();
            // A thread that has exited meanwhile is not the network thread.
            let name = fs::read_to_string(thread.join("comm")).unwrap_or_default();
            if name.trim() == crate::live::network::THREAD {
                used.network += read_cpu_time(&thread)?;
            }
        }
        used.clients = read_cpu_time(Path::new("/proc/self"))?.saturating_sub(used.network);
        Ok(used)
    }

    pub fn since(self, before: CpuTime) -> CpuTime {
        CpuTime {
            servers: self.servers.saturating_sub(before.servers),
            network: self.network.saturating_sub(before.network),
            clients: self.clients.saturating_sub(before.clients),
        }
    }
}

/// Returns the user and system time of a process or thread, with a resolution of 10 ms.
fn read_cpu_time(dir: &Path) -> anyhow::Result<Duration> {
    let path = dir.join("stat");
    let stat = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    // The second field, the name, may contain spaces and parentheses.
    let fields = stat
        .rsplit_once(')')
        .map(|(_, rest)| rest.split_whitespace());
    let fields = fields.with_context(|| format!("{} cannot be read", path.display()))?;
    let ticks = fields.skip(11).take(2);
    let ticks = ticks.filter_map(|field| field.parse::<u64>().ok());
    Ok(Duration::from_millis(ticks.sum::<u64>() * 10))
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
        let thread = std::thread::Builder::new().name(crate::live::network::THREAD.to_string());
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
