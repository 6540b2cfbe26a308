//! The clients of the echo server. They use bare gRPC stubs, with as many connections and in-flight requests as the store's clients.

use crate::bench::args::Workload;
use crate::bench::keys::Keys;
use crate::bench::measured::Measured;
use crate::measure::echo::{EchoProcess, Puts};
use crate::measure::load::{Latencies, Window, drive, micros_each, random_value};
use crate::measure::procfs;
use anyhow::Context;
use bytes::Bytes;
use futures::future::try_join_all;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use std::time::Instant;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use understudy_proto::v1::objects_client::ObjectsClient;
use understudy_proto::v1::{ExecuteRequest, StreamItem, StreamRequest, stream_item};

/// Measures unary calls, one per request.
pub async fn unary(echo: &EchoProcess, workload: &Workload) -> anyhow::Result<Measured> {
    let channels = try_join_all((0..workload.clients).map(|_| connect(echo))).await?;
    let window = workload.window().1;
    let mut workers = JoinSet::new();
    for (client, channel) in (0..).zip(channels) {
        for worker in 0..workload.in_flight {
            let requests = Requests::new(workload, client * workload.in_flight + worker);
            workers.spawn(unary_worker(channel.clone(), requests, window));
        }
    }
    measure("tonic unary echo", echo, workload, window, workers).await
}

/// Measures one stream per client. All requests that can be sent at the same time share a message.
pub async fn stream(echo: &EchoProcess, workload: &Workload) -> anyhow::Result<Measured> {
    let channels = try_join_all((0..workload.clients).map(|_| connect(echo))).await?;
    let window = workload.window().1;
    let mut workers = JoinSet::new();
    for (client, channel) in (0..).zip(channels) {
        let requests = Requests::new(workload, client);
        workers.spawn(stream_worker(
            channel,
            requests,
            workload.in_flight as usize,
            window,
        ));
    }
    measure("tonic stream echo", echo, workload, window, workers).await
}

async fn measure(
    name: &str,
    echo: &EchoProcess,
    workload: &Workload,
    window: Window,
    workers: JoinSet<anyhow::Result<Latencies>>,
) -> anyhow::Result<Measured> {
    let cpu = || async { procfs::cpu_time(&[echo.pid()]) };
    let (results, (before, after)) = drive(workers, window, cpu).await?;
    let latency = Latencies::merge(&results);
    let cpu = micros_each(after.saturating_sub(before), latency.count());
    Ok(Measured {
        server_cpu_us_per_operation: Some(cpu),
        ..Measured::new(name, workload, &latency)
    })
}

async fn unary_worker(
    channel: Channel,
    mut requests: Requests,
    window: Window,
) -> anyhow::Result<Latencies> {
    let mut stub = ObjectsClient::new(channel);
    let mut latency = Latencies::default();
    while Instant::now() < window.to {
        let request = requests.next();
        let started = Instant::now();
        stub.execute(request).await?;
        latency.on_response(started, window);
    }
    Ok(latency)
}

async fn stream_worker(
    channel: Channel,
    mut requests: Requests,
    in_flight: usize,
    window: Window,
) -> anyhow::Result<Latencies> {
    let mut stub = ObjectsClient::new(channel);
    let (sender, receiver) = mpsc::channel(in_flight);
    let mut latency = Latencies::default();
    // A request's tag is the index of its send time in this vector.
    let mut started = vec![Instant::now(); in_flight];
    let batch = |tags: Vec<u64>, requests: &mut Requests, started: &mut [Instant]| {
        let now = Instant::now();
        let item = |tag: u64| {
            started[tag as usize] = now;
            let kind = Some(stream_item::Kind::Execute(requests.next()));
            StreamItem { tag, kind }
        };
        StreamRequest {
            items: tags.into_iter().map(item).collect(),
            sent_us: 0,
        }
    };
    let first = batch((0..in_flight as u64).collect(), &mut requests, &mut started);
    sender.send(first).await?;
    let responses = stub.execute_stream(ReceiverStream::new(receiver)).await?;
    let mut responses = responses.into_inner();
    while Instant::now() < window.to {
        let message = responses
            .message()
            .await?
            .context("the echo server closed the stream")?;
        let tags: Vec<u64> = message
            .answers
            .iter()
            .map(|response| response.tag)
            .collect();
        for tag in &tags {
            latency.on_response(started[*tag as usize], window);
        }
        sender
            .send(batch(tags, &mut requests, &mut started))
            .await?;
    }
    Ok(latency)
}

/// Generates the random puts of one worker.
struct Requests {
    keys: Keys,
    value: Bytes,
    rng: ChaCha8Rng,
    puts: Puts,
}

impl Requests {
    fn new(workload: &Workload, number: u32) -> Requests {
        let mut rng = ChaCha8Rng::seed_from_u64(workload.seed.wrapping_add(u64::from(number)));
        Requests {
            keys: Keys::new(workload),
            value: random_value(&mut rng, workload.value_size),
            puts: Puts::new(&workload.namespace, number.into()),
            rng,
        }
    }

    fn next(&mut self) -> ExecuteRequest {
        let key = self.keys.draw(&mut self.rng);
        self.puts.request(key, self.value.clone())
    }
}

async fn connect(echo: &EchoProcess) -> anyhow::Result<Channel> {
    let endpoint = Endpoint::from_shared(echo.endpoint.clone())?
        .tcp_nodelay(true)
        .initial_stream_window_size(4 * 1024 * 1024)
        .initial_connection_window_size(16 * 1024 * 1024);
    Ok(endpoint.connect().await?)
}
