//! Tests that all supported file formats give the same objects, and that errors name their line.

use super::*;
use crate::commands::text_input::TextInput;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::io::BufReader;
use understudy_client::v1::op::Kind;

/// An entry's number, its line, and its abbreviated operations or its error.
type Parsed = (u64, u64, Result<Vec<String>, String>);

fn parse_all(bytes: &[u8], key: Option<&str>, piece: usize) -> Vec<Parsed> {
    let key = key.map(str::to_string);
    let options = ReadOptions {
        key,
        ..ReadOptions::default()
    };
    parse_all_with(bytes, &options, piece)
}

fn parse_all_with(bytes: &[u8], reading: &ReadOptions, piece: usize) -> Vec<Parsed> {
    let mut parsed = Vec::new();
    let input = TextInput::new(BufReader::with_capacity(piece, bytes));
    read_each(input, reading, &mut |entry| {
        let ops = entry.ops.map(|ops| ops.into_iter().map(short).collect());
        parsed.push((entry.number, entry.line, ops));
        true
    });
    parsed
}

fn short(op: v1::Op) -> String {
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    match op.kind.unwrap() {
        Kind::Put(put) => format!("{}={}", text(&put.key), text(&put.value)),
        Kind::Delete(delete) => format!("{} new", text(&delete.key)),
        Kind::SetComponent(set) => {
            format!(
                "{}.{}={}",
                text(&set.key),
                text(&set.name),
                text(&set.value)
            )
        }
        other => format!("{other:?}"),
    }
}

/// Returns the operations of each entry. Panics on an invalid entry.
fn read(text: impl AsRef<[u8]>, key: Option<&str>) -> Vec<Vec<String>> {
    let parsed = parse_all(text.as_ref(), key, 64).into_iter();
    parsed
        .map(|(number, line, ops)| ops.unwrap_or_else(|why| panic!("{number} in {line}: {why}")))
        .collect()
}

/// Returns the line and error of each invalid entry.
fn refused(text: impl AsRef<[u8]>, key: Option<&str>) -> Vec<(u64, String)> {
    let parsed = parse_all(text.as_ref(), key, 64).into_iter();
    parsed
        .filter_map(|(_, line, ops)| Some((line, ops.err()?)))
        .collect()
}

#[test]
fn objects_are_the_same_as_lines_and_as_an_array_however_it_is_laid_out() {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let letters: Vec<char> = "ab\"\\,[]{}:\n\r\t ü€😀".chars().collect();
    for _ in 0..300 {
        let mut random_text = || {
            let length = rng.random_range(1..6);
            let letters = (0..length).map(|_| *letters.choose(&mut rng).unwrap());
            letters.collect::<String>()
        };
        let objects: Vec<(String, String)> =
            (0..5).map(|_| (random_text(), random_text())).collect();
        let json = |(key, value): &(String, String)| {
            serde_json::json!({ "key": key, "value": value }).to_string()
        };
        let texts: Vec<String> = objects.iter().map(json).collect();
        let expected: Vec<Vec<String>> = objects
            .iter()
            .map(|(key, value)| vec![format!("{key}={value}")])
            .collect();
        let blanks = ["", " ", "\n", "\r\n\t", "  \n"];
        let mut blank = || *blanks.choose(&mut rng).unwrap();
        let mut array = format!("{}[", blank());
        for (at, text) in texts.iter().enumerate() {
            let comma = if at > 0 { "," } else { "" };
            array += &format!("{comma}{}{text}{}", blank(), blank());
        }
        array += &format!("]{}", blank());
        let piece = rng.random_range(1..40);
        for text in [
            texts.join("\n"),
            texts.join("\r\n") + "\r\n",
            texts.join("\r"),
            texts.join("\n\n \n"),
            array,
        ] {
            let parsed = parse_all(text.as_bytes(), None, piece).into_iter();
            let ops: Vec<Vec<String>> = parsed.map(|(.., ops)| ops.unwrap()).collect();
            assert_eq!(ops, expected, "{text}");
        }
    }
}

