//! Runs a thousand random sequences of ten calls by three clients against a real etcd and against Understudy. All
//! responses and events must be the same.
//!
//! `UNDERSTUDY_SEED=N` runs one of them alone.

use super::calls::Caller;
use super::sequences::{CALLS, Sequence, Step};
use super::watcher::Watcher;
use super::{TIMEOUT, make, real};
use crate::nodes::{client, policy, run};
use futures::{StreamExt, stream};
use tokio::time::timeout;
use tonic::transport::Channel;
use understudy_client::v1::{NamespacePolicy, namespace_policy::Mode};
use understudy_etcd::messages::etcdserverpb::maintenance_client::MaintenanceClient;
use understudy_etcd::messages::etcdserverpb::watch_create_request::FilterType;
use understudy_etcd::messages::etcdserverpb::watch_request::RequestUnion;
use understudy_etcd::messages::etcdserverpb::{StatusRequest, WatchCreateRequest};
use understudy_etcd::messages::mvccpb::Event;

const SEQUENCES: u64 = 1_000;
/// The number of concurrent sequences. They share syncs, and etcd serves watches of past revisions only ten times per
/// second.
const AT_ONCE: usize = 32;

/// A client's watch stream, and the events of each watch so far.
#[derive(Default)]
struct Watches {
    stream: Option<Watcher>,
    received: Vec<(WatchCreateRequest, Vec<Event>)>,
}

impl Watches {
    /// Returns when the watch has begun.
    async fn add(&mut self, server: Channel, watch: WatchCreateRequest) {
        self.received.push((watch.clone(), Vec::new()));
        match &self.stream {
            None => self.stream = Some(Watcher::begin(server, watch).await.0),
            Some(stream) => {
                stream.send(RequestUnion::CreateRequest(watch)).await;
                while !self.receive().await {}
            }
        }
    }

    /// Receives one response, and returns whether it confirms a new watch.
    async fn receive(&mut self) -> bool {
        let response = self.stream.as_mut().unwrap().next().await;
        assert!(!response.canceled, "{response:?}");
        self.received[response.watch_id as usize]
            .1
            .extend(response.events);
        response.created
    }

    /// Receives until each watch has seen its final event: the last deletion, or the last put if it filters deletions.
    async fn receive_all(&mut self, put: i64, deleted: i64) {
        let is_done = |(watch, events): &(WatchCreateRequest, Vec<Event>)| {
            let only_puts = watch.filters().any(|filter| filter == FilterType::Nodelete);
            let last = events
                .last()
                .map(|event| event.kv.as_ref().unwrap().mod_revision);
            last == Some(if only_puts { put } else { deleted })
        };
        while !self.received.iter().all(is_done) {
            self.receive().await;
        }
    }
}

/// Returns the calls with their responses, followed by the events of each watch.
async fn transcript(seed: u64, clients: &[Channel; 3]) -> Vec<String> {
    let (mut sequence, mut caller) = (Sequence::new(seed), Caller::of(clients.to_vec()));
    let mut watches: [Watches; 3] = Default::default();
    let mut lines = Vec::new();
    for call in sequence.first_calls() {
        lines.push(format!("{call}\n{}", caller.call(&call).await));
    }
    for _ in 0..CALLS {
        match sequence.next(caller.revisions.writes()) {
            (client, Step::Call(call)) => {
                caller.select_server(client);
                lines.push(format!("{call}\n{}", caller.call(&call).await));
            }
            (client, Step::Watch(mut watch, from)) => {
                lines.push(format!("client {client} watches from {from:?}: {watch:?}"));
                watch.start_revision = from.map_or(0, |from| caller.revisions.parse(&from));
                watches[client].add(clients[client].clone(), watch).await;
            }
        }
    }
    for call in sequence.last_calls() {
        lines.push(format!("{call}\n{}", caller.call(&call).await));
    }
    let revisions = &caller.revisions;
    let last = |before| revisions.parse(&format!("r{}", revisions.writes() - before));
    for (client, watches) in watches.iter_mut().enumerate() {
        watches.receive_all(last(1), last(0)).await;
        for (id, (_, events)) in watches.received.iter().enumerate() {
            let events: Vec<String> = events.iter().map(|event| revisions.event(event)).collect();
            lines.push(format!(
                "client {client}, watch {id}\n{}",
                events.join("\n")
            ));
        }
    }
    lines
}

async fn transcripts(seeds: &[u64], addresses: [&String; 3]) -> Vec<Vec<String>> {
    let clients = addresses.map(|address| Caller::new(std::slice::from_ref(address)).next());
    let each = stream::iter(seeds.to_vec()).map(|seed| {
        let clients = clients.clone();
        tokio::spawn(async move {
            let lines = timeout(TIMEOUT, transcript(seed, &clients)).await;
            lines.unwrap_or_else(|_| panic!("no end with UNDERSTUDY_SEED={seed}"))
        })
    });
    each.buffered(AT_ONCE).map(Result::unwrap).collect().await
}

async fn primary_and_other(nodes: &[String]) -> [&String; 2] {
    for (index, node) in nodes.iter().enumerate() {
        let mut client = MaintenanceClient::new(Caller::new(std::slice::from_ref(node)).next());
        let status = client.status(StatusRequest {}).await.unwrap().into_inner();
        if status.leader == status.header.unwrap().member_id {
            return [node, &nodes[(index + 1) % nodes.len()]];
        }
    }
    panic!("none of them is the primary");
}

#[tokio::test(flavor = "multi_thread")]
async fn random_calls_are_answered_as_by_etcd() {
    let Some(etcd) = real::Etcd::start().await else {
        return;
    };
    let seeds: Vec<u64> = match std::env::var("UNDERSTUDY_SEED") {
        Ok(seed) => vec![seed.parse().expect("a number")],
        Err(_) => (0..SEQUENCES).collect(),
    };
    let expected = transcripts(&seeds, [&etcd.address; 3]).await;
    drop(etcd);
    run(async |addresses, _| {
        // More replicas would change no response, and would double the run time.
        let policy = NamespacePolicy {
            mode: Mode::InSync.into(),
            min_in_sync: 1,
            ..policy(1, 1)
        };
        make(&client(&addresses[..]).await, policy).await;
        // Only one client's calls are forwarded, because forwarding doubles their cost.
        let [primary, other] = primary_and_other(&addresses[1..]).await;
        let actual = transcripts(&seeds, [primary, primary, other]).await;
        let differences = seeds.iter().zip(expected.iter().zip(&actual)).filter_map(
            |(seed, (expected, actual))| {
                let same = expected
                    .iter()
                    .zip(actual)
                    .take_while(|(one, other)| one == other)
                    .count();
                let (before, etcd, here) = (
                    expected[..same].join("\n"),
                    expected.get(same)?,
                    &actual[same],
                );
                Some(format!(
                    "UNDERSTUDY_SEED={seed}\n{before}\n-- etcd: {etcd}\n-- here: {here}\n"
                ))
            },
        );
        let differences: Vec<String> = differences.collect();
        let shown = differences[..differences.len().min(5)].join("\n");
        assert!(
            differences.is_empty(),
            "{} sequences differ:\n{shown}",
            differences.len()
        );
    })
    .await;
}
