//! Measures the server CPU time of a put while many watches are open on other prefixes.
//!
//! One client sends one put at a time. The figure includes the watches' idle cost, which is also reported separately. At the end, every
//! watch must see a write to its own prefix.

use super::{cpu_percent, settle};
use crate::figures::{Measured, SERVER_CPU};
use crate::load::{Dataset, Timing, VALUE_BYTES, run};
use crate::understudy::{LONG_DEADLINE, NAMESPACE, Op, Understudy, apply};
use anyhow::{Context, bail, ensure};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use understudy_client::{Event, Namespace};

/// The watch tasks, which are cancelled when the set is dropped.
type Watches = JoinSet<anyhow::Result<()>>;

/// One write fires all watches, so `count` must not exceed the operations of a request.
pub async fn measure(
    understudy: &Understudy,
    count: usize,
    timing: Timing,
) -> anyhow::Result<Measured> {
    settle(understudy).await?;
    let namespace = understudy.namespace().await?;
    let watches = timeout(LONG_DEADLINE, open(&namespace, count)).await;
    let watches = watches.context("opening the watches timed out")??;
    tokio::time::sleep(timing.warm_up).await;
    let idle = cpu_percent(understudy, timing.measured).await?;
    let callers = understudy.callers(1, 1, NAMESPACE, Op::Put).await?;
    let data = Dataset::new(VALUE_BYTES);
    let mut measured = run(callers, &data, timing, || understudy.usage()).await?;
    if count > 0 {
        fire(&namespace, watches).await?;
    }
    measured.retain(|(figure, _)| *figure == SERVER_CPU);
    measured.push(("idle CPU %", idle));
    Ok(measured)
}

/// Opens the watches, and waits until each has received progress from every shard.
async fn open(namespace: &Namespace, count: usize) -> anyhow::Result<Watches> {
    let shards = namespace.route().await?.shard_count() as usize;
    let (opened, mut open) = mpsc::channel(count + 1);
    let mut watches = Watches::new();
    for number in 0..count {
        watches.spawn(watch(namespace.clone(), number, shards, opened.clone()));
    }
    for _ in 0..count {
        tokio::select! {
            _ = open.recv() => {}
            Some(ended) = watches.join_next() => {
                ended??;
                bail!("a watch saw a change before any was made");
            }
        }
    }
    Ok(watches)
}

/// Returns `Ok` when the watch sees the change of its own key. Any other change is an error.
async fn watch(
    namespace: Namespace,
    number: usize,
    shards: usize,
    opened: mpsc::Sender<()>,
) -> anyhow::Result<()> {
    let mut watch = namespace.watch(prefix(number));
    let mut opened = Some(opened);
    loop {
        match watch.next().await.context("a watch")? {
            Event::Progress(positions) => {
                if let Some(opened) = opened.take_if(|_| positions.len() == shards) {
                    opened.send(()).await?;
                }
            }
            Event::Change(change) => {
                let keys: Vec<_> = change.changes.iter().map(|one| &one.key[..]).collect();
                let is_own = keys == [key(number).as_bytes()];
                ensure!(is_own, "watch {number} saw other keys than its own");
                return Ok(());
            }
            // A watch that reconnects before it has all positions reports gaps. Nothing has been written yet.
            Event::Gap { .. } if opened.is_some() => {}
            Event::Gap { shard, .. } => bail!("watch {number} has a gap in shard {shard}"),
        }
    }
}

async fn fire(namespace: &Namespace, mut watches: Watches) -> anyhow::Result<()> {
    let keys = (0..watches.len()).map(key);
    apply(keys.fold(namespace.transaction(), |write, key| write.put(key, "x"))).await?;
    let all = async {
        while let Some(ended) = watches.join_next().await {
            ended??;
        }
        anyhow::Ok(())
    };
    let fired = timeout(LONG_DEADLINE, all).await;
    fired.with_context(|| format!("{} watches did not see their write", watches.len()))?
}

/// Returns a watch's prefix. The prefix has no shard tag, so the watch covers all shards.
fn prefix(number: usize) -> String {
    format!("watched/{number:04}/")
}

/// Returns the key that triggers a watch. All these keys share a tag, and therefore a shard.
fn key(number: usize) -> String {
    format!("{}{{fired}}", prefix(number))
}
