//! Tests that threads see the current lease and tables.

use super::*;
use std::sync::mpsc;
use understudy_proto::{Incarnation, NodeId, ProcessId, Revision, StoreId};
use understudy_protocol::control::message::{
    AcceptedHeartbeat, Grants, HeartbeatOutcome, HeartbeatResponse,
};

const SHARD: ShardId = ShardId(1);
const EPOCH: Epoch = Epoch(1);

fn at(ms: u64) -> Instant {
    Instant::ZERO + Duration::from_millis(ms)
}

/// Sends a heartbeat at `now`, to which the leader responds with a lease of one second.
fn renew(control: &SharedControl, now: Instant) {
    let mut control = control.lock();
    let (manager, request) = control.next_heartbeat(now, 0, true).unwrap();
    let accepted = AcceptedHeartbeat {
        term: 1,
        grants: Grants::AllClaimed { except: Vec::new() },
        lease: Duration::from_millis(1_000),
        heartbeat_interval: Duration::from_millis(100),
        claim_list_wanted: false,
        full_report_wanted: false,
        tables_revision: Revision(1),
        deletable: Vec::new(),
        store_lost: false,
        registration_floor_ms: 0,
        clock_ms: 5_000,
        clock_spread_ms: 1,
        stamp: Instant::ZERO,
        broken_links: Vec::new(),
    };
    let response = HeartbeatResponse {
        process: request.process,
        sequence: request.sequence,
        outcome: HeartbeatOutcome::Taken(accepted),
    };
    control.on_response(now, manager, response);
}

fn with_lease() -> SharedControl {
    let process = ProcessId {
        node: NodeId(1),
        store: StoreId(1),
        incarnation: Incarnation(1),
    };
    let control = SharedControl::new(NodeControl::new(
        process,
        vec![NodeId(1)],
        Duration::from_millis(100),
    ));
    control.lock().claim(SHARD, EPOCH);
    assert!(!control.holds(SHARD, EPOCH, at(0)) && control.cluster_time(at(0)).is_none());
    renew(&control, at(0));
    assert!(control.holds(SHARD, EPOCH, at(1)) && control.cluster_time(at(1)).is_some());
    control
}

#[test]
fn a_cached_lease_expires_and_is_renewed() {
    let control = with_lease();
    assert!(!control.holds(SHARD, EPOCH, at(1_000)) && !control.holds(SHARD, Epoch(2), at(1)));
    renew(&control, at(500));
    assert!(control.holds(SHARD, EPOCH, at(1_000)));
}

#[test]
fn every_revocation_by_another_thread_is_seen_at_once() {
    let revocations: [fn(&mut NodeControl); 4] = [
        |control| control.release(SHARD),
        |control| control.claim(SHARD, Epoch(2)),
        |control| control.retire(),
        |control| assert!(control.fail_store()),
    ];
    for revoke in revocations {
        let control = with_lease();
        std::thread::scope(|scope| drop(scope.spawn(|| revoke(&mut control.lock()))));
        assert!(!control.holds(SHARD, EPOCH, at(1)));
    }
}

#[test]
fn the_checks_of_a_read_do_not_take_the_mutex() {
    let control = &with_lease();
    let ((locked, is_locked), (checked, is_checked)) = (mpsc::channel(), mpsc::channel());
    std::thread::scope(|scope| {
        let holder = scope.spawn(move || {
            let _guard = control.lock();
            locked.send(()).unwrap();
            is_checked.recv_timeout(std::time::Duration::from_secs(30))
        });
        is_locked.recv().unwrap();
        assert!(
            control.holds(SHARD, EPOCH, at(2))
                && !control.is_retired()
                && control.cluster_time(at(2)).is_some()
        );
        let _ = checked.send(());
        holder
            .join()
            .unwrap()
            .expect("the checks ended while the mutex was held");
    });
}
