//! Nodes, an agent and clients find managers that nobody named to them, and say so when there are too few. Real processes.

use crate::real;
use crate::serving;
use rustix::process::{Pid, Signal, kill_process};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::sleep;
use understudy_client::{Class, Client, Settings};
use understudy_proto::failure::Reason;
use understudy_proto::v1::NamespacePolicy;
use understudy_tools::local_cluster::Shape;
use understudy_tools::local_cluster::ready::{patient_client, wait_whole};

const NAMESPACE: &str = "notes";
const PATIENCE: Duration = Duration::from_secs(60);

/// Until it comes true; the test's own limit ends what never does.
async fn until<F: Future<Output = bool>>(what: &str, mut is: impl FnMut() -> F) {
    eprintln!("waiting until {what}");
    while !is().await {
        sleep(Duration::from_millis(50)).await;
    }
}

/// A further manager, with its public and internal address; it ends with the test.
async fn another_manager(id: u64, folder: &Path) -> (Child, String, String) {
    let mut child = Command::new(env!("CARGO_BIN_EXE_understudy"))
        .args(["manager", "--port-base=0", "--exit-with-parent"])
        .arg(format!("--id={id}"))
        .arg(format!(
            "--data-dir={}",
            folder.join(format!("m{id}")).display()
        ))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let out = BufReader::new(child.stdout.take().unwrap());
    let ports = out.lines().next_line().await.unwrap().unwrap();
    let words: Vec<String> = ports.split(' ').map(str::to_string).collect();
    let [_, public, _, internal, ..] = words.as_slice() else {
        panic!("{ports}");
    };
    (child, public.clone(), internal.clone())
}

async fn put(client: &Client, key: &str) {
    let written = client.namespace(NAMESPACE).put(key.to_string(), "1").await;
    assert!(written.unwrap().applied());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn everybody_finds_the_managers_after_all_were_replaced_also_who_was_away() {
    let folder = tempfile::tempdir().unwrap();
    let shape = Shape {
        agent: true,
        ..real::shape(1, 2, folder.path())
    };
    let mut cluster = real::start(&shape).await;
    let client = serving::namespace(&cluster, 2, NAMESPACE, 2).await;
    put(&client, "before").await;
    // From then on it finds managers of which nobody told it.
    let heard = folder.path().join("agent").join("MANAGERS");
    let knows = |words: &str| {
        let is_there = std::fs::read_to_string(&heard).is_ok_and(|text| text.contains(words));
        async move { is_there }
    };
    until("the agent knows a node", || knows("nodes = [\"")).await;
    // Of the second node nobody hears until all is over.
    let away = cluster.pid_of("node-2").await.unwrap().unwrap();
    let away = Pid::from_raw(away.cast_signed()).unwrap();
    kill_process(away, Signal::STOP).unwrap();

    let (mut second, public, internal) = another_manager(2, folder.path()).await;
    let managers = client.cluster();
    managers.add_manager(2, &internal, &public).await.unwrap();
    managers.remove_manager(1).await.unwrap();
    cluster.kill("manager-1").await.unwrap();

    // On a busy machine the agent may have started it anew meanwhile, because it hung.
    let resumed = kill_process(away, Signal::CONT);
    assert!(matches!(resumed, Ok(()) | Err(rustix::io::Errno::SRCH)));
    let up = || async {
        let nodes = client.cluster().nodes().await;
        nodes.is_ok_and(|all| all.nodes.iter().filter(|node| node.state == "up").count() == 2)
    };
    until("both nodes are up at the new manager", up).await;
    put(&client, "after").await;
    until("the agent knows it too", || knows(&internal)).await;

    // Started again, a node knows the new manager from its folder only, and the agent tells that one of its end.
    let killed = cluster.pid_of("node-1").await.unwrap().unwrap();
    cluster.kill_known("node-1", killed).await.unwrap();
    let again = || async {
        let pid = cluster.pid_of("node-1").await.unwrap();
        pid.is_some_and(|pid| pid != killed)
    };
    until("the node runs again", again).await;
    cluster.wait_member_ready("node-1", PATIENCE).await.unwrap();
    let log = cluster.agent().unwrap().log().to_path_buf();
    let told = || async {
        let text = std::fs::read_to_string(&log).unwrap();
        text.contains("the managers know that it ended")
    };
    until("the agent told of the end", told).await;
    until("both nodes are up", up).await;
    put(&client, "again").await;
    // A new client that is told of a node only.
    let node = cluster.member("node-2").unwrap().endpoint();
    let new = patient_client(vec![node]).await.unwrap();
    let status = new.cluster().status().await.unwrap();
    assert_eq!((status.leader, status.managers.len()), (2, 1));
    put(&new, "new").await;

    // With no manager left the agent starts it all the same.
    second.kill().await.unwrap();
    let killed = cluster.pid_of("node-1").await.unwrap().unwrap();
    cluster.kill_known("node-1", killed).await.unwrap();
    let again = || async {
        let pid = cluster.pid_of("node-1").await.unwrap();
        pid.is_some_and(|pid| pid != killed)
    };
    until("the node runs without managers", again).await;
}

/// As after `understudy dev --data-dir` with other ports.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn a_cluster_whose_addresses_all_changed_goes_on() {
    for managers in [1, 3] {
        let (cluster, folder, client) = serving::cluster(managers, 2, NAMESPACE, 2).await;
        put(&client, "before").await;
        drop(client);
        assert_eq!(cluster.stop().await, Vec::<String>::new());

        let cluster = real::start(&real::shape(managers, 2, folder.path())).await;
        let client = serving::client(&cluster, PATIENCE).await;
        wait_whole(&client, 2, PATIENCE).await.unwrap();
        let kept = client.namespace(NAMESPACE).get("before").await.unwrap();
        assert!(kept.is_some());
        put(&client, "after").await;
        assert_eq!(cluster.stop().await, Vec::<String>::new());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn without_managers_a_new_client_hears_why_and_a_known_one_goes_on() {
    let (mut cluster, _folder, known) = serving::cluster(1, 2, NAMESPACE, 2).await;
    // What was created a moment ago is there for every call at every node, however far its tables are.
    for number in 0..10 {
        let name = format!("new-{number}");
        let policy = NamespacePolicy {
            shards: 1,
            copies: 2,
            ..NamespacePolicy::default()
        };
        let made = known.cluster().create_namespace(&name, policy, false).await;
        made.unwrap();
        let nodes = cluster.members()[1..].iter().map(|node| node.endpoint());
        let stranger = patient_client(nodes.collect()).await.unwrap();
        let page = stranger.namespace(&name).scan().next_page().await;
        assert!(page.is_ok(), "{page:?}");
    }
    for key in 0..20 {
        put(&known, &format!("{key}")).await;
    }
    cluster.kill("manager-1").await.unwrap();
    // Longer than the test may take: only an answer ends it.
    let settings = Settings {
        deadline: Duration::from_secs(600),
        ..Settings::default()
    };
    let new = Client::connect_with(cluster.endpoints(), settings).await;
    let refused = new.unwrap().namespace(NAMESPACE).put("x", "1").await;
    let refused = refused.unwrap_err();
    let reason = refused.failure().map(|failure| failure.reason);
    assert_eq!(reason, Some(Reason::NoManager), "{refused}");
    assert_eq!(
        refused.class(),
        Class::Unavailable,
        "nothing ran: {refused}"
    );
    assert!(
        refused.to_string().contains("majority of the managers"),
        "{refused}"
    );
    for key in 0..20 {
        put(&known, &format!("{key}")).await;
    }
}
