//! Tests what a cache recovers after restarts, power failures and corruption.

use super::*;
use crate::subscriber::contents::Contents;
use std::fs;
use understudy_proto::Sequence;

const UPDATE: RequestId = RequestId {
    client: understudy_proto::ClientId(7),
    sequence: Sequence(1),
};

fn at(version: u64) -> LogPosition {
    LogPosition::new(1, version)
}

fn object(key: &str, version: u64, bytes: usize) -> v1::Object {
    let kind = Some(v1::value::Kind::Data(vec![version as u8; bytes].into()));
    v1::Object {
        key: key.to_string().into(),
        pair: Some(wire_pair(at(version))),
        components: vec![v1::Component {
            value: Some(v1::Value { kind }),
            ..v1::Component::default()
        }],
        ..v1::Object::default()
    }
}

fn state(version: u64, removed: &[&'static str], shown: bool) -> Mark {
    Mark::State {
        at: at(version),
        scope: Scope::new([Bytes::new()]).unwrap(),
        put: 0,
        removed: removed.iter().map(|key| Bytes::from(*key)).collect(),
        shown,
    }
}

/// Commits all appended objects with this mark.
fn mark(cache: &mut Cache, mut mark: Mark) {
    let all = cache.file.as_ref().unwrap().uncommitted;
    if let Mark::State { put, .. } | Mark::Offer { put, .. } = &mut mark {
        *put = all;
    }
    cache.commit(&mark).unwrap();
}

fn open(dir: &Path) -> Opened {
    Cache::open(dir, "config").unwrap()
}

fn new_cache(dir: &Path) -> Cache {
    let mut cache = open(dir).cache;
    cache.bind("config", &vec![3; 16].into(), 9).unwrap();
    cache
}

/// Formats a state's keys with the versions of their values.
fn shown(state: Option<&State<Kept>>) -> String {
    let objects = state.map(|state| &state.objects);
    let text = |(key, cached): (&Bytes, &Kept)| {
        let object = cached.load().unwrap();
        let value = object.value().unwrap()[0];
        format!("{}={value}", String::from_utf8_lossy(key))
    };
    let all = objects.into_iter().flat_map(Contents::iter).map(text);
    all.collect::<Vec<_>>().join(" ")
}

#[test]
fn only_marked_entries_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut cache = new_cache(dir.path());
    cache.put(object("a", 1, 10)).unwrap();
    cache.put(object("large", 1, 200_000)).unwrap();
    mark(&mut cache, state(3, &[], true));
    cache.put(object("a", 4, 10)).unwrap();
    mark(&mut cache, state(4, &["large"], false));
    cache.record_fresh(1_000, at(5)).unwrap();
    cache.put(object("b", 6, 10)).unwrap();
    let other = cache.commit(&state(6, &[], true)).unwrap_err().to_string();
    assert!(other.contains("the mark expects 0 new objects"), "{other}");
    cache.put(object("c", 7, 10)).unwrap();
    let id = cache.id();
    assert!(
        Cache::open(dir.path(), "config")
            .unwrap_err()
            .contains("another process")
    );
    drop(cache);
    let opened = open(dir.path());
    assert_eq!((opened.cache.id(), opened.fresh_ms), (id, 1_000));
    assert_eq!(shown(opened.saved.shown.as_ref()), "a=1 large=1");
    assert_eq!(shown(Some(&opened.saved.newest)), "a=4");
    assert_eq!(opened.saved.newest.at, at(5));
    drop(opened);
    assert!(
        Cache::open(dir.path(), "other")
            .unwrap_err()
            .contains("'config'")
    );
}

#[test]
fn an_open_update_applies_only_after_it_took_effect_even_across_a_rewrite() {
    let dir = tempfile::tempdir().unwrap();
    let mut cache = new_cache(dir.path());
    cache.put(object("a", 1, 10)).unwrap();
    cache.put(object("b", 1, 10)).unwrap();
    mark(&mut cache, state(3, &[], true));
    let large = cache.put(object("a", 4, 200_000)).unwrap();
    let offer = Mark::Offer {
        update: UPDATE,
        put: 0,
        deleted: vec!["b".into()],
    };
    mark(&mut cache, offer);
    drop(cache);
    let opened = open(dir.path());
    assert_eq!(shown(opened.saved.shown.as_ref()), "a=1 b=1");
    let accepted = OpenUpdate {
        update: UPDATE,
        opened: at(4),
        changes: vec![("a".into(), Some(large)), ("b".into(), None)],
    };
    let mut cache = opened.cache;
    let moved = cache.rewrite(&opened.saved, std::slice::from_ref(&accepted), 7);
    let (saved, offers) = moved.unwrap();
    assert_eq!(saved, opened.saved);
    assert_eq!(offers[0].changes, accepted.changes);
    let taken = Mark::Taken {
        update: UPDATE,
        at: at(5),
        shown: true,
    };
    mark(&mut cache, taken);
    drop(cache);
    let newest = open(dir.path()).saved.newest;
    assert_eq!(shown(Some(&newest)), "a=4");
    let object = newest.objects.get(b"a").unwrap().load().unwrap();
    assert_eq!((object.pair, object.components[0].pair), (at(5), at(5)));
}

