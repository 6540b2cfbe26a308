//! Tests a mirror against scripted forks, trimmed logs and namespaces that are created again.

use crate::scripted::fake::{Fake, StreamEnd, route, shop};
use std::time::Duration;
use understudy_client::proto::failure::{Failure, Reason};
use understudy_client::v1::{self, log_record::Kind, watch_response};
use understudy_client::{Class, Mirror, MirrorEventKind, Settings};

fn at(version: u64) -> Option<v1::Pair> {
    Some(v1::Pair { epoch: 1, version })
}

/// Returns a page of shard 0 with one key, which is also its token unless it is "z".
fn page(key: &'static str, version: u64) -> v1::ScanResponse {
    v1::ScanResponse {
        objects: vec![v1::Object {
            key: key.into(),
            ..Default::default()
        }],
        page_token: if key == "z" { "" } else { key }.into(),
        tokens: [(0, at(version).unwrap())].into(),
        reversed: false,
    }
}

/// Returns a log with one record for each entry: its version, its kind, and the key that it writes.
fn log(records: &[(u64, Kind, &'static str)]) -> Vec<v1::FollowResponse> {
    let record = |&(version, kind, key): &(u64, Kind, &'static str)| v1::LogRecord {
        pair: at(version),
        kind: kind.into(),
        changes: vec![v1::ObjectChange {
            key: key.into(),
            components: vec![v1::ComponentChange::default()],
            ..Default::default()
        }],
        ..Default::default()
    };
    vec![v1::FollowResponse {
        records: records.iter().map(record).collect(),
        ..Default::default()
    }]
}

async fn start(pages: Vec<v1::ScanResponse>) -> (Fake, Mirror) {
    let (server, mut pages) = (Fake::start().await, pages.into_iter());
    server.end_streams_with(StreamEnd::End);
    server.on_scan(move |_| Ok(pages.next().expect("another page")));
    let mirror = shop(&[&server], Settings::default()).await.mirror("");
    (server, mirror)
}

/// Describes the events up to `Loaded`, each with the entries of its cursor.
async fn load(mirror: &mut Mirror) -> Vec<String> {
    let mut events = Vec::new();
    loop {
        let event = mirror.next().await.unwrap();
        let name = match event.kind {
            MirrorEventKind::Page { .. } => "page",
            MirrorEventKind::Change(_) => "change",
            MirrorEventKind::Reset { .. } => "reset",
            MirrorEventKind::Loaded => return events,
            _ => "progress",
        };
        let cursor = event.cursor.to_string();
        events.push(format!("{name} {}", cursor.rsplit('/').next().unwrap()));
    }
}

#[tokio::test]
async fn between_pages_only_effective_changes_of_loaded_keys_are_yielded() {
    let (server, mut mirror) = start(vec![page("b", 1), page("z", 5)]).await;
    let (request, conflict) = (Kind::Request, Kind::Conflict);
    let records = [
        (2, request, "b"),
        (3, request, "c"),
        (4, conflict, "a"),
        (5, request, "a"),
        (6, request, "a"),
    ];
    server.on_follow(move |_| Ok(log(&records)));
    let expected = [
        "page 0:1.1:62:62",
        "change 0:1.2:62:62",
        "change 0:1.5:62:62",
        "page 0:1.5",
    ];
    assert_eq!(load(&mut mirror).await, expected);
}

#[tokio::test]
async fn a_page_that_the_log_does_not_reach_is_scanned_again() {
    let (server, mut mirror) = start(vec![page("b", 1), page("z", 9), page("z", 2)]).await;
    server.on_follow(|_| Ok(log(&[(2, Kind::Request, "c")])));
    assert_eq!(load(&mut mirror).await, ["page 0:1.1:62:62", "page 0:1.2"]);
}

#[tokio::test]
async fn a_fork_or_a_trimmed_log_during_the_load_resets_the_shard() {
    for (reason, second) in [
        (Reason::Forked, 6),
        (Reason::Compacted, 6),
        (Reason::NotAllowed, 4),
    ] {
        let (server, mut mirror) = start(vec![page("b", 5), page("z", second), page("z", 7)]).await;
        server.on_follow(move |_| Err(Failure::no(reason, "scripted").with("first", "6").into()));
        assert_eq!(
            load(&mut mirror).await,
            ["page 0:1.5:62:62", "reset ", "page 0:1.7"]
        );
    }
}

#[tokio::test]
async fn the_watch_starts_at_the_position_of_the_scan_and_its_gap_resets_the_shard() {
    let (server, mut mirror) = start(vec![page("z", 5), page("z", 3)]).await;
    let gap = watch_response::Kind::Gap(watch_response::Gap {
        shard: 0,
        first: at(3),
    });
    server.on_watch(move |_| {
        Ok(vec![v1::WatchResponse {
            kind: Some(gap.clone()),
        }])
    });
    assert_eq!(load(&mut mirror).await, ["page 0:1.5"]);
    assert_eq!(load(&mut mirror).await, ["reset ", "page 0:1.3"]);
    assert_eq!(
        server.seen(|it| it.watches[0].after.get(&0).copied()),
        at(5)
    );
}

#[tokio::test]
async fn a_watch_does_not_continue_in_a_namespace_that_was_created_again() {
    let (server, mut mirror) = start(vec![page("z", 5)]).await;
    load(&mut mirror).await;
    server.route(v1::RouteResponse {
        namespace_id: 2,
        ..route(1, &[1], &[&server], &[])
    });
    let change = watch_response::Kind::Change(watch_response::Change {
        pair: at(6),
        ..Default::default()
    });
    server.on_watch(move |_| {
        Ok(vec![v1::WatchResponse {
            kind: Some(change.clone()),
        }])
    });
    for _ in 0..2 {
        assert_eq!(mirror.next().await.unwrap_err().class(), Class::NotFound);
    }
}

#[tokio::test]
async fn a_page_that_the_log_passes_in_a_later_epoch_is_scanned_again() {
    let later = v1::Pair {
        epoch: 2,
        version: 3,
    };
    let again = v1::ScanResponse {
        tokens: [(0, later)].into(),
        ..page("z", 0)
    };
    let (server, mut mirror) = start(vec![page("b", 1), page("z", 5), again]).await;
    server.on_follow(move |_| {
        Ok(vec![v1::FollowResponse {
            through: Some(later),
            ..Default::default()
        }])
    });
    assert_eq!(load(&mut mirror).await, ["page 0:1.1:62:62", "page 0:2.3"]);
}

#[tokio::test]
async fn with_a_prefix_grant_a_watch_gives_the_changes_between_pages() {
    use watch_response::{Change, Gap, Kind as Message, Progress};
    let (server, mut mirror) = start(vec![page("b", 1), page("c", 3), page("z", 5)]).await;
    server.on_follow(|_| Err(Failure::no(Reason::PermissionDenied, "scripted").into()));
    server.on_watch(|request| {
        let version = request.after[&0].version;
        let changes = log(&[(0, Kind::Request, "a")])[0].records[0]
            .changes
            .clone();
        let change = |shard| Change {
            shard,
            pair: at(version + 1),
            changes: changes.clone(),
            ..Default::default()
        };
        let messages = [
            Message::Progress(Progress::default()),
            Message::Gap(Gap {
                shard: 1,
                first: None,
            }),
            Message::Change(change(1)),
            Message::Change(change(0)),
            Message::Progress(Progress {
                positions: [(0, at(version + 2).unwrap())].into(),
            }),
        ];
        Ok(messages
            .map(|kind| v1::WatchResponse { kind: Some(kind) })
            .into())
    });
    let expected = [
        "page 0:1.1:62:62",
        "change 0:1.2:62:62",
        "page 0:1.3:63:63",
        "change 0:1.4:63:63",
        "page 0:1.5",
    ];
    assert_eq!(load(&mut mirror).await, expected);
    assert_eq!(server.seen(|it| it.follows.len()), 1);
}

#[tokio::test]
async fn a_silent_log_ends_the_load_with_an_error() {
    let server = Fake::start().await;
    server.end_streams_with(StreamEnd::Silence);
    server.on_scan(|request| {
        Ok(if request.page_token.is_empty() {
            page("b", 1)
        } else {
            page("z", 5)
        })
    });
    server.on_follow(|_| Ok(Vec::new()));
    let settings = Settings {
        deadline: Duration::from_secs(1),
        ..Settings::default()
    };
    let mut mirror = shop(&[&server], settings).await.mirror("");
    mirror.next().await.unwrap();
    let result = tokio::time::timeout(Duration::from_secs(60), mirror.next()).await;
    assert_eq!(result.unwrap().unwrap_err().class(), Class::Unavailable);
}

#[tokio::test]
async fn a_failed_load_reports_that_the_namespace_was_created_again() {
    let (server, mut mirror) = start(vec![page("b", 1), page("z", 5)]).await;
    mirror.next().await.unwrap();
    server.route(v1::RouteResponse {
        namespace_id: 2,
        ..route(1, &[1], &[&server], &[])
    });
    server.on_follow(|_| Err(Failure::field("after", "scripted").into()));
    assert_eq!(mirror.next().await.unwrap_err().class(), Class::NotFound);
}
