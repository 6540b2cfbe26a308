//! Tests that `understudy restore` takes the snapshot of any node, and refuses other files.

use super::calls::Caller;
use super::json::Poster;
use super::reclaim::{put_random, watch};
use super::{run_enabled, until};
use crate::nodes::{client, run};
use ring::digest::{SHA256, digest};
use tonic::{Request, Status};
use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::messages::etcdserverpb::auth_client::AuthClient;
use understudy_etcd::messages::etcdserverpb::kv_client::KvClient;
use understudy_etcd::messages::etcdserverpb::maintenance_client::MaintenanceClient;
use understudy_etcd::messages::mvccpb::KeyValue;

const BUMP: i64 = 1_000_000_000;

/// Saves a snapshot, and checks its ending as etcd's tools do.
async fn save(caller: &mut Caller, token: &str) -> Result<Vec<u8>, Status> {
    let mut request = Request::new(pb::SnapshotRequest {});
    request
        .metadata_mut()
        .insert("token", token.parse().unwrap());
    let mut responses = MaintenanceClient::new(caller.next())
        .snapshot(request)
        .await?;
    let mut file = Vec::new();
    while let Some(response) = responses.get_mut().message().await? {
        file.extend_from_slice(&response.blob);
    }
    let (contents, sha256) = file.split_at(file.len() / 512 * 512);
    assert_eq!(digest(&SHA256, contents).as_ref(), sha256);
    Ok(file)
}

/// Runs a command with the file as its last argument, checks its exit status, and returns its output.
async fn command(manager: &str, line: &str, contents: &[u8], status: i32) -> String {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), contents).unwrap();
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_understudy"));
    command.args(line.split(' ')).arg(file.path());
    command
        .env("UNDERSTUDY_ENDPOINTS", manager)
        .env("UNDERSTUDY_DEADLINE_MS", "30000");
    let output = command.output().await.unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(status), "{line}: {text}");
    text
}

async fn all_keys(caller: &mut Caller) -> Vec<KeyValue> {
    let range = pb::RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        ..Default::default()
    };
    KvClient::new(caller.next())
        .range(range)
        .await
        .unwrap()
        .into_inner()
        .kvs
}

