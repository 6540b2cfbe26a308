//! `understudy namespace`: creates, lists, alters and deletes namespaces.

use super::client::{ClientFlags, Context};
use super::exit::{CommandError, CommandResult, Exit};
use super::namespace_growth::GrowthFlags;
use super::namespace_mode::wait_for_shards;
use super::namespace_sizes::Sizes;
use super::output::Rows;
use super::restore::unfinished;
use super::show::or_dash;
use clap::{Subcommand, ValueEnum};
use serde_json::{Value, json};
use std::time::Duration;
use understudy_client::proto::shell::namespace_command;
use understudy_client::v1::namespace_policy::{
    CutOff as WireCutOff, Forward as WireForward, Mode as WireMode,
};
use understudy_client::v1::{NamespaceInfo, NamespacePolicy};

const MODE_WAIT_SECONDS: u64 = 600;
const WAIT_SECONDS_MAX: u64 = 86_400;

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Create a namespace
    #[command(after_long_help = include_str!("help/namespace-create.txt"))]
    Create {
        /// The namespace's name
        name: String,
        /// The number of shards, which can be multiplied later [default: 16]
        #[arg(long, value_name = "NUMBER")]
        shards: Option<u32>,
        /// When a write is acknowledged
        #[arg(long, value_enum, default_value = "lazy")]
        mode: Mode,
        /// Also succeed if the namespace already exists with the requested settings
        #[arg(long)]
        if_not_exists: bool,
        #[command(flatten)]
        policy: PolicyFlags,
        #[command(flatten)]
        client: ClientFlags,
    },
    /// List the namespaces
    #[command(after_long_help = include_str!("help/namespace-list.txt"))]
    List {
        /// Query any manager. Its response may be out of date
        #[arg(long)]
        stale: bool,
        #[command(flatten)]
        client: ClientFlags,
    },
    /// Change a namespace's settings, or multiply its shards
    #[command(after_long_help = include_str!("help/namespace-alter.txt"))]
    #[command(group = clap::ArgGroup::new("awaited").multiple(true))]
    Alter {
        /// The namespace's name
        name: String,
        /// When a write is acknowledged. Clients can keep writing during the change. An in_sync namespace with one shard, or with --transactions, cannot become lazy
        #[arg(long, value_enum, group = "awaited")]
        mode: Option<Mode>,
        /// How many seconds to wait for the new mode or the new shards. 0: do not wait [default: 600 for --mode, 86400 for --shards]
        #[arg(long, value_name = "SECONDS", requires = "awaited", value_parser = clap::value_parser!(u64).range(0..=WAIT_SECONDS_MAX))]
        wait: Option<u64>,
        #[command(flatten)]
        growth: GrowthFlags,
        #[command(flatten)]
        policy: PolicyFlags,
        #[command(flatten)]
        client: ClientFlags,
    },
    /// Delete a namespace and everything in it, or an unfinished restore
    Delete {
        /// The namespace's name
        name: String,
        #[command(flatten)]
        client: ClientFlags,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
#[value(rename_all = "snake_case")]
enum Mode {
    /// When the write is on the primary's disk. It is sent to the secondaries at once
    Lazy,
    /// When the write is on the disk of every in-sync replica
    InSync,
}

impl Mode {
    fn wire(self) -> WireMode {
        match self {
            Mode::Lazy => WireMode::Lazy,
            Mode::InSync => WireMode::InSync,
        }
    }
}

/// The settings that can also be changed later.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Policy")]
struct PolicyFlags {
    /// Allow transactions across shards. Needs the mode in_sync, and cannot be turned off again
    #[arg(long)]
    transactions: bool,
    /// The number of replicas of each shard, including the primary: 1 to 7 [default: 3]
    #[arg(long, value_name = "NUMBER")]
    copies: Option<u32>,
    /// The sites that may have replicas. Primaries prefer the first one [default: anywhere]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    sites: Vec<String>,
    /// With mode in_sync: refuse writes while fewer replicas than this are in sync [default: 2]
    #[arg(long, value_name = "NUMBER")]
    min_in_sync: Option<u32>,
    /// How many outcomes a shard stores for each client, to recognise retries [default: 10000]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    dedup_entries: Option<u32>,
    /// How long a shard stores an outcome [default: 24 h]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..))]
    dedup_age_ms: Option<u64>,
    /// Bytes of each shard's log that the primary keeps beyond what the secondaries need: 262144 or more [default: the nodes' setting,
    /// 64 MiB but at most 1 GiB for all shards]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..))]
    log_bytes: Option<u64>,
    /// How long the primary keeps that part of the log: 1000 or more [default: the nodes' setting, 24 h]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..))]
    log_age_ms: Option<u64>,
    /// The policy for orphaned writes [default: reapply_if_unchanged]
    #[arg(long, value_enum, value_name = "POLICY")]
    cut_off: Option<CutOff>,
    /// Move each primary to the site that sends it the most writes. Append =false to turn this off [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    primary_near_writers: Option<bool>,
    /// The replication format: what the primary sends to the secondaries. Their logs are the same in each case [default: components]
    #[arg(long, value_enum, value_name = "FORM")]
    forward: Option<Forward>,
    /// While true, objects are kept although their time to live is over [default: false]
    #[arg(long, value_name = "BOOL")]
    pause_expiry: Option<bool>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
#[value(rename_all = "snake_case")]
enum Forward {
    /// The request, its outcome, and the old and new values
    Components,
    /// The request alone: each secondary runs it again and compares a checksum
    Operation,
    /// As components, and each changed object in full. A secondary whose object differs stores the primary's
    Object,
}

impl Forward {
    fn wire(self) -> WireForward {
        match self {
            Forward::Components => WireForward::Components,
            Forward::Operation => WireForward::Operation,
            Forward::Object => WireForward::Object,
        }
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
#[value(rename_all = "snake_case")]
enum CutOff {
    /// Reapply the write if its objects have not changed. Otherwise it becomes a conflict
    ReapplyIfUnchanged,
    /// Discard the write. The request log shows it
    Discard,
    /// Make every orphaned write a conflict, even if it could be reapplied
    Hold,
    /// As reapply_if_unchanged. A write without conditions is also applied to changed objects, if it only adds to counters and changes components that have not changed since
    Merge,
}

impl CutOff {
    fn wire(self) -> WireCutOff {
        match self {
            CutOff::ReapplyIfUnchanged => WireCutOff::ReapplyIfUnchanged,
            CutOff::Discard => WireCutOff::Discard,
            CutOff::Hold => WireCutOff::Hold,
            CutOff::Merge => WireCutOff::Merge,
        }
    }
}

impl PolicyFlags {
    fn wire(self, mode: WireMode, shards: u32) -> NamespacePolicy {
        NamespacePolicy {
            mode: mode.into(),
            copies: self.copies.unwrap_or(0),
            shards,
            sites: self.sites,
            dedup_entries: self.dedup_entries.unwrap_or(0),
            dedup_age_ms: self.dedup_age_ms.unwrap_or(0),
            log_bytes: self.log_bytes.unwrap_or(0),
            log_age_ms: self.log_age_ms.unwrap_or(0),
            min_in_sync: self.min_in_sync.unwrap_or(0),
            cut_off: self.cut_off.map_or(0, |policy| policy.wire().into()),
            primary_near_writers: self.primary_near_writers,
            forward: self.forward.map_or(0, |form| form.wire().into()),
            expiry_paused: self.pause_expiry,
            transactions: self.transactions.then_some(true),
        }
    }
}

pub async fn run(args: Args) -> CommandResult {
    match args.verb {
        Verb::Create {
            name,
            shards,
            mode,
            if_not_exists,
            policy,
            client,
        } => {
            let policy = policy.wire(mode.wire(), shards.unwrap_or(0));
            let context = client.connect().await?;
            let cluster = context.client.cluster();
            let created = cluster.create_namespace(&name, policy.clone(), if_not_exists);
            let failed = |error| CommandError::of(format!("creating namespace '{name}'"), &error);
            print_namespace(&context, &policy, created.await.map_err(failed)?)
        }
        Verb::List { stale, client } => list(&client.connect().await?, stale).await,
        Verb::Alter {
            name,
            mode,
            wait,
            growth,
            policy,
            client,
        } => {
            let policy = policy.wire(mode.map_or(WireMode::Unspecified, Mode::wire), 0);
            let context = &client.connect().await?;
            let wait = |default| Duration::from_secs(wait.unwrap_or(default));
            if let Some(unchanged) = growth.check(context, &name, &policy).await? {
                return print_namespace(context, &NamespacePolicy::default(), unchanged);
            }
            let mut info = NamespaceInfo::default();
            // The settings change first, because a growth may need --transactions.
            if !growth.is_requested() || policy != NamespacePolicy::default() {
                info = alter(context, &name, &policy, wait(MODE_WAIT_SECONDS)).await?;
            }
            if growth.is_requested() {
                let grown = growth.run(context, &name, wait(WAIT_SECONDS_MAX)).await;
                info = grown.map_err(|mut error| {
                    if info.id != 0 {
                        let changed = "the other settings were changed";
                        error.todo = error.todo.replace("nothing was changed", changed);
                    }
                    error
                })?;
            }
            print_namespace(context, &policy, info)
        }
        Verb::Delete { name, client } => delete(&client.connect().await?, &name).await,
    }
}

async fn alter(
    context: &Context,
    name: &str,
    policy: &NamespacePolicy,
    wait: Duration,
) -> Result<NamespaceInfo, CommandError> {
    let cluster = context.client.cluster();
    // The managers allow transactions only when all shards are in_sync, so the mode has to change first.
    let has_two_steps = policy.transactions() && policy.mode() == WireMode::InSync;
    let first = NamespacePolicy {
        transactions: policy.transactions.filter(|_| !has_two_steps),
        ..policy.clone()
    };
    let altered = cluster.alter_namespace(name, first).await;
    let mut info = altered
        .map_err(|error| CommandError::of(format!("altering namespace '{name}'"), &error))?;
    if policy.mode() != WireMode::Unspecified && !wait.is_zero() {
        info = wait_for_shards(context, info, wait).await?;
    }
    if has_two_steps {
        let second = NamespacePolicy {
            transactions: Some(true),
            ..NamespacePolicy::default()
        };
        let what = format!("namespace '{name}' has all settings except --transactions");
        let altered = cluster.alter_namespace(name, second).await;
        info = altered.map_err(|error| CommandError::of(what, &error))?;
    }
    Ok(info)
}

/// Returns the flag that the stored policy lacks. A manager of an earlier version ignores settings that it does not
/// know.
fn ignored_flag(requested: &NamespacePolicy, stored: &NamespacePolicy) -> Option<&'static str> {
    if requested.cut_off() == WireCutOff::Merge && stored.cut_off() != WireCutOff::Merge {
        return Some("--cut-off merge");
    }
    if requested.transactions() && !stored.transactions() {
        return Some("--transactions");
    }
    (requested.expiry_paused() && !stored.expiry_paused()).then_some("--pause-expiry true")
}

fn print_namespace(
    context: &Context,
    requested: &NamespacePolicy,
    info: NamespaceInfo,
) -> CommandResult {
    if let Some(flag) = ignored_flag(requested, &info.policy.clone().unwrap_or_default()) {
        return Err(CommandError::new(
            Exit::Failed,
            format!("namespace '{}' has all settings except {flag}", info.name),
            "the manager runs a version that does not know this setting",
            format!(
                "install this version on all managers and nodes, then run `{}`",
                namespace_command("alter", &info.name, flag)
            ),
        ));
    }
    context
        .output
        .print_done(&info_json(&info), || rows([&info], None));
    Ok(Exit::Done)
}

async fn list(context: &Context, stale: bool) -> CommandResult {
    let cluster = context.cluster(stale);
    let listed = cluster.namespaces().await;
    let listed = listed.map_err(|error| CommandError::of("listing the namespaces", &error))?;
    let sizes = Sizes::fetch(&context.client, &cluster).await;
    let with_size = |info: &NamespaceInfo| {
        let (mut document, size) = (info_json(info), sizes.of(info));
        document["objects"] = json!(size.map(|size| size.objects));
        document["bytes"] = json!(size.map(|size| size.bytes));
        document["size_estimated"] = json!(size.map(|size| size.estimated));
        document
    };
    let list: Vec<Value> = listed.namespaces.iter().map(with_size).collect();
    let restoring = unfinished::to_json(&listed.restoring);
    let document =
        json!({ "namespaces": list, "restoring": restoring, "revision": listed.revision });
    context
        .output
        .print(&document, || rows(&listed.namespaces, Some(&sizes)))?;
    listed.restoring.iter().for_each(unfinished::note);
    Ok(Exit::Done)
}

async fn delete(context: &Context, name: &str) -> CommandResult {
    let deleted = context.client.cluster().delete_namespace(name).await;
    let deleted = deleted
        .map_err(|error| CommandError::of(format!("deleting namespace '{name}'"), &error))?;
    let document = json!({ "name": name, "deleted": true });
    context.print_change(document, "deleted", name, deleted.revision)
}

fn mode_text(mode: WireMode) -> &'static str {
    match mode {
        WireMode::Unspecified | WireMode::Lazy => "lazy",
        WireMode::InSync => "in_sync",
    }
}

fn mode_cell(policy: &NamespacePolicy, shards_changing: u32) -> String {
    let mode = mode_text(policy.mode());
    match shards_changing {
        0 if policy.transactions() => format!("{mode},transactions"),
        0 => mode.to_string(),
        _ => format!("{mode} ({shards_changing} pending)"),
    }
}

fn cut_off_text(policy: WireCutOff) -> &'static str {
    match policy {
        WireCutOff::Unspecified | WireCutOff::ReapplyIfUnchanged => "reapply_if_unchanged",
        WireCutOff::Discard => "discard",
        WireCutOff::Hold => "hold",
        WireCutOff::Merge => "merge",
    }
}

fn forward_text(form: WireForward) -> &'static str {
    match form {
        WireForward::Unspecified | WireForward::Components => "components",
        WireForward::Operation => "operation",
        WireForward::Object => "object",
    }
}

