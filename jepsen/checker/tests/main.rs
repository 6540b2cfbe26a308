//! The package's integration tests. They form one program, because each further one compiles the same generic code again.

mod against_brute_force;
mod input;
mod levels;
mod models;
mod oracles;
mod parser_fuzzing;
mod program;
mod report_page;
mod verdicts;
