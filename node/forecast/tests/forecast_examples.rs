//! What a worked example gives stands in the head of its file, or else below its command in docs/forecast.md. These tables are
//! computed again here. UNDERSTUDY_REWRITE=1 writes them anew.

#![allow(clippy::disallowed_methods)] // Tests may do I/O.

use std::fs;
use std::path::{Path, PathBuf};
use understudy_forecast::result::{Table, summary};
use understudy_forecast::{Forecast, Scenario};

/// Announces the table in the head of a scenario.
const RESULT: &str = "# `understudy forecast` gives this result";

fn scenarios() -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios");
    let entries = fs::read_dir(folder).expect("the folder is there");
    let mut files: Vec<PathBuf> = entries
        .map(|entry| entry.expect("it can be read").path())
        .collect();
    files.sort();
    files
}

/// All combinations, each on a thread.
fn compute(scenarios: &[Scenario]) -> Vec<Forecast> {
    std::thread::scope(|scope| {
        let threads = scenarios.iter().map(|each| scope.spawn(|| each.forecast()));
        let threads: Vec<_> = threads.collect();
        let done = threads.into_iter().map(|thread| thread.join());
        done.map(|done| done.expect("it does not panic")).collect()
    })
}

fn markdown(table: &Table) -> String {
    let row = |cells: &[String]| format!("| {} |\n", cells.join(" | "));
    let line = "|---".repeat(table.heading.len());
    let rows: String = table.rows.iter().map(|cells| row(cells)).collect();
    format!("{}{line}|\n{rows}", row(&table.heading))
}

/// Whether the first table after these words of a file is this one. `margin`: what each of its lines begins with.
fn has_table(path: &Path, after: &str, margin: &str, table: &str) -> bool {
    let mut text = fs::read_to_string(path).expect("it can be read");
    let made: String = table
        .lines()
        .map(|row| format!("{margin}{row}\n"))
        .collect();
    let after = text.find(after).expect("the words are there");
    let begins = text[after..].find(&format!("\n{margin}| "));
    let begins = after + begins.expect("a table follows") + 1;
    let ends = text[begins..].find("\n\n").map(|at| begins + at + 1);
    let shown = begins..ends.unwrap_or(text.len());
    if std::env::var_os("UNDERSTUDY_REWRITE").is_none() {
        return text[shown] == made;
    }
    text.replace_range(shown, &made);
    fs::write(path, text).expect("it can be written");
    true
}

#[test]
fn every_worked_example_gives_the_table_that_is_shown() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/forecast.md");
    let page = fs::read_to_string(&path).expect("the page is there");
    let mut wrong = Vec::new();
    let files = scenarios();
    assert!(files.len() >= 3, "{files:?}");
    for file in files {
        let name = file.file_name().expect("a file").to_string_lossy();
        let text = fs::read_to_string(&file).expect("it can be read");
        let combinations = Scenario::read(&name, &text);
        let combinations = combinations.unwrap_or_else(|mistakes| panic!("{mistakes}"));
        let made = markdown(&summary(&compute(&combinations)));
        let command = format!("understudy forecast node/forecast/scenarios/{name}\n");
        assert!(page.contains(&command), "the page lacks {command}");
        let right = match text.contains(RESULT) {
            true => has_table(&file, RESULT, "# ", &made),
            false => has_table(&path, &command, "", &made),
        };
        if !right {
            wrong.push(format!("{name} gives\n{made}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn the_first_example_stands_on_the_page_as_it_is_in_its_file() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/forecast.md");
    let page = fs::read_to_string(page).expect("the page is there");
    let (_, shown) = page.split_once("```toml\n").expect("there is an example");
    let (shown, _) = shown.split_once("```").expect("it ends");
    assert_eq!(shown, include_str!("../scenarios/three-sites.toml"));
}
