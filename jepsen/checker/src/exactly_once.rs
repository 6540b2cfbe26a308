//! Checks that a log has every request at most once, and every acknowledged one exactly once. The operations are
//! `request` of an id, where ok means acknowledged, and `seen` or `read`, which return the ids in the order of the log
//! or of a replica.
//!
//! The replica is the read's key, its argument, or the first element of a result `[replica ids]`. A result of nil is an
//! empty log. A request may be retried under its id. A replica may lag until the end: its last read is *final* if it
//! began after the last id was acknowledged.
//!
//! The property holds if there is one log of distinct ids such that:
//!
//! - every read is a subsequence of the log (otherwise *twice* or *reordered*);
//! - each id in a read has an attempt that began before the read ended and did not fail (*unexpected*);
//! - every final read is a prefix of the log, and has all acknowledged ids (*missing*).
//!
//! A read that returns a set has no order, and need not be a prefix. The log's order may differ from the order of the
//! requests. The verdict is unknown if no request was acknowledged, or if a replica has no final read.

use crate::fields::{as_list, replica, require_no_key, update_argument};
use crate::graph::{Edge, Graph, Paths};
use crate::history::{InputError, NEVER, Operation, Operations, Outcome, Value};
use crate::models::unknown_function;
use crate::report::{Report, elements};
use crate::result::CheckResult;
use rustc_hash::{FxHashMap, FxHashSet};
use std::collections::BTreeMap;

const MISSING: &str = "missing";
const TWICE: &str = "twice";
const UNEXPECTED: &str = "unexpected";
const REORDERED: &str = "reordered";

/// The state of one request id. Ids are numbered in order of first appearance.
#[derive(Default)]
struct Request {
    /// The invocation of the first attempt that did not fail.
    first_invoked: Option<u32>,
    /// The operation and event index of the first acknowledgement.
    acknowledged: Option<(u32, u32)>,
    was_requested: bool,
}

struct Read<'a> {
    index: u32,
    copy: Option<&'a Value>,
    ids: Vec<u32>,
    in_order: bool,
}

#[derive(Default)]
struct Log<'a> {
    numbers: FxHashMap<&'a Value, u32>,
    ids: Vec<&'a Value>,
    requests: Vec<Request>,
    reads: Vec<Read<'a>>,
    /// The index in `reads` of each replica's last read, or `None` if the replica never responded.
    last_reads: BTreeMap<Option<&'a Value>, Option<usize>>,
}

pub fn exactly_once(operations: &Operations) -> Result<CheckResult, InputError> {
    let mut report = Report::new(&[MISSING, TWICE, UNEXPECTED, REORDERED]);
    let log = Log::parse(operations, &mut report)?;
    for read in &log.reads {
        log.find_impossible(read, operations, &mut report);
    }
    let finals = log.final_reads(operations);
    let order = log.order();
    for read in &finals {
        log.find_missing(read, operations, &mut report);
    }
    log.find_skipped(&finals, &order, operations, &mut report);
    log.find_reordered(&order, operations, &mut report);
    let last_read = log
        .reads
        .last()
        .map_or(NEVER, |read| operations.all[read.index as usize].invoked);
    let unchecked = log.acknowledgements().filter(|at| *at > last_read).count() as u64;
    report.figure(
        "requests",
        log.requests.iter().filter(|r| r.was_requested).count() as u64,
    );
    report.figure("reads", log.reads.len() as u64);
    report.figure("final_reads", finals.len() as u64);
    report.figure("acknowledged_after_the_final_read", unchecked);
    let unknown_reason = match log.last_reads.len() - finals.len() {
        _ if log.acknowledgements().next().is_none() => {
            Some("no request was acknowledged".to_string())
        }
        0 => None,
        unread => Some(format!(
            "replicas that were not read after the last acknowledgement: {unread}"
        )),
    };
    Ok(report.result(!log.reads.is_empty(), unknown_reason))
}