#[test]
fn a_table_is_read_however_it_was_saved() {
    let expected = read(
        "id,name,price\na1,Apple,1.5\nb2,\"Pear, green\",12\n",
        Some("id"),
    );
    assert_eq!(expected[0], ["a1 new", "a1.name=Apple", "a1.price=1.5"]);
    assert_eq!(
        expected[1],
        ["b2 new", "b2.name=Pear, green", "b2.price=12"]
    );
    for text in [
        "id;name;price\r\na1;Apple;1,5\r\nb2;Pear, green;12\r\n",
        "id\tname\tprice\na1\tApple\t1,5\nb2\tPear, green\t12",
        "id,name,price\ra1,Apple,1.5\rb2,\"Pear, green\",12\r",
        "sep=;\nid;name;price\na1;Apple;1.5\nb2;Pear, green;12\n",
        "Fruit report;;\n;;\nid;name;price\na1;Apple;1,5\n;;\n\n   \nb2;Pear, green;12\n;;\n",
        "# Exported: today, by me\nID , name , price\n a1 , Apple , 1.5\n\"b2\", \"Pear, green\" ,12,\n",
        "id,name,price,\na1,Apple,1.5,\nb2,\"Pear, green\",12,\n",
    ] {
        assert_eq!(read(text, Some("id")), expected, "{text}");
        let marked = format!("\u{feff}{text}");
        assert_eq!(read(&marked, Some("id")), expected, "{text}");
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(read(utf16, Some("id")), expected, "{text}");
    }
    // A `key` column needs no flag, and `value` becomes the object's plain value.
    assert_eq!(
        read("Key;Value\na;\" 1,5 \"\nb;\nc;\"x\"\"y\nz\"\n", None),
        [["a= 1,5 "], ["b="], ["c=x\"y\nz"]]
    );
    assert_eq!(read("", Some("id")).len() + read("\n\n", None).len(), 0);
    // A two-line title, and an untitled column such as an index.
    assert_eq!(
        read("Fruit;;\nkey;\"price\n(EUR)\";day\na;1;2\n", None),
        [["a new", "a.price (EUR)=1", "a.day=2"]]
    );
    assert_eq!(read("\n\tkey\tvalue\n\ta\t1\n", None), [["a=1"]]);
}

#[test]
fn only_unambiguous_decimal_commas_are_converted() {
    let read = |separator: &str, cell: &str| {
        let text = format!("key{separator}value\nk{separator}{cell}\n");
        let around = ReadOptions {
            quotes: Some(Quotes::Around),
            ..ReadOptions::default()
        };
        let (.., ops) = parse_all_with(text.as_bytes(), &around, 64).pop().unwrap();
        ops.map(|ops| ops[0][2..].to_string()).map_err(drop)
    };
    for (cell, semicolons, tabs) in [
        ("12,5", Ok("12.5"), Ok("12.5")),
        ("-1.234,50", Ok("-1234.50"), Ok("-1234.50")),
        ("1\u{a0}234,5", Ok("1234.5"), Ok("1234.5")),
        ("1 234,5", Ok("1234.5"), Ok("1234.5")),
        ("1,234", Ok("1.234"), Err(())),
        ("0,125", Ok("0.125"), Ok("0.125")),
        ("1,2,3", Ok("1,2,3"), Ok("1,2,3")),
        ("12.34,5", Ok("12.34,5"), Ok("12.34,5")),
        ("a,5", Ok("a,5"), Ok("a,5")),
        ("\"1,234\"", Ok("1,234"), Ok("1,234")),
        ("1.5", Ok("1.5"), Ok("1.5")),
        ("1.234", Ok("1.234"), Ok("1.234")),
    ] {
        assert_eq!(read(";", cell), semicolons.map(str::to_string), "{cell}");
        assert_eq!(read("\t", cell), tabs.map(str::to_string), "{cell}");
    }
}

