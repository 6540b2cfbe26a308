//! The status page and metrics of a relay's admin port: the state's log position, the subscribers, and problems with
//! the upstream server.

use super::hub::Hub;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::gauge::ConstGauge;
use serde_json::{Value, json};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::timeout;
use understudy_client::{Error, Subscriber};
use understudy_runtime::admin::{Admin, Readiness};

/// The interval at which the upstream connection's health is checked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The name of the health condition that reports why no updates arrive.
pub const FEED: &str = "feed";

pub fn register(admin: &Admin, hub: &Arc<Hub>, namespace: &str) {
    let metrics = RelayMetrics(Arc::downgrade(hub));
    admin.register(|registry| registry.register_collector(Box::new(metrics)));
    let (weak, namespace) = (Arc::downgrade(hub), namespace.to_string());
    admin.set_status(move || match weak.upgrade() {
        Some(hub) => status(&hub, &namespace),
        None => json!({ "role": "relay", "state": "stopped" }),
    });
}

fn status(hub: &Hub, namespace: &str) -> Value {
    let (position, age) = hub.position_and_age();
    let (subscribers, _) = hub.feed.list();
    json!({
        "role": "relay",
        "relay": hub.id().to_string(),
        "namespace": namespace,
        "through": position.map(|at| json!({ "epoch": at.epoch.0, "version": at.version.0 })),
        "age_ms": age.map(|age| age.as_millis() as u64),
        "subscribers": subscribers.iter().filter(|each| !each.relay).count(),
        "relays": subscribers.iter().filter(|each| each.relay).count(),
        "open_updates": hub.feed.offers().len(),
    })
}

/// Marks the relay as ready, which it stays however stale its state gets, and keeps the feed's health condition
/// current. Returns only if the subscription ends, which is a bug.
pub async fn watch(admin: &Admin, subscriber: &Subscriber) -> Error {
    admin.set_readiness(Readiness::Ready);
    loop {
        match subscriber.trouble() {
            Some(why) => admin.set_warning(FEED, why.to_string()),
            None => admin.clear(FEED),
        }
        let failure = async {
            loop {
                if let Err(error) = subscriber.changed().await {
                    return error;
                }
            }
        };
        if let Ok(error) = timeout(POLL_INTERVAL, failure).await {
            return error;
        }
    }
}

/// Reads the hub's state at each scrape, so that nothing is counted twice.
#[derive(Debug)]
struct RelayMetrics(Weak<Hub>);

impl Collector for RelayMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let Some(hub) = self.0.upgrade() else {
            return Ok(());
        };
        let (subscribers, _) = hub.feed.list();
        let (_, age) = hub.position_and_age();
        let mut gauges = vec![
            (
                "relay_subscribers",
                "Subscribers of this relay, including those of downstream relays",
                subscribers.iter().filter(|each| !each.relay).count() as f64,
            ),
            (
                "relay_open_updates",
                "Updates that subscribers still have to accept before they take effect",
                hub.feed.offers().len() as f64,
            ),
        ];
        if let Some(age) = age {
            gauges.push((
                "relay_age_seconds",
                "Upper bound on the staleness of the relay's data. It grows while the relay is disconnected",
                age.as_secs_f64(),
            ));
        }
        for (name, help, value) in gauges {
            let gauge = ConstGauge::new(value);
            let encoder = encoder.encode_descriptor(name, help, None, gauge.metric_type())?;
            gauge.encode(encoder)?;
        }
        Ok(())
    }
}
