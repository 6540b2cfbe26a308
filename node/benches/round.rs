//! Benchmarks one write round of the store, including the sync: `cargo bench --package understudy-node --bench round`.

use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use understudy_proto::ShardId;
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::store::Batch;
use understudy_protocol::testing::History;
use understudy_runtime::clock;
use understudy_store::storage::{Database, Options, Report, Sink, Writer};

const SHARD: ShardId = ShardId(1);

struct ChannelSink(Sender<Report>);

impl Sink for ChannelSink {
    fn report(&self, report: Report) {
        // The receiver is gone when the benchmark is over.
        let _ = self.0.send(report);
    }
}

fn round(criterion: &mut Criterion) {
    let dir = tempfile::tempdir().expect("there is a directory for temporary files");
    let database = Database::open(dir.path(), &Options::default()).expect("a new store opens");
    let database = Arc::new(database);
    database.raise_feature_level(FeatureLevel::KNOWN);
    let writer = Writer::start(database, Arc::new(clock::now));
    let (sender, reports) = channel();
    let submitter = writer.submitter(ChannelSink(sender));

    let mut history = History::new(SHARD);
    let mut number = 1;
    let begin = Batch {
        shard: SHARD,
        number,
        changes: history.start_epoch(),
    };
    submitter.submit(vec![begin]).expect("the store takes it");

    let mut group = criterion.benchmark_group("round of puts of 256 bytes");
    for puts in [1, 64] {
        let mut next = || {
            let batches = (0..puts).map(|_| {
                number += 1;
                let key = format!("user:{number:012}");
                let changes = history.put(key, vec![b'v'; 256]);
                Batch {
                    shard: SHARD,
                    number,
                    changes,
                }
            });
            let batches: Vec<Batch> = batches.collect();
            // The store has the data, so keeping it in the history would only use memory.
            history.records.clear();
            history.objects.clear();
            (number, batches)
        };
        group.throughput(Throughput::Elements(puts));
        group.bench_function(format!("{puts} in it"), |bench| {
            bench.iter_batched(
                &mut next,
                |(last, batches)| {
                    submitter.submit(batches).expect("the store takes it");
                    let durable = reports.iter().any(|report| is_durable(&report, last));
                    assert!(durable, "the writer ended");
                },
                BatchSize::PerIteration,
            );
        });
    }
    group.finish();
}

fn is_durable(report: &Report, number: u64) -> bool {
    matches!(report, Report::Persisted(upto) if upto.contains(&(SHARD, number)))
}

criterion_group!(benches, round);
criterion_main!(benches);
