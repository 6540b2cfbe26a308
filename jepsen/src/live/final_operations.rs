//! The operations after the faults:
//!
//! 1. reads of the keys that a user's generator wrote, before anything overwrites them. A queue is emptied;
//! 2. a write, because a seemingly healthy system might serve only reads;
//! 3. the final reads at each server, if they can show a loss that a probe would overwrite;
//! 4. the probes, which repeat the operations that worked earlier;
//! 5. the final reads at each server.
//!
//! Each reader is judged on its own, so that an intact server cannot excuse one that has lost data. A write that is
//! missing may only be late. The reads are then repeated until the system's lag has passed since the last write. The
//! same happens if two readers disagree. A lasting difference is only a warning, because a write with an unknown outcome
//! may explain it.

use super::check::read_history;
use super::lane::Lane;
use super::recheck::Probe;
use super::recorder::Recorder;
use super::system::{Client, Completion, Durability, Op, ReadGuarantee, System};
use super::trimmed_log::{TrimCauses, first_version_in};
use super::workload::{CheckerReport, FindLosses, Workload, durability};
use crate::checker::history::Value;
use crate::checker::history::event::Type;
use crate::note;
use crate::recorder::push_json;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// The timeout for the final write in a healthy cluster.
pub const FINAL_WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// The default time within which a write must become visible. Far longer than the replication lag of a healthy system.
pub const VISIBLE_WITHIN: Duration = Duration::from_secs(10);
const READ_TIMEOUT: Duration = Duration::from_secs(120);
/// The pause after a failure doubles, so that the retries do not keep an overloaded server busy.
const RETRY_INTERVAL_MIN: Duration = Duration::from_millis(50);
const RETRY_INTERVAL_MAX: Duration = Duration::from_millis(1_200);
/// The first pause before the final reads are repeated. It doubles too.
const REREAD_INTERVAL: Duration = Duration::from_secs(1);

pub struct FinalOperations<'a> {
    pub system: &'a dyn System,
    pub workload: &'a dyn Workload,
    pub lane: &'a mut Lane,
    pub recorder: &'a Recorder,
    /// The recorder's file.
    pub history: PathBuf,
    pub(super) trim_causes: TrimCauses,
    pub write_timeout: Duration,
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

/// Clients that take turns after each failure, until one reaches a server that executes the request.
struct Candidates<'a> {
    clients: &'a mut [Box<dyn Client>],
    current: usize,
}

