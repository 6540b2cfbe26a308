//! `understudy bench`: a load generator and the benchmarks built on it.
//!
//! Without `--endpoints`, the command starts a temporary cluster of three managers and three nodes on this machine. Every run is bounded in
//! time. A figure is meaningful only together with the machine and the command that produced it.

mod args;
mod backup;
mod catch_up;
mod costs;
mod etcd;
mod expiry;
mod failover;
mod floor;
mod idempotency;
mod keys;
mod lag;
mod load;
mod measured;
mod memory;
mod put_options;
mod reconcile;
mod subscribers;
mod tls;

pub use args::Args;

use crate::local_cluster::ready::{START_TIMEOUT, control_client, wait_healthy};
use crate::local_cluster::{ClusterOptions, TemporaryCluster};
use crate::terminal::{note, report};
use anyhow::Context;
use args::{ClusterArgs, Kind, LoadArgs};
use futures::future::LocalBoxFuture;
use understudy_client::{Client, Written};
use understudy_proto::failure::Reason;
use understudy_proto::v1::namespace_policy::Mode;
use understudy_proto::v1::{NamespacePolicy, Pair, ReadLevel, ReadRequest};

const MANAGERS: u16 = 3;
const NODES: u16 = 3;

/// Runs a benchmark. The future is boxed so that it is compiled in this package, which is optimised for speed, and not in the command
/// line's package, which is optimised for size.
pub fn run(args: &Args) -> LocalBoxFuture<'_, anyhow::Result<()>> {
    Box::pin(measure(args))
}

async fn measure(args: &Args) -> anyhow::Result<()> {
    // The echo server is the child of a benchmark that has already warned.
    if cfg!(debug_assertions) && !matches!(args.kind, Some(Kind::EchoServer(_))) {
        note!(
            "warning: this development build is not tuned, and is several times slower than a release build; \
             run `make build`, and measure with target/release/understudy"
        );
    }
    match &args.kind {
        None => load(&args.load).await,
        Some(Kind::Floor(args)) => floor::run(args).await,
        Some(Kind::Failover(args)) => failover::run(args).await,
        Some(Kind::Memory(args)) => memory::run(args).await,
        Some(Kind::CatchUp(args)) => catch_up::run(args).await,
        Some(Kind::Lag(args)) => lag::run(args).await,
        Some(Kind::Reconcile(args)) => reconcile::run(args).await,
        Some(Kind::Tls(args)) => tls::run(args).await,
        Some(Kind::Subscribers(args)) => subscribers::run(args).await,
        Some(Kind::Backup(args)) => backup::run(args).await,
        Some(Kind::Costs(args)) => costs::run(args).await,
        Some(Kind::PutOptions(args)) => put_options::run(args).await,
        Some(Kind::Idempotency(args)) => idempotency::run(args).await,
        Some(Kind::Expiry(args)) => expiry::run(args).await,
        Some(Kind::Etcd(args)) => etcd::run(args).await,
        Some(Kind::EchoServer(args)) => floor::echo::serve(args).await,
    }
}

async fn load(args: &LoadArgs) -> anyhow::Result<()> {
    let workload = args.workload();
    let namespaces = workload.all_namespaces();
    let (endpoints, pids, cluster) = match &args.endpoints {
        Some(endpoints) => {
            let client = control_client(endpoints.clone()).await?;
            create_namespaces(&client, &args.cluster, &namespaces).await?;
            (endpoints.clone(), args.pids.clone(), None)
        }
        None => {
            let (local, client) = start(&args.cluster, &namespaces[0]).await?;
            create_namespaces(&client, &args.cluster, &namespaces[1..]).await?;
            wait_healthy(&client, u32::from(NODES), START_TIMEOUT).await?;
            (local.endpoints(), local.pids(), Some(local))
        }
    };
    let measured = load::run(&endpoints, &pids, &workload).await;
    drop(cluster);
    measured?.print(args.cluster.is_json())
}

async fn create_namespaces(
    client: &Client,
    args: &ClusterArgs,
    names: &[String],
) -> anyhow::Result<()> {
    for name in names {
        create_namespace(client, args, name).await?;
    }
    Ok(())
}

/// Starts a temporary cluster, creates the namespace, and waits until every shard has all its replicas.
async fn start(args: &ClusterArgs, namespace: &str) -> anyhow::Result<(TemporaryCluster, Client)> {
    start_with(args, namespace, false).await
}

/// Like [`start`]. If `agent` is true, an agent starts the nodes.
async fn start_with(
    args: &ClusterArgs,
    namespace: &str,
    agent: bool,
) -> anyhow::Result<(TemporaryCluster, Client)> {
    let local = TemporaryCluster::start(&cluster_options(args, agent)).await?;
    if args.keep {
        note!("the data are kept in {}", local.dir().display());
    }
    let client = control_client(local.endpoints()).await?;
    create_namespace(&client, args, namespace).await?;
    wait_healthy(&client, u32::from(NODES), START_TIMEOUT).await?;
    Ok((local, client))
}

fn cluster_options(args: &ClusterArgs, agent: bool) -> ClusterOptions {
    ClusterOptions {
        managers: MANAGERS,
        nodes: NODES,
        port_base: args.port_base,
        data_dir: args.data_dir.clone(),
        keep: args.keep,
        agent,
    }
}

/// Creates the namespace. An existing namespace is left unchanged.
async fn create_namespace(client: &Client, args: &ClusterArgs, name: &str) -> anyhow::Result<()> {
    let policy = NamespacePolicy {
        mode: match args.in_sync {
            true => Mode::InSync.into(),
            false => Mode::Lazy.into(),
        },
        copies: u32::from(NODES),
        shards: args.shards,
        ..Default::default()
    };
    match client.cluster().create_namespace(name, policy, true).await {
        Err(error)
            if error.failure().map(|failure| failure.reason) == Some(Reason::AlreadyExists) =>
        {
            Ok(())
        }
        Err(error) => Err(error).with_context(|| format!("cannot create namespace {name}")),
        Ok(_) => Ok(()),
    }
}

/// Builds a read that the receiving node serves from its own replica, as soon as that replica has applied `written`.
fn session_read(
    namespace: &str,
    key: bytes::Bytes,
    written: &Written,
    deadline_ms: u32,
) -> ReadRequest {
    let (epoch, version) = (written.pair.epoch.0, written.pair.version.0);
    ReadRequest {
        namespace: namespace.to_string(),
        keys: vec![key],
        level: ReadLevel::Session.into(),
        token: Some(Pair { epoch, version }),
        deadline_ms,
        refuse_forwarding: true,
        ..ReadRequest::default()
    }
}

fn print_json(result: &impl serde::Serialize) -> anyhow::Result<()> {
    report!("{}", serde_json::to_string_pretty(result)?)?;
    Ok(())
}
