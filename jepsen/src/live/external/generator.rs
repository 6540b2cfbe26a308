//! The workload `custom`, whose requests come from the user's generator: a program that prints one request per line.
//!
//! Each client has its own generator, so that a client's requests can depend on its earlier ones.

use super::environment::Environment;
use super::protocol::{CUSTOM, excerpt, parse_request};
use crate::checker::history::{InputError, Operations, Value};
use crate::process::{Lifetime, ProcessTree};
use crate::rng::{Purpose, SeededRng};
use crate::system::{Guarantees, Op};
use crate::workload::{CheckerReport, Expectation, Generator, Interface, Workload};
use anyhow::{Context, anyhow, bail};
use std::io::{BufRead, BufReader, Read};
use std::process::{ChildStdout, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

const LINE_BYTES_MAX: u64 = 64 << 10;
/// The time that a generator has for its next request, or for all of [`OWN_REQUESTS`].
const TIMEOUT: Duration = Duration::from_secs(20);
/// The number of requests for the harness's own attempts before and after the faults. They are read before the run, which
/// also finds a broken generator early.
const OWN_REQUESTS: usize = 10_000;
/// Fewer of those requests are read if they are large.
const OWN_BYTES_MAX: usize = 16 << 20;

pub struct GeneratorCommand {
    pub command: String,
    pub environment: Environment,
    pub clients: usize,
    pub seed: u64,
}

pub struct Custom {
    /// The generators by worker, until the workers take them. They start early, because a runtime may start slowly.
    generators: Mutex<Vec<Option<Requests>>>,
    own_requests: Vec<Op>,
    next_own: AtomicUsize,
    final_reads: Vec<Op>,
}

impl Custom {
    pub fn new(command: &GeneratorCommand, final_reads: Vec<Op>) -> anyhow::Result<Custom> {
        let requests = Requests::start(command, command.clients)?;
        let until = Instant::now() + TIMEOUT;
        let (mut own_requests, mut bytes) = (Vec::new(), 0);
        while own_requests.len() < OWN_REQUESTS && bytes < OWN_BYTES_MAX {
            let op = requests.next(until)?;
            bytes += op.value.size() + op.key.as_ref().map_or(0, Value::size);
            own_requests.push(op);
        }
        let generators =
            (0..command.clients).map(|index| Requests::start(command, index).map(Some));
        // A successful read would not show that the system accepts writes.
        let is_read = |op: &Op| final_reads.iter().any(|read| read.f == op.f);
        let (reads, writes): (Vec<Op>, Vec<Op>) = own_requests.into_iter().partition(is_read);
        Ok(Custom {
            own_requests: if writes.is_empty() { reads } else { writes },
            generators: Mutex::new(generators.collect::<anyhow::Result<_>>()?),
            next_own: AtomicUsize::new(0),
            final_reads,
        })
    }
}

impl Workload for Custom {
    fn name(&self) -> &'static str {
        CUSTOM
    }

    fn about(&self) -> &'static str {
        "the requests of a generator"
    }

    /// The closest one. No client is chosen by the interface of this workload.
    fn interface(&self) -> Interface {
        Interface::Register
    }

    fn generator(&self, worker: usize, _workers: usize) -> Box<dyn Generator> {
        let mut generators = self
            .generators
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        Box::new(WorkerGenerator(
            generators[worker]
                .take()
                .context("a worker has only one generator"),
        ))
    }

    fn write(&self, _attempt: i64) -> Op {
        let next = self.next_own.fetch_add(1, Ordering::Relaxed);
        self.own_requests[next % self.own_requests.len()].clone()
    }

    fn last(&self) -> Vec<Op> {
        self.final_reads.clone()
    }

    fn expectation(&self, _guarantees: Guarantees) -> Expectation {
        Expectation::Holds
    }

    /// Only the user's model can judge these requests.
    fn judge(&self, _: &Operations, _: Guarantees) -> Result<Vec<CheckerReport>, InputError> {
        Err(InputError::at(0, "the workload custom needs a model"))
    }
}

