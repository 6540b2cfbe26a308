//! The [`System`] that a system file describes.

use super::client::{ClientSettings, Clients, ProgramClient};
use super::environment::Environment;
use super::file::{Restarts, SystemFile};
use super::protocol::Protocol;
use super::retry::RETRY_INTERVAL;
use super::status::{Status, StatusClient};
use super::trial::{self, Trial};
use crate::Lane;
use crate::checker::history::event::Type;
use crate::process::Start;
use crate::system::{Client, Durability, Guarantees, Host, Member, ReadGuarantee, Role, System};
use crate::workload::Workload;
use anyhow::{Context, bail, ensure};
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

/// Starting hundreds of interpreters at once would make all of them time out.
const CONCURRENT_STARTS: usize = 8;
/// The number of consecutive reads that must fail, because a healthy system may refuse one now and then.
const HEALTH_READS: usize = 5;

/// The settings that result from the file and the flags.
pub struct Settings {
    pub environment: Environment,
    pub protocol: Protocol,
    pub reads: ReadGuarantee,
    pub workload: Arc<dyn Workload>,
    pub workers: usize,
    pub timeout: Duration,
    pub failover: Duration,
    /// The time within which a write must become visible.
    pub lag: Duration,
    pub startup: Duration,
    /// The name of a selected fault that can only target a primary.
    pub primary_fault: Option<String>,
}

struct Server {
    member: Member,
    /// The position within the group.
    index: u16,
    command: String,
    init: Option<String>,
    restarts: Restarts,
}

pub struct ExternalSystem {
    settings: Settings,
    servers: Vec<Server>,
    client_command: String,
    setup_command: Option<String>,
    /// Set by `prepare`, as is `hosts`.
    clients: OnceLock<Arc<Clients>>,
    hosts: OnceLock<Vec<Host>>,
    /// The clients that have had an `ok`, until their workers take them.
    ready: Mutex<BTreeMap<usize, ProgramClient>>,
    /// Set by `set_up` if the client has `status`.
    status: OnceLock<Mutex<StatusClient>>,
    /// The client that probes the health of a system without `status`.
    reader: OnceLock<Mutex<ProgramClient>>,
}

impl ExternalSystem {
    pub fn new(file: &SystemFile, settings: Settings) -> ExternalSystem {
        let servers = file.groups().flat_map(|(name, group)| {
            // `Member` needs a static name. A process reads only one file.
            let name: &'static str = name.to_string().leak();
            (0..group.count.0).map(move |index| Server {
                member: Member {
                    name: format!("{name}-{index}"),
                    group: name,
                },
                index,
                command: group.start.clone(),
                init: group.init.clone(),
                restarts: group.restarts,
            })
        });
        ExternalSystem {
            settings,
            servers: servers.collect(),
            client_command: file.client.clone(),
            setup_command: file.setup.clone(),
            clients: OnceLock::new(),
            hosts: OnceLock::new(),
            ready: Mutex::default(),
            status: OnceLock::new(),
            reader: OnceLock::new(),
        }
    }

    /// Returns the file's environment with the address list of each group.
    fn environment(&self, hosts: &[Host]) -> Environment {
        let mut environment = self.settings.environment.clone();
        for (server, host) in self.servers.iter().zip(hosts) {
            let list = environment
                .variables
                .entry(server.member.group.to_uppercase())
                .or_default();
            if !list.is_empty() {
                list.push(',');
            }
            list.push_str(&address(host));
        }
        environment
    }

    fn server_environment(&self, member: usize, hosts: &[Host]) -> Environment {
        let (server, host) = (&self.servers[member], &hosts[member]);
        self.environment(hosts)
            .with("NAME", &server.member.name)
            .with("INDEX", server.index)
            .with("HOST", host.address)
            .with("PORT", host.port)
            .with("DIR", host.folder.display())
    }

    /// Repeats the file's `setup` until it succeeds, because the servers may still be starting.
    async fn run_setup(&self, clients: &ClientSettings) -> anyhow::Result<()> {
        let Some(command) = &self.setup_command else {
            return Ok(());
        };
        let environment = clients.environment.clone().with("INDEX", 0);
        let step = environment.start(command, clients.log_dir.join("setup.log"));
        let startup = self.settings.startup;
        let until = Instant::now() + startup;
        loop {
            match step
                .complete(until.saturating_duration_since(Instant::now()))
                .await
            {
                Err(_) if Instant::now() + 2 * RETRY_INTERVAL < until => {
                    sleep(RETRY_INTERVAL).await
                }
                done => return done.with_context(|| format!("`setup` (`startup` is {startup:?})")),
            }
        }
    }

    fn largest_group(&self) -> usize {
        let sizes = self.servers.iter().map(|it| usize::from(it.index) + 1);
        sizes.max().unwrap_or(1)
    }

    fn clients(&self) -> &Arc<Clients> {
        self.clients.get().expect("`prepare` runs first")
    }

    async fn start_worker(&self, index: usize) -> anyhow::Result<(usize, ProgramClient)> {
        let mut client = self.clients().worker(index);
        trial::first_read(&mut client, &*self.settings.workload, self.settings.startup).await?;
        Ok((index, client))
    }

    async fn detect_status(&self) -> anyhow::Result<()> {
        let hosts = self.hosts.get().expect("`prepare` runs first");
        let mut members = BTreeMap::new();
        for (index, (server, host)) in self.servers.iter().zip(hosts).enumerate() {
            members.extend([(server.member.name.clone(), index), (address(host), index)]);
        }
        let client = self.clients().auxiliary("status");
        let status = StatusClient { client, members };
        if let Some(status) = status.detect(self.settings.startup).await? {
            self.status.get_or_init(|| Mutex::new(status));
        }
        if let Some(fault) = &self.settings.primary_fault {
            ensure!(
                self.status.get().is_some(),
                "the nemesis '{fault}' needs a client whose `status` names the primaries"
            );
        }
        Ok(())
    }

