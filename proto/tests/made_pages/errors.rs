//! Generates each entry of `docs/reference/errors.md` from the comment, gRPC code and advice of a reason in
//! `failure.rs`.

use crate::made_pages::{comment, compare, wrapped};
use std::collections::BTreeMap;
use understudy_proto::failure::{Advice, Code, Reason};

const CODE: &str = include_str!("../../src/failure.rs");

/// The comments of the reasons, by their names.
fn comments() -> BTreeMap<&'static str, Vec<&'static str>> {
    let (_, list) = CODE.split_once("\nreasons! {\n").expect("the list");
    let (list, _) = list.split_once("\n}\n").expect("its end");
    let mut comments = BTreeMap::new();
    let mut lines = Vec::new();
    for line in list.lines() {
        match comment(line) {
            Some(comment) => lines.push(comment),
            None => {
                let name = line.split('"').nth(1).expect("a reason has a text");
                comments.insert(name, std::mem::take(&mut lines));
            }
        }
    }
    comments
}

fn entry(reason: Reason, comment: &[&str]) -> String {
    let (description, facts) = comment.split_at(
        comment
            .iter()
            .position(|line| line.is_empty())
            .expect("facts"),
    );
    let mut facts: Vec<String> = facts[1..].iter().fold(Vec::new(), |mut facts, line| {
        match (line.strip_prefix("- "), facts.last_mut()) {
            (Some(fact), _) => facts.push(fact.to_string()),
            (None, Some(last)) => *last += &format!(" {}", line.trim()),
            (None, None) => panic!("{reason}: '{line}' belongs to nothing"),
        }
        facts
    });
    let applied = facts
        .first()
        .and_then(|fact| fact.strip_prefix("Applied: "));
    let applied = applied
        .unwrap_or_else(|| panic!("{reason} does not say first whether the request was applied"));
    assert!(
        applied.starts_with("no") || applied.starts_with("unknown"),
        "{reason}: {applied}"
    );
    let last = facts.last().expect("it has one");
    assert!(
        last.starts_with("What to do: "),
        "{reason} does not end with 'What to do'"
    );
    facts.insert(0, format!("gRPC: `{}`", grpc(reason.code())));
    facts.insert(2, format!("Client: {}", client(reason.advice())));
    let facts = facts.iter().map(|fact| wrapped(&format!("- {fact}"), "  "));
    format!(
        "\n{}\n{}",
        wrapped(&description.join(" "), ""),
        facts.collect::<String>()
    )
}

/// The name in the gRPC specification.
fn grpc(code: Code) -> &'static str {
    match code {
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

fn client(advice: Advice) -> &'static str {
    match advice {
        Advice::Stop => "returns the error without retrying",
        Advice::Follow => "retries at the primary or leader",
        Advice::TryElsewhere => "retries at another server, or later at the same one",
        Advice::TellUnknown => "reports that the outcome is unknown",
        Advice::NewClientId => "switches to a new client id",
    }
}

#[test]
fn the_page_has_all_reasons() {
    let comments = comments();
    let page = include_str!("../../../docs/reference/errors.md");
    for reason in Reason::ALL {
        let heading = format!("\n### {reason}\n");
        assert_eq!(
            page.matches(&heading).count(),
            1,
            "the page needs one heading ### {reason}"
        );
    }
    compare("reference/errors.md", |heading, _| {
        let reason = Reason::parse(heading);
        let reason = reason.unwrap_or_else(|| panic!("{heading} is not a reason"));
        entry(reason, &comments[heading])
    });
}
