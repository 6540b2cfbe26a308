//! Tests the feature level in the tables: how it rises, which processes it refuses, and compatibility with older
//! managers.

use super::{TablesHarness, registration};
use crate::cluster_control::builders::{bind_command, first_request};
use understudy_proto::ids::*;
use understudy_protocol::features::{Feature, FeatureLevel};
use understudy_protocol::policy::ConflictPolicy;
use understudy_protocol::tables::features::FEATURE_LEVEL_MAX;
use understudy_protocol::tables::*;

const LEVELS: FeatureLevel = Feature::Levels.level();

fn raise(harness: &mut TablesHarness, to: FeatureLevel) -> Result<CommandResponse, Refusal> {
    let membership = harness.tables.membership_revision();
    harness.run(Command::RaiseFeatureLevel { to, membership })
}

fn register(
    harness: &mut TablesHarness,
    name: &str,
    knows: FeatureLevel,
) -> Result<CommandResponse, Refusal> {
    let store = u128::from(name.as_bytes()[0]);
    harness.run(Command::RegisterNode(Registration {
        knows,
        ..registration(name, store, name)
    }))
}

#[test]
fn the_level_rises_and_watchers_see_it() {
    let mut harness = TablesHarness::with_older_members();
    assert!(harness.tables.may_use(Feature::Released) && !harness.tables.may_use(Feature::Levels));
    let before = harness.tables.revision();
    raise(&mut harness, LEVELS).unwrap();
    assert!(harness.tables.may_use(Feature::Levels));
    let seen: Vec<TableChange> = harness
        .tables
        .changes_after(before)
        .unwrap()
        .cloned()
        .collect();
    assert!(
        matches!(&seen[..], [TableChange { what: Changed::Settings(s), .. }] if s.feature_level == LEVELS)
    );
    for lower in [LEVELS, FeatureLevel::RELEASED] {
        assert!(raise(&mut harness, lower).is_err(), "{lower}");
    }
    assert_eq!(harness.tables.feature_level(), LEVELS);
}

#[test]
fn old_node_cannot_register_while_the_level_rises_or_afterwards() {
    let mut harness = TablesHarness::with_older_members();
    let membership = harness.tables.membership_revision();
    register(&mut harness, "old", FeatureLevel::RELEASED).unwrap();
    let to = LEVELS;
    let late = harness.run(Command::RaiseFeatureLevel { to, membership });
    assert!(matches!(late, Err(Refusal::Changed { .. })), "{late:?}");
    raise(&mut harness, to).unwrap();
    let refused = register(&mut harness, "older", FeatureLevel::RELEASED).unwrap_err();
    let why = refused.to_string();
    assert!(
        why.contains("knows feature level 1") && why.contains("risen to 2"),
        "{why}"
    );
    register(&mut harness, "new", to).unwrap();
}

#[test]
fn operator_can_hold_the_level_back() {
    let mut harness = TablesHarness::with_older_members();
    assert_eq!(harness.tables.feature_level_max(), None);
    harness
        .run(hold_feature_level(Some(FeatureLevel::RELEASED)))
        .unwrap();
    assert_eq!(
        harness.tables.feature_level_max(),
        Some(FeatureLevel::RELEASED)
    );
    assert!(raise(&mut harness, LEVELS).is_err());
    harness.run(hold_feature_level(None)).unwrap();
    raise(&mut harness, LEVELS).unwrap();
    // A manually bound value that is not a number still holds the level.
    harness
        .run(bind_command(FEATURE_LEVEL_MAX, "v1", None))
        .unwrap();
    assert_eq!(
        harness.tables.feature_level_max(),
        Some(FeatureLevel::RELEASED)
    );
}

/// The format number in a snapshot's header.
fn format(tables: &Tables) -> u8 {
    tables.encode()[11]
}

#[test]
fn an_older_program_reads_the_tables_until_the_level_rises() {
    let mut harness = TablesHarness::with_older_members();
    register(&mut harness, "n", LEVELS).unwrap();
    let bytes = harness.tables.encode();
    let contains = |text: &[u8]| bytes.windows(text.len()).any(|part| part == text);
    assert!(!contains(b"feature_level") && !contains(b"knows"));
    assert_eq!(format(&harness.tables), 1);
    raise(&mut harness, LEVELS).unwrap();
    assert_eq!(format(&harness.tables), 2);
    assert_eq!(Tables::decode(&harness.tables.encode()), Ok(harness.tables));
}

/// A manager of release 558b942 forwards a registration without the fields that it does not know.
#[test]
fn repeated_registration_is_recognized_without_the_newer_fields() {
    let mut tables = Tables::default();
    let id = first_request(ClientId::from_parts(1, 0));
    let mut register = |index, knows| {
        let command = Command::RegisterNode(Registration {
            store_damaged: knows > FeatureLevel::RELEASED,
            knows,
            ..registration("n", 1, "a")
        });
        tables.apply(index, &Envelope { id, command })
    };
    let first = register(1, LEVELS);
    let again = register(2, FeatureLevel::RELEASED);
    assert!(again.duplicate && first.response.is_ok());
    assert_eq!(first.response, again.response);
}

#[test]
fn command_reports_the_feature_level_that_it_needs() {
    let to = FeatureLevel(FeatureLevel::KNOWN.0 + 1);
    let membership = Revision::ZERO;
    assert!(Command::RaiseFeatureLevel { to, membership }.required_level() > FeatureLevel::KNOWN);
    let known = hold_feature_level(None).required_level();
    assert_eq!(known, FeatureLevel::RELEASED);
}

#[test]
fn merging_and_pausing_expiry_need_their_feature_level() {
    let create = |settings| Command::CreateNamespace {
        name: "shop".to_string(),
        shards: 1,
        settings,
    };
    let plain = create(NamespaceSettings::default());
    assert_eq!(plain.required_level(), FeatureLevel::RELEASED);
    let merge = NamespaceChange {
        conflicts: Some(ConflictPolicy::Merge),
        ..NamespaceChange::default()
    };
    let pause = NamespaceChange {
        expiry_paused: Some(true),
        ..NamespaceChange::default()
    };
    for change in [merge, pause] {
        let created = create(change.clone().apply_to(NamespaceSettings::default()));
        let name = "shop".to_string();
        for command in [created, Command::ChangeNamespace { name, change }] {
            assert_eq!(command.required_level(), Feature::Expiry.level());
        }
    }
}

/// A command's fingerprint hashes its fields as a MessagePack array, whose first byte holds their number.
#[test]
fn a_namespace_without_paused_expiry_has_the_released_fields() {
    let settings = rmp_serde::to_vec(&NamespaceSettings::default()).unwrap();
    let change = rmp_serde::to_vec(&NamespaceChange::default()).unwrap();
    assert_eq!((settings[0], change[0]), (0x90 + 9, 0x90 + 10));
}
