//! Measures updates with consent, which take effect only if every subscriber accepts them. The subscribers are full clients with caches.

use super::arrivals::Arrivals;
use super::{Figure, NAMESPACE, Setup, TIMEOUT, VALUE_BYTES, figure, number_of, numbered};
use crate::measure::load::Latencies;
use anyhow::{bail, ensure};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use understudy_client::{Error, Settings, Subscriber, Subscription};

const SUBSCRIBERS: u32 = 100;
const PREFIX: &str = "consent/";
/// The consent timeout, which is longer than a healthy machine needs.
const CONSENT_TIMEOUT: Duration = Duration::from_secs(20);

pub async fn measure(setup: &Setup<'_>) -> anyhow::Result<Vec<Figure>> {
    let arrivals = Arc::new(Arrivals::default());
    let mut subscribers = JoinSet::new();
    for number in 0..SUBSCRIBERS {
        let subscriber = subscribe(setup, number).await?;
        subscribers.spawn(observe(subscriber, arrivals.clone()));
    }
    wait_registered(setup).await?;
    let (mut latency, mut spread) = (Latencies::default(), Latencies::default());
    for number in 1..=u64::from(setup.args.updates) {
        arrivals.expect(number, SUBSCRIBERS);
        let value = numbered(number, VALUE_BYTES);
        let write = setup.namespace.put(format!("{PREFIX}value"), value);
        let started = Instant::now();
        let written = write.deadline(TIMEOUT).consent(CONSENT_TIMEOUT).await?;
        latency.record(started.elapsed());
        ensure!(written.applied(), "an update was not applied: {written:?}");
        let (first, last) = tokio::select! {
            all = arrivals.wait_all() => all?,
            Some(joined) = subscribers.join_next() => return Err(joined?.into()),
        };
        spread.record(last - first);
    }
    let label = format!("{SUBSCRIBERS} subscribers with caches, with consent");
    let at = |quantile| latency.quantile_ms(quantile);
    let last = spread.quantile_ms(0.99);
    Ok(vec![
        figure(format!("{label}: answered, p50"), at(0.5), "ms", 250.0),
        figure(format!("{label}: answered, p99"), at(0.99), "ms", 1_000.0),
        figure(
            "from the first to the last that shows it, p99",
            last,
            "ms",
            100.0,
        ),
    ])
}

async fn subscribe(setup: &Setup<'_>, number: u32) -> Result<Subscriber, Error> {
    let settings = Settings {
        deadline: TIMEOUT,
        ..Settings::default()
    };
    let name = format!("subscriber-{number}");
    Subscription::to(NAMESPACE, setup.local.endpoints())
        .scope([PREFIX])
        .cache(setup.local.dir().join(&name))
        .name(name)
        .settings(settings)
        .start()
        .await
}

/// Acts as the application, and reports each update that becomes visible. Returns only on an error.
async fn observe(subscriber: Subscriber, arrivals: Arc<Arrivals>) -> Error {
    loop {
        if let Err(error) = subscriber.changed().await {
            return error;
        }
        match subscriber.get("value") {
            Ok(value) => arrivals.on_arrival(value.map_or(0, |value| number_of(&value))),
            Err(error) => return error.into(),
        }
    }
}

/// Waits until all subscribers are registered. The server does not request consent from a subscriber that it does not know yet.
async fn wait_registered(setup: &Setup<'_>) -> anyhow::Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let listed = setup.namespace.subscribers().await?;
        let registered = listed
            .subscribers
            .iter()
            .filter(|each| each.since.is_some());
        let registered = registered.count();
        if registered >= SUBSCRIBERS as usize {
            return Ok(());
        }
        if Instant::now() >= deadline {
            bail!("only {registered} of {SUBSCRIBERS} subscribers take part in consent");
        }
        sleep(Duration::from_millis(50)).await;
    }
}
