//! A node whose disk gets full, or fails, a small file system of its own, under load: its primaries move away and no write fails,
//! its copies go on answering, and with room again, or started anew on a sound disk, it is as good as before.

use super::alert::writes_fail;
use crate::load::Load;
use crate::small_disk::{Disk, done, until_it_waits_for_room};
use crate::{real, serving};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};
use understudy_client::Client;
use understudy_proto::v1::namespace_policy::Mode;
use understudy_proto::v1::objects_client::ObjectsClient;
use understudy_proto::v1::{ExecuteRequest, NamespacePolicy, Op, ReadLevel, ReadRequest, op};
use understudy_tools::local_cluster::LocalCluster;
use understudy_tools::local_cluster::ready::wait_whole;

const NODES: u16 = 3;
const SHARDS: u32 = 6;
const NAMESPACE: &str = "notes";
const PATIENCE: Duration = Duration::from_secs(60);
const VICTIM: &str = "node-2";
/// The disk of the victim, and what is left of it when it is full: less than an eighth, its reserve.
const DISK_MIB: u64 = 512;
const LEFT_MIB: u64 = 48;

/// A file system that says that it has room, on a device that has less: writes that are new to the device fail once what is
/// below it is full.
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
        // Without a journal, so that one failed write does not end the whole file system.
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

    /// The kernel also writes by itself, about every half minute. What failed of that it tells the next who syncs, however sound the disk
    /// is by then, and a node that is told so at its start ends.
    fn mend(&self, filler: &Path) {
        std::fs::remove_file(filler).unwrap();
        let _ = rustix::fs::syncfs(File::open(&self.top.0).unwrap());
        take_old_errors(&self.top.0);
    }
}