#[test]
fn a_torn_tail_is_truncated_and_corruption_resets_the_cache() {
    let dir = tempfile::tempdir().unwrap();
    let mut cache = new_cache(dir.path());
    let mut ends = Vec::new();
    for version in 1..=3 {
        cache.put(object("a", version, 500)).unwrap();
        mark(&mut cache, state(version, &[], true));
        ends.push(cache.file.as_ref().unwrap().end);
    }
    drop(cache);
    let path = dir.path().join("objects");
    let intact = fs::read(&path).unwrap();
    for length in [ends[1] + 1, ends[1] + 300, ends[2] - 1] {
        fs::write(&path, &intact[..length as usize]).unwrap();
        let opened = open(dir.path());
        assert_eq!(shown(opened.saved.shown.as_ref()), "a=2", "{length}");
    }
    let mut damaged = intact.clone();
    damaged[ends[0] as usize + 100] ^= 1;
    fs::write(&path, &damaged).unwrap();
    for start in 1..=2 {
        let opened = open(dir.path());
        assert_eq!(opened.saved, Saved::default(), "start {start}");
    }
    let mut cache = new_cache(dir.path());
    cache.put(object("a", 4, 10)).unwrap();
    mark(&mut cache, state(4, &[], true));
    drop(cache);
    assert_eq!(shown(open(dir.path()).saved.shown.as_ref()), "a=4");
}

#[test]
fn after_a_wider_state_was_rejected_the_narrower_one_is_not_shown() {
    let dir = tempfile::tempdir().unwrap();
    let mut cache = new_cache(dir.path());
    let made = |version, prefix: &'static str, shown| Mark::State {
        at: at(version),
        scope: Scope::new([Bytes::from(prefix)]).unwrap(),
        put: 0,
        removed: Vec::new(),
        shown,
    };
    cache.put(object("a", 1, 10)).unwrap();
    mark(&mut cache, made(1, "a", true));
    mark(&mut cache, made(2, "a", false));
    drop(cache);
    let opened = open(dir.path());
    assert_eq!(shown(opened.saved.shown.as_ref()), "a=1");
    let mut cache = opened.cache;
    cache.put(object("b", 3, 10)).unwrap();
    mark(&mut cache, made(3, "", false));
    drop(cache);
    let opened = open(dir.path());
    assert_eq!(opened.saved.shown, None);
    assert_eq!(shown(Some(&opened.saved.newest)), "a=1 b=3");
}

/// A narrower scope gives a different state at the same position, which the application may reject.
#[test]
fn two_states_of_one_position_stay_apart() {
    let dir = tempfile::tempdir().unwrap();
    let mut cache = new_cache(dir.path());
    cache.put(object("a", 1, 10)).unwrap();
    cache.put(object("b", 1, 10)).unwrap();
    mark(&mut cache, state(1, &[], true));
    mark(&mut cache, state(1, &["b"], false));
    drop(cache);
    let mut opened = open(dir.path());
    assert!(!opened.saved.shows_newest());
    let (moved, _) = opened.cache.rewrite(&opened.saved, &[], 5).unwrap();
    assert_eq!(moved, opened.saved);
    opened.cache.record_fresh(6, at(2)).unwrap();
    drop(opened);
    let saved = open(dir.path()).saved;
    assert_eq!(shown(saved.shown.as_ref()), "a=1 b=1");
    assert_eq!(shown(Some(&saved.newest)), "a=1");
    assert_eq!((saved.shown.unwrap().at, saved.newest.at), (at(1), at(2)));
}

#[test]
fn a_rewrite_keeps_the_states_and_shrinks_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let mut cache = new_cache(dir.path());
    let mut saved = Saved::default();
    for version in 1..=60 {
        let cached = cache.put(object("large", version, 200_000)).unwrap();
        saved.newest.objects.insert("large".into(), cached);
        saved.newest.at = at(version);
        let is_shown = version < 60;
        mark(&mut cache, state(version, &[], is_shown));
        if is_shown {
            saved.shown = Some(saved.newest.clone());
        }
    }
    saved.scope = Scope::new([Bytes::new()]).ok();
    assert!(cache.needs_rewrite());
    drop(cache);
    let mut cache = open(dir.path()).cache;
    assert!(cache.needs_rewrite(), "a start does not make it new");
    let (moved, _) = cache.rewrite(&saved, &[], 77).unwrap();
    assert!(!cache.needs_rewrite() && cache.file.as_ref().unwrap().end < 500_000);
    assert_eq!(shown(moved.shown.as_ref()), "large=59");
    drop(cache);
    let opened = open(dir.path());
    assert_eq!(opened.saved, moved);
    assert_eq!(
        (shown(Some(&opened.saved.newest)), opened.fresh_ms),
        ("large=60".to_string(), 77)
    );
}

#[test]
fn a_copied_directory_gets_a_new_subscriber_id() {
    let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut cache = new_cache(dir.path());
    cache.put(object("a", 1, 10)).unwrap();
    mark(&mut cache, state(1, &[], true));
    for name in ["subscriber", "objects"] {
        fs::copy(dir.path().join(name), copy.path().join(name)).unwrap();
    }
    let copied = open(copy.path());
    assert_ne!(copied.cache.id(), cache.id());
    assert_eq!(shown(copied.saved.shown.as_ref()), "a=1");
}
