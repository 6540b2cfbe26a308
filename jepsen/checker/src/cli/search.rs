//! The flags for initial values, model programs and the time limit, and the linearizability search that they configure.

use super::ModelName;
use crate::excerpt::NOT_LOCATED;
use crate::history::edn::Edn;
use crate::history::{InputError, Operations, Value, json};
use crate::linearizable::{Analysis, Checker, Linearizability, ModelKind, Settings, Violation};
use crate::model_program::ModelProgram;
use crate::{CheckResult, Finding, Verdict, duration, models, time_limit};
use std::time::{Duration, Instant};

#[derive(clap::Args)]
pub(super) struct SearchArgs {
    /// A shell command that implements your own model, instead of --model
    ///
    /// The program reads one JSON object per line, with the fields state, f, key, value, result and unknown. For each,
    /// it prints and flushes one line: a JSON array of the possible next states, which is empty if the result is
    /// impossible. If unknown is true, any result is allowed. The first state is null, or --initial. Each key is
    /// checked alone. The property is always linearizability.
    #[arg(long, value_name = "PROGRAM", conflicts_with_all = ["model", "consistency", "fresh_reads"])]
    model_command: Option<String>,
    /// With --model-command: every value is [key value], as in Jepsen's tests of independent keys
    #[arg(long, conflicts_with = "model")]
    by_key: bool,
    /// The initial value, as JSON or EDN; for a built-in model with keys, one value for all keys or a map by key
    #[arg(long, value_name = "VALUE", value_parser = parse_value, allow_negative_numbers = true)]
    initial: Option<Value>,
    /// The time for checking each history after reading it, such as 90s or 5m; then the verdict is unknown, unless a
    /// violation was found [default: no limit]
    #[arg(long, value_name = "TIME", value_parser = duration::parse)]
    time_limit: Option<Duration>,
}

impl SearchArgs {
    /// Refuses a flag that the model would ignore.
    pub fn validate(&self, model: Option<ModelName>) -> anyhow::Result<()> {
        if let Some(model) = model.filter(|model| model.kind().is_none()) {
            anyhow::ensure!(
                self.initial.is_none(),
                "--initial does not apply to the model {}",
                model.name()
            );
        }
        Ok(())
    }

    /// Returns the deadline of a check that begins now.
    pub fn deadline(&self) -> Option<Instant> {
        time_limit::deadline_after(self.time_limit)
    }

    pub fn check(
        &self,
        kind: ModelKind,
        operations: &Operations,
        settings: Settings,
        deadline: Option<Instant>,
        on_violation: &dyn Fn(),
    ) -> Result<CheckResult, InputError> {
        let checker =
            Checker::with_initial(kind, self.initial.clone(), settings).deadline(deadline);
        let analysis = checker.judge_with(operations, on_violation)?;
        Ok(to_check_result(operations, Some(kind), analysis))
    }

    /// Checks against `--model-command`. A violation is not announced early, because the program may still turn out
    /// to have broken the protocol.
    pub fn check_program(
        &self,
        operations: &Operations,
        settings: Settings,
        deadline: Option<Instant>,
    ) -> Result<CheckResult, InputError> {
        let command = self
            .model_command
            .as_ref()
            .expect("clap requires a model or a command");
        let initial = self.initial.clone().unwrap_or_default();
        let program = ModelProgram::start(command, initial, self.by_key, deadline)?;
        Ok(to_check_result(
            operations,
            None,
            program.judge(operations, settings)?,
        ))
    }
}

fn parse_value(text: &str) -> Result<Value, String> {
    json::parse(text.as_bytes()).or_else(|error| {
        let mut edn = Edn::new(text.as_bytes());
        match (edn.next_value(), edn.next_value()) {
            // A bare word is a string whose quotes the shell removed.
            (Ok(Some(Value::Symbol(word))), Ok(None)) if word.starts_with(char::is_alphabetic) => {
                Ok(Value::text(text))
            }
            (Ok(Some(value)), Ok(None)) => Ok(value),
            _ => Err(format!("not one JSON or EDN value: {}", error.what)),
        }
    })
}

/// Converts the search's analysis. `kind` is `None` for a model program.
pub(super) fn to_check_result(
    operations: &Operations,
    kind: Option<ModelKind>,
    analysis: Analysis,
) -> CheckResult {
    let mut figures = vec![
        ("parts", analysis.parts as u64),
        ("places looked at", analysis.looked_at),
    ];
    if let Linearizability::Violation(violation) = &analysis.verdict
        && !violation.prefix_exact
        && violation.reason.is_none()
    {
        figures.push((NOT_LOCATED, 1));
    }
    let verdict = match analysis.verdict {
        Linearizability::Linearizable => Verdict::Holds,
        Linearizability::Unknown(why) => Verdict::Unknown(why),
        Linearizability::Violation(violation) => Verdict::Violated(vec![Finding {
            name: "not-linearizable",
            text: describe(operations, kind, &violation),
            operations: violation.core,
        }]),
    };
    if let Some(kind) = kind {
        figures.extend(models::unchecked_values(kind, operations));
    }
    CheckResult {
        verdict,
        operations: analysis.operations,
        unknown: analysis.unknown,
        figures,
    }
}

fn describe(operations: &Operations, kind: Option<ModelKind>, violation: &Violation) -> String {
    let culprit = &operations.all[violation.breaks as usize];
    let of_key = match (&culprit.key, culprit.asked.pair()) {
        (Some(key), _) => format!(" of key {key}"),
        (None, Some((key, _))) if kind.is_some_and(ModelKind::has_keys) => format!(" of key {key}"),
        _ => String::new(),
    };
    let text = match &violation.reason {
        Some(reason) => reason.clone(),
        None if violation.prefix_exact => format!(
            "the operations{of_key} are linearizable until line {}; with it there is no order of these, whatever the \
             others did",
            culprit.end_line
        ),
        None => format!("there is no order of these operations{of_key}"),
    };
    match &violation.minimization_error {
        Some(error) => format!("{text} (not minimized: {error})"),
        None => text,
    }
}
