//! Runs a model program and exchanges lines with it. Every wait has a limit, and the program's process group does not
//! outlive the checker. Errors continue the sentence "the model program ...".

use crate::note;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

/// The longest wait for a response if the check has no time limit. The first response may include a compilation.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The wait after which the user gets a hint. The usual cause is buffered output.
const HINT_AFTER: Duration = Duration::from_secs(5);
/// The time that the program gets to close its output, and then to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest response. It bounds the memory for a program that never ends its line.
const LINE_BYTES_MAX: u64 = 16 << 20;
pub(super) const SURPLUS: &str =
    "printed more than one line for a request (use standard error for logs)";

type Response = Result<Vec<u8>, String>;

pub(super) struct Process {
    program: Child,
    /// Leads the process group, and kills it when its own input closes. That also happens if the checker is killed.
    watchdog: Child,
    /// `None` after the last request.
    requests: Option<Sender<String>>,
    responses: Receiver<Response>,
}

impl Process {
    pub fn start(command: &str) -> io::Result<Process> {
        let watchdog = shell("read -r line; kill -s KILL 0", 0)?;
        let mut program = shell(command, watchdog.id())?;
        let input = program.stdin.take().expect("the input is a pipe");
        let output = program.stdout.take().expect("the output is a pipe");
        let (requests, pending) = mpsc::channel();
        let (responder, responses) = mpsc::channel();
        // Pipes have no timeouts, so another thread blocks on them.
        thread::Builder::new().spawn(move || {
            if let Err(what) = relay(input, output, pending, &responder) {
                let _ = responder.send(Err(what));
            }
        })?;
        Ok(Process {
            program,
            watchdog,
            requests: Some(requests),
            responses,
        })
    }

    pub fn exchange(&mut self, request: &str, deadline: Option<Instant>) -> Response {
        if let Some(requests) = &self.requests {
            // If the relay has ended, the receive below reports it.
            let _ = requests.send(format!("{request}\n"));
        }
        let deadline = deadline.unwrap_or_else(|| Instant::now() + RESPONSE_TIMEOUT);
        let left = || deadline.saturating_duration_since(Instant::now());
        let mut response = self.responses.recv_timeout(left().min(HINT_AFTER));
        if response == Err(RecvTimeoutError::Timeout) && !left().is_zero() {
            note!(
                "warning: the model program has not responded yet; it must flush its output after each line"
            );
            response = self.responses.recv_timeout(left());
        }
        response.map_err(|error| match error {
            RecvTimeoutError::Timeout => "did not respond in time".to_string(),
            RecvTimeoutError::Disconnected => match self.exit_status() {
                Some(status) => format!("ended without a response ({status})"),
                None => "closed its input or output".to_string(),
            },
        })?
    }

    /// Closes the program's input. Fails if the program then crashes, or has output left: responses were then matched
    /// with the wrong requests.
    pub fn finish(&mut self) -> Result<(), String> {
        self.requests = None;
        if let Ok(response) = self.responses.recv_timeout(EXIT_TIMEOUT) {
            response?;
        }
        match self.exit_status() {
            Some(status) if !status.success() => {
                Err(format!("failed at the end of its input ({status})"))
            }
            _ => Ok(()),
        }
    }

    fn exit_status(&mut self) -> Option<ExitStatus> {
        let deadline = Instant::now() + EXIT_TIMEOUT;
        loop {
            let status = self.program.try_wait().ok()?;
            if status.is_some() || Instant::now() > deadline {
                return status;
            }
            thread::sleep(Duration::from_millis(1));
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // `wait` closes the watchdog's input first. The program is also killed directly, in case it left the group.
        let _ = self.watchdog.wait();
        let _ = self.program.kill();
        let _ = self.program.wait();
    }
}

/// Starts a shell command in a process group. Group 0 is a new one.
#[cfg(unix)]
fn shell(command: &str, group: u32) -> io::Result<Child> {
    use std::os::unix::process::CommandExt;
    Command::new("sh")
        .args(["-c", command])
        .process_group(group as i32)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
}

#[cfg(not(unix))]
fn shell(_command: &str, _group: u32) -> io::Result<Child> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Writes each request and reads one line for it, until the requests end or a pipe closes.
fn relay(
    mut input: ChildStdin,
    output: ChildStdout,
    requests: Receiver<String>,
    responses: &Sender<Response>,
) -> Result<(), String> {
    let mut output = BufReader::new(output);
    for request in requests {
        let mut line = Vec::new();
        let length = input.write_all(request.as_bytes()).and_then(|()| {
            output
                .by_ref()
                .take(LINE_BYTES_MAX + 1)
                .read_until(b'\n', &mut line)
        });
        if length.unwrap_or(0) == 0 {
            return Ok(());
        }
        if line.len() as u64 > LINE_BYTES_MAX {
            return Err(format!(
                "printed a line of more than {} MiB",
                LINE_BYTES_MAX >> 20
            ));
        }
        if !output.buffer().is_empty() {
            return Err(SURPLUS.to_string());
        }
        // The receiver is gone only if the requests have ended too.
        let _ = responses.send(Ok(line));
    }
    drop(input);
    match output.fill_buf() {
        Ok([_, ..]) => Err(SURPLUS.to_string()),
        _ => Ok(()),
    }
}
