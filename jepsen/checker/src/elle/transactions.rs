//! Parses the steps of transactions, and numbers their keys and appended elements. A transaction's number is its
//! operation's index.

use crate::fields::require_one_key;
use crate::history::{InputError, Operation, Operations, Outcome, Value};
use crate::models::unknown_function;
use rustc_hash::FxHashMap;
use std::collections::hash_map::Entry;

/// Marks the absence of a transaction or element.
pub(super) const NONE: u32 = u32::MAX;

#[derive(Clone, Copy, Debug)]
pub(super) enum Step<'a> {
    /// An append of the element with this number.
    Append(u32),
    /// A read whose result is known.
    Read { key: u32, list: &'a [Value] },
}

/// A value that was appended to a key.
#[derive(Clone, Copy, Debug)]
pub(super) struct Element<'a> {
    pub key: u32,
    pub value: &'a Value,
    /// The transaction that appended the value.
    pub writer: u32,
    /// True for the transaction's last append to the key.
    pub is_last: bool,
}

#[derive(Debug)]
pub(super) struct Transactions<'a> {
    pub operations: &'a Operations,
    pub keys: Vec<&'a Value>,
    pub elements: Vec<Element<'a>>,
    steps: Vec<Step<'a>>,
    /// The offset of each transaction's steps, plus a final end offset.
    starts: Vec<u32>,
    key_numbers: FxHashMap<&'a Value, u32>,
    /// The number of each element, by key number and value.
    numbers: FxHashMap<(u32, &'a Value), u32>,
}

impl<'a> Transactions<'a> {
    pub fn of(operations: &'a Operations) -> Result<Transactions<'a>, InputError> {
        require_one_key(operations)?;
        let mut transactions = Transactions {
            operations,
            keys: Vec::new(),
            elements: Vec::new(),
            steps: Vec::new(),
            starts: vec![0],
            key_numbers: FxHashMap::default(),
            numbers: FxHashMap::default(),
        };
        // The current transaction's last append to each key.
        let mut last_of: FxHashMap<u32, u32> = FxHashMap::default();
        for (number, operation) in operations.all.iter().enumerate() {
            let name = operations.name(operation);
            if name != "txn" {
                return Err(unknown_function(name, operation, "txn"));
            }
            last_of.clear();
            transactions.add(number as u32, operation, &mut last_of)?;
            let end = transactions.steps.len() as u32;
            transactions.starts.push(end);
        }
        Ok(transactions)
    }

    pub fn len(&self) -> usize {
        self.operations.all.len()
    }

    pub fn operation(&self, transaction: u32) -> &'a Operation {
        &self.operations.all[transaction as usize]
    }

    pub fn outcome(&self, transaction: u32) -> Outcome {
        self.operation(transaction).outcome
    }

    /// Returns whether the transaction that appended the element failed.
    pub fn has_failed(&self, element: u32) -> bool {
        self.outcome(self.elements[element as usize].writer) == Outcome::Failed
    }

    pub fn steps(&self, transaction: u32) -> &[Step<'a>] {
        let at = transaction as usize;
        &self.steps[self.starts[at] as usize..self.starts[at + 1] as usize]
    }

    /// Returns the element's number, or [`NONE`] if no transaction appended the value.
    pub fn element(&self, key: u32, value: &'a Value) -> u32 {
        self.numbers.get(&(key, value)).copied().unwrap_or(NONE)
    }

    /// Returns a transaction's name for findings, with its line.
    pub fn name(&self, transaction: u32) -> String {
        format!("T{transaction} (line {})", self.operation(transaction).line)
    }

    fn add(
        &mut self,
        number: u32,
        operation: &'a Operation,
        last_of: &mut FxHashMap<u32, u32>,
    ) -> Result<(), InputError> {
        for step in reported_steps(operation)? {
            let key = self.key(step.key);
            if step.appends {
                self.append(number, key, step.value, last_of)?;
            } else if operation.outcome == Outcome::Ok {
                let list = match step.value {
                    Value::Nil => &[],
                    Value::List(list) => &list[..],
                    other => {
                        return Err(InputError::at(
                            operation.end_line,
                            format!("'{other}' is not a list"),
                        ));
                    }
                };
                self.steps.push(Step::Read { key, list });
            }
        }
        Ok(())
    }

