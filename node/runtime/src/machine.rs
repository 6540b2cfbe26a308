//! The properties of the machine that change how a process behaves. No other module queries the number of processors.
//!
//! Tests simulate another machine with a variable, in which every key is optional:
//!
//! ```text
//! UNDERSTUDY_MACHINE=processors=128,disk_bytes=536870912,block_bytes=16384
//! ```
//!
//! | key | decides |
//! |---|---|
//! | `processors` | the number of data threads, runtime threads and parallel compactions |
//! | `disk_bytes` | the reserve, the write buffers, and the free space that a start needs. Writes beyond this size do not fail |
//! | `block_bytes` | whether the journal can use direct writes |
//! | `memory_bytes` | a node's default memory limit, in place of the cgroup's limit. Allocations beyond this size do not fail |
//! | `session_horizon_ms` | the time after which an idle client id expires. All managers need the same value, from their first start |
//! | `trim_step_bytes` | the amount by which a log is trimmed at a time, so that small logs turn over as large ones do |

use crate::memory::cgroup;
use std::io;
use std::path::Path;
use std::str::FromStr;
use std::sync::OnceLock;
use tokio::runtime::{Builder, Runtime};
use understudy_proto::limits::SESSION_HORIZON_MS;

pub const VARIABLE: &str = "UNDERSTUDY_MACHINE";
/// Set for the members of a local cluster. They share the machine, and so do not size their caches by its memory.
pub const SHARED_VARIABLE: &str = "UNDERSTUDY_LOCAL_CLUSTER_MEMBER";
/// With more, the default number of data threads would exceed the limit of `shard_threads`.
const PROCESSORS_MAX: u64 = 2_048;

static CURRENT: OnceLock<Machine> = OnceLock::new();

/// A simulated machine. A field that is `None` takes the real machine's value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Machine {
    processors: Option<usize>,
    memory_bytes: Option<u64>,
    pub disk_bytes: Option<u64>,
    pub block_bytes: Option<u64>,
    pub session_horizon_ms: Option<u64>,
    pub trim_step_bytes: Option<u64>,
}

impl Machine {
    /// Reads [`VARIABLE`], once for the process. The program calls this before it starts any thread.
    pub fn load() -> Result<Machine, String> {
        let text = std::env::var_os(VARIABLE).unwrap_or_default();
        let machine = text.to_string_lossy().parse()?;
        Ok(*CURRENT.get_or_init(|| machine))
    }

    /// The machine that [`Machine::load`] has read, or else the real one.
    pub fn current() -> Machine {
        CURRENT.get().copied().unwrap_or_default()
    }

    /// The real number respects the CPU affinity and the quota of the cgroup.
    pub fn processors(&self) -> usize {
        #[expect(clippy::disallowed_methods)]
        let real = || std::thread::available_parallelism().map_or(1, usize::from);
        self.processors.unwrap_or_else(real)
    }

    /// The memory limit of the process's cgroup when it was first read, if there is one.
    pub fn memory_bytes(&self) -> Option<u64> {
        static REAL: OnceLock<Option<u64>> = OnceLock::new();
        let real = || *REAL.get_or_init(|| cgroup::memory_limit(Path::new("/")));
        self.memory_bytes.or_else(real)
    }

    /// The machine's physical memory, or 0 for a member of a local cluster.
    pub fn own_memory_bytes(&self) -> u64 {
        #[expect(clippy::disallowed_methods)]
        let info = rustix::system::sysinfo();
        match std::env::var_os(SHARED_VARIABLE) {
            Some(_) => 0,
            None => info.totalram * u64::from(info.mem_unit),
        }
    }

    /// The number of files that the process may open once it has raised its limit.
    pub fn open_files(&self) -> u64 {
        let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
        limit.maximum.unwrap_or(u64::MAX)
    }

    /// Runs `work` so that its tasks use at most this many threads. Must be called on [`Machine::runtime`].
    pub async fn run_on<F: Future>(&self, processors: usize, work: F) -> io::Result<F::Output> {
        if processors >= self.processors() {
            return Ok(work.await);
        }
        // A runtime cannot shrink. The threads of the first one stay idle, and so allocate nothing.
        let processors = Some(processors);
        let runtime = Machine {
            processors,
            ..*self
        }
        .runtime()?;
        let output = tokio::task::block_in_place(|| runtime.block_on(work));
        runtime.shutdown_background();
        Ok(output)
    }

    /// A runtime with one thread for each processor.
    pub fn runtime(&self) -> io::Result<Runtime> {
        let mut builder = Builder::new_multi_thread();
        if let Some(processors) = self.processors {
            builder.worker_threads(processors);
        }
        // A worker's own queue holds 256 tasks, and the rest wait in a global one. By default a worker takes few tasks from there
        // while it has others, so with thousands of busy connections some would wait for seconds.
        builder.global_queue_interval(1).enable_all().build()
    }
}

impl FromStr for Machine {
    type Err = String;

    fn from_str(text: &str) -> Result<Machine, String> {
        let mut machine = Machine::default();
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let (key, value) = part.split_once('=').unwrap_or((part, ""));
            let number = |max: u64| match value.parse() {
                Ok(number) if (1..=max).contains(&number) => Ok(number),
                _ => Err(format!("{key} must be a number from 1 to {max}")),
            };
            match key {
                "processors" => machine.processors = Some(number(PROCESSORS_MAX)? as usize),
                "memory_bytes" => machine.memory_bytes = Some(number(u64::MAX)?),
                "disk_bytes" => machine.disk_bytes = Some(number(u64::MAX)?),
                "block_bytes" => machine.block_bytes = Some(number(u64::MAX)?),
                "session_horizon_ms" => {
                    machine.session_horizon_ms = Some(number(SESSION_HORIZON_MS)?)
                }
                "trim_step_bytes" => machine.trim_step_bytes = Some(number(1 << 30)?),
                _ => {
                    return Err(format!(
                        "unknown key '{key}'; the keys are processors, memory_bytes, disk_bytes, block_bytes, session_horizon_ms and trim_step_bytes"
                    ));
                }
            }
        }
        Ok(machine)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_simulated_machine_replaces_only_the_given_properties() {
        assert_eq!("".parse(), Ok(Machine::default()));
        let machine: Machine = "processors=5,block_bytes=16384".parse().unwrap();
        assert_eq!(machine.processors(), 5);
        assert_eq!(machine.runtime().unwrap().metrics().num_workers(), 5);
        assert_eq!(machine.block_bytes, Some(16_384));
        assert_eq!(machine.disk_bytes, None);
    }

    #[test]
    fn invalid_descriptions_are_rejected() {
        for text in [
            "processors",
            "processors=0",
            "processors=2049",
            "block_bytes=0",
            "disk_bytes=1G",
            "cpus=4",
        ] {
            assert!(text.parse::<Machine>().is_err(), "{text}");
        }
    }
}
