//! Seeded fuzzing of the history parsers, and comparisons with independent implementations.

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;
use serde_json::Value as Json;
use std::io::{Cursor, Write};
use understudy_checker::history::{History, InputError, ReadOptions, Value, edn::Edn, json};

/// A write and a read of 777 in each layout.
const SAMPLES: &[&str] = &[
    "[#jepsen.history.Op{:process :a, :type :invoke, :f :write, :value #{1.5 \\a \"\\u00e9\"}, :time 1}
      {:process :a, :type :info, :f :write, :time 4} #_ x
      {:process 1, :type :invoke, :f :read, :time 3} {:process 1, :type :ok, :f :read, :value 777, :time 5}]",
    r#"[{"type":"invoke","f":"write","value":{"a":1e400},"index":0},{"type":"ok","f":"write","index":2},
        {"process":1,"type":"invoke","f":"read","index":1},{"process":1,"type":"ok","f":"read","value":777}]"#,
    r#"[{"Input":{"Op":"write","Value":"\ud83d\ude00"},"Call":0.5,"Return":null},
        {"client":1,"f":"read","output":777,"call":2,"return":3e2}]"#,
    "INFO  jepsen.util - 0\t:invoke\t:write\t1\n0\t:info\t:write\t1\ttimed out\n\
     1\t:invoke\t:read\tnil\nINFO [x] jepsen worker 1 - jepsen.print 1\t:ok\t:read\t777\n",
];

fn read(bytes: &[u8]) -> Result<History, InputError> {
    History::read_from(Cursor::new(bytes.to_vec()), &ReadOptions::default())
}

fn edn(text: &str) -> Value {
    Edn::new(text.as_bytes()).next_value().unwrap().unwrap()
}

/// Generates the same value for `serde_json` and for the checker.
fn values() -> impl Strategy<Value = (Json, Value)> {
    let leaf = prop_oneof![
        Just((Json::Null, Value::Nil)),
        any::<bool>().prop_map(|yes| (yes.into(), Value::Bool(yes))),
        any::<i64>().prop_map(|number| (number.into(), Value::Int(number))),
        any::<i32>()
            .prop_map(|number| f64::from(number) / 1e3)
            .prop_map(|number| (number.into(), Value::Float(number.to_bits()))),
        "(?s).{0,8}".prop_map(|text| (text.clone().into(), Value::text(&text))),
    ];
    leaf.prop_recursive(3, 16, 4, |inner| {
        let list = vec(inner.clone(), 0..4).prop_map(|elements| {
            let (json, values) = elements.into_iter().unzip();
            (Json::Array(json), Value::List(values))
        });
        let map = btree_map("[a-c]", inner, 0..3).prop_map(|fields| {
            let split = |(name, (json, value)): (String, _)| {
                ((name.clone(), json), (Value::text(&name), value))
            };
            let (json, values) = fields.into_iter().map(split).unzip();
            (Json::Object(json), Value::map(values))
        });
        list.boxed().prop_union(map.boxed())
    })
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 3_000,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn damage_never_panics_or_drops_an_operation_silently(
        sample in select(SAMPLES),
        edits in vec((any::<Index>(), 0..3, select(&b"{}[]()\"\\#:,.-e09x \t\r\n\xff"[..])), 1..4),
    ) {
        let mut bytes = sample.as_bytes().to_vec();
        for (at, edit, byte) in edits {
            let at = at.index(bytes.len());
            match edit {
                0 => bytes[at] = byte,
                1 => bytes.insert(at, byte),
                _ => drop(bytes.remove(at)),
            }
        }
        let lines = bytes.split(|byte| *byte == b'\n').count() as u64;
        match read(&bytes) {
            Err(error) => prop_assert!((1..=lines).contains(&error.line), "{error}"),
            Ok(history) => {
                let all = &history.operations.all;
                let is_complete = all.len() == 2 && all.iter().any(|read| !read.answered.is_nil());
                prop_assert!(is_complete || history.source.notices != read(sample.as_bytes())?.source.notices);
            }
        }
    }

    #[test]
    fn values_survive_json_and_edn((written, value) in values()) {
        prop_assert_eq!(&json::parse(written.to_string().as_bytes())?, &value);
        prop_assert_eq!(edn(&value.to_string()), value);
    }

    #[test]
    fn numbers_are_equal_only_if_their_digits_are(number in any::<u128>(), shift in 1..128_u32, exponent in -400..400) {
        let number = (number >> shift) + 1;
        let parse = |text: String| {
            assert_eq!(json::parse(text.as_bytes()), Ok(edn(&text)));
            edn(&text)
        };
        let decimal = parse(format!("{number}e{exponent}"));
        prop_assert_ne!(parse(number.to_string()), parse((number + 1).to_string()));
        prop_assert_ne!(&decimal, &parse(format!("{}e{exponent}", number + 1)));
        prop_assert_eq!(&decimal, &parse(format!("{number}0.0E{}", exponent - 1)));
        prop_assert_eq!(&decimal, &parse(decimal.to_string()));
    }

    #[test]
    fn a_merged_operation_precedes_another_only_if_it_returns_before_the_call(
        spans in vec((0..8, 0..4, 0..2_usize), 1..8),
    ) {
        let mut files = [String::new(), String::new()];
        for (id, (call, length, file)) in spans.iter().enumerate() {
            let (call, end) = (format!("1700000000.00000000{call:02}"), call + length);
            files[*file] += &format!("{{:f :write :input {id} :call {call} :return 1700000000.00000000{end:02}}}\n");
        }
        let mut history = History::default();
        for file in files {
            history.merge("file".into(), read(file.as_bytes())?)?;
        }
        history.finish_merge()?;
        let all = &history.operations.all;
        prop_assert_eq!(all.len(), spans.len());
        for (first, second) in all.iter().flat_map(|first| all.iter().map(move |second| (first, second))) {
            let span = |id: &Value| spans[id.as_int().unwrap() as usize];
            let (call, length, _) = span(&first.asked);
            prop_assert_eq!(first.ended < second.invoked, call + length < span(&second.asked).0);
        }
    }
}

#[test]
fn every_truncation_of_a_collection_or_of_gzip_is_refused() {
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), Default::default());
    gzip.write_all(SAMPLES[3].as_bytes()).unwrap();
    let gzip = gzip.finish().unwrap();
    for bytes in SAMPLES[..3]
        .iter()
        .map(|text| text.as_bytes())
        .chain([&gzip[..]])
    {
        assert_eq!(read(bytes).unwrap().operations.all.len(), 2);
        for length in 1..bytes.len() {
            assert!(
                read(&bytes[..length]).is_err(),
                "{}",
                bytes[..length].escape_ascii()
            );
        }
    }
}

#[test]
fn deep_nesting_is_refused() {
    for (start, level) in [
        ("{\"value\":", "["),
        ("{:value ", "[[[[[[[[[[[[[[[[#_"),
        ("{:value ", "#a "),
    ] {
        let error = read((start.to_string() + &level.repeat(10_000)).as_bytes()).unwrap_err();
        assert!(error.what.contains("nested"), "{error}");
    }
}
