//! Runs `init` and `test --system` as a user would, with the Python example.

#![cfg(feature = "live")]

use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

/// A directory name that needs quoting.
const DIR: &str = "it's $mine";

struct Example {
    root: TempDir,
    /// The command that `init` printed.
    command: String,
}

impl Example {
    fn new() -> Example {
        let mut example = Example {
            root: tempfile::tempdir().unwrap(),
            command: String::new(),
        };
        let output = example.shell(r#"understudy-jepsen init "$EXAMPLE""#, 0);
        example.command = output
            .lines()
            .find(|line| line.contains("--system"))
            .unwrap()
            .to_string();
        example
    }

    fn fixed() -> Example {
        Example::new().edit("server.py", "= 1_000_000", "= 0")
    }

    fn behind_a_script(self) -> Example {
        fs::write(self.path("start.sh"), "python3 server.py &\nwait\n").unwrap();
        self.edit("system.toml", "python3 server.py", "sh start.sh")
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(DIR).join(name)
    }

    fn edit(self, name: &str, old: &str, new: &str) -> Example {
        let text = fs::read_to_string(self.path(name)).unwrap();
        assert!(text.contains(old), "{old}");
        fs::write(self.path(name), text.replace(old, new)).unwrap();
        self
    }

    /// Runs the test on loopback, as a user without root does.
    fn test(&self, flags: &str, status: i32) -> String {
        self.shell(
            &format!("{} --plain --seed 1 {flags}", self.command),
            status,
        )
    }

    fn shell(&self, command: &str, status: i32) -> String {
        let programs = Path::new(env!("CARGO_BIN_EXE_understudy-jepsen"))
            .parent()
            .unwrap();
        let output = Command::new("sh")
            .args(["-c", &format!("PATH=$PROGRAMS:$PATH; {command} 2>&1")])
            .env("PROGRAMS", programs)
            .env("EXAMPLE", DIR)
            .current_dir(self.root.path())
            .output()
            .unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        assert_eq!(output.status.code(), Some(status), "{command}\n{text}");
        text
    }
}

/// Reads a file from the directory of the run that printed `output`.
fn stored(output: &str, name: &str) -> String {
    let store = output.lines().find_map(|line| line.strip_prefix("store: "));
    fs::read_to_string(Path::new(store.unwrap()).join(name)).unwrap()
}

fn results(output: &str) -> Value {
    serde_json::from_str(&stored(output, "results.json")).unwrap()
}

/// Runs the cases at the same time, because they mostly wait.
fn concurrently<T: Send>(cases: impl IntoIterator<Item = T>, test: impl Fn(T) + Sync) {
    std::thread::scope(|scope| {
        for case in cases {
            scope.spawn(|| test(case));
        }
    });
}

#[test]
fn init_writes_a_short_client_and_never_overwrites() {
    let example = Example::new();
    assert!(
        fs::read_to_string(example.path("client.py"))
            .unwrap()
            .lines()
            .count()
            <= 60
    );
    fs::remove_file(example.path("system.toml")).unwrap();
    assert!(
        example
            .shell(r#"understudy-jepsen init "$EXAMPLE""#, 2)
            .contains("already exists")
    );
    assert!(!example.path("system.toml").exists());
}

#[test]
fn flags_that_would_have_no_effect_are_refused() {
    let example = Example::new();
    for (flags, problem) in [
        ("--nodes 3", "--nodes is only for Understudy"),
        ("--workload lock", "use one of register"),
        ("--consistency serializable", "only for the workload append"),
        ("--workload custom --model set", "needs a `generator`"),
        ("--workload custom", "needs `model`"),
        (
            "--workload append --consistency serializable --fresh-reads",
            "contradicts",
        ),
        ("--initial 1", "need --model"),
        ("--model set --fresh-reads", "applies only to"),
        ("--workload sessions --fresh-reads", "its own rule"),
        ("--env TYPO=1", "does not declare 'TYPO'"),
        ("--nemesis partition", "two servers"),
    ] {
        assert!(example.test(flags, 2).contains(problem), "{flags}");
    }
    assert!(
        example
            .shell("understudy-jepsen test --timeout 1s", 2)
            .contains("--system")
    );
    let list = example.test("--list", 0);
    assert!(list.contains("kill-one") && !list.contains("drain") && !list.contains("in_sync"));
}

#[test]
#[ignore = "starts real processes; `make live` runs it"]
fn the_planted_bug_is_found() {
    let cases = [
        (Example::new(), "", 1),
        (Example::new().behind_a_script(), "--expect violation", 0),
        (Example::new(), "--workload set", 1),
        (Example::new(), "--workload counter", 1),
        (Example::new(), "--workload append", 1),
    ];
    concurrently(cases, |(example, flags, status)| {
        let output = example.test(flags, status);
        assert_eq!(
            results(&output)["checkers"][0]["verdict"],
            "violated",
            "{output}"
        );
        assert!(output.ends_with("report.html\n"));
    });
}

#[test]
#[ignore = "starts real processes; `make live` runs it"]
fn the_fixed_server_holds_behind_a_start_script() {
    concurrently(
        ["register", "set", "counter", "append", "bank", "sessions"],
        |workload| {
            let example = Example::fixed().behind_a_script();
            let output = example.test(
                &format!("--workload {workload} --nemesis kill,pause --time 1s"),
                0,
            );
            assert_eq!(results(&output)["workload"], workload);
            assert!(
                stored(&output, "servers-0.log")
                    .matches("recovered")
                    .count()
                    > 1
            );
        },
    );
}

#[test]
#[ignore = "starts real processes; `make slow` runs it"]
fn only_a_violation_in_the_history_is_the_expected_one() {
    let crash = "        if request[:2] == ['put', 40]: os._exit(1)\n        with lock:";
    let typo = "    if line.endswith(':40}\\n'): response = {'typ': 'ok'}\n    print(";
    let cases = [
        (Example::fixed(), 1, "one was expected"),
        (
            Example::fixed().edit("server.py", "        with lock:", crash),
            4,
            "by itself",
        ),
        (
            Example::fixed().edit("client.py", "    print(", typo),
            4,
            r#"< {"typ": "ok"}"#,
        ),
        (
            Example::fixed().edit("client.py", "int(element)", "element"),
            4,
            "list of integers",
        ),
    ];
    concurrently(cases, |(example, status, reason)| {
        let output = example.test(
            "--workload set --nemesis none --time 4s --expect violation",
            status,
        );
        assert!(output.contains(reason), "{output}");
    });
}

#[test]
#[ignore = "starts real processes; `make slow` runs it"]
fn commands_get_their_variables_and_the_run_can_be_repeated() {
    let example = Example::new()
        .edit(
            "system.toml",
            "python3 client.py",
            "echo $WORKLOAD/$INDEX/$MODE/$http_proxy/$PORT. >&2; ./missing",
        )
        .edit(
            "system.toml",
            "[defaults]",
            "[env]\nMODE = 'file'\n[defaults]",
        );
    let flags = "--plain --env \"MODE=a 'b'\" --workload append --consistency read-committed --nemesis 'kill, pause' --clients 10 --time-limit 9s";
    let first = example.shell(
        &format!("http_proxy=proxy PORT=1 {} {flags}", example.command),
        4,
    );
    assert!(stored(&first, "client-trial.log").contains("append/0/a 'b'//."));
    let repeat = results(&first)["repeat"].as_str().unwrap().to_string();
    for flag in [
        "--clients 10",
        "--rate 100",
        "read-committed",
        "--time-limit 9s",
    ] {
        assert!(repeat.contains(flag), "{repeat}");
    }
    assert_eq!(results(&example.shell(&repeat, 4))["repeat"], repeat);
}

#[test]
#[ignore = "starts real processes; `make slow` runs it"]
fn a_fault_waits_for_a_slow_restart_and_for_a_client_that_never_reconnects() {
    let disconnect =
        "    if response.get('error', '').startswith('[Errno'): PORT = '0'\n    print(";
    let cases = [
        ("client.py", "    print(", disconnect),
        (
            "system.toml",
            "python3 server.py",
            "[ -e $DIR/log ] && sleep 4; python3 server.py",
        ),
    ];
    // Only the second kill loses data.
    let buffer = "= 1_000_000 * Path(os.environ['DIR'], 'log').exists()";
    concurrently(cases, |(file, old, new)| {
        let example = Example::new()
            .edit("server.py", "= 1_000_000", buffer)
            .edit(file, old, new);
        example.test(
            "--workload set --nemesis kill-one,kill-all --expect violation",
            0,
        );
    });
}

#[test]
#[ignore = "starts real processes; `make slow` runs it"]
fn the_final_reads_reach_every_server() {
    // The servers do not replicate, and all writes go to the first one.
    let own_server = "int(os.environ['INDEX']) if command == ('all',) else 0";
    concurrently([("0", 0), (own_server, 1)], |(server, status)| {
        let port = format!("int(os.environ['SERVERS'].split(',')[{server}].split(':')[1])");
        Example::fixed()
            .edit("system.toml", "count = 1", "count = 2")
            .edit("client.py", "int(PORT)", &port)
            .test(
                "--workload set --nemesis none --clients 2 --rate 30 --time 5s",
                status,
            );
    });
}

#[test]
#[ignore = "starts real processes; `make slow` runs it"]
fn a_lost_append_is_a_violation_at_a_level_that_allows_stale_reads() {
    let drop_some = "steps, {} if len(steps) == 1 and steps[0][2] in range(10, 50) else changes";
    concurrently(
        [("steps, changes", 0), (drop_some, 1)],
        |(result, status)| {
            let example = Example::fixed().edit("server.py", "steps, changes", result);
            let output = example.test(
                "--workload append --consistency serializable --nemesis none --time 12s",
                status,
            );
            assert_eq!(results(&output)["checkers"][0]["verdict"], "holds");
        },
    );
}

/// Returns the names of the findings of all checkers.
fn findings(output: &str) -> Vec<String> {
    let results = results(output);
    let checkers = results["checkers"].as_array().unwrap().iter();
    let findings = checkers.flat_map(|checker| checker["findings"].as_array().unwrap());
    let mut names: Vec<String> = findings
        .filter_map(|it| Some(it["name"].as_str()?.to_string()))
        .collect();
    names.dedup();
    names
}

#[test]
#[ignore = "starts real processes; `make slow` runs it"]
fn the_final_reads_tell_a_replica_that_lags_from_one_that_has_lost_data() {
    const GENERATOR: &str = r#"generator = '''seq $INDEX 2 1000000 | sed 's/.*/{"f":"add","value":&}/' '''
final_reads = ['{"f":"read"}']
[defaults]"#;
    // One server stands for two replicas. The client with INDEX 1 reads the state that was current `seconds` ago.
    let replica = |seconds: &str| {
        let delayed = format!(
            "past, first_read = [(0.0, {{}})], {{}}\n\n\ndef old(command):\n    global data\n    \
             now, data = data, next(it for at, it in reversed(past) if at <= max(0, time.time() - {seconds}))\n    \
             result, data = execute(command), now\n    return result\n\n\nclass Handler"
        );
        let is_read = "os.environ['INDEX'] == '1' and (command[0] in ('get', 'all') or command[0] == 'transact' and all(it[0] == 'r' for it in command[1]))";
        Example::fixed()
            .edit("system.toml", "count = 1", "count = 2")
            .edit("server.py", "import threading", "import threading, time")
            .edit("server.py", "class Handler", &delayed)
            .edit(
                "server.py",
                "= execute(request)",
                "= old(request[1]) if request[0] == 'old' else execute(request)",
            )
            .edit(
                "server.py",
                "data.update(changes)",
                "data.update(changes); past.append((time.time(), dict(data)))",
            )
            .edit(
                "client.py",
                "json.dumps(command)",
                &format!("json.dumps(['old', command] if {is_read} else command)"),
            )
    };
    // This replica catches up only after a read has found it stale, however late that read comes.
    let until_read =
        "(1e12 if time.time() < first_read.setdefault(len(past), time.time()) + 2 else 0)";
    let cases = [
        ("9", "set", None),
        (until_read, "set --fresh-reads", Some("stale")),
        ("12", "set --failover 15s", None),
        ("9", "custom --model set-full", None),
        ("9", "counter --stale-reads", None),
        ("9", "register --stale-reads", None),
        ("1e12", "set", Some("lost")),
        ("1e12", "sessions", Some("lost-write")),
        ("1e12", "counter --stale-reads", Some("lost-add")),
        ("1e12", "register --stale-reads", Some("lost-write")),
        (
            "1e12",
            "append --consistency read-committed",
            Some("lost-append"),
        ),
    ];
    concurrently(cases, |(seconds, workload, finding)| {
        let flags = format!("--workload {workload} --nemesis none --clients 1 --rate 30 --time 8s");
        let example = replica(seconds)
            .edit("system.toml", "[defaults]", GENERATOR)
            .edit("client.py", r#"case "set","#, r#"case "set" | "custom","#);
        let output = example.test(&flags, finding.is_some().into());
        assert_eq!(findings(&output), Vec::from_iter(finding), "{output}");
        assert_eq!(
            output.contains("at client 1"),
            seconds == "1e12",
            "{output}"
        );
        assert_eq!(
            output.contains("client 1 differ"),
            seconds == "1e12",
            "{output}"
        );
    });
}

#[test]
#[ignore = "starts real processes; `make slow` runs it"]
fn a_power_loss_finds_a_missing_fsync() {
    const NO_CACHE: &str = "the disks had no volatile cache";
    let can_mount = Command::new("unshare")
        .args(["--mount", "losetup", "--find"])
        .output();
    if !can_mount.is_ok_and(|output| output.status.success()) {
        return eprintln!("skipped: a power loss needs root and loop devices");
    }
    let synced = "os.fsync(log.fileno()); data.update(changes)";
    let cases = [
        (Example::fixed(), 1),
        (
            Example::fixed().edit("server.py", "data.update(changes)", synced),
            0,
        ),
    ];
    concurrently(cases, |(example, status)| {
        let output = example.test("--workload set --nemesis power --time 1s", status);
        assert!(output.contains("installed: power-all"), "{output}");
        assert_eq!(findings(&output).contains(&"lost".to_string()), status == 1);
        assert_eq!(
            output.contains(NO_CACHE),
            fs::File::open("/dev/fuse").is_err(),
            "{output}"
        );
    });
    let example = Example::fixed();
    let hide_fuse = r#"unshare --mount sh -c 'mount --bind /dev/null /dev/fuse; exec "$@"' sh"#;
    let flags = "--plain --seed 1 --workload set --nemesis power --time 1s";
    let output = example.shell(&format!("{hide_fuse} {} {flags}", example.command), 1);
    assert!(output.contains(NO_CACHE), "{output}");
}

#[test]
#[ignore = "starts real processes; `make slow` runs it"]
fn steps_run_once_and_a_crash_behind_a_script_is_reported() {
    let with = |top: &str, group: &str| {
        Example::fixed()
            .edit("system.toml", "[defaults]", &format!("{top}\n[defaults]"))
            .edit("system.toml", "count = 1", &format!("count = 1\n{group}"))
    };
    let crashing = |group| {
        let crash = "        if request[:2] == ['put', 60]: print('boom', flush=True); os._exit(1)\n        with lock:";
        with("", group)
            .edit(
                "system.toml",
                "python3 server.py",
                "while :; do python3 server.py; done",
            )
            .edit("server.py", "        with lock:", crash)
    };
    let once = with(
        "setup = 'echo $SERVERS >>tried; [ $(wc -l <tried) = 3 ]'",
        "init = 'echo $NAME >>initialized'",
    );
    let cases = [
        (&once, "kill", 0, "installed: kill"),
        (
            &with("", "init = 'echo no space; exit 9'"),
            "none",
            4,
            "no space",
        ),
        (
            &with("startup = '1s'\nsetup = 'echo refused; false'", ""),
            "none",
            4,
            "refused",
        ),
        (&crashing(""), "none", 1, "boom"),
        (
            &crashing("restarts = 'allowed'"),
            "none",
            0,
            "warning: servers-0 ended by itself 1 time",
        ),
    ];
    concurrently(cases, |(example, nemesis, status, text)| {
        let output = example.test(
            &format!("--workload set --nemesis {nemesis} --time 5s --clients 2"),
            status,
        );
        assert!(output.contains(text), "{output}");
    });
    let read = |name| fs::read_to_string(once.path(name)).unwrap();
    assert_eq!(read("initialized"), "servers-0\n");
    assert_eq!(read("tried").lines().count(), 3);
}

#[test]
#[ignore = "starts real processes; `make slow` runs it"]
fn a_users_own_functions_are_checked_against_a_users_own_model() {
    const GENERATOR: &str = "import json, os, random
random.seed(os.environ['SEED'])
while True:
    key = random.randrange(3)
    print(json.dumps(random.choice([{'f': 'peek', 'key': key}, {'f': 'bump', 'key': key, 'value': 2}])))
";
    const MODEL: &str = "import json, sys
for step in map(json.loads, sys.stdin):
    is_possible = step['f'] == 'bump' or step['unknown'] or step['result'] == step['state']
    print(json.dumps([step['state'] + (step['value'] if step['f'] == 'bump' else 0)] * is_possible), flush=True)
";
    let keys = "generator = 'python3 generator.py'\nmodel_command = 'python3 model.py'\ninitial = '0'\n\
                final_reads = ['{\"f\":\"peek\",\"key\":0}']\n[defaults]";
    let functions = "        case _, 'peek': return {'type': 'ok', 'value': call('get', key)['value'] or 0}\n        \
                     case _, 'bump': return call('increment', str(key), value)\n        case \"set\", \"add\":";
    let custom = |example: Example| {
        fs::write(example.path("generator.py"), GENERATOR).unwrap();
        fs::write(example.path("model.py"), MODEL).unwrap();
        example
            .edit("system.toml", "[defaults]", keys)
            .edit("system.toml", "workload = \"register\"", "")
            .edit("client.py", "        case \"set\", \"add\":", functions)
    };
    let ends = "for _ in range(20_000 if os.environ['INDEX'] == os.environ['CLIENTS'] else 5):";
    let cases = [
        (
            custom(Example::fixed()),
            "--nemesis none --time 4s",
            0,
            "property: linearizability",
        ),
        (custom(Example::new()), "--time 1s", 1, "not-linearizable"),
        (
            custom(Example::fixed()).edit("generator.py", "'f': 'peek'", "'function': 'peek'"),
            "",
            2,
            "the field `f`",
        ),
        (
            custom(Example::fixed()).edit("generator.py", "while True:", ends),
            "--nemesis none",
            4,
            "the generator ended",
        ),
        (
            Example::fixed(),
            "--workload counter --model counter --nemesis none --time 4s",
            0,
            "--model counter",
        ),
    ];
    concurrently(cases, |(example, flags, status, text)| {
        let output = example.test(&format!("{flags} --clients 2"), status);
        assert!(output.contains(text), "{output}");
    });
}

#[test]
#[ignore = "starts real processes; `make slow` runs it"]
fn an_interrupted_run_keeps_the_logs() {
    let script = "echo started; kill $HARNESS; sleep 60";
    let example = Example::new().edit("system.toml", "python3 server.py", script);
    let command = format!("export HARNESS=$$; exec {} --plain", example.command);
    assert!(stored(&example.shell(&command, 4), "servers-0.log").contains("started"));
}
