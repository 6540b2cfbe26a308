//! Tests the binary without a cluster: invalid input, settings, ports, data directories and generated documents.
//!
//! Each error is one line that says what to do, and leaves everything unchanged.

use crate::plain::understudy;
use serde_json::Value;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Output, Stdio};

fn run(args: &[&str]) -> Output {
    understudy(args).output().expect("the binary runs")
}

fn stdout(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).expect("the output is text")
}

fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).expect("the errors are text")
}

/// Returns the exit status and the only line on standard error.
fn one_line(output: &Output) -> (i32, String) {
    let text = stderr(output);
    assert_eq!(text.lines().count(), 1, "{text}");
    assert!(output.stdout.is_empty(), "{}", stdout(output));
    (
        output.status.code().expect("it ended by itself"),
        text.trim().to_string(),
    )
}

#[test]
fn wrong_usage_is_status_2_and_help_is_0() {
    for wrong in [
        &["putt", "a", "b"][..],
        &["put"],
        &["put", "a", "b", "--request-id", "7"],
        &["put", "a", "b", "--if-absent", "--if-present"],
        &["put", "a", "b", "--idempotency-key", ""],
        &["delete", "a", "--prefix", "--idempotency-key", "k"],
        &["add", "a", "1", "--if-at-least", "x"],
        &["put", "a", "b", "--ttl-ms", "0"],
        &["add", "a", "1", "--ttl-ms", "9999999999999999"],
        &["expire", "a"],
        &["expire", "a", "--ttl-ms", "1", "--never"],
        &["expire", "a", "--if-unset", "--never"],
        &["request"],
        &["conflicts", "resolve", "--keep"],
        &["conflicts", "resolve", "--keep", "--prefix", "a"],
        &["conflicts", "resolve", "--all", "--write-lines", "-"],
        &["get", "a", "--token", "1.2"],
        &["get", "a", "-o", "xml"],
        &["get", "zz", "--encoding", "hex"],
        &["watch", "--after", "1"],
        &["dev", "--managers", "2"],
        &["dev", "--site", "eu"],
        &[
            "cluster",
            "managers",
            "add",
            "4",
            "--internal",
            "nowhere",
            "--public",
            "a:1",
        ],
        &["get", "a", "-e", "ftp://a"],
        &["get", "a", "-e", "https://a:1"],
    ] {
        let output = run(wrong);
        assert_eq!(
            output.status.code(),
            Some(2),
            "{wrong:?}: {}",
            stderr(&output)
        );
        assert!(output.stdout.is_empty());
    }
    for right in [
        &["--help"][..],
        &["--version"],
        &["cluster", "transfer", "--help"],
        &["node", "--help"],
    ] {
        assert_eq!(run(right).status.code(), Some(0), "{right:?}");
    }
}

#[test]
fn the_version_names_the_commit_and_the_storage_format() {
    let printed = |flag| String::from_utf8(run(&[flag]).stdout).unwrap();
    let (version, commit) = (env!("CARGO_PKG_VERSION"), env!("BUILT_FROM_COMMIT"));
    let format = understudy_protocol::features::FeatureLevel::KNOWN.0;
    assert_eq!(printed("-V"), format!("understudy {version}\n"));
    assert_eq!(
        printed("--version"),
        format!("understudy {version} (commit {commit}, storage format {format})\n")
    );
}

#[test]
#[cfg(debug_assertions)]
fn a_development_build_does_not_depend_on_the_checked_out_commit() {
    let given = option_env!("UNDERSTUDY_COMMIT").filter(|commit| !commit.is_empty());
    assert_eq!(env!("BUILT_FROM_COMMIT"), given.unwrap_or("unknown"));
}

#[test]
fn bench_warns_only_in_a_build_that_is_not_tuned() {
    // The directory cannot be created, so the benchmark ends before it starts a cluster.
    let output = run(&["bench", "--data-dir", "/dev/null/bench"]);
    let stderr = stderr(&output);
    assert!(stderr.contains("cannot create a directory"), "{stderr}");
    assert_eq!(stderr.contains("is not tuned"), cfg!(debug_assertions));
    assert!(output.stdout.is_empty());
}

#[test]
fn non_utf8_arguments_are_refused() {
    use std::os::unix::ffi::OsStrExt;
    let mut command = understudy(&["get"]);
    command.arg(std::ffi::OsStr::from_bytes(b"\xff"));
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(stderr(&output).contains("UTF-8"));
}

