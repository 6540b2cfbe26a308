//! Generates the alternative settings that `advise` evaluates, each with the command that applies it. Replicas are
//! placed as the managers would place them, and the managers' own tables decide which changes are allowed.

use super::model::Layout;
use super::observed::Observed;
use understudy_client::proto::shell::{namespace_command, quote};
use understudy_client::v1::NamespacePolicy;
use understudy_client::v1::namespace_policy::{Forward, Mode};
use understudy_proto::{ClientId, RequestId, Revision, Sequence};
use understudy_protocol::tables::{Command, Envelope, NamespaceSettings, Tables};
use understudy_wire::tables::{namespace_change, namespace_settings};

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
    let (current, unchanged) = (current_layout(observed), NamespacePolicy::default);
    let mut changes = Vec::new();
    let mut add = |what: String, policy: NamespacePolicy, note: &'static str, copies: Layout| {
        if copies != current && is_accepted(observed, &policy) {
            changes.push(Change {
                what,
                command: namespace_command("alter", &observed.namespace, &flags(&policy)),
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
        let policy = NamespacePolicy {
            primary_near_writers: Some(true),
            ..unchanged()
        };
        add(what, policy, note, copies);
    }
    let configured = observed.policy.copies as usize;
    for sites in site_sets(observed.sites.len()) {
        let Some(copies) = with_replicas(observed, &current, configured, &sites) else {
            continue;
        };
        let sites = Vec::from_iter(sites.iter().map(|site| observed.sites[*site].clone()));
        // The flag cannot name such a site.
        if sites
            .iter()
            .any(|name| name.is_empty() || name.contains(','))
        {
            continue;
        }
        let what = format!("copies only in {}", sites.join(", "));
        let policy = NamespacePolicy {
            sites,
            ..unchanged()
        };
        add(
            what,
            policy,
            "the other sites have no copy any more",
            copies,
        );
    }
    let allowed = allowed_sites(observed);
    for count in 2..=COPIES_MAX {
        let Some(copies) = with_replicas(observed, &current, count, &allowed) else {
            continue;
        };
        let note = match count < configured {
            true => "fewer copies survive fewer failures",
            false => "",
        };
        let policy = NamespacePolicy {
            copies: count as u32,
            ..unchanged()
        };
        add(format!("{count} copies"), policy, note, copies);
    }
    for format in [Forward::Components, Forward::Operation, Forward::Object] {
        let forward = name_of(format);
        let copies = Layout {
            forward,
            ..current.clone()
        };
        let policy = NamespacePolicy {
            forward: format.into(),
            ..unchanged()
        };
        add(format!("{forward} sent to the copies"), policy, "", copies);
    }
    let (policy, note) = other_mode(&observed.policy);
    let copies = Layout {
        in_sync: !current.in_sync,
        ..current.clone()
    };
    add(
        format!("mode {}", mode_name(policy.mode())),
        policy,
        note,
        copies,
    );
    changes
}

/// Returns the change to the other mode, and its side effects.
fn other_mode(policy: &NamespacePolicy) -> (NamespacePolicy, &'static str) {
    let (mode, note) = match (policy.mode(), policy.shards) {
        (Mode::InSync, _) => (Mode::Lazy, "the newest updates are on one disk only"),
        (_, 1) => (Mode::InSync, "with one shard, this cannot be undone"),
        _ => (Mode::InSync, ""),
    };
    let change = NamespacePolicy {
        mode: mode.into(),
        // Lazy namespaces also store `min_in_sync`, and there it may exceed the number of replicas.
        min_in_sync: u32::from(policy.min_in_sync > policy.copies) * policy.copies,
        ..NamespacePolicy::default()
    };
    (change, note)
}

/// Returns whether the managers would accept the change. It is tried on tables that have only this namespace.
fn is_accepted(observed: &Observed, change: &NamespacePolicy) -> bool {
    let commands = [
        Command::RaiseFeatureLevel {
            to: observed.feature_level,
            membership: Revision::ZERO,
        },
        Command::CreateNamespace {
            name: observed.namespace.clone(),
            shards: observed.policy.shards,
            settings: namespace_settings(&observed.policy, NamespaceSettings::default()),
        },
        Command::ChangeNamespace {
            name: observed.namespace.clone(),
            change: namespace_change(change),
        },
    ];
    let (mut tables, mut is_accepted) = (Tables::default(), false);
    for (index, command) in (1..).zip(commands) {
        let id = RequestId {
            client: ClientId(1),
            sequence: Sequence(index),
        };
        is_accepted = tables
            .apply(index, &Envelope { id, command })
            .response
            .is_ok();
    }
    is_accepted
}

/// Returns the flags of `namespace alter` for the fields that the alternatives set.
fn flags(change: &NamespacePolicy) -> String {
    let (mode, forward) = (change.mode(), change.forward());
    let flags = [
        change
            .primary_near_writers()
            .then(|| "--primary-near-writers".to_string()),
        (!change.sites.is_empty()).then(|| format!("--sites {}", quote(&change.sites.join(",")))),
        (change.copies > 0).then(|| format!("--copies {}", change.copies)),
        (forward != Forward::Unspecified).then(|| format!("--forward {}", name_of(forward))),
        (mode != Mode::Unspecified).then(|| format!("--mode {}", mode_name(mode))),
        (change.min_in_sync > 0).then(|| format!("--min-in-sync {}", change.min_in_sync)),
    ];
    Vec::from_iter(flags.into_iter().flatten()).join(" ")
}

fn mode_name(mode: Mode) -> &'static str {
    match mode {
        Mode::Unspecified | Mode::Lazy => "lazy",
        Mode::InSync => "in_sync",
    }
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
    use understudy_protocol::features::FeatureLevel;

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
    fn only_changes_that_the_managers_accept_are_alternatives() {
        let offers = |change: fn(&mut Observed), flags: &str| {
            let mut observed = observed();
            observed.policy.set_mode(Mode::InSync);
            change(&mut observed);
            let changes = alternatives(&observed);
            changes.iter().any(|it| it.command.ends_with(flags))
        };
        assert!(offers(|_| {}, "--mode lazy") && offers(|_| {}, "--copies 2"));
        assert!(!offers(
            |it| it.policy.transactions = Some(true),
            "--mode lazy"
        ));
        assert!(offers(
            |it| it.policy.transactions = Some(true),
            "--copies 2"
        ));
        assert!(!offers(|it| it.policy.shards = 1, "--mode lazy"));
        assert!(!offers(
            |it| it.feature_level = FeatureLevel::RELEASED,
            "--mode lazy"
        ));
        assert!(!offers(|it| it.policy.min_in_sync = 3, "--copies 2"));
        let lazy_with_high_minimum = |it: &mut Observed| {
            it.policy.set_mode(Mode::Lazy);
            it.policy.min_in_sync = 4;
        };
        assert!(offers(
            lazy_with_high_minimum,
            "--mode in_sync --min-in-sync 3"
        ));
    }
}