#[test]
fn an_ambiguous_number_is_reported_wherever_it_stands() {
    let lines = |rows: &str| -> Vec<u64> {
        let errors = refused(format!("key;a;b\n{rows}"), None).into_iter();
        errors.map(|(line, _)| line).collect()
    };
    assert_eq!(
        lines("k;1.250;x\nl;x;-7.000\nm;2,50;x\nn;3.100;x"),
        [2, 3, 5]
    );
    assert_eq!(lines("k;1.250;2,50"), [2]);
    assert_eq!(lines("k;1,250;x\nl;2.50;x\nm;3,100;x"), [2, 4]);
    for evidence in ["1,234,567", "$3.50", ".75", "(2.5%)"] {
        assert_eq!(lines(&format!("k;1,250;x\nl;{evidence};x")), [2]);
        assert_eq!(lines(&format!("k;1,250;{evidence}")), [2]);
    }
    for evidence in ["1.234.567", "3,50 €"] {
        assert_eq!(lines(&format!("k;1.250;x\nl;{evidence};x")), [2]);
    }
    for clear in [
        "k;1.250;x\nl;2.5;x",
        "k;1,250;1.5\nl;2,5;x",
        "k;1,250;x",
        "k;1.250;10.100.200.100",
        "k;\"1.250\";2,5",
        "1.250;2,5;x",
    ] {
        assert!(lines(clear).is_empty(), "{clear}");
    }
    let many = refused(format!("key;a\n{}l;2,5", "k;1.250\n".repeat(5_000)), None);
    assert!(many.len() == 100 && many[99].1.contains("4900 later numbers"));
}