    fn key(&mut self, key: &'a Value) -> u32 {
        let next = self.keys.len() as u32;
        let number = *self.key_numbers.entry(key).or_insert(next);
        if number == next {
            self.keys.push(key);
        }
        number
    }

    fn append(
        &mut self,
        writer: u32,
        key: u32,
        value: &'a Value,
        last_of: &mut FxHashMap<u32, u32>,
    ) -> Result<(), InputError> {
        let element = Element {
            key,
            value,
            writer,
            is_last: true,
        };
        let number = match self.numbers.entry((key, value)) {
            Entry::Vacant(entry) => {
                let number = self.elements.len() as u32;
                self.elements.push(element);
                *entry.insert(number)
            }
            Entry::Occupied(entry) => {
                let number = *entry.get();
                let earlier = self.elements[number as usize].writer;
                let failed = |transaction| self.outcome(transaction) == Outcome::Failed;
                // A failed append may be retried. The element then belongs to the attempt that did not fail.
                if failed(writer) {
                    return Ok(());
                }
                if !failed(earlier) {
                    let what = format!(
                        "{value} is appended to {} a second time, after line {}: what is appended must be unique",
                        self.keys[key as usize],
                        self.operation(earlier).line
                    );
                    return Err(InputError::at(self.operation(writer).line, what));
                }
                self.elements[number as usize] = element;
                number
            }
        };
        if let Some(previous) = last_of.insert(key, number) {
            self.elements[previous as usize].is_last = false;
        }
        self.steps.push(Step::Append(number));
        Ok(())
    }
}

/// A step as the history has it.
struct RawStep<'a> {
    appends: bool,
    key: &'a Value,
    value: &'a Value,
}

impl RawStep<'_> {
    /// Returns the key and the appended element, which the completion must repeat.
    fn request(&self) -> (&Value, Option<&Value>) {
        (self.key, self.appends.then_some(self.value))
    }
}

/// Returns the steps of the completion, or of the invocation if the completion has none.
fn reported_steps(operation: &Operation) -> Result<Vec<RawStep<'_>>, InputError> {
    let invoked = || parse_steps(&operation.asked, operation.line, operation);
    if operation.answered.is_nil() {
        let steps = invoked()?;
        if operation.outcome == Outcome::Ok && steps.iter().any(|step| !step.appends) {
            let what = "the transaction succeeded, but the results of its reads are missing";
            return Err(InputError::at(operation.end_line, what));
        }
        return Ok(steps);
    }
    let steps = parse_steps(&operation.answered, operation.end_line, operation)?;
    if !operation.asked.is_nil()
        && !invoked()?
            .iter()
            .map(RawStep::request)
            .eq(steps.iter().map(RawStep::request))
    {
        let what = format!(
            "the steps differ from those that line {} invoked; only the results of reads may change",
            operation.line
        );
        return Err(InputError::at(operation.end_line, what));
    }
    Ok(steps)
}

fn parse_steps<'a>(
    txn: &'a Value,
    line: u64,
    operation: &Operation,
) -> Result<Vec<RawStep<'a>>, InputError> {
    // A set has lost the order of its elements.
    let ordered = |value: &'a Value| value.elements().filter(|_| !matches!(value, Value::Set(_)));
    let Some(steps) = ordered(txn) else {
        return Err(InputError::at(
            line,
            format!("'{txn}' is not a list of steps"),
        ));
    };
    let parse = |step: &'a Value| {
        let Some([function, key, value]) = ordered(step) else {
            return Err(InputError::at(
                line,
                format!("'{step}' is not a step [function key value]"),
            ));
        };
        let appends = match function.name().unwrap_or_default() {
            "append" => true,
            "r" | "read" => false,
            other => return Err(unknown_function(other, operation, "append, r")),
        };
        Ok(RawStep {
            appends,
            key,
            value,
        })
    };
    steps.iter().map(parse).collect()
}
