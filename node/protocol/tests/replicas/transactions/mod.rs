//! Tests transactions across shards. Each test decides when messages arrive, records commit and primaries fail.

mod cluster;
mod commit;
mod failovers;
mod forced;
mod inspect;
mod limits;
mod node;
mod plan;
mod random;
mod requests;
mod times;
mod waiting;
