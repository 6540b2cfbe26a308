//! Checks that the measured figures in README.md are the same as in docs/benchmarks.md, which gives their command and
//! hardware.

use crate::calls::pages;

/// Returns the numbers that have a thousands separator, such as 10,300.
fn large_numbers(text: &str) -> Vec<&str> {
    let words = text.split(|c: char| !c.is_ascii_digit() && c != ',');
    let words = words.map(|word| word.trim_matches(','));
    words.filter(|word| word.contains(',')).collect()
}

#[test]
fn the_figures_of_the_readme_are_those_of_the_benchmarks() {
    let pages = pages();
    let text = |name: &str| {
        let page = pages.iter().find(|page| page.name == name);
        page.unwrap_or_else(|| panic!("there is no {name}"))
            .text
            .as_str()
    };
    let (_, measured) = text("README.md")
        .split_once("| operations a second |")
        .expect("README.md compares how fast the stores are");
    let rows = measured.lines().take_while(|line| !line.is_empty());
    let figures: Vec<&str> = rows.flat_map(large_numbers).collect();
    assert!(figures.len() >= 8, "only {figures:?} were found");
    let known = large_numbers(text("docs/benchmarks.md"));
    for figure in figures {
        let message = format!("README.md says {figure}, which docs/benchmarks.md does not know");
        assert!(known.contains(&figure), "{message}");
    }
}
