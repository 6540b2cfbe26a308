//! Tests the servers' side of transactions across shards: through every node and protocol, across a failover, and under
//! permissions.

mod failures;
mod functions;
mod half_applied;
mod responses;

use super::tls::World;
use crate::polling::{Polling, pause};
use crate::run_cli::ask;
use crate::{cluster, serving};
use bytes::Bytes;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use tokio::task::JoinSet;
use tonic::Status;
use tonic::transport::Channel;
use understudy_devcluster::http::{self, JSON, Response};
use understudy_devcluster::local_cluster::LocalCluster;
use understudy_proto::RequestId;
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::shard_of_key::shard_index;
use understudy_proto::v1::namespace_policy::Mode;
use understudy_proto::v1::objects_client::ObjectsClient;
use understudy_proto::v1::{self, ReadLevel, op};

const TIMEOUT: Duration = Duration::from_secs(60);
const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
const SHARDS: u32 = 8;
/// The payer has the smaller key, so its shard coordinates although it has the higher index.
const PAYER_SHARD: u32 = 5;
const PAYEE_SHARD: u32 = 2;

type Objects = ObjectsClient<Channel>;

fn key_in(prefix: &str, shard: u32) -> String {
    let mut keys = (0..10_000).map(|number| format!("{prefix}{number}"));
    keys.find(|key| shard_index(key.as_bytes(), SHARDS) == shard)
        .unwrap()
}

fn payer() -> String {
    key_in("account/a", PAYER_SHARD)
}

fn payee() -> String {
    key_in("account/b", PAYEE_SHARD)
}

fn add(key: String, delta: i64) -> v1::Op {
    let (key, name) = (key.into(), Bytes::new());
    let kind = Some(op::Kind::Add(op::Add {
        key,
        name,
        delta,
        no_result: false,
    }));
    v1::Op { kind }
}

fn request(idempotency_key: &str, ops: Vec<v1::Op>) -> v1::ExecuteRequest {
    v1::ExecuteRequest {
        namespace: "bank".to_string(),
        idempotency_key: idempotency_key.to_string().into(),
        deadline_ms: 30_000,
        ops,
        ..v1::ExecuteRequest::default()
    }
}

fn transfer(idempotency_key: &str, amount: i64) -> v1::ExecuteRequest {
    request(
        idempotency_key,
        vec![add(payee(), amount), add(payer(), -amount)],
    )
}

fn refusal<T: std::fmt::Debug>(result: Result<T, Status>) -> Failure {
    Failure::from_status(&result.unwrap_err()).unwrap()
}

fn balances(objects: impl IntoIterator<Item = v1::Object>) -> Vec<i64> {
    let balance = |object| understudy_client::Object::from(object).counter("").unwrap();
    objects.into_iter().map(balance).collect()
}

fn present(objects: Vec<v1::ObjectOrAbsent>) -> impl Iterator<Item = v1::Object> {
    objects.into_iter().map(|found| found.object.unwrap())
}

fn fates(of_payee: &str, of_payer: &str) -> Value {
    json!([{"shard": PAYEE_SHARD, "fate": of_payee}, {"shard": PAYER_SHARD, "fate": of_payer}])
}

fn body_of(stream: TcpStream) -> Value {
    Response::read_blocking(stream)
        .unwrap()
        .body
        .parse()
        .unwrap()
}

struct Bank {
    cluster: LocalCluster,
    _dir: tempfile::TempDir,
    client: understudy_client::Client,
}

impl Bank {
    /// Starts a cluster with the namespace `bank`, which does not allow transactions across shards yet.
    async fn start() -> Bank {
        let (cluster, _dir) = cluster::cluster(1, 3, &[]).await;
        let client = serving::client(&cluster, TIMEOUT).await;
        let policy = serving::with_mode(Mode::InSync, 2, serving::policy(SHARDS, 3));
        serving::create(&client, 3, "bank", policy).await;
        Bank {
            cluster,
            _dir,
            client,
        }
    }

