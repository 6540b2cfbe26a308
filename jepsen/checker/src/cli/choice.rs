//! The model that a history is checked against, with its options.

use super::ModelName;
use super::analysis::to_check_result;
use crate::elle::Consistency;
use crate::history::{InputError, Operations, Value};
use crate::linearizable::{Checker, Settings, Specification};
use crate::model_program::ModelProgram;
use crate::result::CheckResult;
use crate::{bank, note, set_full, time_limit};
use anyhow::{bail, ensure};
use std::time::Instant;

/// A built-in model or a model program. Each field corresponds to a flag of the command `check`.
#[derive(Clone, Default, Debug)]
#[non_exhaustive]
pub struct ModelChoice {
    /// `--model`
    pub model: Option<ModelName>,
    /// `--model-command`
    pub command: Option<String>,
    /// `--by-key`
    pub by_key: bool,
    /// `--initial`
    pub initial: Option<Value>,
    /// `--consistency`
    pub consistency: Option<Consistency>,
    /// `--fresh-reads`
    pub fresh_reads: bool,
    /// `--allow-unobserved`
    pub allow_unobserved: bool,
}

const ONE_MODEL: &str = "exactly one of --model and --model-command is required";

impl ModelChoice {
    /// Requires exactly one of `model` and `command`. Refuses an option that the model would ignore, or warns of it on
    /// standard error.
    pub fn validate(&self) -> anyhow::Result<()> {
        ensure!(self.model.is_some() != self.command.is_some(), ONE_MODEL);
        ensure!(
            !self.by_key || self.command.is_some(),
            "--by-key applies only to --model-command"
        );
        let model = self.rules();
        ensure!(
            !self.fresh_reads || matches!(model, ModelName::Bank | ModelName::SetFull),
            "--fresh-reads applies only to the models bank and set-full"
        );
        let message = "--consistency applies only to the model list-append";
        match self.consistency.filter(|_| model != ModelName::ListAppend) {
            None => {}
            // Released versions accept these two levels with every built-in model.
            Some(Consistency::Serializable | Consistency::StrictSerializable)
                if self.model.is_some() =>
            {
                note!(
                    "warning: {message}; the verdict is about the model's own property, not that level"
                );
            }
            Some(_) => bail!(message),
        }
        ensure!(
            self.initial.is_none() || model.kind().is_some(),
            "--initial does not apply to the model {}",
            model.name()
        );
        ensure!(
            !self.allow_unobserved || model.kind().is_some(),
            "--allow-unobserved does not apply to the model {}",
            model.name()
        );
        Ok(())
    }

    /// Returns the model's name, which is `command` for a model program.
    pub fn name(&self) -> String {
        self.model.map_or("command".to_string(), ModelName::name)
    }

    /// Returns the property that a pass establishes.
    pub fn property(&self) -> &'static str {
        match (self.rules(), self.fresh_reads) {
            (ModelName::Bank, true) => {
                "a constant total, and balances within the bounds of acknowledged transfers"
            }
            (ModelName::SetFull, true) => "no lost, stale or unexpected elements",
            (model, _) => model.property(self.consistency.unwrap_or_default()),
        }
    }

    /// Starts the model program, if there is one, so that the caller can try single steps. Dropping the result ends it.
    pub fn start_program(
        &self,
    ) -> Result<Option<Box<dyn Specification<State = Value>>>, InputError> {
        let Some(command) = &self.command else {
            return Ok(None);
        };
        let initial = self.initial.clone().unwrap_or_default();
        let program = ModelProgram::start(command, initial, self.by_key, None)?;
        Ok(Some(Box::new(program)))
    }

    /// Checks the operations against the model. At the deadline the verdict is unknown, unless a violation was found.
    /// Call [`ModelChoice::validate`] first, because an option that does not apply is ignored here.
    pub fn judge(
        &self,
        operations: &Operations,
        settings: Settings,
        deadline: Option<Instant>,
    ) -> Result<CheckResult, InputError> {
        self.judge_with(operations, settings, deadline, &|| {})
    }

    /// Like [`ModelChoice::judge`], but may call `on_violation` before a counterexample is minimized.
    pub(super) fn judge_with(
        &self,
        operations: &Operations,
        settings: Settings,
        deadline: Option<Instant>,
        on_violation: &dyn Fn(),
    ) -> Result<CheckResult, InputError> {
        let model = match (self.model, &self.command) {
            (Some(model), None) => model,
            // A violation is not announced early, because the program may still turn out to have broken the protocol.
            (None, Some(command)) => {
                let initial = self.initial.clone().unwrap_or_default();
                let program = ModelProgram::start(command, initial, self.by_key, deadline)?;
                let analysis = program.judge(operations, settings, self.allow_unobserved)?;
                return Ok(to_check_result(operations, None, None, analysis));
            }
            _ => return Err(InputError::at(0, ONE_MODEL)),
        };
        if let Some(kind) = model.kind() {
            let checker = Checker::with_initial(kind, self.initial.clone(), settings);
            let analysis = checker
                .deadline(deadline)
                .allow_unobserved(self.allow_unobserved)
                .judge_with(operations, on_violation)?;
            return Ok(to_check_result(
                operations,
                Some(kind),
                self.initial.as_ref(),
                analysis,
            ));
        }
        let (consistency, fresh_reads) = (self.consistency.unwrap_or_default(), self.fresh_reads);
        time_limit::check_before(deadline, operations, move |operations| match model {
            ModelName::Bank if fresh_reads => {
                bank::bank_with_fresh_reads(operations, bank::Rules::default())
            }
            ModelName::SetFull => set_full(operations, fresh_reads),
            _ => model.check(operations, settings, consistency, &|| {}),
        })
    }

    /// Returns the model whose property, verdict words and options apply. A model program shares them with all models
    /// of the linearizability search.
    pub(super) fn rules(&self) -> ModelName {
        self.model.unwrap_or(ModelName::Register)
    }

    /// Returns the names of the positive and the negative verdict.
    pub(super) fn words(&self) -> (&'static str, &'static str) {
        match self.rules() {
            ModelName::ListAppend => self.consistency.unwrap_or_default().words(),
            model => model.words(),
        }
    }
}
