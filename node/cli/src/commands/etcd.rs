//! `understudy etcd`: the namespace that etcd's clients use, and where they find it.

use super::client::{ClientFlags, Context};
use super::etcd_copy;
use super::exit::{CommandError, CommandResult, Exit};
use super::output::Rows;
use clap::Subcommand;
use serde_json::json;
use understudy_client::proto::failure::Reason;
use understudy_client::proto::limits;
use understudy_client::v1::{NamespacePolicy, namespace_policy::Mode};
use understudy_client::{Client, Error};

/// Its name is fixed: clients of etcd cannot name any.
pub const NAMESPACE: &str = "etcd";
/// Watches begin in the past, and lists of many pages are of one revision, as far as the log reaches back.
const LOG_BYTES: u64 = 1024 * 1024 * 1024;

/// Serve programs that speak etcd v3.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Make the namespace that etcd's clients use, unless it is there, and print where they find it
    Enable {
        /// Copies, the primary included: 1 to 7 [default: 3]
        #[arg(long, value_name = "NUMBER")]
        copies: Option<u32>,
        #[command(flatten)]
        client: ClientFlags,
    },
    /// Copy the keys of an etcd with their leases, and go on copying its changes until Ctrl-C
    Copy(etcd_copy::Args),
}

pub async fn run(args: Args) -> CommandResult {
    let (copies, client) = match args.verb {
        Verb::Enable { copies, client } => (copies, client),
        Verb::Copy(args) => return etcd_copy::run(args).await,
    };
    let context = client.connect().await?;
    let made = match copies {
        // Whoever names a number is told if there is another.
        Some(copies) => make(&context.client, copies).await,
        None => enable(&context.client, 0).await,
    };
    made.map_err(|error| CommandError::of(format!("creating namespace '{NAMESPACE}'"), &error))?;
    tell(&context).await
}

/// Makes the namespace, or leaves the one that is there if etcd's clients can use it.
pub async fn enable(client: &Client, copies: u32) -> Result<(), Error> {
    match make(client, copies).await {
        Err(error) if is_there(&error) => {
            let there = client.cluster().namespaces().await?;
            let mut policies = there
                .namespaces
                .into_iter()
                .filter(|it| it.name == NAMESPACE);
            let policy = policies.next().and_then(|namespace| namespace.policy);
            match policy.is_some_and(|policy| policy.mode() == Mode::InSync && policy.shards == 1) {
                true => Ok(()),
                false => Err(error),
            }
        }
        made => made,
    }
}

fn is_there(error: &Error) -> bool {
    matches!(error, Error::Refused(failure) if failure.reason == Reason::AlreadyExists)
}

/// One order of all updates on several disks, and a log that is kept by its size alone: a watch of an idle store must not age out.
async fn make(client: &Client, copies: u32) -> Result<(), Error> {
    let policy = NamespacePolicy {
        mode: Mode::InSync.into(),
        shards: 1,
        copies,
        // The default is more than one copy can be.
        min_in_sync: u32::from(copies == 1),
        log_bytes: LOG_BYTES,
        log_age_ms: limits::LOG_AGE_MS_MAX,
        ..NamespacePolicy::default()
    };
    let cluster = client.cluster();
    cluster.create_namespace(NAMESPACE, policy, true).await?;
    Ok(())
}

async fn tell(context: &Context) -> CommandResult {
    let nodes = context.client.cluster().nodes().await;
    let nodes = nodes.map_err(|error| CommandError::of("listing the nodes", &error))?;
    let there = nodes
        .nodes
        .into_iter()
        .filter(|node| node.state != "removed");
    let endpoints: Vec<String> = there.map(|node| node.inside_address).collect();
    let document = json!({ "namespace": NAMESPACE, "endpoints": endpoints });
    context.output.print_done(&document, || {
        Rows::facts([
            ("namespace", NAMESPACE.to_string()),
            ("ETCDCTL_ENDPOINTS", endpoints.join(",")),
        ])
    });
    Ok(Exit::Done)
}
