//! Runs the scenario tests in `node/protocol/scenarios/`. Each file is a readable transcript: commands, and the
//! replicas' reactions to them.
//!
//! The tests `files_1` to `files_8` each run a share of the directory. With `SCENARIO=NAME` they run only `NAME.txt`.
//!
//! The replicas are the real ones, on the in-memory store. This harness only schedules inputs and records effects. When
//! a scenario fails, lines with `-` are in the file, and lines with `+` happened instead.
//!
//! A transcript shows the current feature level. The test also replays it at the level of each earlier release.
//!
//! To add a scenario, create a file with a comment and commands. Then run the following command, which writes the
//! actual behaviour into the files. Use it after a protocol change too, and review the result before you keep it.
//!
//! ```text
//! UNDERSTUDY_REWRITE=1 cargo nextest run --cargo-profile ci -p understudy-protocol --test protocol scenarios::
//! ```
//!
//! | command | effect |
//! |---|---|
//! | `cluster n1 n2` | creates machines with empty disks. The first is the primary of epoch 1 and has a lease; the others follow it |
//! | `copies n1 n2` | only starts the machines. Both commands take `interval=MS`, `log-bytes=N` and `delta=N` (the number of missing records from which a delta is considered) |
//! | `row epoch=2 primary=n2 secondaries=n1 joining=n4` | sends a new shard assignment to all running nodes, to those in `to=n1,n2`, or `to=nobody`. Also `in-sync=n1,n2 min-in-sync=2`, `eligible=n3` (left the set, but may be promoted), `witnesses=n1`, `open-cuts=1.2:n1+n3`, `forced=2` (an epoch begun by a forced promotion), `primary=n1#1` (an earlier process) |
//! | `tell n1` | sends n1 the newest assignment |
//! | `lease n1 epoch=1 for=500`, `lease n1 none` | sets the managers' lease. Without `for=` it does not expire |
//! | `beacons n1 n2 lease=1000`, `beacons n1` | sets the ms that these nodes request in lease requests (beacons). Without `lease=` the nodes are stalled and send none |
//! | `seal n1 epoch=2` | seals the replica. Also `hand-over=n2 within=500`, or `grace=1000` (the ms for which the old primary may still have a lease) |
//! | `delete n1 row=2` | allows the replica to be deleted, as of the second assignment, or by default the newest |
//! | `clients n1 keep=16 age=5000` | sets how many outcomes are kept per client, and for how many ms. Also `ended=2` (client 2 ended), `revision=7` (of the client data), and the namespace settings `log-bytes=N`, `log-age=MS`, `cut-off=reapply`, `discard`, `hold` or `merge`, `expiry-paused=true`, `forward=components`, `operation` or `object` |
//! | `level 2 n1 n2` | raises these nodes to feature level 2, in a scenario that began lower, such as with `cluster level=1 n1 n2` |
//! | `needs-level 8` | declares that the scenario uses a feature of level 8, so it is not replayed below that level |
//! | `clock n1 behind=50 ahead=20` | sets the bounds within which n1 knows the managers' clock, which begins at 10000 ms. With `unknown=1`, n1 does not know it |
//! | `pace n1 bytes=350000` | limits the bytes of snapshots that n1 sends per second; 0 means unlimited |
//! | `write n1 c1:5 if x absent; put x a` | submits request 5 of client 1. Options before the content: `copies=2`, `within=500`, `answered=4` (the floor). Operations: `put K V`, `delete K`, `set K NAME V`, `remove K NAME`, `add K N`, `add K NAME N`, `expire K MS` (0: never; also with `if-unset` after it), `append K V`, `get K`, `resolve c1:2@1.3` (the conflict about c1:2, whose record 1.3 was undone). Conditions: `if K absent`, `present`, `at 1.2` or `is V`, and `if conflict c1:2@1.3 at 2.5`. `a*300000` repeats the letter |
//! | `write n1 c1:5 call delete-prefix a/` | submits a request that n1 computes. Also `call rename OLD NEW` and `call fail`. The option `attempt=1` marks the first attempt |
//! | `write n1 c1:5 fence` | fences request 5, so that it never runs |
//! | `clients n1 distribution=1` | lets n1 request consent from subscribers |
//! | `write n1 c1:5 consent=5000 put x a` | submits a write that needs the subscribers' consent within 5000 ms. With `willing=5000`, one subscriber is enough |
//! | `subscribe n1 s1 scope=a/,b/ keep=60000` | registers subscriber 1 with n1. Also `renew n1 s1 s2`, `leave n1 s1` |
//! | `consent n1 s1 c1:5@1.4 refuses=REASON` | lets s1 decline the update c1:5 that record 1.4 opened, or accept it if there is no reason. `cancel n1 c1:5` cancels the update |
//! | `read n1 x` | reads a key. Also `level=any`, `level=session token=1.2,2.3` or `level=bounded staleness=300`; the last two take `within=500` |
//! | `find n1 c1:5` | looks up the outcome of the request at n1 |
//! | `persist n1 2` | makes the two oldest batches (by default all) durable, and notifies the replica. `sync n1 2` and `report n1` are the two halves |
//! | `deliver n1->n2 1`, `drop n1->n2 1` | delivers or drops the oldest message (by default all) |
//! | `repeat n1->n2`, `defer n1->n2` | delivers the oldest message and keeps it in flight, or moves it behind the others |
//! | `settle` | runs disks and network until nothing is pending |
//! | `time 100`, `tick n1` | advances time by 100 ms; ticks n1 (by default all nodes) |
//! | `crash n1 keep=1`, `start n1` | kills the process, with one unsynced batch reaching the disk; restarts it |
//! | `lose n2 x`, `alter n2 x`, `garble n2 x` | makes object x on n2's disk missing, different or unreadable. `garble n2 1.4` corrupts record 1.4, with `staged=1` in a delta or a snapshot. `alter n2 c1:5` changes a dedup entry. `garble n2 subscriber=s1` corrupts the stored entry of s1 |
//! | `again n2` | reopens a failed replica |
//! | `room short left=90000 n1` | sets free disk space below the reserve; writes that free space may use 90000 bytes. Also `tight`, `enough` |
//! | `scrub n1 after=x bytes=100 within=1000` | lets the primary compare a page of its objects with the other replicas. With `after=outcomes` it compares dedup entries. With `primary-wins=1` the primary wins a tie |
//! | `show n1 log`, `compare n1 n2`, `network` | prints the disk contents (also `objects`, `dedup`, `orphans`, `position`, `age`); whether the disks are equal; the messages in flight |
//! | `quietly COMMAND` | prints only the messages to clients and managers |

