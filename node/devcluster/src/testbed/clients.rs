//! Runs a load's clients on one thread, and measures throughput, response times and CPU times.

use super::load::OBJECTS;
use super::{Load, Processors, SITES, Sample, Traffic};
use crate::http::Connections;
use crate::measure::load::{Latencies, Timing, Window, drive, micros_each};
use crate::measure::procfs;
use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use parking_lot::Mutex;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use rustix::time::{self, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;
use understudy_client::{Client, Namespace, Settings};
use understudy_forecast::dice::SeededRng;

const THREAD: &str = "clients";
const WARM_UP: Duration = Duration::from_millis(500);
const DEADLINE: Duration = Duration::from_secs(20);
/// An open loop has at most this many requests in flight for each client. Further requests are late, which their times show.
const IN_FLIGHT_MAX: usize = 8;
/// The objects of a group share a tag, which keeps them in one shard.
const GROUP: u64 = 20;
/// The opening balance of an account, which no load uses up.
pub(super) const BALANCE: i64 = 1 << 40;

pub(super) fn key(object: u64) -> String {
    format!("{{{}}}{}", object / GROUP, object % GROUP)
}

pub(super) fn account(number: u64) -> String {
    format!("account-{number}")
}

pub(super) struct Clients {
    pub load: Load,
    pub seed: u64,
    pub length: Duration,
    pub endpoint: String,
    pub servers: Vec<u32>,
    pub processors: Processors,
}

/// A client with its own connections, like a separate application.
struct Sender {
    load: Load,
    namespace: Namespace,
    http: Connections,
    /// The path of the namespace's objects, and the body of a put.
    path: String,
    json: String,
    value: Bytes,
}

#[derive(Clone, Copy)]
struct Request {
    is_read: bool,
    object: u64,
    /// The account that receives a transfer.
    payee: u64,
}

#[derive(Default)]
struct Times {
    reads: Latencies,
    updates: Latencies,
}

impl Clients {
    /// Runs the clients on their processor, and in the network namespace that `network` names.
    pub async fn run(self, network: Option<PathBuf>) -> anyhow::Result<Sample> {
        let work = move || {
            self.processors.join_clients(None)?;
            if let Some(path) = network {
                move_into_link_name_space(
                    File::open(path)?.as_fd(),
                    Some(LinkNameSpaceType::Network),
                )?;
            }
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            runtime.block_on(self.measure())
        };
        let (sender, receiver) = oneshot::channel();
        let thread = std::thread::Builder::new().name(THREAD.to_string());
        thread.spawn(move || sender.send(work()).is_ok())?;
        receiver.await.context("the clients' thread panicked")?
    }

    async fn measure(self) -> anyhow::Result<Sample> {
        let senders = (0..self.load.clients).map(|_| Sender::connect(self.load, &self.endpoint));
        let senders = try_join_all(senders).await?;
        let window = Window::open(Timing {
            warm_up: WARM_UP,
            measured: self.length,
        });
        let times = Arc::new(Mutex::new(Times::default()));
        let rng = |stream: u64| SeededRng::new(self.seed, 0_u64, stream);
        let mut workers = JoinSet::new();
        if let Some(rate) = self.load.per_second {
            workers.spawn(open_loop(senders, rate, rng(0), window, times.clone()));
        } else {
            for (stream, sender) in (0..).zip(senders) {
                workers.spawn(closed_loop(sender, rng(stream), window, times.clone()));
            }
        }
        let own = [std::process::id()];
        let counters = async || {
            let clients = procfs::cpu_time_of_threads(&own, |name| name == THREAD)?;
            let idle = procfs::idle_time(self.processors.servers)?;
            let times = [idle, clients, procfs::cpu_time(&self.servers)?];
            Ok((times, procfs::sleeps(&self.servers)?))
        };
        let (_, ((before, slept), (after, sleeps))) = drive(workers, window, counters).await?;
        let Times { reads, updates } = &*times.lock();
        let all = Latencies::merge([reads, updates]);
        // A disk can stall for longer than a short measurement.
        let count = all.count().max(1);
        let [idle_us, client_us, nodes_us] =
            [0, 1, 2].map(|it| micros_each(after[it].saturating_sub(before[it]), count));
        let is_shared = self.processors.servers == self.processors.clients;
        let busy_us =
            micros_each(self.length, count) - idle_us - if is_shared { client_us } else { 0.0 };
        Ok(Sample {
            per_second: count as f64 / self.length.as_secs_f64(),
            read_ms: reads.quantile_ms(0.5),
            update_ms: updates.quantile_ms(0.5),
            mean_ms: all.histogram().mean() / 1e3,
            // The nodes' time lacks the kernel's threads, and the processor's time lacks most of each wake-up from idle.
            server_us: busy_us.max(nodes_us),
            client_us,
            wake_ups: sleeps.saturating_sub(slept) as f64 / count as f64,
        })
    }
}

async fn closed_loop(
    sender: Arc<Sender>,
    mut rng: SeededRng,
    window: Window,
    times: Arc<Mutex<Times>>,
) -> anyhow::Result<()> {
    while let Some(start) = window.next_start(None).await {
        let request = Request::draw(&sender.load, &mut rng);
        sender.send(request).await?;
        times.lock().on_response(request, start, window);
    }
    Ok(())
}

/// Sends `rate` requests a second at random times. A request's time counts from when it was due.
async fn open_loop(
    senders: Vec<Arc<Sender>>,
    rate: f64,
    mut rng: SeededRng,
    window: Window,
    times: Arc<Mutex<Times>>,
) -> anyhow::Result<()> {
    let timer = Timer::new()?;
    let mut in_flight = JoinSet::<anyhow::Result<()>>::new();
    let mut due = Instant::now();
    while Instant::now() < window.to {
        due += Duration::from_secs_f64(rng.exponential(1.0 / rate));
        timer.sleep_until(due).await?;
        while let Some(result) = match in_flight.len() < IN_FLIGHT_MAX * senders.len() {
            true => in_flight.try_join_next(),
            false => in_flight.join_next().await,
        } {
            result??;
        }
        let (sender, times) = (rng.pick(&senders).clone(), times.clone());
        let request = Request::draw(&sender.load, &mut rng);
        in_flight.spawn(async move {
            sender.send(request).await?;
            times.lock().on_response(request, due, window);
            Ok(())
        });
    }
    in_flight.join_all().await.into_iter().collect()
}

impl Times {
    fn on_response(&mut self, request: Request, start: Instant, window: Window) {
        match request.is_read {
            true => self.reads.on_response(start, window),
            false => self.updates.on_response(start, window),
        }
    }
}

impl Request {
    fn draw(load: &Load, rng: &mut SeededRng) -> Request {
        Request {
            is_read: rng.fraction() < load.reads,
            object: rng.below(OBJECTS),
            payee: rng.below(OBJECTS),
        }
    }
}

impl Sender {
    /// Connects, and sends one request, so that the measurement includes no registration.
    async fn connect(load: Load, endpoint: &str) -> anyhow::Result<Arc<Sender>> {
        let settings = Settings {
            site: SITES[0].to_string(),
            deadline: DEADLINE,
            ..Settings::default()
        };
        let client = Client::connect_with([endpoint], settings).await?;
        let value = "v".repeat(load.value_bytes as usize);
        let sender = Sender {
            load,
            namespace: client.namespace(&load.namespace()),
            http: Connections::new(endpoint.trim_start_matches("http://")),
            path: format!("/v1/{}/objects", load.namespace()),
            json: format!(r#"{{"value":"{value}"}}"#),
            value: value.into(),
        };
        let first = Request {
            is_read: load.reads == 1.0,
            object: 0,
            payee: 1,
        };
        sender.send(first).await?;
        Ok(Arc::new(sender))
    }

    async fn send(&self, request: Request) -> anyhow::Result<()> {
        let (
            namespace,
            Request {
                is_read,
                object,
                payee,
            },
        ) = (&self.namespace, request);
        let group = object / GROUP * GROUP;
        let keys =
            (0..u64::from(self.load.operations)).map(|it| key(group + (object + it) % GROUP));
        match self.load.traffic {
            Traffic::Direct | Traffic::Distant if is_read => drop(namespace.read(keys).await?),
            Traffic::Direct | Traffic::Distant => {
                keys.fold(namespace.transaction(), |write, key| {
                    write.put(key, self.value.clone())
                })
                .await?;
            }
            Traffic::Forwarded => {
                ensure!(self.load.operations == 1, "an HTTP load has one operation");
                let (method, json) = if is_read {
                    ("GET", "")
                } else {
                    ("PUT", &self.json[..])
                };
                let (tag, index) = (object / GROUP, object % GROUP);
                let head = format!("{method} {}/%7B{tag}%7D{index} HTTP/1.1", self.path);
                timeout(DEADLINE, self.http.send(&head, json)).await??;
            }
            Traffic::Transfers => {
                let transfer = namespace.transaction().if_at_least(account(object), 1);
                transfer
                    .add(account(object), "", -1)
                    .add(account(payee), "", 1)
                    .await?;
            }
        }
        Ok(())
    }
}

/// A timer with the kernel's resolution. The runtime's own has milliseconds, and would send requests in bursts.
struct Timer(AsyncFd<OwnedFd>);

impl Timer {
    #[allow(unsafe_code)] // tokio's safe constructor is deprecated, because it takes more than owned descriptors.
    fn new() -> anyhow::Result<Timer> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = time::timerfd_create(TimerfdClockId::Monotonic, flags)?;
        // SAFETY: an OwnedFd names the same open descriptor from its creation to its drop.
        let timer = unsafe { AsyncFd::register_with_interest(timer, Interest::READABLE) };
        Ok(Timer(timer?))
    }

    async fn sleep_until(&self, due: Instant) -> anyhow::Result<()> {
        while let Some(left) = due
            .checked_duration_since(Instant::now())
            .filter(|it| !it.is_zero())
        {
            let once = Itimerspec {
                it_interval: Timespec::default(),
                it_value: left.try_into()?,
            };
            time::timerfd_settime(self.0.get_ref(), TimerfdTimerFlags::empty(), &once)?;
            self.0.readable().await?.clear_ready();
        }
        Ok(())
    }
}
