//! The product's settings and constants, as far as a forecast needs them.
//!
//! The functions read the product's own definitions. The constants are defined in crates that this one must not depend
//! on, so they are copies. A test compares each copy with its original.

use understudy_proto::{ClientId, RequestId, Sequence};
use understudy_protocol::tables::{
    ClusterSettings, Command, Envelope, NamespaceSettings, Refusal, Tables,
};
use understudy_protocol::time::Duration;

/// The interval at which a data thread ticks the replicas that have a timer running.
pub const TICK_MS: u64 = 10;
/// The number of messages after which a data thread steps its replicas, however many more are ready.
pub const EVENT_INTERVAL: u32 = 61;
/// The longest delay of a background message.
pub const BATCH_DELAY_MS: u64 = 5;
/// The longest delay of a background write.
pub const BACKGROUND_MAX_MS: u64 = 5;
/// The longest time that a round waits for more writes.
pub const LINGER_MAX_MS: u64 = 5;
/// A store is under load while `LOADED_BATCHES` writes overlap, on average over `LOAD_ROUNDS` rounds.
pub const LOADED_BATCHES: usize = 4;
pub const LOAD_ROUNDS: usize = 8;
/// The data threads end their round when it has this many writes, or this age.
pub const ROUND_BATCHES_ENOUGH: usize = 48;
pub const ROUND_WAIT_MAX_MS: u64 = 3;
/// A round is no larger than what the disk syncs in this time, but may always have `ROUND_KIB_MIN`.
pub const SYNC_TARGET_MS: u64 = 200;
pub const ROUND_KIB_MIN: u64 = 256;
/// The first and the longest delay before a client retries.
pub const BACKOFF_FIRST_MS: u64 = 10;
pub const BACKOFF_MAX_MS: u64 = 500;
/// The age at which log records are deleted.
pub const LOG_AGE_HOURS: u64 = 24;

/// Returns the number of data threads of a node.
pub fn data_threads(cores: u64) -> u64 {
    cores.div_ceil(2)
}

pub fn heartbeat_interval() -> Duration {
    ClusterSettings::default().heartbeat_interval
}

/// Returns the time without heartbeats after which a node's shards fail over.
pub fn down_after() -> Duration {
    ClusterSettings::default().down_after()
}

/// Creates the namespace in empty tables of the managers, and returns their refusal if there is one.
pub fn check_namespace(settings: NamespaceSettings) -> Result<(), Refusal> {
    let envelope = Envelope {
        id: RequestId {
            client: ClientId(1),
            sequence: Sequence(1),
        },
        command: Command::CreateNamespace {
            name: "forecast".to_string(),
            shards: 1,
            settings,
        },
    };
    Tables::default().apply(1, &envelope).response.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods)] // Tests may do I/O.
    fn every_copy_equals_its_original() {
        let ms = |name: &str, ms: u64| format!("{name}: Duration = Duration::from_millis({ms});");
        let kib = |name: &str, kib: u64| format!("{name}: usize = {kib} * 1024;");
        let (pace, client) = ("node/store/src/storage/pace.rs", "client/src/settings.rs");
        let (queue, rounds) = (
            "node/store/src/storage/queue.rs",
            "node/server/src/shard/rounds.rs",
        );
        let originals = [
            (
                "node/server/src/shard/driver.rs",
                format!("TICK: CoreDuration = CoreDuration::from_millis({TICK_MS});"),
            ),
            (
                "node/server/src/data_threads.rs",
                format!("EVENT_INTERVAL: u32 = {EVENT_INTERVAL};"),
            ),
            (
                "node/server/src/peers/outbox.rs",
                ms("BATCH_DELAY", BATCH_DELAY_MS),
            ),
            (queue, ms("BACKGROUND_MAX", BACKGROUND_MAX_MS)),
            (pace, ms("LINGER_MAX", LINGER_MAX_MS)),
            (pace, ms("SYNC_TARGET", SYNC_TARGET_MS)),
            (queue, format!("LOADED_BATCHES: usize = {LOADED_BATCHES};")),
            (queue, format!("LOAD_ROUNDS: usize = {LOAD_ROUNDS};")),
            (
                rounds,
                format!("BATCHES_ENOUGH: usize = {ROUND_BATCHES_ENOUGH};"),
            ),
            (rounds, ms("WAIT_MAX", ROUND_WAIT_MAX_MS)),
            (pace, kib("ROUND_BYTES_MIN", ROUND_KIB_MIN)),
            (
                client,
                format!("first: Duration::from_millis({BACKOFF_FIRST_MS}),"),
            ),
            (
                client,
                format!("max: Duration::from_millis({BACKOFF_MAX_MS}),"),
            ),
            (
                "node/runtime/src/config/node.rs",
                format!("log_age_ms: u64 = {LOG_AGE_HOURS} * 3_600 * 1_000,"),
            ),
            (
                "node/runtime/src/memory/budget.rs",
                "processors.div_ceil(2)".to_string(),
            ),
        ];
        for (file, original) in originals {
            let path = format!("{}/../../{file}", env!("CARGO_MANIFEST_DIR"));
            let source = std::fs::read_to_string(path).expect(file);
            assert!(
                source.contains(&original),
                "{file} no longer has `{original}`: update node/forecast/src/defaults.rs"
            );
        }
    }
}
