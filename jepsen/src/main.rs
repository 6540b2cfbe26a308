//! `understudy-jepsen`: the commands of `sim`, `live` and `checker`. Each command documents its exit codes.

use clap::{Parser, Subcommand};
use mimalloc::MiMalloc;
use std::process::ExitCode;
use understudy_jepsen::checker::cli::Check;
#[cfg(feature = "live")]
use understudy_jepsen::live::{
    cli::Test, external::Init, fidelity::Fidelity, understudy::soak::Soak,
    understudy::subscriber::Subscribe,
};
use understudy_jepsen::note;
use understudy_jepsen::sim::cli::{Fuzz, Mutants, Replay};
use understudy_protocol::mutant;

/// Simulated writes allocate so often that the system allocator would take a large share of the time.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

#[derive(Parser)]
#[command(name = "understudy-jepsen", version = format!("{}{}", env!("CARGO_PKG_VERSION"), mutant::VERSION_SUFFIX), about = "Fault injection and consistency checks for any system, and the simulator of Understudy")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Check a history, of this system or of another one
    Check(Check),
    /// Run simulated clusters under faults, one for each seed
    Fuzz(Fuzz),
    /// Print what happens in one seed, line by line
    Replay(Replay),
    /// Show that each built-in bug (mutant) is caught (needs a build with the feature `mutants`)
    Mutants(Mutants),
    /// Write an example for `test --system`: a system file, a server with a bug, and a client
    #[cfg(feature = "live")]
    Init(Init),
    #[cfg(feature = "live")]
    Test(Box<Test>),
    #[cfg(feature = "live")]
    Soak(Soak),
    /// Compare forecasts with a cluster of real processes
    #[cfg(feature = "live")]
    Fidelity(Fidelity),
    #[cfg(feature = "live")]
    #[command(hide = true)]
    Subscriber(Subscribe),
}

fn main() -> ExitCode {
    let code = match Cli::parse().command {
        Command::Check(check) => check.run(),
        Command::Fuzz(fuzz) => fuzz.run(),
        Command::Replay(replay) => replay.run(),
        Command::Mutants(mutants) => mutants.run(),
        #[cfg(feature = "live")]
        Command::Init(init) => init.run(),
        #[cfg(feature = "live")]
        Command::Test(test) => test.run(),
        #[cfg(feature = "live")]
        Command::Soak(soak) => soak.run(),
        #[cfg(feature = "live")]
        Command::Fidelity(fidelity) => fidelity.run(),
        #[cfg(feature = "live")]
        Command::Subscriber(subscriber) => subscriber.run(),
    };
    match code {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            note!("understudy-jepsen: {error:#}");
            ExitCode::from(2)
        }
    }
}

#[cfg(all(test, feature = "live"))]
#[path = "../../node/tests/docs/calls/mod.rs"]
mod calls;

#[cfg(all(test, feature = "live"))]
#[path = "../../node/tests/released/harness/commands.rs"]
mod released;

#[cfg(all(test, feature = "live"))]
#[test]
fn every_command_in_the_documents_is_accepted() {
    calls::are_accepted::<Cli>("understudy-jepsen", "understudy-jepsen");
}
