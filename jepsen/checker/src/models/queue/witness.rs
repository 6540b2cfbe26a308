//! Explains an anomaly of a queue with a sentence and a few operations.
//!
//! The general minimization cannot do this. It gives the other operations unknown outcomes, and any dequeue could then
//! have removed a lost value, so its counterexample would have to list them all.

use super::distinct::{Anomaly, DistinctQueue, Exit, Stay};
use crate::history::Operations;
use crate::models::argument;

const REASON_START: &str = "the dequeue that ends in line";

pub(crate) struct Witness {
    /// In order of invocation.
    pub operations: Vec<u32>,
    pub reason: String,
    /// False if the proof also needs the fact that no other dequeue returned a value.
    pub is_self_contained: bool,
}

impl Witness {
    /// Returns whether a finding's text is the reason of a witness.
    pub fn is_reason(text: &str) -> bool {
        text.starts_with(REASON_START)
    }

    /// Explains the first anomaly, if there is one.
    pub fn of(queue: &DistinctQueue, history: &Operations) -> Option<Witness> {
        let (call, anomaly) = queue.first_anomaly()?;
        let dequeue = &history.all[call.operation as usize];
        let value = &dequeue.answered;
        let mut operations = vec![call.operation];
        let mut stays = Vec::new();
        let claim = match anomaly {
            Anomaly::NotEnqueued => format!("returned {value}, which had not been enqueued"),
            Anomaly::Duplicate { first } => {
                operations.push(first);
                format!("returned {value} a second time, but it was enqueued once")
            }
            Anomaly::Overtakes { enqueue, older } => {
                operations.extend(enqueue.operation);
                stays.push(older);
                format!("returned {value} while an older value was still in the queue")
            }
            Anomaly::NotEmpty => {
                stays = queue.cover(call);
                "found the queue empty, but the queue held a value at every moment of that call"
                    .to_string()
            }
        };
        for stay in &stays {
            operations.extend(stay.enqueue.operation);
            if let Exit::Dequeued(dequeue) = stay.exit {
                operations.push(dequeue);
            }
        }
        operations.sort_unstable();
        let loss = stays
            .iter()
            .rev()
            .find_map(|stay| describe_loss(stay, history));
        Some(Witness {
            operations,
            is_self_contained: loss.is_none(),
            reason: format!(
                "{REASON_START} {} {claim}{}",
                dequeue.end_line,
                loss.unwrap_or_default()
            ),
        })
    }
}

fn describe_loss(stay: &Stay, history: &Operations) -> Option<String> {
    let Exit::Missing { earlier } = stay.exit else {
        return None;
    };
    let enqueue = stay
        .enqueue
        .operation
        .map(|index| &history.all[index as usize]);
    let value = enqueue.and_then(|enqueue| argument(enqueue).ok());
    let value = value.map_or("one of the initial values".to_string(), ToString::to_string);
    Some(match earlier {
        0 => format!("; no dequeue returned {value}"),
        _ => format!(
            "; no dequeue returned {value} or {earlier} of the values before it, and too few dequeues of unknown \
             outcome began in time to remove them all"
        ),
    })
}
