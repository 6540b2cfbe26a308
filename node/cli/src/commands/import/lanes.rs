//! Sends an import's entries concurrently over *lanes*. A lane is a task that sends one entry at a time. A key always
//! uses the same lane, so its entries keep their order.
//!
//! Entries return their share of the byte budget in input order. An entry that is being retried therefore slows the
//! import down. Otherwise later entries would keep a node overloaded until that entry's deadline.

use super::entries::{BudgetedEntry, Entry};
use super::{LineError, Tally};
use crate::commands::exit::{CommandError, Exit};
use crate::commands::output::Progress;
use tokio::sync::{Notify, mpsc, oneshot};
use understudy_client::{RequestId, Sequence, check, v1};

/// The maximum number of entries queued in a lane.
const LANE_MAX: usize = 4;
/// The maximum number of results that are not yet counted.
const RESULTS_MAX: usize = 1_024;
/// The maximum number of entries that are dispatched after the oldest unfinished one.
const WINDOW_MAX: usize = 32_768;

#[derive(Clone, Copy, Debug)]
pub struct LoadOptions {
    /// Entries in flight at once.
    pub parallel: usize,
    /// The id of the first entry.
    pub first: Option<RequestId>,
}

/// Dispatches entries, sends them and counts the results, all concurrently. If one stage waited for another, the full
/// queues between them would deadlock.
pub async fn load<S, F>(
    options: LoadOptions,
    mut entries: mpsc::Receiver<BudgetedEntry>,
    send: S,
    tally: &mut Tally,
) where
    S: Fn(Job) -> F + Clone + Send + 'static,
    F: Future<Output = Result<bool, LineError>> + Send,
{
    let (results_tx, mut results) = mpsc::channel(RESULTS_MAX);
    let (to_lanes, lanes) = lanes(options.parallel, &send, &results_tx);
    let stop = Notify::new();
    let (window_tx, mut window) = mpsc::channel(WINDOW_MAX);
    let feeding = async {
        let mut read = 0;
        loop {
            let entry = tokio::select! {
                biased;
                () = stop.notified() => break,
                entry = entries.recv() => entry,
            };
            let Some((entry, permit)) = entry else { break };
            read = entry.number;
            let (unfinished, finished) = oneshot::channel();
            dispatch(options.first, &to_lanes, entry, unfinished, &results_tx).await;
            // The receiver lives until this sender is dropped.
            let _ = window_tx.send((finished, permit)).await;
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
    pub line: u64,
    pub ops: Vec<v1::Op>,
    pub id: Option<RequestId>,
}

/// The result of an entry: an error, or whether the request was a duplicate.
#[derive(Debug)]
pub struct EntryResult {
    pub line: u64,
    pub result: Result<bool, LineError>,
    pub is_expired: bool,
}

/// Dropped when the entry has its result.
type Unfinished = oneshot::Sender<()>;
type ToLanes = Vec<mpsc::Sender<(Job, Unfinished)>>;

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
    let lane = |_| {
        let (sender, mut jobs) = mpsc::channel::<(Job, Unfinished)>(LANE_MAX);
        let (send, results_tx) = (send.clone(), results_tx.clone());
        let task = tokio::spawn(async move {
            while let Some((job, unfinished)) = jobs.recv().await {
                let (line, is_expired) = (
                    job.line,
                    super::expiry::is_over(&job.ops, understudy_runtime::clock::unix_ms()),
                );
                let result = send(job).await;
                drop(unfinished);
                if results_tx
                    .send(EntryResult {
                        line,
                        result,
                        is_expired,
                    })
                    .await
                    .is_err()
                {
                    return;
                }
            }
        });
        (sender, task)
    };
    (0..count).map(lane).unzip()
}

async fn dispatch(
    first: Option<RequestId>,
    lanes: &ToLanes,
    entry: Entry,
    unfinished: Unfinished,
    results_tx: &mpsc::Sender<EntryResult>,
) {
    let job = match job(first, entry) {
        Ok(job) => job,
        // The receiver lives until this sender is dropped, so the send cannot fail.
        Err(done) => return drop(results_tx.send(done).await),
    };
    let key = job.ops.first().and_then(check::op_key);
    let lane = key.map_or(0, |key| {
        understudy_proto::shard_of_key::shard_index(key, lanes.len() as u32)
    });
    // A lane only ends when its sender is dropped.
    let _ = lanes[lane as usize].send((job, unfinished)).await;
}

fn job(first: Option<RequestId>, entry: Entry) -> Result<Job, EntryResult> {
    let Entry { number, line, ops } = entry;
    let ops = ops.map_err(|why| {
        let what = format!("line {line}: {why}");
        EntryResult {
            line,
            result: Err(CommandError::new(Exit::Failed, what, "", "").into()),
            is_expired: false,
        }
    })?;
    let id = first.map(|first| RequestId {
        client: first.client,
        sequence: Sequence(first.sequence.0.saturating_add(number - 1)),
    });
    Ok(Job { line, ops, id })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
    use tokio::sync::Semaphore;

    fn entry(number: u64) -> Entry {
        Entry {
            number,
            line: number + 1,
            ops: super::super::entries::parse_ops(
                &format!(r#"{{"key": "k{number}", "value": "1"}}"#),
                None,
            ),
        }
    }

    /// Responds only when all tasks are blocked, like a slow cluster, so that every queue fills up.
    #[tokio::test]
    async fn full_queues_do_not_deadlock() {
        const LINES: u64 = 30_000;
        let options = LoadOptions {
            parallel: 4_096,
            first: None,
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
        tokio::join!(load(options, entries, send, &mut tally), answering);
        assert_eq!((tally.lines, tally.loaded), (LINES, LINES));
    }

    #[test]
    fn entries_get_the_numbers_after_the_first_id() {
        let first: RequestId = "00000000-0000-0000-0000-000000000001:10".parse().unwrap();
        let third = job(Some(first), entry(3)).unwrap();
        assert_eq!(third.id.unwrap().sequence, Sequence(12));
        let wrong = Entry {
            ops: Err("nonsense".to_string()),
            ..entry(4)
        };
        let wrong = job(Some(first), wrong).unwrap_err();
        assert_eq!(
            wrong.result.unwrap_err().error.to_string(),
            "error: line 5: nonsense"
        );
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
            first: None,
        };
        let mut tally = Tally::default();
        tokio::join!(load(options, entries, send, &mut tally), responding);
        assert_eq!((tally.loaded, budget.available_permits()), (4, 4));
    }
}
