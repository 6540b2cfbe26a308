//! The command line of the `understudy` binary, with one file per subcommand.
//!
//! Client commands use `understudy-client` and none of the servers' internals. Each command ends with a status from
//! `exit`, prints its result to standard output, and prints everything else to standard error.
//!
//! `-h` shows the doc comments, and `--help` adds the command's text from `help/`. The man pages and the pages in
//! docs/reference/cli are generated from both. The texts are wrapped at 70 columns, which fits a man page. Lists and
//! examples are indented by two spaces, and have an empty line before and after them.

mod add;
mod advise;
mod agent;
mod backup;
mod bench;
mod bytes;
mod cert;
mod client;
mod cluster;
mod cluster_compact;
mod cluster_drain;
mod cluster_failovers;
mod cluster_replace;
mod cluster_settings;
mod cluster_status;
mod cluster_verify;
mod cluster_wait;
mod completion;
mod config;
mod conflicts;
mod conflicts_all;
mod consent;
mod count;
mod declare_lost;
mod delete;
mod demo;
mod dev;
mod etcd;
mod etcd_copy;
mod exit;
mod expire;
mod export;
mod forecast;
mod get;
mod grant;
mod grants;
mod import;
mod listing;
mod log;
mod man;
mod managers_recover;
mod member_arg;
mod namespace;
mod namespace_growth;
mod namespace_mode;
mod namespace_sizes;
mod naming;
mod origin;
mod orphans;
mod output;
mod overview;
mod path_args;
mod pid1;
mod program_file;
mod promote;
mod promote_all;
mod publish;
mod put;
mod relay;
mod request;
mod restore;
mod scan;
mod server;
mod server_ports;
mod session;
pub(crate) mod show;
mod show_grants;
mod signals;
mod subscribe;
mod subscribers;
mod text_input;
mod token;
mod txn;
mod unfinished;
mod watch;
mod write;

pub(crate) use client::public_address;

use crate::version;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use exit::{CommandResult, Exit};
use output::note;
use std::io::Write;
use std::process::ExitCode;
use understudy_runtime::config::{ManagerConfig, NodeConfig};

