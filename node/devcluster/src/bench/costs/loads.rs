//! Runs the loads to which the costs are fitted. The loads vary one factor at a time, so that the costs can be separated.

use super::NAMESPACE;
use super::fit::{Load, Measured};
use crate::local_cluster::TemporaryCluster;
use crate::local_cluster::bulk_load;
use crate::measure::procfs;
use crate::terminal::note;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use understudy_client::{Client, Namespace};

const fn load(clients: u32, updates: bool, operations: u32, value_bytes: u32) -> Load {
    Load {
        clients,
        updates,
        operations,
        value_bytes,
    }
}

/// A single reader on an otherwise idle cluster. Its latency consists of CPU time and thread wake-ups only.
pub const ONE_READER: Load = load(1, false, 1, 256);

pub const LOADS: [Load; 7] = [
    ONE_READER,
    load(24, false, 1, 256),
    load(24, false, 20, 256),
    load(1, true, 1, 256),
    load(24, true, 1, 256),
    load(24, true, 20, 256),
    load(12, true, 1, 32 * 1024),
];

/// The number of key groups. The keys of a group share a tag, which keeps them in one shard.
const GROUPS: u64 = 500;
const OBJECTS_PER_GROUP: u64 = 20;
const WARM_UP: Duration = Duration::from_millis(500);
const DEADLINE: Duration = Duration::from_secs(20);

/// Runs each load for `seconds`, one after the other.
pub async fn measure(
    local: &TemporaryCluster,
    client: &Client,
    seconds: f64,
) -> anyhow::Result<Vec<Measured>> {
    let namespace = client.namespace(NAMESPACE);
    let rows =
        (0..GROUPS).flat_map(|group| (0..OBJECTS_PER_GROUP).map(move |index| (group, index)));
    let rows = rows.map(|(group, index)| (key(group, index), Bytes::from(vec![b'v'; 256])));
    bulk_load::load(&namespace, rows).await?;
    sleep(WARM_UP).await;
    let duration = Duration::from_secs_f64(seconds);
    let pids = local.node_pids();
    // The nodes' idle CPU time is subtracted from every load.
    let before = procfs::cpu_time(&pids)?;
    sleep(duration).await;
    let idle = procfs::cpu_time(&pids)?.saturating_sub(before);
    let mut measured = Vec::new();
    for load in LOADS {
        note!("  {load}");
        measured.push(measure_load(local, load, duration, idle).await?);
    }
    Ok(measured)
}

async fn measure_load(
    local: &TemporaryCluster,
    load: Load,
    duration: Duration,
    idle: Duration,
) -> anyhow::Result<Measured> {
    let done = Arc::new(AtomicU64::new(0));
    let mut workers = JoinSet::new();
    for number in 0..load.clients {
        // Each client has its own connections, like a separate application.
        let client = Client::connect(local.endpoints()).await?;
        let worker = Worker {
            namespace: client.namespace(NAMESPACE),
            load,
            group: u64::from(number) * GROUPS / u64::from(load.clients),
            done: done.clone(),
        };
        workers.spawn(worker.run());
    }
    sleep(WARM_UP).await;
    let (pids, own) = (local.node_pids(), [std::process::id()]);
    let (started, first) = (Instant::now(), done.load(Relaxed));
    let (servers, client) = (procfs::cpu_time(&pids)?, procfs::cpu_time(&own)?);
    tokio::select! {
        () = wait_for_progress(duration, &done, first) => {}
        Some(joined) = workers.join_next() => {
            // A worker returns only on an error.
            joined??;
        }
    }
    let (servers_now, client_now) = (procfs::cpu_time(&pids)?, procfs::cpu_time(&own)?);
    let count = done.load(Relaxed) - first;
    let took = started.elapsed();
    let idle = idle.mul_f64(took.div_duration_f64(duration));
    let mean_us = |used: Duration| used.as_secs_f64() * 1e6 / count as f64;
    Ok(Measured {
        load,
        per_second: count as f64 / took.as_secs_f64(),
        cpu_us: mean_us((servers_now.saturating_sub(servers)).saturating_sub(idle)),
        client_us: mean_us(client_now.saturating_sub(client)),
    })
}

/// Waits for `duration`, and again while the count `done` stays at `first`, because a disk can stall for longer than a
/// short measurement. A lasting stall ends the measurement through the workers' [`DEADLINE`].
async fn wait_for_progress(duration: Duration, done: &AtomicU64, first: u64) {
    sleep(duration).await;
    while done.load(Relaxed) == first {
        sleep(duration).await;
    }
}

/// A client with one transaction in flight.
struct Worker {
    namespace: Namespace,
    load: Load,
    group: u64,
    done: Arc<AtomicU64>,
}

impl Worker {
    async fn run(mut self) -> anyhow::Result<()> {
        let value = Bytes::from(vec![b'v'; self.load.value_bytes as usize]);
        loop {
            self.group = (self.group + 1) % GROUPS;
            let keys = (0..u64::from(self.load.operations)).map(|index| key(self.group, index));
            if self.load.updates {
                let write = self.namespace.transaction().deadline(DEADLINE);
                keys.fold(write, |write, key| write.put(key, value.clone()))
                    .await?;
            } else {
                self.namespace.read(keys).deadline(DEADLINE).await?;
            }
            self.done.fetch_add(1, Relaxed);
        }
    }
}

fn key(group: u64, index: u64) -> Bytes {
    format!("{{{group}}}{index}").into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::timeout;

    #[tokio::test]
    async fn a_measurement_continues_until_a_transaction_completes() {
        let (duration, done) = (Duration::from_millis(1), AtomicU64::new(7));
        let mut measurement = std::pin::pin!(wait_for_progress(duration, &done, 7));
        assert!(timeout(50 * duration, &mut measurement).await.is_err());
        done.fetch_add(1, Relaxed);
        measurement.await;
    }
}
