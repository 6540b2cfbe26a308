//! Compares the checkers of logs, ids, replicas, rollouts, locks, watches and sessions with exhaustive searches.
//!
//! Each model has a module with a correct system that generates histories, a search for an execution that explains a
//! history, and regression cases. The searches share no code with the checkers. `ORACLE_SEEDS` sets the number of
//! histories per model.

mod compare;
mod convergence;
mod exactly_once;
mod histories;
mod leased_locks;
mod rollout;
mod sessions;
mod unique_ids;
mod watches;
