//! Tests the commands, the status and the metrics around the namespace setting `--transactions`.

use super::*;
use crate::cluster;
use serde_json::{Value, json};

fn document(cluster: &LocalCluster, command: &str) -> Value {
    serde_json::from_str(&run(cluster, &format!("{command} -o json"), 0).stdout).unwrap()
}

#[track_caller]
fn assert_refused(cluster: &LocalCluster, command: &str, status: i32, why: &str) {
    let stderr = run(cluster, command, status).stderr;
    assert!(stderr.contains(why), "{command}: {stderr}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; run by the gate's live part"]
async fn transactions_are_turned_on_for_good_and_shown_to_the_operator() {
    let (cluster, _dir) = cluster::cluster(1, 1, &[]).await;
    let create = "namespace create bank --shards 2 --copies 1 --min-in-sync 1";
    assert_eq!(document(&cluster, create)["transactions"], false);
    run(&cluster, "cluster wait --timeout 90", 0);
    assert!(document(&cluster, "cluster status")["transactions_in_doubt"].is_null());
    let lazy = "namespace create other --transactions";
    assert_refused(&cluster, lazy, 2, "only in mode in_sync");
    let early = "namespace alter bank --transactions";
    assert_refused(&cluster, early, 1, "change the mode first");

    // A client that already has the route learns of the setting.
    let client = crate::serving::client(&cluster, TIMEOUT).await;
    let bank = client.namespace("bank");
    assert!(!bank.route().await.unwrap().transactions);
    let both = "namespace alter bank --mode in_sync --transactions";
    for command in [both, both, "namespace alter bank --dedup-entries 500"] {
        let altered = document(&cluster, command);
        assert_eq!(altered["transactions"], true, "{command}");
        assert_eq!(altered["shards_changing_mode"], 0, "{command}");
    }
    let polling = Polling::every_ms(100, TIMEOUT);
    while !bank.route().await.unwrap().transactions {
        pause!(polling, "the route lacks the setting");
    }
    let back = "namespace alter bank --mode lazy";
    assert_refused(&cluster, back, 1, "cannot become lazy");
    let list = run(&cluster, "namespace list", 0).stdout;
    assert!(list.contains("in_sync,transactions"), "{list}");

    let none = json!({ "count": 0, "oldest_ms": 0 });
    let polling = Polling::every_ms(100, TIMEOUT);
    while document(&cluster, "cluster status")["transactions_in_doubt"] != none {
        pause!(polling, "the status lacks the transactions");
    }
    let series = r#"understudy_transactions_in_doubt{namespace="bank"} 0.0"#;
    until_metric(&cluster, series).await;
    let preview = run(&cluster, "cluster promote 0 --to 1 --force -n bank", 0);
    assert!(preview.stderr.contains("half applied in namespace bank"));
}