#[test]
fn request_without_a_server_is_unavailable_and_did_not_run() {
    let output = run(&[
        "put",
        "a",
        "b",
        "-e",
        "http://127.0.0.1:1",
        "--deadline-ms",
        "300",
    ]);
    assert_eq!(output.status.code(), Some(5));
    let text = stderr(&output);
    let starts: Vec<&str> = text
        .lines()
        .filter_map(|line| line.split(':').next())
        .collect();
    assert_eq!(starts, ["error", "why", "to do"], "{text}");
    assert!(text.contains("did not run"));
}

#[test]
fn invalid_transaction_line_is_reported_before_any_request() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("ops.jsonl");
    std::fs::write(
        &file,
        "{\"op\": \"put\", \"key\": \"a\", \"value\": \"1\"}\n{\"op\": \"pot\", \"key\": \"a\"}\n",
    )
    .unwrap();
    let (status, line) = one_line(&run(&[
        "txn",
        file.to_str().unwrap(),
        "-e",
        "http://127.0.0.1:1",
    ]));
    assert_eq!(status, 2);
    assert!(
        line.starts_with("error: line 2: op 'pot' does not exist; the nearest is 'put'"),
        "{line}"
    );
    let (status, _) = one_line(&run(&["txn", "/nonexistent/ops.jsonl"]));
    assert_eq!(status, 2);
}

#[test]
fn config_shows_each_value_with_its_source_and_names_the_nearest_key() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.toml");
    std::fs::write(&file, "name = \"n1\"\n[storage]\nopen_files = 100\n").unwrap();
    let file = file.to_str().unwrap();
    let mut command = understudy(&["config", "show", "node", "--config", file, "-o", "json"]);
    let output = command.env("UNDERSTUDY_SITE", "eu").output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    let shown: Value = serde_json::from_str(&stdout(&output)).unwrap();
    assert_eq!(
        shown["name"],
        serde_json::json!({ "value": "n1", "source": format!("file {file}") })
    );
    assert_eq!(shown["site"]["source"], "environment UNDERSTUDY_SITE");
    assert_eq!(shown["storage.open_files"]["value"], 100);
    assert_eq!(shown["listen.public"]["source"], "default");

    std::fs::write(file, "nam = \"n1\"\n").unwrap();
    let (status, line) = one_line(&run(&["config", "check", "node", file]));
    assert_eq!(status, 2);
    assert_eq!(
        line,
        "error: nam: there is no such setting; the nearest is 'name'"
    );
    let (status, _) = one_line(&run(&["node", "--config", file]));
    assert_eq!(status, 2);
}

#[test]
fn config_check_reports_every_problem() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("manager.toml");
    std::fs::write(&file, "[listen]\npublic = \"0.0.0.0:7420\"\n").unwrap();
    let output = run(&["config", "check", "manager", file.to_str().unwrap()]);
    assert_eq!(output.status.code(), Some(2));
    let text = stderr(&output);
    assert_eq!(text.lines().count(), 4, "{text}");
    assert!(text.lines().all(|line| line.starts_with("error: ")));
    assert!(text.contains("--insecure"));
}

#[test]
fn config_check_succeeds_only_if_the_process_would_start() {
    let dir = tempfile::tempdir().unwrap();
    let check = |role: &str, text: &str, flags: &[&str]| {
        let file = dir.path().join(role);
        std::fs::write(&file, text).unwrap();
        let output = run(&[&["config", "check", role, file.to_str().unwrap()], flags].concat());
        (output.status.code().unwrap(), stderr(&output))
    };
    let node = "data_dir = \"/d\"\nmanagers = [\"127.0.0.1:7421\"]\n";
    assert_eq!(check("node", node, &[]).0, 0);
    let lacks = format!("{node}[tls]\ncert = \"/nonexistent/n1.crt\"\n");
    let (status, why) = check("node", &lacks, &[]);
    assert!(status == 1 && why.contains("/nonexistent/ca.crt"), "{why}");
    assert_eq!(check("node", &lacks, &["--elsewhere"]).0, 0);
    let agent = |program: &str| format!("data_dir = \"/d\"\n[processes]\nn = \"{program} node\"\n");
    assert_eq!(check("agent", &agent("understudy"), &[]).0, 0);
    let (status, why) = check("agent", &agent("understdy"), &[]);
    assert!(status == 1 && why.contains("'understdy'"), "{why}");
    let (status, why) = check("client", "token_file = \"/nonexistent/token\"\n", &[]);
    assert!(status == 1 && why.contains("/nonexistent/token"), "{why}");
}

