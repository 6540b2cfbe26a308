//! A fleet of subscribers without caches. Each is a bare gRPC stream that only notes which update arrives, and 100 share a connection.

use super::arrivals::Arrivals;
use super::{NAMESPACE, number_of};
use anyhow::bail;
use bytes::Bytes;
use futures::{StreamExt, stream};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval_at};
use tokio_stream::wrappers::IntervalStream;
use tonic::transport::{Channel, Endpoint};
use understudy_proto::limits::INTERNAL_MESSAGE_BYTES_MAX;
use understudy_proto::v1::distribution_client::DistributionClient;
use understudy_proto::v1::subscribe_request::{Begin, Has, Kind as RequestKind, Report};
use understudy_proto::v1::subscribe_response::{Kind as ResponseKind, Update};
use understudy_proto::v1::{SubscribeRequest, value};

/// A server allows up to 200 streams per connection.
const STREAMS_PER_CONNECTION: u32 = 100;
/// The interval of status reports, which is the same as in the real client.
const REPORT_EVERY: Duration = Duration::from_secs(5);
/// The update number that stands for a subscriber's initial state.
const INITIAL: u64 = 0;

pub type Stub = DistributionClient<Channel>;

#[derive(Debug)]
pub struct Fleet {
    arrivals: Arc<Arrivals>,
    size: u32,
    streams: JoinSet<anyhow::Result<()>>,
}

impl Fleet {
    /// Starts all subscribers at once, spread over the servers. Returns the fleet and the time until each subscriber had its initial state.
    pub async fn start(
        servers: &[String],
        size: u32,
        prefix: &'static str,
    ) -> anyhow::Result<(Fleet, Duration)> {
        let mut stubs = Vec::new();
        for number in 0..size.div_ceil(STREAMS_PER_CONNECTION) {
            let server = &servers[number as usize % servers.len()];
            stubs.push(connect(server).await?);
        }
        let mut fleet = Fleet {
            arrivals: Arc::default(),
            size,
            streams: JoinSet::new(),
        };
        fleet.arrivals.expect(INITIAL, size);
        let started = Instant::now();
        for number in 0..size {
            let stub = stubs[(number / STREAMS_PER_CONNECTION) as usize].clone();
            fleet
                .streams
                .spawn(follow(stub, prefix, fleet.arrivals.clone()));
        }
        let (_, last) = fleet.wait_all().await?;
        Ok((fleet, last - started))
    }

    /// Starts tracking update `number`.
    pub fn expect(&self, number: u64) {
        self.arrivals.expect(number, self.size);
    }

    /// Waits until all subscribers have the tracked update, and returns the times of the first and the last arrival.
    pub async fn wait_all(&mut self) -> anyhow::Result<(Instant, Instant)> {
        tokio::select! {
            all = self.arrivals.wait_all() => all,
            Some(joined) = self.streams.join_next() => {
                joined??;
                bail!("a server ended a subscriber's stream")
            }
        }
    }
}

pub async fn connect(server: &str) -> anyhow::Result<Stub> {
    let endpoint = Endpoint::from_shared(server.to_string())?
        .tcp_nodelay(true)
        .initial_stream_window_size(2 * 1024 * 1024)
        .initial_connection_window_size(64 * 1024 * 1024);
    let stub = DistributionClient::new(endpoint.connect().await?);
    Ok(stub.max_decoding_message_size(INTERNAL_MESSAGE_BYTES_MAX))
}

/// Builds the first message of a new subscriber that does not take part in consent. `has` describes the state that it already holds.
pub fn begin(prefix: &'static str, has: Option<Has>) -> SubscribeRequest {
    let begin = Begin {
        namespace: NAMESPACE.to_string(),
        subscriber_id: Bytes::copy_from_slice(&rand::random::<u128>().to_be_bytes()),
        name: "bench".to_string(),
        scope: vec![Bytes::from_static(prefix.as_bytes())],
        has,
        ..Begin::default()
    };
    request(RequestKind::Begin(begin))
}

fn request(kind: RequestKind) -> SubscribeRequest {
    SubscribeRequest { kind: Some(kind) }
}

async fn follow(
    mut stub: Stub,
    prefix: &'static str,
    arrivals: Arc<Arrivals>,
) -> anyhow::Result<()> {
    // Reports are staggered, as they would be on separate machines.
    let first = Instant::now() + REPORT_EVERY.mul_f64(rand::random());
    let reports = IntervalStream::new(interval_at(first, REPORT_EVERY));
    let reports = reports.map(|_| request(RequestKind::Report(Report::default())));
    let requests = stream::iter([begin(prefix, None)]).chain(reports);
    let mut responses = stub.subscribe(requests).await?.into_inner();
    let mut initialized = false;
    while let Some(message) = responses.message().await? {
        let Some(ResponseKind::Update(update)) = message.kind else {
            continue;
        };
        if initialized {
            arrivals.on_arrival(newest(&update));
        } else if !update.more {
            initialized = true;
            arrivals.on_arrival(INITIAL);
        }
    }
    Ok(())
}

/// Returns the highest update number in the message.
fn newest(update: &Update) -> u64 {
    let values = update.objects.iter().flat_map(|object| &object.components);
    let values = values.filter_map(|component| component.value.as_ref()?.kind.as_ref());
    let numbers = values.map(|value| match value {
        value::Kind::Data(data) => number_of(data),
        value::Kind::Counter(_) => 0,
    });
    numbers.max().unwrap_or(0)
}
