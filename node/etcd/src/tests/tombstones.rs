//! Range tombstones, with other commands between their sweeps.

use super::random::{Model, Rng};
use super::{Shard, all, delete, put};
use crate::messages::answer::Kind as ResponseKind;
use crate::messages::command::Kind;
use crate::messages::etcdserverpb::{
    CompactionRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
};
use crate::messages::{Command, Reads, Sweep, Swept};
use crate::{ETCD, EtcdFunctions, as_transaction, attached_keys, to_user_key};
use prost::Message;
use understudy_protocol::computed::Functions;
use understudy_protocol::request::Op;

const KEYS: u64 = 1_500;

fn key(number: u64) -> String {
    format!("k{number:04}")
}

fn sweep(shard: &mut Shard, single: bool) -> Swept {
    match shard.call_etcd(Kind::Sweep(Sweep { single })) {
        ResponseKind::Swept(swept) => swept,
        other => panic!("{other:?}"),
    }
}

fn write(shard: &mut Shard, model: &mut Model, number: u64, lease: u64) {
    let request = PutRequest {
        lease: lease as i64,
        ..put(&key(number), "v")
    };
    model.put(&request, shard.version as i64 + 1);
    shard.call_etcd(Kind::Put(request));
}

/// Returns whether the deletion wrote a tombstone.
fn delete_deferred(shard: &mut Shard, from: &str, to: &str) -> bool {
    shard.reads = Reads::Deferred;
    let response = shard.call_etcd(Kind::DeleteRange(delete(from, to)));
    shard.reads = Reads::All;
    matches!(response, ResponseKind::Deferred(deferred) if deferred.has_tombstone)
}

#[test]
fn sweeps_are_invisible_and_spare_later_writes() {
    let mut tombstones = 0;
    for seed in 0..12 {
        let (mut shard, mut model, mut rng) = (Shard::default(), Model::default(), Rng(seed));
        for id in 1..=2 {
            shard.call_etcd(Kind::Grant(LeaseGrantRequest { ttl: 60, id }));
            model.leases.insert(id);
        }
        for number in 0..KEYS {
            write(&mut shard, &mut model, number, rng.below(3));
        }
        for step in 0..40 {
            match rng.below(20) {
                0..5 => {
                    let from = rng.below(KEYS);
                    let (from, to) = (key(from), key(from + rng.below(KEYS)));
                    tombstones += u32::from(delete_deferred(&mut shard, &from, &to));
                    model.delete(&delete(&from, &to));
                }
                5..10 => _ = sweep(&mut shard, rng.below(4) == 0),
                10 => {
                    shard.call_etcd(Kind::Revoke(LeaseRevokeRequest { id: 1 }));
                    model.revoke(1);
                }
                _ => (0..50)
                    .for_each(|_| write(&mut shard, &mut model, rng.below(KEYS), rng.below(3))),
            }
            let ResponseKind::Range(found) = shard.call_etcd(Kind::Range(all())) else {
                panic!("seed {seed}, step {step}: no range");
            };
            assert!(
                found.kvs.iter().eq(model.keys.values()),
                "seed {seed}, step {step}"
            );
        }
        while sweep(&mut shard, false).pending > 0 {}
        let stored = shard.objects.keys().filter_map(to_user_key);
        assert!(stored.eq(model.keys.keys()), "seed {seed}");
        let (from, to, _) = attached_keys(2);
        let leased = model.keys.values().filter(|kv| kv.lease == 2).count();
        assert_eq!(shard.objects.range(from..to).count(), leased, "seed {seed}");
    }
    assert!(tombstones > 20, "{tombstones}");
}

#[test]
fn tombstones_sweeps_and_compactions_count_as_cleanup() {
    let mut shard = Shard::default();
    for (kind, expected) in [
        (Kind::Put(put("a", &"v".repeat(1_500_000))), false),
        (
            Kind::Txn(as_transaction(&Kind::Put(put("b", ""))).unwrap()),
            false,
        ),
        (Kind::DeleteRange(delete("a", "b")), true),
        (Kind::Sweep(Sweep { single: true }), true),
        (
            Kind::Compact(CompactionRequest {
                revision: 2,
                physical: false,
            }),
            true,
        ),
    ] {
        let command = Command {
            kind: Some(kind),
            reads: Reads::Deferred.into(),
            ..Command::default()
        };
        let computed = EtcdFunctions
            .call(ETCD, &command.encode_to_vec().into(), &mut shard)
            .unwrap();
        assert_eq!(computed.is_cleanup, expected, "revision {}", shard.version);
        shard.apply(computed.ops);
    }
}

#[test]
fn a_sweep_takes_a_large_value_alone_and_leaves_counters() {
    let mut shard = Shard::default();
    shard.call_etcd(Kind::Put(put("a", &"v".repeat(1_500_000))));
    shard.apply(vec![Op::Add {
        key: "b".into(),
        name: "".into(),
        delta: 1,
        no_result: false,
    }]);
    assert!(delete_deferred(&mut shard, "a", "c"));
    assert!(!sweep(&mut shard, false).has_advanced);
    assert!(sweep(&mut shard, true).has_advanced);
    assert_eq!(sweep(&mut shard, false).pending, 0);
    assert!(shard.objects.keys().filter_map(to_user_key).eq(["b"]));
}
