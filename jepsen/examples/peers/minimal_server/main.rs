//! One node of the minimal server, which shows the lowest cost of a lazy put with tonic, the public messages and RocksDB.
//!
//! A node has one thread, and is the primary of the keys that clients send to it. For a put it checks for a duplicate, appends a
//! checksummed record with the old and the new value to a synced log, and responds. The other nodes get the same bytes, and verify, log
//! and apply them. A background thread writes checkpoints to RocksDB.
//!
//! This is a reference for `peers`, not a store. It has no managers, shards, leases, failover, recovery, permissions, limits or metrics,
//! and it keeps all objects in memory. It listens only on loopback, and its queues are bounded only by the closed loop of the load.

mod log;
mod node;
mod record;
mod service;
mod table;

use clap::Parser;
use node::Node;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::task::JoinSet;
use understudy_proto::v1::objects_server::ObjectsServer;

/// The allocator of Understudy's servers.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The HTTP/2 windows are so large that flow control never delays a run of records.
const WINDOW_BYTES: u32 = 8 << 20;

/// One node of the minimal server of `make bench-peers`
#[derive(Parser)]
struct Arguments {
    /// The node's port on 127.0.0.1
    #[arg(long)]
    port: u16,
    /// The ports of the other nodes
    #[arg(long, value_delimiter = ',', value_name = "LIST")]
    peers: Vec<u16>,
    /// An empty directory
    #[arg(long, value_name = "DIRECTORY")]
    data_dir: PathBuf,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    let log = log::Log::create(&arguments.data_dir.join("log"))?;
    let checkpoints = table::Checkpoints::open(&arguments.data_dir.join("objects"))?;
    let mut tasks = JoinSet::new();
    let mut peers = Vec::new();
    for port in arguments.peers {
        let (peer, runs) = tokio::sync::mpsc::unbounded_channel();
        tasks.spawn(service::replicate(port, runs));
        peers.push(peer);
    }
    let node = Arc::new(Node::default());
    tasks.spawn(node.clone().commit_forever(log, checkpoints));
    tasks.spawn(node.clone().send_forever(peers));
    let server = tonic::transport::Server::builder()
        .tcp_nodelay(true)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .add_service(ObjectsServer::new(service::Service(node)))
        .serve((Ipv4Addr::LOCALHOST, arguments.port).into());
    tasks.spawn(async { Ok(server.await?) });
    // A task ends only with an error. The process then exits, so that a broken node cannot be measured.
    tasks.join_next().await.expect("tasks were spawned")?
}
