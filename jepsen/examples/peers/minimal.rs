//! Starts three nodes of the minimal server (`minimal_server/`), and sends puts to them over bare gRPC streams.

use crate::etcd_clients::connect;
use crate::load::Caller;
use crate::servers::{START_TIMEOUT, Servers};
use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::stream::poll_fn;
use std::path::Path;
use std::time::Duration;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tonic::Streaming;
use understudy_client::proto::shard_of_key::shard_index;
use understudy_client::v1::objects_client::ObjectsClient;
use understudy_client::v1::{StreamItem, StreamRequest, StreamResponse, stream_item};
use understudy_devcluster::local_cluster::free_ports;
use understudy_devcluster::measure::echo::Puts;

/// The name of the server's example, which cargo puts beside this program.
const PROGRAM: &str = "minimal_server";
const NODES: usize = 3;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

pub struct Minimal {
    pub servers: Servers,
    ports: Vec<u16>,
}

/// A client with one stream to each node.
pub struct MinimalCaller {
    streams: Vec<(UnboundedSender<StreamRequest>, Streaming<StreamResponse>)>,
    puts: Puts,
}

impl Minimal {
    pub async fn start(parent: &Path) -> anyhow::Result<Minimal> {
        let program = std::env::current_exe()?.with_file_name(PROGRAM);
        let path = program.display();
        ensure!(
            program.exists(),
            "{path} is missing; `make bench-peers` builds it"
        );
        let mut servers = Servers::new(parent)?;
        let ports: Vec<u16> = free_ports(NODES)?.iter().map(|it| it.public).collect();
        for port in &ports {
            let name = format!("minimal-{port}");
            let mut arguments = vec![
                format!("--port={port}"),
                format!("--data-dir={}", servers.create_dir(&name)?.display()),
            ];
            let peers = ports.iter().filter(|peer| *peer != port);
            arguments.extend(peers.map(|peer| format!("--peers={peer}")));
            servers.start(&name, &program, arguments).await?;
        }
        let minimal = Minimal { servers, ports };
        let servers = &minimal.servers;
        servers
            .wait_until(START_TIMEOUT, || minimal.caller(0))
            .await?;
        Ok(minimal)
    }

    pub async fn callers(&self, count: usize) -> anyhow::Result<Vec<MinimalCaller>> {
        let callers = (0..count as u128).map(|id| self.caller(id));
        futures::future::try_join_all(callers).await
    }

    async fn caller(&self, id: u128) -> anyhow::Result<MinimalCaller> {
        let mut streams = Vec::new();
        for port in &self.ports {
            let mut stub = ObjectsClient::new(connect(format!("http://127.0.0.1:{port}")).await?);
            let (requests, mut queued) = unbounded_channel();
            let queued = poll_fn(move |context| queued.poll_recv(context));
            streams.push((requests, stub.execute_stream(queued).await?.into_inner()));
        }
        let puts = Puts::new("lazy", id);
        Ok(MinimalCaller { streams, puts })
    }
}

impl Caller for MinimalCaller {
    async fn call(&mut self, key: &Bytes, value: &Bytes) -> anyhow::Result<()> {
        let (requests, responses) = &mut self.streams[shard_index(key, NODES as u32) as usize];
        let mut put = self.puts.request(key.clone(), value.clone());
        let tag = self.puts.sequence;
        put.answered_upto = tag - 1;
        let kind = Some(stream_item::Kind::Execute(put));
        requests.send(StreamRequest {
            items: vec![StreamItem { tag, kind }],
            ..StreamRequest::default()
        })?;
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, responses.message()).await??;
        let response = response.context("the minimal server has closed a stream")?;
        ensure!(
            matches!(&response.answers[..], [answer] if answer.tag == tag),
            "the minimal server has responded to another request"
        );
        Ok(())
    }
}
