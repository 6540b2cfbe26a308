//! The operations after the faults: a write, because a seemingly healthy system might serve only reads, and then the
//! final reads at each server.
//!
//! Each reader is judged on its own, so that an intact server cannot excuse one that has lost data. A write that is
//! missing may only be late. All reads are then repeated [`VISIBLE_WITHIN`] after the last write, and those decide.
//! The same happens if two readers disagree. A lasting difference is only a warning, because a write with an unknown
//! outcome may explain it.

use super::check::read_history;
use super::lane::Lane;
use super::recorder::Recorder;
use super::system::{Client, Completion, Durability, Op, System};
use super::trimmed_log::{TrimCauses, first_version_in};
use super::workload::{CheckerReport, VISIBLE_WITHIN, Workload, durability};
use crate::checker::history::Value;
use crate::checker::history::event::Type;
use crate::note;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// The timeout for the final write in a healthy cluster.
pub const FINAL_WRITE_TIMEOUT: Duration = Duration::from_secs(30);
const READ_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

pub struct FinalOperations<'a> {
    pub system: &'a dyn System,
    pub workload: &'a dyn Workload,
    pub lane: &'a mut Lane,
    pub recorder: &'a Recorder,
    /// The recorder's file.
    pub history: PathBuf,
    pub(super) trim_causes: TrimCauses,
}

pub struct FinalState {
    pub reads: u64,
    /// The check that each reader has all acknowledged writes, if the workload and the system promise that.
    pub durability: Option<CheckerReport>,
    /// A warning that two readers saw different states.
    pub disagreement: Option<String>,
}

/// The inner error describes an operation that did not succeed in time.
type Attempt<T> = anyhow::Result<Result<T, String>>;

impl FinalOperations<'_> {
    pub async fn run(mut self, write_timeout: Duration) -> Attempt<FinalState> {
        let workload = self.workload;
        let mut client = self.system.final_client(self.lane.workers).await?;
        let write = self.repeat_until_ok(&mut *client, write_timeout, |it| workload.write(it));
        if let Err(why) = write.await? {
            return Ok(Err(why));
        }
        let visible_at = Instant::now() + VISIBLE_WITHIN;
        match self.read_everywhere(client).await? {
            Ok(state)
                if state.disagreement.is_some()
                    || state.durability.iter().any(CheckerReport::is_violated) => {}
            done => return Ok(done),
        }
        note!(
            "the final reads lack a write or differ; reading again {VISIBLE_WITHIN:?} after the last write"
        );
        sleep_until(visible_at).await;
        let client = self.system.final_client(self.lane.workers).await?;
        self.read_everywhere(client).await
    }

    async fn read_everywhere(&mut self, first: Box<dyn Client>) -> Attempt<FinalState> {
        let reads = self.workload.last();
        let others = self.system.final_readers().into_iter().enumerate();
        let others = others.map(|(number, client)| (format!("client {number}"), client));
        let mut readers: Vec<durability::Reader> = Vec::new();
        let (mut first_results, mut disagreement) = (None, None);
        for (mut name, mut client) in [("the final client".to_string(), first)]
            .into_iter()
            .chain(others)
        {
            let began_ns = self.recorder.now_ns();
            let (mut server, mut results) = (String::new(), Vec::new());
            for op in &reads {
                let read = self.repeat_until_ok(&mut *client, READ_TIMEOUT, |_| op.clone());
                match read.await? {
                    Ok(done) => {
                        server = done.note;
                        results.push(without_order(done.value));
                    }
                    Err(why) => return Ok(Err(why)),
                }
            }
            if !server.is_empty() {
                name += &format!(" ({server})");
            }
            if *first_results.get_or_insert_with(|| results.clone()) != results {
                let first = &readers[0].name;
                disagreement = Some(format!(
                    "warning: the final reads of {first} and {name} differ, so a replica may have lost or repeated an update"
                ));
            }
            let times_ns = began_ns..self.recorder.now_ns();
            readers.push(durability::Reader { name, times_ns });
        }
        Ok(Ok(FinalState {
            reads: (reads.len() * readers.len()) as u64,
            durability: self.judge(readers).await?,
            disagreement,
        }))
    }

    async fn judge(
        &self,
        readers: Vec<durability::Reader>,
    ) -> anyhow::Result<Option<CheckerReport>> {
        let is_promised = self.system.guarantees().durability == Durability::Always;
        let Some(find_losses) = self.workload.find_losses().filter(|_| is_promised) else {
            return Ok(None);
        };
        self.recorder.flush().await?;
        let history = self.history.clone();
        let judge = move || {
            Ok(Some(durability::judge(
                &read_history(&history)?,
                &readers,
                find_losses,
            )))
        };
        tokio::task::spawn_blocking(judge).await?
    }

    async fn repeat_until_ok(
        &mut self,
        client: &mut dyn Client,
        timeout: Duration,
        op_of: impl Fn(i64) -> Op,
    ) -> Attempt<Completion> {
        let until = Instant::now() + timeout;
        let mut attempt = 0;
        loop {
            let op = op_of(attempt);
            attempt += 1;
            let done = self.lane.invoke(client, &op).await?;
            if done.kind == Type::Ok {
                return Ok(Ok(done));
            }
            if let Some(first_version) = first_version_in(&done.note) {
                let trimmed = done.note;
                if let Some(cause) = self.trim_causes.justify(first_version) {
                    anyhow::bail!("the final state cannot be checked, because {trimmed}: {cause}");
                }
                return Ok(Err(format!(
                    "{trimmed}, although no fault or limit required a trim"
                )));
            }
            if Instant::now() >= until {
                let (f, why) = (op.f, done.note);
                return Ok(Err(format!("the last {f} does not succeed: {why}")));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// A set may be returned in any order.
fn without_order(result: Value) -> Value {
    match result {
        Value::List(elements) => Value::set(elements),
        other => other,
    }
}