impl<'a> Log<'a> {
    fn parse(operations: &'a Operations, report: &mut Report) -> Result<Log<'a>, InputError> {
        let mut log = Log::default();
        for (index, operation) in operations.all.iter().enumerate() {
            match operations.name(operation) {
                "request" => {
                    require_no_key(operation)?;
                    log.on_request(index as u32, update_argument(operation)?, operation);
                    if operation.outcome == Outcome::Failed {
                        continue;
                    }
                }
                "seen" | "read" => {
                    if let Some(copy) = replica(operation)? {
                        log.last_reads.entry(Some(copy)).or_default();
                    }
                    if operation.outcome != Outcome::Ok {
                        continue;
                    }
                    log.on_read(index as u32, operation)?;
                }
                other => return Err(unknown_function(other, operation, "request, seen, read")),
            }
            report.count(operation);
        }
        Ok(log)
    }

    fn number(&mut self, id: &'a Value) -> u32 {
        let next = self.ids.len() as u32;
        let number = *self.numbers.entry(id).or_insert(next);
        if number == next {
            self.ids.push(id);
            self.requests.push(Request::default());
        }
        number
    }

    fn on_request(&mut self, index: u32, id: &'a Value, operation: &Operation) {
        let number = self.number(id) as usize;
        let request = &mut self.requests[number];
        request.was_requested = true;
        if operation.outcome == Outcome::Failed {
            return;
        }
        request.first_invoked.get_or_insert(operation.invoked);
        let ended = operation.ended;
        if ended != NEVER && request.acknowledged.is_none_or(|(_, at)| ended < at) {
            request.acknowledged = Some((index, ended));
        }
    }

    fn on_read(&mut self, index: u32, operation: &'a Operation) -> Result<(), InputError> {
        let answered = &operation.answered;
        let named = replica(operation)?;
        let (copy, ids) = match as_list(answered) {
            // This is a `[replica ids]` pair and not a list of two ids, because only the second element is a list.
            Some([copy, ids])
                if (ids.is_nil() || ids.elements().is_some())
                    && copy.elements().is_none()
                    && operation.key.is_none() =>
            {
                (Some(copy), ids)
            }
            _ => (named, answered),
        };
        if named.is_some() && named != copy {
            return Err(InputError::at(
                operation.end_line,
                "the result names a different replica than the invocation",
            ));
        }
        self.last_reads.insert(copy, Some(self.reads.len()));
        let in_order = as_list(ids).is_some();
        let ids = if ids.is_nil() {
            &[]
        } else {
            elements(ids, operation)?
        };
        let ids = ids.iter().map(|id| self.number(id)).collect();
        self.reads.push(Read {
            index,
            copy,
            ids,
            in_order,
        });
        Ok(())
    }

    /// Reports duplicate and unexpected ids within one read.
    fn find_impossible(&self, read: &Read, operations: &Operations, report: &mut Report) {
        let operation = &operations.all[read.index as usize];
        let mut seen = FxHashSet::default();
        for number in &read.ids {
            let id = self.ids[*number as usize];
            if !seen.insert(*number) {
                report.found(TWICE, &[read.index], || {
                    format!("{} shows {id} more than once", describe(read, operation))
                });
                continue;
            }
            let request = &self.requests[*number as usize];
            if request
                .first_invoked
                .is_none_or(|from| operation.ended < from)
            {
                let why = match (request.first_invoked, request.was_requested) {
                    (Some(_), _) => "was requested only later",
                    (None, true) => "was refused",
                    (None, false) => "was never requested",
                };
                report.found(UNEXPECTED, &[read.index], || {
                    format!("{} shows {id}, which {why}", describe(read, operation))
                });
            }
        }
    }

    /// Returns the event index of each id's first acknowledgement.
    fn acknowledgements(&self) -> impl Iterator<Item = u32> {
        self.requests
            .iter()
            .filter_map(|request| Some(request.acknowledged?.1))
    }

    fn final_reads(&self, operations: &Operations) -> Vec<&Read<'a>> {
        let last = self.acknowledgements().max();
        let reads = self
            .last_reads
            .values()
            .flatten()
            .map(|read| &self.reads[*read]);
        reads
            .filter(|read| last < Some(operations.all[read.index as usize].invoked))
            .collect()
    }

    /// Reports the acknowledged requests that a final read lacks.
    fn find_missing(&self, read: &Read, operations: &Operations, report: &mut Report) {
        let operation = &operations.all[read.index as usize];
        let present: FxHashSet<u32> = read.ids.iter().copied().collect();
        for (number, request) in self.requests.iter().enumerate() {
            let Some((by, _)) = request.acknowledged else {
                continue;
            };
            if !present.contains(&(number as u32)) {
                report.found(MISSING, &[by, read.index], || {
                    format!(
                        "{} was acknowledged in line {} and is missing from {}",
                        self.ids[number],
                        operations.all[by as usize].end_line,
                        describe(read, operation)
                    )
                });
            }
        }
    }

