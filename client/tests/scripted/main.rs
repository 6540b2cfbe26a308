//! Tests the client against scripted servers. The tests share one program, so that the server is compiled once.
#![cfg(feature = "grpc")]

mod expiry;
mod failover;
mod fake;
mod idempotency;
mod managers;
mod other_names;
mod resume;
mod slow_link;
mod stream;
mod transactions;
