//! Runs the user's generator: a program that prints one request per line.

use super::environment::Environment;
use super::protocol::{CUSTOM, excerpt, parse_request};
use crate::checker::history::Value;
use crate::process::{Lifetime, ProcessTree};
use crate::rng::{Purpose, SeededRng};
use crate::system::Op;
use anyhow::{Context, anyhow};
use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Read};
use std::process::{ChildStdout, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};

const LINE_BYTES_MAX: u64 = 64 << 10;
/// The time that a generator has for its next request, or for all that are read ahead.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Fewer requests are read ahead if they are large.
const AHEAD_BYTES_MAX: usize = 16 << 20;

pub struct GeneratorCommand {
    pub command: String,
    pub environment: Environment,
    pub clients: usize,
    pub seed: u64,
}

/// The output of one generator.
pub struct Requests {
    /// Dropped first, so that the generator is killed before it notices a closed pipe.
    _tree: ProcessTree,
    parsed: Receiver<Result<Op, String>>,
    /// The requests that were read ahead. An error is the last.
    ahead: VecDeque<Result<Op, String>>,
}

impl Requests {
    pub fn start(generator: &GeneratorCommand, index: usize) -> anyhow::Result<Requests> {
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
            ahead: VecDeque::new(),
        })
    }

    pub fn next(&mut self) -> anyhow::Result<Op> {
        let receive = |requests: &Self| requests.receive(Instant::now() + TIMEOUT);
        let next = self.ahead.pop_front();
        let next = next.unwrap_or_else(|| tokio::task::block_in_place(|| receive(self)));
        next.map_err(|problem| anyhow!(problem))
    }

    /// Reads up to `count` requests without consuming them. An error is also kept for [`Requests::next`].
    pub fn read_ahead(&mut self, count: usize) -> anyhow::Result<()> {
        let (until, mut bytes) = (Instant::now() + TIMEOUT, 0);
        while self.ahead.len() < count && bytes < AHEAD_BYTES_MAX {
            let next = self.receive(until);
            self.ahead.push_back(next.clone());
            let op = next.map_err(|problem| anyhow!(problem))?;
            bytes += op.value.size() + op.key.as_ref().map_or(0, Value::size);
        }
        Ok(())
    }

    pub fn ahead(&self) -> impl Iterator<Item = &Op> {
        self.ahead.iter().flatten()
    }

    fn receive(&self, until: Instant) -> Result<Op, String> {
        let timeout = until.saturating_duration_since(Instant::now());
        match self.parsed.recv_timeout(timeout) {
            Ok(parsed) => parsed.map_err(|it| format!("the generator made a mistake: {it}")),
            Err(RecvTimeoutError::Timeout) => {
                Err("the generator is too slow; it must print its requests without a delay".into())
            }
            Err(RecvTimeoutError::Disconnected) => {
                Err("the generator ended; it must print requests until it is killed".into())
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
        let mut requests = Requests::start(&command, 0).unwrap();
        requests.read_ahead(10_000).unwrap();
        let kept = requests.ahead().count();
        assert!((1..=AHEAD_BYTES_MAX / 60_000 + 1).contains(&kept), "{kept}");
    }
}
