//! Sends invalid and hostile input to a real cluster. Each invalid request gets an error that says what to do, garbage
//! on any port stops no process, and no object, version or primary changes.
//!
//! Cases that need no cluster (settings, ports, foreign directories) are in `usage.rs`. Reused ids, transactions across
//! shards and invalid import lines are in `verbs.rs`.

use super::http2::Http2;
use crate::cluster;
use crate::run_cli::{self, Ended, run};
use crate::serving;
use futures::future::join_all;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::Value;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use understudy_devcluster::local_cluster::LocalCluster;
use understudy_devcluster::local_cluster::ready::control_client;
use understudy_proto::failure::Reason;

const LIMIT: Duration = Duration::from_secs(60);

struct World {
    cluster: LocalCluster,
    endpoints: String,
    dir: tempfile::TempDir,
}

impl World {
    async fn start(nodes: u16) -> World {
        let (cluster, dir) = cluster::cluster(1, nodes, &[]).await;
        let world = World {
            endpoints: cluster.endpoints().join(","),
            cluster,
            dir,
        };
        let made = world.ask(&["namespace", "create", "default", "--shards", "4"], b"");
        assert_eq!(made.status, 0, "{}", made.stderr);
        for n in 0..20 {
            let put = world.ask(&["put", &format!("key-{n}"), &format!("value {n}")], b"");
            assert_eq!(put.status, 0, "{}", put.stderr);
        }
        world
    }

    fn ask(&self, args: &[&str], input: &[u8]) -> Ended {
        run_cli::ask(&self.endpoints, args, input)
    }

    fn read(&self, args: &[&str]) -> String {
        let ended = self.ask(args, b"");
        assert_eq!(ended.status, 0, "{args:?}: {}", ended.stderr);
        ended.stdout
    }

    /// Returns every object with its log position, and each shard's epoch and primary.
    fn snapshot(&self) -> (String, Vec<Value>) {
        let shards: Value =
            serde_json::from_str(&self.read(&["cluster", "shards", "-o", "json"])).unwrap();
        let rows = shards["shards"].as_array().unwrap().iter();
        let rows = rows
            .map(|shard| serde_json::json!([shard["shard_id"], shard["epoch"], shard["primary"]]));
        (self.read(&["scan", "-o", "json"]), rows.collect())
    }

    fn pids(&self) -> Vec<u32> {
        self.cluster
            .members()
            .iter()
            .map(|member| member.pid().unwrap())
            .collect()
    }
}

/// Asserts the exit status, and an error of at most three lines (error, why, to do) that contains `words`.
fn assert_error(ended: &Ended, status: i32, words: &[&str]) {
    let text = &ended.stderr;
    assert_eq!(ended.status, status, "{text}");
    assert!(ended.stdout.is_empty(), "{}", ended.stdout);
    let known = |line: &str| {
        ["error: ", "why: ", "to do: "]
            .iter()
            .any(|start| line.starts_with(start))
    };
    assert!(
        text.lines().count() <= 3 && text.lines().all(known),
        "{text}"
    );
    assert!(
        text.len() < 1_000,
        "it repeats what was too long: {} bytes",
        text.len()
    );
    assert!(
        words.iter().all(|word| text.contains(word)),
        "{words:?}: {text}"
    );
}

