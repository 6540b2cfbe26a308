//! Benchmarks the protocol core's writes and record encoding: `cargo bench --package understudy-protocol --bench core`.

mod work;

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use understudy_protocol::record::Record;
use work::trio::Trio;

fn core(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("puts of 256 bytes on three copies");
    for writes in [1, 64] {
        let mut trio = Trio::new();
        group.throughput(Throughput::Elements(writes));
        group.bench_function(format!("{writes} at a time"), |bench| {
            bench.iter(|| trio.round(writes as usize));
        });
        trio.settle();
        assert!(trio.is_caught_up(), "the copies have everything");
    }
    group.finish();

    let mut group = criterion.benchmark_group("record of a put");
    let encoded = work::record();
    let (record, _) = Record::decode(&encoded.bytes).expect("it was just encoded");
    group.throughput(Throughput::Bytes(encoded.bytes.len() as u64));
    group.bench_function("encode", |bench| bench.iter(|| record.encode()));
    group.bench_function("decode", |bench| {
        bench.iter(|| Record::decode(&encoded.bytes));
    });
    group.finish();
}

criterion_group!(benches, core);
criterion_main!(benches);
