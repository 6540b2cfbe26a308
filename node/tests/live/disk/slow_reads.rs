//! Adds 1 ms to each read of a file, and counts the reads for which a data thread waits.

use crate::wait::Wait;
use crate::{cluster, preload, run_cli, serving};
use bytes::Bytes;
use futures::{StreamExt, stream};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;
use understudy_devcluster::local_cluster::ready::START_TIMEOUT;
use understudy_devcluster::local_cluster::{Shape, bulk_load};
use understudy_devcluster::measure::metrics;
use understudy_etcd::messages::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, kv_client::KvClient,
    request_op::Request,
};
use understudy_proto::v1::namespace_policy::Mode;

const OBJECTS: usize = 8_000;
const SESSIONS: usize = 1_000;
const LARGE_VALUES: usize = 120;
/// Objects that only their deletion reads, so that they are not in the cache.
const COLD_OBJECTS: usize = 222;
const REQUESTS: usize = 2_000;

struct Reads {
    /// The reads of the data threads.
    waits: usize,
    /// The reads that load the cache for a data thread.
    loads: usize,
    /// Includes the scans for metrics, which come at any time. So this count has no upper bound.
    all: usize,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts real processes; `make live` runs it"]
async fn data_threads_do_not_wait_for_a_slow_disk() {
    let dir = tempfile::tempdir().unwrap();
    let (wrapper, reads) = (dir.path().join("slow"), dir.path().join("reads"));
    let shape = cluster::shape(1, 2, &dir.path().join("cluster"));
    let library = preload::compile(include_str!("slow_reads.c"), dir.path());
    let program = shape.executable.as_ref().unwrap();
    let script = format!(
        "#!/bin/sh\nLD_PRELOAD={library:?} SLOW_READS_FILE={reads:?} exec {program:?} \"$@\"\n"
    );
    fs::write(&wrapper, script).unwrap();
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).unwrap();
    let flags = [
        "--storage-cache-bytes=12582912",
        "--storage-write-buffer-bytes=2097152",
        "--scrub-bytes-per-second=0",
    ];
    let shape = Shape {
        executable: Some(wrapper),
        node_flags: flags.map(String::from).into(),
        ..shape
    };
    let cluster = cluster::start(&shape).await;
    let client = serving::client(&cluster, START_TIMEOUT).await;
    let mut policy = serving::policy(1, 2);
    policy.set_mode(Mode::InSync);
    serving::create(&client, 2, "bank", policy).await;
    let (bank, value) = (&client.namespace("bank"), &Bytes::from(vec![7; 5_000]));
    let run = |command: &str| {
        let ended = run_cli::ask(
            &cluster.endpoints().join(","),
            &Vec::from_iter(command.split(' ')),
            b"",
        );
        assert_eq!(ended.status, 0, "{}", ended.stderr);
    };
    run("namespace alter bank --pause-expiry true");
    let log_in = |n| async move {
        let put = bank.put(format!("session/{n}"), value.clone());
        put.ttl(Duration::from_secs(1)).await.unwrap();
    };
    stream::iter(0..SESSIONS)
        .for_each_concurrent(16, log_in)
        .await;
    run("etcd enable --copies 2");
    let node = cluster.member("node-1").unwrap().endpoint();
    let etcd = KvClient::new(
        tonic::transport::Endpoint::from_shared(node)
            .unwrap()
            .connect_lazy(),
    );
    let put = |key: String, value: &Bytes| PutRequest {
        key: key.into(),
        value: value.clone(),
        ..PutRequest::default()
    };
    let get = |key: String| RangeRequest {
        key: key.into(),
        ..RangeRequest::default()
    };
    let etcd = &etcd;
    let put_with_etcd = |n: usize| async move {
        etcd.clone().put(put(n.to_string(), value)).await.unwrap();
    };
    for n in 0..LARGE_VALUES {
        let request = put(format!("large/{n}"), &vec![7; 500_000].into());
        etcd.clone().put(request).await.unwrap();
    }
    for n in 0..COLD_OBJECTS {
        let request = put(format!("cold/{n}"), value);
        etcd.clone().put(request).await.unwrap();
    }
    stream::iter(0..REQUESTS)
        .for_each_concurrent(16, put_with_etcd)
        .await;
    let rows = (0..OBJECTS).map(|n| (n.to_string().into(), value.clone()));
    bulk_load::load(bank, rows).await.unwrap();
    run("cluster compact");

