//! Checks that the measured ratios in README.md are the same as in docs/benchmarks.md, which gives their command and
//! hardware.

use crate::calls::root;

/// Returns the rows of the page's table of ratios.
fn ratios(page: &str) -> Vec<String> {
    let text = std::fs::read_to_string(root().join(page)).unwrap();
    text.lines()
        .skip_while(|line| !line.starts_with("| throughput relative to |"))
        .take_while(|line| !line.is_empty())
        .map(String::from)
        .collect()
}

#[test]
fn the_figures_of_the_readme_are_those_of_the_benchmarks() {
    let (quoted, measured) = (ratios("README.md"), ratios("docs/benchmarks.md"));
    assert!(quoted.len() >= 5, "only {quoted:?} were found");
    for row in quoted {
        assert!(measured.contains(&row), "docs/benchmarks.md lacks {row}");
    }
}