/// A case: the exit status, the arguments, the standard input, and words that the error must contain.
type BadCase<'a> = (i32, &'a [&'a str], &'a [u8], &'a [&'a str]);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; `make live` runs it"]
async fn invalid_input_gets_a_clear_error_and_changes_nothing() {
    let world = World::start(2).await;
    let before = world.snapshot();
    let (longest, too_long) = ("k".repeat(4_096), "k".repeat(4_097));
    let name = "n".repeat(256);
    let value = vec![b'v'; 1024 * 1024 + 1];
    let wrong: [BadCase<'_>; 10] = [
        (2, &["put", &too_long, "v"], b"", &["4096"]),
        (2, &["put", "", "v"], b"", &["key"]),
        (2, &["get", ""], b"", &["key"]),
        (2, &["delete", ""], b"", &["key"]),
        (2, &["put", "key-1"], &value, &["1048576"]),
        (
            3,
            &["put", "key-1", "v", "-n", "nowhere"],
            b"",
            &["nowhere"],
        ),
        (3, &["scan", "-n", "nowhere"], b"", &["nowhere"]),
        (2, &["namespace", "create", &name], b"", &["255"]),
        (2, &["namespace", "create", "a\nb"], b"", &["name"]),
        (
            2,
            &["namespace", "create", "many", "--shards", "4097"],
            b"",
            &["4096"],
        ),
    ];
    for (status, args, input, words) in wrong {
        let ended = world.ask(args, input);
        let shown: Vec<&str> = args.iter().map(|arg| &arg[..arg.len().min(20)]).collect();
        println!("{shown:?}: {} {}", ended.status, ended.stderr);
        assert_error(&ended, status, words);
    }
    assert_eq!(world.snapshot(), before);
    let namespaces = world.read(&["namespace", "list", "-o", "json"]);
    assert!(
        !namespaces.contains("many") && !namespaces.contains("nn"),
        "{namespaces}"
    );
    // A key and a value exactly at the limits are accepted.
    let kept = world.ask(&["put", &longest], &value[1..]);
    assert_eq!(kept.status, 0, "{}", kept.stderr);
    assert_eq!(world.cluster.stop().await, Vec::<String>::new());
}

