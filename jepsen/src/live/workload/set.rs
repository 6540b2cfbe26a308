//! The `set` workload: adds unique elements, and reads the whole set occasionally and at the end. Acknowledged elements
//! must stay.

use super::{CheckerReport, Expectation, FindLosses, Generator, Interface, Workload, durability};
use crate::checker::history::{InputError, Operations, Value};
use crate::checker::set_full;
use crate::rng::SeededRng;
use crate::system::{Durability, Guarantees, Op, ReadGuarantee};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

pub const ELEMENT_PREFIX: &str = "e/";
/// Reads are rare, because a response is as large as the set.
const READ_PERMILLE: u32 = 2;
const LAST_READS: usize = 3;

#[derive(Default)]
pub struct Set {
    next: Arc<AtomicI64>,
}

struct WorkerGenerator {
    /// The first worker begins with a read. A short run would otherwise be invalid if its few reads all met a fault.
    must_read: bool,
    next: Arc<AtomicI64>,
}

impl Generator for WorkerGenerator {
    fn next(&mut self, rng: &mut SeededRng) -> Op {
        match rng.permille(READ_PERMILLE) | std::mem::take(&mut self.must_read) {
            true => Op::new("read", Value::Nil),
            false => Op::new("add", Value::Int(self.next.fetch_add(1, Ordering::Relaxed))),
        }
    }
}

impl Workload for Set {
    fn name(&self) -> &'static str {
        "set"
    }

    fn about(&self) -> &'static str {
        "elements are added and all are read; nothing acknowledged is lost"
    }

    fn interface(&self) -> Interface {
        Interface::Set
    }

    fn generator(&self, worker: usize, _workers: usize) -> Box<dyn Generator> {
        let next = self.next.clone();
        Box::new(WorkerGenerator {
            must_read: worker == 0,
            next,
        })
    }

    fn write(&self, _attempt: i64) -> Op {
        Op::new("add", Value::Int(self.next.fetch_add(1, Ordering::Relaxed)))
    }

    fn probe(&self, earlier: &Op, previous: Option<(&Op, &Value)>) -> Option<Op> {
        previous.is_none().then(|| match earlier.f {
            "add" => self.write(0),
            _ => earlier.clone(),
        })
    }

    fn find_losses(&self) -> Option<FindLosses> {
        Some(durability::lost_elements)
    }

    fn last(&self) -> Vec<Op> {
        vec![Op::new("read", Value::Nil); LAST_READS]
    }

    /// Holds in a lazy namespace too: an orphaned add is always reapplied, because no other write touches its key.
    fn expectation(&self, guarantees: Guarantees) -> Expectation {
        match (guarantees.durability, guarantees.reads) {
            (Durability::Always, _) | (_, ReadGuarantee::Latest) => Expectation::Holds,
            _ => Expectation::Open,
        }
    }

    fn judge(
        &self,
        operations: &Operations,
        guarantees: Guarantees,
    ) -> Result<Vec<CheckerReport>, InputError> {
        let checked = set_full(operations, guarantees.linearizable())?;
        let report = CheckerReport::of("set-full", operations, checked);
        Ok(vec![report.with_fresh_reads(guarantees.linearizable())])
    }
}
