//! Tests of the system file, the protocol, and clients that are shell commands. `tests/system_file.rs` has complete runs.

use super::client::{ClientSettings, Clients};
use super::environment::Environment;
use super::file::SystemFile;
use super::log::LOG_BYTES_MAX;
use super::nemesis::Topology;
use super::protocol::{Protocol, WORKLOADS, parse_request, request};
use super::status::{Status, StatusClient};
use super::trial::Trial;
use crate::checker::history::event::Type;
use crate::checker::history::{Value, json};
use crate::rng::{Purpose, SeededRng};
use crate::system::{Client, Completion, Op};
use crate::workload::{self, Register, Workload};
use crate::{Lane, recorder};
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;

const GROUP: &str = "[groups.servers]\ncount = 1\nstart = 'x'\n";
const LONG: Duration = Duration::from_secs(60);
const SHORT: Duration = Duration::from_millis(500);

#[track_caller]
fn assert_error<T>(result: anyhow::Result<T>, parts: &[&str]) {
    let message = format!("{:#}", result.err().expect("an error"));
    assert!(
        parts.iter().all(|part| message.contains(part)),
        "{parts:?} in {message}"
    );
}

#[test]
fn an_unhealthy_status_may_have_an_error() {
    let line = br#"{"type":"ok","healthy":false,"error":"no leader"}"#;
    let response = Protocol::Set.response(&Op::new("status", Value::Nil), line);
    assert_eq!(response.unwrap().note, "no leader");
}

#[test]
fn errors_in_a_file_have_their_line() {
    for (line, problem) in [
        ("failovre = '1s'", "unknown field `failovre`"),
        ("failover = '0s'", "100ms to 1h"),
        ("defaults.clients = 1001", "1 to 1000"),
        ("defaults.rate = 0", "nonzero"),
        ("defaults.workload = 'lock'", "use one of register"),
        ("defaults.nemesis = 'kil'", "no nemesis"),
        ("defaults.consistency = 'strong'", "no level"),
        ("env.PORT = '1'", "the harness sets PORT"),
        ("env.'a b' = '1'", "variable name"),
        ("groups.a = { count = 0, start = 'x' }", "1 to 200"),
        ("groups.a = { count = 1, start = ' ' }", "empty"),
        ("groups.'../a' = { count = 1, start = 'x' }", "group name"),
        ("groups.host = { count = 1, start = 'x' }", "variable HOST"),
        ("groups.path = { count = 1, start = 'x' }", "variable PATH"),
    ] {
        assert_error(
            SystemFile::parse(&format!("client = 'x'\n{line}\n{GROUP}")),
            &["line 2", problem],
        );
    }
    assert_error(
        SystemFile::parse(&format!("client = 'x'\nenv.SERVERS = ''\n{GROUP}")),
        &["line 3", "variable SERVERS"],
    );
    assert_error(SystemFile::parse("client = 'x'\n[groups]"), &["0 servers"]);
}

#[test]
fn a_file_from_windows_keeps_its_commands_and_the_order_of_groups() {
    let text = format!(
        "\u{feff}client = '''\na\nb'''\n{GROUP}{}",
        GROUP.replace("servers", "arbiters")
    );
    let file = SystemFile::parse(&text.replace('\n', "\r\n")).unwrap();
    assert_eq!(file.client, "a\nb");
    assert!(
        file.groups()
            .map(|(name, _)| name)
            .eq(["servers", "arbiters"])
    );
}

#[test]
fn impossible_faults_are_refused_by_name_and_left_out_otherwise() {
    let topology = |servers, why: Option<&str>| Topology {
        servers,
        why_not_isolated: why.map(String::from),
    };
    assert_eq!(topology(3, None).default_nemesis(), "kill,pause,partition");
    assert_error(topology(3, None).select("drain"), &["only for Understudy"]);
    for (topology, why) in [
        (topology(1, None), "two servers"),
        (topology(3, Some("needs root")), "needs root"),
    ] {
        assert_eq!(topology.default_nemesis(), "kill,pause");
        assert_error(topology.select("kill,partition"), &[why]);
        assert!(
            topology
                .select("all")
                .unwrap()
                .iter()
                .all(|selection| selection.name != "partition")
        );
    }
}

fn read() -> Op {
    Op::keyed("read", 3, Value::Nil)
}

