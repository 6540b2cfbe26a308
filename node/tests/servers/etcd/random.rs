//! A thousand random sequences of ten calls by three clients, at a real etcd and here: all answers and all events are the same.
//!
//! `UNDERSTUDY_SEED=N` runs one of them alone.

use super::calls::Caller;
use super::sequences::{CALLS, Sequence, Step};
use super::watcher::Watcher;
use super::{PATIENCE, make, native, real};
use crate::nodes::run;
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
/// They share syncs, and etcd looks at watches of the past only ten times a second.
const AT_ONCE: usize = 32;

/// A client's stream, and what each of its watches was told so far.
#[derive(Default)]
struct Watches {
    stream: Option<Watcher>,
    told: Vec<(WatchCreateRequest, Vec<Event>)>,
}

impl Watches {
    /// Returns when the watch has begun.
    async fn add(&mut self, server: Channel, watch: WatchCreateRequest) {
        self.told.push((watch.clone(), Vec::new()));
        match &self.stream {
            None => self.stream = Some(Watcher::begin(server, watch).await.0),
            Some(stream) => {
                stream.ask(RequestUnion::CreateRequest(watch)).await;
                while !self.hear().await {}
            }
        }
    }

    /// True: it was the beginning of a watch.
    async fn hear(&mut self) -> bool {
        let told = self.stream.as_mut().unwrap().next().await;
        assert!(!told.canceled, "{told:?}");
        self.told[told.watch_id as usize].1.extend(told.events);
        told.created
    }

    /// Until each has heard of the last put or the last deletion, whichever it wants last.
    async fn hear_all(&mut self, put: i64, deleted: i64) {
        let is_done = |(watch, events): &(WatchCreateRequest, Vec<Event>)| {
            let only_puts = watch.filters().any(|filter| filter == FilterType::Nodelete);
            let last = events
                .last()
                .map(|event| event.kv.as_ref().unwrap().mod_revision);
            last == Some(if only_puts { put } else { deleted })
        };
        while !self.told.iter().all(is_done) {
            self.hear().await;
        }
    }
}

/// The calls with their answers, and then the events of each watch.
async fn transcript(seed: u64, clients: &[Channel; 3]) -> Vec<String> {
    let (mut sequence, mut caller) = (Sequence::new(seed), Caller::of(clients.to_vec()));
    let mut watches: [Watches; 3] = Default::default();
    let mut told = Vec::new();
    for call in sequence.first_calls() {
        told.push(format!("{call}\n{}", caller.call(&call).await));
    }
    for _ in 0..CALLS {
        match sequence.next(caller.revisions.writes()) {
            (client, Step::Call(call)) => {
                caller.turn_to(client);
                told.push(format!("{call}\n{}", caller.call(&call).await));
            }
            (client, Step::Watch(mut watch, from)) => {
                told.push(format!("client {client} watches from {from:?}: {watch:?}"));
                watch.start_revision = from.map_or(0, |from| caller.revisions.parse(&from));
                watches[client].add(clients[client].clone(), watch).await;
            }
        }
    }
    for call in sequence.last_calls() {
        told.push(format!("{call}\n{}", caller.call(&call).await));
    }
    let revisions = &caller.revisions;
    let last = |before| revisions.parse(&format!("r{}", revisions.writes() - before));
    for (client, watches) in watches.iter_mut().enumerate() {
        watches.hear_all(last(1), last(0)).await;
        for (id, (_, events)) in watches.told.iter().enumerate() {
            let events: Vec<String> = events.iter().map(|event| revisions.event(event)).collect();
            told.push(format!(
                "client {client}, watch {id}\n{}",
                events.join("\n")
            ));
        }
    }
    told
}

async fn transcripts(seeds: &[u64], addresses: [&String; 3]) -> Vec<Vec<String>> {
    let clients = addresses.map(|address| Caller::new(std::slice::from_ref(address)).next());
    let each = stream::iter(seeds.to_vec()).map(|seed| {
        let clients = clients.clone();
        tokio::spawn(async move {
            let told = timeout(PATIENCE, transcript(seed, &clients)).await;
            told.unwrap_or_else(|_| panic!("no end with UNDERSTUDY_SEED={seed}"))
        })
    });
    each.buffered(AT_ONCE).map(Result::unwrap).collect().await
}

async fn primary_and_other(nodes: &[String]) -> [&String; 2] {
    for (place, node) in nodes.iter().enumerate() {
        let mut client = MaintenanceClient::new(Caller::new(std::slice::from_ref(node)).next());
        let status = client.status(StatusRequest {}).await.unwrap().into_inner();
        if status.leader == status.header.unwrap().member_id {
            return [node, &nodes[(place + 1) % nodes.len()]];
        }
    }
    panic!("none of them is the primary");
}

#[tokio::test(flavor = "multi_thread")]
async fn random_calls_are_answered_as_by_etcd() {
    let Some(etcd) = real::Etcd::start().await else {
        return println!("there is no etcd 3.5 here, so no random calls are compared");
    };
    let seeds: Vec<u64> = match std::env::var("UNDERSTUDY_SEED") {
        Ok(seed) => vec![seed.parse().expect("a number")],
        Err(_) => (0..SEQUENCES).collect(),
    };
    let expected = transcripts(&seeds, [&etcd.address; 3]).await;
    drop(etcd);
    let folder = tempfile::tempdir().unwrap();
    run(folder.path(), async |addresses, _| {
        // More copies would change no answer, and double the time.
        let policy = NamespacePolicy {
            mode: Mode::InSync.into(),
            shards: 1,
            copies: 1,
            min_in_sync: 1,
            ..NamespacePolicy::default()
        };
        make(&native(&addresses[..]).await, policy).await;
        // One client's calls are passed on, which costs as much again.
        let [primary, other] = primary_and_other(&addresses[1..]).await;
        let told = transcripts(&seeds, [primary, primary, other]).await;
        let differences =
            seeds
                .iter()
                .zip(expected.iter().zip(&told))
                .filter_map(|(seed, (expected, told))| {
                    let same = expected
                        .iter()
                        .zip(told)
                        .take_while(|(one, other)| one == other)
                        .count();
                    let (before, etcd, here) = (
                        expected[..same].join("\n"),
                        expected.get(same)?,
                        &told[same],
                    );
                    Some(format!(
                        "UNDERSTUDY_SEED={seed}\n{before}\n-- etcd: {etcd}\n-- here: {here}\n"
                    ))
                });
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