    async fn allow_transactions(&self) {
        let endpoints = self.cluster.endpoints().join(",");
        let alter = || {
            ask(
                &endpoints,
                &["namespace", "alter", "bank", "--transactions"],
                b"",
            )
        };
        // A new cluster first has to raise its feature level.
        let polling = Polling::every_ms(100, TIMEOUT);
        while alter().status != 0 {
            pause!(polling, "{}", alter().stderr);
        }
    }

    async fn objects(&self, node: &str) -> Objects {
        let endpoint = self.cluster.member(node).unwrap().endpoint();
        ObjectsClient::connect(endpoint).await.unwrap()
    }

    /// Runs a command that succeeds, and returns the JSON documents that it prints.
    fn run(&self, args: &[&str], input: &str) -> Vec<Value> {
        let args = [args, &["-n", "bank", "-o", "json"]].concat();
        let ended = ask(&self.cluster.endpoints().join(","), &args, input.as_bytes());
        assert_eq!(ended.status, 0, "{args:?}: {}", ended.stderr);
        let documents = serde_json::Deserializer::from_str(&ended.stdout).into_iter::<Value>();
        documents.map(Result::unwrap).collect()
    }

    fn ask(&self, line: &str) -> crate::run_cli::Ended {
        let args = Vec::from_iter(line.split(' ').chain(["-n", "bank"]));
        ask(&self.cluster.endpoints().join(","), &args, b"")
    }

    /// Looks up the fates of a request's parts over HTTP.
    fn fates(&self, idempotency_key: &str) -> Value {
        let head = format!("GET /v1/bank/requests HTTP/1.1\r\nIdempotency-Key: {idempotency_key}");
        body_of(self.send("node-3", &head, ""))["parts"].take()
    }

    fn send(&self, node: &str, head: &str, body: &str) -> TcpStream {
        let port = self.cluster.member(node).unwrap().ports.public;
        http::open_blocking(port, &format!("{head}\r\n{JSON}"), body).unwrap()
    }