#[test]
fn config_default_prints_a_valid_file() {
    let dir = tempfile::tempdir().unwrap();
    for role in ["manager", "node", "client"] {
        let text = stdout(&run(&["config", "default", role]));
        let file = dir.path().join(role);
        std::fs::write(&file, text).unwrap();
        let shown = run(&["config", "show", role, file.to_str().unwrap(), "-o", "json"]);
        assert_eq!(shown.status.code(), Some(0), "{}", stderr(&shown));
    }
}

#[test]
fn print_config_includes_flags() {
    let output = run(&[
        "node",
        "--data-dir",
        "/d",
        "--managers",
        "a:1",
        "--port-base",
        "9000",
        "--print-config",
    ]);
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    let text = stdout(&output);
    let line = |key: &str| {
        let found = text
            .lines()
            .find(|line| line.starts_with(key))
            .unwrap_or_default();
        found.split_whitespace().collect::<Vec<_>>().join(" ")
    };
    assert_eq!(line("data_dir"), "data_dir \"/d\" flag --data-dir");
    assert_eq!(
        line("listen.admin"),
        "listen.admin \"127.0.0.1:9002\" flag --port-base"
    );
    assert_eq!(line("storage.cache_bytes"), "storage.cache_bytes 0 default");
    assert!(
        text.lines()
            .all(|line| line == line.trim_end() && !line.contains('\u{1b}'))
    );
}

/// Returns the arguments for a standalone manager.
fn manager<'a>(dir: &'a str, more: &[&'a str]) -> Vec<&'a str> {
    let flags = [
        "manager",
        "--id",
        "1",
        "--data-dir",
        dir,
        "--log-level",
        "error",
    ];
    flags.into_iter().chain(more.iter().copied()).collect()
}

#[test]
fn port_in_use_is_reported_before_the_directory_is_touched() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let data = data.to_str().unwrap();
    let free = "127.0.0.1:0";
    let ports = [
        "--listen-public",
        &address,
        "--listen-internal",
        free,
        "--listen-admin",
        free,
    ];
    let flags = manager(data, &ports);
    let (status, line) = one_line(&run(&flags));
    assert_eq!(status, 1);
    assert!(
        line.contains(&address) && line.contains("choose another port"),
        "{line}"
    );
    assert!(!Path::new(data).exists());
}

#[test]
fn foreign_data_directory_is_status_3_and_left_alone() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("CLUSTER"), "format = 1\nrole = \"node\"\n").unwrap();
    let data = dir.path().to_str().unwrap();
    let output = run(&manager(data, &["--port-base", "0"]));
    assert_eq!(output.status.code(), Some(3), "{}", stderr(&output));
    let line = stderr(&output);
    assert_eq!(line.lines().count(), 1, "{line}");
    assert!(line.contains("a node's, not a manager's"), "{line}");

    let foreign = tempfile::tempdir().unwrap();
    std::fs::write(foreign.path().join("thesis.tex"), "x").unwrap();
    let data = foreign.path().to_str().unwrap();
    let output = run(&manager(data, &["--port-base", "0"]));
    assert_eq!(output.status.code(), Some(3), "{}", stderr(&output));
    let names: Vec<_> = std::fs::read_dir(foreign.path())
        .unwrap()
        .flatten()
        .map(|entry| entry.file_name())
        .collect();
    assert!(
        names
            .iter()
            .all(|name| name == "thesis.tex" || name == "LOCK"),
        "{names:?}"
    );
}

#[test]
fn a_server_ends_when_its_parent_does_and_its_dir_is_free_again() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let data = data.to_str().unwrap();
    for _ in 0..2 {
        let flags = manager(data, &["--port-base", "0", "--exit-with-parent"]);
        let mut child = understudy(&flags)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        // The process prints its ports once it watches its parent.
        let mut line = String::new();
        std::io::BufRead::read_line(
            &mut std::io::BufReader::new(child.stdout.as_mut().unwrap()),
            &mut line,
        )
        .unwrap();
        assert!(line.starts_with("public 127.0.0.1:"), "{line}");
        drop(child.stdin.take());
        let status = child.wait().unwrap();
        assert_eq!(status.code(), Some(0));
    }
}

#[test]
fn completion_and_manual_pages_are_made() {
    for shell in ["bash", "zsh", "fish"] {
        let output = run(&["completion", shell]);
        assert_eq!(output.status.code(), Some(0));
        assert!(stdout(&output).contains("understudy"));
    }
    assert!(stdout(&run(&["gen", "man"])).contains(".TH understudy"));
    let dir = tempfile::tempdir().unwrap();
    let output = run(&["gen", "man", "--dir", dir.path().to_str().unwrap()]);
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    assert!(dir.path().join("understudy-cluster-status.1").exists());
}

