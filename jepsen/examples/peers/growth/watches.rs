//! What a put costs the servers beside watches of prefixes that it does not touch.
//!
//! One client writes, one put at a time. What the watches use at rest is counted in, and also told by itself. In the end every watch
//! has to see a write of its own prefix.

use super::{DEADLINE, Found, NAMESPACE, apply, cpu_percent, namespace};
use crate::load::{Data, Span};
use crate::stage::{VALUE_BYTES, run};
use crate::understudy::{Understudy, What};
use anyhow::{Context, bail, ensure};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use understudy_client::proto::limits::OPS_PER_REQUEST_MAX;
use understudy_client::{Event, Namespace};

const WATCHES: usize = 1_000;
const _: () = assert!(WATCHES <= OPS_PER_REQUEST_MAX, "one write fires them all");
const RATIO_AIM: f64 = 1.1;

/// They end when this is dropped.
type Watches = JoinSet<anyhow::Result<()>>;

pub async fn round(understudy: &Understudy, span: Span) -> anyhow::Result<Vec<Found>> {
    let idle = cpu_percent(understudy, span.measured).await?;
    let alone = put_ms(understudy, span).await?;
    let namespace = namespace(understudy).await?;
    let watches = timeout(DEADLINE, open(&namespace)).await;
    let watches = watches.context("the watches are not all open in time")??;
    tokio::time::sleep(span.warm_up).await;
    let watching = cpu_percent(understudy, span.measured).await?;
    let beside = put_ms(understudy, span).await?;
    fire(&namespace, watches).await?;
    Ok(vec![
        Found::new("CPU of a put without watches", alone, "ms"),
        Found::new("CPU of a put beside 1,000 watches", beside, "ms"),
        Found::new("ratio", beside / alone, "times").aim(RATIO_AIM),
        Found::new("CPU at rest without watches", idle, "% of a processor"),
        Found::new("CPU at rest with them", watching, "% of a processor"),
    ])
}

async fn put_ms(understudy: &Understudy, span: Span) -> anyhow::Result<f64> {
    let callers = understudy.callers(1, 1, NAMESPACE, What::Put).await?;
    let data = Data::new(VALUE_BYTES);
    let measured = run(callers, &data, span, || understudy.used()).await?;
    ensure!(measured.per_second > 0.0, "no put was answered in time");
    Ok(measured.server_cpu_us.context("no CPU was measured")? / 1e3)
}

/// Until each has heard of every shard.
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

/// Ends well with the change of its key, and with nothing else.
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

/// It has no tag, so its keys may be in any shard.
fn prefix(number: usize) -> String {
    format!("watched/{number:04}/")
}

/// All of these are in one shard.
fn key(number: usize) -> String {
    format!("{}{{fired}}", prefix(number))
}
