//! `understudy cluster verify`: compares the objects of all replicas with those of their primary, shard by shard.

use super::bytes::{to_json, to_text};
use super::client::{ClientFlags, Context};
use super::exit::{CommandError, CommandResult, Exit};
use super::member_arg::MemberArg;
use super::output::{Rows, note};
use super::show::or_dash;
use serde_json::{Value, json};
use understudy_client::{Verified, VerifiedCopy};
use understudy_proto::NodeId;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Only this shard of the namespace (index)
    shard: Option<u32>,
    /// Let this node (name or id) win a tie, as with two replicas. The other version of the data is then lost. The node must be the primary
    #[arg(long, value_name = "NODE", requires = "shard")]
    trust: Option<MemberArg>,
    /// Like --trust, for the node that is the primary when the command starts
    #[arg(long, requires = "shard", conflicts_with = "trust")]
    primary_wins: bool,
    #[command(flatten)]
    client: ClientFlags,
}

/// A shard's index and the result of its comparison.
type Compared = (u32, Result<Verified, CommandError>);

pub async fn run(args: Args) -> CommandResult {
    let context = args.client.connect().await?;
    let shards = match args.shard {
        Some(shard) => vec![shard],
        None => all_shards(&context).await?,
    };
    let trusted = match &args.trust {
        Some(node) => Some(NodeId(node.node_id(&context).await?)),
        None => None,
    };
    let mut compared: Vec<Compared> = Vec::new();
    for shard in shards {
        let result = match trusted {
            Some(node) => context.namespace().verify_trusting(shard, node).await,
            None if args.primary_wins => context.namespace().verify_trusting_primary(shard).await,
            None => context.namespace().verify(shard).await,
        };
        let what = || format!("comparing the copies of shard {shard}");
        let result = result.map_err(|error| CommandError::of(what(), &error));
        match result {
            // Invalid input, or the namespace or shard does not exist.
            Err(error) if !matches!(error.exit, Exit::Unavailable | Exit::Unknown) => {
                return Err(error);
            }
            result => compared.push((shard, result)),
        }
    }
    let document = json!({
        "namespace": context.namespace_name(),
        "shards": compared.iter().map(shard_json).collect::<Vec<_>>(),
    });
    context.output.print(&document, || rows(&compared))?;
    let mut exit = Exit::Done;
    for (shard, result) in &compared {
        match result {
            Ok(result) if result.differs() => exit = Exit::Failed,
            Ok(result) if result.is_whole() => {}
            Ok(_) if exit != Exit::Failed => exit = Exit::Unavailable,
            Ok(_) => {}
            Err(error) => {
                note!("shard {shard}: {}: {}", error.what, error.why);
                if exit != Exit::Failed {
                    exit = Exit::Unavailable;
                }
            }
        }
    }
    let mut results = compared.iter().flat_map(|(_, result)| result);
    let is_outvoted = results.any(|it| !it.primary_differs.is_empty());
    match args.primary_wins || trusted.is_some() {
        _ if exit != Exit::Failed => {}
        true if is_outvoted => note!(
            "this is no tie: the other replicas outvote the primary, which hands over. The next comparison rebuilds its replica. To save its version, stop its node and copy the data directory"
        ),
        true => note!(
            "the replica that differs is now rebuilt from the primary, unless a replica was not compared. Verify again to confirm the repair"
        ),
        false => note!(
            "an outvoted copy is rebuilt. In a tie both versions stay: move the primary to the right copy, and verify that shard with --trust NODE"
        ),
    }
    Ok(exit)
}

async fn all_shards(context: &Context) -> Result<Vec<u32>, CommandError> {
    let route = context.namespace().route().await;
    let route = route.map_err(|error| CommandError::of("finding the shards", &error))?;
    Ok((0..route.shards.len() as u32).collect())
}

fn shard_json((shard, result): &Compared) -> Value {
    match result {
        Err(error) => json!({ "shard": shard, "error": error.why }),
        Ok(result) => json!({
            "shard": shard,
            "primary": result.primary.0,
            "objects": result.objects,
            "bytes": result.bytes,
            "whole": result.is_whole(),
            "primary_differs": result.primary_differs.iter().map(|key| to_json(key)).collect::<Vec<_>>(),
            "copies": result.copies.iter().map(|replica| replica_json(replica, result)).collect::<Vec<_>>(),
        }),
    }
}

fn replica_json(replica: &VerifiedCopy, result: &Verified) -> Value {
    json!({
        "node": replica.node.0,
        "store_id": replica.store.to_string(),
        "compared": replica.pages_compared == result.pages,
        "differing": replica.differing,
        "keys": replica.keys.iter().map(|key| to_json(key)).collect::<Vec<_>>(),
    })
}

fn rows(compared: &[Compared]) -> Rows {
    let mut rows = Rows::new([
        "SHARD",
        "NODE",
        "ROLE",
        "OBJECTS",
        "COMPARED",
        "DIFFERING",
        "KEYS",
    ]);
    for (shard, result) in compared {
        let Ok(result) = result else {
            rows.row([shard.to_string(), "-".to_string(), "no primary".to_string()]);
            continue;
        };
        let keys = |keys: &[bytes::Bytes]| {
            let keys: Vec<String> = keys.iter().map(|key| to_text(key)).collect();
            or_dash(keys.join(", "))
        };
        rows.row([
            shard.to_string(),
            result.primary.to_string(),
            "primary".to_string(),
            result.objects.to_string(),
            "-".to_string(),
            match result.primary_differs.is_empty() {
                true => "-".to_string(),
                false => "outvoted".to_string(),
            },
            keys(&result.primary_differs),
        ]);
        for replica in &result.copies {
            let complete = replica.pages_compared == result.pages;
            rows.row([
                shard.to_string(),
                replica.node.to_string(),
                "copy".to_string(),
                "-".to_string(),
                super::show::yes_no(complete),
                replica.differing.to_string(),
                keys(&replica.keys),
            ]);
        }
    }
    rows
}
