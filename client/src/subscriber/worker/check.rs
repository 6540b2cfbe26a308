//! Runs the application's check of a state, and repeats a check that a local problem prevented. A panic in the check
//! counts as a refusal.

use super::{Keeper, one_line};
use crate::subscriber::values::Values;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The result of an application's check of a state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The state is usable.
    Good,
    /// The application cannot use the state. The last good state stays in use, and the next state is still checked.
    Refused(String),
    /// A local problem, such as a full disk, prevented the check. It is retried every few seconds. An open update is
    /// declined, so that other subscribers do not have to wait.
    Hindered(String),
}

impl From<Result<(), String>> for Verdict {
    fn from(verdict: Result<(), String>) -> Verdict {
        match verdict {
            Ok(()) => Verdict::Good,
            Err(why) => Verdict::Refused(why),
        }
    }
}

impl Verdict {
    /// Returns the reason as an error if the state cannot be used now.
    pub(super) fn into_result(self) -> Result<(), String> {
        match self {
            Verdict::Good => Ok(()),
            Verdict::Refused(why) | Verdict::Hindered(why) => Err(why),
        }
    }
}

/// The application's check of a state.
pub type Check = Box<dyn Fn(&Values) -> Verdict + Send>;

impl Keeper {
    pub(super) fn run_check(&self, values: &Values) -> Verdict {
        let Some(check) = &self.check else {
            return Verdict::Good;
        };
        let verdict = catch_unwind(AssertUnwindSafe(|| check(values)));
        let panicked = |_| Verdict::Refused("the application's check panicked".to_string());
        match verdict.unwrap_or_else(panicked) {
            Verdict::Good => Verdict::Good,
            Verdict::Refused(why) => Verdict::Refused(one_line(&why)),
            Verdict::Hindered(why) => Verdict::Hindered(one_line(&why)),
        }
    }

    /// Repeats the check of the newest state if a local problem prevented it. Writes nothing while the problem lasts,
    /// because the disk may be full.
    pub(super) fn recheck(&mut self) -> Result<(), String> {
        // Only a state that is stored but not shown is checked again. If the state could not be stored either, the
        // server sends it again.
        let awaits_check = !self.machine.is_coming() && !self.machine.shows_newest();
        if !self.check_blocked || !awaits_check {
            return Ok(());
        }
        let newest = self.machine.saved().newest.clone();
        let verdict = self.run_check(&Values::new(newest, self.scope.clone()));
        if matches!(verdict, Verdict::Hindered(_)) {
            return Ok(());
        }
        self.check_blocked = false;
        if self.machine.try_again().is_some() {
            let next = self.machine.checked(verdict.into_result());
            self.run_actions(Some(next))?;
        }
        self.publish_status(false);
        Ok(())
    }
}
