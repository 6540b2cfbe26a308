//! Generates the alternative settings that `advise` evaluates, each with the command that applies it. Replicas are
//! placed as the managers would place them.

use super::model::Layout;
use super::observed::Observed;
use understudy_client::proto::shell::{namespace_command, quote};
use understudy_client::v1::NamespacePolicy;
use understudy_client::v1::namespace_policy::{Forward, Mode};

/// An alternative to the current settings.
#[derive(Clone, Debug)]
pub struct Change {
    pub what: String,
    pub command: String,
    /// Side effects of the change.
    pub note: &'static str,
    pub copies: Layout,
}

const COPIES_MAX: usize = understudy_client::proto::limits::COPIES_MAX as usize;
/// With more sites than this, only single sites and pairs of sites are tried.
const SITES_FOR_ALL_SETS: usize = 4;

pub fn current_layout(observed: &Observed) -> Layout {
    Layout {
        in_sync: observed.policy.mode() == Mode::InSync,
        forward: name_of(observed.policy.forward()),
        shards: observed.shards.clone(),
    }
}

pub fn alternatives(observed: &Observed) -> Vec<Change> {
    let current = current_layout(observed);
    let alter = |flags: &str| namespace_command("alter", &observed.namespace, flags);
    let mut changes = Vec::new();
    let mut add = |what: String, command: String, note: &'static str, copies: Layout| {
        if copies != current {
            changes.push(Change {
                what,
                command,
                note,
                copies,
            });
        }
    };
    if !observed.policy.primary_near_writers()
        && let Some(site) = busiest_writers(observed)
    {
        let copies = with_primaries_at(observed, &current, site);
        let what = "primaries near those who write".to_string();
        let note = "moves them within some minutes, and again when the writers move";
        add(what, alter("--primary-near-writers"), note, copies);
    }
    let configured = observed.policy.copies as usize;
    for sites in site_sets(observed.sites.len()) {
        let Some(copies) = with_replicas(observed, &current, configured, &sites) else {
            continue;
        };
        let names: Vec<&str> = sites
            .iter()
            .map(|site| observed.sites[*site].as_str())
            .collect();
        if names
            .iter()
            .any(|name| name.is_empty() || name.contains(','))
        {
            continue;
        }
        let what = format!("copies only in {}", names.join(", "));
        let command = alter(&format!("--sites {}", quote(&names.join(","))));
        add(
            what,
            command,
            "the other sites have no copy any more",
            copies,
        );
    }
    let allowed = allowed_sites(observed);
    let count_min = match current.in_sync {
        true => observed.policy.min_in_sync.max(2) as usize,
        false => 2,
    };
    for count in count_min..=COPIES_MAX {
        let Some(copies) = with_replicas(observed, &current, count, &allowed) else {
            continue;
        };
        let note = match count < configured {
            true => "fewer copies survive fewer failures",
            false => "",
        };
        add(
            format!("{count} copies"),
            alter(&format!("--copies {count}")),
            note,
            copies,
        );
    }
    for forward in ["components", "operation", "object"] {
        let copies = Layout {
            forward,
            ..current.clone()
        };
        let what = format!("{forward} sent to the copies");
        add(what, alter(&format!("--forward {forward}")), "", copies);
    }
    if let Some((mode, flags, note)) = other_mode(&observed.policy) {
        let copies = Layout {
            in_sync: !current.in_sync,
            ..current.clone()
        };
        add(format!("mode {mode}"), alter(&flags), note, copies);
    }
    changes
}

/// Returns the other mode, the flags that change to it, and the side effects. Returns `None` if the mode is final.
fn other_mode(policy: &NamespacePolicy) -> Option<(&'static str, String, &'static str)> {
    let (mode, note) = match (policy.mode(), policy.shards) {
        (Mode::InSync, 1) => return None,
        (Mode::InSync, _) => ("lazy", "the newest updates are on one disk only"),
        (_, 1) => ("in_sync", "with one shard, this cannot be undone"),
        _ => ("in_sync", ""),
    };
    // Lazy namespaces also store `min_in_sync`, and there it may exceed the number of replicas.
    let flags = match policy.min_in_sync > policy.copies {
        true => format!("--mode {mode} --min-in-sync {}", policy.copies),
        false => format!("--mode {mode}"),
    };
    Some((mode, flags, note))
}

fn name_of(forward: Forward) -> &'static str {
    match forward {
        Forward::Unspecified | Forward::Components => "components",
        Forward::Operation => "operation",
        Forward::Object => "object",
    }
}

/// Returns the site that sends more than half of the updates, if any.
fn busiest_writers(observed: &Observed) -> Option<usize> {
    let all = observed.usage_from(None).updates;
    let mut sites = 0..observed.sites.len();
    sites.find(|site| observed.usage_from(Some(*site)).updates * 2 > all)
}

