//! Tests a node under load whose disk, a small file system of its own, fills up or fails. Its primaries move away
//! without a failed write, and its replicas keep serving reads. With free space, or restarted on a healthy disk, the
//! node recovers fully.

use super::alert::{has_failed_write, writes_fail};
use crate::load::Load;
use crate::polling::{Polling, pause};
use crate::small_disk::{Disk, done, until_it_waits_for_space};
use crate::{cluster, serving};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use tokio::time::timeout;
use understudy_client::Client;
use understudy_devcluster::local_cluster::LocalCluster;
use understudy_proto::v1::namespace_policy::Mode;
use understudy_proto::v1::objects_client::ObjectsClient;
use understudy_proto::v1::{ExecuteRequest, NamespacePolicy, Op, ReadLevel, ReadRequest, op};

const NODES: u16 = 3;
const SHARDS: u32 = 6;
const NAMESPACE: &str = "notes";
const TIMEOUT: Duration = Duration::from_secs(60);
const VICTIM: &str = "node-2";
/// The size of the victim's disk, and the free space when it counts as full: less than its reserve of one eighth.
const DISK_MIB: u64 = 512;
const LEFT_MIB: u64 = 48;

/// A file system that reports free space, on a smaller backing device. Writes to new blocks fail once the backing
/// device is full.
struct FailingDisk {
    // Dropped in this order.
    top: Disk,
    below: Disk,
}

impl FailingDisk {
    fn mount(at: &Path, below: &Path) -> Result<FailingDisk, String> {
        let below = Disk::mount(below, DISK_MIB)?;
        let image = below.0.join("image");
        let file = File::create(&image).map_err(|error| error.to_string())?;
        let long = file.set_len((8 * DISK_MIB) << 20);
        long.map_err(|error| error.to_string())?;
        let mut make = Command::new("mkfs.ext4");
        // No journal, so that one failed write does not abort the entire file system.
        make.args(["-q", "-F", "-O", "^has_journal", "-E", "nodiscard"]);
        done(make.arg(&image))?;
        std::fs::create_dir_all(at).map_err(|error| error.to_string())?;
        done(
            Command::new("mount")
                .args(["-o", "loop"])
                .arg(&image)
                .arg(at),
        )?;
        let top = Disk(at.to_path_buf());
        Ok(FailingDisk { top, below })
    }

    fn fail(&self) -> PathBuf {
        self.below.fill_to(0)
    }

    /// Frees the backing device and clears pending errors. The kernel writes back by itself about every half minute,
    /// and reports failures to the next sync, even if the disk is healthy by then. A node that gets such an error at
    /// startup exits.
    fn repair(&self, filler: &Path) {
        std::fs::remove_file(filler).unwrap();
        let _ = rustix::fs::syncfs(File::open(&self.top.0).unwrap());
        clear_writeback_errors(&self.top.0);
    }
}

fn clear_writeback_errors(path: &Path) {
    if path.is_dir() {
        for entry in std::fs::read_dir(path).unwrap() {
            clear_writeback_errors(&entry.unwrap().path());
        }
    } else if !path.is_file() {
        return;
    }
    let file = File::open(path).unwrap();
    if file.sync_all().is_err() {
        let again = file.sync_all();
        again.unwrap_or_else(|error| panic!("{} is not sound: {error}", path.display()));
    }
}

/// Waits until the number of shards whose primary is `node` satisfies `predicate`.
async fn until_primaries(client: &Client, node: u64, predicate: impl Fn(usize) -> bool) {
    let polling = Polling::every_ms(50, TIMEOUT);
    loop {
        let shards = client.cluster().shards(Some(NAMESPACE)).await.unwrap();
        let count = shards.shards.iter().filter(|s| s.primary == node).count();
        if predicate(count) {
            return;
        }
        pause!(polling, "it is the primary of {count}");
    }
}

/// Starts a cluster with its namespace in this directory. Also returns the victim's node id, once the victim is the
/// primary of some shards.
async fn cluster_in(dir: &Path) -> (LocalCluster, Client, u64) {
    let cluster = cluster::start(&cluster::shape(1, NODES, dir)).await;
    let client = serving::namespace(&cluster, NODES, NAMESPACE, SHARDS).await;
    let nodes = client.cluster().nodes().await.unwrap().nodes;
    let node = nodes.iter().find(|node| node.name == VICTIM).unwrap().node;
    until_primaries(&client, node, |count| count > 0).await;
    (cluster, client, node)
}

/// Retries a transfer of a primary to the node, which is refused until the node has recovered.
async fn take_one_back(client: &Client, node: u64) {
    let polling = Polling::every_ms(200, TIMEOUT);
    while let Err(refused) = client.cluster().transfer(NAMESPACE, 0, Some(node)).await {
        pause!(polling, "{refused}");
    }
    until_primaries(client, node, |count| count > 0).await;
}

