//! Clusters of processes on one machine, and the programs that run on them: the demo and the benchmarks.

#[cfg(feature = "bench")]
pub mod bench;
pub mod demo;
pub mod http;
pub mod local_cluster;
pub mod measure;
pub mod parent_exit;
pub mod terminal;
pub mod testbed;
