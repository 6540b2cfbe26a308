//! Checks the README and the pages below docs/: every link leads to an existing file and heading, the manual's index
//! lists all pages, the source files that the pages mention exist, and so do the pages that the source files mention.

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

/// README.md and the pages below docs/, by their paths.
fn pages() -> BTreeMap<PathBuf, String> {
    let root = root();
    let mut found = vec![root.join("README.md")];
    files(&root.join("docs"), &mut found);
    found.retain(|path| !path.starts_with(root.join("docs/site")));
    let files = found.into_iter();
    let files = files.filter(|path| path.extension().is_some_and(|kind| kind == "md"));
    let pages = files.map(|path| (path.clone(), fs::read_to_string(path).unwrap()));
    let pages: BTreeMap<PathBuf, String> = pages.collect();
    assert!(pages.len() > 10, "the pages are not where they were");
    pages
}

#[test]
fn every_link_resolves() {
    let mut pages = pages();
    for name in [
        ".github/CONTRIBUTING.md",
        ".github/SECURITY.md",
        "docs/site/moved.md",
    ] {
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

/// Returns whether a page only links to the new places of its content, because released alerts and messages name it.
/// docs/site/moved.md lists all other former pages.
fn is_forwarding_page(page: &Path) -> bool {
    let names = "consistency metrics operating protocol repair security sizing";
    let is_page = |name| page == root().join("docs").join(name).with_extension("md");
    names.split(' ').any(is_page)
}

/// The commands' pages are listed in the generated table of their own README.
#[test]
fn the_index_lists_all_pages() {
    let mut pages = pages();
    let docs = root().join("docs");
    let index = pages.remove(&docs.join("README.md")).unwrap();
    let listed = links(&index).into_iter();
    let listed = listed.map(|link| link.split('#').next().unwrap_or_default());
    let listed: BTreeSet<PathBuf> = listed.map(|link| normalize(&docs.join(link))).collect();
    let is_command_page =
        |page: &Path| page.starts_with(docs.join("reference/cli")) && !page.ends_with("README.md");
    let mut missing: Vec<&PathBuf> = pages.keys().collect();
    missing.retain(|page| page.starts_with(&docs) && !listed.contains(*page));
    missing.retain(|page| !is_forwarding_page(page) && !is_command_page(page));
    assert!(missing.is_empty(), "docs/README.md lacks {missing:#?}");
}

/// Collects the paths of all files below a directory, except for build output, caches and installed packages.
fn files(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy();
        let is_output = matches!(&*name, "target" | "dist" | "node_modules" | "__pycache__");
        match path.is_dir() {
            true if is_output || name.starts_with('.') => {}
            true => files(&path, found),
            false => found.push(path),
        }
    }
}

/// Returns the paths in a text that begin with `docs/` and end with `.md`.
fn pages_named_in(text: &str) -> impl Iterator<Item = &str> {
    let is_in_path = |c: char| c.is_ascii_alphanumeric() || "/-_.".contains(c);
    text.match_indices("docs/").filter_map(move |(start, _)| {
        let path = text[start..].split(|c| !is_in_path(c)).next()?;
        Some(path.trim_end_matches('.')).filter(|path| path.ends_with(".md"))
    })
}

#[test]
fn pages_that_the_source_files_name_exist() {
    let root = root();
    let mut sources = vec![root.join("Cargo.toml"), root.join("Makefile")];
    for dir in [".ci", ".github", "client", "jepsen", "node", "proto"] {
        files(&root.join(dir), &mut sources);
    }
    let (mut found, mut wrong) = (0, Vec::new());
    for source in sources {
        // Binary files are skipped.
        let text = fs::read_to_string(&source).unwrap_or_default();
        for name in pages_named_in(&text) {
            found += 1;
            if !root.join(name).exists() || is_forwarding_page(&root.join(name)) {
                wrong.push(format!("{}: {name}", source.display()));
            }
        }
    }
    assert!(found > 50, "the names were not found");
    assert!(wrong.is_empty(), "missing or forwarding pages: {wrong:#?}");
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
