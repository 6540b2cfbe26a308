//! The command line: what it prints, refuses, and ends with.

mod bad_input;
mod follow;
mod http2;
mod long_lists;
mod new_namespace;
mod readers;
mod usage;
mod verbs;