async fn assert_serves_reads(cluster: &LocalCluster, node: u64) {
    let endpoint = cluster.member(VICTIM).unwrap().endpoint();
    let mut victim = ObjectsClient::connect(endpoint).await.unwrap();
    let read = victim.read(ReadRequest {
        namespace: NAMESPACE.to_string(),
        keys: vec!["0/0".into()],
        level: ReadLevel::Any.into(),
        refuse_forwarding: true,
        ..ReadRequest::default()
    });
    let response = read.await.unwrap().into_inner();
    assert_eq!(response.node, node, "its copies still answer");
    assert!(response.objects[0].object.is_some());
}

/// Asserts that the victim forwards writes, as needed by a client that knows no other node.
async fn assert_forwards_writes(cluster: &LocalCluster, client: &Client) {
    let endpoint = cluster.member(VICTIM).unwrap().endpoint();
    let mut victim = ObjectsClient::connect(endpoint).await.unwrap();
    let id = client.session().next_request_id();
    let key = "nobody's".into();
    let write = ExecuteRequest {
        request_id: Some(understudy_wire::request_id(id)),
        namespace: NAMESPACE.to_string(),
        ops: vec![Op {
            kind: Some(op::Kind::Delete(op::Delete { key })),
        }],
        ..ExecuteRequest::default()
    };
    // The victim may not know the new primary yet.
    let polling = Polling::every_ms(200, TIMEOUT);
    while let Err(refused) = victim.execute(write.clone()).await {
        pause!(polling, "{refused}");
    }
    client.session().forget(id);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn node_with_a_full_disk_hands_over_its_primaries_and_recovers_with_free_space() {
    let dir = tempfile::tempdir().unwrap();
    let disk = match Disk::mount(&dir.path().join(VICTIM), DISK_MIB) {
        Ok(disk) => disk,
        Err(why) => return println!("skipped: no small file system can be mounted here: {why}"),
    };
    let (cluster, client, node) = cluster_in(dir.path()).await;
    let load = Load::start(&client, NAMESPACE);
    load.wait_for_writes(200).await;

    let filler = disk.fill_to(LEFT_MIB);
    until_primaries(&client, node, |count| count == 0).await;
    load.wait_for_writes(500).await;
    assert_serves_reads(&cluster, node).await;
    // With no free space, even the promise to a new primary fails. That must not raise the alert for a broken disk.
    // The node can free space by deleting files, so one attempt may not be enough.
    let polling = Polling::every_ms(200, TIMEOUT);
    loop {
        disk.fill_to(0);
        // Transfer the shard to each of the other nodes, so that at least one new epoch begins.
        for other in (1..=u64::from(NODES)).filter(|other| *other != node) {
            let moved = client.cluster().transfer(NAMESPACE, 0, Some(other)).await;
            assert_eq!(moved.unwrap().primary, other);
        }
        if has_failed_write(&cluster, VICTIM).await {
            break;
        }
        pause!(polling, "no write fails on the full disk");
    }
    assert!(!writes_fail(&cluster, VICTIM).await, "its disk is sound");

    std::fs::remove_file(filler).unwrap();
    take_one_back(&client, node).await;
    load.wait_for_writes(500).await;
    load.end_and_count(&client, NAMESPACE).await;
    assert_eq!(cluster.stop().await, Vec::<String>::new());
    drop(disk);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn node_started_on_a_full_disk_waits_for_free_space() {
    let dir = tempfile::tempdir().unwrap();
    let disk = match Disk::mount(&dir.path().join(VICTIM), DISK_MIB) {
        Ok(disk) => disk,
        Err(why) => return println!("skipped: no small file system can be mounted here: {why}"),
    };
    let (mut cluster, client, _) = cluster_in(dir.path()).await;
    cluster.stop_member(VICTIM).await.unwrap();
    let filler = disk.fill_to(0);
    cluster.restart(VICTIM).unwrap();
    until_it_waits_for_space(&mut cluster, VICTIM).await;
    std::fs::remove_file(filler).unwrap();
    cluster.wait_member_ready(VICTIM, TIMEOUT).await.unwrap();
    serving::until_healthy(&client, NODES, TIMEOUT).await;
    assert_eq!(cluster.stop().await, Vec::<String>::new());
    drop(disk);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn node_with_a_failing_disk_hands_over_its_primaries_and_recovers_on_a_healthy_one() {
    let dir = tempfile::tempdir().unwrap();
    let below = dir.path().join("below");
    let disk = match FailingDisk::mount(&dir.path().join(VICTIM), &below) {
        Ok(disk) => disk,
        Err(why) => return println!("skipped: no failing file system can be mounted here: {why}"),
    };
    let (mut cluster, client, node) = cluster_in(dir.path()).await;
    let load = Load::start(&client, NAMESPACE);
    load.wait_for_writes(200).await;

    let free_before = disk.top.free_mib();
    let filler = disk.fail();
    // The first errors may be "no space left". They must raise the alert too, because the node has its reserve.
    assert!(writes_fail(&cluster, VICTIM).await, "its disk is broken");
    until_primaries(&client, node, |count| count == 0).await;
    assert!(
        free_before > 7 * DISK_MIB && disk.top.free_mib() > 7 * DISK_MIB,
        "the file system reports free space"
    );
    load.wait_for_writes(500).await;
    assert_serves_reads(&cluster, node).await;
    assert_forwards_writes(&cluster, &client).await;

    // Repair the disk and restart the process. The node fetches the lost data from the other replicas.
    cluster.kill(VICTIM).await.unwrap();
    disk.repair(&filler);
    serving::restart(&mut cluster, VICTIM, TIMEOUT).await;
    serving::until_healthy(&client, NODES, TIMEOUT).await;
    take_one_back(&client, node).await;
    load.wait_for_writes(500).await;
    load.end_and_count(&client, NAMESPACE).await;
    assert_eq!(cluster.stop().await, Vec::<String>::new());
    drop(disk);
}

/// Returns one MiB of incompressible data.
fn noise(seed: u64) -> Vec<u8> {
    let mut state = seed.wrapping_mul(2) | 1;
    let next_byte = || {
        state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        state.to_be_bytes()[0]
    };
    std::iter::repeat_with(next_byte).take(1 << 20).collect()
}

/// All processes share one disk, as with `understudy dev`, so no node can hand its primaries to one with free space.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn cluster_on_a_full_disk_restarts_and_resumes_with_free_space() {
    let dir = tempfile::tempdir().unwrap();
    let disk = match Disk::mount(&dir.path().join("all"), DISK_MIB) {
        Ok(disk) => disk,
        Err(why) => return println!("skipped: no small file system can be mounted here: {why}"),
    };
    let (mut cluster, client, _) = cluster_in(&disk.0).await;
    let notes = client.namespace(NAMESPACE);
    notes.put("small", "1").await.unwrap();
    let soon = Duration::from_secs(2);
    let mut written = 0;
    let put = |number: u64| notes.put(format!("large{number}"), noise(number));
    while put(written).deadline(soon).await.is_ok() {
        written += 1;
        assert!(written < 2 * DISK_MIB, "the disk gets full");
    }
    assert!(notes.get("small").await.unwrap().is_some(), "reads go on");
    notes.delete("large0").await.unwrap();

    let names: Vec<String> = cluster.members().iter().map(|m| m.name.clone()).collect();
    for name in &names {
        cluster.stop_member(name).await.unwrap();
    }
    for name in &names {
        cluster.restart(name).unwrap();
    }
    for name in &names {
        cluster.wait_member_ready(name, TIMEOUT).await.unwrap();
    }
    assert!(notes.get("small").await.unwrap().is_some());
    for number in 1..written {
        let deleted = notes.delete(format!("large{number}"));
        deleted.deadline(TIMEOUT).await.unwrap();
    }
    let began = Instant::now();
    while let Err(failure) = put(written).deadline(soon).await {
        assert!(began.elapsed() < TIMEOUT, "writes come back: {failure}");
    }
    assert_eq!(cluster.stop().await, Vec::<String>::new());
    drop(disk);
}

/// A committed write is acknowledged before its commit point is on disk, and with no free space the commit point never
/// gets there.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn log_shows_acknowledged_writes_on_a_full_disk() {
    let dir = tempfile::tempdir().unwrap();
    let disk = match Disk::mount(&dir.path().join("all"), DISK_MIB) {
        Ok(disk) => disk,
        Err(why) => return println!("skipped: no small file system can be mounted here: {why}"),
    };
    let (cluster, client, _) = cluster_in(&disk.0).await;
    let policy = NamespacePolicy {
        mode: Mode::InSync.into(),
        ..serving::policy(1, u32::from(NODES))
    };
    let managers = client.cluster();
    let made = managers.create_namespace("booked", policy, false);
    made.await.unwrap();
    let booked = client.namespace("booked");
    booked.put("first", "1").await.unwrap();

    let filling = tokio::task::spawn_blocking(move || (disk.fill_to(0), disk));
    let mut written = 1;
    let soon = Duration::from_secs(2);
    while booked
        .put(format!("k{written}"), "1")
        .deadline(soon)
        .await
        .is_ok()
    {
        written += 1;
    }
    let (filler, disk) = filling.await.unwrap();
    let mut log = booked.request_log(0);
    let reading = async { while log.next().await.unwrap().is_some() {} };
    match timeout(Duration::from_secs(5), reading).await {
        // On such a disk the log is trimmed as soon as the replicas have it, so not every record is read.
        Ok(()) => {
            let reached = log.end().version.0;
            assert!(reached > written, "{reached} after {written} writes");
        }
        // A disk that accepts nothing for a second costs the primary its lease. Then no read succeeds at all.
        Err(_) => {
            let read = booked.get("first").deadline(soon).await;
            assert!(read.is_err(), "the reader waits for the disk");
        }
    }
    std::fs::remove_file(filler).unwrap();
    let ended = cluster.stop().await;
    let of_managers = |end: &String| end.starts_with("manager");
    assert!(
        ended.iter().all(of_managers),
        "only a manager ends when its disk takes nothing: {ended:?}"
    );
    drop(disk);
}