async fn token(caller: &mut Caller, name: &str) -> String {
    let request = pb::AuthenticateRequest {
        name: name.into(),
        password: "p".into(),
    };
    AuthClient::new(caller.next())
        .authenticate(request)
        .await
        .unwrap()
        .into_inner()
        .token
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_replaces_the_namespace_of_a_running_cluster() {
    run_enabled(async |addresses| {
        let (manager, caller) = (&addresses[0], &mut Caller::new(&addresses[1..]));
        for key in ["x", "y", "z"] {
            put_random(caller, key, 600_000, false).await;
        }
        for call in [
            "put a 1",
            "put a 2",
            "grant 5 600",
            "put l 1 lease=5",
            "delete y",
        ] {
            caller.call(call).await;
        }
        let file = save(caller, "").await.unwrap();
        let saved = all_keys(caller).await;
        let (_, lost) = put_random(caller, "a", 10, false).await;
        let native = async || client(addresses).await.namespace("etcd");
        let lost_position = native().await.get("a").await.unwrap().unwrap().pair;
        assert!(
            command(manager, "backup verify", &file, 0)
                .await
                .contains("revision")
        );
        assert!(
            command(manager, "restore", &file, 1)
                .await
                .contains("delete the namespace first")
        );

        client(addresses)
            .await
            .cluster()
            .delete_namespace("etcd")
            .await
            .unwrap();
        command(
            manager,
            &format!("restore --bump-revision {BUMP}"),
            &file,
            0,
        )
        .await;
        for _ in 0..3 {
            assert!(all_keys(caller).await == saved);
            let range = pb::RangeRequest {
                key: "a".into(),
                revision: lost,
                ..Default::default()
            };
            let refused = KvClient::new(caller.next()).range(range).await.unwrap_err();
            assert!(
                refused.message().ends_with("has been compacted"),
                "{refused}"
            );
            let response = watch(caller, "a", lost)
                .await
                .message()
                .await
                .unwrap()
                .unwrap();
            assert!(response.compact_revision > BUMP, "{response:?}");
        }
        let forked = native()
            .await
            .get("a")
            .token(lost_position)
            .await
            .unwrap_err();
        assert_eq!(forked.class(), understudy_client::Class::Forked);
        assert!(put_random(caller, "a", 10, false).await.1 > BUMP);
        assert!(
            caller
                .call("lease 5")
                .await
                .contains("granted for 600 s, keys: l")
        );
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_root_saves_a_snapshot_and_a_new_cluster_takes_only_an_intact_one() {
    let mut file = Vec::new();
    run_enabled(async |addresses| {
        let (mut poster, caller) = (
            Poster::new(&addresses[1..]),
            &mut Caller::new(&addresses[1..]),
        );
        for call in [
            r#"kv/put {"key":<a>,"value":<1>}"#,
            r#"auth/user/add {"name":"root","password":"p"}"#,
            r#"auth/user/add {"name":"ann","password":"p"}"#,
            r#"auth/user/grant {"user":"root","role":"root"}"#,
            "auth/enable {}",
        ] {
            poster.call(call).await;
        }
        let (root, ann) = (token(caller, "root").await, token(caller, "ann").await);
        let refused = save(caller, "").await.unwrap_err();
        assert!(
            refused.message().ends_with("user name is empty"),
            "{refused}"
        );
        for _ in 0..3 {
            let refused = save(caller, &ann).await.unwrap_err();
            assert!(
                refused.message().ends_with("permission denied"),
                "{refused}"
            );
            file = save(caller, &root).await.unwrap();
        }
    })
    .await;

    Box::pin(run(async |addresses, _| {
        let (manager, cluster) = (&addresses[0], client(addresses).await.cluster());
        for (bad, problem) in bad_files(&file) {
            for line in ["backup verify", "restore"] {
                let output = command(manager, line, &bad, 2).await;
                assert!(output.contains(problem), "{problem}: {output}");
            }
        }
        until("the nodes are up", async || {
            let nodes = cluster.nodes().await.ok()?.nodes;
            (nodes.iter().filter(|it| it.state == "up").count() == 3).then_some(())
        })
        .await;
        let listed = cluster.namespaces().await.unwrap();
        assert!(listed.namespaces.is_empty() && listed.restoring.is_empty());

        command(manager, "restore", &file, 0).await;
        let mut poster = Poster::new(&addresses[1..]);
        assert!(
            poster
                .call(r#"kv/range {"key":<a>}"#)
                .await
                .contains("user name is empty")
        );
        poster
            .call(r#"auth/authenticate {"name":"root","password":"p"}"#)
            .await;
        assert!(
            poster
                .call(r#"root kv/range {"key":<a>}"#)
                .await
                .contains("kvs")
        );
    }))
    .await;
}

/// Returns unusable files, each with a part of its error message.
fn bad_files(file: &[u8]) -> Vec<(Vec<u8>, &'static str)> {
    let flipped = |at: usize| {
        let mut file = file.to_vec();
        file[at] ^= 2;
        file
    };
    let bbolt = [&[0; 16][..], &[0xed, 0xda, 0x0c, 0xed], &[0; 524]].concat();
    vec![
        (Vec::new(), "is truncated"),
        (file[..file.len() / 2].to_vec(), "is truncated"),
        (file[..file.len() - 32].to_vec(), "is truncated"),
        ([file, &[0]].concat(), "is damaged"),
        (flipped(20), "this version cannot read"),
        (flipped(28), "is damaged"),
        (flipped(48), "damaged"),
        (flipped(file.len() / 2), "damaged"),
        (flipped(file.len() - 1), "is damaged"),
        (bbolt, "is a snapshot of etcd"),
    ]
}
