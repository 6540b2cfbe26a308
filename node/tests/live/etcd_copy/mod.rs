//! `understudy etcd copy`: both ends are equal whenever it says so, whatever came between.

mod ends;
mod guarded;

use crate::asked;
use bytes::Bytes;
use ends::{Copying, Line, PATIENCE, Store};
use std::time::{Duration, Instant};
use tokio::time::sleep;
use understudy_etcd::messages::etcdserverpb::{CompactionRequest, LeaseKeepAliveRequest};

const LONG: i64 = 600;

/// More than two pages, keys and values that are no text, and values that fill more than a transaction may look at.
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

async fn assert_equal(source: &mut Store, here: &mut Store) {
    let (wanted, found) = (source.all().await, here.all().await);
    let keys = wanted.keys().chain(found.keys());
    let differ: Vec<_> = keys
        .filter(|it| wanted.get(*it) != found.get(*it))
        .collect();
    assert!(differ.is_empty(), "{differ:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; `make live` runs it"]
async fn a_copy_goes_on_through_a_broken_connection_a_compaction_and_a_restart() {
    let (mut source, mut here) = tokio::join!(Store::start(), Store::start());
    let revision = fill(&mut source).await;
    let line = Line::to(&source.address).await;
    let mut copying = Copying::start(&line.address, &here);
    assert_eq!(copying.until("copied", revision).await["written"], 2_313);
    copying.until("in_step", revision).await;
    assert_equal(&mut source, &mut here).await;

    line.set_cut(true);
    source.put("k/00/0", "changed", 0).await;
    source.delete("large/", "large/5").await;
    source.delete("large/5", "large0").await;
    let revision = source.delete("k/01/", "k/04/").await;
    line.set_cut(false);
    copying.until("in_step", revision).await;
    assert_equal(&mut source, &mut here).await;
    assert!(copying.told.iter().all(|told| told["event"] != "again"));

    line.set_cut(true);
    source.delete("k/22/", "k/23/").await;
    source.put("new", "1", 0).await;
    let revision = source.put("new", "2", 0).await;
    let compaction = CompactionRequest {
        revision,
        physical: true,
    };
    source.kv.compact(compaction).await.unwrap();
    line.set_cut(false);
    copying.until("again", 0).await;
    let copied = copying.until("copied", revision).await;
    assert!(
        copied["written"] == 1 && copied["deleted"] == 100,
        "{copied}"
    );
    assert_equal(&mut source, &mut here).await;

    copying.kill().await;
    source.delete("k/00/1", "").await;
    source.put("k/10/1", "changed", 0).await;
    let mut copying = Copying::start(&line.address, &here);
    let copied = copying.until("copied", 0).await;
    assert!(copied["written"] == 1 && copied["deleted"] == 1, "{copied}");

    // What was acknowledged before Ctrl-C is there afterwards.
    let revision = source.put("last", "word", 0).await;
    copying.interrupt();
    copying.until("done", revision).await;
    assert_eq!(copying.status().await, Some(0));
    assert_equal(&mut source, &mut here).await;

    // Without the source nobody can tell.
    let mut copying = Copying::start(&line.address, &here);
    copying.until("in_step", 0).await;
    line.set_cut(true);
    source.put("missed", "", 0).await;
    copying.interrupt();
    sleep(Duration::from_millis(500)).await;
    copying.interrupt();
    assert_eq!(copying.status().await, Some(1));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; `make live` runs it"]
async fn a_lease_lives_here_as_long_as_at_the_source() {
    let (mut source, mut here) = tokio::join!(Store::start(), Store::start());
    source.grant(1, 4).await;
    let mut holder = source.leases.clone();
    tokio::spawn(async move {
        let renewals = futures::stream::unfold((), |()| async {
            sleep(Duration::from_millis(200)).await;
            Some((LeaseKeepAliveRequest { id: 1 }, ()))
        });
        let mut answers = holder.lease_keep_alive(renewals).await.unwrap();
        while let Ok(Some(_)) = answers.get_mut().message().await {}
    });
    source.put("short", "", 1).await;
    let mut copying = Copying::start(&source.address, &here);
    copying.until("copied", 0).await;
    source.grant(2, LONG).await;
    let revision = source.put("long", "", 2).await;
    copying.until("in_step", revision).await;
    assert_eq!((here.granted(1).await, here.granted(2).await), (4, LONG));

    // A lease that is as short and was granted later ends; the copied one does not.
    here.grant(3, 5).await;
    until_ended(&mut here, 3).await;
    assert_equal(&mut source, &mut here).await;
    let revision = source.put("plain", "", 0).await;
    copying.until("in_step", revision).await;
    assert!(copying.told.iter().all(|told| told["event"] != "again"));

    source.revoke(2).await;
    until_ended(&mut here, 2).await;
    assert_equal(&mut source, &mut here).await;

    // Lost while the copy runs, and while it does not.
    here.revoke(1).await;
    copying.until("again", 0).await;
    copying.until("in_step", 0).await;
    assert_equal(&mut source, &mut here).await;
    copying.kill().await;
    until_ended(&mut here, 1).await;
    let mut copying = Copying::start(&source.address, &here);
    copying.until("in_step", 0).await;
    assert_equal(&mut source, &mut here).await;
    assert!(here.all().await.contains_key(&b"short"[..]));
}

async fn until_ended(store: &mut Store, lease: i64) {
    let began = Instant::now();
    while store.granted(lease).await != 0 {
        assert!(began.elapsed() < PATIENCE, "lease {lease} does not end");
        sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; `make live` runs it"]
async fn a_copy_leaves_alone_what_others_wrote() {
    let (mut source, mut here) = tokio::join!(Store::start(), Store::start());
    let (from, to) = (source.address.clone(), here.endpoints());
    let copy = |flags: &[&str], status: i32, says: &str| {
        let args = [&["etcd", "copy", "--once", "--from"], flags].concat();
        let ended = asked::ask(&to, &args, b"");
        let said = ended.stdout + &ended.stderr;
        assert!(ended.status == status && said.contains(says), "{said}");
    };
    source.put("a/1", "theirs", 0).await;
    source.put("b/1", "theirs", 0).await;
    here.put("b/2", "ours", 0).await;
    copy(&[&here.address], 2, "the cluster that is copied to");
    copy(&[&from], 1, "one is 'b/2'");
    copy(&[&from, "--prefix", "a/"], 0, "1 keys written, 0 deleted");
    assert!(here.all().await.keys().eq(["a/1", "b/2"].iter()));
    copy(&[&from, "--replace"], 0, "1 keys written, 1 deleted");
    assert_equal(&mut source, &mut here).await;

    let mut first = Copying::start(&from, &here);
    first.until("in_step", 0).await;
    copy(&[&from], 0, "0 keys written");
    source.put("c", "", 0).await;
    assert_eq!(first.status().await, Some(1), "the later copy took over");

    // The clients have moved, and somebody starts the copy once more.
    here.put("a/1", "moved", 0).await;
    copy(&[&from], 1, "one is 'a/1'");
    assert_eq!(here.all().await[&b"a/1"[..]].0, "moved");
}

#[test]
fn wrong_input_is_refused_before_anybody_is_asked() {
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str| folder.path().join(name).display().to_string();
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
    for (flags, says) in cases {
        let ended = asked::ask(&plain, &[&["etcd", "copy", "--from"], flags].concat(), b"");
        let said = ended.stderr;
        assert!(
            ended.status == 2 && said.contains(says),
            "{flags:?}: {said}"
        );
        assert!(!said.contains("secret"), "{said}");
    }
    listener.set_nonblocking(true).unwrap();
    assert!(listener.accept().is_err(), "somebody connected");
}
