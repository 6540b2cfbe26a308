//! Checks the `understudy` commands and flags in the docs, above all in docs/cli.md, against the program's definitions.

use crate::calls::{self, Call, Page, pages, refused};
use clap::{Command, CommandFactory};
use std::collections::BTreeSet;
use understudy_cli::Cli;

/// Pages whose flags belong to cargo, `understudy-jepsen` or the checker.
const OTHER_TOOL_PAGES: [&str; 4] = [
    "docs/building.md",
    "docs/testing.md",
    "jepsen/README.md",
    "jepsen/checker/README.md",
];

fn definitions() -> Command {
    let mut command = Cli::command();
    command.build();
    command
}

fn page(name: &str) -> Page {
    let mut pages = pages().into_iter();
    pages
        .find(|page| page.name == name)
        .expect("the page is there")
}

#[test]
fn every_command_in_the_documents_is_accepted() {
    calls::are_accepted::<Cli>("understudy", "understudy-node");
}

/// On that page, `cluster status` is short for `understudy cluster status`.
#[test]
fn commands_on_the_cli_page_are_accepted() {
    let known = definitions();
    let named = |call: &Call| {
        let first = call.words.first();
        first.is_some_and(|name| known.find_subcommand(name).is_some())
    };
    let spans = page("docs/cli.md").spans().into_iter();
    let spans: Vec<Call> = spans.filter(named).collect();
    assert!(spans.len() > 40, "the commands were not found");
    let wrong: Vec<String> = spans.iter().filter_map(refused::<Cli>).collect();
    assert!(
        wrong.is_empty(),
        "understudy refuses:\n{}",
        wrong.join("\n")
    );
}

/// The subcommands of `bench` are documented in docs/benchmarks.md.
#[test]
fn every_command_is_on_its_page() {
    let pages = [page("docs/cli.md"), page("docs/benchmarks.md")];
    let lines = pages.iter().flat_map(|page| page.text.lines());
    let headings = lines.filter(|line| line.starts_with('#'));
    let headings = headings.flat_map(|line| line.split([' ', ',']));
    let spans: Vec<Call> = pages.iter().flat_map(Page::spans).collect();
    let spans = spans.iter().flat_map(|call| &call.words);
    let named: BTreeSet<&str> = headings.chain(spans.map(String::as_str)).collect();
    let mut missing = Vec::new();
    find_missing("understudy", &definitions(), &named, &mut missing);
    assert!(missing.is_empty(), "no page has {missing:#?}");
}

fn find_missing(path: &str, command: &Command, named: &BTreeSet<&str>, missing: &mut Vec<String>) {
    for each in command.get_subcommands() {
        if each.is_hide_set() || each.get_name() == "help" {
            continue;
        }
        let path = format!("{path} {}", each.get_name());
        if !named.contains(each.get_name()) {
            missing.push(path.clone());
        }
        find_missing(&path, each, named, missing);
    }
}

#[test]
fn every_flag_in_prose_belongs_to_a_command() {
    let mut known = BTreeSet::new();
    find_flags(&definitions(), &mut known);
    let mut unknown = Vec::new();
    for page in pages() {
        if OTHER_TOOL_PAGES.contains(&page.name.as_str()) {
            continue;
        }
        for call in page.spans() {
            let flags = call.words.iter();
            let flags = flags.filter(|word| word.len() > 2 && word.starts_with("--"));
            let flags = flags.map(|word| word.split(['=', ',']).next().unwrap_or_default());
            let first = call.words.first().map(String::as_str);
            let others = matches!(first, Some("cargo" | "curl"));
            for flag in flags.filter(|flag| !others && !known.contains(*flag)) {
                unknown.push(format!("{}: {flag}", call.location));
            }
        }
    }
    assert!(unknown.is_empty(), "no command has these: {unknown:#?}");
}

fn find_flags(command: &Command, flags: &mut BTreeSet<String>) {
    for argument in command.get_arguments() {
        let aliases = argument.get_all_aliases().unwrap_or_default();
        let names = argument.get_long().into_iter().chain(aliases);
        flags.extend(names.map(|name| format!("--{name}")));
    }
    for each in command.get_subcommands() {
        find_flags(each, flags);
    }
}
