//! Tests transactions across shards. Each test decides when messages arrive, records commit and primaries fail.

mod additions;
mod cluster;
mod commit;
mod failovers;
mod forced;
mod inspect;
mod limits;
mod node;
mod plan;
mod progress;
mod random;
mod requests;
mod responses;
mod times;
mod waiting;
