//! Waits for the shards after `namespace alter --mode`. The managers continue the change if the command ends earlier.

use super::client::Context;
use super::exit::{CommandError, Exit};
use super::output::Progress;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};
use understudy_client::v1::NamespaceInfo;
use understudy_client::v1::namespace_policy::Mode;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the namespace once all its shards have the mode that `info` names.
pub async fn wait_for_shards(
    context: &Context,
    mut info: NamespaceInfo,
    wait: Duration,
) -> Result<NamespaceInfo, CommandError> {
    let deadline = Instant::now() + wait;
    let cluster = context.client.cluster();
    let mut progress = Progress::new();
    while info.shards_changing_mode > 0 {
        if Instant::now() >= deadline {
            return Err(unfinished(&info));
        }
        progress.update(|| {
            format!(
                "shards still in the old mode: {}",
                info.shards_changing_mode
            )
        });
        sleep(POLL_INTERVAL).await;
        let Ok(polled) = timeout_at(deadline, cluster.find_namespace(&info.name)).await else {
            continue;
        };
        match polled.map_err(|error| CommandError::of("waiting for the change of mode", &error)) {
            Ok(current) => {
                let is_same = |it: &NamespaceInfo| {
                    (it.id == info.id || it.earlier_ids.contains(&info.id))
                        && mode_of(it) == mode_of(&info)
                };
                info = current.filter(is_same).ok_or_else(|| superseded(&info))?;
            }
            Err(error) if error.is_transient() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(info)
}

fn mode_of(info: &NamespaceInfo) -> Option<Mode> {
    info.policy.as_ref().map(|policy| policy.mode())
}

fn unfinished(info: &NamespaceInfo) -> CommandError {
    let policy = info.policy.clone().unwrap_or_default();
    let needs = match (policy.mode(), policy.min_in_sync) {
        (Mode::InSync, min @ 2..) => format!("{min} copies that are up and have all its writes"),
        _ => "a primary".to_string(),
    };
    CommandError::new(
        Exit::Failed,
        format!(
            "namespace '{}' still has {} of {} shards in the old mode",
            info.name, info.shards_changing_mode, policy.shards
        ),
        format!("to change its mode, a shard needs {needs}"),
        "the change continues: repeat this command to wait for it, or see `understudy cluster status`",
    )
}

fn superseded(info: &NamespaceInfo) -> CommandError {
    CommandError::new(
        Exit::Failed,
        format!("namespace '{}' did not reach the new mode", info.name),
        "another command changed the mode again, or deleted the namespace",
        "see `understudy namespace list`",
    )
}
