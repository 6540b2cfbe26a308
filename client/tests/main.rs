//! The package's integration tests. They form one program, because each further one compiles the same generic code again.

mod leaving;
mod released;
mod request_ids;
mod retry;
mod route;
mod scripted;
