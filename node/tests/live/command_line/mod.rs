//! Tests the command line: its output, its errors and its exit statuses.

mod bad_input;
mod expiry;
mod follow;
mod http2;
mod long_lists;
mod new_namespace;
mod readers;
mod usage;
mod verbs;
