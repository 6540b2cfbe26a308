//! Understudy, three managers and three nodes with the settings that they have by default, asked through its Rust client.

use crate::etcd_clients::Members;
use crate::load::Caller;
use crate::servers::{START_LIMIT, Servers, free_ports, metric, metrics};
use crate::used::Used;
use anyhow::{Context, ensure};
use bytes::Bytes;
use std::path::Path;
use std::time::Duration;
use understudy_client::v1::{NamespacePolicy, namespace_policy};
use understudy_client::{Client, Cluster, Level, Namespace, Settings};
use understudy_jepsen::live::understudy::command_line::Founders;

const MANAGERS: usize = 3;
pub const NODES: usize = 3;
/// Where a node answers for its metrics, counted from its public port.
const ADMIN: u16 = 2;
/// Until thousands of new shards, or millions of objects, have all copies.
pub const PATIENCE: Duration = Duration::from_secs(600);
/// Of one question to the managers: in between it is seen whether their processes still run.
const QUESTION_LIMIT: Duration = Duration::from_secs(5);
/// A load waits this long for one answer.
const DEADLINE: Duration = Duration::from_secs(20);
const OPS_PER_TRANSACTION: usize = 5;

pub struct Understudy {
    servers: Servers,
    /// Public ones: of the nodes, then of the managers.
    ports: Vec<u16>,
    /// For questions about the cluster.
    asks: Client,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    Lazy,
    InSync,
}

impl Mode {
    /// Of a namespace of this mode.
    pub fn name(self) -> &'static str {
        match self {
            Mode::Lazy => "lazy",
            Mode::InSync => "in_sync",
        }
    }
}

impl Understudy {
    pub async fn start(program: &Path, inside: &Path) -> anyhow::Result<Understudy> {
        let mut servers = Servers::new(inside)?;
        let ports = free_ports(MANAGERS + NODES, 3)?;
        let (managers, nodes) = ports.split_at(MANAGERS);
        let internal = |port: &u16| format!("127.0.0.1:{}", port + 1);
        let all = Founders(managers.iter().map(internal).collect());
        for (id, port) in (1..).zip(managers) {
            let name = format!("manager-{id}");
            start(&mut servers, program, &name, *port, all.manager(id)).await?;
        }
        for (number, port) in (1..).zip(nodes) {
            let name = node_name(number);
            start(&mut servers, program, &name, *port, all.node(number)).await?;
        }
        let ports = [nodes, managers].concat();
        let settings = Settings {
            deadline: QUESTION_LIMIT,
            ..Settings::default()
        };
        let asks = Client::connect_with(endpoints(&ports), settings).await?;
        let cluster = Understudy {
            servers,
            ports,
            asks,
        };
        cluster
            .servers
            .until(START_LIMIT, || cluster.has_nodes())
            .await?;
        Ok(cluster)
    }

    pub fn servers(&self) -> &Servers {
        &self.servers
    }

    pub fn cluster(&self) -> Cluster {
        self.asks.cluster()
    }

    /// Of the node that has this name.
    pub fn admin_port(&self, name: &str) -> anyhow::Result<u16> {
        let mut nodes = (1..).zip(&self.ports[..NODES]);
        let found = nodes.find(|(number, _)| node_name(*number) == name);
        let (_, port) = found.with_context(|| format!("there is no {name}"))?;
        Ok(port + ADMIN)
    }

    /// Makes the namespace, if it is not there yet, and waits until each shard has all copies. 0 shards: as many as the servers
    /// make by default.
    pub async fn make(&self, name: &str, mode: Mode, shards: u32) -> anyhow::Result<()> {
        let policy = NamespacePolicy {
            mode: match mode {
                Mode::Lazy => namespace_policy::Mode::Lazy.into(),
                Mode::InSync => namespace_policy::Mode::InSync.into(),
            },
            copies: NODES as u32,
            shards,
            ..NamespacePolicy::default()
        };
        let make = || async {
            let cluster = self.asks.cluster();
            let made = cluster.create_namespace(name, policy.clone(), true).await;
            made.with_context(|| format!("the namespace {name}"))
        };
        self.servers.until(PATIENCE, make).await?;
        self.servers.until(PATIENCE, || self.is_whole()).await
    }

    /// As a person does it; then its nodes are the members that etcd's clients ask.
    pub async fn enable_etcd(&self, program: &Path) -> anyhow::Result<Members> {
        let endpoints: Vec<String> = endpoints(&self.ports).collect();
        let mut command = tokio::process::Command::new(program);
        command.args(["etcd", "enable", "--endpoints", &endpoints.join(",")]);
        let ended = command.kill_on_drop(true).output().await?;
        let said = String::from_utf8_lossy(&ended.stderr);
        ensure!(ended.status.success(), "etcd enable: {}", said.trim());
        self.servers.until(PATIENCE, || self.is_whole()).await?;
        let members = || Members::ask(&self.ports[..NODES]);
        self.servers.until(START_LIMIT, members).await
    }

