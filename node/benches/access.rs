//! Benchmarks a permission check: `cargo bench --package understudy-node --bench access`.

use criterion::{Criterion, criterion_group, criterion_main};
use std::hint::black_box;
use understudy_proto::Revision;
use understudy_proto::v1::{self, op};
use understudy_protocol::tables::AccessTable;
use understudy_protocol::tables::access::{AccessUpdate, Grant, Right, Scope};
use understudy_runtime::access::Access;

/// The number of grants per client name.
const GRANTS: usize = 8;
const NAMES: usize = 1_000;

fn access() -> Access {
    let mut table = AccessTable::default();
    table.apply(&AccessUpdate::Switched(true), Revision(1));
    for number in 0..NAMES * GRANTS {
        let grant = Grant {
            name: format!("client-{}", number / GRANTS),
            right: Right::Write,
            scope: Scope::Namespace {
                name: "shop".to_string(),
                prefix: format!("{}/", number % GRANTS).into(),
            },
        };
        table.apply(&AccessUpdate::Granted(grant), Revision(1));
    }
    let access = Access::default();
    access.update(&table);
    access
}

fn check(criterion: &mut Criterion) {
    let caller = access().client("client-500");
    let get = |key: &'static str| v1::Op {
        kind: Some(op::Kind::Get(op::Get { key: key.into() })),
    };
    let request = v1::ExecuteRequest {
        namespace: "shop".to_string(),
        ops: vec![get("7/apple")],
        ..v1::ExecuteRequest::default()
    };
    criterion.bench_function("may a client have one key of its last grant", |bencher| {
        bencher.iter(|| caller.check(black_box(&request)).expect("it was granted"));
    });
}

criterion_group!(benches, check);
criterion_main!(benches);