    /// Reports unacknowledged requests that are in the log, and that a final read skips. A read may end before them.
    fn find_skipped(
        &self,
        finals: &[&Read],
        order: &[Edge],
        operations: &Operations,
        report: &mut Report,
    ) {
        let lists = || finals.iter().filter(|read| read.in_order);
        let Some(longest) = lists().max_by_key(|read| read.ids.len()) else {
            return;
        };
        let describe = |read: &Read| describe(read, &operations.all[read.index as usize]);
        for read in lists() {
            let present: FxHashSet<u32> = read.ids.iter().copied().collect();
            let predecessors = order.iter().filter(|edge| present.contains(&edge.to));
            let mut due: BTreeMap<u32, &Read> = predecessors
                .map(|edge| (edge.from, &self.reads[edge.about as usize]))
                .collect();
            // The longest prefix of a log contains all other prefixes.
            if read.index == longest.index {
                due.extend(lists().flat_map(|other| other.ids.iter().map(|id| (*id, *other))));
            }
            for (number, other) in due {
                if !present.contains(&number)
                    && self.requests[number as usize].acknowledged.is_none()
                {
                    report.found(MISSING, &[other.index, read.index], || {
                        let id = self.ids[number as usize];
                        format!(
                            "{} skips {id}, which {} shows",
                            describe(read),
                            describe(other)
                        )
                    });
                }
            }
        }
    }

    /// Returns an edge for each pair of ids that are adjacent in a read, labelled with the first such read.
    fn order(&self) -> Vec<Edge> {
        let mut edges = Vec::new();
        let mut known: FxHashSet<(u32, u32)> = FxHashSet::default();
        let mut last_read = vec![0_u32; self.ids.len()];
        for (index, read) in self.reads.iter().enumerate().filter(|(_, r)| r.in_order) {
            let mut previous = None;
            for number in &read.ids {
                // A duplicate id keeps the position of its first occurrence.
                if std::mem::replace(&mut last_read[*number as usize], index as u32 + 1)
                    == index as u32 + 1
                {
                    continue;
                }
                if let Some(from) = previous.replace(*number)
                    && known.insert((from, *number))
                {
                    edges.push(Edge {
                        from,
                        to: *number,
                        kind: 1,
                        about: index as u32,
                    });
                }
            }
        }
        edges
    }

    /// Reports cycles in the order of ids. All reads are checked together, because three reads can be incompatible
    /// although any two are compatible.
    fn find_reordered(&self, order: &[Edge], operations: &Operations, report: &mut Report) {
        let graph = Graph::new(self.ids.len(), order);
        for cycle in Paths::default().cycles(&graph, 1) {
            let mut reads: Vec<u32> = cycle.iter().map(|edge| edge.about).collect();
            reads.sort_unstable();
            reads.dedup();
            let involved: Vec<u32> = reads
                .iter()
                .map(|r| self.reads[*r as usize].index)
                .collect();
            report.found(REORDERED, &involved, || {
                self.describe_cycle(&cycle, operations)
            });
        }
    }

    /// Describes a cycle. Consecutive edges from one read are merged.
    fn describe_cycle(&self, cycle: &[Edge], operations: &Operations) -> String {
        let mut parts: Vec<Edge> = Vec::new();
        for edge in cycle {
            match parts.last_mut() {
                Some(last) if last.about == edge.about => last.to = edge.to,
                _ => parts.push(*edge),
            }
        }
        let parts = parts.iter().map(|part| {
            let read = &self.reads[part.about as usize];
            let (from, to) = (self.ids[part.from as usize], self.ids[part.to as usize]);
            let operation = &operations.all[read.index as usize];
            format!("{} shows {from} before {to}", describe(read, operation))
        });
        parts.collect::<Vec<_>>().join("; ")
    }
}

fn describe(read: &Read, operation: &Operation) -> String {
    match read.copy {
        Some(replica) => format!("the read of {replica} in line {}", operation.end_line),
        None => format!("the read of line {}", operation.end_line),
    }
}

#[cfg(test)]
mod tests {
    use super::super::report::testing::{figure, history, names, operations_of};
    use super::super::{CheckResult, Verdict};
    use super::exactly_once;

    fn check(text: &str) -> CheckResult {
        exactly_once(&operations_of(text)).unwrap()
    }

