//! Where everything is measured: one system at a time runs here, with folders that were empty when it started.

use crate::echo::Echo;
use crate::etcd::Etcd;
use crate::etcd_clients::What;
use crate::etcd_loads::{Asked, Load};
use crate::load::{Caller, Data, Measured, Span, Window, fill, measure, works};
use crate::redis::{self, Redis};
use crate::subjects::{CLIENTS, Server, Subject};
use crate::understudy::{self, Mode, Understudy};
use crate::used::Used;
use crate::writer;
use anyhow::Context;
use std::future::Future;
use std::path::PathBuf;
use std::sync::Arc;

pub const VALUE_BYTES: usize = 256;
const KIB: usize = 1024;
/// All keep as many.
const COPIES: usize = 3;

/// Where everything is found, and put.
#[derive(Clone, Debug)]
pub struct Places {
    pub understudy: PathBuf,
    pub redis: PathBuf,
    pub etcd: PathBuf,
    /// Folders for data are made in here.
    pub data: PathBuf,
}

/// At most one of them runs.
#[derive(Default)]
struct Running {
    understudy: Option<Understudy>,
    redis: Option<Redis>,
    etcd: Option<Etcd>,
    echo: Option<Echo>,
}

pub struct Stage {
    places: Places,
    span: Span,
    /// Leases, or watches.
    many: usize,
    data: Arc<Data>,
    running: Running,
}

impl Stage {
    pub fn new(places: Places, span: Span, many: usize) -> Stage {
        Stage {
            places,
            span,
            many,
            data: Data::new(VALUE_BYTES),
            running: Running::default(),
        }
    }

    /// Ends what runs.
    pub fn clear(&mut self) {
        self.running = Running::default();
    }

    pub async fn measure(&mut self, subject: Subject) -> anyhow::Result<Measured> {
        match subject {
            Subject::Understudy {
                clients,
                in_flight,
                what,
            } => self.understudy(clients, in_flight, what).await,
            Subject::UnderstudyLarge { value_kib } => self.large(value_kib * KIB).await,
            Subject::Redis { clients, what } => self.redis(clients, what).await,
            Subject::RedisPipeline { in_flight } => self.redis_pipeline(in_flight).await,
            Subject::Etcd { clients, what } => self.etcd(clients, what).await,
            Subject::Spoken(server, load) => self.spoken(server, load).await,
            Subject::Native => self.native().await,
            Subject::Echo => self.echo().await,
            Subject::Writer { value_kib } => self.writer(value_kib * KIB).await,
        }
    }

    async fn understudy(
        &mut self,
        clients: usize,
        in_flight: usize,
        what: understudy::What,
    ) -> anyhow::Result<Measured> {
        let (span, data) = (self.span, self.data.clone());
        let understudy = self.only_understudy().await?;
        let mode = match what {
            understudy::What::PutEverywhere => Mode::InSync,
            _ => Mode::Lazy,
        };
        let name = mode.name();
        understudy.make(name, mode, 0).await?;
        if what == understudy::What::Get {
            let put = understudy::What::Put;
            fill(understudy.callers(CLIENTS, 1, name, put).await?, &data).await?;
        }
        let callers = understudy.callers(clients, in_flight, name, what).await?;
        run(callers, &data, span, || understudy.used()).await
    }

    /// Larger values, alone on new disks.
    async fn large(&mut self, value_bytes: usize) -> anyhow::Result<Measured> {
        let span = self.span;
        let data = Data::new(value_bytes);
        self.clear();
        let understudy = self.only_understudy().await?;
        let name = Mode::Lazy.name();
        understudy.make(name, Mode::Lazy, 0).await?;
        let put = understudy::What::Put;
        let callers = understudy.callers(CLIENTS, 1, name, put).await?;
        let measured = run(callers, &data, span, || understudy.used()).await?;
        Ok(Measured {
            value_bytes: Some((COPIES * value_bytes) as f64),
            ..measured
        })
    }

    async fn redis(&mut self, clients: usize, what: redis::What) -> anyhow::Result<Measured> {
        let (span, data) = (self.span, self.data.clone());
        let redis = self.only_redis().await?;
        if what == redis::What::Get {
            fill(redis.callers(CLIENTS, redis::What::Set).await?, &data).await?;
        }
        let callers = redis.callers(clients, what).await?;
        run(callers, &data, span, || redis.used()).await
    }

