//! Chooses the links that a partition cuts, and the parameters of packet faults.

use super::{PacketFault, Partition};
use crate::network::{Link, Rule};
use crate::rng::SeededRng;
use std::time::Duration;

/// Returns the links to cut, and the members to name in the report. `groups` lists the members by group.
pub fn partition(
    partition: Partition,
    groups: &[Vec<usize>],
    primaries: &[usize],
    rng: &mut SeededRng,
) -> Result<(Vec<Link>, Vec<usize>), String> {
    let mut all: Vec<usize> = groups.concat();
    if all.len() < 2 {
        return Err("a partition needs two processes".to_string());
    }
    shuffle(&mut all, rng);
    let half = all.len() / 2;
    let (one, other) = all.split_at(half);
    Ok(match partition {
        Partition::One => isolate(all[0], &all),
        Partition::Primary => {
            if primaries.is_empty() {
                return Err("there is no primary".to_string());
            }
            isolate(*rng.pick(primaries), &all)
        }
        Partition::Halves => (both_ways(one, other), one.to_vec()),
        Partition::OneWay => (one_way(one, other), one.to_vec()),
        Partition::Groups => {
            let [first, rest @ ..] = groups else {
                return Err("there are no groups".to_string());
            };
            (both_ways(first, &rest.concat()), first.clone())
        }
        Partition::Bridge => {
            if all.len() < 3 {
                return Err("a bridge needs three processes".to_string());
            }
            let (one, rest) = all.split_at((all.len() - 1) / 2);
            let [bridge, other @ ..] = rest else {
                return Err("a bridge needs three processes".to_string());
            };
            (both_ways(one, other), vec![*bridge])
        }
        Partition::Ring => {
            let mut links = Vec::new();
            for group in groups {
                links.extend(ring(group, rng));
            }
            if links.is_empty() {
                return Err("a ring needs a group of three processes".to_string());
            }
            (links, Vec::new())
        }
    })
}

fn isolate(one: usize, all: &[usize]) -> (Vec<Link>, Vec<usize>) {
    let others: Vec<usize> = all.iter().copied().filter(|other| *other != one).collect();
    (both_ways(&[one], &others), vec![one])
}

fn one_way(from: &[usize], to: &[usize]) -> Vec<Link> {
    let links = from
        .iter()
        .flat_map(|from| to.iter().map(|to| (*from, *to)));
    links.collect()
}

fn both_ways(one: &[usize], other: &[usize]) -> Vec<Link> {
    let mut links = one_way(one, other);
    links.extend(one_way(other, one));
    links
}

/// Returns the links to cut so that each member of a randomly ordered ring reaches only its nearest neighbours, enough
/// for a majority with itself. With three members that would cut nothing, so two are separated and both reach the
/// third.
fn ring(group: &[usize], rng: &mut SeededRng) -> Vec<Link> {
    let mut order = group.to_vec();
    shuffle(&mut order, rng);
    let count = order.len();
    if count == 3 {
        return both_ways(&order[..1], &order[1..2]);
    }
    if count < 3 {
        return Vec::new();
    }
    let neighbours = count / 2;
    let mut links = Vec::new();
    for (at, from) in order.iter().enumerate() {
        for (to_at, to) in order.iter().enumerate() {
            let distance = at.abs_diff(to_at);
            let distance = distance.min(count - distance);
            if distance > neighbours.div_ceil(2) {
                links.push((*from, *to));
            }
        }
    }
    links
}

pub fn shuffle(list: &mut [usize], rng: &mut SeededRng) {
    for last in (1..list.len()).rev() {
        list.swap(last, rng.index(last + 1));
    }
}

/// Returns a rule of random severity, and its description.
pub fn packet_rule(fault: PacketFault, rng: &mut SeededRng) -> (Rule, String) {
    let mut rule = Rule::default();
    let what = match fault {
        PacketFault::Delay => {
            let ms = rng.between(20, 250);
            rule.delay = Duration::from_millis(ms);
            rule.jitter = Duration::from_millis(ms / 2);
            format!("{ms} to {} ms", ms + ms / 2)
        }
        PacketFault::Loss => {
            rule.loss_permille = rng.between(20, 150) as u32;
            format!("{} of 1,000 packets", rule.loss_permille)
        }
        PacketFault::Duplicate => {
            rule.duplicate_permille = rng.between(50, 300) as u32;
            format!("{} of 1,000 packets", rule.duplicate_permille)
        }
        PacketFault::Reorder => {
            rule.reorder_permille = rng.between(50, 300) as u32;
            format!("{} of 1,000 packets", rule.reorder_permille)
        }
        PacketFault::Rate => {
            rule.bytes_per_second = rng.between(20_000, 200_000);
            format!("{} bytes a second", rule.bytes_per_second)
        }
    };
    (rule, what)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Purpose;

    fn links(interface: Partition) -> Vec<Link> {
        let groups = [vec![0, 1, 2], vec![3, 4, 5, 6, 7]];
        let mut rng = SeededRng::new(9, Purpose::Faults, 0);
        partition(interface, &groups, &[4], &mut rng).unwrap().0
    }

    #[test]
    fn a_single_server_cannot_be_partitioned() {
        let mut rng = SeededRng::new(9, Purpose::Faults, 0);
        assert!(partition(Partition::Primary, &[vec![0]], &[0], &mut rng).is_err());
    }

    #[test]
    fn partitions_cut_the_expected_links() {
        assert_eq!(links(Partition::One).len(), 14);
        assert!(
            links(Partition::Primary)
                .iter()
                .all(|(from, to)| *from == 4 || *to == 4)
        );
        assert_eq!(links(Partition::Halves).len(), 32);
        assert_eq!(links(Partition::OneWay).len(), 16);
        assert_eq!(links(Partition::Groups).len(), 30);
        assert_eq!(links(Partition::Bridge).len(), 24);
        // In the group of five, each member reaches two others.
        let ring = links(Partition::Ring);
        for node in 3..8 {
            assert_eq!(ring.iter().filter(|(from, _)| *from == node).count(), 2);
        }
        assert_eq!(ring.iter().filter(|(from, _)| *from < 3).count(), 2);
    }
}
