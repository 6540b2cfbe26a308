//! `understudy etcd`: creates the namespace that etcd clients use, and prints its endpoints.

use super::client::{ClientFlags, Context};
use super::etcd_copy;
use super::exit::{CommandError, CommandResult, Exit};
use super::output::{Rows, note};
use clap::Subcommand;
use serde_json::json;
use understudy_client::proto::failure::Reason;
use understudy_client::proto::limits;
use understudy_client::v1::{NamespacePolicy, namespace_policy::Mode};
use understudy_client::{Client, Error};
use understudy_etcd::{COMPACTED, TOMBSTONES};
use understudy_protocol::features::Feature;

/// The name is fixed, because etcd clients cannot choose a namespace.
pub const NAMESPACE: &str = understudy_protocol::tables::ETCD_NAMESPACE;

/// Whether an object holds etcd's range deletions or compacted revision, which are valid only in their own log.
pub fn is_tied_to_log(namespace: &str, key: &[u8]) -> bool {
    namespace == NAMESPACE && [TOMBSTONES, COMPACTED].contains(&key)
}

/// Warns before a forced promotion, if the cluster's feature level lets etcd's revisions repeat.
pub async fn warn_of_repeated_revisions(client: &Client, namespace: &str) {
    if namespace != NAMESPACE {
        return;
    }
    let status = client.cluster().status().await.ok();
    let level = status.and_then(|status| status.feature_level);
    if level.is_some_and(|it| it.level < Feature::Eras.level().0) {
        note!(
            "warning: at this feature level, etcd's lost revisions will be used again, and a disconnected client may not notice. Restart \
             the clients after the promotion"
        );
    }
}

/// A large log, because watches from past revisions and paginated lists at one revision work only as far back as the
/// log reaches.
const LOG_BYTES: u64 = 1024 * 1024 * 1024;

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Enable the etcd API and print its endpoints
    #[command(after_long_help = include_str!("help/etcd-enable.txt"))]
    Enable {
        /// The number of replicas, including the primary: 1 to 7 [default: 3]
        #[arg(long, value_name = "NUMBER")]
        copies: Option<u32>,
        #[command(flatten)]
        client: ClientFlags,
    },
    /// Copy the keys and leases of an etcd cluster, and keep copying its changes until Ctrl-C
    #[command(after_long_help = include_str!("help/etcd-copy.txt"))]
    Copy(etcd_copy::Args),
}

pub async fn run(args: Args) -> CommandResult {
    let (copies, client) = match args.verb {
        Verb::Enable { copies, client } => (copies, client),
        Verb::Copy(args) => return etcd_copy::run(args).await,
    };
    let context = client.connect().await?;
    let created = match copies {
        // With an explicit `--copies`, fail if the namespace exists with another number.
        Some(copies) => create(&context.client, copies).await,
        None => enable(&context.client, 0).await,
    };
    created
        .map_err(|error| CommandError::of(format!("creating namespace '{NAMESPACE}'"), &error))?;
    print_endpoints(&context).await
}

/// Creates the namespace, or accepts an existing one if etcd clients can use it.
pub async fn enable(client: &Client, copies: u32) -> Result<(), Error> {
    match create(client, copies).await {
        Err(error) if is_already_exists(&error) => {
            let existing = client.cluster().namespaces().await?;
            let mut policies = existing
                .namespaces
                .into_iter()
                .filter(|it| it.name == NAMESPACE);
            let policy = policies.next().and_then(|namespace| namespace.policy);
            match policy.is_some_and(|policy| policy.mode() == Mode::InSync && policy.shards == 1) {
                true => Ok(()),
                false => Err(error),
            }
        }
        result => result,
    }
}

fn is_already_exists(error: &Error) -> bool {
    matches!(error, Error::Refused(failure) if failure.reason == Reason::AlreadyExists)
}

/// Creates an `in_sync` namespace with one shard, so that all updates have one order and are on several disks. The log
/// is limited by size only, because a watch on an idle store must not expire.
async fn create(client: &Client, copies: u32) -> Result<(), Error> {
    let policy = NamespacePolicy {
        mode: Mode::InSync.into(),
        shards: 1,
        copies,
        // With one replica, the default `min_in_sync` could not be met.
        min_in_sync: u32::from(copies == 1),
        log_bytes: LOG_BYTES,
        log_age_ms: limits::LOG_AGE_MS_MAX,
        ..NamespacePolicy::default()
    };
    let cluster = client.cluster();
    cluster.create_namespace(NAMESPACE, policy, true).await?;
    Ok(())
}

async fn print_endpoints(context: &Context) -> CommandResult {
    let nodes = context.client.cluster().nodes().await;
    let nodes = nodes.map_err(|error| CommandError::of("listing the nodes", &error))?;
    let members = nodes
        .nodes
        .into_iter()
        .filter(|node| node.state != "removed");
    let endpoints: Vec<String> = members.map(|node| node.inside_address).collect();
    let document = json!({ "namespace": NAMESPACE, "endpoints": endpoints });
    context.output.print_done(&document, || {
        Rows::facts([
            ("namespace", NAMESPACE.to_string()),
            ("ETCDCTL_ENDPOINTS", endpoints.join(",")),
        ])
    });
    Ok(Exit::Done)
}