    /// Without `status`, a successful read is the only sign of health that leaves the history unchanged.
    async fn status(&self) -> anyhow::Result<Status> {
        if let Some(status) = self.status.get() {
            return status.lock().await.query().await;
        }
        let healthy = Status {
            healthy: true,
            primaries: Vec::new(),
        };
        // Without a read, only the final write shows that the system has recovered.
        let Some(read) = self.settings.workload.last().into_iter().next() else {
            return Ok(healthy);
        };
        let reader = self
            .reader
            .get_or_init(|| Mutex::new(self.clients().auxiliary("status")));
        let mut problem = String::new();
        for _ in 0..HEALTH_READS {
            let done = reader.lock().await.invoke(&read).await;
            if done.kind == Type::Ok {
                return Ok(healthy);
            }
            problem = done.note;
        }
        bail!("reads fail: {problem}")
    }
}

impl System for ExternalSystem {
    fn members(&self) -> Vec<Member> {
        self.servers
            .iter()
            .map(|server| server.member.clone())
            .collect()
    }

    fn guarantees(&self) -> Guarantees {
        Guarantees {
            durability: Durability::Always,
            reads: self.settings.reads,
        }
    }

    fn failover_time(&self) -> Option<Duration> {
        Some(self.settings.failover)
    }

    fn read_lag(&self) -> Option<Duration> {
        Some(self.settings.lag)
    }

    fn start_of(&self, member: usize, hosts: &[Host]) -> Start {
        self.server_environment(member, hosts)
            .start(&self.servers[member].command, hosts[member].log.clone())
    }

    fn init_of(&self, member: usize, hosts: &[Host]) -> Option<(Start, Duration)> {
        let command = self.servers[member].init.as_ref()?;
        let log = hosts[member].log.with_extension("init.log");
        let step = self.server_environment(member, hosts).start(command, log);
        Some((step, self.settings.startup))
    }

    fn may_restart(&self, member: usize) -> bool {
        self.servers[member].restarts == Restarts::Allowed
    }

    fn prepare(self: Arc<Self>, hosts: Vec<Host>) -> BoxFuture<'static, anyhow::Result<()>> {
        Box::pin(async move {
            let settings = &self.settings;
            let clients = Clients::new(ClientSettings {
                command: self.client_command.clone(),
                environment: self
                    .environment(&hosts)
                    .with("WORKLOAD", settings.workload.name()),
                protocol: settings.protocol,
                timeout: settings.timeout,
                indexes: settings.workers.max(self.largest_group()),
                log_dir: hosts[0].log.with_file_name(""),
            });
            self.hosts.get_or_init(|| hosts);
            self.run_setup(&clients.settings).await?;
            let mut client = self.clients.get_or_init(|| clients).auxiliary("trial");
            trial::initialize(&mut client, &*settings.workload, settings.startup).await
        })
    }

    fn set_up<'a>(
        &'a self,
        workload: &'a dyn Workload,
        lane: &'a mut Lane,
    ) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async move {
            let trial = Trial {
                client: self.clients().auxiliary("trial"),
                workload,
                lane,
                startup: self.settings.startup,
                lag: self.settings.lag,
            };
            let tried = trial.run(self.settings.protocol).await;
            self.clients().close().await.and(tried)?;
            let starts =
                stream::iter(0..self.settings.workers).map(|index| self.start_worker(index));
            *self.ready.lock().await = starts
                .buffer_unordered(CONCURRENT_STARTS)
                .try_collect()
                .await?;
            self.detect_status().await
        })
    }

    fn healthy(&self) -> BoxFuture<'_, Result<String, String>> {
        Box::pin(async {
            let status = self.status().await.map_err(|error| format!("{error:#}"))?;
            let names: Vec<&str> = status
                .primaries
                .iter()
                .map(|index| self.servers[*index].member.name.as_str())
                .collect();
            match status.healthy {
                true => Ok(format!("primaries [{}]", names.join(", "))),
                false => Err("`status` reports that the system is not healthy".to_string()),
            }
        })
    }

    fn client(&self, number: usize) -> BoxFuture<'_, anyhow::Result<Box<dyn Client>>> {
        Box::pin(async move {
            let client = self.ready.lock().await.remove(&number);
            let client = client.with_context(|| format!("client {number} was not started"))?;
            Ok(Box::new(client) as Box<dyn Client>)
        })
    }

    fn final_client(&self, _number: usize) -> BoxFuture<'_, anyhow::Result<Box<dyn Client>>> {
        Box::pin(async { Ok(Box::new(self.clients().auxiliary("final")) as Box<dyn Client>) })
    }

    /// A client may select its server by INDEX. One client would then miss a server that lost data or did not recover.
    fn final_readers(&self) -> Vec<Box<dyn Client>> {
        let reader = |index| Box::new(self.clients().worker(index)) as Box<dyn Client>;
        // A client may expect an INDEX below `--clients`, or below the size of its group.
        let count = self.servers.len().min(self.settings.workers);
        match count.max(self.largest_group()) {
            1 => Vec::new(),
            count => (0..count).map(reader).collect(),
        }
    }

    fn holders(&self, role: Role) -> BoxFuture<'_, anyhow::Result<Vec<usize>>> {
        Box::pin(async move {
            match role == Role::Primary && self.status.get().is_some() {
                true => Ok(self.status().await?.primaries),
                false => Ok(Vec::new()),
            }
        })
    }

    fn close_clients(&self) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(self.clients().close())
    }
}

fn address(host: &Host) -> String {
    format!("{}:{}", host.address, host.port)
}
