//! Tests a lock whose responses are lost, late or refusals.

use crate::scripted::fake::{self, Fake, Reply, StreamEnd, shop};
use std::time::Duration;
use tokio::time::{sleep, timeout};
use understudy_client::object::{Value, wire_value};
use understudy_client::proto::failure::{Failure, Reason};
use understudy_client::v1::{self, stream_answer, stream_item, watch_response};
use understudy_client::{Class, Settings};

const TIMEOUT: Duration = Duration::from_secs(60);

async fn start() -> (Fake, understudy_client::Namespace) {
    let server = Fake::start().await;
    let settings = Settings {
        deadline: Duration::from_millis(300),
        ..Settings::default()
    };
    let shop = shop(&[&server], settings).await;
    (server, shop)
}

/// Returns a response with this status, as a namespace in mode `in_sync` sends it.
fn response(version: u64, status: v1::outcome::Status) -> stream_answer::Kind {
    let mut answer = fake::applied(version);
    if let stream_answer::Kind::Executed(response) = &mut answer {
        response.set_level(v1::Level::InSync);
        response.outcome.as_mut().unwrap().set_status(status);
    }
    answer
}

fn applied(version: u64) -> stream_answer::Kind {
    response(version, v1::outcome::Status::Applied)
}

/// Makes the first `count` acquisitions find another holder, as a cluster whose feature level is too low for a queue.
fn taken(server: &Fake, count: u64) {
    let mut version = 0;
    server.end_streams_with(StreamEnd::Silence);
    server.script(move |item| match item {
        stream_item::Kind::Read(_) => {
            let object = v1::Object {
                components: vec![v1::Component {
                    value: Some(wire_value(Value::Data("owner".into()))),
                    ..Default::default()
                }],
                ..Default::default()
            };
            let object = (version <= count).then_some(object);
            version += u64::from(version == count);
            Reply::Response(stream_answer::Kind::Read(v1::ReadResponse {
                objects: vec![v1::ObjectOrAbsent { object }],
                token: Some(v1::Pair { epoch: 1, version }),
                ..Default::default()
            }))
        }
        stream_item::Kind::Execute(request) if request.preconditions.len() > 1 => {
            Reply::Fail(Failure::no(Reason::NotAllowed, "scripted"))
        }
        stream_item::Kind::Execute(_) => {
            version += 1;
            Reply::Response(match version <= count {
                true => response(version, v1::outcome::Status::ConditionFailed),
                false => applied(version),
            })
        }
    });
}

fn is_renewal(request: &v1::ExecuteRequest) -> bool {
    matches!(request.ops[0].kind, Some(v1::op::Kind::Expire(_)))
}

#[tokio::test]
async fn an_unknown_acquisition_keeps_its_id_and_a_late_one_is_renewed_first() {
    let (server, shop) = start().await;
    let mut losses = 2;
    server.on_execute(move |request| match is_renewal(request) {
        true => Reply::Response(applied(9)),
        false if losses == 0 => Reply::Response(applied(1)),
        false => {
            losses -= 1;
            Reply::Silence
        }
    });
    let acquire = shop.lock("k").ttl(Duration::from_millis(500));
    let lock = timeout(TIMEOUT, acquire).await.unwrap().unwrap();
    assert_eq!(lock.token().version.0, 1);
    let seen = server.seen(|it| it.executes.clone());
    assert!(
        seen[..3]
            .iter()
            .all(|it| it.request_id == seen[0].request_id)
    );
    assert!(is_renewal(&seen[3]));
}

#[tokio::test]
async fn a_lock_without_renewals_is_lost_for_good_and_leaves_no_id_open() {
    let (server, shop) = start().await;
    server.on_execute(|request| match is_renewal(request) {
        true => Reply::Silence,
        false => Reply::Response(applied(1)),
    });
    let lock = shop.lock("k").ttl(Duration::from_secs(1)).await.unwrap();
    timeout(TIMEOUT, lock.lost()).await.unwrap();
    assert!(!lock.is_held());
    assert_eq!(lock.release().await, Ok(false));
    let session = shop.session();
    let all_answered = async {
        while session.answered_upto() + 1 < session.next_sequence() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, all_answered).await.unwrap();
}

