//! A [`Client`] that sends its operations to a program, and restarts the program after a timeout, an exit or
//! lasting errors.
//!
//! The first protocol error of any client ends the run as invalid, because earlier responses may be wrong too.

use super::environment::Environment;
use super::program::{Failure, Program};
use super::protocol::{self, Protocol, excerpt};
use crate::checker::history::event::Type;
use crate::system::{Client, Completion, Op};
use anyhow::{anyhow, bail};
use futures::future::BoxFuture;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// The minimum interval between starts, so that crashing clients do not take the processors from the servers.
const RESTART_INTERVAL: Duration = Duration::from_millis(500);
/// An auxiliary client takes the next INDEX after failing for this long, because its INDEX may select a server that
/// is down or read-only.
const ROTATE_AFTER: Duration = Duration::from_secs(2);
const EXTRA_LINE: &str =
    "it printed an extra line; print one line for each request, and diagnostics to standard error";

pub struct ClientSettings {
    pub command: String,
    pub environment: Environment,
    pub protocol: Protocol,
    pub timeout: Duration,
    /// The number of values of INDEX that an auxiliary client tries in turn.
    pub indexes: usize,
    pub log_dir: PathBuf,
}

/// The state that all clients of a run share.
pub struct Clients {
    pub settings: ClientSettings,
    mistake: OnceLock<String>,
    /// Tasks that check the remaining output of retired processes. Each returns the mistake that it found.
    closing: Mutex<JoinSet<Option<String>>>,
}

impl Clients {
    pub fn new(settings: ClientSettings) -> Arc<Clients> {
        Arc::new(Clients {
            settings,
            mistake: OnceLock::new(),
            closing: Mutex::default(),
        })
    }

    pub fn worker(self: &Arc<Self>, index: usize) -> ProgramClient {
        self.client(&index.to_string(), index, false)
    }

    /// Returns a client for the harness's own requests.
    pub fn auxiliary(self: &Arc<Self>, name: &str) -> ProgramClient {
        self.client(name, 0, true)
    }

    fn client(self: &Arc<Self>, name: &str, index: usize, rotates: bool) -> ProgramClient {
        ProgramClient {
            clients: self.clone(),
            name: format!("client-{name}"),
            index,
            rotates,
            failing_since: None,
            program: None,
            next_start: Instant::now(),
            transcript: String::new(),
        }
    }

    /// Waits for the processes of the dropped clients. Fails if any client has made a mistake.
    pub async fn close(&self) -> anyhow::Result<()> {
        let closing =
            std::mem::take(&mut *self.closing.lock().unwrap_or_else(PoisonError::into_inner));
        for mistake in closing.join_all().await.into_iter().flatten() {
            self.mistake.get_or_init(|| mistake);
        }
        self.check()
    }

    fn check(&self) -> anyhow::Result<()> {
        match self.mistake.get() {
            Some(mistake) => bail!("{mistake}"),
            None => Ok(()),
        }
    }
}

pub struct ProgramClient {
    clients: Arc<Clients>,
    pub name: String,
    index: usize,
    rotates: bool,
    failing_since: Option<Instant>,
    /// A process that has responded to all its requests.
    program: Option<Program>,
    next_start: Instant,
    /// The last request and its response, each after a newline.
    transcript: String,
}

impl ProgramClient {
    /// Executes the operation, or describes the client's mistake without ending the run.
    pub async fn try_invoke(&mut self, op: &Op) -> Result<Completion, String> {
        let program = self.take_program().await?;
        let request = protocol::request(op);
        self.transcript = format!("\n    > {request}");
        let timeout = self.clients.settings.timeout;
        let done = match program.exchange(&request, timeout).await {
            Ok((program, line)) => {
                self.transcript += &response_line(&line);
                let done = self.clients.settings.protocol.response(op, &line)?;
                self.program = Some(program);
                done
            }
            Err(Failure::TimedOut) => {
                let problem = format!("no response within {timeout:?}");
                self.transcript += &format!(
                    "\n    {problem}; the client must end each response with a newline and flush its output"
                );
                Completion::info(op, problem)
            }
            Err(Failure::Exited(problem)) => {
                self.transcript += &format!("\n    {problem}");
                Completion::info(op, problem)
            }
            Err(Failure::Mistake { problem, line }) => {
                self.transcript += &response_line(&line);
                return Err(problem);
            }
        };
        self.restart_if_failing(done.kind);
        Ok(done)
    }