#![allow(clippy::disallowed_methods)] // Tests may do I/O.

mod command;
mod earlier_levels;
mod machine;
mod machine_commands;
mod managers;
mod network;
mod script;
mod show;
mod subscribers;
mod trace;
mod world;

use self::{script::Script, world::World};
use std::panic::catch_unwind;
use std::path::{Path, PathBuf};
use understudy_proto::{LogPosition, NodeId};
use understudy_protocol::shard::message::Message;
use understudy_protocol::store::SnapshotProgress;

/// Relative to the package directory, in which Cargo starts a test.
const DIR: &str = "scenarios";

/// Defines tests that divide the scenario files among themselves, so that they run in parallel.
///
/// One test per file would need a list from `build.rs`. Cargo would then recompile the library after each edit of a scenario.
macro_rules! shares {
    ($($name:ident)*) => {
        const SHARES: &[&str] = &[$(stringify!($name),)*];
        $(#[test] fn $name() { run_share(stringify!($name)); })*
    };
}

shares! { files_1 files_2 files_3 files_4 files_5 files_6 files_7 files_8 }

/// Runs each scenario of the share, even if an earlier one fails.
fn run_share(share: &str) {
    let first = SHARES.iter().position(|name| *name == share).unwrap();
    let fails = |name: &String| catch_unwind(|| tell(name)).is_err();
    let names = scenario_names().into_iter();
    let share = names.skip(first).step_by(SHARES.len());
    let failed: Vec<String> = share.filter(fails).collect();
    assert!(
        failed.is_empty(),
        "these scenarios failed, and SCENARIO=NAME runs only one: {failed:#?}"
    );
}

/// Returns the name in `SCENARIO`, or else the sorted names of all scenario files.
fn scenario_names() -> Vec<String> {
    if let Ok(name) = std::env::var("SCENARIO") {
        return vec![name];
    }
    let name_of = |path: PathBuf| {
        let name = path.file_stem().unwrap().to_string_lossy().into_owned();
        assert_eq!(path, path_of(&name), "a scenario is called NAME.txt");
        name
    };
    let entries = std::fs::read_dir(DIR).expect("the directory of the scenarios exists");
    let paths = entries.map(|entry| entry.expect("its entries can be read").path());
    let mut names: Vec<String> = paths.map(name_of).collect();
    assert!(!names.is_empty(), "{DIR} has no scenarios");
    names.sort();
    names
}

/// Runs `text` as a scenario and returns the error, or `None` if it passes.
fn error_of(text: &str) -> Option<String> {
    let path = Path::new("a_scenario.txt");
    let result =
        Script::parse(text).and_then(|mut script| script.run(path, &mut World::new(), false));
    result.err()
}

#[test]
fn scenario_errors_name_their_line() {
    let starts = "# A copy.\ncopies n1\n    n1 starts as process 1, at 0.0, promise 0\n";
    assert_eq!(error_of(starts), None);
    for (more, expected) in [
        ("wait n1\n", ":4: wait n1\n    no command is called 'wait'"),
        ("tick n2\n", ":4: tick n2\n    there is no n2"),
        ("start n1 now\n", ":4: start n1 now\n    n1 runs"),
        (
            "network now\n",
            ":4: network now\n    'now' is not understood here",
        ),
        (
            "time 5 by=n1\n",
            ":4: time 5 by=n1\n    the option 'by=' is not understood here",
        ),
        (
            "persist n1\n",
            ":4: persist n1\n    n1 has nothing to persist",
        ),
        ("\n    n1 dies\n", ":5: this follows no command"),
        ("  n1 dies\n", ":4: what happens is indented by four spaces"),
        ("time 5\n    too much\n", ":4: time 5\n-    too much\n"),
        ("network\n", ":4: network\n+    nothing is under way\n"),
    ] {
        let error = error_of(&format!("{starts}{more}")).unwrap_or_default();
        assert!(error.starts_with(expected), "{more:?} gives {error}");
    }
    assert!(error_of("copies n1\n").is_some_and(|wrong| wrong.contains("opens with a comment")));
}

fn path_of(name: &str) -> PathBuf {
    Path::new(DIR).join(format!("{name}.txt"))
}

fn tell(name: &str) {
    crate::choose_mutant();
    let path = path_of(name);
    let text = std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    let with_path = |failure: String| format!("\n{}{failure}", path.display());
    let mut script =
        Script::parse(&text).unwrap_or_else(|failure| panic!("{}", with_path(failure)));
    let rewrite = std::env::var_os("UNDERSTUDY_REWRITE").is_some();
    let mut world = World::new();
    let result = script.run(&path, &mut world, rewrite);
    if rewrite && script.to_string() != text {
        std::fs::write(&path, script.to_string()).expect("the scenario can be rewritten");
    }
    let result = result.and_then(|()| earlier_levels::replay(name, &script, world.level_min));
    result.unwrap_or_else(|failure| panic!("{}", with_path(failure)));
}

/// The index is longer than the part that a primary caches, and than one page. Renewals move entries across both limits.
#[test]
fn a_new_primary_deletes_all_due_objects_and_no_others() {
    let mut world = World::new();
    let mut run = |command: &str| {
        world.run(command).expect(command);
        assert_eq!(world.violation(), None, "{command}");
        world.take_trace()
    };
    run("cluster n1 n2 n3");
    let write = |node: u32, client: u32, block: usize, ttl: &dyn Fn(usize) -> usize| {
        let keys = block * 100..(block + 1) * 100;
        let ops = keys.map(|key| format!("add k{key} 1; expire k{key} {}", ttl(key)));
        let ops = ops.collect::<Vec<_>>().join("; ");
        format!("write n{node} c{client}:{} {ops}", block + 1)
    };
    for block in 0..15 {
        run(&write(1, 1, block, &|key| 1_000 + key * 7 % 50));
    }
    for command in [
        "settle",
        "crash n1",
        "row epoch=2 primary=n2 secondaries=n3",
        "lease n2 epoch=2",
        "settle",
        "tick",
    ] {
        run(command);
    }
    for block in 5..10 {
        run(&write(2, 2, block, &|key| [500, 60_000][key % 2]));
    }
    for _ in 0..140 {
        for command in ["settle", "time 20", "tick"] {
            run(command);
        }
    }
    run("settle");
    let objects = run("show n3 objects");
    let count = |text: &str| objects.iter().filter(|line| line.contains(text)).count();
    assert_eq!(
        (count(" until 70000"), count("index 70000"), objects.len()),
        (250, 250, 501)
    );
    run("compare n2 n3");
}

/// Positions are ordered by epoch first, so any version of an earlier epoch lies between the ends of the log.
#[test]
fn a_delta_since_the_highest_version_is_refused() {
    let mut world = World::new();
    for command in [
        "cluster n1 n2 n3",
        "crash n1",
        "row epoch=2 primary=n2 secondaries=n3",
        "lease n2 epoch=2",
        "persist n2",
        "persist n3",
    ] {
        world.run(command).expect(command);
    }
    let queued = world.in_flight(NodeId(3), NodeId(2)).unwrap();
    let Some(Message::Subscribe(subscribe)) = queued.back_mut() else {
        panic!("n3 subscribes to its new primary");
    };
    subscribe.copying = Some(SnapshotProgress::Objects { after: None });
    subscribe.delta_since = Some(LogPosition::new(1, u64::MAX));
    world.run("deliver n3->n2").unwrap();
    let queued = world.in_flight(NodeId(2), NodeId(3)).unwrap();
    assert!(matches!(queued.back(), Some(Message::Branch(_))));
}
