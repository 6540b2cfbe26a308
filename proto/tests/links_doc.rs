//! Checks the README and the pages in docs/: every link leads to an existing file and heading, the README lists all
//! pages, and the source files that the pages mention exist.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Component, Path, PathBuf};

/// Returns the anchors of a page's headings: lower-case letters and digits, with a hyphen for each space.
fn headings(page: &str) -> BTreeSet<String> {
    let mut in_code = false;
    let mut found = BTreeSet::new();
    for line in page.lines() {
        in_code ^= line.starts_with("```");
        if let Some(title) = line.strip_prefix('#').filter(|_| !in_code) {
            let title = title.trim_start_matches('#').trim().to_lowercase();
            let kept = |c: &char| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_');
            found.insert(
                title
                    .chars()
                    .filter(kept)
                    .collect::<String>()
                    .replace(' ', "-"),
            );
        }
    }
    found
}

/// Returns the targets of `[text](target)`, except for web links.
fn links(page: &str) -> Vec<&str> {
    let targets = page.split("](").skip(1);
    let targets = targets.filter_map(|rest| rest.split_once(')').map(|(target, _)| target));
    targets.filter(|target| !target.contains("://")).collect()
}

/// Resolves `.` and `..` in a path.
fn normalize(path: &Path) -> PathBuf {
    let mut normalized = PathBuf::new();
    for part in path.components() {
        match part {
            Component::ParentDir => drop(normalized.pop()),
            Component::CurDir => {}
            part => normalized.push(part),
        }
    }
    normalized
}

fn root() -> PathBuf {
    normalize(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."))
}

/// README.md and the pages in docs/, by their paths.
fn pages() -> BTreeMap<PathBuf, String> {
    let root = root();
    let dir = fs::read_dir(root.join("docs")).unwrap();
    let files = dir.map(|entry| entry.unwrap().path());
    let files = files.filter(|path| path.extension().is_some_and(|kind| kind == "md"));
    let files = files.chain([root.join("README.md")]);
    let pages = files.map(|path| (path.clone(), fs::read_to_string(path).unwrap()));
    let pages: BTreeMap<PathBuf, String> = pages.collect();
    assert!(pages.len() > 10, "the pages are not where they were");
    pages
}

#[test]
fn every_link_resolves() {
    let mut pages = pages();
    for name in [".github/CONTRIBUTING.md", ".github/SECURITY.md"] {
        let path = root().join(name);
        pages.insert(path.clone(), fs::read_to_string(path).unwrap());
    }
    let mut broken = Vec::new();
    for (path, text) in &pages {
        for link in links(text) {
            let (file, heading) = link.split_once('#').unwrap_or((link, ""));
            let target = match file {
                "" => path.clone(),
                file => normalize(&path.parent().unwrap().join(file)),
            };
            let has_heading =
                |page: &String| heading.is_empty() || headings(page).contains(heading);
            if !target.exists() || !pages.get(&target).is_none_or(has_heading) {
                broken.push(format!("{}: {link}", path.display()));
            }
        }
    }
    assert!(broken.is_empty(), "links to nowhere: {broken:#?}");
}

#[test]
fn the_readme_lists_all_pages() {
    let pages = pages();
    let readme = root().join("README.md");
    let listed = links(&pages[&readme]).into_iter();
    let listed: BTreeSet<PathBuf> = listed.map(|link| normalize(&root().join(link))).collect();
    let missing = pages.keys().filter(|page| **page != readme);
    let missing: Vec<_> = missing.filter(|page| !listed.contains(*page)).collect();
    assert!(missing.is_empty(), "README.md lacks {missing:?}");
}

/// Collects the paths of all files below a directory, except for build output.
fn files(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        match path.is_dir() {
            true if path.ends_with("target") => {}
            true => files(&path, found),
            false => found.push(path),
        }
    }
}

#[test]
fn source_files_that_the_pages_name_exist() {
    let mut sources = Vec::new();
    for dir in ["client", "jepsen", "node", "proto"] {
        files(&root().join(dir), &mut sources);
    }
    let (mut found, mut missing) = (0, Vec::new());
    for (path, text) in pages() {
        let spans = text.split('`').skip(1).step_by(2);
        for name in spans.filter(|span| span.ends_with(".rs") && !span.contains([' ', '*'])) {
            found += 1;
            if !sources.iter().any(|source| source.ends_with(name)) {
                missing.push(format!("{}: {name}", path.display()));
            }
        }
    }
    assert!(found > 50, "the names were not found");
    assert!(missing.is_empty(), "there are no such files: {missing:#?}");
}
