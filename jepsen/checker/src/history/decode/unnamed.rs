//! Pairs events that have no process. A completion has to fit exactly one open invocation, because a wrong guess
//! would change the order of operations.

use crate::history::event::{Event, InputError, Type};
use crate::history::{Source, Value};

/// The maximum number of open operations without a process. Each completion is compared with all of them.
const OPEN_MAX: usize = 1_000;

#[derive(Default)]
pub(super) struct OpenOperations {
    invocations: Vec<Event>,
}

impl OpenOperations {
    /// Returns a new process for an invocation, and the invocation's process for a completion.
    pub fn process_of(&mut self, event: &Event, source: &mut Source) -> Result<i64, InputError> {
        let refuse = |what| Err(InputError::at(event.line, what));
        if event.kind == Type::Invoke {
            if self.invocations.len() == OPEN_MAX {
                return refuse(format!(
                    "more than {OPEN_MAX} operations without a process are open"
                ));
            }
            let process = source.process_number(Value::Nil);
            self.invocations.push(Event {
                process,
                ..event.clone()
            });
            return Ok(process);
        }
        let open = &self.invocations;
        let mut candidates: Vec<usize> = (0..open.len())
            .filter(|at| {
                open[*at].f == event.f && (event.key.is_none() || open[*at].key == event.key)
            })
            .collect();
        let count = candidates.len();
        // The completions of other functions may have results that happen to equal another operation's argument.
        if count > 1 && matches!(&*event.f, "txn" | "write") {
            candidates.retain(|at| completes(&open[*at].value, &event.value));
        }
        match candidates[..] {
            [at] => Ok(self.invocations.swap_remove(at).process),
            [] if count == 0 => Ok(source.process_number(Value::Nil)),
            _ => refuse(format!(
                "the event has no process, and could complete any of {count} open operations"
            )),
        }
    }
}

/// Returns whether `result` is `argument` with its nils filled in.
fn completes(argument: &Value, result: &Value) -> bool {
    match (argument, result) {
        (Value::Nil, _) => true,
        (Value::List(arguments), Value::List(results)) if arguments.len() == results.len() => {
            arguments
                .iter()
                .zip(results)
                .all(|(argument, result)| completes(argument, result))
        }
        _ => argument == result,
    }
}
