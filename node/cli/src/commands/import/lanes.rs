//! Sends an import's entries concurrently over *lanes*. A lane is a task that sends one entry at a time. A key always
//! uses the same lane, so its entries keep their order.
//!
//! Entries return their share of the byte budget in input order. An entry that is being retried therefore slows the
//! import down. Otherwise later entries would keep a node overloaded until that entry's deadline.
//!
//! Each lane counts the lines of each of its keys. This is the only memory that grows with the input.

use super::entries::{Entry, Kind};
use super::lookahead::Lookahead;
use super::sender::LineError;
use super::tally::Tally;
use crate::commands::exit::{CommandError, Exit};
use crate::commands::output::Progress;
use bytes::Bytes;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use tokio::sync::{Notify, mpsc, oneshot};
use understudy_client::v1::op;
use understudy_client::{check, v1};
use understudy_proto::shard_of_key::shard_index;
use understudy_runtime::clock;
use xxhash_rust::xxh3::xxh3_64;

/// The maximum number of entries queued in a lane.
const LANE_MAX: usize = 4;
/// The maximum number of results that are not yet counted.
const RESULTS_MAX: usize = 1_024;

#[derive(Clone, Copy, Debug)]
pub struct LoadOptions {
    /// Entries in flight at once.
    pub parallel: usize,
    /// The maximum number of entries from the oldest unfinished one to the newest one that is dispatched.
    pub window: usize,
}

/// Dispatches entries, sends them and counts the results, all concurrently. If one stage waited for another, the full
/// queues between them would deadlock.
pub async fn load<S, F>(options: LoadOptions, mut entries: Lookahead, send: S, tally: &mut Tally)
where
    S: Fn(Job) -> F + Clone + Send + 'static,
    F: Future<Output = Result<bool, LineError>> + Send,
{
    let (results_tx, mut results) = mpsc::channel(RESULTS_MAX);
    let (to_lanes, lanes) = lanes(options.parallel, &send, &results_tx);
    let stop = Notify::new();
    // The oldest unfinished entry has left the channel.
    let (window_tx, mut window) = mpsc::channel(options.window.max(2) - 1);
    let feeding = async {
        let mut read = 0;
        // The receiver lives until this sender is dropped.
        while let Ok(slot) = window_tx.reserve().await {
            let entry = tokio::select! {
                biased;
                () = stop.notified() => break,
                entry = entries.next() => entry,
            };
            let Some((entry, permit)) = entry else { break };
            read = entry.number;
            let (unfinished, finished) = oneshot::channel();
            dispatch(&to_lanes, entry, unfinished, &results_tx).await;
            slot.send((finished, permit));
        }
        // The lanes end when their senders are dropped, and the results channel closes with the last lane.
        drop((to_lanes, results_tx, window_tx));
        read
    };
    let counting = async {
        let mut progress = Progress::new();
        while let Some(done) = results.recv().await {
            tally.record(done);
            if tally.stop.is_some() {
                stop.notify_one();
            }
            progress.update(|| format!("{} lines loaded, {} failed", tally.loaded, tally.failed));
        }
    };
    let releasing = async {
        while let Some((finished, permit)) = window.recv().await {
            let _ = finished.await;
            drop(permit);
        }
    };
    let (read, (), ()) = tokio::join!(feeding, counting, releasing);
    tally.lines = read;
    for lane in lanes {
        // A lane only ends with its channel.
        let _ = lane.await;
    }
}

/// An entry that is ready to send.
#[derive(Debug)]
pub struct Job {
    pub number: u64,
    pub line: u64,
    /// The key of all operations.
    pub key: Bytes,
    /// The number of earlier lines with this key whose outcome is stored.
    pub occurrence: u64,
    pub ops: Vec<v1::Op>,
}

#[derive(Debug)]
pub struct EntryResult {
    pub line: u64,
    pub status: Status,
    pub is_expired: bool,
    /// Whether the line is an `add` or an `append`, whose effect would double if it ran twice.
    pub is_cumulative: bool,
    /// The key, if the line is an object that replaces the result of an earlier line.
    pub replaces: Option<Bytes>,
}

