//! The operator's cap on the cluster's feature level, and the check that a node supports the level.

use super::command::Command;
use super::refusal::{Refusal, not_allowed};
use crate::features::FeatureLevel;

/// The binding in which the operator caps the feature level. Managers of release 558b942 keep bindings, but would
/// drop an unknown setting.
pub const FEATURE_LEVEL_MAX: &str = "understudy/feature-level-max";

/// Reads the binding [`FEATURE_LEVEL_MAX`].
pub fn level_cap(binding: &super::Binding) -> Option<FeatureLevel> {
    Some(FeatureLevel::from_wire(
        binding.endpoints.first()?.parse().unwrap_or_default(),
    ))
}

/// Returns the command that caps the feature level, or removes the cap if `max` is `None`.
pub fn hold_feature_level(max: Option<FeatureLevel>) -> Command {
    let name = FEATURE_LEVEL_MAX.to_string();
    match max {
        Some(max) => Command::Bind {
            name,
            endpoints: vec![max.to_string()],
            lease_ms: None,
            revision: None,
        },
        None => Command::Unbind {
            name,
            revision: None,
        },
    }
}

/// Rejects a process that does not support the cluster's feature level, because it would misread messages.
pub(super) fn check_feature_level(knows: FeatureLevel, level: FeatureLevel) -> Result<(), Refusal> {
    if knows >= level {
        return Ok(());
    }
    Err(not_allowed(&format!(
        "this version knows feature level {knows}, and the cluster has risen to {level}, from which there is no way back: \
         install the version that the other nodes run"
    )))
}
