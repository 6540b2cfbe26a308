//! The workloads of the protocol benchmarks.

pub mod trio;

use understudy_proto::ShardId;
use understudy_protocol::record::EncodedRecord;
use understudy_protocol::testing::History;

/// Returns the record of a 256-byte put that overwrites a value.
pub fn record() -> EncodedRecord {
    let mut history = History::new(ShardId(1));
    history.start_epoch();
    for byte in [1, 2] {
        history.put("user:000000017", vec![byte; 256]);
    }
    history.records.pop().expect("it was logged")
}