/// A replicated key-value store in which no write vanishes silently, and no retry runs twice
#[derive(Debug, Parser)]
#[command(
    name = "understudy",
    version = version::version(),
    propagate_version = true,
    max_term_width = 100,
    after_help = include_str!("help/understudy.txt")
)]
pub struct Cli {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Run a whole cluster on this machine, on loopback only
    #[command(after_long_help = include_str!("help/dev.txt"))]
    Dev(dev::Args),
    /// Show a failover under load, and check that nothing acknowledged was lost and nothing ran twice
    Demo(demo::Args),
    /// Run a manager
    #[command(after_long_help = include_str!("help/server.txt"))]
    Manager(server::ServerArgs<ManagerConfig>),
    /// Run a data node
    #[command(after_long_help = include_str!("help/server.txt"))]
    Node(server::ServerArgs<NodeConfig>),
    /// Run the agent of this machine, or control the processes that an agent runs
    #[command(after_long_help = include_str!("help/agent.txt"))]
    Agent(agent::Args),
    /// Run a relay, which serves a distribution to subscribers even if the cluster cannot be reached
    #[command(after_long_help = include_str!("help/server.txt"))]
    Relay(relay::Args),
    /// Write one object
    #[command(after_long_help = include_str!("help/put.txt"))]
    Put(put::Args),
    /// Read objects
    #[command(after_long_help = include_str!("help/get.txt"))]
    Get(get::Args),
    /// Remove an object, a component, or all objects under a prefix
    #[command(after_long_help = include_str!("help/delete.txt"))]
    Delete(delete::Args),
    /// Add to a counter
    #[command(after_long_help = include_str!("help/add.txt"))]
    Add(add::Args),
    /// Set, renew or remove an object's time to live
    #[command(after_long_help = include_str!("help/expire.txt"))]
    Expire(expire::Args),
    /// List objects in key order
    #[command(after_long_help = include_str!("help/scan.txt"))]
    Scan(scan::Args),
    /// Count keys
    #[command(after_long_help = include_str!("help/count.txt"))]
    Count(count::Args),
    /// Run several operations as one transaction, from JSON lines
    #[command(after_long_help = include_str!("help/txn.txt"))]
    Txn(txn::Args),
    /// Stream changes to keys
    #[command(after_long_help = include_str!("help/watch.txt"))]
    Watch(watch::Args),
    /// Upload a directory, deleting other keys under the prefix
    #[command(after_long_help = include_str!("help/publish.txt"))]
    Publish(publish::Args),
    /// Mirror the files of a distribution into a directory
    #[command(after_long_help = include_str!("help/subscribe.txt"))]
    Subscribe(subscribe::Args),
    /// List, wait for and remove the subscribers of a distribution
    Subscribers(subscribers::Args),
    /// Load objects or operations from JSON or a table
    #[command(after_long_help = include_str!("help/import.txt"))]
    Import(import::Args),
    /// Write all objects as JSON lines
    #[command(after_long_help = include_str!("help/export.txt"))]
    Export(export::Args),
    /// Print a shard's request log, which has each request and its outcome
    #[command(after_long_help = include_str!("help/log.txt"))]
    Log(log::Args),
    /// Look up a write, and block its id if it never ran
    #[command(after_long_help = include_str!("help/request.txt"))]
    Request(request::Args),
    /// List orphaned writes that the new primary has not processed yet
    #[command(after_long_help = include_str!("help/orphans.txt"))]
    Orphans(orphans::Args),
    /// List and resolve conflicts: orphaned writes that were not reapplied
    #[command(after_long_help = include_str!("help/conflicts.txt"))]
    Conflicts(conflicts::Args),
    /// Create, list and close client ids for --request-id
    Session(session::Args),
    /// Register and look up services
    #[command(after_long_help = include_str!("help/naming.txt"))]
    Naming(naming::Args),
    /// Create, list, change and delete namespaces
    Namespace(namespace::Args),
    /// Enable the etcd API, or migrate from etcd
    Etcd(etcd::Args),
    /// Show and change the nodes, managers, shards and settings of the cluster
    #[command(after_long_help = include_str!("help/cluster.txt"))]
    Cluster(cluster::Args),
    /// Grant a right to a user
    #[command(after_long_help = include_str!("help/grant.txt"))]
    Grant(grant::GrantArgs),
    /// Revoke a user's rights
    #[command(after_long_help = include_str!("help/revoke.txt"))]
    Revoke(grant::RevokeArgs),
    /// List the grants, and turn access control on or off
    Grants(grants::Args),
    /// Create, list and revoke access tokens, an alternative to client certificates
    Token(token::Args),
    /// Create and verify backups
    Backup(backup::Args),
    /// Restore a backup into an empty cluster, or one namespace into a running cluster
    #[command(after_long_help = include_str!("help/restore.txt"))]
    Restore(restore::Args),
    /// Generate load, and measure throughput, latency and the servers' CPU time
    #[command(after_long_help = include_str!("help/bench.txt"))]
    Bench(bench::Args),
    /// Predict the performance of a deployment that a file describes
    #[command(after_long_help = include_str!("help/forecast.txt"))]
    Forecast(forecast::Args),
    /// Observe a namespace, and recommend settings that would make it faster
    #[command(after_long_help = include_str!("help/advise.txt"))]
    Advise(advise::Args),
    /// Create, renew, revoke and show TLS certificates
    #[command(after_long_help = include_str!("help/cert.txt"))]
    Cert(cert::Args),
    /// Show and check settings, or print the default settings
    Config(config::Args),
    /// Print the completion script of a shell
    #[command(after_long_help = include_str!("help/completion.txt"))]
    Completion(completion::Args),
    /// Generate man pages
    Gen(man::Args),
}

/// Parses the arguments, runs the command and reports errors. `commit` is shown by `--version`.
pub fn main(commit: &str) -> ExitCode {
    let command = overview::with_groups(command()).long_version(version::long_version(commit));
    let matches = path_args::expanding_home(command).get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    if let Some(status) = pid1::run_as_init() {
        return ExitCode::from(status);
    }
    if let Err(why) = version::choose_mutant() {
        note!("error: UNDERSTUDY_MUTANT: {why}");
        return ExitCode::from(Exit::Usage as u8);
    }
    let machine = match understudy_runtime::machine::Machine::load() {
        Ok(machine) => machine,
        Err(why) => {
            note!("error: UNDERSTUDY_MACHINE: {why}");
            return ExitCode::from(Exit::Usage as u8);
        }
    };
    let runtime = match machine.runtime() {
        Ok(runtime) => runtime,
        Err(error) => {
            note!("error: cannot start threads: {error}");
            return ExitCode::from(Exit::Failed as u8);
        }
    };
    let status = match runtime.block_on(run(cli.verb)) {
        Ok(exit) => exit as u8,
        Err(mut error) => {
            if !error.silent {
                if let Some(namespace) = namespace_argument(&matches) {
                    error.add_namespace_to_advice(namespace);
                }
                note!("{error}");
            }
            error.exit as u8
        }
    };
    // Do not wait a second time for a server that missed its shutdown timeout.
    runtime.shutdown_background();
    exit_now(status)
}