    const REQUESTS: &str = "0 invoke request 1
                            0 ok request 1
                            1 invoke request 2
                            1 info request 2
                            2 invoke request 3
                            2 fail request 3
                            2 invoke request 4
                            2 ok request 4\n";

    fn then_seen(responses: &[&str]) -> Vec<&'static str> {
        let read = |ids: &&str| format!("3 invoke seen nil\n3 ok seen {ids}\n");
        names(&check(
            &(REQUESTS.to_string() + &responses.iter().map(read).collect::<String>()),
        ))
    }

    #[test]
    fn acknowledged_requests_appear_once_and_unknown_ones_may_appear() {
        assert_eq!(then_seen(&["[1]", "[1 4]"]), [""; 0]);
        assert_eq!(then_seen(&["[1]", "[1 2 4]"]), [""; 0]);
        assert_eq!(then_seen(&["[:a [1 2 4]]", "[:b [1 2 4]]"]), [""; 0]);
    }

    #[test]
    fn a_request_missing_from_a_final_read_is_found() {
        assert_eq!(then_seen(&["[1 4]", "[4]"]), ["missing"]);
        // Each replica has a final read.
        let replicas = ["[:a [1]]", "[:a [1 4]]", "[:b [1]]"];
        assert_eq!(then_seen(&replicas), ["missing"]);
    }

    #[test]
    fn duplicate_and_unexpected_requests_are_found() {
        assert_eq!(then_seen(&["[1 4 1]"]), ["twice"]);
        let nowhere = then_seen(&["[1 4 3 9]"]);
        assert_eq!(nowhere, ["unexpected", "unexpected"]);
        let early = "0 invoke read nil
                     0 ok read [1]
                     0 invoke request 1
                     0 ok request 1
                     0 invoke read nil
                     0 ok read [1]";
        assert_eq!(names(&check(early)), ["unexpected"]);
    }

    #[test]
    fn responses_must_agree_on_one_order() {
        assert_eq!(then_seen(&["[:a [1 2 4]]", "[:b [4 1 2]]"]), ["reordered"]);
        assert_eq!(then_seen(&["[:a [1 4]]", "[:b #{4 1}]"]), [""; 0]);
        // Any two of these reads are compatible.
        let three = history(
            "{:process 0 :type :invoke :f :request :value 1}
             {:process 1 :type :invoke :f :request :value 2}
             {:process 2 :type :invoke :f :request :value 3}
             {:process 3 :type :invoke :f :seen :key :a}
             {:process 3 :type :ok :f :seen :key :a :value [1 2]}
             {:process 3 :type :invoke :f :seen :key :b}
             {:process 3 :type :ok :f :seen :key :b :value [2 3]}
             {:process 3 :type :invoke :f :seen :key :c}
             {:process 3 :type :ok :f :seen :key :c :value [3 1]}
             {:process 0 :type :ok :f :request}",
        );
        let checked = exactly_once(&three).unwrap();
        assert_eq!(names(&checked), ["reordered"]);
        let Verdict::Violated(findings) = &checked.verdict else {
            unreachable!("it has a finding")
        };
        assert_eq!(
            findings[0].text,
            "the read of :a in line 5 shows 1 before 2; the read of :b in line 7 shows 2 before 3; \
             the read of :c in line 9 shows 3 before 1"
        );
    }

    #[test]
    fn a_request_acknowledged_after_the_last_read_began_makes_the_verdict_unknown() {
        let text = "0 invoke read nil
                    1 invoke request 1
                    1 ok request 1
                    0 ok read []";
        let checked = check(text);
        assert!(matches!(checked.verdict, Verdict::Unknown(_)));
        assert_eq!(figure(&checked, "acknowledged_after_the_final_read"), 1);
        assert!(matches!(check(REQUESTS).verdict, Verdict::Unknown(_)));
    }

    #[test]
    fn a_request_may_be_sent_again_after_it_was_refused() {
        let text = "0 invoke request 1
                    0 fail request 1
                    0 invoke request 1
                    0 ok request 1
                    0 invoke read nil
                    0 ok read [1]";
        assert_eq!(names(&check(text)), [""; 0]);
    }

    #[test]
    fn malformed_input_is_rejected_with_its_line() {
        let line = |text| exactly_once(&operations_of(text)).unwrap_err().line;
        assert_eq!(line("0 invoke request nil\n0 ok request nil"), 1);
        assert_eq!(line("0 invoke read nil\n0 ok read 1"), 2);
        assert_eq!(line("0 invoke write 1"), 1);
    }
}