#[test]
fn ambiguous_responses_are_refused() {
    let value = |text: &str| json::parse(text.as_bytes()).unwrap();
    let (read, cas) = (read(), Op::keyed("cas", 3, value("[null,2]")));
    let txn = Op::new("txn", value(r#"[["append",1,5],["r",2,null]]"#));
    assert_eq!(request(&read), r#"{"f":"read","key":3}"#);
    assert_eq!(request(&cas), r#"{"f":"cas","key":3,"value":[null,2]}"#);
    for (protocol, op, right, wrong) in [
        (
            Protocol::Register,
            &read,
            r#""value":null"#,
            r#""node":"a""#,
        ),
        (Protocol::Register, &read, r#""value":1"#, r#""value":"1""#),
        (
            Protocol::Register,
            &read,
            r#""value":1"#,
            r#""value":1,"value":2"#,
        ),
        (
            Protocol::Register,
            &cas,
            r#""value":true"#,
            r#""value":false"#,
        ),
        (
            Protocol::Register,
            &cas,
            r#""value":[null,2]"#,
            r#""applied":false"#,
        ),
        (
            Protocol::Register,
            &cas,
            r#""error":"""#,
            r#""error":"timeout""#,
        ),
        (Protocol::Register, &cas, r#""key":3"#, r#""key":4"#),
        (
            Protocol::Register,
            &cas,
            r#""f":"cas""#,
            r#""f":"cas"} {"type":"fail""#,
        ),
        (Protocol::Set, &read, r#""value":[1,1]"#, r#""value":[1.5]"#),
        (
            Protocol::Bank,
            &read,
            r#""value":{"0":1}"#,
            r#""value":[1]"#,
        ),
        (
            Protocol::Append,
            &txn,
            r#""value":[["append",1,5],["r",2,[1]]]"#,
            r#""value":[["append",1,5]]"#,
        ),
        (
            Protocol::Append,
            &txn,
            r#""value":[["append",1,5],["r",2,null]]"#,
            r#""value":[["append",1,5],["r",1,[]]]"#,
        ),
    ] {
        let parse =
            |fields| protocol.response(op, format!(r#"{{"type":"ok",{fields}}}"#).as_bytes());
        assert_eq!(parse(right).unwrap().kind, Type::Ok);
        assert!(parse(wrong).is_err(), "{wrong}");
    }
    for line in ["\n", "ok", "[]", "{}", r#"{"type":"invoke"}"#] {
        assert!(Protocol::Register.response(&cas, line.as_bytes()).is_err());
    }
}

/// In the script, `ok VALUE` prints a response.
fn clients(protocol: Protocol, script: &str, timeout: Duration) -> (Arc<Clients>, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let settings = ClientSettings {
        command: format!(r#"ok() {{ printf '{{"type":"ok","value":%s}}\n' "$@"; }}; {script}"#),
        environment: Environment {
            dir: dir.path().into(),
            variables: Default::default(),
        },
        protocol,
        timeout,
        indexes: 2,
        log_dir: dir.path().into(),
    };
    (Clients::new(settings), dir)
}

#[tokio::test]
async fn a_timeout_or_an_exit_is_unknown_and_restarts_the_client() {
    // The first script would send its late response when the next request arrives.
    for (first_run, hint) in [
        ("read l; ok 1", "flush"),
        (
            r"printf 'oops\n at a\n at b\n at c\n' >&2; exit 3",
            "3): oops",
        ),
    ] {
        let script = format!("if mkdir ran; then read l; {first_run}; else read l; ok 2; fi");
        let (clients, _dir) = clients(Protocol::Register, &script, Duration::from_secs(2));
        let mut client = clients.worker(0);
        assert_eq!(client.invoke(&read()).await.kind, Type::Info);
        assert!(
            client.transcript().contains(hint),
            "{}",
            client.transcript()
        );
        assert_eq!(client.invoke(&read()).await, Completion::ok(Value::Int(2)));
    }
}

#[tokio::test]
async fn a_slow_start_does_not_count_as_a_timeout() {
    let (clients, _dir) = clients(
        Protocol::Register,
        "sleep 3; read l; ok 1",
        Duration::from_secs(2),
    );
    assert_eq!(clients.worker(0).invoke(&read()).await.kind, Type::Ok);
}

#[tokio::test]
async fn stray_output_invalidates_the_run() {
    for (script, problem) in [
        ("read l; ok 1 2; read l", "extra line"),
        ("read l; ok 1; read l; ok 1; read l; ok 2", "extra line"),
        ("echo connected; read l", "< connected"),
        ("mkdir ran && cat /dev/zero", "longer than 64 MiB"),
        ("./missing", "missing"),
    ] {
        let (clients, _dir) = clients(Protocol::Register, script, LONG);
        let mut client = clients.worker(0);
        client.invoke(&read()).await;
        assert_ne!(client.invoke(&read()).await.value, Value::Int(2));
        drop(client);
        assert_error(
            clients.close().await,
            &[problem, r#"> {"f":"read","key":3}"#],
        );
    }
}

#[tokio::test]
async fn the_log_is_bounded_across_restarts() {
    let (clients, dir) = clients(
        Protocol::Register,
        "head -c 3000000 /dev/zero >&2; read l; ok 1",
        LONG,
    );
    for _ in 0..2 {
        assert_eq!(clients.worker(0).invoke(&read()).await.kind, Type::Ok);
    }
    let bytes = dir.path().join("client-0.log").metadata().unwrap().len();
    assert!((LOG_BYTES_MAX..LOG_BYTES_MAX + 100).contains(&bytes));
}

async fn detect(script: &str, limit: Duration) -> anyhow::Result<Option<Status>> {
    let (clients, _dir) = clients(
        Protocol::Register,
        &format!("while read l; do {script}; done"),
        limit,
    );
    let status = StatusClient {
        client: clients.auxiliary("status"),
        members: [("a-1".to_string(), 1)].into(),
    };
    match status.detect(limit).await? {
        Some(mut status) => status.query().await.map(Some),
        None => clients.close().await.map(|()| None),
    }
}

#[tokio::test]
async fn status_is_optional_but_must_be_right() {
    for script in [
        ":",
        "exit 1",
        "ok null",
        "echo unknown",
        r#"echo '{"type":"fail"}'"#,
        r#"echo '{"type":"info"}'"#,
    ] {
        assert_eq!(detect(script, SHORT).await.unwrap(), None, "{script}");
    }
    let starting = r#"mkdir ran && exit 1; echo '{"type":"ok","whole":true,"primaries":["a-1"]}'"#;
    assert_eq!(
        detect(starting, LONG).await.unwrap().unwrap().primaries,
        [1]
    );
    assert_error(
        detect(&starting.replace("a-1", "b"), LONG).await,
        &["not the $NAME"],
    );
    assert_error(
        detect(&starting.replace("primaries", "primary"), LONG).await,
        &["unknown field"],
    );
}

async fn trial(name: &str, script: &str, startup: Duration) -> anyhow::Result<()> {
    let protocol = Protocol::named(name).unwrap();
    let (clients, dir) = clients(protocol, script, LONG);
    let (recorder, _writer) = recorder::record(dir.path())?;
    let (workload, lane) = (
        &*workload::named(name).unwrap(),
        &mut Lane::new(2, 2, &recorder),
    );
    Trial {
        client: clients.auxiliary("trial"),
        workload,
        lane,
        startup,
        lag: startup,
    }
    .run(protocol)
    .await
}

#[tokio::test]
async fn the_trial_blames_a_client_that_only_echoes() {
    let echo = r#"while read l; do case $l in *value*) echo "${l%?}"',"type":"ok"}';; *) ok null;; esac; done"#;
    for (_, name, _) in WORKLOADS.iter().filter(|it| it.0 != Protocol::Custom) {
        assert_error(
            trial(name, echo, SHORT).await,
            &["client made a mistake", "> {", "< {"],
        );
    }
    let any_cas = "for v in null null 1 null 2 null; do read l; ok $v; done";
    assert_error(
        trial("register", any_cas, LONG).await,
        &["must be `fail`", "cas"],
    );
}

#[tokio::test]
async fn the_trial_tolerates_stale_reads_and_a_server_that_refuses() {
    let script = r#"[ $INDEX = 0 ] && while read l; do echo '{"type":"fail"}'; done
        for v in 0 null null 0 3 6; do read l; ok $v; done"#;
    trial("counter", script, LONG).await.unwrap();
}

#[test]
fn register_rarely_overwrites_a_key_after_an_error() {
    let workload = Register::reading_after_errors();
    let mut generator = workload.generator(0, 1);
    let mut rng = SeededRng::new(1, Purpose::Workers, 0);
    let first = generator.next(&mut rng);
    generator.learn(&first, &Completion::ok(first.value.clone()));
    let mut writes = 0;
    for _ in 0..1_000 {
        let op = generator.next(&mut rng);
        generator.learn(&op, &Completion::fail(&op, "down"));
        writes += usize::from(op.f == "write" && op.key < first.key);
        assert_ne!(op.key, workload.write(0).key);
    }
    assert!((1..100).contains(&writes), "{writes}");
}

#[test]
fn a_users_request_must_fit_the_history() {
    let line = r#"{"f":"swap-2","key":"a\"b","value":[1,null]}"#;
    assert_eq!(request(&parse_request(line.as_bytes()).unwrap()), line);
    for line in [
        "",
        "[]",
        "{}",
        r#"{"f":1}"#,
        r#"{"f":"a b"}"#,
        r#"{"f":"status"}"#,
        r#"{"f":"a","vaule":1}"#,
    ] {
        assert!(parse_request(line.as_bytes()).is_err(), "{line}");
    }
}
