//! A history with its result, and the sentences that the page and the terminal use for both.

use super::clock::Clock;
use super::proof::Proof;
use super::text::{cut, grouped, plural, sentence, short};
use crate::history::{History, Operation, Operations, Outcome, Source, Value};
use crate::result::{CheckResult, Finding, Verdict};
use crate::time_limit::FINDINGS_IN_TIME;

/// A checked history, with the explanation of its first finding.
pub struct Checked<'a> {
    pub(super) operations: &'a Operations,
    pub(super) source: Option<&'a Source>,
    pub(super) result: &'a CheckResult,
    pub(super) model: String,
    property: String,
    clients: Option<usize>,
    pub(super) clock: Clock,
    pub(super) proof: Option<Proof>,
}

impl<'a> Checked<'a> {
    /// `model` is the name that `--model` takes, and `property` names what was checked. A live run passes its number
    /// of `clients`: its process `p` belongs to client `p % clients`, and its clock starts at 0.
    pub fn new(
        operations: &'a Operations,
        result: &'a CheckResult,
        model: &str,
        property: &str,
        clients: Option<usize>,
    ) -> Checked<'a> {
        Checked::build(operations, None, result, model, property, clients)
    }

    /// Like [`Checked::new`], but the page also gets the names of processes and files, remarks and nemesis events.
    pub fn of(
        history: &'a History,
        result: &'a CheckResult,
        model: &str,
        property: &str,
        clients: Option<usize>,
    ) -> Checked<'a> {
        Checked::build(
            &history.operations,
            Some(&history.source),
            result,
            model,
            property,
            clients,
        )
    }

    pub(crate) fn build(
        operations: &'a Operations,
        source: Option<&'a Source>,
        result: &'a CheckResult,
        model: &str,
        property: &str,
        clients: Option<usize>,
    ) -> Checked<'a> {
        let mut checked = Checked {
            source,
            operations,
            result,
            model: cut(model, 60),
            property: cut(property, 200),
            clients,
            clock: Clock::of(operations, clients.is_some()),
            proof: None,
        };
        checked.proof = checked
            .findings()
            .first()
            .map(|finding| Proof::of(&checked, finding));
        checked
    }

    /// Returns the verdict as a sentence.
    pub fn sentence(&self) -> String {
        match (&self.result.verdict, &self.proof) {
            (Verdict::Holds, _) => format!(
                "No violation was found in {}.",
                plural(self.result.operations, "operation")
            ),
            (Verdict::Unknown(why), _) => {
                sentence(&format!("The verdict is unknown: {}", self.resolve(why)))
            }
            (Verdict::Violated(_), Some(proof)) => proof.sentence.clone(),
            (Verdict::Violated(_), None) => "The history violates the model.".to_string(),
        }
    }

    /// Names the property, and the number of operations that were judged.
    pub(super) fn scope(&self) -> String {
        let judged = match self.result.verdict {
            Verdict::Unknown(_) => "No verdict on",
            _ if self.figure(FINDINGS_IN_TIME).is_some() => "The time limit ended the check of",
            _ => "Judged",
        };
        format!(
            "Property: {}. Model: {}. {judged} {} of {}, {} with an unknown outcome.",
            self.property,
            self.model,
            grouped(self.result.operations),
            plural(self.operations.all.len(), "operation"),
            grouped(self.result.unknown)
        )
    }

    pub(super) fn findings(&self) -> &'a [Finding] {
        match &self.result.verdict {
            Verdict::Violated(findings) => findings,
            _ => &[],
        }
    }

    pub(super) fn figure(&self, name: &str) -> Option<usize> {
        let mut figures = self.result.figures.iter();
        figures.find_map(|(figure, count)| (*figure == name).then_some(*count as usize))
    }

    pub(super) fn operation(&self, index: u32) -> &'a Operation {
        &self.operations.all[index as usize]
    }

    pub(super) fn client(&self, operation: &Operation) -> String {
        match self.clients {
            Some(clients) => format!("client {}", operation.process % clients.max(1) as i64),
            None => format!(
                "process {}",
                short(self.resolve(&operation.process.to_string()))
            ),
        }
    }

    /// Replaces the numbers that stand for named processes and for lines of merged files.
    pub(super) fn resolve(&self, text: &str) -> String {
        self.source.map_or_else(
            || text.to_string(),
            |source| cut(source.resolve(text), usize::MAX),
        )
    }

    /// Says when an operation ran, with the client's remark, such as the node that responded.
    pub(super) fn circumstances(&self, operation: &Operation) -> String {
        let span = self.resolve(&self.clock.span(operation));
        let remark = self.source.and_then(|source| source.remark(operation));
        match remark.and_then(|remark| remark.node.as_ref().or(remark.error.as_ref())) {
            Some(remark) => format!("{span}, {}", cut(remark, 30)),
            None => span,
        }
    }

    /// Describes a call and its result, with at most `limit` characters for each value.
    pub(super) fn label(&self, operation: &Operation, limit: usize) -> String {
        let name = self.operations.name(operation);
        let mut label = short(name);
        if let Some(key) = &operation.key {
            label = format!("key {}: {label}", short(key));
        }
        let (argument, result) = (&operation.asked, &operation.answered);
        // The result of a transaction repeats its steps.
        if name == "txn" {
            let value = if result.is_nil() { argument } else { result };
            return cut(
                steps(value, limit).unwrap_or_else(|| cut(value, limit)),
                2 * limit,
            );
        }
        if !argument.is_nil() {
            label += &format!(" {}", cut(argument, limit));
        }
        let has_result = argument.is_nil() || (result != argument && !result.is_nil());
        if operation.outcome == Outcome::Ok && has_result {
            label += &format!(" → {}", cut(result, limit));
        }
        label
    }
}

/// Formats the first `limit` steps of a transaction. A long list keeps its end, where the newest elements are.
fn steps(transaction: &Value, limit: usize) -> Option<String> {
    let step = |step: &Value| {
        let [function, key, value] = step.elements()? else {
            return None;
        };
        let value = match value.elements() {
            Some([_, _, .., before, last]) => format!("[… {} {}]", short(before), short(last)),
            _ => short(value),
        };
        Some(match function.name()? {
            "r" | "read" => format!("read({}) → {value}", short(key)),
            function => format!("{}({}, {value})", short(function), short(key)),
        })
    };
    let steps: Option<Vec<String>> = transaction
        .elements()?
        .iter()
        .take(limit)
        .map(step)
        .collect();
    Some(steps?.join("; "))
}

/// Returns the number of findings of each name, such as "1,215 lost, 2 duplicated". A checker keeps only the first few
/// findings of a name, and counts all of them in the figure of that name.
pub fn totals(findings: &[Finding], figures: &[(&'static str, u64)]) -> String {
    let mut names = Vec::new();
    for finding in findings {
        if !names.contains(&finding.name) {
            names.push(finding.name);
        }
    }
    let total = |name: &str| match figures.iter().find(|(figure, _)| *figure == name) {
        Some((_, count)) => format!("{} {name}", grouped(*count as usize)),
        // The search for an order stops at the first violation, so there is no total.
        None => name.to_string(),
    };
    names.into_iter().map(total).collect::<Vec<_>>().join(", ")
}
