//! Applies the commands that change access control.

use super::Changes;
use crate::features::{Feature, FeatureLevel};
use crate::tables::access::{
    AccessChange, AccessUpdate, Administrator, GRANTS_FROM_FOUNDING, Grant,
};
use crate::tables::refusal::Refusal;
use crate::tables::responses::CommandResult;
use crate::tables::state::Tables;
use crate::tables::watch::Changed;

impl Tables {
    pub(super) fn change_access(
        &mut self,
        by: &Administrator,
        change: &AccessChange,
        changes: &mut Changes,
    ) -> CommandResult {
        let has_namespace = |name: &str| self.namespace_by_name(name).is_some();
        let clock_ms = self.clock_ms();
        let updates = self.access.plan(by, change, has_namespace, clock_ms)?;
        self.apply_access(updates, changes);
        self.done_response(changes)
    }

    pub(super) fn restore_grants(
        &mut self,
        by: &Administrator,
        grants: &[Grant],
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        self.access.check_admin(by)?;
        for grant in grants {
            let updates = self.access.plan_grant(grant)?;
            self.apply_access(updates, changes);
        }
        Ok(())
    }

    pub(super) fn revoke_namespace_grants(&mut self, name: &str, changes: &mut Changes) {
        let updates = self.access.plan_namespace_deletion(name);
        self.apply_access(updates, changes);
    }

    /// Called after the feature level rose from `old_level`. Turns access control on if the cluster was founded with it
    /// and all members now support it.
    pub(in crate::tables) fn enable_grants_if_due(
        &mut self,
        old_level: FeatureLevel,
        changes: &mut Changes,
    ) {
        let begins = !old_level.has(Feature::Access) && self.may_use(Feature::Access);
        if begins && self.binding(GRANTS_FROM_FOUNDING).is_some() {
            self.apply_access(vec![AccessUpdate::Switched(true)], changes);
        }
    }

    fn apply_access(&mut self, updates: Vec<AccessUpdate>, changes: &mut Changes) {
        for update in updates {
            self.access.apply(&update, changes.revision);
            changes.push(Changed::Access(Box::new(update)));
        }
    }
}