fn take_old_errors(path: &Path) {
    if path.is_dir() {
        for entry in std::fs::read_dir(path).unwrap() {
            take_old_errors(&entry.unwrap().path());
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

/// Waits until the node is the primary of so many shards as that says.
async fn until_primaries(client: &Client, node: u64, so: impl Fn(usize) -> bool) {
    let began = Instant::now();
    loop {
        let shards = client.cluster().shards(Some(NAMESPACE)).await.unwrap();
        let its = shards.shards.iter().filter(|s| s.primary == node).count();
        if so(its) {
            return;
        }
        assert!(began.elapsed() < PATIENCE, "it is the primary of {its}");
        sleep(Duration::from_millis(50)).await;
    }
}

/// A cluster whose nodes keep their data in there, with its namespace; and the victim, which is the primary of some shards.
async fn cluster_in(folder: &Path) -> (LocalCluster, Client, u64) {
    let cluster = real::start(&real::shape(1, NODES, folder)).await;
    let client = serving::namespace(&cluster, NODES, NAMESPACE, SHARDS).await;
    let nodes = client.cluster().nodes().await.unwrap().nodes;
    let node = nodes.iter().find(|node| node.name == VICTIM).unwrap().node;
    until_primaries(&client, node, |its| its > 0).await;
    (cluster, client, node)
}

/// Until the node takes a primary back; whoever is asked too early says that it may not.
async fn take_one_back(client: &Client, node: u64) {
    let began = Instant::now();
    while let Err(refused) = client.cluster().transfer(NAMESPACE, 0, Some(node)).await {
        assert!(began.elapsed() < PATIENCE, "{refused}");
        sleep(Duration::from_millis(200)).await;
    }
    until_primaries(client, node, |its| its > 0).await;
}

async fn its_copies_answer(cluster: &LocalCluster, node: u64) {
    let endpoint = cluster.member(VICTIM).unwrap().endpoint();
    let mut at_it = ObjectsClient::connect(endpoint).await.unwrap();
    let read = at_it.read(ReadRequest {
        namespace: NAMESPACE.to_string(),
        keys: vec!["0/0".into()],
        level: ReadLevel::Any.into(),
        refuse_forwarding: true,
        ..ReadRequest::default()
    });
    let answer = read.await.unwrap().into_inner();
    assert_eq!(answer.node, node, "its copies still answer");
    assert!(answer.objects[0].object.is_some());
}

/// As for a program that knows no other node.
async fn it_passes_writes_on(cluster: &LocalCluster, client: &Client) {
    let endpoint = cluster.member(VICTIM).unwrap().endpoint();
    let mut at_it = ObjectsClient::connect(endpoint).await.unwrap();
    let id = client.session().next_request_id();
    let key = "nobody's".into();
    let write = ExecuteRequest {
        request_id: Some(understudy_ports::wire::request_id(id)),
        namespace: NAMESPACE.to_string(),
        ops: vec![Op {
            kind: Some(op::Kind::Delete(op::Delete { key })),
        }],
        ..ExecuteRequest::default()
    };
    // It may not know the new primary yet.
    let began = Instant::now();
    while let Err(refused) = at_it.execute(write.clone()).await {
        assert!(began.elapsed() < PATIENCE, "{refused}");
        sleep(Duration::from_millis(200)).await;
    }
    client.session().forget(id);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_node_with_a_full_disk_gives_its_primaries_away_and_takes_writes_again_with_room() {
    let folder = tempfile::tempdir().unwrap();
    let disk = match Disk::mount(&folder.path().join(VICTIM), DISK_MIB) {
        Ok(disk) => disk,
        Err(why) => return println!("skipped: no small file system can be mounted here: {why}"),
    };
    let (cluster, client, node) = cluster_in(folder.path()).await;
    let load = Load::start(&client, NAMESPACE);
    load.some_more(200).await;

    let filler = disk.fill_to(LEFT_MIB);
    until_primaries(&client, node, |its| its == 0).await;
    load.some_more(500).await;
    its_copies_answer(&cluster, node).await;
    // Without any room even the promise to a new primary fails, and still nobody has to replace the disk.
    disk.fill_to(0);
    // Each of the others is asked to lead, and one of them does not yet.
    for other in (1..=u64::from(NODES)).filter(|other| *other != node) {
        let moved = client.cluster().transfer(NAMESPACE, 0, Some(other)).await;
        assert_eq!(moved.unwrap().primary, other);
    }
    assert!(!writes_fail(&cluster, VICTIM).await, "its disk is sound");

    std::fs::remove_file(filler).unwrap();
    take_one_back(&client, node).await;
    load.some_more(500).await;
    load.end_and_count(&client, NAMESPACE).await;
    assert_eq!(cluster.stop().await, Vec::<String>::new());
    drop(disk);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_node_that_is_started_without_any_room_waits_for_it() {
    let folder = tempfile::tempdir().unwrap();
    let disk = match Disk::mount(&folder.path().join(VICTIM), DISK_MIB) {
        Ok(disk) => disk,
        Err(why) => return println!("skipped: no small file system can be mounted here: {why}"),
    };
    let (mut cluster, client, _) = cluster_in(folder.path()).await;
    cluster.stop_member(VICTIM).await.unwrap();
    let filler = disk.fill_to(0);
    cluster.restart(VICTIM).unwrap();
    until_it_waits_for_room(&mut cluster, VICTIM).await;
    std::fs::remove_file(filler).unwrap();
    cluster.wait_member_ready(VICTIM, PATIENCE).await.unwrap();
    wait_whole(&client, u32::from(NODES), PATIENCE)
        .await
        .unwrap();
    assert_eq!(cluster.stop().await, Vec::<String>::new());
    drop(disk);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_node_whose_disk_fails_gives_its_primaries_away_and_is_whole_again_on_a_sound_one() {
    let folder = tempfile::tempdir().unwrap();
    let below = folder.path().join("below");
    let disk = match FailingDisk::mount(&folder.path().join(VICTIM), &below) {
        Ok(disk) => disk,
        Err(why) => return println!("skipped: no failing file system can be mounted here: {why}"),
    };
    let (mut cluster, client, node) = cluster_in(folder.path()).await;
    let load = Load::start(&client, NAMESPACE);
    load.some_more(200).await;

    let room = disk.top.free_mib();
    let filler = disk.fail();
    until_primaries(&client, node, |its| its == 0).await;
    assert!(
        room > 7 * DISK_MIB && disk.top.free_mib() > 7 * DISK_MIB,
        "it says that it has room"
    );
    assert!(writes_fail(&cluster, VICTIM).await, "its disk is broken");
    load.some_more(500).await;
    its_copies_answer(&cluster, node).await;
    it_passes_writes_on(&cluster, &client).await;

    // The disk is sound again, and the process starts anew: what the disk lost it gets from the others.
    cluster.kill(VICTIM).await.unwrap();
    disk.mend(&filler);
    cluster.restart(VICTIM).unwrap();
    cluster.wait_member_ready(VICTIM, PATIENCE).await.unwrap();
    wait_whole(&client, u32::from(NODES), PATIENCE)
        .await
        .unwrap();
    take_one_back(&client, node).await;
    load.some_more(500).await;
    load.end_and_count(&client, NAMESPACE).await;
    assert_eq!(cluster.stop().await, Vec::<String>::new());
    drop(disk);
}

/// One MiB that does not compress.
fn noise(seed: u64) -> Vec<u8> {
    let mut state = seed.wrapping_mul(2) | 1;
    let word = || {
        state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        state.to_be_bytes()[0]
    };
    std::iter::repeat_with(word).take(1 << 20).collect()
}

/// Everything on one disk, as `dev` has it: no node can give its primaries to one with room.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_cluster_on_a_full_disk_starts_again_and_goes_on_with_room() {
    let folder = tempfile::tempdir().unwrap();
    let disk = match Disk::mount(&folder.path().join("all"), DISK_MIB) {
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
        cluster.wait_member_ready(name, PATIENCE).await.unwrap();
    }
    assert!(notes.get("small").await.unwrap().is_some());
    for number in 1..written {
        let deleted = notes.delete(format!("large{number}"));
        deleted.deadline(PATIENCE).await.unwrap();
    }
    let began = Instant::now();
    while let Err(failure) = put(written).deadline(soon).await {
        assert!(began.elapsed() < PATIENCE, "writes come back: {failure}");
    }
    assert_eq!(cluster.stop().await, Vec::<String>::new());
    drop(disk);
}

/// What is committed is acknowledged before the disk has noted it, and without any room it never does.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn without_any_room_the_log_shows_what_was_acknowledged() {
    let folder = tempfile::tempdir().unwrap();
    let disk = match Disk::mount(&folder.path().join("all"), DISK_MIB) {
        Ok(disk) => disk,
        Err(why) => return println!("skipped: no small file system can be mounted here: {why}"),
    };
    let (cluster, client, _) = cluster_in(&disk.0).await;
    let policy = NamespacePolicy {
        mode: Mode::InSync.into(),
        shards: 1,
        copies: u32::from(NODES),
        ..NamespacePolicy::default()
    };
    let asked = client.cluster();
    let made = asked.create_namespace("booked", policy, false);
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
        // What the copies have is kept no longer on such a disk, so not all of it is read.
        Ok(()) => {
            let reached = log.end().version.0;
            assert!(reached > written, "{reached} after {written} writes");
        }
        // A disk that takes nothing at all for a second costs the primary its lease. Then nobody reads anything.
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
