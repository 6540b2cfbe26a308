//! Opens report pages in Chromium, and checks their layout on a laptop and on a phone.
//!
//! `make report-page` runs this test. The pages and their screenshots stay in `target/tmp/report-page`.

mod browser;
mod pages;

use browser::Browser;
use serde_json::json;
use std::path::Path;

/// The name, width, height, colour scheme and vision deficiency of each screen.
const SCREENS: [(&str, u32, u32, &str, &str); 3] = [
    ("laptop", 1280, 800, "light", "none"),
    ("grey", 800, 1000, "light", "achromatopsia"),
    ("phone", 360, 1000, "dark", "none"),
];

#[test]
#[ignore = "needs Chromium; `make report-page` runs it"]
fn pages_are_readable_and_load_nothing() {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("report-page");
    std::fs::create_dir_all(&dir).unwrap();
    let browser = Browser::start();
    let mut problems = Vec::new();
    for (name, html, expected) in pages::all() {
        let file = dir.join(format!("{name}.html"));
        std::fs::write(&file, html).unwrap();
        let requests = browser.open(&format!("file://{}", file.display()));
        assert_eq!(
            requests.len(),
            1,
            "{name} must load only itself: {requests:?}"
        );
        for (screen, width, height, scheme, vision) in SCREENS {
            browser.emulate(width, height, scheme, vision);
            std::fs::write(
                dir.join(format!("{name}-{screen}.png")),
                browser.screenshot(),
            )
            .unwrap();
            let found = browser.execute(include_str!("layout.js"), json!([screen == "laptop"]));
            problems.extend(
                found
                    .as_array()
                    .unwrap()
                    .iter()
                    .map(|problem| format!("{name}, {screen}: {problem}")),
            );
            for (selector, text) in expected {
                let shown = browser.execute(
                    "return document.querySelector(arguments[0])?.innerText",
                    json!([selector]),
                );
                if !shown.as_str().is_some_and(|shown| shown.contains(text)) {
                    problems.push(format!(
                        "{name}, {screen}: {selector} lacks '{text}': {shown}"
                    ));
                }
            }
        }
    }
    println!("pages and screenshots: {}", dir.display());
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}
