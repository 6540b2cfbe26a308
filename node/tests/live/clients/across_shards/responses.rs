//! Checks results that are omitted, and the reason of a failed bound.

use super::*;

pub fn additions_can_omit_their_result(bank: &Bank) {
    let fees = key_in("fees", 3);
    let single = bank.ask(&format!("add {fees} 2 --no-result")).stdout;
    assert!(single.trim_end().ends_with(" -"), "{single}");
    let fee = json!({"op": "add", "key": fees, "name": "", "delta": 2, "no_result": true});
    let debit = json!({"op": "add", "key": key_in("debtor", 4), "delta": -2});
    let written = &bank.run(&["txn"], &format!("{fee}\n{debit}"))[0];
    assert_eq!(
        written["results"],
        json!([{"object": null}, {"counter": -2}])
    );
    assert_eq!(
        bank.run(&["get", &fees], "")[0]["objects"][0]["value"]["counter"],
        4
    );
    let log = bank.run(&["log", "3"], "");
    assert_eq!(log.iter().filter(|it| it["ops"][0] == fee).count(), 2);
}

/// A lookup that fences may stop the transfer. Otherwise it reports both parts of an applied transfer.
pub fn a_lookup_during_a_transfer_reports_true_fates(bank: &Bank) {
    let add = |name, shard| json!({"op": "add", "key": key_in(name, shard), "delta": 0});
    let body = json!({"ops": [add("race/a", 1), add("race/b", 7)]}).to_string();
    for round in 0..40 {
        let key = format!("race-{round}");
        let head = format!("POST /v1/bank/transactions HTTP/1.1\r\nIdempotency-Key: {key}");
        let transfer = bank.send("node-1", &head, &body);
        std::thread::sleep(Duration::from_micros(200 * round));
        let parts = bank.fates(&key);
        let fates = parts.as_array().into_iter().flatten();
        let fates = Vec::from_iter(fates.map(|it| it["fate"].as_str().unwrap()));
        assert!(!fates.contains(&"unreachable"), "{parts}");
        assert_ne!(fates, ["applied"], "{parts}");
        body_of(transfer);
    }
}

pub fn a_bound_on_bytes_names_the_wrong_kind(bank: &Bank) {
    let text = key_in("text", 6);
    bank.run(&["put", &text, "500"], "");
    let failed = bank.ask(&format!(
        "add {text} -1 --if-at-least 1 --idempotency-key text -o json"
    ));
    assert_eq!(failed.status, 4);
    assert!(failed.stderr.contains("not a counter"), "{}", failed.stderr);
    let log = bank.run(&["log", "6"], "");
    for outcome in [
        &serde_json::from_str(&failed.stdout).unwrap(),
        &bank.run(&["request", "--idempotency-key", "text"], "")[0]["found"][0],
        &log.iter().rfind(|it| it["kind"] == "request").unwrap()["outcome"],
    ] {
        assert_eq!(outcome["outcome"], "condition_failed");
        assert_eq!(outcome["failed"], "wrong_kind");
    }
    let too_low = bank.ask("add absent -1 --if-at-least 1 -o json");
    assert!(too_low.status == 4 && !too_low.stdout.contains("wrong_kind"));
}

pub async fn an_unknown_position_is_omitted(bank: &Bank) {
    let lines = [payer(), payee()].map(|key| {
        let set = json!({"op": "set", "key": key, "name": "note", "value": "new"});
        format!("{set}\n{}\n", json!({"op": "get", "key": key}))
    });
    let results = &bank.run(&["txn"], &lines.concat())[0]["results"];
    let stored = &bank.run(&["get", &payer(), &payee()], "")[0]["objects"];
    assert_eq!(results[1]["object"]["pair"], stored[0]["pair"]);
    let of_participant = &results[3]["object"];
    assert_eq!(of_participant.get("pair"), None);
    assert_eq!(of_participant["components"][0], stored[1]["components"][0]);
    assert_eq!(of_participant["components"][1].get("pair"), None);
    for key in [&payee(), "absent"] {
        assert_eq!(bank.ask(&format!("delete {key} --if-pair 0.0")).status, 4);
    }

    let mut request = transfer("position", 1);
    let kind = Some(op::Kind::Get(op::Get {
        key: payee().into(),
    }));
    request.ops.push(v1::Op { kind });
    let response = bank.objects("node-1").await.execute(request).await.unwrap();
    let result = response.into_inner().outcome.unwrap().results.remove(2);
    let Some(v1::op_result::Kind::Object(found)) = result.kind else {
        panic!("{result:?}");
    };
    let object = found.object.unwrap();
    assert_eq!((object.pair, object.components[0].pair), (None, None));
}
