//! The kinds of models, and a part of a history prepared for one of them.

use super::budget::Budget;
use super::cut;
use super::search::SearchResult;
use crate::history::{InputError, Operations, Value};
use crate::model::{Call, Model};
use crate::models::{self, Initial, Kv, Selected};
use rustc_hash::FxHashMap;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ModelKind {
    Register,
    CasRegister,
    CasRegisterKv,
    Kv,
    MultiRegister,
    Mutex,
    Set,
    Counter,
    Queue,
    Transactions,
}

pub struct Prepared {
    calls: Vec<Call>,
    model: Box<dyn Searchable>,
}

/// Erases a model's type, while its search stays monomorphized.
trait Searchable {
    fn search(&mut self, calls: &[Call], budget: &mut Budget) -> (SearchResult, u64);
}

impl<M: Model> Searchable for M {
    fn search(&mut self, calls: &[Call], budget: &mut Budget) -> (SearchResult, u64) {
        cut::search(self, calls, budget)
    }
}

impl Prepared {
    fn new<M: Model + 'static>((model, calls): (M, Vec<Call>)) -> Prepared {
        Prepared {
            calls,
            model: Box::new(model),
        }
    }

    pub fn calls(&self) -> &[Call] {
        &self.calls
    }

    /// Searches for an order of the calls. Returns the result and the number of configurations visited.
    pub fn search(&mut self, budget: &mut Budget) -> (SearchResult, u64) {
        self.model.search(&self.calls, budget)
    }
}

impl ModelKind {
    /// Splits the operations into parts that can be checked independently.
    pub fn parts(self, operations: &Operations) -> Result<Vec<Vec<Selected>>, InputError> {
        let with_key = operations
            .all
            .iter()
            .find(|operation| operation.key.is_some());
        if let (false, Some(operation)) = (
            matches!(self, ModelKind::CasRegisterKv | ModelKind::Kv),
            with_key,
        ) {
            let what = "an operation with a key: this model has none (cas-register-kv and kv do)";
            return Err(InputError::at(operation.line, what));
        }
        let parts = match self {
            ModelKind::CasRegisterKv | ModelKind::Kv => by_key(operations)?,
            ModelKind::MultiRegister | ModelKind::Transactions => models::components(operations),
            _ => vec![(0..operations.all.len() as u32).collect()],
        };
        // A firm operation keeps its recorded outcome. Only the minimization of a counterexample clears the flag.
        let firm = true;
        let selected = |operation| Selected { operation, firm };
        Ok(parts
            .into_iter()
            .map(|part| part.into_iter().map(selected).collect())
            .collect())
    }

    pub fn prepare(
        self,
        operations: &Operations,
        part: &[Selected],
    ) -> Result<Prepared, InputError> {
        Ok(match self {
            ModelKind::Register => Prepared::new(models::register(operations, part)?),
            ModelKind::CasRegister => Prepared::new(models::cas_register(operations, part, false)?),
            ModelKind::CasRegisterKv => {
                Prepared::new(models::cas_register(operations, part, true)?)
            }
            ModelKind::Kv => match models::kv(operations, part)? {
                Kv::Register(register, calls) => Prepared::new((register, calls)),
                Kv::Texts(texts, calls) => Prepared::new((texts, calls)),
            },
            ModelKind::MultiRegister => {
                Prepared::new(models::transactions(operations, part, Initial::Zero)?)
            }
            ModelKind::Mutex => Prepared::new(models::mutex(operations, part)?),
            ModelKind::Set => Prepared::new(models::set(operations, part)?),
            ModelKind::Counter => Prepared::new(models::counter(operations, part)?),
            ModelKind::Queue => Prepared::new(models::queue(operations, part)?),
            ModelKind::Transactions => {
                Prepared::new(models::transactions(operations, part, Initial::Nil)?)
            }
        })
    }
}

fn by_key(operations: &Operations) -> Result<Vec<Vec<u32>>, InputError> {
    let mut parts: Vec<Vec<u32>> = Vec::new();
    let mut part_of: FxHashMap<Value, usize> = FxHashMap::default();
    for (index, operation) in operations.all.iter().enumerate() {
        let (key, _, _) = models::keyed(operation)?;
        let part = *part_of.entry(key).or_insert_with(|| {
            parts.push(Vec::new());
            parts.len() - 1
        });
        parts[part].push(index as u32);
    }
    Ok(parts)
}
