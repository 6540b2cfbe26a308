//! The package's integration tests. They form one program, because each further one compiles the same generic code again.

mod check_command;
mod seeds;
mod system_file;
