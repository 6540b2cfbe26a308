//! Uses the released names that nothing else in this repository calls.

use crate::models::sequential;
use understudy_checker::cli::ModelName;
use understudy_checker::history::jepsen_log::{JepsenLog, LOGGER};
use understudy_checker::history::{Operations, edn::EdnEvents, json_lines::JsonLines};
use understudy_checker::model::{Call, Model};
use understudy_checker::models::{self, Initial, Selected};

#[test]
fn the_reader_of_each_format_takes_borrowed_input() {
    let edn = sequential("write 1 -> 1");
    let json = r#"{"process": 0, "type": "invoke", "f": "write", "value": 1}"#.to_string();
    let log = format!("INFO  {LOGGER} - 0 :invoke :write 1\n");
    for operations in [
        Operations::collect(EdnEvents::new(edn.as_bytes())),
        Operations::collect(EdnEvents::kv_txt(edn.as_bytes())),
        Operations::collect(JsonLines::new(json.as_bytes())),
        Operations::collect(JepsenLog::new(log.as_bytes())),
    ] {
        assert_eq!(operations.unwrap().all[0].asked.as_int(), Some(1));
    }
    assert!(Operations::collect(JsonLines::new(edn.as_bytes())).is_err());
}

#[test]
fn the_readers_are_send_and_sync_and_end_after_a_syntax_error() {
    fn ends_with_error<T, E>(reader: impl Iterator<Item = Result<T, E>> + Send + Sync) -> bool {
        reader.last().is_some_and(|event| event.is_err())
    }
    for text in ["]", "[{", "{} }", "[,x"] {
        assert!(ends_with_error(EdnEvents::new(text.as_bytes())), "{text}");
        assert!(ends_with_error(JsonLines::new(text.as_bytes())), "{text}");
        assert!(ends_with_error(JepsenLog::new(text.as_bytes())), "{text}");
    }
}

#[test]
fn the_builders_use_the_default_initial_values() {
    fn assert_legal((mut model, calls): (impl Model, Vec<Call>)) {
        assert!(model.step(model.start(), calls[0].class).is_some());
    }
    let parse = |text| Operations::collect(EdnEvents::new(sequential(text).as_bytes())).unwrap();
    let part = &[Selected {
        operation: 0,
        firm: true,
    }];
    assert_legal(models::register(&parse("read nil -> nil"), part).unwrap());
    assert_legal(models::cas_register(&parse("cas [nil 1] -> nil"), part, false).unwrap());
    assert_legal(models::mutex(&parse("acquire nil -> nil"), part).unwrap());
    assert_legal(models::set(&parse("read nil -> []"), part).unwrap());
    assert_legal(models::counter(&parse("read nil -> 0"), part).unwrap());
    assert_legal(models::queue(&parse("dequeue nil -> nil"), part).unwrap());
    let read = parse("txn nil -> [[:r 1 0]]");
    assert_legal(models::transactions(&read, part, Initial::Zero).unwrap());
    match models::kv(&parse("get [1 nil] -> [1 nil]"), part).unwrap() {
        models::Kv::Register(model, calls) => assert_legal((model, calls)),
        models::Kv::Texts(model, calls) => assert_legal((model, calls)),
    }
    assert!(ModelName::Kv.tells_early() && !ModelName::Bank.tells_early());
}
