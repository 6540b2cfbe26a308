//! The manual stays short enough to be read. The reference pages are for look-up, and do not count.

use crate::calls::pages;

const REFERENCE: [&str; 5] = ["cli", "errors", "limits", "metrics", "settings"];
const PAGES_MAX: usize = 20;
/// As `wc -w` counts them: with code, and the bars of tables.
const WORDS_MAX: usize = 25_000;

#[test]
fn the_manual_keeps_its_budget_of_pages_and_words() {
    let pages = pages();
    let counts = pages.iter().filter_map(|page| {
        let name = page.name.strip_prefix("docs/")?.strip_suffix(".md")?;
        Some((name, page.text.split_whitespace().count()))
    });
    let (reference, manual): (Vec<_>, Vec<_>) =
        counts.partition(|(name, _)| REFERENCE.contains(name));
    assert_eq!(reference.len(), REFERENCE.len(), "only {reference:?}");
    let words: usize = manual.iter().map(|(_, words)| words).sum();
    assert!(
        manual.len() <= PAGES_MAX && words <= WORDS_MAX,
        "the manual has {} pages and {words} words, and may have {PAGES_MAX} and {WORDS_MAX}: {manual:?}\n\
         Say each fact on one page only. Move what only the code needs into its comments.",
        manual.len()
    );
}
