//! Measures the server CPU time of a put while many watches are open on other prefixes.
//!
//! One client sends one put at a time. The figure includes the watches' idle cost, which is also reported separately. At the end, every
//! watch must see a write to its own prefix.

use super::{DEADLINE, NAMESPACE, Sample, apply, cpu_percent, namespace};
use crate::load::{Dataset, Timing};
use crate::runner::{VALUE_BYTES, run};
use crate::understudy::{Op, Understudy};
use anyhow::{Context, bail, ensure};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use understudy_client::proto::limits::OPS_PER_REQUEST_MAX;
use understudy_client::{Event, Namespace};

const WATCHES: usize = 1_000;
const _: () = assert!(WATCHES <= OPS_PER_REQUEST_MAX, "one write fires them all");
const RATIO_AIM: f64 = 1.1;

/// The watch tasks, which are cancelled when the set is dropped.
type Watches = JoinSet<anyhow::Result<()>>;

pub async fn round(understudy: &Understudy, timing: Timing) -> anyhow::Result<Vec<Sample>> {
    let idle = cpu_percent(understudy, timing.measured).await?;
    let baseline = put_ms(understudy, timing).await?;
    let namespace = namespace(understudy).await?;
    let watches = timeout(DEADLINE, open(&namespace)).await;
    let watches = watches.context("opening the watches timed out")??;
    tokio::time::sleep(timing.warm_up).await;
    let watching = cpu_percent(understudy, timing.measured).await?;
    let with_watches = put_ms(understudy, timing).await?;
    fire(&namespace, watches).await?;
    Ok(vec![
        Sample::new("CPU of a put without watches", baseline, "ms"),
        Sample::new("CPU of a put beside 1,000 watches", with_watches, "ms"),
        Sample::new("ratio", with_watches / baseline, "times").aim(RATIO_AIM),
        Sample::new("CPU at rest without watches", idle, "% of a processor"),
        Sample::new("CPU at rest with them", watching, "% of a processor"),
    ])
}

async fn put_ms(understudy: &Understudy, timing: Timing) -> anyhow::Result<f64> {
    let callers = understudy.callers(1, 1, NAMESPACE, Op::Put).await?;
    let data = Dataset::new(VALUE_BYTES);
    let measured = run(callers, &data, timing, || understudy.usage()).await?;
    ensure!(
        measured.per_second > 0.0,
        "no put completed during the measurement"
    );
    Ok(measured.server_cpu_us.context("no CPU was measured")? / 1e3)
}

/// Opens the watches, and waits until each has received progress from every shard.
async fn open(namespace: &Namespace) -> anyhow::Result<Watches> {
    let shards = namespace.route().await?.shard_count() as usize;
    let (opened, mut open) = mpsc::channel(WATCHES);
    let mut watches = Watches::new();
    for number in 0..WATCHES {
        watches.spawn(watch(namespace.clone(), number, shards, opened.clone()));
    }
    for _ in 0..WATCHES {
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
            Event::Gap { shard, .. } => bail!("watch {number} has a gap in shard {shard}"),
        }
    }
}

async fn fire(namespace: &Namespace, mut watches: Watches) -> anyhow::Result<()> {
    let keys = (0..WATCHES).map(key);
    apply(keys.fold(namespace.transaction(), |write, key| write.put(key, "x"))).await?;
    let all = async {
        while let Some(ended) = watches.join_next().await {
            ended??;
        }
        anyhow::Ok(())
    };
    let fired = timeout(DEADLINE, all).await;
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