/// Returns the value of `--namespace`. A namespace from the environment needs no flag in the next command either.
fn namespace_argument(matches: &clap::ArgMatches) -> Option<&String> {
    match matches.subcommand() {
        Some((_, inner)) => namespace_argument(inner),
        None => matches.try_get_one("namespace").ok().flatten(),
    }
}

/// Exits the process immediately. Returning from `main` would destroy RocksDB's static objects while detached threads
/// may still use them, which aborts the process. All acknowledged writes are already on disk.
#[allow(unsafe_code)] // The standard library's exit runs these destructors too.
fn exit_now(status: u8) -> ! {
    // A flush error can no longer be reported.
    let _ = std::io::stdout().flush();
    #[cfg(profile_generate)]
    {
        unsafe extern "C" {
            safe fn __llvm_profile_write_file() -> libc::c_int;
        }
        __llvm_profile_write_file();
    }
    // SAFETY: `_exit` takes no pointer and never returns.
    unsafe { libc::_exit(i32::from(status)) }
}

async fn run(verb: Verb) -> CommandResult {
    match verb {
        Verb::Dev(args) => dev::run(args).await,
        Verb::Demo(args) => demo::run(args).await,
        Verb::Manager(args) => server::manager(args).await,
        Verb::Node(args) => server::node(args).await,
        Verb::Agent(args) => agent::run(args).await,
        Verb::Relay(args) => relay::run(args).await,
        Verb::Put(args) => put::run(args).await,
        Verb::Get(args) => get::run(args).await,
        Verb::Delete(args) => delete::run(args).await,
        Verb::Add(args) => add::run(args).await,
        Verb::Expire(args) => expire::run(args).await,
        Verb::Scan(args) => scan::run(args).await,
        Verb::Count(args) => count::run(args).await,
        Verb::Txn(args) => txn::run(args).await,
        Verb::Watch(args) => watch::run(args).await,
        Verb::Publish(args) => publish::run(args).await,
        Verb::Subscribe(args) => subscribe::run(args).await,
        Verb::Subscribers(args) => subscribers::run(args).await,
        Verb::Import(args) => import::run(args).await,
        Verb::Export(args) => export::run(args).await,
        Verb::Log(args) => log::run(args).await,
        Verb::Request(args) => request::run(args).await,
        Verb::Orphans(args) => orphans::run(args).await,
        Verb::Conflicts(args) => conflicts::run(args).await,
        Verb::Session(args) => session::run(args).await,
        Verb::Naming(args) => naming::run(args).await,
        Verb::Namespace(args) => namespace::run(args).await,
        Verb::Etcd(args) => etcd::run(args).await,
        Verb::Cluster(args) => cluster::run(args).await,
        Verb::Grant(args) => grant::grant(args).await,
        Verb::Revoke(args) => grant::revoke(args).await,
        Verb::Grants(args) => grants::run(args).await,
        Verb::Token(args) => token::run(args).await,
        Verb::Backup(args) => backup::run(args).await,
        Verb::Restore(args) => restore::run(args).await,
        Verb::Bench(args) => bench::run(args).await,
        Verb::Forecast(args) => forecast::run(&args),
        Verb::Advise(args) => advise::run(args).await,
        Verb::Cert(args) => cert::run(args),
        Verb::Config(args) => config::run(args),
        Verb::Completion(args) => completion::run(args),
        Verb::Gen(args) => man::run(args),
    }
}

/// Returns the clap definition of all commands, for completion and manual pages.
fn command() -> clap::Command {
    Cli::command()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clap_definition_is_consistent() {
        command().debug_assert();
    }
}