#[derive(Debug)]
pub enum Status {
    Loaded {
        is_duplicate: bool,
    },
    Failed(LineError),
    /// The import stopped before the entry was sent.
    Skipped,
    /// A row that was sent earlier has turned out to have ambiguous numbers.
    Ambiguous {
        count: u64,
        why: String,
    },
}

/// Dropped when the entry has its result.
type Unfinished = oneshot::Sender<()>;
type ToLanes = Vec<mpsc::Sender<(Job, Kind, Unfinished)>>;

/// Spawns the lanes, and returns their senders and tasks.
fn lanes<S, F>(
    count: usize,
    send: &S,
    results_tx: &mpsc::Sender<EntryResult>,
) -> (ToLanes, Vec<tokio::task::JoinHandle<()>>)
where
    S: Fn(Job) -> F + Clone + Send + 'static,
    F: Future<Output = Result<bool, LineError>> + Send,
{
    let is_stopped = Arc::new(AtomicBool::new(false));
    let lane = |_| {
        let (sender, mut jobs) = mpsc::channel::<(Job, Kind, Unfinished)>(LANE_MAX);
        let (send, results_tx, is_stopped) = (send.clone(), results_tx.clone(), is_stopped.clone());
        let task = tokio::spawn(async move {
            // The counts by the hash of the key. Two keys with one hash would only share their count.
            let mut occurrences = HashMap::<u64, u64>::new();
            while let Some((mut job, kind, unfinished)) = jobs.recv().await {
                let occurrence = occurrences.entry(xxh3_64(&job.key)).or_default();
                job.occurrence = *occurrence;
                let mut result = EntryResult::skipped(&job, kind);
                // No line may overtake one with the same key whose outcome is unknown.
                if !is_stopped.load(SeqCst) {
                    result.status = match send(job).await {
                        Ok(is_duplicate) => {
                            *occurrence += 1;
                            Status::Loaded { is_duplicate }
                        }
                        Err(failed) => {
                            *occurrence += u64::from(failed.is_stored);
                            is_stopped.fetch_or(failed.stop.is_some(), SeqCst);
                            Status::Failed(failed)
                        }
                    };
                }
                drop(unfinished);
                if results_tx.send(result).await.is_err() {
                    return;
                }
            }
        });
        (sender, task)
    };
    (0..count).map(lane).unzip()
}

impl EntryResult {
    fn skipped(job: &Job, kind: Kind) -> EntryResult {
        let adds = |op: &v1::Op| matches!(op.kind, Some(op::Kind::Add(_) | op::Kind::Append(_)));
        EntryResult {
            line: job.line,
            status: Status::Skipped,
            is_expired: super::expiry::is_over(&job.ops, clock::unix_ms()),
            is_cumulative: kind == Kind::Operation && job.ops.iter().any(adds),
            replaces: (kind == Kind::Object && job.occurrence > 0).then(|| job.key.clone()),
        }
    }

    fn invalid(line: u64, kind: Kind, why: String) -> EntryResult {
        let status = match kind {
            Kind::Ambiguous { count } => Status::Ambiguous { count, why },
            _ => {
                let what = format!("line {line}: {why}");
                Status::Failed(CommandError::new(Exit::Failed, what, "", "").into())
            }
        };
        EntryResult {
            line,
            status,
            is_expired: false,
            is_cumulative: false,
            replaces: None,
        }
    }
}

async fn dispatch(
    lanes: &ToLanes,
    entry: Entry,
    unfinished: Unfinished,
    results_tx: &mpsc::Sender<EntryResult>,
) {
    let ops = match entry.ops {
        Ok(ops) => ops,
        Err(why) => {
            let result = EntryResult::invalid(entry.line, entry.kind, why);
            // The receiver lives until this sender is dropped, so the send cannot fail.
            return drop(results_tx.send(result).await);
        }
    };
    let key = ops.first().and_then(check::op_key);
    let job = Job {
        number: entry.number,
        line: entry.line,
        key: key.cloned().unwrap_or_default(),
        occurrence: 0,
        ops,
    };
    let lane = &lanes[shard_index(&job.key, lanes.len() as u32) as usize];
    // A lane only ends when its sender is dropped.
    let _ = lane.send((job, entry.kind, unfinished)).await;
}

#[cfg(test)]
mod tests {
    use super::super::identity::WINDOW_MAX;
    use super::super::sender::Stop;
    use super::*;
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
    use tokio::sync::Semaphore;