fn info_json(info: &NamespaceInfo) -> Value {
    let policy = info.policy.clone().unwrap_or_default();
    json!({
        "name": info.name,
        "id": info.id,
        "revision": info.revision,
        "mode": mode_text(policy.mode()),
        "shards_changing_mode": info.shards_changing_mode,
        "copies": policy.copies,
        "shards": policy.shards,
        "growth": info.growth.as_ref().map(|growth| json!({
            "shards": growth.shards,
            "copied_bytes": growth.copied_bytes,
            "ready_shards": growth.ready_shards,
            "waits_for": Some(&growth.waits_for).filter(|it| !it.is_empty()),
        })),
        "sites": policy.sites,
        "min_in_sync": policy.min_in_sync,
        "dedup_entries": policy.dedup_entries,
        "dedup_age_ms": policy.dedup_age_ms,
        "log_bytes": policy.log_bytes,
        "log_age_ms": policy.log_age_ms,
        "cut_off": cut_off_text(policy.cut_off()),
        "primary_near_writers": policy.primary_near_writers(),
        "forward": forward_text(policy.forward()),
        "expiry_paused": policy.expiry_paused(),
        "transactions": policy.transactions(),
    })
}

fn rows<'a>(infos: impl IntoIterator<Item = &'a NamespaceInfo>, sizes: Option<&Sizes>) -> Rows {
    let heading = [
        "NAME", "ID", "MODE", "COPIES", "SHARDS", "SITES", "REVISION",
    ];
    let size_heading = sizes.iter().flat_map(|_| ["OBJECTS", "SIZE"]);
    let mut rows = Rows::new(heading.into_iter().chain(size_heading));
    for info in infos {
        let policy = info.policy.clone().unwrap_or_default();
        let cells = [
            info.name.clone(),
            info.id.to_string(),
            mode_cell(&policy, info.shards_changing_mode),
            policy.copies.to_string(),
            match &info.growth {
                Some(growth) => format!("{}->{}", policy.shards, growth.shards),
                None => policy.shards.to_string(),
            },
            or_dash(policy.sites.join(",")),
            info.revision.to_string(),
        ];
        let size_cells = sizes.iter().flat_map(|sizes| sizes.cells(info));
        rows.row(cells.into_iter().chain(size_cells));
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_that_an_older_manager_ignored_is_detected() {
        let old = NamespacePolicy::default();
        let merge = NamespacePolicy {
            cut_off: WireCutOff::Merge.into(),
            ..old.clone()
        };
        let paused = |paused| NamespacePolicy {
            expiry_paused: Some(paused),
            ..old.clone()
        };
        assert_eq!(ignored_flag(&merge, &old), Some("--cut-off merge"));
        assert_eq!(
            ignored_flag(&paused(true), &old),
            Some("--pause-expiry true")
        );
        assert_eq!(ignored_flag(&paused(false), &old), None);
        assert_eq!(ignored_flag(&merge, &merge), None);
        let transactions = NamespacePolicy {
            transactions: Some(true),
            ..old.clone()
        };
        assert_eq!(ignored_flag(&transactions, &old), Some("--transactions"));
    }
}
