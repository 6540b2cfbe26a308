//! Keeps the number of updates with an unknown outcome low. Each one widens the bounds of a sum for the rest of the run,
//! and so hides a lost or repeated update.

use super::Generator;
use crate::checker::history::event::Type;
use crate::rng::SeededRng;
use crate::system::{Completion, Op};

const READS_MAX: u32 = 16;

/// After an update with an unknown outcome, reads until a read succeeds. The number of successful reads doubles with each
/// further such update, because a server may serve reads and no updates.
pub struct Cautious<G> {
    inner: G,
    read: Op,
    reads_due: u32,
    reads_after_unknown: u32,
}

impl<G> Cautious<G> {
    pub fn new(inner: G, read: Op) -> Cautious<G> {
        Cautious {
            inner,
            read,
            reads_due: 0,
            reads_after_unknown: 1,
        }
    }
}

impl<G: Generator> Generator for Cautious<G> {
    fn next(&mut self, rng: &mut SeededRng) -> Op {
        match self.reads_due {
            0 => self.inner.next(rng),
            _ => self.read.clone(),
        }
    }

    fn learn(&mut self, op: &Op, done: &Completion) {
        match (op.f == self.read.f, done.kind) {
            (true, Type::Ok) => self.reads_due = self.reads_due.saturating_sub(1),
            (false, Type::Ok) => self.reads_after_unknown = 1,
            (false, Type::Info) => {
                self.reads_due = self.reads_after_unknown;
                self.reads_after_unknown = READS_MAX.min(2 * self.reads_due);
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::named;
    use crate::rng::{Purpose, SeededRng};
    use crate::system::Completion;

    #[test]
    fn an_outage_leaves_few_updates_unknown() {
        for (name, serves_reads) in [("counter", false), ("bank", false), ("counter", true)] {
            let mut generator = named(name).unwrap().generator(0, 1);
            let mut rng = SeededRng::new(1, Purpose::Workers, 0);
            let mut updates = 0;
            for _ in 0..100 {
                let op = generator.next(&mut rng);
                updates += u32::from(op.f != "read");
                let done = match serves_reads && op.f == "read" {
                    true => Completion::ok(op.value.clone()),
                    false => Completion::info(&op, "refused"),
                };
                generator.learn(&op, &done);
            }
            let expected = if serves_reads { 2..=10 } else { 1..=1 };
            assert!(expected.contains(&updates), "{name}: {updates}");
        }
    }
}
