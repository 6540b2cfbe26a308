//! Checks the commands' `-o json` output and exit statuses against a real cluster.
//!
//! A fact is a field with its type (`put apple 3: .pair.epoch number`) or a status. Fields may be added, but never
//! removed.

use crate::{asked::ask, facts, real};
use serde_json::Value;
use std::collections::BTreeSet;

/// One command per line, run in order. `ID` is a request id that the test creates, and `STORE` is the store id of node
/// 3.
const COMMANDS: &str = "
session new
put apple 3 --request-id ID
put apple 3 --request-id ID
put apple 4 --if-absent
put apple 4 --request-id ID
get apple
get pear
put {7}a
delete apple
delete apple
txn
scan
scan --keys-only
request ID
request 01a20480-5567-7b5f-89b8-fa73fbb9dc77:1
log 0
orphans
conflicts list
conflicts show 0/01a20480-5567-7b5f-89b8-fa73fbb9dc77:1@1.2
import
export
session list
naming bind svc/a a:1 b:2 --lease-ms 60000
naming lookup svc/a
naming lookup svc/b
naming list
naming unbind svc/a
namespace create shop --shards 2 --copies 2
namespace create shop --shards 3
namespace create strict --shards 1 --copies 3 --mode in_sync --min-in-sync 2
namespace alter shop --copies 3
namespace list
namespace delete shop
get apple -n shop
put a 1 -n strict
cluster status
cluster nodes
cluster shards
cluster managers list
cluster managers remove 1
cluster verify 0
cluster transfer 0
cluster drain 3
cluster drain 3 --undo
cluster remove 3
cluster declare-lost 3 STORE
config show client
";

const TRANSACTION: &[u8] = br#"{"if": "absent", "key": "{7}n"}
{"op": "add", "key": "{7}n", "delta": 5}
{"op": "append", "key": "{7}t", "value": "xy"}
{"op": "get", "key": "{7}a"}
"#;
const LINES: &[u8] = br#"{"key": "i1", "value": "1"}
nonsense
{"op": "put", "key": "i1", "value": "2"}
"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; the gate's part `released` runs it"]
async fn outputs_and_exit_statuses_are_those_that_were_released() {
    let (cluster, _dir) = real::cluster(1, 3, &[]).await;
    let endpoints = cluster.endpoints().join(",");
    let made = [
        "namespace",
        "create",
        "default",
        "--shards",
        "1",
        "--if-not-exists",
    ];
    assert_eq!(ask(&endpoints, &made, b"").status, 0);
    let session = ask(&endpoints, &["session", "new"], b"");
    let id = format!("{}:1", session.stdout.trim());
    let nodes = ask(&endpoints, &["cluster", "nodes", "-o", "json"], b"");
    let nodes: Value = serde_json::from_str(&nodes.stdout).unwrap();
    let store = nodes["nodes"][2]["store_id"].as_str().unwrap();

    let mut facts = BTreeSet::new();
    for line in COMMANDS.lines().filter(|line| !line.is_empty()) {
        let words = line.split(' ').map(|word| match word {
            "ID" => &id,
            "STORE" => store,
            word => word,
        });
        let args: Vec<&str> = words.chain(["-o", "json"]).collect();
        let input = match args[0] {
            "txn" => TRANSACTION,
            "import" => LINES,
            _ => b"bytes",
        };
        let ended = ask(&endpoints, &args, input);
        facts.insert(format!("{line}: status {}", ended.status));
        for document in serde_json::Deserializer::from_str(&ended.stdout).into_iter() {
            let document: Value =
                document.unwrap_or_else(|error| panic!("{line}: {error}: {}", ended.stdout));
            fields(&format!("{line}: "), &document, &mut facts);
        }
    }
    assert_eq!(cluster.stop().await, Vec::<String>::new());
    facts::still_hold("outputs.txt", &facts);
}

/// Records the path and type of every field. A null value has no type.
fn fields(path: &str, value: &Value, facts: &mut BTreeSet<String>) {
    let kind = match value {
        Value::Null => return,
        Value::Bool(_) => "true or false",
        Value::Number(_) => "number",
        Value::String(_) => "text",
        Value::Array(items) => {
            for item in items {
                fields(&format!("{path}[]"), item, facts);
            }
            "list"
        }
        Value::Object(members) => {
            for (name, member) in members {
                facts.insert(format!("{path}.{name}"));
                fields(&format!("{path}.{name}"), member, facts);
            }
            return;
        }
    };
    facts.insert(format!("{path} {kind}"));
}