#[tokio::test]
async fn giving_up_after_an_unknown_acquisition_releases_it() {
    let (server, shop) = start().await;
    server.on_execute(|_| Reply::Silence);
    let error = shop.lock("k").timeout(Duration::ZERO).await.unwrap_err();
    assert_eq!(error.class(), Class::Unavailable);
    let is_release =
        |it: &v1::ExecuteRequest| matches!(it.ops[0].kind, Some(v1::op::Kind::RemoveComponent(_)));
    let released = async {
        while !server.seen(|it| it.executes.iter().any(is_release)) {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, released).await.unwrap();
}

#[tokio::test]
async fn a_waiter_with_a_prefix_grant_watches_and_asks_for_the_log_only_once() {
    let (server, shop) = start().await;
    taken(&server, 2);
    server.on_follow(|_| Err(Failure::no(Reason::PermissionDenied, "scripted").into()));
    server.on_watch(|request| {
        let version = request.after[&0].version + 1;
        let removal = watch_response::Change {
            pair: Some(v1::Pair { epoch: 1, version }),
            changes: vec![v1::ObjectChange {
                key: "k".into(),
                components: vec![v1::ComponentChange::default()],
                ..Default::default()
            }],
            ..Default::default()
        };
        Ok(vec![v1::WatchResponse {
            kind: Some(watch_response::Kind::Change(removal)),
        }])
    });
    let lock = shop.lock("k").timeout(Duration::from_secs(20)).await;
    assert!(lock.unwrap().is_some());
    assert_eq!(
        server.seen(|it| (it.follows.len(), it.watches.len())),
        (1, 2)
    );
}

#[tokio::test]
#[ignore = "waits for 30 s"]
async fn a_waiter_that_is_never_woken_tries_again() {
    let (server, shop) = start().await;
    taken(&server, 1);
    server.on_follow(|_| Ok(Vec::new()));
    assert!(shop.lock("k").timeout(TIMEOUT).await.unwrap().is_some());
}

#[tokio::test]
async fn a_refused_client_id_is_retried() {
    let (server, shop) = start().await;
    let mut refusals = 0..6;
    server.on_execute(move |_| match refusals.next() {
        Some(_) => Reply::Fail(Failure::no(Reason::ClientIdRefused, "scripted")),
        None => Reply::Response(applied(1)),
    });
    assert!(shop.lock("k").timeout(TIMEOUT).await.unwrap().is_some());
}

#[tokio::test]
async fn an_acquisition_that_takes_two_thirds_of_the_time_to_live_is_renewed_first() {
    let server = Fake::start().await;
    let shop = shop(&[&server], Settings::default()).await;
    server.on_execute(|request| {
        if request.request_id.as_ref().unwrap().sequence == 1 {
            std::thread::sleep(Duration::from_millis(700));
        }
        Reply::Response(applied(1))
    });
    let _lock = shop.lock("k").ttl(Duration::from_secs(1)).await.unwrap();
    assert!(server.seen(|it| it.executes.iter().any(is_renewal)));
}

#[tokio::test]
async fn a_dropped_acquisition_gets_its_outcome_before_its_release() {
    let server = Fake::start().await;
    let shop = shop(&[&server], Settings::default()).await;
    let mut is_first = true;
    server.on_execute(move |_| match std::mem::take(&mut is_first) {
        true => Reply::Silence,
        false => Reply::Response(applied(1)),
    });
    let is_release =
        |it: &v1::ExecuteRequest| matches!(it.ops[0].kind, Some(v1::op::Kind::RemoveComponent(_)));
    let until = async |is_seen: &dyn Fn(&v1::ExecuteRequest) -> bool| {
        while !server.seen(|it| it.executes.iter().any(is_seen)) {
            sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        biased;
        () = until(&|_| true) => {}
        _ = shop.lock("k").ttl(10 * TIMEOUT).timeout(TIMEOUT) => panic!("no response was sent"),
    }
    timeout(TIMEOUT, until(&is_release)).await.unwrap();
    let seen = server.seen(|it| it.executes.clone());
    assert!(
        !is_release(&seen[1]),
        "the release overtook the acquisition"
    );
    assert_eq!(seen[1].request_id, seen[0].request_id);
}