    async fn redis_pipeline(&mut self, in_flight: usize) -> anyhow::Result<Measured> {
        let (span, data) = (self.span, self.data.clone());
        let redis = self.only_redis().await?;
        let window = Window::open(span);
        let works = redis.pipeline(in_flight, data, window).await?;
        measure(works, window, || redis.used()).await
    }

    async fn etcd(&mut self, clients: usize, what: What) -> anyhow::Result<Measured> {
        let (span, data) = (self.span, self.data.clone());
        let etcd = self.only_etcd().await?;
        if what == What::Get {
            fill(etcd.members.callers(CLIENTS, What::Put).await?, &data).await?;
        }
        let callers = etcd.members.callers(clients, what).await?;
        run(callers, &data, span, || etcd.used()).await
    }

    async fn spoken(&mut self, server: Server, load: Load) -> anyhow::Result<Measured> {
        let (span, many, program) = (self.span, self.many, self.places.understudy.clone());
        if load.needs_new_cluster() {
            self.clear();
        }
        let (members, servers, name) = match server {
            Server::Etcd => {
                let etcd = self.only_etcd().await?;
                (etcd.members.clone(), etcd.servers(), "etcd")
            }
            Server::Understudy => {
                let understudy = self.only_understudy().await?;
                let members = understudy.enable_etcd(&program).await?;
                (members, understudy.servers(), "node")
            }
        };
        let asked = Asked {
            members: &members,
            servers,
            name,
            span,
            many,
        };
        let measured = asked.measure(load).await;
        if load == Load::Failover {
            self.clear();
        }
        measured
    }

    async fn native(&mut self) -> anyhow::Result<Measured> {
        let (span, data, program) = (self.span, self.data.clone(), self.places.understudy.clone());
        let understudy = self.only_understudy().await?;
        understudy.enable_etcd(&program).await?;
        let put = understudy::What::PutEverywhere;
        let callers = understudy.callers(CLIENTS, 1, "etcd", put).await?;
        run(callers, &data, span, || understudy.used()).await
    }

    async fn echo(&mut self) -> anyhow::Result<Measured> {
        let (span, data) = (self.span, self.data.clone());
        let echo = self.only_echo().await?;
        let callers = echo.callers(CLIENTS).await?;
        run(callers, &data, span, || async { echo.servers().used() }).await
    }

    /// Between two syncs it writes as much as the clients have on the way.
    async fn writer(&mut self, value_bytes: usize) -> anyhow::Result<Measured> {
        self.clear();
        writer::measure(&self.places.data, CLIENTS * value_bytes, self.span).await
    }

    async fn only_understudy(&mut self) -> anyhow::Result<&Understudy> {
        if self.running.understudy.is_none() {
            self.clear();
            let started = Understudy::start(&self.places.understudy, &self.places.data);
            self.running.understudy = Some(started.await?);
        }
        self.running.understudy.as_ref().context("it runs")
    }

    async fn only_redis(&mut self) -> anyhow::Result<&Redis> {
        if self.running.redis.is_none() {
            self.clear();
            let started = Redis::start(&self.places.redis, &self.places.data);
            self.running.redis = Some(started.await?);
        }
        self.running.redis.as_ref().context("it runs")
    }

    async fn only_etcd(&mut self) -> anyhow::Result<&Etcd> {
        if self.running.etcd.is_none() {
            self.clear();
            let started = Etcd::start(&self.places.etcd, &self.places.data);
            self.running.etcd = Some(started.await?);
        }
        self.running.etcd.as_ref().context("it runs")
    }

    async fn only_echo(&mut self) -> anyhow::Result<&Echo> {
        if self.running.echo.is_none() {
            self.clear();
            let started = Echo::start(&self.places.understudy, &self.places.data);
            self.running.echo = Some(started.await?);
        }
        self.running.echo.as_ref().context("it runs")
    }
}

/// The callers' closed loop.
pub async fn run<C, F>(
    callers: Vec<C>,
    data: &Arc<Data>,
    span: Span,
    used: impl Fn() -> F,
) -> anyhow::Result<Measured>
where
    C: Caller,
    F: Future<Output = anyhow::Result<Used>>,
{
    let window = Window::open(span);
    measure(works(callers, data, window), window, used).await
}
