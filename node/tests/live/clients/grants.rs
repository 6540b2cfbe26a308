//! Tests permissions in a cluster of real processes: by certificate and by token, until they are revoked.

use super::tls::World;
use crate::polling::{Polling, pause};
use crate::run_cli::{Ended, command, run};
use serde_json::{Value, json};
use std::path::Path;
use std::time::Duration;
use understudy_client::tls::{Files, Tls};
use understudy_devcluster::local_cluster::http_get_over;
use understudy_proto::{ClientId, RequestId};
use understudy_runtime::clock;

const TIMEOUT: Duration = Duration::from_secs(60);

fn document(ended: &Ended) -> Value {
    assert_eq!(ended.status, 0, "{}", ended.stderr);
    serde_json::from_str(&ended.stdout).expect("one JSON document")
}

/// Runs a command with a token and without a certificate.
fn run_with_token(world: &World, token: &Path, args: &[&str]) -> Ended {
    let mut cli = command(&world.endpoints(), args);
    cli.env("UNDERSTUDY_TOKEN_FILE", token);
    cli.env("UNDERSTUDY_TLS_CA", world.certificate("ca"));
    run(&mut cli, b"")
}

/// Returns whether the agent reports the status of its processes to the holder of that certificate.
async fn can_read_agent_status(world: &mut World, name: &str) -> bool {
    let tls = Tls::load(Files::beside(world.certificate(name))).unwrap();
    let port = world.agent_admin_port();
    let answered = http_get_over(Some(&tls), port, "/status").await;
    matches!(answered.unwrap(), (200, status) if status.contains("processes"))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn agent_status_needs_the_right_to_read_the_cluster() {
    let mut world = World::start().await;
    world.certify(&["create-client", "bob"]);
    let polling = Polling::every_ms(200, TIMEOUT);
    while world.ask("alice", &["grants", "on"]).status != 0 {
        pause!(polling, "grants stay off");
    }
    for is_granted in [false, true] {
        if is_granted {
            let grant = ["grant", "bob", "read", "--cluster", "-o", "json"];
            document(&world.ask("alice", &grant));
        }
        let polling = Polling::every_ms(200, TIMEOUT);
        // An agent that has not fetched the grants yet refuses both.
        while !can_read_agent_status(&mut world, "alice").await
            || can_read_agent_status(&mut world, "bob").await != is_granted
        {
            pause!(polling, "alice must have access, and bob: {is_granted}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_reader_cannot_use_up_an_id_without_an_owner() {
    let world = World::start().await;
    world.certify(&["create-client", "bob"]);
    let alice = |args: &[&str]| world.ask("alice", &[args, &["-o", "json"]].concat());
    let polling = Polling::every_ms(200, TIMEOUT);
    while alice(&["grants", "on"]).status != 0 {
        pause!(polling, "grants stay off");
    }
    document(&alice(&["namespace", "create", "shop", "--shards", "1"]));
    document(&alice(&[
        "grant", "bob", "read", "shop", "--prefix", "public/",
    ]));
    // A session that a server's certificate opens has no owner.
    let client = ClientId::from_parts(clock::unix_ms(), 1);
    let first = format!("{client}:1");
    document(&world.ask(
        "here",
        &[
            "put",
            "k",
            "1",
            "-n",
            "shop",
            "-o",
            "json",
            "--request-id",
            &first,
        ],
    ));
    let file = world.dir().join("read.json");
    std::fs::write(&file, r#"{"op": "get", "key": "public/price"}"#).unwrap();
    let read = |id: &[&str]| {
        let txn = ["txn", file.to_str().unwrap(), "-n", "shop", "-o", "json"];
        world.ask("bob", &[&txn, id].concat())
    };
    document(&read(&[]));
    let derived = RequestId::from_idempotency_key(b"order-2").to_string();
    for id in [
        ["--idempotency-key", "order-1"],
        ["--request-id", &derived],
        ["--request-id", &format!("{client}:2")],
    ] {
        let refused = read(&id);
        let output = refused.stdout + &refused.stderr;
        assert!(
            output.contains("a reader may use neither"),
            "{id:?}: {output}"
        );
        let written = document(&alice(
            &[&["put", "order", "paid", "-n", "shop"], &id[..]].concat(),
        ));
        assert_eq!(written["duplicate"], false);
    }
    document(&alice(&[
        "grant", "bob", "write", "shop", "--prefix", "bob/",
    ]));
    document(&read(&["--idempotency-key", "bob-1"]));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn grant_applies_until_it_is_revoked() {
    let world = World::start().await;
    world.certify(&["create-client", "bob"]);
    let alice = |args: &[&str]| world.ask("alice", &[args, &["-o", "json"]].concat());
    // A new cluster first has to learn that all its members support grants.
    let polling = Polling::every_ms(200, Duration::from_secs(60));
    while alice(&["grants", "on"]).status != 0 {
        pause!(polling, "{}", alice(&["grants", "on"]).stderr);
    }
    document(&alice(&["namespace", "create", "shop"]));

    let put = |key: &str| world.ask("bob", &["put", key, "1", "-n", "shop"]);
    let refused = put("a/1");
    assert_eq!(refused.status, 1, "{}", refused.stderr);
    assert!(
        refused.stderr.contains("understudy grant bob"),
        "{}",
        refused.stderr
    );
    let words = ["bob", "write", "shop", "--prefix", "a/"];
    let granted = document(&alice(&[&["grant"], &words[..]].concat()));
    assert_eq!(granted["behind"], json!([]), "every node has it by now");
    assert_eq!((put("a/1").status, put("b/1").status), (0, 1));
    let export = |user| world.ask(user, &["export", "--consistent", "a/", "-n", "shop"]);
    let refused = export("bob").stderr;
    assert!(refused.contains("--consistent needs"), "{refused}");
    assert_eq!(export("alice").stdout.lines().count(), 1);
    let listed = document(&alice(&["grants", "list", "bob"]));
    let expected = json!({"name": "bob", "right": "write", "for": "namespace", "namespace": "shop", "prefix": "a/"});
    assert_eq!(
        (&listed["on"], &listed["grants"]),
        (&json!(true), &json!([expected]))
    );
    for own in [
        &["grants", "off"][..],
        &["grant", "bob", "admin", "--cluster"],
    ] {
        assert_eq!(world.ask("bob", own).status, 1, "{own:?}");
    }
    let typo = alice(&["grant", "bob", "read", "shpo"]);
    assert_eq!(
        (typo.status, typo.stderr.lines().count()),
        (3, 1),
        "{}",
        typo.stderr
    );
    let revoked = document(&alice(&[&["revoke"], &words[..]].concat()));
    assert_eq!(
        (&revoked["behind"], &revoked["still"]),
        (&json!([]), &json!([]))
    );
    assert_eq!(put("a/1").status, 1);

    let token = world.dir().join("robot.token");
    let made = document(&alice(&[
        "token",
        "create",
        "robot",
        "--file",
        token.to_str().unwrap(),
    ]));
    document(&alice(&["grant", "robot", "read", "shop"]));
    let get = |world: &World| run_with_token(world, &token, &["get", "a/1", "-n", "shop"]);
    assert_eq!(get(&world).stdout.trim(), "1", "{}", get(&world).stderr);
    let mut plain = command(&world.endpoints(), &["get", "a/1", "-n", "shop"]);
    let plain = run(plain.env("UNDERSTUDY_TOKEN_FILE", &token), b"");
    assert_eq!(plain.status, 2);
    assert!(plain.stderr.contains("only over TLS"), "{}", plain.stderr);
    document(&alice(&["token", "revoke", made["id"].as_str().unwrap()]));
    let refused = get(&world);
    assert_eq!(refused.status, 1, "{}", refused.stderr);
    assert!(refused.stderr.contains("revoked"), "{}", refused.stderr);
    let unclean = world.stop().await;
    assert!(unclean.is_empty(), "{unclean:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn commands_that_wait_work_with_the_least_permission() {
    let world = World::start().await;
    let run = |user: &str, command: &str| world.ask(user, &command.split(' ').collect::<Vec<_>>());
    let polling = Polling::every_ms(200, TIMEOUT);
    while run("alice", "grants on").status != 0 {
        pause!(polling, "grants stay off");
    }
    document(&run(
        "alice",
        "namespace create shop --shards 1 --copies 1 -o json",
    ));
    for (user, grant, commands) in [
        (
            "owner",
            "admin shop",
            &[
                "namespace alter shop --mode in_sync --min-in-sync 1",
                "cluster verify -n shop",
            ][..],
        ),
        ("reader", "read shop", &["subscribers wait 1.1 -n shop"]),
        ("monitor", "read --cluster", &["cluster wait"]),
        (
            "operator",
            "write --cluster",
            &["cluster compact 1", "cluster drain 1 --undo"],
        ),
    ] {
        world.certify(&["create-client", user]);
        document(&run("alice", &format!("grant {user} {grant} -o json")));
        for command in commands {
            document(&run(user, &format!("{command} -o json")));
        }
    }
    assert!(run("owner", "namespace list").stderr.contains("no right"));
}
