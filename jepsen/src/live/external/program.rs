//! One process of a client program, which exchanges lines over its standard input and output.
//!
//! Responses have no ids. A process that missed a response is therefore never used again, and output without a
//! pending request is an error.

use super::log;
use crate::process::{Lifetime, ProcessTree};
use rustix::io::ioctl_fionread;
use std::io;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::pipe;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

/// Enough for a set of seven million elements.
const LINE_BYTES_MAX: u64 = 64 << 20;
/// The time that a new process has to read its first request. A slow runtime must not use up the request's timeout.
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(20);
/// The time that a process has to exit after one of its pipes was closed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub struct Program {
    tree: ProcessTree,
    stdin: pipe::Sender,
    stdout: BufReader<pipe::Receiver>,
    /// Returns the last lines of standard error, once the process has ended.
    stderr: JoinHandle<String>,
    has_responded: bool,
}

/// The reason why a request has no response.
#[derive(Debug)]
pub enum Failure {
    TimedOut,
    Exited(String),
    /// A restart would not help. `line` is the offending output.
    Mistake {
        problem: String,
        line: Vec<u8>,
    },
}

impl Program {
    pub fn spawn(mut command: Command, log: PathBuf) -> io::Result<Program> {
        let (stderr, stderr_writer) = io::pipe()?;
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(stderr_writer);
        let mut tree = ProcessTree::spawn(command, Lifetime::FirstProcess)?;
        let (stdin, stdout) = tree.take_pipes();
        let (stdin, stdout) = stdin.zip(stdout).expect("both are piped");
        let stderr = pipe::Receiver::from_owned_fd(stderr.into())?;
        Ok(Program {
            tree,
            stdin: pipe::Sender::from_owned_fd(stdin.into())?,
            stdout: BufReader::new(pipe::Receiver::from_owned_fd(stdout.into())?),
            stderr: tokio::spawn(log::capture(stderr, log)),
            has_responded: false,
        })
    }

    /// Sends a request and reads one line. Takes `self`, so that a failure or a cancellation kills the process.
    pub async fn exchange(
        mut self,
        request: &str,
        limit: Duration,
    ) -> Result<(Program, Vec<u8>), Failure> {
        let request = format!("{request}\n");
        // If the write fails, the read below finds out why.
        let _ = timeout(limit, self.stdin.write_all(request.as_bytes())).await;
        let mut line = Vec::new();
        let expired = async {
            if !self.has_responded {
                wait_until_read(&self.stdin).await;
            }
            sleep(limit).await;
        };
        tokio::select! {
            biased;
            () = read_line(&mut self.stdout, &mut line) => {}
            () = expired => return Err(Failure::TimedOut),
        }
        if line.ends_with(b"\n") {
            self.has_responded = true;
            return Ok((self, line));
        }
        if line.len() as u64 >= LINE_BYTES_MAX {
            let problem = format!("the response is longer than {} MiB", LINE_BYTES_MAX >> 20);
            return Err(Failure::Mistake { problem, line });
        }
        Err(self.exit_failure().await)
    }

    /// Returns a line that the process has printed since its last response.
    pub async fn extra_line(&mut self) -> Option<Vec<u8>> {
        // Query the kernel, because the runtime may not have noticed the data yet.
        let is_pending = ioctl_fionread(self.stdout.get_ref()).is_ok_and(|bytes| bytes > 0);
        match is_pending || !self.stdout.buffer().is_empty() {
            true => remaining_line(&mut self.stdout).await,
            false => None,
        }
    }

    /// Closes standard input, and returns a line that the process still prints. Such a line means that the responses
    /// may have lagged behind the requests.
    pub async fn close(mut self) -> Option<Vec<u8>> {
        drop(self.stdin);
        remaining_line(&mut self.stdout).await
    }

    async fn exit_failure(mut self) -> Failure {
        let until = Instant::now() + EXIT_TIMEOUT;
        while matches!(self.tree.try_wait(), Ok(None)) && Instant::now() < until {
            sleep(POLL_INTERVAL).await;
        }
        let Ok(Some(status)) = self.tree.try_wait() else {
            return Failure::Exited("the client closed its standard output".to_string());
        };
        let mut problem = format!("the client exited ({status})");
        if let Ok(Ok(tail)) = timeout(EXIT_TIMEOUT, self.stderr).await
            && !tail.is_empty()
        {
            problem += &format!(": {tail}");
        }
        match status.code() {
            // The shell cannot find or execute the command.
            Some(126 | 127) => Failure::Mistake {
                problem,
                line: Vec::new(),
            },
            _ => Failure::Exited(problem),
        }
    }
}

async fn wait_until_read(stdin: &pipe::Sender) {
    let until = Instant::now() + LAUNCH_TIMEOUT;
    while ioctl_fionread(stdin).is_ok_and(|bytes| bytes > 0) && Instant::now() < until {
        sleep(POLL_INTERVAL).await;
    }
}

/// The line has no newline after an error, at the end of the output, or at the size limit.
async fn read_line(stdout: &mut BufReader<pipe::Receiver>, line: &mut Vec<u8>) {
    let _ = stdout.take(LINE_BYTES_MAX).read_until(b'\n', line).await;
}

async fn remaining_line(stdout: &mut BufReader<pipe::Receiver>) -> Option<Vec<u8>> {
    let mut line = Vec::new();
    let _ = timeout(EXIT_TIMEOUT, read_line(stdout, &mut line)).await;
    (!line.is_empty()).then_some(line)
}
