//! Tests of the settings' layers, their validation and its messages.

use super::*;
use layers::FlagValue;
use std::path::PathBuf;

fn file(text: &str) -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("understudy.toml");
    std::fs::write(&path, text).unwrap();
    (dir, path)
}

fn flag(key: &str, text: &str) -> FlagValue {
    FlagValue {
        key: key.to_string(),
        text: text.to_string(),
        flag: format!("--{}", flags::name(key)),
    }
}

fn variable(name: &str, value: &str) -> (String, String) {
    (name.to_string(), value.to_string())
}

#[test]
fn a_flag_wins_over_the_environment_over_the_file_over_the_default() {
    let (_dir, path) = file("id = 1\n[raft]\nheartbeat_ms = 60\nsnapshot_every = 500\n");
    let layers = Layers {
        file: Some(path.clone()),
        environment: vec![
            variable("UNDERSTUDY_RAFT_HEARTBEAT_MS", "70"),
            variable("UNDERSTUDY_DATA_DIR", "/env"),
        ],
        flags: vec![
            flag("data_dir", "/flag"),
            flag("initial_managers", "1@a:1,2@b:1"),
        ],
    };
    let loaded = load::<ManagerConfig>(&layers).unwrap();
    assert_eq!(loaded.config.id, 1);
    assert_eq!(loaded.config.raft.heartbeat_ms, 70);
    assert_eq!(loaded.config.raft.snapshot_every, 500);
    assert_eq!(loaded.config.raft.log_kept, 2_000);
    assert_eq!(loaded.config.data_dir, PathBuf::from("/flag"));
    assert_eq!(loaded.config.initial_managers, ["1@a:1", "2@b:1"]);
    let source = |key: &str| {
        loaded
            .values
            .iter()
            .find(|(k, ..)| k == key)
            .unwrap()
            .2
            .to_string()
    };
    assert_eq!(source("id"), format!("file {}", path.display()));
    assert_eq!(
        source("raft.heartbeat_ms"),
        "environment UNDERSTUDY_RAFT_HEARTBEAT_MS"
    );
    assert_eq!(source("data_dir"), "flag --data-dir");
    assert_eq!(source("raft.log_kept"), "default");
}

#[test]
fn an_unknown_key_suggests_the_nearest_and_all_problems_are_reported() {
    let (_dir, path) =
        file("manager = [\"a:1\"]\nname = 7\n[storage]\ncache_byte = 5\n[labels]\nrack = \"r1\"\n");
    let layers = Layers {
        file: Some(path),
        ..Layers::default()
    };
    let problems: Vec<String> = load::<NodeConfig>(&layers)
        .unwrap_err()
        .iter()
        .map(Problem::to_string)
        .collect();
    assert_eq!(
        problems,
        [
            "manager: there is no such setting; the nearest is 'managers'",
            "name: is 7, has to be a text",
            "storage.cache_byte: there is no such setting; the nearest is 'storage.cache_bytes'",
        ]
    );
}

#[test]
fn a_toml_syntax_error_is_reported_with_its_line() {
    let (_dir, path) = file("id = 1\nname = \n");
    let layers = Layers {
        file: Some(path),
        ..Layers::default()
    };
    let problems = load::<ManagerConfig>(&layers).unwrap_err();
    assert_eq!(problems.len(), 1);
    assert!(
        problems[0].message.starts_with("line 2: "),
        "{}",
        problems[0]
    );
}

#[test]
fn labels_are_a_table_in_a_file_and_pairs_elsewhere() {
    let layers = Layers {
        flags: vec![flag("labels", "rack=r1,zone=b")],
        ..Layers::default()
    };
    let labels = load::<NodeConfig>(&layers).unwrap().config.labels;
    assert_eq!(labels.get("zone").map(String::as_str), Some("b"));
    let (_dir, path) = file("[labels]\nrack = \"r1\"\n");
    let layers = Layers {
        file: Some(path),
        ..Layers::default()
    };
    assert_eq!(load::<NodeConfig>(&layers).unwrap().config.labels.len(), 1);
}

#[test]
fn validation_reports_every_problem() {
    let keys = |problems: Vec<Problem>| problems.into_iter().map(|p| p.key).collect::<Vec<_>>();
    assert_eq!(
        keys(ManagerConfig::default().validate()),
        ["id", "data_dir"]
    );
    assert_eq!(
        keys(NodeConfig::default().validate()),
        ["data_dir", "managers"]
    );
    assert!(ClientConfig::default().validate().is_empty());

    let mut config = ManagerConfig {
        id: 3,
        data_dir: "/d".into(),
        initial_managers: vec!["1@a:1".into(), "2@b:1".into()],
        ..ManagerConfig::default()
    };
    config.listen.public = "0.0.0.0:7420".into();
    config.listen.admin = "nonsense".into();
    config.raft.election_timeout_max_ms = 600;
    config.log.format = "xml".into();
    assert_eq!(
        keys(config.validate()),
        [
            "listen.public",
            "listen.admin",
            "advertise.public",
            "initial_managers",
            "initial_managers",
            "founding.lease_ms",
            "log.format"
        ]
    );
}

