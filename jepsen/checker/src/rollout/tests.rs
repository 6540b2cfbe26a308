//! Tests a valid history of a distribution, and the finding for each way of corrupting it.

use super::*;
use crate::Verdict;
use crate::report::testing::{figure, names, operations_of};

/// Four updates: one without consent, one that both subscribers accept, one that the second refuses, and one that only
/// the first accepts.
const GOOD: &str = r#"
    0 invoke publish {"all/x" 1}
    0 ok publish {"all/x" 1}
    0 invoke consent {"all/x" 2 "all/y" 3}
    0 ok consent {"all/x" 2 "all/y" 3}
    1 invoke consent {"all/x" 4}
    1 fail consent {"all/x" 4}
    0 invoke willing {"all/x" nil "all/z" 5 "b/x" nil}
    0 info willing nil
    2 invoke log nil
    2 ok log [[[1 2] {"all/x" 1}] [[1 5] {"all/x" 2 "all/y" 3}] [[2 9] {"all/x" nil "all/z" 5}]]
    2 invoke shown 1
    2 ok shown {:scope ["a/" "all/"] :told [[:accepts [1 2] {"all/x" 1}] [:shows [1 2] {"all/x" 1}]
        [:accepts [1 3] {"all/x" 2 "all/y" 3}] [:shows [1 5] {"all/x" 2 "all/y" 3}] [:accepts [1 6] {"all/x" 4 "all/y" 3}]
        [:accepts [1 7] {"all/y" 3 "all/z" 5}] [:shows [2 9] {"all/y" 3 "all/z" 5}]]}
    2 invoke shown 2
    2 ok shown {:scope ["all/"] :told [[:accepts [1 2] {"all/x" 1}] [:accepts [1 4] {"all/x" 2 "all/y" 3}]
        [:refuses [1 6] {"all/x" 4 "all/y" 3}] [:refuses [1 7] {"all/y" 3 "all/z" 5}] [:shows [1 8] {"all/x" 2 "all/y" 3}]]}
"#;

fn check(text: &str) -> CheckResult {
    // `operations_of` needs each event on one line.
    let lines = text.replace("\n        ", " ");
    rollout(&operations_of(&lines)).unwrap()
}

fn corrupted(good: &str, bad: &str) -> Vec<&'static str> {
    assert!(GOOD.contains(good), "{good}");
    names(&check(&GOOD.replacen(good, bad, 1)))
}

#[test]
fn a_valid_rollout_has_no_findings() {
    let checked = check(GOOD);
    assert_eq!(names(&checked), [""; 0]);
    assert_eq!(figure(&checked, "with_consent"), 2);
    assert_eq!(figure(&checked, "states"), 12);
}

#[test]
fn each_anomaly_is_found() {
    let cases = [
        // The shown state is stale, matches no version, is undecided, was declined, or was refused.
        (
            r#":shows [2 9] {"all/y" 3 "all/z" 5}"#,
            r#":shows [1 4] {"all/x" 1}"#,
            "backwards",
        ),
        (
            r#":shows [1 8] {"all/x" 2 "all/y" 3}"#,
            r#":shows [1 8] {"all/x" 2}"#,
            "not-the-log",
        ),
        (
            r#":shows [1 2] {"all/x" 1}"#,
            r#":shows [1 4] {"all/x" 2 "all/y" 3}"#,
            "not-the-log",
        ),
        (
            r#":shows [1 8] {"all/x" 2 "all/y" 3}"#,
            r#":shows [1 8] {"all/x" 4 "all/y" 3}"#,
            "not-the-log",
        ),
        (
            r#":shows [1 8] {"all/x" 2 "all/y" 3}"#,
            r#":shows [2 9] {"all/y" 3 "all/z" 5}"#,
            "refused",
        ),
        // A subscriber accepted only after the update took effect, or accepted another state, or no subscriber was
        // willing.
        (
            r#":accepts [1 4] {"all/x" 2"#,
            r#":accepts [1 5] {"all/x" 2"#,
            "passed-over",
        ),
        (
            r#":accepts [1 3] {"all/x" 2 "all/y" 3}"#,
            r#":accepts [1 3] {"all/x" 2}"#,
            "passed-over",
        ),
        (
            r#":accepts [1 7] {"all/y" 3 "all/z" 5}"#,
            r#":refuses [1 7] {"all/y" 3}"#,
            "passed-over",
        ),
        // The log lacks an update, has part of one, has one twice, or has one that was declined.
        (r#"[[1 2] {"all/x" 1}] [[1 5]"#, "[[1 5]", "lost"),
        (
            r#""all/x" nil "all/z" 5}]]"#,
            r#""all/z" 5 "all/v" 1}]]"#,
            "unexpected",
        ),
        (
            r#"[[2 9] {"all/x" nil"#,
            r#"[[2 8] {"all/x" 1}] [[2 9] {"all/x" nil"#,
            "twice",
        ),
        (
            r#"[[2 9] {"all/x" nil"#,
            r#"[[2 8] {"all/x" 4}] [[2 9] {"all/x" nil"#,
            "unexpected",
        ),
        (
            r#"[[2 9] {"all/x" nil"#,
            r#"[[2 8] {"all/x" 7}] [[2 9] {"all/x" nil"#,
            "unexpected",
        ),
    ];
    for (good, bad, name) in cases {
        let found = corrupted(good, bad);
        assert!(found.contains(&name), "{bad}: {found:?}");
    }
}

#[test]
fn an_incomplete_history_is_unknown_and_a_malformed_one_is_rejected() {
    let open = |text: &str| matches!(check(text).verdict, Verdict::Unknown(_));
    assert!(open("0 invoke publish {\"x\" 1}\n0 ok publish {\"x\" 1}"));
    assert!(open("0 invoke log nil\n0 ok log []"));
    let line = |text| rollout(&operations_of(text)).map(drop).unwrap_err().line;
    assert_eq!(line("0 invoke publish 1"), 1);
    assert_eq!(
        line("0 invoke log nil\n0 ok log [[[2 1] {}] [[1 9] {}]]"),
        2
    );
    assert_eq!(line("0 invoke shown 1\n0 ok shown {:scope [\"\"]}"), 2);
    assert_eq!(line("0 invoke write 1"), 1);
}
