//! Tests the fates and the advice after a forced promotion has lost one part of a transfer.

use super::*;
use understudy_client::{Error, Namespace};
use understudy_devcluster::local_cluster::http_get;

/// Promotes a replica of the payee's shard that has missed a transfer, and brings the other replicas back.
async fn lose_the_credit(bank: &mut Bank, session: &Namespace) {
    let before = json!({"op": "add", "key": payer(), "delta": 500});
    bank.run(&["txn"], &before.to_string());
    bank.cluster.stop_member("node-3").await.unwrap();
    assert_eq!(
        bank.post_transfer("node-1", "rent", 100)["outcome"],
        "applied"
    );
    session.get(payee()).await.unwrap();
    for node in &NODES[..2] {
        bank.cluster.kill(node).await.unwrap();
    }
    bank.cluster.restart("node-3").unwrap();

    let promote = format!("cluster promote {PAYEE_SHARD} --force --to node-3 -o json");
    let polling = Polling::every_ms(200, TIMEOUT);
    let nodes = loop {
        let nodes = bank.client.cluster().nodes().await.unwrap().nodes;
        let expected = |name: &str| if name == "node-3" { "up" } else { "down" };
        if nodes.iter().all(|it| it.state == expected(&it.name)) {
            break nodes;
        }
        pause!(polling, "{nodes:?}");
    };
    let shown: Value = serde_json::from_str(&bank.ask(&promote).stdout).unwrap();
    let old = serving::shards(&bank.client, "bank").await[PAYEE_SHARD as usize].primary;
    let incarnation = nodes.iter().find(|it| it.node == old).unwrap().incarnation;
    let state = shown["state"].as_str().unwrap();
    let promoted = bank.ask(&format!(
        "{promote} --lose-from {state} --old-primary-stopped {old}@{incarnation}"
    ));
    assert_eq!(promoted.status, 0, "{}", promoted.stderr);
    let unreachable = json!({"shard": PAYER_SHARD, "fate": "unreachable"});
    assert!(
        bank.fates("rent")
            .as_array()
            .unwrap()
            .contains(&unreachable)
    );

    for node in &NODES[..2] {
        bank.cluster.restart(node).unwrap();
    }
    serving::until_healthy(&bank.client, 3, TIMEOUT).await;
    let polling = Polling::every_ms(200, TIMEOUT);
    loop {
        let status = bank.client.cluster().status().await.unwrap();
        if status.open_cuts == 0 && status.orphans == Some(0) {
            break;
        }
        pause!(polling, "{status:?}");
    }
}

async fn a_session_read_reports_the_fork_of_a_participant(bank: &Bank, session: &Namespace) {
    let (keys, seen) = ([payer(), payee()], session.token(PAYEE_SHARD));
    let read = session.read_many(keys.clone()).deadline(TIMEOUT);
    let result = read.level(understudy_client::ReadLevel::Session).await;
    assert!(matches!(result, Err(Error::Forked(_))), "{result:?}");

    let pairs = vec![understudy_wire::log_position(seen)];
    let request = v1::ReadManyRequest {
        namespace: "bank".to_string(),
        keys: keys.map(Bytes::from).into(),
        level: ReadLevel::Session.into(),
        tokens: [(PAYEE_SHARD, v1::SessionTokens { pairs })].into(),
        deadline_ms: 30_000,
        ..v1::ReadManyRequest::default()
    };
    let refused = refusal(bank.objects("node-3").await.read_many(request).await);
    assert_eq!(refused.reason, Reason::Forked);
}

/// Repeats a lookup while its text names an unreachable shard. The managers list a primary before other nodes reach it, and may
/// hand its shard over again.
async fn complete<T>(lookup: impl AsyncFn() -> T, text: fn(&T) -> String) -> T {
    let polling = Polling::every_ms(200, TIMEOUT);
    loop {
        let result = lookup().await;
        let text = text(&result);
        if !text.contains(r#""fate":"unreachable""#) && !text.contains("not reachable") {
            return result;
        }
        pause!(polling, "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn following_the_advice_applies_a_lost_part_exactly_once() {
    let mut bank = Bank::start().await;
    bank.allow_transactions().await;
    let session = bank.client.namespace("bank");
    lose_the_credit(&mut bank, &session).await;
    a_session_read_reports_the_fork_of_a_participant(&bank, &session).await;
    let parts = complete(async || bank.fates("rent"), Value::to_string).await;
    assert_eq!(parts, fates("conflict", "applied"));
    let ask_all =
        async |line: &str| complete(async || bank.ask(line), |it| it.stdout.clone()).await;
    let text = format!("shard {PAYER_SHARD}: applied; shard {PAYEE_SHARD}: in conflict");
    let lookup = ask_all("request --idempotency-key rent --shard 0").await;
    assert!(
        lookup.status == 6 && lookup.stdout.contains(&text),
        "{}",
        lookup.stdout
    );

    // A growth would delete the logs on which the advice depends.
    let endpoints = bank.cluster.endpoints().join(",");
    let grow = ["namespace", "alter", "bank", "--shards=16", "--dry-run"];
    let refusal = ask(&endpoints, &grow, b"").stderr;
    assert!(refusal.contains("it has conflicts"), "{refusal}");

    let listed = bank.run(&["conflicts", "list"], "").remove(0);
    for (index, conflict) in listed["conflicts"].as_array().unwrap().iter().enumerate() {
        let (id, advice) = (
            conflict["id"].as_str().unwrap(),
            if index == 0 { "take" } else { "keep" },
        );
        let show = async || bank.run(&["conflicts", "show", id], "").remove(0);
        let shown = complete(show, Value::to_string).await;
        assert_eq!(shown["parts"], fates("conflict", "applied"));
        assert_eq!(shown["advice"], advice, "{shown}");
        let table = ask_all(&format!("conflicts show {id}")).await;
        assert!(table.stdout.contains(&text), "{}", table.stdout);
        assert!(table.stdout.contains(&payee()), "{}", table.stdout);
        assert!(
            table.stderr.contains(&format!("{id} --{advice}")),
            "{}",
            table.stderr
        );
        let port = bank.cluster.member("node-3").unwrap().ports.admin;
        let path = format!("/conflict?namespace=bank&id={id}");
        let page = complete(
            async || http_get(port, &path).await.unwrap().1,
            String::clone,
        )
        .await;
        assert!(page.contains(&text) && page.contains(&payee()), "{page}");
        bank.run(&["conflicts", "resolve", id, &format!("--{advice}")], "");
    }
    assert_eq!(
        bank.run(&["get", &payee()], "")[0]["objects"][0]["value"]["counter"],
        100
    );
    assert_eq!(ask(&endpoints, &grow, b"").status, 0);
}
