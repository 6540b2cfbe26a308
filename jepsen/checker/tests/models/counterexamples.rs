//! The text and the page show the operations that matter, and blame none that may be correct.

use crate::models::{check, event, sequential, text_and_page};

#[test]
fn a_long_counterexample_shows_its_last_completions() {
    let adds = sequential("add 1 -> nil").repeat(120);
    let (invoke, ok) = (
        event(9, "invoke", "read", "nil"),
        event(9, "ok", "read", -7),
    );
    for history in [format!("{adds}{invoke}{ok}"), format!("{invoke}{adds}{ok}")] {
        let (text, page) = text_and_page(&history, &["--model=counter", "--verdict-only"]);
        assert!(text.contains("read: ok -7"), "{text}");
        assert!(text.contains("81 more that ended earlier"), "{text}");
        assert!(page.split_once("<table>").unwrap().1.contains("read → -7"));
    }
}

#[test]
fn a_wrong_balance_shows_both_reads_and_blames_no_transfer() {
    let history = [
        sequential("read nil -> {0 90 1 0}"),
        sequential("transfer [0 1 1] -> nil").repeat(50),
        event(9, "invoke", "transfer", "[0 1 1]"),
        sequential("read nil -> {0 89 1 1}"),
        event(9, "ok", "transfer", "nil"),
    ];
    let (text, page) = text_and_page(&history.concat(), &["--model=bank", "--fresh-reads"]);
    assert!(
        text.contains("ok {0 90") && text.contains("ok {0 89"),
        "{text}"
    );
    let drawing = page.split_once("<table>").unwrap().0;
    assert!(drawing.contains("<code>read → {0 90") && drawing.contains("✕ read → {0 89"));
}

#[test]
fn a_correct_read_after_the_violation_is_not_blamed() {
    let history = sequential("write 1 -> 1; read nil -> 5; read nil -> 1");
    let (_, page) = text_and_page(&history, &["--model=register", "--verdict-only"]);
    assert!(!page.contains("replaced by 5") && !page.contains("✕ read"));
    let (_, page) = text_and_page(&history, &["--model=register"]);
    assert!(page.contains("✕ read → 5"));
}

#[test]
fn the_page_names_the_dequeue_that_overtook() {
    let history = sequential("enqueue 1 -> 1; enqueue 2 -> 2; dequeue nil -> 2; dequeue nil -> 1");
    let (_, page) = text_and_page(&history, &["--model=queue"]);
    let header = page.split_once("</h1>").unwrap().0;
    assert!(header.contains("line 6 returned 2") && !page.contains("✕ dequeue → 1"));
}

#[test]
fn a_serializable_history_is_not_called_write_skew() {
    let steps = "[[:r 1 nil] [:append 2 1]]";
    let history = [
        event(9, "invoke", "txn", steps),
        sequential("txn [[:append 1 1]] -> nil; txn [[:r 2 nil]] -> [[:r 2 nil]]"),
        event(9, "ok", "txn", steps),
    ]
    .concat();
    let flags = ["--model=list-append", "--consistency=serializable"];
    assert_eq!(check(&history, &flags).status, 0);
    let (text, page) = text_and_page(&history, &flags[..1]);
    assert!(
        text.contains("order against real time") && !page.contains("write skew"),
        "{text}"
    );
}
