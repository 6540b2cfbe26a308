//! Ends leases that nobody renewed, where the primary is.

use super::ask::Unanswered;
use super::asker::Asker;
use super::{EtcdServer, NAMESPACE};
use futures::StreamExt;
use std::time::Duration;
use tokio::time::sleep;
use tonic::Status;
use understudy_etcd::messages::Expiry;
use understudy_etcd::messages::command::Kind;
use understudy_etcd::{all_leases, lease_of};
use understudy_ports::access::Who;
use understudy_ports::clock;
use understudy_proto::Epoch;
use understudy_protocol::time::{Duration as Length, Instant};

/// How often it is looked for leases that are over, as in etcd.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Later than that this node stood still.
const LATE: Length = Length::from_millis(250);
const ASKED_AT_ONCE: usize = 16;

/// Ends leases for as long as the node runs.
pub async fn run(server: EtcdServer) {
    let leases = &server.node.leases;
    let mut looked = clock::now();
    loop {
        sleep(LOOK_EVERY).await;
        server.pasts.forget();
        let now = clock::now();
        let late = now.since(looked + Length::from_millis(LOOK_EVERY.as_millis() as u64));
        if late > LATE {
            leases.stood_still(late);
        }
        match server.epoch_here() {
            None => leases.clear(),
            Some(epoch) if leases.is_of(epoch) => server.end_leases(epoch, now).await,
            // What was noted stays: a grant on its way is not in the shard yet.
            Some(epoch) => server.load_leases(epoch).await,
        }
        // Ending them may take long, and nobody was kept from renewing meanwhile.
        looked = clock::now();
    }
}

impl EtcdServer {
    /// The epoch in which this process is the primary of the namespace.
    fn epoch_here(&self) -> Option<Epoch> {
        let directory = self.node.directory.read();
        let namespace = directory.namespace(NAMESPACE)?;
        let row = directory.shard(namespace.shard(0)?)?;
        (namespace.is_distribution() && row.primary == Some(self.node.me)).then_some(row.epoch)
    }

    /// The leases that the shard has, and the whole time of each, in seconds.
    pub(super) async fn leases(&self, who: &Who) -> Result<Vec<(i64, i64)>, Status> {
        let found = self.scan(who, &all_leases()).await?;
        let leases = found.into_iter().filter_map(|(key, lease)| {
            let ttl = std::str::from_utf8(&lease.value).ok()?.parse().ok()?;
            Some((lease_of(&key)?, ttl))
        });
        Ok(leases.collect())
    }

    /// One that is granted meanwhile is noted on its way.
    async fn load_leases(&self, epoch: Epoch) {
        if let Ok(found) = self.leases(&self.node.access.itself()).await {
            let found = found.into_iter();
            self.node.leases.load(epoch, found, clock::now());
        }
    }

    async fn end_leases(&self, epoch: Epoch, now: Instant) {
        let ended = self.node.leases.take_ended(now);
        let me = Asker::plain(self.node.access.itself());
        let asking = ended.into_iter().map(|id| {
            let expiry = Expiry {
                lease: id,
                epoch: epoch.0,
            };
            let me = me.clone();
            async move {
                // An error without an answer: it is asked again at the next look.
                match self.end_lease(&me, Kind::Expire(expiry)).await {
                    Ok(_) | Err(Unanswered::Refused(_)) => self.node.leases.remove(id),
                    Err(Unanswered::Failed(_)) => {}
                }
            }
        });
        futures::stream::iter(asking)
            .buffer_unordered(ASKED_AT_ONCE)
            .collect::<()>()
            .await;
    }
}
