//! Keeps the servers and the clients on different processors.

use anyhow::Context;
use rustix::thread::{CpuSet, Pid, sched_getaffinity, sched_setaffinity};

/// The numbers of two processors. They are the same if this process may use only one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Processors {
    pub servers: usize,
    pub clients: usize,
}

impl Processors {
    /// Chooses among the processors of the calling thread.
    pub fn choose() -> anyhow::Result<Processors> {
        let allowed = sched_getaffinity(None).context("cannot read the CPU affinity")?;
        let allowed: Vec<usize> = (0..CpuSet::MAX_CPU)
            .filter(|it| allowed.is_set(*it))
            .collect();
        let cores: Vec<_> = allowed.iter().map(|it| (*it, siblings(*it))).collect();
        Processors::among(&cores).context("this process may use no processor")
    }

    /// Prefers two processors that are not threads of the same core.
    fn among(processors: &[(usize, Option<String>)]) -> Option<Processors> {
        let ((servers, core), others) = processors.split_first()?;
        let apart = others.iter().find(|(_, other)| other != core);
        Some(Processors {
            servers: *servers,
            clients: apart
                .or(others.last())
                .map_or(*servers, |(number, _)| *number),
        })
    }

    /// Moves the calling thread, and the processes that it starts afterwards, to the servers' processor.
    pub fn join_servers(self) -> anyhow::Result<()> {
        pin(None, self.servers)
    }

    /// Moves a thread, by default the calling one, to the clients' processor.
    pub fn join_clients(self, thread: Option<Pid>) -> anyhow::Result<()> {
        pin(thread, self.clients)
    }

    /// Moves all threads of a process to the clients' processor.
    pub fn move_to_clients(self, process: u32) -> anyhow::Result<()> {
        for thread in std::fs::read_dir(format!("/proc/{process}/task"))? {
            let id = thread?.file_name().to_string_lossy().parse()?;
            // A thread may exit at any moment.
            let _ = self.join_clients(Pid::from_raw(id));
        }
        Ok(())
    }
}

/// Returns the kernel's list of the processors that share a core with this one.
fn siblings(processor: usize) -> Option<String> {
    let path = format!("/sys/devices/system/cpu/cpu{processor}/topology/thread_siblings_list");
    std::fs::read_to_string(path).ok()
}

fn pin(thread: Option<Pid>, processor: usize) -> anyhow::Result<()> {
    let mut set = CpuSet::new();
    set.set(processor);
    sched_setaffinity(thread, &set)
        .with_context(|| format!("cannot move a thread to processor {processor}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clients_get_another_core_if_there_is_one() {
        let clients = |cores: &[&str]| {
            let numbered = (4..).zip(cores.iter().map(|it| Some(it.to_string())));
            Processors::among(&Vec::from_iter(numbered)).map(|it| it.clients)
        };
        assert_eq!(clients(&["4-5", "4-5", "6-7", "6-7"]), Some(6));
        assert_eq!(clients(&["4-5", "4-5"]), Some(5));
        assert_eq!(clients(&["4"]), Some(4));
        assert_eq!(clients(&[]), None);
    }
}
