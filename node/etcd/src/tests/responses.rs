//! Tests that the responses match etcd's, including the surprising cases.

use super::{Shard, all, delete, put};
use crate::messages::answer::Kind as ResponseKind;
use crate::messages::command::Kind;
use crate::messages::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::messages::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::messages::etcdserverpb::request_op::Request;
use crate::messages::etcdserverpb::response_op::Response;
use crate::messages::etcdserverpb::{
    CompactionRequest, Compare, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
};
use crate::messages::mvccpb::KeyValue;
use bytes::Bytes;
use understudy_protocol::request::Op;

fn kvs(shard: &mut Shard, request: RangeRequest) -> Vec<KeyValue> {
    match shard.call_etcd(Kind::Range(request)) {
        ResponseKind::Range(response) => response.kvs,
        other => panic!("{other:?}"),
    }
}

fn names(kvs: &[KeyValue]) -> Vec<String> {
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    kvs.iter().map(|kv| text(&kv.key)).collect()
}

fn op(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

fn compare(key: &str, result: CompareResult, target: TargetUnion) -> Compare {
    let kind = match &target {
        TargetUnion::Version(_) => CompareTarget::Version,
        TargetUnion::CreateRevision(_) => CompareTarget::Create,
        TargetUnion::ModRevision(_) => CompareTarget::Mod,
        TargetUnion::Value(_) => CompareTarget::Value,
        TargetUnion::Lease(_) => CompareTarget::Lease,
    };
    Compare {
        result: result.into(),
        target: kind.into(),
        key: Bytes::copy_from_slice(key.as_bytes()),
        target_union: Some(target),
        range_end: Bytes::new(),
    }
}

fn transaction(shard: &mut Shard, request: TxnRequest) -> TxnResponse {
    match shard.call_etcd(Kind::Txn(request)) {
        ResponseKind::Txn(response) => response,
        other => panic!("{other:?}"),
    }
}

fn leased(key: &str, value: &str, lease: i64) -> PutRequest {
    PutRequest {
        lease,
        ..put(key, value)
    }
}

fn put_natively(shard: &mut Shard, key: &'static str, value: &'static str) {
    let (key, value) = (Bytes::from(key), Bytes::from(value));
    shard.apply(vec![Op::Put { key, value }]);
}

fn grant(id: i64, ttl: i64) -> Kind {
    Kind::Grant(LeaseGrantRequest { ttl, id })
}

#[test]
fn a_key_has_its_create_revision_mod_revision_and_version() {
    let mut shard = Shard::default();
    for value in ["a", "b", "c"] {
        shard.call_etcd(Kind::Put(put("x", value)));
        shard.call_etcd(Kind::Put(put("y", value)));
    }
    let found = kvs(&mut shard, all());
    let facts = |kv: &KeyValue| (kv.create_revision, kv.mod_revision, kv.version);
    assert_eq!(
        found.iter().map(facts).collect::<Vec<_>>(),
        [(1, 5, 3), (2, 6, 3)]
    );

    // The version restarts at 1 if a key is recreated, or is written through the native API.
    shard.call_etcd(Kind::DeleteRange(delete("x", "")));
    shard.call_etcd(Kind::Put(put("x", "d")));
    put_natively(&mut shard, "y", "native");
    let found = kvs(&mut shard, all());
    assert_eq!(
        found.iter().map(facts).collect::<Vec<_>>(),
        [(8, 8, 1), (9, 9, 1)]
    );
    assert_eq!(found[1].value, "native");
}

#[test]
fn binary_keys_keep_their_order_and_do_not_clash_with_internal_keys() {
    let mut shard = Shard::default();
    let keys: Vec<Bytes> = [
        &[0u8][..],
        b"a",
        &[0xfc],
        &[0xfd],
        &[0xfd, 0xfe],
        &[0xfe, b'l'],
        &[0xff],
        &[0xff, 0xff, 0xff],
    ]
    .map(Bytes::copy_from_slice)
    .to_vec();
    for key in keys.iter().rev() {
        let key = key.clone();
        shard.call_etcd(Kind::Put(PutRequest {
            key,
            ..PutRequest::default()
        }));
    }
    shard.call_etcd(grant(7, 60));
    let found = kvs(&mut shard, all());
    assert_eq!(found.into_iter().map(|kv| kv.key).collect::<Vec<_>>(), keys);
    let from = RangeRequest {
        key: keys[4].clone(),
        ..all()
    };
    assert_eq!(kvs(&mut shard, from).len(), 4);
    let between = RangeRequest {
        key: keys[2].clone(),
        range_end: keys[6].clone(),
        ..RangeRequest::default()
    };
    assert_eq!(kvs(&mut shard, between).len(), 4);
}

#[test]
fn a_range_is_sorted_before_the_limit_applies() {
    let mut shard = Shard::default();
    for (key, value) in [("b", "1"), ("a", "3"), ("c", "2"), ("a", "0")] {
        shard.call_etcd(Kind::Put(put(key, value)));
    }
    let mut range = |order: SortOrder, target: SortTarget, limit: i64| {
        let request = RangeRequest {
            sort_order: order.into(),
            sort_target: target.into(),
            limit,
            ..all()
        };
        match shard.call_etcd(Kind::Range(request)) {
            ResponseKind::Range(response) => {
                (names(&response.kvs).concat(), response.more, response.count)
            }
            other => panic!("{other:?}"),
        }
    };
    let expected = |names: &str, more| (names.to_string(), more, 3);
    assert_eq!(
        range(SortOrder::None, SortTarget::Key, 2),
        expected("ab", true)
    );
    assert_eq!(
        range(SortOrder::Descend, SortTarget::Create, 1),
        expected("c", true)
    );
    assert_eq!(
        range(SortOrder::Ascend, SortTarget::Value, 0),
        expected("abc", false)
    );
    assert_eq!(
        range(SortOrder::Descend, SortTarget::Mod, 3),
        expected("acb", false)
    );
    assert_eq!(
        range(SortOrder::None, SortTarget::Mod, 0),
        expected("bca", false)
    );
    // The query of etcd's lock recipe: the newest key up to a create revision.
    let request = RangeRequest {
        sort_order: SortOrder::Descend.into(),
        sort_target: SortTarget::Create.into(),
        max_create_revision: 2,
        limit: 1,
        ..all()
    };
    assert_eq!(names(&kvs(&mut shard, request)), ["a"]);
}

#[test]
fn a_put_honours_ignore_value() {
    let mut shard = Shard::default();
    shard.call_etcd(grant(7, 60));
    let with_lease = leased("x", "a", 7);
    shard.call_etcd(Kind::Put(with_lease));
    let keeps_value = PutRequest {
        ignore_value: true,
        prev_kv: true,
        ..put("x", "")
    };
    let ResponseKind::Put(response) = shard.call_etcd(Kind::Put(keeps_value.clone())) else {
        panic!("no put");
    };
    assert_eq!(
        response.prev_kv.map(|kv| (kv.lease, kv.value)),
        Some((7, "a".into()))
    );
    let found = kvs(&mut shard, all());
    assert_eq!((found[0].lease, &found[0].value[..]), (0, &b"a"[..]));

    let missing_key = PutRequest {
        key: Bytes::from_static(b"nobody"),
        ..keeps_value.clone()
    };
    let refused = shard.refusal(Kind::Put(missing_key));
    assert_eq!(refused, (3, "etcdserver: key not found".to_string()));
    let with_value = PutRequest {
        value: Bytes::from_static(b"b"),
        ..keeps_value
    };
    let refused = shard.refusal(Kind::Put(with_value));
    assert_eq!(refused, (3, "etcdserver: value is provided".to_string()));
    let refused = shard.refusal(Kind::Put(put("", "a")));
    assert_eq!(refused, (3, "etcdserver: key is not provided".to_string()));
}

#[test]
fn ending_a_lease_deletes_its_keys() {
    let mut shard = Shard::default();
    let with_lease = |key: &str, lease| Kind::Put(leased(key, "v", lease));
    let missing = (5, "etcdserver: requested lease not found".to_string());
    assert_eq!(shard.refusal(with_lease("x", 7)), missing);
    shard.call_etcd(grant(7, 0));
    shard.call_etcd(grant(8, 60));
    let exists = (9, "etcdserver: lease already exists".to_string());
    assert_eq!(shard.refusal(grant(7, 5)), exists);
    for key in ["a", "b", "moved", "native"] {
        shard.call_etcd(with_lease(key, 7));
    }
    shard.call_etcd(with_lease("moved", 8));
    put_natively(&mut shard, "native", "v");
    let ResponseKind::TimeToLive(response) =
        shard.call_etcd(Kind::TimeToLive(LeaseTimeToLiveRequest {
            id: 7,
            keys: true,
        }))
    else {
        panic!("no time to live");
    };
    assert_eq!(
        (response.granted_ttl, response.keys),
        (2, vec!["a".into(), "b".into()])
    );

    let before = shard.version;
    shard.call_etcd(Kind::Revoke(LeaseRevokeRequest { id: 7 }));
    assert_eq!(shard.version, before + 1, "all keys go at one revision");
    assert_eq!(names(&kvs(&mut shard, all())), ["moved", "native"]);
    assert_eq!(
        shard.refusal(Kind::Revoke(LeaseRevokeRequest { id: 7 })),
        missing
    );
    let ResponseKind::KeepAlive(response) =
        shard.call_etcd(Kind::KeepAlive(LeaseKeepAliveRequest { id: 7 }))
    else {
        panic!("no answer to a renewal");
    };
    assert_eq!(response.ttl, 0);
    shard.call_etcd(Kind::Revoke(LeaseRevokeRequest { id: 8 }));
    assert_eq!(shard.objects.len(), 1, "nothing is left of the leases");
}

#[test]
fn a_lease_with_many_or_large_keys_is_revoked_in_steps() {
    let mut shard = Shard::default();
    shard.call_etcd(grant(7, 60));
    for key in 0..1_500 {
        shard.call_etcd(Kind::Put(leased(&format!("small/{key:04}"), "v", 7)));
    }
    let large = "v".repeat(1_000_000);
    for key in 0..12 {
        shard.call_etcd(Kind::Put(leased(&format!("large/{key:02}"), &large, 7)));
    }
    // A native client replaces this key by a counter, which detaches the key from the lease.
    let key = Bytes::from_static(b"small/0001");
    shard.apply(vec![
        Op::Delete { key: key.clone() },
        Op::Add {
            key,
            name: Bytes::new(),
            delta: 1,
            no_result: false,
        },
    ]);
    let mut steps = 1;
    while let ResponseKind::Ending(_) = shard.call_etcd(Kind::Revoke(LeaseRevokeRequest { id: 7 }))
    {
        steps += 1;
        // The lease counts as revoked from the first step on.
        let renewed = shard.call_etcd(Kind::KeepAlive(LeaseKeepAliveRequest { id: 7 }));
        assert!(matches!(renewed, ResponseKind::KeepAlive(response) if response.ttl == 0));
        let missing = (5, "etcdserver: requested lease not found".to_string());
        let put = leased("x", "v", 7);
        assert_eq!(shard.refusal(Kind::Put(put)), missing);
    }
    assert_eq!(steps, 6);
    assert_eq!(shard.objects.len(), 1, "only the counter is left");
}

#[test]
fn comparisons_see_the_state_before_the_transaction() {
    let mut shard = Shard::default();
    let absent = compare("x", CompareResult::Equal, TargetUnion::CreateRevision(0));
    let nested = TxnRequest {
        compare: vec![absent.clone()],
        success: vec![op(Request::RequestRange(all()))],
        failure: Vec::new(),
    };
    let request = TxnRequest {
        compare: vec![absent],
        success: vec![
            op(Request::RequestPut(put("x", "a"))),
            op(Request::RequestTxn(nested)),
        ],
        failure: vec![op(Request::RequestRange(all()))],
    };
    let response = transaction(&mut shard, request.clone());
    assert!(response.succeeded);
    let Some(Response::ResponseTxn(inner)) = &response.responses[1].response else {
        panic!("{response:?}");
    };
    let Some(Response::ResponseRange(found)) = &inner.responses[0].response else {
        panic!("{inner:?}");
    };
    assert_eq!(names(&found.kvs), ["x"], "it reads what it wrote");

    let before = shard.version;
    let response = transaction(&mut shard, request);
    assert!(!response.succeeded && response.responses.len() == 1);
    assert_eq!(shard.version, before, "what writes nothing has no revision");
}

#[test]
fn a_key_that_is_absent_has_zeros_and_no_value() {
    let mut shard = Shard::default();
    shard.call_etcd(Kind::Put(put("a/1", "v")));
    shard.call_etcd(Kind::Put(put("a/2", "w")));
    let mut holds = |compare| {
        let compare = vec![compare];
        let request = TxnRequest {
            compare,
            ..TxnRequest::default()
        };
        transaction(&mut shard, request).succeeded
    };
    use CompareResult::{Equal, Greater, Less, NotEqual};
    let value = |text: &'static str| TargetUnion::Value(text.into());
    assert!(holds(compare("no", Less, TargetUnion::ModRevision(1))));
    assert!(!holds(compare("no", Equal, value(""))));
    assert!(!holds(compare("no", NotEqual, value("v"))));
    assert!(holds(compare("a/1", Equal, value("v"))));
    let in_range = |compare: Compare| Compare {
        range_end: Bytes::from_static(b"a0"),
        ..compare
    };
    assert!(holds(in_range(compare(
        "a/",
        Greater,
        TargetUnion::Version(0)
    ))));
    assert!(!holds(in_range(compare("a/", Equal, value("v")))));
}

#[test]
fn a_transaction_that_writes_a_key_twice_is_refused() {
    let mut shard = Shard::default();
    let twice = (
        3,
        "etcdserver: duplicate key given in txn request".to_string(),
    );
    let put_x = || op(Request::RequestPut(put("x", "a")));
    let delete_all = || op(Request::RequestDeleteRange(delete("a", "z")));
    let txn = |success| {
        Kind::Txn(TxnRequest {
            success,
            ..TxnRequest::default()
        })
    };
    let nested = |success, failure| {
        op(Request::RequestTxn(TxnRequest {
            compare: Vec::new(),
            success,
            failure,
        }))
    };
    assert_eq!(shard.refusal(txn(vec![put_x(), put_x()])), twice);
    assert_eq!(shard.refusal(txn(vec![put_x(), delete_all()])), twice);
    let in_both = nested(vec![put_x()], vec![put_x()]);
    assert_eq!(shard.refusal(txn(vec![put_x(), in_both.clone()])), twice);
    assert!(matches!(
        shard.call_etcd(txn(vec![in_both])),
        ResponseKind::Txn(_)
    ));
    assert!(matches!(
        shard.call_etcd(txn(vec![delete_all(), delete_all()])),
        ResponseKind::Txn(_)
    ));
}

#[test]
fn a_refused_transaction_writes_nothing() {
    let mut shard = Shard::default();
    let lost = leased("b", "v", 9);
    let request = TxnRequest {
        success: vec![
            op(Request::RequestPut(put("a", "v"))),
            op(Request::RequestPut(lost)),
        ],
        ..TxnRequest::default()
    };
    assert_eq!(shard.refusal(Kind::Txn(request)).0, 5);
    assert!(shard.objects.is_empty());
}

#[test]
fn future_and_compacted_revisions_are_refused() {
    let mut shard = Shard::default();
    for value in ["a", "b", "c"] {
        shard.call_etcd(Kind::Put(put("x", value)));
    }
    let at = |revision| Kind::Range(RangeRequest { revision, ..all() });
    let compact = |revision| {
        Kind::Compact(CompactionRequest {
            revision,
            physical: false,
        })
    };
    let compacted = (
        11,
        "etcdserver: mvcc: required revision has been compacted".to_string(),
    );
    let future = (
        11,
        "etcdserver: mvcc: required revision is a future revision".to_string(),
    );
    assert_eq!(shard.refusal(at(4)), future);
    assert_eq!(shard.refusal(compact(4)), future);
    assert!(matches!(
        shard.call_etcd(compact(3)),
        ResponseKind::Compact(_)
    ));
    assert_eq!(shard.refusal(compact(3)), compacted);
    assert_eq!(shard.refusal(at(2)), compacted);
    assert!(matches!(shard.call_etcd(at(3)), ResponseKind::Range(_)));
}