    /// Sends a transfer over HTTP, on condition that the payer can afford it.
    fn post_transfer(&self, node: &str, idempotency_key: &str, amount: i64) -> Value {
        let body = json!({
            "conditions": [{"if": "at_least", "key": payer(), "bound": amount}],
            "ops": [
                {"op": "add", "key": payee(), "delta": amount},
                {"op": "add", "key": payer(), "delta": -amount},
            ],
        });
        let head =
            format!("POST /v1/bank/transactions HTTP/1.1\r\nIdempotency-Key: {idempotency_key}");
        body_of(self.send(node, &head, &body.to_string()))
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_transfer_runs_once_and_is_visible_through_every_node() {
    let bank = Bank::start().await;
    let mut objects = bank.objects("node-1").await;
    let deposit = request("deposit", vec![add(payer(), 500)]);
    objects.execute(deposit).await.unwrap();
    let refused = refusal(objects.execute(transfer("grpc", 100)).await);
    assert_eq!(
        (refused.reason, refused.applied),
        (Reason::CrossShard, Applied::No)
    );
    assert!(
        refused
            .message
            .contains("namespace alter bank --transactions"),
        "{refused}"
    );

    bank.allow_transactions().await;
    retries_get_the_first_response(&bank).await;
    reads_and_scans_see_the_last_transfer(&bank).await;
    logs_and_watches_mark_the_parts(&bank);
    commands_take_any_keys(&bank);
    the_size_is_limited(&mut objects).await;
    responses::additions_can_omit_their_result(&bank);
    responses::a_bound_on_bytes_names_the_wrong_kind(&bank);
    responses::an_unknown_position_is_omitted(&bank).await;
    responses::a_lookup_during_a_transfer_reports_true_fates(&bank);
}

/// Leaves 300 in the payer's account, and 200 in the payee's.
async fn retries_get_the_first_response(bank: &Bank) {
    for (earlier, node) in NODES.into_iter().enumerate() {
        let mut objects = bank.objects(node).await;
        let response = objects
            .execute(transfer("grpc", 100))
            .await
            .unwrap()
            .into_inner();
        assert_eq!(response.duplicate, earlier > 0);
        let results = response.outcome.unwrap().results.into_iter();
        let expected = [100, 400].map(v1::op_result::Kind::Counter);
        assert_eq!(Vec::from_iter(results.filter_map(|it| it.kind)), expected);

        let mut reordered = transfer("grpc", 100);
        reordered.ops.reverse();
        let refused = refusal(objects.execute(reordered).await);
        assert_eq!(refused.reason, Reason::RequestIdReused);

        let mut misrouted = transfer("misrouted", 1);
        misrouted.shard = Some(PAYEE_SHARD);
        let refused = refusal(objects.execute(misrouted).await);
        assert_eq!(refused.reason, Reason::FieldInvalid);
    }
    for (earlier, node) in NODES.into_iter().enumerate() {
        let response = bank.post_transfer(node, "http", 100);
        assert_eq!(response["duplicate"], earlier > 0, "{response}");
        assert_eq!(
            response["results"],
            json!([{"counter": 200}, {"counter": 300}])
        );
    }
    let unmet = bank.post_transfer("node-1", "overdraft", 301);
    assert_eq!(unmet["outcome"], "condition_failed", "{unmet}");

    let shard = PAYEE_SHARD.to_string();
    let lookup = bank.run(
        &["request", "--idempotency-key", "http", "--shard", &shard],
        "",
    );
    assert_eq!(lookup[0]["found"][0]["shard"], PAYER_SHARD);
    // The read waits until the participant has applied its part.
    bank.run(&["get", &payee()], "");
    assert_eq!(bank.fates("http"), fates("applied", "applied"));
    assert_eq!(
        bank.fates("overdraft"),
        json!([{"shard": PAYER_SHARD, "fate": "failed"}])
    );
}

async fn reads_and_scans_see_the_last_transfer(bank: &Bank) {
    let mut expected = [300, 200];
    for node in NODES {
        let mut objects = bank.objects(node).await;
        for level in [ReadLevel::Primary, ReadLevel::Session, ReadLevel::Bounded] {
            let read = v1::ReadRequest {
                namespace: "bank".to_string(),
                keys: vec![payee().into()],
                level: level.into(),
                staleness_ms: 60_000,
                ..v1::ReadRequest::default()
            };
            let scan = v1::ScanRequest {
                namespace: "bank".to_string(),
                level: level.into(),
                staleness_ms: 60_000,
                ..v1::ScanRequest::default()
            };
            for is_scan in [false, true] {
                let once = format!("{node} {level:?} {is_scan}");
                objects.execute(transfer(&once, 1)).await.unwrap();
                expected = [expected[0] - 1, expected[1] + 1];
                if is_scan {
                    let page = objects.scan(scan.clone()).await.unwrap().into_inner();
                    assert_eq!(balances(page.objects), expected, "{once}");
                } else {
                    let found = objects.read(read.clone()).await.unwrap().into_inner();
                    assert_eq!(balances(present(found.objects)), [expected[1]], "{once}");
                }
            }
        }
        let both = v1::ReadRequest {
            namespace: "bank".to_string(),
            keys: vec![payer().into(), payee().into()],
            level: ReadLevel::Any.into(),
            ..v1::ReadRequest::default()
        };
        let found = objects.read(both).await.unwrap().into_inner();
        assert_eq!(balances(present(found.objects)), expected);
    }
}

fn logs_and_watches_mark_the_parts(bank: &Bank) {
    let id_of = |key: &[u8]| RequestId::from_idempotency_key(key).to_string();
    let (first, unmet) = (id_of(b"grpc"), id_of(b"overdraft"));
    let log = |shard: u32| bank.run(&["log", &shard.to_string()], "");
    let (payer_log, payee_log) = (log(PAYER_SHARD), log(PAYEE_SHARD));
    for (records, key) in [(&payer_log, payer()), (&payee_log, payee())] {
        let parts = Vec::from_iter(records.iter().filter(|it| it["request_id"] == first));
        assert_eq!(parts.len(), 1, "{parts:?}");
        assert_eq!(parts[0]["across_shards"], true);
        assert_eq!(parts[0]["parts"], 2);
        assert_eq!(
            parts[0]["outcome"],
            json!({"outcome": "applied", "results": []})
        );
        for record in records {
            assert_ne!(record["kind"], "subscribers");
            for list in ["ops", "conditions", "changes"] {
                let mut entries = record[list].as_array().unwrap().iter();
                assert!(entries.all(|entry| entry["key"] == key), "{record}");
            }
        }
    }
    assert!(payee_log.iter().all(|record| record["request_id"] != unmet));
    let deposit = payer_log
        .iter()
        .find(|record| record["request_id"] == id_of(b"deposit"));
    assert_eq!(deposit.unwrap().get("across_shards"), None);

    let start = &payee_log[0]["pair"];
    let after = format!("{PAYEE_SHARD}={}.{}", start["epoch"], start["version"]);
    let printed = bank
        .run(&["watch", "--after", &after, "--limit", "1"], "")
        .pop();
    let stream = bank.send(
        "node-2",
        &format!("GET /v1/bank/watch?after={after} HTTP/1.1"),
        "",
    );
    let lines = BufReader::new(stream).lines().map(Result::unwrap);
    let mut events =
        lines.filter_map(|line| serde_json::from_str::<Value>(line.strip_prefix("data: ")?).ok());
    for change in [printed, events.find(|event| event["event"] == "change")] {
        let change = change.unwrap();
        assert_eq!(change["across_shards"], true, "{change}");
        assert_eq!(change["parts"], 2, "{change}");
        assert_eq!(change["request_id"], first);
        assert_eq!(change["changes"].as_array().unwrap().len(), 1);
    }
}

fn commands_take_any_keys(bank: &Bank) {
    let (one, other) = (key_in("note/a", 0), key_in("note/b", 1));
    let lines =
        [&one, &other].map(|key| json!({"op": "put", "key": key, "value": key}).to_string());
    bank.run(&["txn"], &lines.join("\n"));
    let found = &bank.run(&["get", &other, &one], "")[0]["objects"];
    assert_eq!(found[0]["value"], other);
    assert_eq!(found[1]["value"], one);
    let of_participant = &found[usize::from(one > other)];
    assert_eq!(of_participant["read"]["token"], of_participant["pair"]);
    let endpoints = bank.cluster.endpoints().join(",");
    let import = ask(&endpoints, &["import", "-n", "bank"], b"!\"expires_at");
    assert!(
        import.stderr.contains("did not finish"),
        "{}",
        import.stderr
    );
}

async fn the_size_is_limited(objects: &mut Objects) {
    let large = |shard: u32, value_bytes: usize| {
        let put = |number| v1::Op {
            kind: Some(op::Kind::Put(op::Put {
                key: key_in(&format!("large/{number}/"), shard).into(),
                value: vec![7; value_bytes].into(),
            })),
        };
        let ops = (0..4).map(put).chain([add(payer(), 0)]);
        request(&format!("large {shard} {value_bytes}"), ops.collect())
    };
    // Consecutive shards have different primaries, so at least one part travels to another node.
    for shard in [0, 1] {
        let response = objects
            .execute(large(shard, 999_000))
            .await
            .unwrap()
            .into_inner();
        assert_eq!(
            response.outcome.unwrap().status(),
            v1::outcome::Status::Applied
        );
    }
    let refused = refusal(objects.execute(large(0, 1_001_000)).await);
    assert_eq!(refused.reason, Reason::TooLarge);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn the_total_is_exact_during_transfers_and_a_failover() {
    let mut bank = Bank::start().await;
    bank.allow_transactions().await;
    let accounts = Vec::from_iter((0..SHARDS).map(|shard| key_in("account/", shard)));
    let deposits = accounts.iter().map(|account| add(account.clone(), 100));
    // This also makes sure that the reader's node knows the setting.
    let mut objects = bank.objects("node-2").await;
    objects
        .execute(request("deposits", deposits.collect()))
        .await
        .unwrap();

    let (transfers, stop) = (
        Arc::new(AtomicUsize::new(0)),
        Arc::new(AtomicBool::new(false)),
    );
    let mut writers = JoinSet::new();
    for distance in 1..5 {
        let (namespace, accounts) = (bank.client.namespace("bank"), accounts.clone());
        let (transfers, stop) = (transfers.clone(), stop.clone());
        writers.spawn(async move {
            let account = |number: usize| accounts[number % accounts.len()].clone();
            let mut from = 0;
            while !stop.load(Relaxed) {
                let withdrawal = namespace.transaction().add(account(from), "", -7);
                let written = withdrawal.add(account(from + distance), "", 7).await;
                assert!(written.unwrap().applied());
                transfers.fetch_add(1, Relaxed);
                from += 1;
            }
        });
    }
    let read = v1::ReadManyRequest {
        namespace: "bank".to_string(),
        keys: accounts.into_iter().map(Bytes::from).collect(),
        ..v1::ReadManyRequest::default()
    };
    for is_killed in [false, true] {
        if is_killed {
            bank.cluster.kill("node-1").await.unwrap();
        }
        let (target, mut reads) = (transfers.load(Relaxed) + 100, 0);
        let polling = Polling::every_ms(1, TIMEOUT);
        while transfers.load(Relaxed) < target || reads < 30 {
            match objects.read_many(read.clone()).await {
                Ok(response) => {
                    let balances = balances(present(response.into_inner().objects));
                    assert_eq!(balances.iter().sum::<i64>(), 800, "{balances:?}");
                    reads += 1;
                }
                // A read fails while its coordinator has no primary.
                Err(status) => println!("{status}"),
            }
            pause!(
                polling,
                "{reads} reads, {transfers:?} of {target} transfers"
            );
        }
    }
    stop.store(true, Relaxed);
    writers.join_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn every_key_of_a_transaction_needs_its_permission() {
    let world = World::start().await;
    world.certify(&["create-client", "bob"]);
    let setup = [
        "grants on",
        "namespace create bank --shards 8 --mode in_sync --transactions",
        "grant bob write bank --prefix account/a",
    ];
    for line in setup {
        let args = Vec::from_iter(line.split(' '));
        // A new cluster first has to raise its feature level.
        let polling = Polling::every_ms(200, TIMEOUT);
        while world.ask("alice", &args).status != 0 {
            pause!(polling, "{}", world.ask("alice", &args).stderr);
        }
    }
    let file = world.dir().join("transaction.json");
    let run_with = |line: Value| {
        let own = json!({"op": "add", "key": payer(), "delta": 1});
        std::fs::write(&file, format!("{own}\n{line}\n")).unwrap();
        world.ask("bob", &["txn", file.to_str().unwrap(), "-n", "bank"])
    };
    let allowed = json!({"op": "get", "key": key_in("account/a", PAYEE_SHARD)});
    let polling = Polling::every_ms(200, TIMEOUT);
    while run_with(allowed.clone()).status != 0 {
        pause!(polling, "{}", run_with(allowed.clone()).stderr);
    }
    let balance = || world.ask("alice", &["get", &payer(), "-n", "bank"]).stdout;
    let before = balance();
    assert!(!before.is_empty());
    for line in [
        json!({"op": "add", "key": payee(), "delta": 1}),
        json!({"op": "get", "key": payee()}),
        json!({"if": "absent", "key": payee()}),
    ] {
        let refused = run_with(line);
        assert!(
            refused.stderr.contains("understudy grant bob"),
            "{}",
            refused.stderr
        );
    }
    let refused = world.ask("bob", &["get", &payer(), &payee(), "-n", "bank"]);
    assert!(
        refused.stderr.contains("understudy grant bob"),
        "{}",
        refused.stderr
    );
    assert_eq!(balance(), before);
}
