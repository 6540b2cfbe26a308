//! The flags that say how strictly a history is checked, and the models to which they apply.

use super::ModelName;
use crate::elle::Consistency;
use crate::history::{InputError, Operations};
use crate::{CheckResult, bank, note, set_full};
use anyhow::{bail, ensure};

#[derive(Clone, Copy, clap::Args)]
pub(super) struct Level {
    /// The consistency level that list-append transactions must meet [default: strict-serializable]
    #[arg(long)]
    consistency: Option<Consistency>,
    /// For bank and set-full: each read must see the updates that were acknowledged before it began
    #[arg(long)]
    fresh_reads: bool,
}

impl Level {
    /// Refuses or reports a flag that the model would ignore.
    pub fn validate(&self, model: ModelName) -> anyhow::Result<()> {
        ensure!(
            !self.fresh_reads || matches!(model, ModelName::Bank | ModelName::SetFull),
            "--fresh-reads applies only to the models bank and set-full"
        );
        let message = "--consistency applies only to the model list-append";
        match self.consistency.filter(|_| model != ModelName::ListAppend) {
            None => {}
            // Released versions accept these two levels with every model.
            Some(Consistency::Serializable | Consistency::StrictSerializable) => {
                note!(
                    "warning: {message}; the verdict is about the model's own property, not that level"
                );
            }
            Some(_) => bail!(message),
        }
        Ok(())
    }

    pub fn consistency(&self) -> Consistency {
        self.consistency.unwrap_or_default()
    }

    pub fn property(&self, model: ModelName) -> &'static str {
        match (model, self.fresh_reads) {
            (ModelName::Bank, true) => {
                "a constant total, and balances within the bounds of acknowledged transfers"
            }
            (ModelName::SetFull, true) => "no lost, stale or unexpected elements",
            _ => model.property(self.consistency()),
        }
    }

    /// Returns the names of the positive and the negative verdict.
    pub fn words(&self, model: ModelName) -> (&'static str, &'static str) {
        match model {
            ModelName::ListAppend => self.consistency().words(),
            _ => model.words(),
        }
    }

    /// Runs the stricter check of `--fresh-reads`, or returns `None` without that flag.
    pub fn check_fresh_reads(
        &self,
        model: ModelName,
        operations: &Operations,
    ) -> Option<Result<CheckResult, InputError>> {
        self.fresh_reads.then(|| match model {
            ModelName::Bank => bank::bank_with_fresh_reads(operations, bank::Rules::default()),
            _ => set_full(operations, true),
        })
    }
}
