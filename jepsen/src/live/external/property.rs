//! Decides what a run of a system file must satisfy: the freshness of reads, an isolation level, or the user's model.

use super::file::{Reads, SystemFile};
use super::protocol::Protocol;
use crate::checker::cli::{ModelChoice, ModelName, parse_value};
use crate::checker::elle::Consistency;
use crate::checker::history::{InputError, Operations, Value};
use crate::recorder::push_json;
use crate::shell::quote;
use crate::system::{Guarantees, Op, ReadGuarantee};
use crate::workload::{CheckerReport, Expectation, FindLosses, Generator, Interface, Workload};
use anyhow::ensure;
use clap::ValueEnum;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

#[derive(clap::Args, Debug)]
#[command(next_help_heading = "What a system file must satisfy")]
pub struct PropertyFlags {
    /// The level that the workload append must satisfy [default: strict-serializable, or serializable with stale reads]
    #[arg(long, value_enum, value_name = "LEVEL", requires = "system")]
    consistency: Option<Consistency>,
    /// Each read must see the writes that were acknowledged before it began [default, except for the workloads set and sessions]
    #[arg(long, requires = "system")]
    fresh_reads: bool,
    /// Reads may lag. Each server's final read must still have every acknowledged write
    #[arg(long, requires = "system", conflicts_with_all = ["fresh_reads", "model", "model_command"])]
    stale_reads: bool,
    /// Check the history against this model, instead of the workload's own; `check --help` describes the models
    #[arg(long, requires = "system", hide_possible_values = true)]
    model: Option<ModelName>,
    /// A shell command that implements your own model, as for `check`
    #[arg(long, value_name = "PROGRAM", requires = "system", conflicts_with_all = ["model", "consistency", "fresh_reads"])]
    model_command: Option<String>,
    /// With a model command: every value is [key value]
    #[arg(long, requires = "system", conflicts_with = "model")]
    by_key: bool,
    /// The model's initial value, as JSON or EDN
    #[arg(long, value_name = "VALUE", requires = "system", value_parser = parse_value, allow_negative_numbers = true)]
    initial: Option<Value>,
}

/// The property that the flags and the file select.
pub struct Property {
    pub reads: ReadGuarantee,
    /// The level of the workload `append`.
    pub consistency: Consistency,
    pub model: Option<ModelChoice>,
    /// The flags that select this property again, each after a space.
    pub flags: String,
}

impl PropertyFlags {
    /// The file's model describes the file's own workload, so it does not apply if `--workload` names another.
    pub fn resolve(
        &self,
        protocol: Protocol,
        file: &SystemFile,
        dir: &Path,
        is_files_workload: bool,
    ) -> anyhow::Result<Property> {
        let declared = match (self.fresh_reads, self.stale_reads) {
            (true, _) => Some(Reads::Latest),
            (_, true) => Some(Reads::Stale),
            _ => file.reads,
        };
        let mut model = self.model(is_files_workload.then_some((file, dir)))?;
        // These models judge the last read as final, and allow the earlier ones to lag.
        let allows_lag = model.as_ref().is_some_and(|choice| {
            use ModelName::{Convergence, ExactlyOnce, SetFull};
            matches!(choice.model, Some(Convergence | ExactlyOnce | SetFull))
        });
        let reads = match (protocol, declared) {
            (Protocol::Sessions, _) => ReadGuarantee::Session,
            (_, Some(Reads::Stale)) | (Protocol::Set, None) => ReadGuarantee::Stale,
            (_, None) if allows_lag => ReadGuarantee::Stale,
            _ => ReadGuarantee::Latest,
        };
        // Only the strict level requires fresh reads. A flag for the reads overrides the file's level.
        let fits_flags = |level: &Consistency| match level {
            Consistency::StrictSerializable => !self.stale_reads,
            _ => !self.fresh_reads,
        };
        ensure!(
            self.consistency.iter().all(fits_flags),
            "--consistency contradicts the flag for the reads; only strict-serializable has fresh reads"
        );
        let level = self
            .consistency
            .or(file.defaults.consistency.filter(fits_flags));
        let consistency = level.unwrap_or(match reads {
            ReadGuarantee::Latest => Consistency::StrictSerializable,
            _ => Consistency::Serializable,
        });
        let has_level = match &model {
            Some(choice) => choice.model == Some(ModelName::ListAppend),
            None => protocol == Protocol::Append,
        };
        ensure!(
            has_level || self.consistency.is_none(),
            "--consistency is only for the workload append and the model list-append"
        );
        if let Some(choice) = &mut model {
            ensure!(
                !self.stale_reads,
                "--stale-reads does not apply to the file's model"
            );
            let has_freshness = matches!(choice.model, Some(ModelName::Bank | ModelName::SetFull));
            choice.fresh_reads = (self.fresh_reads && !has_level)
                || (has_freshness && declared == Some(Reads::Latest));
            choice.consistency = has_level.then_some(consistency);
            choice.validate()?;
        } else {
            ensure!(
                protocol != Protocol::Custom,
                "the workload custom needs `model` or `model_command`, in the file or as a flag"
            );
            ensure!(
                self.initial.is_none() && !self.by_key,
                "--initial and --by-key need --model or --model-command"
            );
            ensure!(
                protocol != Protocol::Sessions || !(self.fresh_reads || self.stale_reads),
                "the workload sessions has its own rule for reads; use the workload register for another"
            );
        }
        Ok(Property {
            reads,
            consistency,
            model,
            flags: self.flags(has_level.then_some(consistency))?,
        })
    }