/// A running generator, or its failure.
struct WorkerGenerator(anyhow::Result<Requests>);

impl Generator for WorkerGenerator {
    fn next(&mut self, _rng: &mut SeededRng) -> Op {
        if let Ok(requests) = &self.0 {
            match tokio::task::block_in_place(|| requests.next(Instant::now() + TIMEOUT)) {
                Ok(op) => return op,
                Err(error) => self.0 = Err(error),
            }
        }
        // `check` ends the run before this operation is sent.
        Op::new(CUSTOM, Value::Nil)
    }

    fn check(&self) -> anyhow::Result<()> {
        match &self.0 {
            Ok(_) => Ok(()),
            Err(error) => bail!("{error:#}"),
        }
    }
}

/// The output of one generator.
struct Requests {
    /// Dropped first, so that the generator is killed before it notices a closed pipe.
    _tree: ProcessTree,
    parsed: Receiver<Result<Op, String>>,
}

impl Requests {
    fn start(generator: &GeneratorCommand, index: usize) -> anyhow::Result<Requests> {
        let seed = SeededRng::new(generator.seed, Purpose::Workers, index as u64).below(1 << 31);
        let environment = generator.environment.clone().with("WORKLOAD", CUSTOM);
        let environment = environment
            .with("INDEX", index)
            .with("CLIENTS", generator.clients)
            .with("SEED", seed);
        let mut command = environment.command(&generator.command);
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        let mut tree = ProcessTree::spawn(command, Lifetime::FirstProcess)
            .context("cannot start the generator")?;
        let stdout = tree.take_pipes().1.expect("it is piped");
        let (sender, parsed) = sync_channel(16);
        let thread = std::thread::Builder::new().name("generator".to_string());
        thread.spawn(move || parse_lines(stdout, &sender))?;
        Ok(Requests {
            _tree: tree,
            parsed,
        })
    }

    fn next(&self, until: Instant) -> anyhow::Result<Op> {
        match self
            .parsed
            .recv_timeout(until.saturating_duration_since(Instant::now()))
        {
            Ok(parsed) => {
                parsed.map_err(|problem| anyhow!("the generator made a mistake: {problem}"))
            }
            Err(RecvTimeoutError::Timeout) => {
                bail!("the generator is too slow; it must print its requests without a delay")
            }
            Err(RecvTimeoutError::Disconnected) => {
                bail!("the generator ended; it must print requests until it is killed")
            }
        }
    }
}

fn parse_lines(stdout: ChildStdout, sender: &SyncSender<Result<Op, String>>) {
    let mut stdout = BufReader::new(stdout);
    loop {
        let mut line = Vec::new();
        let parsed = match stdout
            .by_ref()
            .take(LINE_BYTES_MAX + 1)
            .read_until(b'\n', &mut line)
        {
            Ok(0) | Err(_) => return,
            Ok(bytes) if bytes as u64 > LINE_BYTES_MAX => Err(format!(
                "a request is longer than {} KiB",
                LINE_BYTES_MAX >> 10
            )),
            Ok(_) => parse_request(&line),
        };
        let quoted = |problem| {
            format!(
                "{problem}\n    < {}",
                excerpt(&String::from_utf8_lossy(&line))
            )
        };
        if sender.send(parsed.map_err(quoted)).is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_requests_are_limited_by_their_bytes() {
        let request = format!(r#"{{"f":"put","value":"{}"}}"#, "x".repeat(60_000));
        let command = GeneratorCommand {
            command: format!("yes '{request}'"),
            environment: Environment {
                dir: ".".into(),
                variables: Default::default(),
            },
            clients: 1,
            seed: 1,
        };
        let kept = Custom::new(&command, Vec::new())
            .unwrap()
            .own_requests
            .len();
        assert!((1..=OWN_BYTES_MAX / 60_000 + 1).contains(&kept), "{kept}");
    }
}
