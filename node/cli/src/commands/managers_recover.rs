//! `understudy cluster managers recover`: recovers from the loss of a majority of the managers. It prints what it found
//! and would change, and makes the changes only with `--yes`.

use super::client::TlsFlags;
use super::exit::{CommandError, CommandResult, Exit, one_line};
use super::member_arg::MemberArg;
use super::output::{Output, Rows, note};
use super::show::or_dash;
use crate::half_applied;
use crate::recovery::{NodeResponse, Recovery, RecoveryAction, RecoveryOptions, RecoveryReport};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::PathBuf;
use understudy_runtime::process::RoleError;
use understudy_runtime::transport::connector;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The data directory of one manager, or a copy of it. The manager has to be stopped
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// The new manager's id, which was never used before. By default the next one
    #[arg(long, value_name = "ID")]
    id: Option<u64>,
    /// host:port of its internal port. By default the old manager's
    #[arg(long, value_name = "ADDRESS")]
    internal: Option<String>,
    /// host:port of its public port. By default the old manager's
    #[arg(long, value_name = "ADDRESS")]
    public: Option<String>,
    /// Internal addresses of nodes that joined after the directory was copied. With an empty directory: of at least one node
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    nodes: Vec<String>,
    /// The data directory of a node that is stopped
    #[arg(long, value_name = "DIR")]
    node_dir: Vec<PathBuf>,
    /// Names or ids of the nodes that do not respond. You declare that their processes have stopped
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    without: Vec<MemberArg>,
    /// Like --without, for a lost node that the dry run does not list
    #[arg(long)]
    without_unlisted: bool,
    /// Use these tables instead of the newest: `directory`, or a node's name or id. The recovery is then forced
    #[arg(long, value_name = "SOURCE")]
    tables_from: Option<String>,
    #[command(flatten)]
    tls: TlsFlags,
    /// Run the recovery. Without this flag nothing changes
    #[arg(long)]
    yes: bool,
    /// The output format
    #[arg(long, short = 'o', value_name = "FORMAT")]
    output: Option<Output>,
}

