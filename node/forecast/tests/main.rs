//! The package's integration tests. They form one program, because each further one compiles the same generic code again.

mod across_shards;
mod algorithms;
mod benchmarks;
mod forecast_examples;
mod forecast_manual;
mod formulas;
mod namespace;
mod properties;
mod requirements;
mod run_length;
mod scenario_files;
