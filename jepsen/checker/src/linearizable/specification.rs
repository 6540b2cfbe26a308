//! The interface for models that users write.

use crate::history::Value;
use std::hash::Hash;

/// The sequential behaviour of an object. If operations have keys, each key is an independent object.
///
/// ```
/// use understudy_checker::history::{Operations, read::read_from};
/// use understudy_checker::linearizable::{Checker, Linearizability, Settings, Specification, Step};
///
/// /// Hands out increasing tickets, and may skip one number at a time.
/// struct Tickets;
///
/// impl Specification for Tickets {
///     type State = i64;
///
///     fn initial(&self) -> i64 {
///         0
///     }
///
///     fn step(&self, last: &i64, step: &Step) -> Result<Vec<i64>, String> {
///         if step.f != "take" {
///             return Err(format!("unknown function {}", step.f));
///         }
///         let mut next = vec![last + 1, last + 2];
///         if let Some(result) = &step.result {
///             next.retain(|ticket| result.as_int() == Some(*ticket));
///         }
///         Ok(next)
///     }
/// }
///
/// let history = r#"{"process": 0, "type": "invoke", "f": "take"}
///                  {"process": 0, "type": "ok", "f": "take", "value": 2}
///                  {"process": 1, "type": "invoke", "f": "take"}
///                  {"process": 1, "type": "ok", "f": "take", "value": 2}"#;
/// let operations = Operations::collect(read_from(history.as_bytes(), None)?.1)?;
/// let settings = Settings { threads: 1, memory_bytes: 1 << 30, explain: true };
/// let analysis = Checker::custom(Tickets, settings).judge(&operations)?;
/// assert!(matches!(analysis.verdict, Linearizability::Violation(_)));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub trait Specification: Send + Sync + 'static {
    type State: Eq + Hash;

    fn initial(&self) -> Self::State;

    /// Returns every state in which the step can leave the object, and none if the step or its result is impossible.
    /// An error makes the history unusable, and is reported with the operation's line.
    ///
    /// The outcome is cached, so it must depend only on the arguments. A time limit cannot interrupt this method.
    fn step(&self, state: &Self::State, step: &Step) -> Result<Vec<Self::State>, String>;

    /// Returns whether the history wraps its values as `[key value]`, like Jepsen's tests of independent keys.
    fn keys_in_values(&self) -> bool {
        false
    }
}

/// An operation that takes effect. Failed operations never reach a model.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Step {
    /// The name of the function.
    pub f: String,
    pub key: Option<Value>,
    /// The value of the invocation.
    pub value: Value,
    /// The value of the completion, or `None` if it is unknown. The model must then allow every possible result. The
    /// search itself covers the case that the operation never ran. It also hides known results to minimize a
    /// counterexample, so `None` can occur with any history.
    pub result: Option<Value>,
}