    fn model(&self, file: Option<(&SystemFile, &Path)>) -> anyhow::Result<Option<ModelChoice>> {
        let mut choice = ModelChoice::default();
        if self.model.is_some() || self.model_command.is_some() {
            (choice.model, choice.command) = (self.model, self.command_from_anywhere()?);
        } else if let Some((file, dir)) = file {
            choice.model = file.model;
            choice.command = file.model_command.as_deref().map(|it| in_dir(dir, it));
            choice.initial = file.initial.clone();
        }
        choice.initial = self.initial.clone().or(choice.initial);
        choice.by_key = self.by_key;
        Ok((choice.model.is_some() || choice.command.is_some()).then_some(choice))
    }

    fn command_from_anywhere(&self) -> std::io::Result<Option<String>> {
        let dir = self.model_command.as_ref().map(|_| std::env::current_dir());
        let dir_and_command = dir.transpose()?.zip(self.model_command.as_deref());
        Ok(dir_and_command.map(|(dir, command)| in_dir(&dir, command)))
    }

    fn flags(&self, level: Option<Consistency>) -> std::io::Result<String> {
        let level = level.and_then(|level| level.to_possible_value());
        let initial = self.initial.as_ref().map(|value| {
            let mut text = String::new();
            push_json(value, &mut text);
            text
        });
        let mut flags = String::new();
        for (name, value) in [
            ("consistency", level.map(|it| it.get_name().to_string())),
            ("model", self.model.map(ModelName::name)),
            ("model-command", self.command_from_anywhere()?),
            ("initial", initial),
        ] {
            flags.extend(value.map(|value| format!(" --{name} {}", quote(value))));
        }
        for (name, is_set) in [
            ("fresh-reads", self.fresh_reads),
            ("stale-reads", self.stale_reads),
            ("by-key", self.by_key),
        ] {
            flags.extend(is_set.then(|| format!(" --{name}")));
        }
        Ok(flags)
    }
}

fn in_dir(dir: &Path, command: &str) -> String {
    let prefix = format!("cd {} || exit; ", quote(dir.display()));
    prefix.clone() + command.strip_prefix(&prefix).unwrap_or(command)
}

impl Property {
    /// Replaces the workload's checker by the user's model, if there is one.
    pub fn apply(&self, workload: Box<dyn Workload>) -> Arc<dyn Workload> {
        match self.model.clone() {
            None => workload.into(),
            Some(model) => Arc::new(WithModel { workload, model }),
        }
    }
}

pub struct WithModel {
    pub workload: Box<dyn Workload>,
    pub model: ModelChoice,
}

impl Workload for WithModel {
    fn name(&self) -> &'static str {
        self.workload.name()
    }

    fn about(&self) -> &'static str {
        self.workload.about()
    }

    fn interface(&self) -> Interface {
        self.workload.interface()
    }

    fn setup(&self) -> Vec<Op> {
        self.workload.setup()
    }

    fn generator(&self, worker: usize, workers: usize) -> Box<dyn Generator> {
        self.workload.generator(worker, workers)
    }

    fn write(&self, attempt: i64) -> Op {
        self.workload.write(attempt)
    }

    fn final_write(&self, attempt: i64) -> Option<Op> {
        self.workload.final_write(attempt)
    }

    fn read_back(&self) -> Vec<Op> {
        self.workload.read_back()
    }

    fn writes(&self, f: &str, value: &Value) -> bool {
        self.workload.writes(f, value)
    }

    fn probe(&self, earlier: &Op, previous: Option<(&Op, &Value)>) -> Option<Op> {
        self.workload.probe(earlier, previous)
    }

    fn on_fault(&self) {
        self.workload.on_fault();
    }

    fn model(&self) -> Option<&ModelChoice> {
        Some(&self.model)
    }

    fn find_losses(&self) -> Option<FindLosses> {
        self.workload.find_losses()
    }

    fn last(&self) -> Vec<Op> {
        self.workload.last()
    }

    fn expectation(&self, _guarantees: Guarantees) -> Expectation {
        Expectation::Holds
    }

    fn judge(
        &self,
        operations: &Operations,
        guarantees: Guarantees,
    ) -> Result<Vec<CheckerReport>, InputError> {
        self.judge_before(operations, guarantees, None)
    }

    fn judge_before(
        &self,
        operations: &Operations,
        _guarantees: Guarantees,
        deadline: Option<Instant>,
    ) -> Result<Vec<CheckerReport>, InputError> {
        let checked = self
            .model
            .judge(operations, CheckerReport::search_settings(), deadline)?;
        // A report needs a static name. A process checks only one history.
        let report = CheckerReport::of(self.model.name().leak(), operations, checked);
        Ok(vec![report.with_property(self.model.property())])
    }
}