    async fn has_nodes(&self) -> anyhow::Result<()> {
        let status = self.asks.cluster().status().await?;
        let up = status.nodes_up as usize;
        ensure!(up == NODES, "{up} of {NODES} nodes are up");
        Ok(())
    }

    pub async fn is_whole(&self) -> anyhow::Result<()> {
        let status = self.asks.cluster().status().await?;
        let (without_primary, short) =
            (status.shards_without_primary, status.shards_short_of_copies);
        ensure!(
            status.shards_total > 0 && without_primary == 0 && short == 0,
            "of {} shards {without_primary} lack a primary and {short} lack copies",
            status.shards_total
        );
        Ok(())
    }

    pub async fn client(&self, settings: Settings) -> anyhow::Result<Client> {
        Ok(Client::connect_with(endpoints(&self.ports), settings).await?)
    }

    /// So many clients, each with connections of its own and so many requests on the way.
    pub async fn callers(
        &self,
        clients: usize,
        in_flight: usize,
        namespace: &str,
        what: What,
    ) -> anyhow::Result<Vec<UnderstudyCaller>> {
        let mut callers = Vec::new();
        for _ in 0..clients {
            let client = self.client(Settings::default()).await?;
            callers.extend((0..in_flight).map(|_| UnderstudyCaller {
                namespace: client.namespace(namespace),
                what,
            }));
        }
        Ok(callers)
    }

    /// What the nodes say that they sent to other copies and put into their stores, for each copy.
    pub async fn used(&self) -> anyhow::Result<Used> {
        let (mut sent, mut stored) = (0.0, 0.0);
        for port in &self.ports[..NODES] {
            let text = metrics(port + ADMIN).await?;
            sent += metric(&text, "understudy_sent_record_bytes_total")?;
            stored += metric(&text, "understudy_store_bytes_total")?;
        }
        Ok(Used {
            sent_bytes: Some(sent / (NODES - 1) as f64),
            stored_bytes: Some(stored / NODES as f64),
            ..self.servers.used()?
        })
    }
}

/// Of its process, its folder, and in the cluster. From 1.
pub fn node_name(number: usize) -> String {
    format!("node-{number}")
}

/// Its three ports are neighbours.
async fn start(
    servers: &mut Servers,
    program: &Path,
    name: &str,
    port: u16,
    mut arguments: Vec<String>,
) -> anyhow::Result<()> {
    let folder = servers.folder_of(name)?;
    arguments.push(format!("--port-base={port}"));
    arguments.push(format!("--data-dir={}", folder.display()));
    servers.start(name, program, arguments).await
}

fn endpoints(ports: &[u16]) -> impl Iterator<Item = String> {
    ports.iter().map(|port| format!("http://127.0.0.1:{port}"))
}

/// What a caller asks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum What {
    Put,
    /// Acknowledged only when all copies have it on their disks.
    PutEverywhere,
    /// Puts of objects in one shard.
    Transaction,
    /// At the primary.
    Get,
}

pub struct UnderstudyCaller {
    namespace: Namespace,
    what: What,
}

impl Caller for UnderstudyCaller {
    async fn call(&mut self, key: &Bytes, value: &Bytes) -> anyhow::Result<()> {
        let namespace = &self.namespace;
        if self.what == What::Get {
            let found = namespace.get(key.clone()).deadline(DEADLINE).send().await?;
            let found = found.as_ref().and_then(|object| object.value());
            let found = found.map(Bytes::len);
            ensure!(found == Some(value.len()), "a get finds {found:?} bytes");
            return Ok(());
        }
        let write = match self.what {
            What::Transaction => transaction(namespace, key, value),
            _ => namespace.put(key.clone(), value.clone()),
        };
        let written = write.deadline(DEADLINE).send().await?;
        ensure!(written.applied(), "a put comes to {:?}", written.outcome);
        if self.what == What::PutEverywhere {
            let others = written.copies_durable as usize;
            ensure!(
                written.level == Level::InSync && others == NODES - 1,
                "a put is acknowledged with {others} more copies at level {:?}",
                written.level
            );
        }
        Ok(())
    }
}

/// What stands in braces chooses the shard.
fn transaction(namespace: &Namespace, key: &Bytes, value: &Bytes) -> understudy_client::Write {
    let key = String::from_utf8_lossy(key);
    (0..OPS_PER_TRANSACTION).fold(namespace.transaction(), |write, number| {
        write.put(format!("{{{key}}}{number}"), value.clone())
    })
}
