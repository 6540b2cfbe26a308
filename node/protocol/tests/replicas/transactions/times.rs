//! Tests that record times follow causality although the wall clocks differ, as backups require.

use super::cluster::Cluster;
use super::inspect::role;
use super::node::cluster_ms;
use super::requests::add;
use understudy_proto::Epoch;
use understudy_proto::failure::{Failure, Reason};
use understudy_protocol::time::ClusterTime;

fn time_of(cluster: &Cluster, shard: u32, wanted: &str) -> u64 {
    let records = cluster.records(shard);
    records
        .iter()
        .rfind(|it| role(it) == wanted)
        .unwrap()
        .time_ms
}

/// Writes to shard 0, and returns the time of the record.
fn time_of_write(cluster: &mut Cluster) -> u64 {
    cluster.write(vec![add("a0", 1)]);
    time_of(cluster, 0, "write")
}

fn raise_clock(cluster: &mut Cluster, at: usize, ms: u64) -> Result<(Epoch, u64), Failure> {
    let node = &mut cluster.nodes[at];
    let context = node.env.context(cluster.now, &cluster.clients);
    node.copies.raise_clock(&context, node.shard, ms).unwrap()
}

#[test]
fn the_records_of_a_transaction_have_ascending_times() {
    // Before one step, the shard that takes it gets a clock far ahead of the other.
    let steps = [(1, "prepare 0>1"), (0, "vote 1>0"), (1, "commit 0>1")];
    for fast in 0..steps.len() {
        let mut cluster = Cluster::new();
        cluster.begin_transfer();
        for (at, (shard, label)) in steps.into_iter().enumerate() {
            cluster.primary_mut(shard).env.skew_ms = if at == fast { 30_000 } else { 0 };
            cluster.pass(label);
        }
        cluster.settle();
        let records = [(1, "intent"), (0, "decision"), (1, "finish"), (0, "forget")];
        let times = records.map(|(shard, role)| time_of(&cluster, shard, role));
        assert!(times.is_sorted(), "{times:?}");
        assert!(times[fast] > cluster_ms(cluster.now) + 20_000);
    }
}

#[test]
fn times_do_not_go_back_with_the_clock_or_after_a_failover() {
    let mut cluster = Cluster::new();
    cluster.primary_mut(0).env.skew_ms = 30_000;
    let first = time_of_write(&mut cluster);
    assert_eq!(first, cluster_ms(cluster.now) + 30_000);
    cluster.primary_mut(0).env.skew_ms = -30_000;
    assert_eq!(time_of_write(&mut cluster), first);
    cluster.fail_over(0);
    assert_eq!(time_of(&cluster, 0, "epoch start"), first);
    assert_eq!(time_of_write(&mut cluster), first);

    cluster.wait(31_000);
    assert_eq!(time_of_write(&mut cluster), cluster_ms(cluster.now));
}

#[test]
fn a_wrong_clock_counts_only_up_to_a_minute_ahead_of_the_cluster() {
    let mut cluster = Cluster::new();
    cluster.primary_mut(0).env.skew_ms = 3_600_000;
    cluster.wait(5_000);
    let ahead = time_of_write(&mut cluster) - cluster_ms(cluster.now);
    assert!((59_000..=60_000).contains(&ahead), "{ahead}");
}

#[test]
fn times_do_not_advance_until_a_new_primary_has_the_cluster_time() {
    for (has_flag, skew_ms) in [
        (true, 86_400_000),
        (false, 86_400_000),
        (false, -86_400_000),
    ] {
        let mut cluster = Cluster::with_flag(has_flag);
        let first = time_of_write(&mut cluster);
        cluster.wait(3_000);
        let booted = cluster.secondary(0);
        let env = &mut cluster.nodes[booted].env;
        (env.skew_ms, env.has_cluster_time) = (skew_ms, false);
        cluster.fail_over(0);
        assert_eq!(time_of(&cluster, 0, "epoch start"), first);
        assert_eq!(time_of_write(&mut cluster), first);
        let env = &mut cluster.nodes[booted].env;
        (env.skew_ms, env.has_cluster_time) = (0, true);
        assert_eq!(time_of_write(&mut cluster), cluster_ms(cluster.now));
    }
}

#[test]
fn a_wall_clock_counts_only_if_it_is_close_to_the_cluster_time() {
    let time = ClusterTime {
        earliest_ms: 70_000,
        latest_ms: 70_100,
    };
    let corrected = [0, 69_499, 69_500, 70_600, 70_601, u64::MAX].map(|it| time.correct(it));
    assert_eq!(corrected, [70_050, 70_050, 69_500, 70_600, 70_050, 70_050]);
}

#[test]
fn without_the_flag_records_have_the_time_of_the_wall_clock() {
    let mut cluster = Cluster::with_flag(false);
    for skew_ms in [3_600_000, -30_000] {
        cluster.primary_mut(0).env.skew_ms = skew_ms;
        let wall_ms = cluster_ms(cluster.now).saturating_add_signed(skew_ms);
        assert_eq!(raise_clock(&mut cluster, 0, 0), Ok((Epoch(1), wall_ms)));
        assert_eq!(time_of_write(&mut cluster), wall_ms);
    }
}

#[test]
fn a_backup_raises_the_times_of_later_records_at_the_primary() {
    for has_flag in [false, true] {
        let mut cluster = Cluster::with_flag(has_flag);
        let (primary, secondary) = (cluster.primary(0), cluster.secondary(0));
        let cut = cluster_ms(cluster.now) + 90_000;
        let refused = raise_clock(&mut cluster, secondary, cut).unwrap_err();
        assert_eq!(refused.reason, Reason::NotPrimary);
        assert_eq!(raise_clock(&mut cluster, primary, cut), Ok((Epoch(1), cut)));
        assert_eq!(raise_clock(&mut cluster, primary, 1), Ok((Epoch(1), cut)));
        cluster.wait(500);
        assert_eq!(time_of_write(&mut cluster), cut);
    }
}
