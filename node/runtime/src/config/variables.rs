//! Finds environment variables with the prefix `UNDERSTUDY_` that are not settings, but were probably meant as one.
//!
//! Such variables have no effect. They cause a warning at a start, and an error when a configuration is checked.
//! Variables that Kubernetes and Docker set for a service with a similar name are not reported, nor are variables that
//! resemble no setting.

use super::layers::{PREFIX, variable};
use super::section::described;
use super::{AgentConfig, ClientConfig, ManagerConfig, NodeConfig, Problem, RelayConfig};
use std::collections::BTreeSet;
use strsim::damerau_levenshtein;

/// Valid variables that are read outside the settings.
const OTHERS: [&str; 6] = [
    crate::machine::SHARED_VARIABLE,
    "UNDERSTUDY_CONFIG",
    "UNDERSTUDY_CLIENT_CONFIG",
    "UNDERSTUDY_MACHINE",
    "UNDERSTUDY_MUTANT",
    "UNDERSTUDY_TOKEN",
];

pub(super) fn find_ignored(environment: &[(String, String)]) -> Vec<Problem> {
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
        let Some(suffix) = name.strip_prefix(PREFIX) else {
            continue;
        };
        if known.contains(name) || is_set_by_platform(suffix, value) {
            continue;
        }
        let similar = known
            .iter()
            .filter(|known| resembles(suffix, &known[PREFIX.len()..]));
        let nearest = similar.min_by_key(|known| damerau_levenshtein(known, name));
        problems.extend(nearest.map(|nearest| Problem {
            key: name.clone(),
            message: format!("there is no such variable; the nearest is '{nearest}'"),
        }));
    }
    problems
}

/// Whether Kubernetes (for a service named `understudy` or `understudy-...`) or a Docker link sets a variable like
/// this.
fn is_set_by_platform(suffix: &str, value: &str) -> bool {
    let words: Vec<&str> = suffix.split('_').collect();
    let has = |sequence: &[&str]| words.windows(sequence.len()).any(|found| found == sequence);
    let schemes = ["tcp://", "udp://", "sctp://"];
    let is_port_variable = |words: &[&str]| {
        let number = words[1].bytes().all(|byte| byte.is_ascii_digit()) && !words[1].is_empty();
        words[0] == "PORT" && number && ["TCP", "UDP", "SCTP"].contains(&words[2])
    };
    has(&["SERVICE", "HOST"])
        || has(&["SERVICE", "PORT"])
        || (words.last() == Some(&"PORT") && schemes.iter().any(|scheme| value.starts_with(scheme)))
        || words.windows(3).any(is_port_variable)
        || words[0] == "ENV"
}

/// Whether `given` resembles `known`: a typo, a missing section or unit, or an extra word.
fn resembles(given: &str, known: &str) -> bool {
    let typing_errors = damerau_levenshtein(given, known);
    if typing_errors <= 2 && typing_errors * 3 <= known.len() {
        return true;
    }
    let (given, known) = (words(given), words(known));
    match given.len() <= known.len() {
        true => contains(&known, &given),
        // A one-word setting occurs in many unrelated names, so it has to be the first word.
        false => contains(&given, &known) && (known.len() > 1 || words_match(given[0], known[0])),
    }
}

fn words(name: &str) -> Vec<&str> {
    name.split('_').filter(|word| !word.is_empty()).collect()
}

/// Whether `longer` contains all words of `shorter`, in the same order.
fn contains(longer: &[&str], shorter: &[&str]) -> bool {
    let mut left = longer.iter();
    let mut is_present = |word: &&str| left.any(|other| words_match(word, other));
    !shorter.is_empty() && shorter.iter().all(&mut is_present)
}

/// Whether two words match, such as `DIRECTORY` and `DIR`, or `ENDPOINT` and `ENDPOINTS`. Typos count only in longer
/// words, because `HOST` is not `MOST`.
fn words_match(one: &str, other: &str) -> bool {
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
        let problem = find_ignored(&environment).pop()?;
        let quoted = problem.message.split('\'').nth(1)?;
        Some(quoted[PREFIX.len()..].to_string())
    }

    #[test]
    fn a_misspelled_name_is_reported_with_the_correct_one() {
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
    fn variables_of_platforms_and_other_programs_are_not_reported() {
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
            assert!(
                !is_set_by_platform(&name[PREFIX.len()..], "tcp://a:1"),
                "{name}"
            );
        }
    }
}