pub async fn run(args: Args) -> CommandResult {
    let addresses = args.internal.iter().chain(&args.public).chain(&args.nodes);
    for address in addresses {
        let checked = understudy_runtime::config::check_remote_address(address);
        checked.map_err(|why| CommandError::usage(why, "nothing was changed"))?;
    }
    let output = args.output.unwrap_or(Output::Table);
    let options = RecoveryOptions {
        data_dir: args.data_dir,
        id: args.id,
        internal: args.internal,
        public: args.public,
        nodes: args.nodes,
        node_dirs: args.node_dir,
        tables_from: args.tables_from,
        force: args.without_unlisted,
        connector: connector(args.tls.load()?.as_ref()),
    };
    let plan = Recovery::plan(&options).await.map_err(command_error)?;
    let known = || {
        plan.report
            .nodes
            .iter()
            .map(|it| (it.node.0, it.name.as_str()))
    };
    let without = args.without.iter().map(|it| it.find("node", known()));
    warn_of_unknown_shards(&plan.report);
    for namespace in &plan.report.transactions_at_risk {
        note!("{}", half_applied::warning(namespace));
    }
    for name in &plan.growing {
        note!("the recovery cancels the growth of namespace '{name}'; start it again afterwards");
    }
    for name in &plan.restoring {
        note!(
            "the recovery cancels the restore of namespace '{name}', whose shards stay on the disks, unused; start it again afterwards"
        );
    }
    let without: BTreeSet<u64> = without.collect::<Result<_, _>>()?;
    if plan.is_from_nodes() {
        note!(
            "warning: without a manager's directory, the naming service's entries and a cap on the feature level are lost"
        );
    }
    let unlisted = plan.missed_addresses().filter(|_| args.id.is_none()).map(|addresses| (
    format!("the other managers look for their group only at {addresses}, and would create a new cluster"),
    "move the directory to one of these, and name its addresses with --internal and --public; or change initial_managers everywhere, and add --id".to_string(),
));
    let refused = refusal(&plan, &without).or(unlisted);
    if !args.yes {
        show(output, &plan)?;

        let next = match refused {
            Some((why, todo)) => format!("It cannot be done yet: {why}; {todo}."),
            None => "To do it, add: --yes".to_string(),
        };
        if !output.is_json() {
            output.line(&Value::Null, || next)?;
        }
        return Ok(Exit::Done);
    }
    if let Some((why, todo)) = refused {
        let what = "the managers were not recovered; nothing was changed";
        return Err(CommandError::new(Exit::Failed, what, why, todo));
    }
    let unfinished = "the recovery is unfinished, and nodes already refuse the old managers";
    let was_forced = plan.report.forced;
    let fenced = plan.fence(&options).await;
    let plan = fenced.map_err(|error| {
        CommandError::new(
            Exit::Failed,
            unfinished,
            error.to_string(),
            "run the recovery again",
        )
    })?;
    let changed = || {
        (
            "the recovery has become a forced one".to_string(),
            "do another dry run".to_string(),
        )
    };
    if let Some((why, todo)) =
        refusal(&plan, &without).or((plan.report.forced && !was_forced).then(changed))
    {
        return Err(CommandError::new(Exit::Failed, unfinished, why, todo));
    }
    let mut done = document(&plan);
    let (id, internal) = (plan.id, plan.node.internal_address.clone());
    let waiting = waiting_shards(&plan.report);
    let old_dir = plan.apply().await.map_err(command_error)?;
    let old_dir = old_dir.display().to_string();
    done["kept"] = json!(old_dir);
    output.print(&done, || {
        Rows::facts([
            ("manager", id.to_string()),
            ("internal address", internal),
            ("old contents", old_dir.clone()),
        ])
    })?;
    if !output.is_json() {
        let mut next = format!(
            "Start the manager. If its settings have an id, first set id = {id} and remove initial_managers. Then add other managers.\n\
             If its settings have no id, leave them unchanged.\n\
             Check the result of any admin command that was running during the loss: its retry may run a second time."
        );
        if waiting > 0 {
            next += &format!(
                "\n{waiting} shards wait for you. When the manager runs, `understudy cluster promote --all` shows what they may lose."
            );
        }
        output.line(&Value::Null, || next)?;
    }
    Ok(Exit::Done)
}

fn warn_of_unknown_shards(report: &RecoveryReport) {
    if !report.unknown.is_empty() {
        note!(
            "warning: the nodes hold {} shards that no surviving tables know. Their data stays on the disks, but cannot be read. Unless \
             you deleted their namespaces, look for a newer manager or node directory before you recover",
            report.unknown.len()
        );
    }
}

fn waiting_shards(report: &RecoveryReport) -> usize {
    let shards = report.shards.iter();
    shards
        .filter(|it| it.action == RecoveryAction::OperatorChoice)
        .count()
}

fn command_error(error: RoleError) -> CommandError {
    let exit = match &error {
        RoleError::Failed(_) => Exit::Failed,
        RoleError::Config(_) => Exit::Usage,
        RoleError::DirUnusable(_) => Exit::NotFound,
        RoleError::Removed(_) => Exit::ConditionNotMet,
    };
    CommandError::new(exit, one_line(&error.to_string()), "", "")
}

