//! `understudy cluster failovers`: lists the latest changes of primaries that the managers remember.

use super::client::ClientFlags;
use super::exit::{CommandError, CommandResult, Exit};
use super::output::Rows;
use serde_json::{Value, json};
use understudy_client::proto::limits::FAILOVERS_KEPT;
use understudy_client::v1::FailoverInfo;
use understudy_runtime::clock::utc;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// List at most this many of the latest failovers
    #[arg(long, short = 'l', value_name = "NUMBER", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=FAILOVERS_KEPT as i64))]
    limit: u32,
    /// Query any manager, even without a leader. Its response may be out of date
    #[arg(long)]
    stale: bool,
    #[command(flatten)]
    client: ClientFlags,
}

pub async fn run(args: Args) -> CommandResult {
    let context = args.client.connect().await?;
    let cluster = context.cluster(args.stale);
    let namespace = args.client.namespace.as_deref();
    let listed = cluster.failovers(namespace, args.limit).await;
    let listed = listed.map_err(|error| CommandError::of("listing the failovers", &error))?;
    let document = json!({
        "failovers": listed.failovers.iter().map(document).collect::<Vec<_>>(),
        "complete_since_ms": listed.complete_since_ms,
    });
    context.output.print(&document, || {
        let mut rows = Rows::new([
            "TIME",
            "NAMESPACE",
            "SHARD",
            "EPOCH",
            "FROM",
            "TO",
            "REASON",
            "TOOK",
        ]);
        for failover in &listed.failovers {
            rows.row([
                utc(failover.at_ms),
                failover.namespace.clone(),
                failover.index.to_string(),
                failover.epoch.to_string(),
                failover.from.to_string(),
                failover.to.to_string(),
                failover.reason.clone(),
                match failover.took_ms {
                    Some(ms) => format!("{ms} ms"),
                    None => "-".to_string(),
                },
            ]);
        }
        rows
    })?;
    Ok(Exit::Done)
}

fn document(failover: &FailoverInfo) -> Value {
    json!({
        "at_ms": failover.at_ms,
        "namespace": failover.namespace,
        "shard": failover.index,
        "shard_id": failover.shard,
        "epoch": failover.epoch,
        "from": failover.from,
        "to": failover.to,
        "reason": failover.reason,
        "took_ms": failover.took_ms,
    })
}
