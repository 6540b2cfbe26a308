//! Two badly behaved HTTP clients, which share the nodes and the shop with the marketplace.
//!
//! The stalled neighbour opens watches and downloads, and never reads them. The greedy neighbour sends many large requests
//! at once. Their requests may fail, but those of the marketplace may not. Both run in one burst a day, so that the soak
//! test fits two cores and the costs of all days stay comparable.

use super::client::SHOP;
use super::scale::{DAYS, FAULT_DAYS, Scale};
use crate::note;
use crate::system::Host;
use futures::future::{join, join_all};
use serde_json::json;
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use understudy_devcluster::http::{self, JSON};

/// Nodes identify a client by its address, and the marketplace uses 127.0.0.1.
const SOURCE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
/// The escaped tag `{bulk}` keeps the large values in one shard, so all nodes but one forward the requests.
const PREFIX: &str = "%7Bbulk%7D";
const VALUE_BYTES: usize = 1_000_000;
/// The requests of one burst at each node. Those of the greedy neighbour read 120 MB from six nodes.
const STALLED_WATCHES: usize = 4;
const STALLED_DOWNLOADS: usize = 2;
const GREEDY_READS: usize = 12;
/// More than the headers and the first events of an idle watch.
const UNREAD_BYTES: usize = 4_096;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const OK: &[u8; 12] = b"HTTP/1.1 200";

/// Returns one sentence for each day without faults on which a neighbour had no effect.
pub async fn run(nodes: &[Host], scale: Scale) -> Vec<String> {
    let (began, mut findings) = (Instant::now(), Vec::new());
    for day in 0..DAYS {
        sleep_until(began + scale.day() * day + scale.day() / 4).await;
        let end = Instant::now() + scale.day() / 2;
        let bursts = (0..)
            .zip(nodes)
            .map(|(key, node)| join(stall(node, end), flood(node, key, day, end)));
        let (stalled, served) = join_all(bursts)
            .await
            .into_iter()
            .fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1));
        let summary = format!(
            "day {}: the neighbours stalled {stalled} responses, and completed {served} large requests",
            day + 1
        );
        note!("{summary}");
        // These bounds require at least one stalled watch and one successful read.
        let has_effect = stalled > nodes.len() * STALLED_DOWNLOADS && served > nodes.len();
        if !has_effect && !FAULT_DAYS.contains(&day) {
            findings.push(format!("{summary}, which is too few to test the nodes"));
        }
    }
    findings
}

/// Keeps responses unread until `end`, and returns the number of those on which data arrived.
async fn stall(node: &Host, end: Instant) -> usize {
    // The downloads are empty on the first day, before any upload.
    let watches = vec![format!("GET /v1/{SHOP}/watch?prefix={PREFIX}"); STALLED_WATCHES];
    let downloads = vec![format!("GET /v1/{SHOP}/objects?prefix={PREFIX}"); STALLED_DOWNLOADS];
    let hold = |target: String| async move {
        // With a small buffer, the node soon has to keep the rest of the response.
        let stream = send(node, &target, "", 4 * UNREAD_BYTES as u32).await?;
        let mut unread = [0; UNREAD_BYTES];
        while stream.peek(&mut unread).await? < UNREAD_BYTES {
            sleep(POLL_INTERVAL).await;
        }
        io::Result::Ok(unread.starts_with(OK).then_some(stream))
    };
    let targets = watches.into_iter().chain(downloads);
    let held = join_all(targets.map(|it| timeout_at(end, hold(it)))).await;
    sleep_until(end).await;
    held.iter().flatten().flatten().flatten().count()
}

/// Uploads a large value, which the stalled watches report. Then reads it in three ways on many connections at once.
/// Returns the number of successful requests.
async fn flood(node: &Host, key: u32, day: u32, end: Instant) -> usize {
    // A watch reports only the writes that begin after it has started, which takes up to half a second.
    sleep(Duration::from_secs(1)).await;
    let object = format!("/v1/{SHOP}/objects/{PREFIX}{key}");
    // Each day has another value, so that the upload is a change.
    let value = json!({ "value": format!("{day:02}").repeat(VALUE_BYTES / 2) }).to_string();
    let is_uploaded = succeeds(node, &format!("PUT {object}"), &value, end).await;
    let transaction = json!({ "ops": [{ "op": "get", "key": format!("{{bulk}}{key}") }] });
    let scan = format!("GET /v1/{SHOP}/objects?prefix={PREFIX}&limit=3");
    let reads = [
        (format!("GET {object}"), String::new()),
        (scan, String::new()),
        (
            format!("POST /v1/{SHOP}/transactions"),
            transaction.to_string(),
        ),
    ];
    let reads = reads.iter().cycle().take(GREEDY_READS);
    let results = join_all(reads.map(|(target, body)| succeeds(node, target, body, end))).await;
    usize::from(is_uploaded) + results.into_iter().filter(|it| *it).count()
}

async fn succeeds(node: &Host, target: &str, body: &str, end: Instant) -> bool {
    let exchange = async {
        let mut stream = send(node, target, body, VALUE_BYTES as u32).await?;
        let mut status = [0; OK.len()];
        stream.read_exact(&mut status).await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
        io::Result::Ok(status == *OK)
    };
    matches!(timeout_at(end, exchange).await, Ok(Ok(true)))
}

async fn send(node: &Host, target: &str, body: &str, buffer_bytes: u32) -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.set_recv_buffer_size(buffer_bytes)?;
    socket.bind((SOURCE, 0).into())?;
    let mut stream = socket.connect((node.address, node.port).into()).await?;
    let request = http::request(&format!("{target} HTTP/1.1\r\n{JSON}"), body);
    stream.write_all(request.as_bytes()).await?;
    Ok(stream)
}