fn allowed_sites(observed: &Observed) -> Vec<usize> {
    let allowed = &observed.policy.sites;
    let sites = observed.sites.iter().enumerate();
    let sites = sites.filter(|(_, name)| allowed.is_empty() || allowed.contains(name));
    sites.map(|(site, _)| site).collect()
}

fn site_sets(sites: usize) -> Vec<Vec<usize>> {
    let members = |set: u64| {
        (0..sites)
            .filter(|site| (set >> site) & 1 == 1)
            .collect::<Vec<_>>()
    };
    if sites <= SITES_FOR_ALL_SETS {
        return (1..1_u64 << sites).map(members).collect();
    }
    let pairs = (0..sites).flat_map(|a| (a..sites).map(move |b| (a, b)));
    let distinct = |(a, b)| if a == b { vec![a] } else { vec![a, b] };
    pairs.map(distinct).collect()
}

/// Moves each primary to `site`, if the shard has a replica there.
fn with_primaries_at(observed: &Observed, current: &Layout, site: usize) -> Layout {
    let mut primaries = vec![0; observed.nodes.len()];
    let mut shards = current.shards.clone();
    for replicas in &mut shards {
        let local = replicas.iter().enumerate();
        let local = local.filter(|(_, node)| observed.nodes[**node].site == site);
        let best = local.min_by_key(|(_, node)| primaries[**node]);
        if let Some(index) = best.map(|(index, _)| index) {
            replicas[..=index].rotate_right(1);
        }
        primaries[replicas[0]] += 1;
    }
    Layout {
        shards,
        ..current.clone()
    }
}

/// Places `count` replicas of each shard in `sites`. Existing replicas stay if possible, and new ones go to the least
/// loaded nodes. Returns `None` if there are too few nodes.
fn with_replicas(
    observed: &Observed,
    current: &Layout,
    count: usize,
    sites: &[usize],
) -> Option<Layout> {
    let nodes: Vec<usize> = (0..observed.nodes.len())
        .filter(|node| sites.contains(&observed.nodes[*node].site))
        .collect();
    if nodes.len() < count {
        return None;
    }
    let mut load = vec![0; observed.nodes.len()];
    current
        .shards
        .iter()
        .flatten()
        .for_each(|node| load[*node] += 1);
    let mut shards = current.shards.clone();
    for replicas in &mut shards {
        replicas.retain(|node| nodes.contains(node));
        let in_site = |replicas: &[usize], node: usize| {
            let site = observed.nodes[node].site;
            replicas
                .iter()
                .filter(|replica| observed.nodes[**replica].site == site)
                .count()
        };
        while replicas.len() > count {
            // Never remove the primary, which comes first.
            let others = (1..replicas.len()).max_by_key(|index| {
                let node = replicas[*index];
                (in_site(replicas, node), load[node])
            });
            let removed = replicas.remove(others?);
            load[removed] -= 1;
        }
        while replicas.len() < count {
            let free = nodes
                .iter()
                .copied()
                .filter(|node| !replicas.contains(node));
            let best = free.min_by_key(|node| (in_site(replicas, *node), load[*node]))?;
            replicas.push(best);
            load[best] += 1;
        }
    }
    Some(Layout {
        shards,
        ..current.clone()
    })
}

#[cfg(test)]
mod tests {
    use super::super::observed::tests::observed;
    use super::*;

    #[test]
    fn each_change_has_its_command_and_leaves_the_number_of_replicas() {
        let observed = observed();
        let changes = alternatives(&observed);
        let commands: Vec<&str> = changes
            .iter()
            .map(|change| change.command.as_str())
            .collect();
        let expected = [
            "understudy namespace alter shop --primary-near-writers",
            "understudy namespace alter shop --copies 2",
            "understudy namespace alter shop --forward operation",
            "understudy namespace alter shop --forward object",
            "understudy namespace alter shop --mode in_sync",
        ];
        assert_eq!(commands, expected);
        // The writers' site is the third site by name, and its node is the second node.
        assert!(
            changes[0]
                .copies
                .shards
                .iter()
                .all(|replicas| replicas[..] == [1, 0, 2])
        );
        assert!(
            changes[1]
                .copies
                .shards
                .iter()
                .all(|replicas| replicas.len() == 2 && replicas[0] == 0)
        );
    }

    #[test]
    fn only_a_change_of_mode_that_the_managers_accept_is_advised() {
        let mut policy = observed().policy;
        policy.min_in_sync = 4;
        let (_, flags, _) = other_mode(&policy).unwrap();
        assert_eq!(flags, "--mode in_sync --min-in-sync 3");
        policy.set_mode(Mode::InSync);
        policy.shards = 1;
        assert_eq!(other_mode(&policy), None);
    }
}