/// A write may read 4 MiB of values. With long keys, the response exceeds the message limit, and is still sent.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; `make live` runs it"]
async fn a_response_that_is_too_large_fails_alone() {
    let world = World::start(1).await;
    let client = control_client(world.cluster.endpoints()).await.unwrap();
    let objects = client.namespace("default");
    let keys: Vec<String> = (0..700).map(|n| format!("{{tag}}{n:04000}")).collect();
    for some in keys.chunks(350) {
        let write = some.iter().fold(objects.transaction(), |write, key| {
            write.put(key.clone(), vec![b'v'; 4_000])
        });
        assert!(write.await.unwrap().applied());
    }
    let read = objects.read(keys.clone());
    let write = keys
        .into_iter()
        .fold(objects.transaction(), |write, key| write.read(key));
    let others = (0..100).map(|n| objects.put(format!("key-{n}"), "v").send());
    let (read, write, others) = tokio::join!(read.send(), write.send(), join_all(others));
    let read = read.unwrap_err();
    assert_eq!(read.failure().unwrap().reason, Reason::TooLarge, "{read}");
    assert!(write.unwrap().applied());
    for other in others {
        assert!(!other.unwrap().duplicate, "the stream broke");
    }
    assert_eq!(world.cluster.stop().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; `make live` runs it"]
async fn a_dir_in_use_or_of_another_cluster_is_status_3_and_left_alone() {
    let mut world = World::start(1).await;
    let other = World::start(1).await;
    let data = world.dir.path().join("node-1");
    let identity = std::fs::read(data.join("CLUSTER")).unwrap();
    let managers = |world: &World| {
        format!(
            "127.0.0.1:{}",
            world.cluster.member("manager-1").unwrap().ports.internal
        )
    };
    let node = |managers: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_understudy"));
        command.args([
            "node",
            "--name",
            "node-1",
            "--port-base",
            "0",
            "--log-level",
            "off",
        ]);
        command
            .args(["--managers", managers])
            .arg("--data-dir")
            .arg(&data);
        let ended = run(&mut command, b"");
        // The node prints its ports first, because of `--port-base 0`.
        let lines: Vec<&str> = ended.stderr.lines().collect();
        (ended.status, lines.join("\n"))
    };

    let (status, line) = node(&managers(&world));
    let pid = world
        .cluster
        .member("node-1")
        .unwrap()
        .pid()
        .unwrap()
        .to_string();
    assert_eq!(status, 3, "{line}");
    assert_eq!(line.lines().count(), 1, "{line}");
    assert!(
        line.contains(&pid) && line.contains("stop that one"),
        "{line}"
    );
    assert_eq!(world.read(&["get", "key-3"]), "value 3\n");

    world.cluster.stop_member("node-1").await.unwrap();
    let (status, line) = node(&managers(&other));
    assert_eq!(status, 3, "{line}");
    assert!(
        line.contains("another cluster") && line.lines().count() == 1,
        "{line}"
    );
    assert_eq!(std::fs::read(data.join("CLUSTER")).unwrap(), identity);
    let nodes: Value =
        serde_json::from_str(&other.read(&["cluster", "nodes", "-o", "json"])).unwrap();
    assert_eq!(nodes["nodes"].as_array().unwrap().len(), 1);

    // The directory still works in its own cluster.
    serving::restart(&mut world.cluster, "node-1", LIMIT).await;
    assert_eq!(world.read(&["get", "key-3"]), "value 3\n");
    assert_eq!(world.cluster.stop().await, Vec::<String>::new());
    assert_eq!(other.cluster.stop().await, Vec::<String>::new());
}

/// A container gets a new host name whenever it is recreated.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; `make live` runs it"]
async fn a_dir_of_another_node_is_refused_and_a_node_without_a_name_keeps_its_own() {
    let mut world = World::start(1).await;
    world.cluster.stop_member("node-1").await.unwrap();
    let manager = world.cluster.member("manager-1").unwrap().ports.internal;
    let node = || {
        let mut command = Command::new(env!("CARGO_BIN_EXE_understudy"));
        command
            .args(["node", "--port-base=0"])
            .arg(format!("--managers=127.0.0.1:{manager}"))
            .arg("--data-dir")
            .arg(world.dir.path().join("node-1"));
        command
    };
    let swapped = run(node().arg("--name=another"), b"");
    assert_eq!(swapped.status, 3, "{}", swapped.stderr);
    assert!(
        swapped.stderr.contains("belongs to node-1"),
        "{}",
        swapped.stderr
    );

    let mut unnamed = node();
    unnamed.arg("--exit-with-parent").stdin(Stdio::piped());
    let mut unnamed = unnamed.stdout(Stdio::null()).spawn().unwrap();
    assert_eq!(world.read(&["get", "key-3"]), "value 3\n");
    drop(unnamed.stdin.take());
    assert!(unnamed.wait().unwrap().success());
    assert_eq!(world.cluster.stop().await, Vec::<String>::new());
}

// --- noise -----------------------------------------------------------------------------------------------------------

/// Returns the paths of all methods in the .proto files.
fn methods() -> Vec<String> {
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/../proto/understudy/v1");
    let mut methods = Vec::new();
    for file in std::fs::read_dir(dir).unwrap() {
        let text = std::fs::read_to_string(file.unwrap().path()).unwrap();
        let mut service = "";
        for line in text.lines() {
            let mut words = line.split_whitespace();
            match (words.next(), words.next()) {
                (Some("service"), Some(name)) => service = name,
                (Some("rpc"), Some(call)) => {
                    let method = call.split('(').next().unwrap();
                    methods.push(format!("/understudy.v1.{service}/{method}"));
                }
                _ => {}
            }
        }
    }
    assert!(methods.len() > 30, "the methods were not found");
    methods
}

/// Returns malformed message bodies, most with the five-byte gRPC header, whose length may be wrong.
fn bodies(rng: &mut ChaCha8Rng) -> Vec<Vec<u8>> {
    let message = |body: &[u8]| [&[0], &(body.len() as u32).to_be_bytes()[..], body].concat();
    let noise: Vec<u8> = (0..200).map(|_| rng.random()).collect();
    vec![
        Vec::new(),
        message(b""),
        message(&noise),
        message(&[0xff; 11]), // a varint that never ends
        message(&[0x0a, 0xff, 0xff, 0xff, 0xff, 0x0f]), // a field of 4 GiB
        message(&[0x0a, 0x05, b'a']), // truncated
        message(&[0x0a, 0x02, 0xff, 0xfe]), // text that is not UTF-8
        message(&[0x0b; 300]), // groups in groups
        message(&[0x0a, 0x00].repeat(2_000)), // the same empty field again and again
        vec![0, 0xff, 0xff, 0xff, 0xff, 1, 2, 3], // 4 GiB are announced
        vec![0, 0, 0, 1, 0, 1, 2, 3], // truncated in the message
        vec![1, 0, 0, 0, 3, 1, 2, 3], // marked as compressed
        vec![0, 0, 0],        // truncated in the header
        noise,
    ]
}

fn connect(port: u16) -> TcpStream {
    let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
    let short = Some(Duration::from_millis(20));
    stream.set_read_timeout(short).unwrap();
    stream
        .set_write_timeout(Some(Duration::from_secs(2)))
        .unwrap();
    stream
}

/// Sends the bytes, and reads for a moment. The server may close the connection at any time.
fn exchange(port: u16, bytes: &[u8]) {
    let mut stream = connect(port);
    if stream.write_all(bytes).is_ok() {
        let _ = stream.read_to_end(&mut Vec::new());
    }
}

fn resident_mib(pid: u32) -> u64 {
    understudy_devcluster::measure::procfs::rss_anon(pid).unwrap() >> 20
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; `make live` runs it"]
async fn garbage_on_every_port_changes_nothing_and_stops_no_process() {
    let mut world = World::start(3).await;
    let mut rng = ChaCha8Rng::seed_from_u64(7);
    let members = world.cluster.members();
    let grpc: Vec<u16> = members
        .iter()
        .flat_map(|m| [m.ports.public, m.ports.internal])
        .collect();
    let admin: Vec<u16> = members.iter().map(|m| m.ports.admin).collect();
    let (before, pids) = (world.snapshot(), world.pids());
    let resident: Vec<u64> = pids.iter().map(|pid| resident_mib(*pid)).collect();

    // A valid call gets a response, which proves that the bytes arrive.
    let health = Http2::call("/grpc.health.v1.Health/Check", &[0, 0, 0, 0, 0]);
    let (mut stream, mut response) = (connect(grpc[2]), Vec::new());
    stream
        .set_read_timeout(Some(Duration::from_secs(30)))
        .unwrap();
    stream.write_all(&health).unwrap();
    const SERVING: [u8; 2] = [0x08, 0x01];
    while !response.ends_with(&SERVING) {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        response.extend(byte);
    }
    drop(stream);

    // Idle connections, held open during the rest of the test.
    let silent: Vec<TcpStream> = grpc
        .iter()
        .chain(&admin)
        .flat_map(|port| (0..20).map(|_| connect(*port)))
        .collect();
    let held_since = Instant::now();

    for port in grpc.iter().chain(&admin) {
        for length in [1, 23, 24, 100, 20_000] {
            let bytes: Vec<u8> = (0..length).map(|_| rng.random()).collect();
            exchange(*port, &bytes);
            exchange(*port, &Http2::begun().raw(&bytes).bytes);
        }
        exchange(*port, b"GET / HTTP/1.1\r\n\r\n");
        exchange(
            *port,
            &[b"GET /", &vec![b'a'; 100_000][..], b" HTTP/1.1\r\n\r\n"].concat(),
        );
        for hostile in Http2::hostile() {
            exchange(*port, &hostile.bytes);
        }
    }
    let methods = methods();
    // Use one manager and one node. Each port gets every method, including those that it does not serve.
    for port in [grpc[0], grpc[1], grpc[2], grpc[3]] {
        for method in &methods {
            let mut all = Http2::begun();
            for body in bodies(&mut rng) {
                all = all.request(method, &body);
            }
            exchange(port, &all.bytes);
        }
    }

    let after = world.snapshot();
    assert_eq!(
        after, before,
        "an object, a version, an epoch or a primary changed"
    );
    assert_eq!(world.cluster.take_exited(), []);
    assert_eq!(world.pids(), pids);
    for (pid, before) in pids.iter().zip(resident) {
        let now = resident_mib(*pid);
        assert!(
            now < before + 100,
            "process {pid} grew from {before} to {now} MiB"
        );
    }
    for member in world.cluster.members() {
        let log = std::fs::read_to_string(&member.log).unwrap();
        assert!(!log.contains("panicked"), "{}: {log}", member.name);
    }
    // The servers close connections that never sent anything.
    tokio::time::sleep(Duration::from_secs(12).saturating_sub(held_since.elapsed())).await;
    for mut stream in silent {
        let received = stream.read(&mut [0; 1]);
        let waits = received
            .as_ref()
            .is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock);
        assert!(!waits, "a connection that never spoke is still open");
    }
    assert_eq!(world.ask(&["put", "key-1", "after"], b"").status, 0);
    assert_eq!(world.read(&["get", "key-1"]), "after\n");
    assert_eq!(world.cluster.stop().await, Vec::<String>::new());
}
