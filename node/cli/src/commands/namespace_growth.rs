//! `namespace alter --shards`: checks a growth, starts it and waits for it. The cluster continues if the command ends earlier.

use super::client::Context;
use super::exit::{CommandError, Exit};
use super::namespace_sizes::{Sizes, bytes_text};
use super::output::{Progress, note};
use crate::each_node::query_nodes;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};
use understudy_client::Error;
use understudy_client::proto::member_name;
use understudy_client::proto::shell::{namespace_command, namespace_flag};
use understudy_client::v1::namespace_policy::Mode;
use understudy_client::v1::{
    GetSizesRequest, GrowNamespaceRequest, NamespaceGrowth, NamespaceInfo, NamespacePolicy,
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between two lines of progress, if the error output is not a terminal.
const NOTE_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Growth")]
pub struct GrowthFlags {
    /// Grow to this number of shards, a multiple of the current one, while clients keep writing
    #[arg(long, value_name = "NUMBER", group = "awaited", value_parser = clap::value_parser!(u32).range(1..))]
    shards: Option<u32>,
    /// With --shards, in a namespace without --transactions: accept that keys which share a shard today may no longer be usable in one request
    #[arg(long, requires = "shards")]
    separate_keys: bool,
    /// With --shards: check the growth and the nodes' free disk space, and change nothing
    #[arg(long, requires = "shards")]
    dry_run: bool,
    /// Cancel the growth, unless the namespace has switched to its new shards
    #[arg(long, conflicts_with_all = ["shards", "mode", "PolicyFlags"])]
    cancel_growth: bool,
}

impl GrowthFlags {
    pub fn is_requested(&self) -> bool {
        self.shards.is_some() || self.cancel_growth
    }

    fn request(&self) -> GrowNamespaceRequest {
        GrowNamespaceRequest {
            shards: self.shards.unwrap_or(0),
            separate_keys: self.separate_keys,
            cancel: self.cancel_growth,
            ..GrowNamespaceRequest::default()
        }
    }

    /// Checks the growth as if the namespace had the `changes` of the same command, some of which cannot be taken back.
    /// Returns the namespace if the command is a dry run.
    pub async fn check(
        &self,
        context: &Context,
        name: &str,
        changes: &NamespacePolicy,
    ) -> Result<Option<NamespaceInfo>, CommandError> {
        let Some(shards) = self.shards else {
            return Ok(None);
        };
        let request = GrowNamespaceRequest {
            dry_run: true,
            with_transactions: changes.transactions(),
            ..self.request()
        };
        let info = context.client.cluster().grow_namespace(name, request).await;
        let info = info.map_err(|error| failed(name, &error))?;
        let mode = match changes.mode() {
            Mode::Unspecified => info.policy.clone().unwrap_or_default().mode(),
            mode => mode,
        };
        if changes.transactions() && mode != Mode::InSync {
            let what = "transactions need the mode in_sync";
            return Err(CommandError::usage(what, "add --mode in_sync"));
        }
        if info.growth.is_none() && shard_count(&info) != shards {
            let has_transactions =
                changes.transactions() || info.policy.iter().any(|it| it.transactions());
            if shard_count(&info) == 1 && changes.mode() == Mode::InSync && !has_transactions {
                let what = "an in_sync namespace with one shard grows only with transactions";
                return Err(CommandError::usage(
                    what,
                    "add --transactions, or change the mode after the growth",
                ));
            }
            check_subscribers(context, &info).await?;
            check_conflicts(context, &info).await?;
            check_disks(context, name, shards, self.dry_run).await?;
            note_backup_gap(context).await;
        }
        if self.dry_run {
            if shard_count(&info) == shards {
                note!("namespace '{name}' has {shards} shards already");
            } else if info.growth.is_some() {
                note!("namespace '{name}' is already growing to {shards} shards");
            } else {
                note!("namespace '{name}' can grow to {shards} shards; nothing was changed");
            }
            if *changes != NamespacePolicy::default() {
                note!("the other settings are checked only when they are changed");
            }
        }
        Ok(self.dry_run.then_some(info))
    }

    /// Starts or cancels the growth, and returns the namespace.
    pub async fn run(
        &self,
        context: &Context,
        name: &str,
        wait: Duration,
    ) -> Result<NamespaceInfo, CommandError> {
        let info = context
            .client
            .cluster()
            .grow_namespace(name, self.request())
            .await;
        let Some(shards) = self.shards else {
            let what = format!("cancelling the growth of namespace '{name}'");
            return info.map_err(|error| CommandError::of(what, &error));
        };
        let info = info.map_err(|error| failed(name, &error))?;
        if wait.is_zero() || info.growth.is_none() {
            return Ok(info);
        }
        let cancel = namespace_command("alter", name, "--cancel-growth");
        note!("the growth has begun, and continues if this command ends; `{cancel}` stops it");
        wait_for_switch(context, info, shards, wait).await
    }
}

fn failed(name: &str, error: &Error) -> CommandError {
    CommandError::of(format!("growing namespace '{name}'"), error)
}

fn shard_count(info: &NamespaceInfo) -> u32 {
    info.policy.as_ref().map_or(0, |policy| policy.shards)
}

/// The nodes would cancel the growth too, but only after they have disconnected the subscribers.
async fn check_subscribers(context: &Context, info: &NamespaceInfo) -> Result<(), CommandError> {
    let listed = context.client.namespace(&info.name).subscribers().limit(1);
    // The call fails for a namespace that cannot have subscribers.
    if shard_count(info) > 1 || !listed.send().await.is_ok_and(|it| it.total > 0) {
        return Ok(());
    }
    Err(CommandError::new(
        Exit::Failed,
        format!("namespace '{}' cannot grow", info.name),
        "it has subscribers, which need a single log",
        "keep its one shard, or remove the subscribers first",
    ))
}

/// The advice on a half-applied transaction comes from the shards' logs, which the switch deletes.
async fn check_conflicts(context: &Context, info: &NamespaceInfo) -> Result<(), CommandError> {
    if shard_count(info) == 1 || !info.policy.iter().any(|it| it.transactions()) {
        return Ok(());
    }
    let namespace = namespace_flag(&info.name);
    let conflicts = context.client.namespace(&info.name).conflicts();
    let mut pages = conflicts.page_size(1);
    while let Ok(Some(page)) = pages.next_page().await {
        if !page.conflicts.is_empty() {
            return Err(CommandError::new(
                Exit::Failed,
                format!("namespace '{}' cannot grow", info.name),
                "it has conflicts, and only the old shards can tell which parts of a transaction were applied",
                format!("resolve them first: `understudy conflicts list {namespace}`"),
            ));
        }
    }
    Ok(())
}

/// A chain of backups shows itself by its hold on the logs.
async fn note_backup_gap(context: &Context) {
    let status = context.client.cluster().status().await;
    if status.is_ok_and(|it| !it.log_holds.is_empty()) {
        note!(
            "the times between the two backups around the switch cannot be restored; make one backup just before the switch, and one just after it"
        );
    }
}

/// A node that does not respond is skipped. It cancels the growth by itself if its disk gets full.
async fn check_disks(
    context: &Context,
    name: &str,
    shards: u32,
    is_verbose: bool,
) -> Result<(), CommandError> {
    let client = &context.client;
    let nodes = client.cluster().nodes().await.unwrap_or_default().nodes;
    let request = &GetSizesRequest {
        cached: true,
        grow_namespace: name.to_string(),
        grow_shards: shards,
    };
    let mut responses = query_nodes(client, &nodes, |cluster, address| async move {
        cluster.sizes_with(&address, request.clone()).await
    })
    .await;
    if nodes.is_empty() {
        note!(
            "the free disk space was not checked, because the nodes cannot be listed; that needs the grant `read --cluster`"
        );
    }
    for node in nodes.iter().filter(|it| it.state != "removed") {
        if !responses.iter().any(|(id, _)| *id == node.node) {
            let node = member_name::node(node.node, &node.name);
            note!(
                "{node} has not reported its free disk space; while it is down, the switch may wait for it"
            );
        }
    }
    responses.sort_by_key(|(id, _)| *id);
    for (id, sizes) in responses {
        let node = nodes.iter().find(|it| it.node == id);
        let text = format!(
            "{} needs about {} of disk space until the switch, and has {} to spare",
            member_name::node(id, node.map_or("", |it| &it.name)),
            bytes_text(sizes.growth_bytes),
            bytes_text(sizes.usable_bytes)
        );
        if sizes.growth_bytes > sizes.usable_bytes {
            let what = format!("namespace '{name}' cannot grow");
            return Err(CommandError::new(
                Exit::Failed,
                what,
                text,
                "add disk space, or add nodes",
            ));
        }
        if is_verbose {
            note!("{text}");
        }
    }
    Ok(())
}

/// Describes the progress. `total_bytes` is the size of the namespace's objects, if known.
pub fn progress_text(
    info: &NamespaceInfo,
    growth: &NamespaceGrowth,
    total_bytes: Option<u64>,
) -> String {
    let total = total_bytes.filter(|total| *total > growth.copied_bytes);
    let total = total.map_or(String::new(), |it| format!(" of about {}", bytes_text(it)));
    let obstacle = match growth.waits_for.as_str() {
        "" => String::new(),
        why => format!("; {why}"),
    };
    format!(
        "growing to {} shards: copied {}{total}, {} of {} shards ready{obstacle}",
        growth.shards,
        bytes_text(growth.copied_bytes),
        growth.ready_shards,
        shard_count(info)
    )
}

async fn wait_for_switch(
    context: &Context,
    mut info: NamespaceInfo,
    shards: u32,
    wait: Duration,
) -> Result<NamespaceInfo, CommandError> {
    let (cluster, deadline) = (context.client.cluster(), Instant::now() + wait);
    let (name, id) = (info.name.clone(), info.id);
    let sizes = Sizes::fetch(&context.client, &cluster).await;
    let total_bytes = sizes.of(&info).map(|it| it.bytes);
    let (mut progress, mut noted) = (Progress::new(), Instant::now());
    let failed = |what: &str, why: String, todo: String| {
        CommandError::new(
            Exit::Failed,
            format!("namespace '{name}' {what}"),
            why,
            todo,
        )
    };
    while let Some(growth) = info.growth.as_ref().filter(|_| info.id == id) {
        let text = progress_text(&info, growth, total_bytes);
        if Instant::now() >= deadline {
            let cancel = namespace_command("alter", &name, "--cancel-growth");
            let todo = format!(
                "the growth continues: repeat this command to wait for it, or run `{cancel}`"
            );
            return Err(failed("has not switched yet", text, todo));
        }
        if noted.elapsed() >= NOTE_INTERVAL && !std::io::IsTerminal::is_terminal(&std::io::stderr())
        {
            note!("{text}");
            noted = Instant::now();
        }
        progress.update(|| text);
        sleep(POLL_INTERVAL).await;
        let Ok(polled) = timeout_at(deadline, cluster.find_namespace(&name)).await else {
            continue;
        };
        match polled.map_err(|error| CommandError::of("waiting for the growth", &error)) {
            Ok(current) => info = current.unwrap_or_default(),
            Err(error) if error.is_transient() => {}
            Err(error) => return Err(error),
        }
    }
    if shard_count(&info) >= shards && (info.id == id || info.earlier_ids.contains(&id)) {
        return Ok(info);
    }
    let why = match info.id == id {
        true => {
            "the growth was cancelled: by a command, by a recovery of the managers, or because a node lacks disk space or has found subscribers"
        }
        false => "it was deleted",
    };
    let todo = "see the managers' log and `understudy cluster status`";
    Err(failed("has not grown", why.to_string(), todo.to_string()))
}
