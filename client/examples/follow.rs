//! Prints a shard's request log as it grows, and resumes after errors. Needs a cluster with a namespace `shop`.

use std::collections::BTreeMap;
use understudy_client::{Client, Error, Follow, LogEvent, LogPosition};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let client = Client::connect(["http://127.0.0.1:7420"]).await?;
    let mut log = client.namespace("shop").request_log(0).follow();
    // The last position read in each epoch, for finding the divergence point after a failover.
    let mut ends = BTreeMap::new();
    loop {
        if let Some(at) = log.cursor() {
            ends.insert(at.epoch, at);
        }
        match log.next().await {
            Ok(Some(LogEvent::Record(record))) => {
                let position = record.pair.unwrap_or_default();
                let (ops, objects) = (record.ops.len(), record.changes.len());
                println!(
                    "{}.{}: {ops} operations, {objects} objects",
                    position.epoch, position.version
                );
            }
            Ok(Some(LogEvent::Gap { first_version })) => {
                println!("records before version {first_version} are no longer kept");
            }
            // Only a filtered log sends this: the cursor advances although no record matches.
            Ok(Some(LogEvent::Progress { through })) => println!("scanned up to {through}"),
            Ok(None) => return Ok(()),
            // The reader keeps its cursor, so the next call resumes there.
            Err(Error::Unavailable(error)) => eprintln!("waiting: {error}"),
            // A failover removed the last records read. Undo them in any copy of the log, and resume at the divergence
            // point.
            Err(error) => match Follow::cut_of(&error) {
                Some(cut) => {
                    ends.retain(|epoch, _| *epoch <= cut.epoch);
                    let shared = ends.values().map(|end: &LogPosition| (*end).min(cut)).max();
                    let shared = shared.unwrap_or(LogPosition::ZERO);
                    println!("records after {shared} were rolled back");
                    log = log.after(shared);
                }
                None => return Err(error),
            },
        }
    }
}
