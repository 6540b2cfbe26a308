//! The package's integration tests. They form one program, because each further one compiles the same generic code again.

mod cluster_control;
mod feed;
mod mutants;
mod record_format;
mod record_limit;
mod replicas;
mod scenarios;
mod sent_records;
mod startup;
mod undo;