#[test]
fn misspelled_variable_is_an_error_in_a_check_and_a_warning_elsewhere() {
    let with = |args: &[&str], variables: &[(&str, &str)]| {
        let mut command = understudy(args);
        command.envs(variables.iter().copied()).output().unwrap()
    };
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("n");
    let node = [
        "node",
        "--managers=127.0.0.1:1",
        "--print-config",
        "--data-dir",
        data.to_str().unwrap(),
    ];
    let without_unit = [("UNDERSTUDY_HEARTBEAT_INTERVAL", "5000")];
    let output = with(&node, &without_unit);
    assert_eq!(output.status.code(), Some(2));
    assert!(stdout(&output).contains("heartbeat_interval_ms"));
    let hint = "the nearest is 'UNDERSTUDY_HEARTBEAT_INTERVAL_MS'";
    assert!(stderr(&output).contains(hint), "{}", stderr(&output));

    // Kubernetes sets these variables for services named `understudy` and `understudy-manager`.
    let of_platform = [
        ("UNDERSTUDY_SERVICE_HOST", "10.0.0.1"),
        ("UNDERSTUDY_PORT", "tcp://10.0.0.1:7420"),
        ("UNDERSTUDY_PORT_7420_TCP_ADDR", "10.0.0.1"),
        ("UNDERSTUDY_MANAGER_SERVICE_PORT", "7420"),
    ];
    let output = with(&node, &of_platform);
    assert_eq!(
        (output.status.code(), stderr(&output)),
        (Some(0), String::new())
    );

    // A client command runs, and fails only because no server responds.
    let get = ["get", "a", "-e", "127.0.0.1:1", "--deadline-ms", "1"];
    let output = with(&get, &of_platform);
    assert_eq!(output.status.code(), Some(5), "{}", stderr(&output));
    assert!(!stderr(&output).contains("warning"), "{}", stderr(&output));
    let output = with(&get, &[("UNDERSTUDY_ENDPOINT", "127.0.0.1:2")]);
    assert_eq!(output.status.code(), Some(5));
    assert_eq!(
        stderr(&output)
            .matches("the nearest is 'UNDERSTUDY_ENDPOINTS'")
            .count(),
        1
    );
}

#[test]
fn a_session_needs_no_server() {
    let output = run(&["session", "new", "-o", "json"]);
    let document: Value = serde_json::from_str(&stdout(&output)).unwrap();
    let id: understudy_client::ClientId = document["client_id"].as_str().unwrap().parse().unwrap();
    assert!(id.is_uuid_v7());
}

#[test]
fn a_forecast_needs_no_server_and_does_not_depend_on_threads() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_string();
    let (file, page) = (path("three.toml"), path("three.html"));
    let text = "[site.a]\nservers = 3\n[run]\ntransactions = 20\n[compare]\ncopies = [1, 2, 3]\n";
    std::fs::write(&file, text).unwrap();
    let alone = run(&["forecast", &file, "-o", "json", "--threads", "1"]);
    let together = run(&["forecast", &file, "-o", "json", "--threads", "3"]);
    assert!(alone.status.success(), "{}", stderr(&alone));
    assert_eq!(stdout(&alone), stdout(&together));
    let report: Value = serde_json::from_slice(&alone.stdout).unwrap();
    let replicas = report["forecasts"].as_array().unwrap().iter();
    let replicas: Vec<&Value> = replicas.map(|each| &each["choices"][0]["value"]).collect();
    assert_eq!(replicas, ["1", "2", "3"]);

    let table = run(&["forecast", &file, "--html", &page]);
    assert_eq!(stdout(&table).lines().count(), 4, "{}", stdout(&table));
    let page = std::fs::read_to_string(page).unwrap();
    assert!(page.contains("<svg") && page.ends_with("</html>\n"));
}

#[test]
fn invalid_scenario_runs_nothing_and_reports_every_error() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("wrong.toml");
    std::fs::write(&file, "[site.a]\nserver = 3\n[lod]\n").unwrap();
    let wrong = run(&["forecast", file.to_str().unwrap()]);
    assert_eq!(wrong.status.code(), Some(2));
    assert!(wrong.stdout.is_empty());
    let errors = stderr(&wrong);
    assert!(errors.contains("wrong.toml:2: site.a.server: "), "{errors}");
    assert!(errors.contains("wrong.toml:3: lod: "), "{errors}");
    let (status, _) = one_line(&run(&["forecast", "/nowhere/at/all.toml"]));
    assert_eq!(status, 2);
}
