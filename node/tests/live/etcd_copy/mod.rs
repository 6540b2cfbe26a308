//! Tests `understudy etcd copy`: source and target are equal whenever the command reports it, despite any faults in
//! between.

mod fixtures;
mod guarded;

use crate::polling::{Polling, pause};
use crate::proxy::Proxy;
use crate::run_cli;
use bytes::Bytes;
use fixtures::{Copying, Store, TIMEOUT};
use std::time::Duration;
use tokio::time::sleep;
use understudy_etcd::messages::etcdserverpb::{
    CompactionRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest,
};

const LONG: i64 = 600;

/// Writes more than two pages, binary keys and values, and more bytes than one transaction may read.
async fn fill(source: &mut Store) -> i64 {
    for hundred in 0..23 {
        let pair = |number| (format!("k/{hundred:02}/{number}").into(), "v".into());
        source.put_all((0..100).map(pair), 0).await;
    }
    for number in 0..10 {
        let pair = (format!("large/{number}").into(), vec![7; 1_000_000].into());
        source.put_all([pair].into_iter(), 0).await;
    }
    let odd = [&b"\0"[..], b"\xfe\x6c", b"\xff\xff"].map(Bytes::from_static);
    let odd = odd.into_iter().map(|key| (key, Bytes::new()));
    source.put_all(odd, 0).await
}