    fs::write(&reads, "").unwrap();
    let request = |n: usize| async move {
        let key = n.to_string();
        if n.is_multiple_of(2) {
            assert_eq!(
                bank.get(key).await.unwrap().unwrap().value().unwrap()[..],
                value[..]
            );
        } else {
            bank.add(key.clone(), "count", 1)
                .idempotency_key(key)
                .await
                .unwrap();
        }
    };
    // The nodes need a sample of reads to notice that the disk is slow.
    stream::iter(0..REQUESTS / 4).for_each(request).await;
    // If the real disk was slow before, no data thread has made such a read. The library recognises these threads by their name.
    let pid = cluster.member("node-1").unwrap().pid().unwrap();
    let threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let mut names = threads.filter_map(|it| fs::read_to_string(it.ok()?.path().join("comm")).ok());
    assert!(names.any(|name| name.starts_with("data-")));
    let count_reads = || {
        let reads = fs::read_to_string(&reads).unwrap();
        let waits = reads.matches('d').count();
        let (loads, all) = (reads.matches('c').count(), reads.len());
        println!("data threads made {waits} of {all} reads, and {loads} were cache loads");
        Reads { waits, loads, all }
    };
    for (format, first) in [("components", REQUESTS), ("operation", 2 * REQUESTS)] {
        run(&format!("namespace alter bank --forward {format}"));
        fs::write(&reads, "").unwrap();
        stream::iter(first..first + REQUESTS)
            .for_each_concurrent(16, request)
            .await;
        let Reads { waits, all, .. } = count_reads();
        assert!(all > REQUESTS && waits < REQUESTS / 10, "{format}");
    }

    fs::write(&reads, "").unwrap();
    stream::iter(0..REQUESTS / 2)
        .for_each_concurrent(16, put_with_etcd)
        .await;
    let Reads { waits, all, .. } = count_reads();
    assert!(all > REQUESTS / 4 && waits < all / 5);

    fs::write(&reads, "").unwrap();
    let get_with_etcd = |n: usize| async move {
        let response = etcd.clone().range(get(n.to_string())).await.unwrap();
        assert_eq!(response.get_ref().count, 1);
    };
    stream::iter(REQUESTS / 2..REQUESTS)
        .for_each_concurrent(16, get_with_etcd)
        .await;
    let Reads { waits, all, .. } = count_reads();
    assert!(all > REQUESTS / 8 && waits < all / 5);

    // The branch that does not run names 60 MB.
    fs::write(&reads, "").unwrap();
    let op = |request| RequestOp {
        request: Some(request),
    };
    let large = (0..LARGE_VALUES).map(|n| op(Request::RequestRange(get(format!("large/{n}")))));
    let request = TxnRequest {
        compare: Vec::new(),
        success: vec![op(Request::RequestPut(put("0".into(), value)))],
        failure: large.collect(),
    };
    etcd.clone().txn(request).await.unwrap();
    let Reads { waits, loads, .. } = count_reads();
    assert!((10..LARGE_VALUES * 3 / 4).contains(&(waits + loads)));

    fs::write(&reads, "").unwrap();
    run("namespace alter bank --pause-expiry false");
    let ports = ["node-1", "node-2"].map(|it| cluster.member(it).unwrap().ports.admin);
    let are_gone = async || {
        let expired = metrics::scrape(&ports, ["understudy_expired_objects_total"]).await;
        expired.is_ok_and(|[objects]| objects >= SESSIONS as f64)
    };
    Wait::every_ms(200, START_TIMEOUT)
        .until("the sessions expire", are_gone)
        .await;
    let Reads { waits, all, .. } = count_reads();
    assert!(all > SESSIONS / 4 && waits < all / 2);

    fs::write(&reads, "").unwrap();
    run("delete -n bank --prefix 70");
    run("delete -n bank --prefix 71");
    let Reads { waits, loads, .. } = count_reads();
    assert!(loads > 50 && waits < 100);

    fs::write(&reads, "").unwrap();
    let request = DeleteRangeRequest {
        key: "cold/".into(),
        range_end: "cold0".into(),
        prev_kv: false,
    };
    let response = etcd.clone().delete_range(request).await.unwrap();
    assert_eq!(response.get_ref().deleted, COLD_OBJECTS as i64);
    let Reads { waits, loads, .. } = count_reads();
    assert!(loads > 50 && waits < 100);
}
