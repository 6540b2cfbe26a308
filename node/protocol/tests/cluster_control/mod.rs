//! Tests of the managers' decisions: the tables, and the controllers of the leader and the nodes.

#![allow(clippy::disallowed_methods)] // Tests may do I/O.

mod builders;
mod control;
mod tables;
