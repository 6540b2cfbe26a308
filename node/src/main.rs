//! The `understudy` binary: the server roles, a local test cluster, and the client commands.

mod allocator;

use allocator::Allocator;
use std::process::ExitCode;

/// A request makes dozens of allocations, many of which another thread frees. The system allocator would spend a tenth
/// of a server's time on that.
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> ExitCode {
    understudy_cli::set_release_hook(allocator::release);
    understudy_cli::main(env!("BUILT_FROM_COMMIT"))
}
