//! Builds the pages under test from synthetic histories, which the real checkers judge.

use clap::ValueEnum;
use serde_json::{Value, json};
use std::io::Cursor;
use understudy_checker::cli::ModelName;
use understudy_checker::history::{Format, Operations, read};
use understudy_checker::linearizable::Settings;
use understudy_checker::page::{Checked, Effect, Fault, Page, Run, Status};

const MARKUP: &str = "<img src=x.png></pre></title><script>alert(1)</script>";
const MS: i64 = 1_000_000;

/// Pairs of a selector and a text that its element must show.
type Expected = &'static [(&'static str, &'static str)];

pub fn all() -> Vec<(&'static str, String, Expected)> {
    let stale = || stale_read(json!(1), json!(54), "ok");
    let long = json!(MARKUP.repeat(50));
    let model = "cas-register-kv";
    vec![
        (
            "stale-read",
            stale().page(model, run()),
            &[
                (
                    "h1",
                    "At 42.3 s client 5 read 54 from key 1. By 11.3 s it had been replaced by 401.",
                ),
                ("#proof", "write 54"),
                ("#proof", "later"),
                ("#run", "servers-2"),
                ("#run", "violation"),
            ],
        ),
        (
            "failed-write",
            stale_read(json!(1), json!(54), "fail").page(model, run()),
            &[("#proof", "failed")],
        ),
        (
            "no-times",
            stale().without_times().page(model, Run::default()),
            &[("h1", "At line"), ("#proof", "events")],
        ),
        (
            "crowded",
            stale_read(long.clone(), long, "ok").page(model, crowded_run()),
            &[("h1", "<img")],
        ),
        (
            "lost-elements",
            lost_elements().page("set-full", run()),
            &[
                ("h1", "1,215 of 1,652 acknowledged elements are lost."),
                ("#run", "lost adds"),
            ],
        ),
        (
            "long-proof",
            lost_increment().page("counter", run()),
            &[("#proof", "earlier operations")],
        ),
        (
            "cycle",
            write_skew(2).page("list-append", run()),
            &[("h1", "2 transactions"), (".edge", "T1")],
        ),
        (
            "long-cycle",
            write_skew(5).page("list-append", run()),
            &[("h1", "5 transactions")],
        ),
        (
            "pass",
            fresh_read().page(model, run()),
            &[("h1", "No violation"), ("#run", "faults")],
        ),
        (
            "invalid",
            invalid_run(),
            &[("h1", "invalid"), (".files", "servers-0.log")],
        ),
    ]
}

#[derive(Default)]
struct History(Vec<Value>);

impl History {
    /// Adds an operation, given as its completion.
    fn push(&mut self, client: i64, at_ms: i64, took_ns: i64, mut event: Value) {
        event["process"] = json!(client + 5 * self.0.len() as i64);
        event["time"] = json!(at_ms * MS + took_ns);
        self.0.push(event.clone());
        (event["type"], event["time"]) = (json!("invoke"), json!(at_ms * MS));
        if event["f"] == "read" {
            event["value"] = Value::Null;
        }
        self.0.push(event);
    }

    fn without_times(mut self) -> History {
        self.0.sort_by_key(|event| event["time"].as_i64());
        for event in &mut self.0 {
            event.as_object_mut().unwrap().remove("time");
        }
        self
    }

    fn page(mut self, model: &str, run: Run) -> String {
        self.0.sort_by_key(|event| event["time"].as_i64());
        let text: String = self.0.iter().map(|event| format!("{event}\n")).collect();
        let (_, events) = read::read_from(Cursor::new(text), Some(Format::Jsonl)).unwrap();
        let operations = Operations::collect(events).unwrap();
        let settings = Settings {
            threads: 1,
            memory_bytes: 1 << 28,
            explain: true,
        };
        let name = ModelName::from_str(model, false).unwrap();
        let result = name
            .check(&operations, settings, Default::default(), &|| {})
            .unwrap();
        let clients = run.repeat.is_some().then_some(10);
        let checked = Checked::new(
            &operations,
            &result,
            model,
            name.property(Default::default()),
            clients,
        );
        Page {
            run,
            ..Page::of_history("a synthetic history".to_string(), checked)
        }
        .render()
    }
}

/// Returns a latency from 0.3 to 30 ms that looks random.
fn latency_ns(index: i64) -> i64 {
    300 * MS / (10 + index * index * 7_919 % 997)
}

