//! Follows docs/operate/scale.md, docs/operate/repair/ and docs/upgrading.md command by command. The commands run as
//! written, except for their addresses, ports and directories.
//!
//! Two chapters share a cluster only if the first ends in the state that the second names as its start.
//!
//! `walk` uses the manual's addresses and ports too, and follows docs/operate/security.md and docs/operate/backup.md.

mod another_ca;
mod chapter;
mod disk;
mod lost_machines;
mod machines;
mod networks;
mod walk;

use crate::small_disk::Disk;
use machines::Machines;
use rand::distr::{Alphanumeric, SampleString};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_cluster_grows_and_shrinks_as_the_manual_says() {
    let mut machines = Machines::new();
    machines.begin(&[1], &[1], 3).await;
    machines.follow("Growing").await;
    machines.assert_three().await;

    machines.write("grown", "1", 100);
    machines.follow("Shrinking").await;
    machines.assert_members(&[1], &["n1", "n2"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn running_machines_are_upgraded_and_replaced_as_the_manual_says() {
    let parts = [
        "Before the upgrade",
        "The managers",
        "The nodes",
        "Raising the feature level",
    ];
    chapter::consists_of("Upgrading", &parts);
    let mut machines = Machines::three().await;
    // This cluster already runs the new version, and refuses a cap below its level. `make upgrade` runs old versions.
    let cap = format!("--feature-level-max {}", machines.newest_feature_level());
    machines.substitute("--feature-level-max 16", cap);
    machines.follow(parts[0]).await;
    for part in &parts[1..3] {
        for machine in 1..=3 {
            machines.follow_at(machine, part).await;
            machines.write(&format!("{part}/{machine}"), "1", 10);
        }
    }
    machines.follow(parts[3]).await;
    machines.assert_three().await;

    let parts = ["One that still runs", "One that is gone for good"];
    chapter::consists_of("Replacing a machine", &parts);
    machines.follow(parts[0]).await;
    machines.write("replaced", "1", 100);
    machines
        .assert_members(&[1, 2, 4], &["n1", "n2", "n4"])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn full_disk_is_freed_as_the_manual_says() {
    let mut machines = Machines::new();
    let disk = match Disk::mount(&machines.dir_of(1), disk::DISK_MIB) {
        Ok(disk) => disk,
        Err(why) => return println!("skipped: no small file system can be mounted here: {why}"),
    };
    machines.begin(&[1], &[1], 1).await;
    let megabyte = Alphanumeric.sample_string(&mut rand::rng(), 1_000_000);
    machines.write("old", &megabyte, 24);
    disk::fill(&disk).await;
    machines.follow("A full disk").await;
    machines.objects.retain(|key| !key.starts_with("old/"));
    machines.write("new", "1", 100);
    machines.assert_members(&[1], &["n1"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn one_manager_of_three_is_enough_as_the_manual_says() {
    let mut machines = Machines::three().await;
    machines.assert_three().await;
    machines.lose_manager(2);
    machines.lose_manager(3);
    machines.follow("Preparing a recovery").await;
    machines.follow("If all nodes respond").await;
    machines.write("new", "1", 100);
    machines.assert_members(&[4], &["n1", "n2", "n3"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn one_machine_of_three_is_enough_as_the_manual_says() {
    let parts = [
        "If all nodes respond",
        "Preparing a recovery",
        "If nodes are lost too",
        "After a recovery",
    ];
    chapter::consists_of("When the managers are lost", &parts);
    let (mut machines, nodes) = (Machines::three().await, ["n1", "n2", "n3"]);
    machines.done(&["namespace", "create", "bank", "--mode", "in_sync"], b"");
    machines.done(&["put", "account", "7", "-n", "bank"], b"");
    machines.assert_three().await;
    machines.lose(2);
    machines.lose(3);
    for part in &parts[1..] {
        machines.follow(part).await;
    }
    machines.write("new", "1", 100);
    machines.assert_members(&[4, 5, 6], &nodes).await;
    assert_eq!(
        machines.done(&["get", "account", "-n", "bank"], b"").trim(),
        "7"
    );
    machines.done(&["put", "account", "8", "-n", "bank"], b"");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_lost_disk_and_a_lost_machine_are_replaced_as_the_manual_says() {
    let mut machines = Machines::three().await;
    machines.assert_three().await;
    let store = machines.lose_disk(2).await;
    machines.substitute("5b0c1e52-93d4-4f6a-8a17-c2e07d9b3f41", store);
    machines.follow("A lost disk").await;
    machines.assert_three().await;

    machines.lose(2);
    machines.set_up(4, "n2", &[]);
    machines.follow("One that is gone for good").await;
    machines.write("replaced", "1", 100);
    machines
        .assert_members(&[1, 3, 4], &["n1", "n2", "n3"])
        .await;
}
