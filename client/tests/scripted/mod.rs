//! Tests the client against scripted servers. The tests share one program, so that the server is compiled once.
#![cfg(feature = "grpc")]

mod balancer;
mod expiry;
mod failover;
mod fake;
mod idempotency;
mod lock;
mod managers;
mod mirror;
mod other_names;
mod resume;
mod slow_link;
mod stream;
mod transactions;
mod verify;
