//! Tests servers inside the test's own process, on loopback: managers and nodes with all their services, and the errors
//! at both ends of a connection.

#![allow(clippy::disallowed_macros, clippy::disallowed_methods)] // Tests may print, and inspect the machine.

mod access;
mod addresses;
mod consent;
mod earlier_attempts;
mod etcd;
mod fan_out;
mod forwarding;
mod http;
mod idempotency;
mod large_objects;
mod managers;
mod nodes;
#[path = "../live/polling.rs"]
mod polling;
mod prefixes;
mod proxies;
#[path = "../live/proxy.rs"]
mod proxy;
mod relays;
mod repeated;
mod route_watches;
mod shares;
mod streams;
mod tls;
mod traces;
mod unread;
#[path = "../live/wait.rs"]
mod wait;
mod watches;
mod wrong_port;