    pub fn transcript(&self) -> &str {
        &self.transcript
    }

    /// Records that the last response was wrong, which ends the run.
    pub fn blame(&self, problem: &str) -> anyhow::Error {
        let mistake = self
            .clients
            .mistake
            .get_or_init(|| self.describe_mistake(problem));
        anyhow!("{mistake}")
    }

    /// Kills the process without checking its remaining output.
    pub fn kill(&mut self) {
        self.program = None;
    }

    fn describe_mistake(&self, problem: &str) -> String {
        format!("the client made a mistake: {problem}{}", self.transcript)
    }

    async fn take_program(&mut self) -> Result<Program, String> {
        let Some(mut program) = self.program.take() else {
            return self.start().await;
        };
        if let Some(line) = program.extra_line().await {
            self.transcript += &response_line(&line);
            return Err(EXTRA_LINE.to_string());
        }
        Ok(program)
    }

    async fn start(&mut self) -> Result<Program, String> {
        sleep_until(self.next_start).await;
        self.next_start = Instant::now() + RESTART_INTERVAL;
        let settings = &self.clients.settings;
        let environment = settings.environment.clone().with("INDEX", self.index);
        let command = environment.command(&settings.command);
        let log = settings.log_dir.join(format!("{}.log", self.name));
        Program::spawn(command, log).map_err(|error| {
            // The machine has reached a limit. Record that before the caller blames the client.
            let problem = format!("cannot start {}: {error}; try fewer --clients", self.name);
            self.clients.mistake.get_or_init(|| problem).clone()
        })
    }

    /// A program that connects only at its start would otherwise fail from the first fault on.
    fn restart_if_failing(&mut self, outcome: Type) {
        if outcome == Type::Ok {
            self.failing_since = None;
            return;
        }
        let failing = self
            .failing_since
            .get_or_insert_with(Instant::now)
            .elapsed();
        if self.rotates && failing >= ROTATE_AFTER {
            self.index = (self.index + 1) % self.clients.settings.indexes;
            self.failing_since = None;
            self.kill();
        } else if !self.rotates && failing >= self.clients.settings.timeout {
            self.failing_since = None;
            self.retire();
        }
    }

    /// Ends the process in the background, and checks its remaining output.
    fn retire(&mut self) {
        let (Some(program), Ok(runtime)) =
            (self.program.take(), tokio::runtime::Handle::try_current())
        else {
            return;
        };
        let mistake = self.describe_mistake(EXTRA_LINE);
        let close = async move { Some(mistake + &response_line(&program.close().await?)) };
        let mut closing = self
            .clients
            .closing
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        closing.spawn_on(close, &runtime);
    }
}

impl Client for ProgramClient {
    fn invoke<'a>(&'a mut self, op: &'a Op) -> BoxFuture<'a, Completion> {
        Box::pin(async move {
            self.try_invoke(op).await.unwrap_or_else(|problem| {
                drop(self.blame(&problem));
                Completion::info(op, problem)
            })
        })
    }

    fn enforces_timeout(&self) -> bool {
        true
    }

    fn begins_session(&self) -> bool {
        self.program.is_none()
    }

    fn check_protocol(&self) -> anyhow::Result<()> {
        self.clients.check()
    }
}

impl Drop for ProgramClient {
    fn drop(&mut self) {
        self.retire();
    }
}

fn response_line(line: &[u8]) -> String {
    match line {
        [] => String::new(),
        _ => format!("\n    < {}", excerpt(&String::from_utf8_lossy(line))),
    }
}