#[test]
fn a_key_flag_does_not_turn_operations_and_exported_objects_into_text() {
    for own in [
        r#"{"op": "add", "key": "a", "delta": 10}"#,
        r#"{"key": "a", "value": {"counter": 5}}"#,
        r#"{"key": "a", "components": [{"name": "n", "value": "1"}]}"#,
    ] {
        assert!(refused(own, None).is_empty(), "{own}");
        assert!(refused(own, Some("key"))[0].1.contains("without --key"));
    }
    let condition = Ok(r#"{"if": "absent", "key": "a"}"#.to_string());
    let entry = Entry::parse(1, 1, condition, Some("key"));
    assert_eq!(entry.kind, super::Kind::Condition);
    let foreign = r#"{"key": "a", "value": "1"}
{"key": "b", "op": "login"}"#;
    assert_eq!(
        read(foreign, Some("key")).concat(),
        ["a=1", "b new", "b.op=login"]
    );
}

#[test]
fn a_condition_is_recognised_however_it_is_damaged() {
    let is_condition = |bytes: &[u8]| {
        let mut kinds = Vec::new();
        read_each(bytes, &ReadOptions::default(), &mut |entry| {
            kinds.push(entry.kind);
            true
        });
        kinds == [super::Kind::Condition]
    };
    let long = format!(
        r#"{{"if": "value", "value": "{}"}}"#,
        "x".repeat(ENTRY_BYTES_MAX)
    );
    for damaged in [
        &b"{\"if\": \"value\", \"key\": \"a\", \"value\": \"M\xfcller\"}"[..],
        b"{'if': 'absent', 'key': 'a'}",
        b"{key: \"a\", if: \"absent\"}",
        b"{\"If\": \"absent\", \"key\": \"a\"}",
        b"{\"when\": \"at_least\", \"key\": \"a\", \"bound\": 1}",
        "{\u{201c}if\u{201d}: \u{201c}absent\u{201d}}".as_bytes(),
        long.as_bytes(),
    ] {
        assert!(is_condition(damaged) && is_condition(&[b"[", damaged, b"]"].concat()));
    }
    for other in [
        &b"{\"key\": \"a\", \"value\": \"caf\xe9, {\\\"if\\\": 1}\"}"[..],
        b"{\"key\": \"if\", \"motif\": \"if: \"}",
    ] {
        assert!(!is_condition(other));
    }
}

#[test]
fn no_deleted_character_or_line_break_hides_a_condition() {
    let has_condition = |text: &str, key: Option<&str>| {
        let text = format!("{{\"key\": \"a\", \"value\": \"1\"}}\n{text}\n");
        let options = ReadOptions {
            key: key.map(String::from),
            ..ReadOptions::default()
        };
        let mut is_found = false;
        read_each(text.as_bytes(), &options, &mut |entry| {
            is_found |= entry.kind == super::Kind::Condition;
            true
        });
        is_found
    };
    let whole = r#"{"key": "lock", "if": "absent"}"#;
    let name = whole.find("if").unwrap();
    let mut damaged = vec![whole.replace('"', "\\\""), whole.replace(':', "=")];
    for at in (0..whole.len()).filter(|at| !(name..name + 2).contains(at)) {
        damaged.push(format!("{}{}", &whole[..at], &whole[at + 1..]));
        damaged.push(format!("{}\n{}", &whole[..at], &whole[at..]));
    }
    for key in [None, Some("key")] {
        // With --key, a valid object may have any fields.
        let is_row = |text: &str| key.is_some() && super::fields(text).is_ok();
        for text in damaged.iter().filter(|it| !is_row(it)) {
            assert!(has_condition(text, key), "{text} with the key {key:?}");
        }
        assert!(!has_condition(
            r#"{"key": "a", "motif": "as if it were bound"#,
            key
        ));
    }
}

#[test]
fn several_fields_form_one_key() {
    let item = r#"{"c": {"S": "{a}"}, "o": {"N": "7"}, "n": {"N": "5"}}"#;
    for text in [
        "o,C,n\n7,{a},5",
        r#"{"c": "{a}", "o": {"$numberInt": "7"}, "n": 5}"#,
        item,
        &format!(r#"{{"Item": {item}}}"#),
    ] {
        assert_eq!(
            read(text, Some("c,o")),
            [["{a}/7 new", "{a}/7.n=5"]],
            "{text}"
        );
    }
    for text in ["c,o;value\na;5", r#"{"c,o": "a", "value": 5}"#] {
        assert_eq!(read(text, Some("c,o")), [["a=5"]], "{text}");
    }
    for text in ["c,o,n\na,,5", r#"{"c": "a", "n": 5}"#] {
        assert!(refused(text, Some("c,o"))[0].1.contains("'o'"), "{text}");
    }
}

#[test]
fn a_cell_is_taken_as_it_is_written_or_its_row_is_refused() {
    // Line breaks inside quotes, and a quote inside an unquoted cell.
    let text = "key,value\r\na,\"x\r\ny\rz\nw\"\r\nb,12\" wide\r\nc,\"\"\r\n";
    let expected = [["a=x\r\ny\rz\nw"], ["b=12\" wide"], ["c="]];
    assert_eq!(read(text, None), expected);

    let rows = [
        (r#""HC 73 BOX 95, "D"""#, 5),
        (r#""a "quoted" word""#, 5),
        (r#""say \"hi there\" now""#, 5),
        (r#""12" monitor""#, 5),
        (r#""a"b"#, 2),
        (r#""a "b", c"#, 2),
    ];
    for (cell, read) in rows {
        let text = format!("key,value\nk,{cell}\nl,fine\nm,rest\"\nn,\"also fine\"\no,good\n");
        let parsed = parse_all(text.as_bytes(), None, 64);
        let why = parsed[0].2.as_ref().unwrap_err();
        assert!(parsed[0].1 == 2 && why.contains("written twice"), "{why}");
        // If the row may continue on the next line, that line is not parsed as a new row.
        assert_eq!(parsed.len(), read, "{cell}: {parsed:?}");
        if read == 5 {
            assert!(
                parsed[2].2.as_ref().unwrap_err().contains("line 2"),
                "{parsed:?}"
            );
            let good = [1, 3, 4].map(|at| parsed[at].2.clone().unwrap().concat());
            assert_eq!(good, ["l=fine", "n=also fine", "o=good"]);
        } else {
            assert!(
                parsed[1].2.as_ref().unwrap_err().contains("not certain"),
                "{parsed:?}"
            );
        }
    }
}

#[test]
fn the_header_or_the_flag_decides_the_meaning_of_quotes_in_tsv() {
    let read = |text: &str, quotes| {
        let reading = ReadOptions {
            quotes,
            ..ReadOptions::default()
        };
        let parsed = parse_all_with(text.as_bytes(), &reading, 64);
        let ops = parsed.into_iter().map(|(_, line, ops)| match ops {
            Ok(ops) => ops.concat(),
            Err(why) => format!("{line}: {}", &why[why.len() - 12..]),
        });
        ops.collect::<Vec<_>>()
    };
    let plain = "key\tvalue\na\t5\" pipe\nb\t\"x\" y\nc\t1\n";
    assert_eq!(read(plain, None), ["a=5\" pipe", "3: uotes around"]);
    let as_text = ["a=5\" pipe", "b=\"x\" y", "c=1"];
    assert_eq!(read(plain, Some(Quotes::Text)), as_text);
    let exact = read("key\tvalue\na\t 1,5 \n", Some(Quotes::Text));
    assert_eq!(exact, ["a= 1,5 "]);
    let quoted = "\"key\"\t\"value\"\n\"a\"\t\"x\"\"y\tz\"\n";
    assert_eq!(read(quoted, None), ["a=x\"y\tz"]);
}

#[test]
fn foreign_numbers_keep_all_their_digits() {
    let text = "{\"id\": 123456789012345678901, \"n\": 0.10}\n{\"id\": 123456789012345678902, \"n\": 1e999}\n";
    let expected = [
        ["123456789012345678901 new", "123456789012345678901.n=0.10"],
        ["123456789012345678902 new", "123456789012345678902.n=1e999"],
    ];
    assert_eq!(read(text, Some("id")), expected);
    let twice = r#"{"key": "a", "value": "1", "value": "2"}"#;
    assert!(refused(twice, None)[0].1.contains("there twice"));
}

#[test]
fn foreign_objects_are_loaded_with_the_named_key_field() {
    let text = r#"[{"id": 7, "name": "Apple", "tags": ["a"], "gone": null},
        {"id": "b", "value": "1"}, {"name": "x"}]"#;
    let parsed = parse_all(text.as_bytes(), Some("id"), 8);
    let first = ["7 new", "7.name=Apple", "7.tags=[\"a\"]"].map(str::to_string);
    assert_eq!(parsed[0], (1, 1, Ok(first.to_vec())));
    assert_eq!(parsed[1], (2, 2, Ok(vec!["b=1".to_string()])));
    assert!(
        parsed[2]
            .2
            .as_ref()
            .unwrap_err()
            .contains("'id' is missing")
    );
}

#[test]
fn an_invalid_entry_names_its_line_and_does_not_affect_others() {
    let wrong = |text: &str, key| {
        let mut refused = refused(text, key);
        assert_eq!(refused.len(), 1, "{text}: {refused:?}");
        refused.remove(0)
    };
    let good = r#"{"key": "a", "value": "1"}"#;
    let lines = format!("\nnonsense\n{good}\n");
    assert_eq!(wrong(&lines, None).0, 2);
    assert_eq!(parse_all(lines.as_bytes(), None, 64).len(), 2);
    let array = format!("[\n{good},\n{{\"key\": 1}},\n{good}\n]");
    assert_eq!(wrong(&array, None).0, 3);
    assert_eq!(parse_all(array.as_bytes(), None, 64).len(), 3);
    let assert_error = |text: &str, key, line: u64, what: &str| {
        let (at, why) = wrong(text, key);
        assert!(at == line && why.contains(what), "{text}: {at}: {why}");
    };
    assert_error(&format!("[{good}"), None, 1, "has no end");
    assert_error(&format!("[{good}]\nx"), None, 2, "after the end");
    assert_error(&format!("[{good},,{good}]"), None, 1, "before a comma");
    assert_error(
        "id;name\na;b\n",
        None,
        1,
        "name the column of the keys with --key",
    );
    assert_error("id;name\na;b\n", Some("nr"), 1, "there are id, name");
    assert_error(
        "id;name\na;b\nc;d;e\n",
        Some("id"),
        3,
        "has 3 cells, the header 2",
    );
    assert_error(
        "id;name\na;b\nTotal\n",
        Some("id"),
        3,
        "has 1 of the header's 2 cells",
    );
    assert_error("id;name\n\n;b\n", Some("id"), 3, "is the key");
    assert_error("id;name;\na;b;c\n", Some("id"), 2, "no title");
    assert_error("id;n;n\na;b;c\n", Some("id"), 1, "there twice");
    assert_error("id;name\na;b\nc;\"d\ne;f\n", Some("id"), 3, "not closed");
    assert_error(
        "key;value\na;1,5\nb;1.234\n",
        None,
        3,
        "a decimal point or thousands",
    );
    assert_error(
        &format!("// by me\n[\n{good}]"),
        None,
        2,
        "below other text",
    );
    let latin: [(&[u8], u64); 3] = [
        (b"id;name\na;caf\xe9\nb;c\n", 2),
        (b"id;name\na;\"b\ncaf\xe9\"\nb;c\n", 2),
        (b"id;caf\xe9\na;b\nb;c\n", 1),
    ];
    for (text, line) in latin {
        let refused = refused(text, Some("id"));
        assert!(
            refused.len() == 1 && refused[0].0 == line && refused[0].1.contains("UTF-8"),
            "{refused:?}"
        );
        let all = parse_all(text, Some("id"), 64);
        assert_eq!(all.len(), if line == 1 { 1 } else { 2 }, "{all:?}");
    }
}

#[tokio::test]
async fn read_ahead_is_limited_by_the_byte_budget() {
    let text = "{\"key\": \"a\", \"value\": \"12345\"}\n".repeat(3);
    let size = parse_ops(text.lines().next().unwrap(), None).unwrap()[0].encoded_len() as u32;
    let budget = ByteBudget::new(2 * size - 1);
    let (read, mut entries) = mpsc::channel(3);
    let reading = budget.clone();
    let as_it_is = ReadOptions::default();
    std::thread::spawn(move || super::read(text.as_bytes(), &as_it_is, &reading, &read));
    for number in 1..=3 {
        let (entry, held) = entries.recv().await.unwrap();
        assert_eq!(entry.number, number);
        assert!(budget.free.available_permits() < size as usize);
        drop(held);
    }
    assert!(entries.recv().await.is_none());
}

#[test]
fn random_input_parses_the_same_with_any_buffer_size() {
    let mut rng = ChaCha8Rng::seed_from_u64(2);
    let parts = [
        "key", "value", ",", ";", "\"", "\n", "\r", "[", "]", "{", "}", "a", "\\", "1,5",
        "\u{feff}", "\0", "é", " ",
    ];
    for _ in 0..3_000 {
        let length = rng.random_range(0..30);
        let mut bytes: Vec<u8> = (0..length)
            .flat_map(|_| parts.choose(&mut rng).unwrap().bytes())
            .collect();
        if rng.random_range(0..4) == 0 {
            bytes.push(rng.random());
        }
        let key = [None, Some("a")][rng.random_range(0..2)];
        let all = parse_all(&bytes, key, 4_096);
        assert_eq!(
            parse_all(&bytes, key, rng.random_range(1..5)),
            all,
            "{bytes:?}"
        );
        let numbers: Vec<u64> = all.iter().map(|(number, ..)| *number).collect();
        let rises = numbers.windows(2).all(|two| two[0] < two[1]);
        assert!(
            rises || all.last().unwrap().2.is_err(),
            "{numbers:?}: {bytes:?}"
        );
    }
}

#[test]
fn the_keys_of_other_stores_are_decoded() {
    let loaded = |text: &str, key| read(text, key).concat().join(" ");
    for (id, key) in [
        (r#"{"$oid": "65a1"}"#, "65a1"),
        (r#"{"$numberLong": "7"}"#, "7"),
        (r#"{"$date": {"$numberLong": "12"}}"#, "12"),
        (r#"{"$binary": {"base64": "aWQ=", "subType": "00"}}"#, "id"),
        (r#"{"base64": "aWQ="}"#, "id"),
        (r#""{\"$oid\":\"a\"}""#, r#"{"$oid":"a"}"#),
    ] {
        let line = format!(r#"{{"_id": {id}, "value": 5}}"#);
        assert_eq!(loaded(&line, Some("_id")), format!("{key}=5"));
    }
    let item = r#"{"id": {"S": "a"}, "b": {"B": "aWQ="}, "l": {"SS": ["x"]}, "n": {"N": "1.10"}, "z": {"NULL": true}}"#;
    for line in [item.to_string(), format!(r#"{{"Item": {item}}}"#)] {
        let expected = r#"a new a.b=id a.l={"SS":["x"]} a.n=1.10"#;
        assert_eq!(loaded(&line, Some("id")), expected);
    }
    let etcd = r#"[{"key": "Zm9v", "create_revision": 2, "mod_revision": 2, "version": 1, "value": "YmFy"},
        {"key": "aWQ=", "create_revision": 3, "mod_revision": 3, "version": 1}]"#;
    for key in [None, Some("key")] {
        assert_eq!(loaded(etcd, key), "foo=bar id=");
    }
    assert_eq!(loaded("REDIRECT,value\na,1", Some("REDIRECT")), "a=1");
}

#[test]
fn an_export_of_another_store_that_cannot_be_loaded_gets_one_error_with_advice() {
    let etcdctl = r#"{"header": {"revision": 2}, "kvs": [{"key": "Zm9v"}], "count": 1}"#;
    let scan = r#"{"Items": [{"id": {"S": "a"}}], "Count": 1}"#;
    for (text, key, advice) in [
        (r#"{"key": "a", "value": 5}"#, None, "--key key"),
        (r#"{"_id": {"$oid": "65"}, "a": 1}"#, None, "--key _id"),
        (r#"{"_id": {"a": 1, "b": 2}, "c": 1}"#, Some("_id"), "--key"),
        (r#"{"Item": {"id": {"S": "a"}}}"#, None, "--key"),
        (r#"{"db": 0, "key": "a", "value": "1"}"#, None, "--key key"),
        (r#"{"name": "a", "n": 1}"#, Some("id"), "has: n, name"),
        (etcdctl, None, "etcd copy"),
        (etcdctl, Some("key"), ".kvs[]"),
        (scan, Some("id"), ".Items[]"),
        (
            "{\n \"a\": [\n{\"id\": 1, \"b\": 2}\n]\n}",
            Some("id"),
            "jq -c",
        ),
        ("REDIS0011 redis-ver", None, "Redis"),
        ("*2\r\n$6\r\nSELECT\r\n$1\r\n0\r\n", None, "Redis"),
    ] {
        let parsed = parse_all(text.as_bytes(), key, 3);
        let [(_, 1, Err(why))] = parsed.as_slice() else {
            panic!("{text}: {parsed:?}");
        };
        assert!(why.contains(advice), "{text}: {why}");
    }
}