/// Returns the reason why the recovery cannot run yet, and what the operator has to do.
fn refusal(plan: &Recovery, without: &BTreeSet<u64>) -> Option<(String, String)> {
    if let Some((id, address)) = plan.running.first() {
        let why = format!("manager {id} at {address} runs");
        let todo = "if a majority runs, nothing is lost: start the others. Otherwise stop it";
        return Some((why, todo.to_string()));
    }
    if plan.node.internal_address.is_empty() {
        let why = "the address of the new manager is unknown".to_string();
        return Some((why, "name it with --internal and --public".to_string()));
    }
    if let Some(node) = plan.outdated.first() {
        let why =
            format!("node {node} runs an older version, which would still obey the old managers");
        return Some((why, "restart the node with this version".to_string()));
    }
    let missing = plan.missing();
    if &missing != without {
        let list = |ids: &BTreeSet<u64>| {
            let ids: Vec<String> = ids.iter().map(u64::to_string).collect();
            ids.join(",")
        };
        let silent = plan
            .report
            .nodes
            .iter()
            .filter(|it| missing.contains(&it.node.0));
        let names: Vec<String> = silent
            .map(|it| format!("{:?} (node {})", it.name, it.node))
            .collect();
        let (why, flag) = match missing.is_empty() {
            true => (
                "every node answers".to_string(),
                "leave out --without".to_string(),
            ),
            false => (
                format!("no answer from {}", names.join(", ")),
                format!(
                    "start them, or if their processes certainly run nowhere, add --without {}",
                    list(&missing)
                ),
            ),
        };
        return Some((why, flag));
    }
    None
}

fn show(output: Output, plan: &Recovery) -> Result<(), CommandError> {
    let document = document(plan);
    if output.is_json() {
        return Ok(output.print(&document, || Rows::new([]))?);
    }
    let report = &plan.report;
    output.print(&document, || summary(plan))?;
    output.line(&Value::Null, String::new)?;
    output.print(&document, || nodes(report))?;
    output.line(&Value::Null, String::new)?;
    output.print(&document, || shards(report))?;
    let is_replaced = |store| report.nodes.iter().all(|node| node.store != store);
    for replica in report.missing.iter().filter(|it| is_replaced(it.store)) {
        output.line(&Value::Null, || {
            format!(
                "Node {} had another disk (store {}), which may hold writes and counts as missing. Make sure that no process runs on it.",
                replica.node, replica.store
            )
        })?;
    }
    for shard in &report.unknown {
        let replicas: Vec<String> = shard
            .copies
            .iter()
            .map(|replica| replica.node.to_string())
            .collect();
        output.line(&Value::Null, || {
            format!(
                "No table knows shard {}, of which nodes {} have copies: its namespace was made later, or perhaps deleted. They stay there.",
                shard.shard,
                replicas.join(", ")
            )
        })?;
    }
    if plan.uncommitted() > 0 {
        output.line(&Value::Null, || {
            format!(
                "The last {} entries of the manager's log may be uncommitted. They are dropped unless a node has seen them.",
                plan.uncommitted()
            )
        })?;
    }
    for (address, why) in &plan.unreachable {
        output.line(&Value::Null, || format!("{address}: {why}"))?;
    }
    Ok(())
}

fn summary(plan: &Recovery) -> Rows {
    let report = &plan.report;
    let from = match report.newer {
        Some((node, revision)) => format!("node {node}, at revision {revision}"),
        None => "the directory".to_string(),
    };
    let kind = match report.forced {
        false if !report.unknown.is_empty() => {
            "all nodes respond, but the shards that no table knows are left out"
        }
        false => "complete: if the list below has every node, no acknowledged write is lost",
        true => "forced: writes that only the missing disks have are lost until these disks return",
    };
    let sessions = match report.sessions_closed {
        false => "stay open",
        true => "end: clients need new ids, which the client libraries get by themselves",
    };
    Rows::facts([
        ("cluster", plan.cluster.to_string()),
        (
            "new manager",
            format!("{} at {}", plan.id, plan.node.internal_address),
        ),
        ("tables from", from),
        (
            "revision",
            format!("{} -> {}", report.revision, report.new_revision),
        ),
        ("recovery", kind.to_string()),
        ("client sessions", sessions.to_string()),
    ])
}

fn nodes(report: &RecoveryReport) -> Rows {
    let mut rows = Rows::new(["NODE", "NAME", "ADDRESS", "ANSWERED", "STORE", "COPIES"]);
    for node in &report.nodes {
        rows.row([
            node.node.to_string(),
            node.name.clone(),
            or_dash(node.address.clone()),
            response_text(node.response).to_string(),
            node.store.to_string(),
            node.copies.to_string(),
        ]);
    }
    rows
}

