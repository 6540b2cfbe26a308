//! A write load that a fault must not disturb: clients write without pause, and no write may fail.

use crate::polling::{Polling, pause};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;
use understudy_client::Client;

const CLIENTS: u64 = 8;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Clients that write without pause, each its own keys.
pub struct Load {
    stop: Arc<AtomicBool>,
    count: Arc<AtomicU64>,
    clients: JoinSet<Result<u64, String>>,
}

impl Load {
    pub fn start(client: &Client, namespace: &str) -> Load {
        let (stop, count) = (
            Arc::new(AtomicBool::new(false)),
            Arc::new(AtomicU64::new(0)),
        );
        let mut clients = JoinSet::new();
        for number in 0..CLIENTS {
            let namespace = client.namespace(namespace);
            let (stop, count) = (stop.clone(), count.clone());
            clients.spawn(async move {
                let mut written = 0;
                while !stop.load(Ordering::Relaxed) {
                    let key = format!("{number}/{written}");
                    let done = namespace.put(key.clone(), key).send().await;
                    // A test that waits for more writes fails before it collects this error.
                    done.map_err(|failure| format!("write {written}: {failure}"))
                        .inspect_err(|error| eprintln!("client {number}: {error}"))?;
                    written += 1;
                    count.fetch_add(1, Ordering::Relaxed);
                }
                Ok(written)
            });
        }
        Load {
            stop,
            count,
            clients,
        }
    }

    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    pub async fn wait_for_writes(&self, writes: u64) {
        let target = self.count() + writes;
        let polling = Polling::every_ms(20, TIMEOUT);
        while self.count() < target {
            pause!(polling, "writes are acknowledged");
        }
    }

    /// Stops the load and returns the number of writes. Panics if any write failed.
    pub async fn end(mut self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = 0;
        while let Some(ended) = self.clients.join_next().await {
            all += ended.unwrap().expect("no write fails");
        }
        all
    }

    /// Stops the load, and checks that every acknowledged write can be read.
    pub async fn end_and_count(self, client: &Client, namespace: &str) {
        let written = self.end().await;
        let mut there = 0;
        let mut scan = client.namespace(namespace).scan().page_size(10_000);
        while let Some(page) = scan.next_page().await.unwrap() {
            there += page.objects.len() as u64;
        }
        assert_eq!(there, written, "every acknowledged write is there");
    }
}