fn other_keys() -> History {
    let mut history = History::default();
    for index in 0..2_500 {
        let (outcome, took_ns) = match index {
            500..1_900 if index % 60 == 0 => ("info", 5_000 * MS),
            1_900..2_050 => ("fail", latency_ns(index)),
            _ => ("ok", latency_ns(index)),
        };
        history.push(
            index % 10,
            index * 20,
            took_ns,
            json!({"type": outcome, "f": "write", "key": 2 + index % 50, "value": index}),
        );
    }
    history
}

/// A history passes only if a read has observed the state.
fn fresh_read() -> History {
    let mut history = other_keys();
    for (at_ms, function) in [(9_800, "write"), (11_300, "read")] {
        let event = json!({"type": "ok", "f": function, "key": 1, "value": 401});
        history.push(2, at_ms, MS, event);
    }
    history
}

fn stale_read(key: Value, value: Value, outcome: &str) -> History {
    let mut history = other_keys();
    history.push(
        2,
        9_800,
        MS,
        json!({"type": outcome, "f": "write", "key": key, "value": value}),
    );
    history.push(
        7,
        11_300,
        MS,
        json!({"type": "ok", "f": "write", "key": key, "value": 401}),
    );
    history.push(
        5,
        42_300,
        MS,
        json!({"type": "ok", "f": "read", "key": key, "value": value}),
    );
    history
}

fn lost_elements() -> History {
    let mut history = History::default();
    for index in 0..1_652 {
        history.push(
            index % 10,
            index * 26,
            latency_ns(index),
            json!({"type": "ok", "f": "add", "value": index}),
        );
    }
    let kept: Vec<i64> = (0..385).chain(1_600..1_652).collect();
    history.push(
        0,
        52_000,
        9 * MS,
        json!({"type": "ok", "f": "read", "value": kept}),
    );
    history
}

fn lost_increment() -> History {
    let mut history = History::default();
    for index in 0..9 {
        history.push(
            index,
            index * 3_000,
            (1 + index % 2 * 4_000) * MS,
            json!({"type": "ok", "f": "add", "value": 1}),
        );
    }
    history.push(
        9,
        40_000,
        MS,
        json!({"type": "ok", "f": "read", "value": 8}),
    );
    history
}

fn write_skew(transactions: i64) -> History {
    let mut history = History::default();
    for key in 0..transactions {
        let steps = json!([["r", key, []], ["append", (key + 1) % transactions, 7]]);
        history.push(
            key,
            20_000 + key,
            12 * MS,
            json!({"type": "ok", "f": "txn", "value": steps}),
        );
    }
    for key in 0..transactions {
        history.push(
            key,
            30_000,
            MS,
            json!({"type": "ok", "f": "txn", "value": [["r", key, [7]]]}),
        );
    }
    history
}

fn fault(name: &str, targets: &str, from_ms: i64, to_ms: i64) -> Fault {
    Fault {
        name: name.to_string(),
        targets: targets.to_string(),
        began_ns: from_ms * MS,
        ended_ns: to_ms * MS,
        effect: Effect::Installed,
    }
}

fn run() -> Run {
    let names = |names: &[&str]| names.iter().map(ToString::to_string).collect();
    Run {
        faults: vec![
            fault("pause-one", "servers-1", 2_000, 5_000),
            fault(
                "partition-primary",
                "servers-0 from the others",
                10_000,
                41_000,
            ),
        ],
        primaries: vec![
            (0, names(&["servers-0"])),
            (38_000 * MS, names(&["servers-0", "servers-2"])),
            (42_000 * MS, names(&["servers-2"])),
        ],
        notes: Vec::new(),
        files: names(&["history.jsonl", "results.json", "servers-0.log"]),
        repeat: Some("understudy-jepsen test --system system.toml --seed 1".to_string()),
    }
}

fn crowded_run() -> Run {
    Run {
        faults: (0..40)
            .map(|index| fault("kill-one", MARKUP, index * 1_200, index * 1_200 + 3_000))
            .collect(),
        primaries: (0..30)
            .map(|index| (index * 1_700 * MS, vec![format!("{MARKUP}-{}", index % 5)]))
            .collect(),
        notes: vec![MARKUP.repeat(100)],
        files: vec![MARKUP.to_string(), "javascript:alert(1)".to_string()],
        repeat: Some(MARKUP.to_string()),
    }
}

fn invalid_run() -> String {
    let page = Page {
        title: "a system that does not start".to_string(),
        status: Status::Inconclusive,
        verdict: "invalid run".to_string(),
        summary: "The run is invalid: servers-0 exited with status 127.".to_string(),
        checked: None,
        run: Run {
            notes: vec!["servers-0 exited with status 127:\n    sh: server: not found".to_string()],
            ..run()
        },
    };
    page.render()
}