fn response_text(answered: NodeResponse) -> &'static str {
    match answered {
        NodeResponse::Running => "runs",
        NodeResponse::Inactive => "waits for managers",
        NodeResponse::No => "no",
    }
}

fn shards(report: &RecoveryReport) -> Rows {
    let mut rows = Rows::new([
        "NAMESPACE",
        "SHARD",
        "EPOCH",
        "NEW EPOCH",
        "GOES ON",
        "COPIES END AT",
    ]);
    for shard in &report.shards {
        let replicas = shard.copies.iter().map(|replica| {
            let staged = if replica.complete { "" } else { " (rebuilt)" };
            format!("{}: {}{staged}", replica.node, replica.last)
        });
        rows.row([
            shard.namespace.clone(),
            shard.index.to_string(),
            shard.epoch.to_string(),
            shard.new_epoch.to_string(),
            action_text(shard.action).to_string(),
            or_dash(replicas.collect::<Vec<_>>().join(", ")),
        ]);
    }
    rows
}

fn action_text(action: RecoveryAction) -> &'static str {
    match action {
        RecoveryAction::KeepPrimary => "with its primary",
        RecoveryAction::Failover => "by a failover",
        RecoveryAction::OperatorChoice => "when the operator chooses a copy: cluster promote --all",
        RecoveryAction::Placement => "when it is placed",
    }
}

fn document(plan: &Recovery) -> Value {
    let report = &plan.report;
    let copies = |copies: &[crate::recovery::ReplicaFound]| {
        let copies = copies.iter().map(|replica| {
            json!({
                "node": replica.node.0, "promise": replica.promise.0, "complete": replica.complete, "orphans": replica.orphans,
                "last": { "epoch": replica.last.epoch.0, "version": replica.last.version.0 },
            })
        });
        copies.collect::<Vec<_>>()
    };
    json!({
        "cluster_id": plan.cluster.to_string(),
        "manager": { "id": plan.id, "internal_address": plan.node.internal_address, "public_address": plan.node.public_address },
        "revision": report.revision.0,
        "uncommitted_entries": plan.uncommitted(),
        "new_revision": report.new_revision.0,
        "newer_tables": report.newer.map(|(node, revision)| json!({ "node": node.0, "revision": revision.0 })),
        "forced": report.forced,
        "transactions_at_risk": report.transactions_at_risk,
        "missing_stores": report.missing.iter().map(|it| json!({ "node": it.node.0, "store_id": it.store.to_string() })).collect::<Vec<_>>(),
        "sessions_closed": report.sessions_closed,
        "registration_floor_ms": report.registration_floor_ms,
        "nodes": report.nodes.iter().map(|node| json!({
            "id": node.node.0, "name": node.name, "internal_address": node.address, "answered": node.response != NodeResponse::No,
            "runs": node.response == NodeResponse::Running, "store_id": node.store.to_string(), "incarnation": node.incarnation.0,
            "copies": node.copies,
        })).collect::<Vec<_>>(),
        "shards": report.shards.iter().map(|shard| json!({
            "namespace": shard.namespace, "shard": shard.index, "shard_id": shard.shard.0, "epoch": shard.epoch.0,
            "new_epoch": shard.new_epoch.0, "copies": copies(&shard.copies),
            "goes_on": match shard.action {
                RecoveryAction::KeepPrimary => "stays",
                RecoveryAction::Failover => "failover",
                RecoveryAction::OperatorChoice => "person",
                RecoveryAction::Placement => "placement",
            },
        })).collect::<Vec<_>>(),
        "unknown_shards": report.unknown.iter().map(|shard| json!({
            "shard_id": shard.shard.0, "copies": copies(&shard.copies),
        })).collect::<Vec<_>>(),
        "managers_that_run": plan.running.iter().map(|(id, _)| id).collect::<Vec<_>>(),
        "not_reached": plan.unreachable.iter().map(|(address, why)| json!({ "address": address, "why": why })).collect::<Vec<_>>(),
        "kept": null,
    })
}
