//! Variables of the environment that begin as ours do and are no settings: which of them somebody probably meant as one.
//!
//! They change nothing, so whoever starts something is warned, and whoever checks a configuration is told of an error. Those that
//! Kubernetes and Docker set for every service with a name like ours are nobody's mistake, and neither is what resembles no
//! setting.

use super::layers::{PREFIX, variable};
use super::section::described;
use super::{AgentConfig, ClientConfig, ManagerConfig, NodeConfig, Problem, RelayConfig};
use std::collections::BTreeSet;
use strsim::damerau_levenshtein;

/// Read elsewhere.
const OTHERS: [&str; 5] = [
    "UNDERSTUDY_CONFIG",
    "UNDERSTUDY_CLIENT_CONFIG",
    "UNDERSTUDY_MACHINE",
    "UNDERSTUDY_MUTANT",
    "UNDERSTUDY_TOKEN",
];

pub(super) fn mistaken(environment: &[(String, String)]) -> Vec<Problem> {
    let of_roles = [
        described::<ManagerConfig>(),
        described::<NodeConfig>(),
        described::<ClientConfig>(),
        described::<AgentConfig>(),
        described::<RelayConfig>(),
    ];
    let settings = of_roles.iter().flatten().map(|each| variable(&each.key));
    let known: BTreeSet<String> = settings.chain(OTHERS.map(str::to_string)).collect();
    let mut problems = Vec::new();
    for (name, value) in environment {
        let Some(own) = name.strip_prefix(PREFIX) else {
            continue;
        };
        if known.contains(name) || of_platform(own, value) {
            continue;
        }
        let alike = known
            .iter()
            .filter(|known| alike(own, &known[PREFIX.len()..]));
        let nearest = alike.min_by_key(|known| damerau_levenshtein(known, name));
        problems.extend(nearest.map(|nearest| Problem {
            key: name.clone(),
            message: format!("there is no such variable; the nearest is '{nearest}'"),
        }));
    }
    problems
}

/// What is set in every pod beside a service `understudy` or `understudy-...`, and by links between containers.
fn of_platform(own: &str, value: &str) -> bool {
    let words: Vec<&str> = own.split('_').collect();
    let has = |wanted: &[&str]| words.windows(wanted.len()).any(|found| found == wanted);
    let address = ["tcp://", "udp://", "sctp://"];
    let of_port = |words: &[&str]| {
        let number = words[1].bytes().all(|byte| byte.is_ascii_digit()) && !words[1].is_empty();
        words[0] == "PORT" && number && ["TCP", "UDP", "SCTP"].contains(&words[2])
    };
    has(&["SERVICE", "HOST"])
        || has(&["SERVICE", "PORT"])
        || (words.last() == Some(&"PORT") && address.iter().any(|scheme| value.starts_with(scheme)))
        || words.windows(3).any(of_port)
        || words[0] == "ENV"
}

/// Typing errors, and names that lack their section or their unit, or have a word too many.
fn alike(given: &str, known: &str) -> bool {
    let typing_errors = damerau_levenshtein(given, known);
    if typing_errors <= 2 && typing_errors * 3 <= known.len() {
        return true;
    }
    let (given, known) = (words(given), words(known));
    match given.len() <= known.len() {
        true => contains(&known, &given),
        // A single word is in many names that have nothing to do with it.
        false => contains(&given, &known) && (known.len() > 1 || same(given[0], known[0])),
    }
}

fn words(name: &str) -> Vec<&str> {
    name.split('_').filter(|word| !word.is_empty()).collect()
}

/// All words of the shorter name, in their order.
fn contains(longer: &[&str], shorter: &[&str]) -> bool {
    let mut left = longer.iter();
    let mut found = |word: &&str| left.any(|other| same(word, other));
    !shorter.is_empty() && shorter.iter().all(&mut found)
}

/// Also `DIRECTORY` and `DIR`, `ENDPOINT` and `ENDPOINTS`. Of shorter words a letter more or less makes another one: `HOST`, `MOST`.
fn same(one: &str, other: &str) -> bool {
    let shorter = one.len().min(other.len());
    one == other
        || (shorter >= 3 && (one.starts_with(other) || other.starts_with(one)))
        || (shorter >= 5 && damerau_levenshtein(one, other) <= 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nearest(name: &str, value: &str) -> Option<String> {
        let environment = [(format!("{PREFIX}{name}"), value.to_string())];
        let problem = mistaken(&environment).pop()?;
        let quoted = problem.message.split('\'').nth(1)?;
        Some(quoted[PREFIX.len()..].to_string())
    }

    #[test]
    fn a_name_that_is_nearly_right_is_told_with_the_right_one() {
        for (given, meant) in [
            ("HEARTBEAT_INTERVAL", "HEARTBEAT_INTERVAL_MS"),
            ("LISTEN_PUBLC", "LISTEN_PUBLIC"),
            ("DATADIR", "DATA_DIR"),
            ("DATA_DIRECTORY", "DATA_DIR"),
            ("ENDPOINT", "ENDPOINTS"),
            ("DEADLINE", "DEADLINE_MS"),
            ("LOG", "LOG_LEVEL"),
            ("CACHE_BYTES", "STORAGE_CACHE_BYTES"),
            ("NODE_LISTEN_ADMIN", "LISTEN_ADMIN"),
            ("SITE_NAME", "SITE"),
        ] {
            assert_eq!(nearest(given, "x").as_deref(), Some(meant), "{given}");
        }
    }

    #[test]
    fn what_others_set_is_no_mistake() {
        for (name, value) in [
            ("SERVICE_HOST", "10.0.0.1"),
            ("SERVICE_PORT", "7420"),
            ("SERVICE_PORT_ADMIN", "7422"),
            ("PORT", "tcp://10.0.0.1:7420"),
            ("PORT_7420_TCP", "tcp://10.0.0.1:7420"),
            ("PORT_7420_TCP_ADDR", "10.0.0.1"),
            ("MANAGERS_SERVICE_HOST", "10.0.0.1"),
            ("MANAGER_PORT", "tcp://10.0.0.1:7420"),
            ("LISTEN_PUBLIC_PORT_7420_UDP_PROTO", "udp"),
            ("ENV_SITE", "x"),
            ("PYTHON", "/usr/bin/python3"),
            ("HOME", "/opt"),
            ("HOST", "10.0.0.1"),
            ("MUTANT", "x"),
            ("RAFT_HEARTBEAT_MS", "50"),
        ] {
            assert_eq!(nearest(name, value), None, "{name}");
        }
    }

    #[test]
    fn no_setting_has_a_name_that_a_platform_may_set() {
        let all = [described::<ManagerConfig>(), described::<NodeConfig>()];
        for each in all.iter().flatten() {
            let name = variable(&each.key);
            assert!(!of_platform(&name[PREFIX.len()..], "tcp://a:1"), "{name}");
        }
    }
}
