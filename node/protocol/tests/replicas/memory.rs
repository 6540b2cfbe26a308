//! Tests that a primary frees memory and disk space that it does not need.

use crate::replicas::process::{Process, SHARD, assignment, process, put};

/// The last record is a trim point of its own, but a log cannot be trimmed up to its end.
#[test]
fn an_old_log_that_ends_with_a_large_record_is_trimmed() {
    let me = process(1, 1);
    let mut primary = Process::new(me);
    primary.assign(assignment(1, 4, me, &[]));
    for sequence in 1..=10 {
        primary.write(SHARD, sequence, vec![put(300_000)]);
    }
    let before = primary.log_bytes(SHARD);
    primary.wall_ms += 60_000;
    primary.pass_a_second();
    assert!(primary.log_bytes(SHARD) < before / 8);
}

#[test]
fn a_follower_behind_a_full_send_queue_gets_one_message_for_each_acknowledgement() {
    let nodes = [process(1, 1), process(2, 1)];
    let [mut primary, mut follower] = nodes.map(Process::new);
    for process in [&mut primary, &mut follower] {
        process.assign(assignment(1, 4, nodes[0], &[nodes[1].copy()]));
    }
    let mut settle = |primary: &mut Process| {
        for _ in 0..100 {
            primary.pass_10_ms();
            follower.pass_10_ms();
            primary.deliver(nodes[0].node, &mut follower);
            follower.deliver(nodes[1].node, primary);
        }
    };
    settle(&mut primary);
    primary.sent.clear();
    primary.is_short_of_memory = true;
    for sequence in 1..=10 {
        primary.write(SHARD, sequence, vec![put(30_000)]);
    }
    assert_eq!(primary.sent.len(), 1);
    settle(&mut primary);
    assert_eq!(primary.sent.len(), 10);
    assert_eq!(follower.log_bytes(SHARD), primary.log_bytes(SHARD));
}

/// The samples hit the large records in the first case, and miss them in the second.
#[test]
fn an_inherited_log_is_trimmed_by_its_real_size() {
    for (large, is_trimmed) in [(49..=50, false), (760..=775, true)] {
        let me = process(1, 1);
        let mut primary = Process::new(me);
        primary.assign(assignment(1, 4, me, &[]));
        for sequence in 1..800 {
            primary.write(
                SHARD,
                sequence,
                vec![put(if large.contains(&sequence) {
                    100_000
                } else {
                    10
                })],
            );
        }
        let before = primary.log_bytes(SHARD);
        primary.assign(assignment(2, 5, me, &[]));
        for _ in 0..20 {
            primary.pass_a_second();
        }
        let after = primary.log_bytes(SHARD);
        assert_eq!(after < before, is_trimmed, "{before} bytes became {after}");
        assert!(after >= before.min(1 << 20));
    }
}
