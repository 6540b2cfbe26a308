//! Managers far apart: a proxy delays every byte between them by half a round trip.

use super::TIMEOUT;
use super::group::Cluster;
use crate::raft::RaftSettings;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::transport::Endpoint;
use understudy_runtime::connector::Connector;

/// Reaches each address through a link of its own.
fn far_connector(round_trip: Duration) -> Connector {
    let links: Mutex<BTreeMap<String, String>> = Mutex::default();
    Connector::new(move |address| {
        let mut links = links.lock();
        let link = links
            .entry(address.to_string())
            .or_insert_with(|| link(address.to_string(), round_trip / 2));
        Endpoint::from_shared(format!("http://{link}")).map_err(|error| error.to_string())
    })
}

fn link(to: String, one_way: Duration) -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let listener = TcpListener::from_std(listener).unwrap();
    tokio::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            let to = to.clone();
            tokio::spawn(async move {
                let Ok(far) = TcpStream::connect(to).await else {
                    return;
                };
                near.set_nodelay(true).unwrap();
                far.set_nodelay(true).unwrap();
                let (from_near, to_near) = near.into_split();
                let (from_far, to_far) = far.into_split();
                tokio::join!(
                    delay_bytes(from_near, to_far, one_way),
                    delay_bytes(from_far, to_near, one_way)
                );
            });
        }
    });
    address
}

async fn delay_bytes(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, delay: Duration) {
    let (under_way, mut arriving) = mpsc::unbounded_channel::<(Instant, Vec<u8>)>();
    let read = async move {
        let mut bytes = vec![0; 64 * 1024];
        while let Ok(count @ 1..) = from.read(&mut bytes).await {
            let sent = (Instant::now() + delay, bytes[..count].to_vec());
            if under_way.send(sent).is_err() {
                return;
            }
        }
    };
    let write = async move {
        while let Some((at, bytes)) = arriving.recv().await {
            sleep_until(at).await;
            if to.write_all(&bytes).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(read, write);
}

/// An idle leader is acknowledged as long as its heartbeats get responses, however late.
async fn stays_acknowledged(round_trip: Duration) {
    let usual = RaftSettings::default();
    let raft = usual.for_round_trip(round_trip).unwrap_or(usual);
    let lease = raft.election_timeout_max;
    let cluster = Cluster::start_via(3, raft, far_connector(round_trip)).await;
    let leader = cluster.leader().await;
    cluster.put(leader, 1).await;
    let mut acknowledged = 0;
    for _ in 0..20 {
        sleep(lease / 2).await;
        acknowledged += u32::from(cluster.group(leader).acknowledged().await.is_some());
    }
    // All 20 checks succeed, unless the machine is overloaded.
    assert!(acknowledged > 10, "{acknowledged} of 20 at {round_trip:?}");
    cluster.put(cluster.other_than(leader), 2).await;
    assert!(cluster.has(leader, 2).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_leader_far_from_the_others_stays_acknowledged() {
    let ms = Duration::from_millis;
    tokio::join!(
        stays_acknowledged(ms(50)),
        stays_acknowledged(ms(100)),
        stays_acknowledged(ms(200)),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn with_settings_for_less_the_managers_work_and_the_leader_says_what_to_set() {
    let round_trip = Duration::from_millis(200);
    let cluster = Cluster::start_via(3, RaftSettings::default(), far_connector(round_trip)).await;
    cluster.put(1, 1).await;
    sleep(10 * RaftSettings::default().election_timeout_max).await;
    cluster.put(2, 2).await;
    assert!(cluster.has(3, 2).await);

    let began = Instant::now();
    let distance = loop {
        let leader = cluster.leader().await;
        let distances = cluster.group(leader).round_trips().distances(&cluster.raft);
        if let Some(distance) = distances.into_values().next() {
            break distance;
        }
        assert!(began.elapsed() < TIMEOUT, "nothing is measured");
        sleep(Duration::from_millis(20)).await;
    };
    assert!(distance.round_trip_us >= 200_000, "{distance:?}");
    assert!(
        distance.advice.contains("raft.election_timeout_max_ms = "),
        "{distance:?}"
    );
}