#[test]
fn a_port_open_to_others_needs_insecure() {
    let mut config = NodeConfig {
        data_dir: "/d".into(),
        managers: vec!["m:7421".into()],
        ..NodeConfig::default()
    };
    config.listen.public = "192.0.2.1:7420".into();
    let problems = config.validate();
    assert_eq!(problems.len(), 1);
    assert!(problems[0].message.contains("--insecure"));
    config.insecure = true;
    config.scrub.every_ms = u64::MAX;
    assert_eq!(config.validate()[0].key, "scrub.every_ms");
    config.scrub.every_ms = 0;
    assert!(config.validate().is_empty());
}

#[test]
fn addresses_are_host_and_port() {
    assert_eq!(split_address("[::1]:7420"), Ok(("::1", 7420)));
    assert_eq!(split_address("db-1.example:80"), Ok(("db-1.example", 80)));
    for wrong in [
        "",
        "host",
        "host:",
        "host:70000",
        ":80",
        "::1:80",
        "[::1:80",
        "http://a:1",
    ] {
        assert!(split_address(wrong).is_err(), "{wrong}");
    }
    assert!(is_loopback("[::1]:1") && is_loopback("localhost:1") && is_loopback("127.0.0.2:1"));
    assert!(!is_loopback("0.0.0.0:1") && is_unspecified("[::]:1"));
}

#[test]
fn a_managers_public_port_defaults_to_the_one_before_the_internal() {
    let config = ManagerConfig {
        initial_managers: vec!["1@a:7421".into(), "2@[::1]:9/b:80".into()],
        ..ManagerConfig::default()
    };
    let initial = config.parse_initial().unwrap();
    assert_eq!(initial[&1].public, "a:7420");
    assert_eq!(initial[&2].internal, "[::1]:9");
    assert_eq!(initial[&2].public, "b:80");
    for wrong in ["a:1", "x@a:1", "1@a", "0@a:1", "1@a:1/b"] {
        let config = ManagerConfig {
            initial_managers: vec![wrong.into()],
            ..ManagerConfig::default()
        };
        assert!(config.parse_initial().is_err(), "{wrong}");
    }
}

#[test]
fn a_misspelled_variable_has_no_effect_and_is_reported() {
    let layers = |name: &str, value: &str| Layers {
        environment: vec![variable(name, value)],
        ..Layers::default()
    };
    let loaded = load::<NodeConfig>(&layers("UNDERSTUDY_LISTEN_PUBLC", "a:1")).unwrap();
    assert_eq!(loaded.config, NodeConfig::default());
    let reported: Vec<String> = loaded
        .ignored_variables
        .iter()
        .map(Problem::to_string)
        .collect();
    assert_eq!(
        reported,
        [
            "UNDERSTUDY_LISTEN_PUBLC: there is no such variable; the nearest is 'UNDERSTUDY_LISTEN_PUBLIC'"
        ]
    );
    // The variable is also reported along with other errors, because it may be their cause.
    let mut both = layers("UNDERSTUDY_LISTEN_PUBLC", "a:1");
    both.flags.push(flag("nonsense", "1"));
    assert_eq!(load::<NodeConfig>(&both).unwrap_err().len(), 2);
    // A setting of another role.
    let other = layers("UNDERSTUDY_RAFT_HEARTBEAT_MS", "50");
    assert!(
        load::<NodeConfig>(&other)
            .unwrap()
            .ignored_variables
            .is_empty()
    );
}

#[test]
fn a_public_address_needs_tls_without_plain_text_or_insecure() {
    let mut config = NodeConfig {
        data_dir: "/d".into(),
        managers: vec!["m:7421".into()],
        ..NodeConfig::default()
    };
    config.listen.public = "192.0.2.1:7420".into();
    config.tls.cert = "/certs/n1.crt".into();
    assert!(config.validate().is_empty());
    config.tls.plain_until = "2027-01-31".into();
    assert_eq!(config.validate()[0].key, "listen.public");
    config.insecure = true;
    assert!(config.validate().is_empty());
    config.tls.plain_until = "soon".into();
    assert_eq!(config.validate()[0].key, "tls.plain_until");
    config.tls = TlsSettings {
        key: "/certs/n1.key".into(),
        ..TlsSettings::default()
    };
    let problems = config.validate();
    assert_eq!(problems.len(), 1);
    assert!(problems[0].to_string().contains("tls.key: has no effect"));
}