    fn entry(number: u64) -> Entry {
        let text = format!(r#"{{"key": "k{number}", "value": "1"}}"#);
        Entry::parse(number, number + 1, Ok(text), None)
    }

    /// Responds only when all tasks are blocked, like a slow cluster, so that every queue fills up.
    #[tokio::test]
    async fn full_queues_do_not_deadlock() {
        const LINES: u64 = 30_000;
        let options = LoadOptions {
            parallel: 4_096,
            window: WINDOW_MAX,
        };
        let (read, entries) = mpsc::channel(100);
        let permit = Arc::new(Semaphore::new(LINES as usize));
        tokio::spawn(async move {
            for number in 1..=LINES {
                let permit = permit.clone().acquire_owned().await.unwrap();
                read.send((entry(number), permit)).await.unwrap();
            }
        });
        let responses = Arc::new(Semaphore::new(0));
        let begun = Arc::new(AtomicU64::new(0));
        let send = {
            let (responses, begun) = (responses.clone(), begun.clone());
            move |_| {
                let (responses, begun) = (responses.clone(), begun.clone());
                async move {
                    begun.fetch_add(1, Relaxed);
                    responses.acquire().await.unwrap().forget();
                    Ok(false)
                }
            }
        };
        let mut tally = Tally::default();
        let answering = async {
            let mut before = 0;
            while before < LINES {
                // On one thread, after this many yields every runnable task has run.
                for _ in 0..2_000 {
                    tokio::task::yield_now().await;
                }
                let now = begun.load(Relaxed);
                assert!(now > before, "stalled after {now} of {LINES} lines");
                responses.add_permits((now - before) as usize);
                before = now;
            }
        };
        let entries = Lookahead::new(entries, false);
        tokio::join!(load(options, entries, send, &mut tally), answering);
        assert_eq!((tally.lines, tally.loaded), (LINES, LINES));
    }

    #[tokio::test]
    async fn no_line_beyond_the_window_of_a_stopped_line_is_sent() {
        let (read, entries) = mpsc::channel(100);
        let budget = Arc::new(Semaphore::new(100));
        for number in 1..=100 {
            let permit = budget.clone().acquire_owned().await.unwrap();
            read.send((entry(number), permit)).await.unwrap();
        }
        drop(read);
        let send = |job: Job| async move {
            if job.number > 1 {
                return Ok(false);
            }
            for _ in 0..1_000 {
                tokio::task::yield_now().await;
            }
            Err(LineError {
                stop: Some(Stop::Interrupted),
                ..CommandError::new(Exit::Unknown, "line", "", "").into()
            })
        };
        let options = LoadOptions {
            parallel: 4_096,
            window: 10,
        };
        let mut tally = Tally::default();
        load(options, Lookahead::new(entries, false), send, &mut tally).await;
        assert_eq!((tally.loaded, tally.failed), (9, 1));
    }

    #[tokio::test]
    async fn an_unfinished_entry_keeps_the_budget_of_later_entries() {
        let budget = Arc::new(Semaphore::new(4));
        let (read, entries) = mpsc::channel(4);
        for number in 1..=4 {
            let permit = budget.clone().acquire_owned().await.unwrap();
            read.send((entry(number), permit)).await.unwrap();
        }
        drop(read);
        let (response, begun) = (Arc::new(Notify::new()), Arc::new(AtomicU64::new(0)));
        let send = {
            let (response, begun) = (response.clone(), begun.clone());
            move |job: Job| {
                let response = response.clone();
                begun.fetch_add(1, Relaxed);
                async move {
                    if job.line == entry(2).line {
                        response.notified().await;
                    }
                    Ok(false)
                }
            }
        };
        let responding = async {
            for _ in 0..100 {
                tokio::task::yield_now().await;
            }
            assert_eq!((begun.load(Relaxed), budget.available_permits()), (4, 1));
            response.notify_one();
        };
        let options = LoadOptions {
            parallel: 256,
            window: WINDOW_MAX,
        };
        let entries = Lookahead::new(entries, false);
        let mut tally = Tally::default();
        tokio::join!(load(options, entries, send, &mut tally), responding);
        assert_eq!((tally.loaded, budget.available_permits()), (4, 4));
    }
}