impl<'a> Candidates<'a> {
    fn only(client: &'a mut Box<dyn Client>) -> Candidates<'a> {
        Candidates::any(std::slice::from_mut(client))
    }

    fn any(clients: &'a mut [Box<dyn Client>]) -> Candidates<'a> {
        Candidates {
            clients,
            current: 0,
        }
    }
}

impl FinalState {
    fn has_loss(&self) -> bool {
        self.durability.iter().any(CheckerReport::is_violated)
    }
}

impl FinalOperations<'_> {
    pub async fn run(mut self, probes: &[Probe]) -> Attempt<FinalState> {
        self.read_back().await?;
        if let Err(why) = self.write().await? {
            return Ok(Err(why));
        }
        if !probes.is_empty() {
            if self.workload.find_losses().is_some() {
                match self.read_until_visible().await? {
                    Ok(state) if !state.has_loss() => {}
                    done => return Ok(done),
                }
            }
            if let Err(why) = self.probe(probes).await? {
                // The checkers need the final reads to find a loss as well.
                return Ok(self.read_until_visible().await?.and(Err(why)));
            }
        }
        self.read_until_visible().await
    }

    async fn write(&mut self) -> Attempt<()> {
        let (workload, mut client) = (self.workload, self.final_client().await?);
        let clients = &mut Candidates::only(&mut client);
        let written = self.repeat_until_ok(clients, self.write_timeout, |attempt, previous| {
            workload.final_write(attempt).filter(|_| previous.is_none())
        });
        Ok(written.await?.map(drop).map_err(describe_last))
    }

    async fn read_back(&mut self) -> anyhow::Result<()> {
        let reads = self.workload.read_back();
        let Some(first) = reads.first() else {
            return Ok(());
        };
        let mut clients = self.servers().await?;
        // The system may still be starting. If no server ever responds, the run lacks evidence. An empty queue may
        // refuse a `dequeue` for good, so the harness does not wait for one.
        let (candidates, timeout) = (&mut Candidates::any(&mut clients), self.write_timeout);
        let read = self.repeat_until_ok(candidates, timeout, |_, previous| {
            (previous.is_none() && first.f != "dequeue").then(|| first.clone())
        });
        if read.await?.is_err() {
            return Ok(());
        }
        // A broken queue may never become empty.
        let until = Instant::now() + timeout;
        for mut client in clients {
            self.lane.switch_client();
            for op in &reads {
                while has_message(op, &self.lane.invoke(&mut *client, op).await?)
                    && Instant::now() < until
                {}
            }
        }
        Ok(())
    }

    async fn probe(&mut self, probes: &[Probe]) -> Attempt<()> {
        let (workload, mut clients) = (self.workload, self.servers().await?);
        // A probe may depend on a read.
        let timeout = self.write_timeout + self.system.read_lag().unwrap_or_default();
        for probes in probes.chunk_by(|one, other| one.server == other.server) {
            self.lane.switch_client();
            let server = probes[0].server;
            let mut candidates = match server {
                Some(index) => Candidates::only(&mut clients[index]),
                None => Candidates::any(&mut clients),
            };
            for Probe { earlier, .. } in probes {
                let probed = self.repeat_until_ok(&mut candidates, timeout, |_, previous| {
                    workload.probe(earlier, previous)
                });
                if let Err((op, done)) = probed.await? {
                    return Ok(Err(describe_probe(&op, server, &done)));
                }
            }
        }
        Ok(Ok(()))
    }

    async fn read_until_visible(&mut self) -> Attempt<FinalState> {
        let lag = self.system.read_lag().unwrap_or(VISIBLE_WITHIN);
        let visible_at = Instant::now() + lag;
        let may_lag = self.system.read_lag().is_some()
            && self.system.guarantees().reads != ReadGuarantee::Latest;
        // Only the user's model can tell whether a write is missing, and it judges these reads as final.
        if may_lag && self.find_losses().is_none() {
            note!("reads may be stale; waiting {lag:?} before the final reads");
            sleep_until(visible_at).await;
        }
        if self.workload.last().is_empty() {
            self.read_back().await?;
        }
        let mut interval = REREAD_INTERVAL;
        loop {
            let is_decisive = Instant::now() >= visible_at;
            match self.read_everywhere().await? {
                Ok(state) if !is_decisive && (state.has_loss() || state.disagreement.is_some()) => {
                }
                done => return Ok(done),
            }
            if interval == REREAD_INTERVAL {
                note!("the final reads lack a write or differ; reading again for up to {lag:?}");
            }
            sleep_until(visible_at.min(Instant::now() + interval)).await;
            interval *= 2;
        }
    }

    async fn final_client(&self) -> anyhow::Result<Box<dyn Client>> {
        self.system.final_client(self.lane.workers).await
    }

    /// Returns one client for each server, or one client that finds its servers itself.
    async fn servers(&self) -> anyhow::Result<Vec<Box<dyn Client>>> {
        let mut clients = self.system.final_readers();
        if clients.is_empty() {
            clients.push(self.final_client().await?);
        }
        Ok(clients)
    }

    async fn read_everywhere(&mut self) -> Attempt<FinalState> {
        let (first, timeout) = (
            self.final_client().await?,
            READ_TIMEOUT.max(self.write_timeout),
        );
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
                let clients = &mut Candidates::only(&mut client);
                let read = self.repeat_until_ok(clients, timeout, |_, previous| {
                    previous.is_none().then(|| op.clone())
                });
                match read.await? {
                    Ok(Some(done)) => {
                        server = done.note;
                        results.push(without_order(done.value));
                    }
                    Ok(None) => {}
                    Err(failure) => return Ok(Err(describe_last(failure))),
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

    fn find_losses(&self) -> Option<FindLosses> {
        let is_promised = self.system.guarantees().durability == Durability::Always;
        self.workload.find_losses().filter(|_| is_promised)
    }

    async fn judge(
        &self,
        readers: Vec<durability::Reader>,
    ) -> anyhow::Result<Option<CheckerReport>> {
        let Some(find_losses) = self.find_losses() else {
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

    /// Runs a sequence of operations, and begins it again after each failure. `next` gets the number of failures, and
    /// the sequence's previous operation with its result. Returns the last completion, or the last failure.
    async fn repeat_until_ok(
        &mut self,
        candidates: &mut Candidates<'_>,
        timeout: Duration,
        next: impl Fn(i64, Option<(&Op, &Value)>) -> Option<Op>,
    ) -> anyhow::Result<Result<Option<Completion>, (Op, Completion)>> {
        let until = Instant::now() + timeout;
        let (mut failures, mut interval) = (0, RETRY_INTERVAL_MIN);
        let mut previous: Option<(Op, Completion)> = None;
        let count = candidates.clients.len();
        while let Some(op) = next(failures, previous.as_ref().map(|(op, it)| (op, &it.value))) {
            let client = &mut *candidates.clients[candidates.current];
            let mut done = self.lane.invoke(client, &op).await?;
            if done.kind == Type::Ok {
                previous = Some((op, done));
                continue;
            }
            if let Some(first_version) = first_version_in(&done.note) {
                if let Some(cause) = self.trim_causes.justify(first_version) {
                    let trimmed = done.note;
                    anyhow::bail!("the final state cannot be checked, because {trimmed}: {cause}");
                }
                done.note += ", although no fault or limit required a trim";
                return Ok(Err((op, done)));
            }
            (previous, failures) = (None, failures + 1);
            if count > 1 {
                candidates.current = (candidates.current + 1) % count;
                self.lane.switch_client();
            }
            if (failures as usize).is_multiple_of(count) {
                if Instant::now() >= until {
                    return Ok(Err((op, done)));
                }
                sleep(interval).await;
                interval = RETRY_INTERVAL_MAX.min(2 * interval);
            }
        }
        Ok(Ok(previous.map(|(_, done)| done)))
    }
}

/// Whether a queue returned a message, so that it may have another.
fn has_message(op: &Op, done: &Completion) -> bool {
    let is_empty = done.value.is_nil() || done.value.name() == Some("empty");
    op.f == "dequeue" && done.kind == Type::Ok && !is_empty
}

fn describe_last((op, done): (Op, Completion)) -> String {
    format!("the last {} does not succeed: {}", op.f, done.note)
}

fn describe_probe(op: &Op, server: Option<usize>, done: &Completion) -> String {
    let mut text = format!("`{}` ", op.f);
    if let Some(key) = &op.key {
        text += &format!("of key {key} ");
    } else if !op.value.is_nil() {
        push_json(&op.value, &mut text);
        text.push(' ');
    }
    text.extend(server.map(|index| format!("through client {index} ")));
    text += "worked before, but does not succeed after the faults";
    if !done.note.is_empty() {
        text += &format!(": {}", done.note);
    }
    text
}

/// A set may be returned in any order.
fn without_order(result: Value) -> Value {
    match result {
        Value::List(elements) => Value::set(elements),
        other => other,
    }
}