async fn assert_equal(source: &mut Store, target: &mut Store) {
    let (expected, found) = (source.all().await, target.all().await);
    let keys = expected.keys().chain(found.keys());
    let differ: Vec<_> = keys
        .filter(|it| expected.get(*it) != found.get(*it))
        .collect();
    assert!(differ.is_empty(), "{differ:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; `make slow` runs it"]
async fn copy_survives_a_broken_connection_a_compaction_and_a_restart() {
    let (mut source, mut target) = tokio::join!(Store::start(), Store::start());
    let revision = fill(&mut source).await;
    let proxy = Proxy::to(&source.address).await;
    let mut copying = Copying::start(&proxy.address, &target);
    assert_eq!(copying.until("copied", revision).await["written"], 2_313);
    copying.until("in_step", revision).await;
    assert_equal(&mut source, &mut target).await;

    proxy.set_cut(true);
    source.put("k/00/0", "changed", 0).await;
    source.delete("large/", "large/5").await;
    source.delete("large/5", "large0").await;
    let revision = source.delete("k/01/", "k/04/").await;
    proxy.set_cut(false);
    copying.until("in_step", revision).await;
    assert_equal(&mut source, &mut target).await;
    assert!(copying.events.iter().all(|event| event["event"] != "again"));

    proxy.set_cut(true);
    source.delete("k/22/", "k/23/").await;
    source.put("new", "1", 0).await;
    let revision = source.put("new", "2", 0).await;
    let compaction = CompactionRequest {
        revision,
        physical: true,
    };
    source.kv.compact(compaction).await.unwrap();
    proxy.set_cut(false);
    copying.until("again", 0).await;
    let copied = copying.until("copied", revision).await;
    assert!(
        copied["written"] == 1 && copied["deleted"] == 100,
        "{copied}"
    );
    assert_equal(&mut source, &mut target).await;

    copying.kill().await;
    source.delete("k/00/1", "").await;
    source.put("k/10/1", "changed", 0).await;
    let mut copying = Copying::start(&proxy.address, &target);
    let copied = copying.until("copied", 0).await;
    assert!(copied["written"] == 1 && copied["deleted"] == 1, "{copied}");

    // Writes that were acknowledged before Ctrl-C are copied.
    let revision = source.put("last", "word", 0).await;
    copying.interrupt();
    copying.until("done", revision).await;
    assert_eq!(copying.status().await, Some(0));
    assert_equal(&mut source, &mut target).await;

    // Without the source, the command cannot confirm that the target is complete.
    let mut copying = Copying::start(&proxy.address, &target);
    copying.until("in_step", 0).await;
    proxy.set_cut(true);
    source.put("missed", "", 0).await;
    copying.interrupt();
    sleep(Duration::from_millis(500)).await;
    copying.interrupt();
    assert_eq!(copying.status().await, Some(1));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; `make slow` runs it"]
async fn copied_lease_lives_as_long_as_at_the_source() {
    let (mut source, mut target) = tokio::join!(Store::start(), Store::start());
    source.grant(1, 4).await;
    let mut holder = source.leases.clone();
    tokio::spawn(async move {
        let renewals = futures::stream::unfold((), |()| async {
            sleep(Duration::from_millis(200)).await;
            Some((LeaseKeepAliveRequest { id: 1 }, ()))
        });
        let mut responses = holder.lease_keep_alive(renewals).await.unwrap();
        while let Ok(Some(_)) = responses.get_mut().message().await {}
    });
    source.put("short", "", 1).await;
    let mut copying = Copying::start(&source.address, &target);
    copying.until("copied", 0).await;
    source.grant(2, LONG).await;
    let revision = source.put("long", "", 2).await;
    copying.until("in_step", revision).await;
    assert_eq!(
        (target.granted(1).await, target.granted(2).await),
        (4, LONG)
    );

    // An equally short lease that was granted later expires, but the copied one does not.
    target.grant(3, 5).await;
    until_ended(&mut target, 3).await;
    assert_equal(&mut source, &mut target).await;
    let revision = source.put("plain", "", 0).await;
    copying.until("in_step", revision).await;
    assert!(copying.events.iter().all(|event| event["event"] != "again"));

    source.revoke(2).await;
    until_ended(&mut target, 2).await;
    assert_equal(&mut source, &mut target).await;

    // The target loses the lease, first while the copy runs and then while it does not.
    target.revoke(1).await;
    copying.until("again", 0).await;
    copying.until("in_step", 0).await;
    assert_equal(&mut source, &mut target).await;
    copying.kill().await;
    until_ended(&mut target, 1).await;
    let mut copying = Copying::start(&source.address, &target);
    copying.until("in_step", 0).await;
    assert_equal(&mut source, &mut target).await;
    assert!(target.all().await.contains_key(&b"short"[..]));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; `make slow` runs it"]
async fn seventy_megabytes_of_the_largest_values_are_copied() {
    let (mut source, mut target) = tokio::join!(Store::start(), Store::start());
    let put = |key: u8| PutRequest {
        key: vec![key].into(),
        value: vec![key; 1536 * 1024 - 24].into(),
        ..PutRequest::default()
    };
    for key in 1..=45 {
        source.kv.put(put(key)).await.unwrap();
    }
    let mut copying = Copying::start(&source.address, &target);
    assert_eq!(copying.until("copied", 0).await["written"], 45);
    let followed = source.kv.put(put(46)).await.unwrap().into_inner();
    copying
        .until("in_step", followed.header.unwrap().revision)
        .await;
    for PutRequest { key, value, .. } in (1..=46).map(put) {
        let found = target.kv.range(RangeRequest {
            key,
            ..RangeRequest::default()
        });
        assert!(found.await.unwrap().get_ref().kvs[0].value == value);
    }
}

async fn until_ended(store: &mut Store, lease: i64) {
    let polling = Polling::every_ms(100, TIMEOUT);
    while store.granted(lease).await != 0 {
        pause!(polling, "lease {lease} does not end");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; `make slow` runs it"]
async fn copy_does_not_overwrite_foreign_keys() {
    let (mut source, mut target) = tokio::join!(Store::start(), Store::start());
    let (from, to) = (source.address.clone(), target.endpoints());
    let copy = |flags: &[&str], status: i32, expected: &str| {
        let args = [&["etcd", "copy", "--once", "--from"], flags].concat();
        let ended = run_cli::ask(&to, &args, b"");
        let output = ended.stdout + &ended.stderr;
        assert!(
            ended.status == status && output.contains(expected),
            "{output}"
        );
    };
    source.put("a/1", "theirs", 0).await;
    source.put("b/1", "theirs", 0).await;
    target.put("b/2", "ours", 0).await;
    copy(&[&target.address], 2, "the cluster that is copied to");
    copy(&[&from], 1, "one is 'b/2'");
    copy(&[&from, "--prefix", "a/"], 0, "1 keys written, 0 deleted");
    assert!(target.all().await.keys().eq(["a/1", "b/2"].iter()));
    copy(&[&from, "--replace"], 0, "1 keys written, 1 deleted");
    assert_equal(&mut source, &mut target).await;

    let mut first = Copying::start(&from, &target);
    first.until("in_step", 0).await;
    copy(&[&from], 0, "0 keys written");
    source.put("c", "", 0).await;
    assert_eq!(first.status().await, Some(1), "the later copy took over");

    // The clients have moved to the target, and the copy is started once more.
    target.put("a/1", "moved", 0).await;
    copy(&[&from], 1, "one is 'a/1'");
    assert_eq!(target.all().await[&b"a/1"[..]].0, "moved");
}

#[test]
fn invalid_input_is_refused_before_any_connection() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str| dir.path().join(name).display().to_string();
    let (empty, missing) = (file("empty"), file("missing"));
    std::fs::write(&empty, "").unwrap();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let at = listener.local_addr().unwrap().to_string();
    let (plain, encrypted) = (format!("http://{at}"), format!("https://{at}"));
    let (with_user, with_path) = (format!("http://root:secret@{at}"), format!("{at}/v3"));
    let long = "p".repeat(1_001);
    let password = "--from-password-file";
    let cases: [(&[&str], &str); 13] = [
        (&[""], "write HOST:PORT"),
        (&["127.0.0.1"], "write HOST:PORT"),
        (&["unix://socket"], "write HOST:PORT"),
        (&[&with_path], "write HOST:PORT"),
        (&[&with_user], "without a user"),
        (&[&encrypted], "name its CA with --from-ca"),
        (&[&plain, "--from-ca", &empty], "write https"),
        (&[&at, "--from-ca", &empty], "has no certificate"),
        (&[&at, "--from-ca", &missing], "No such file"),
        (&[&at, "--from-cert", &empty], "--from-key"),
        (&[&at, "--from-user", "root"], password),
        (&[&at, "--from-user", "a", password, &empty], "no password"),
        (&[&at, "--prefix", &long], "at most 1000"),
    ];
    for (flags, expected) in cases {
        let ended = run_cli::ask(&plain, &[&["etcd", "copy", "--from"], flags].concat(), b"");
        let output = ended.stderr;
        assert!(
            ended.status == 2 && output.contains(expected),
            "{flags:?}: {output}"
        );
        assert!(!output.contains("secret"), "{output}");
    }
    listener.set_nonblocking(true).unwrap();
    assert!(listener.accept().is_err(), "somebody connected");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; `make live` runs it"]
async fn the_sources_revisions_are_compacted_after_a_copy() {
    let (mut source, mut target) = tokio::join!(Store::start(), Store::start());
    let mut revision = 0;
    for _ in 0..300 {
        revision = source
            .put_all([("a".into(), "1".into())].into_iter(), 0)
            .await;
    }
    let copied = crate::run_cli::ask(
        &target.endpoints(),
        &["etcd", "copy", "--once", "--from", &source.address],
        b"",
    );
    assert_eq!(copied.status, 0, "{}", copied.stderr);
    let read = understudy_etcd::messages::etcdserverpb::RangeRequest {
        key: "a".into(),
        revision: revision + 1,
        ..Default::default()
    };
    assert!(
        target
            .kv
            .range(read)
            .await
            .unwrap_err()
            .message()
            .contains("compacted")
    );
}
