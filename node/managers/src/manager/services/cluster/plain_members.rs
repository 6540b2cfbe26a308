//! Finds the managers and nodes without a certificate, which turning grants on would disconnect from the cluster.

use crate::raft::{Group, TablesView};
use futures::{StreamExt, stream};
use std::future::ready;
use std::time::Duration;
use understudy_proto::failure::{Failure, Reason};
use understudy_protocol::tables::NodeState;

/// The time for all handshakes together. A member that has not responded by then is not reported.
const TIMEOUT: Duration = Duration::from_secs(2);
const CONCURRENT_HANDSHAKES: usize = 64;
/// The number of members that a refusal names.
const NAMED_MAX: usize = 5;

/// Fails if a running member has no certificate.
pub(super) async fn refuse_if_any(group: &Group, view: &TablesView) -> Result<(), Failure> {
    let Some(tls) = group.tls() else {
        return Ok(());
    };
    let handshakes = stream::iter(members(group, view)).map(|(name, address)| async move {
        let is_plain = tls.is_plain_server(&address).await;
        is_plain.then(|| format!("{name} at {address}"))
    });
    let plain = handshakes
        .buffer_unordered(CONCURRENT_HANDSHAKES)
        .filter_map(ready)
        .take(NAMED_MAX)
        .take_until(tokio::time::sleep(TIMEOUT));
    let mut plain: Vec<String> = plain.collect().await;
    if plain.is_empty() {
        return Ok(());
    }
    plain.sort();
    let why = format!(
        "grants would disconnect servers that still use plain text: set tls.cert and restart {}",
        plain.join(", ")
    );
    Err(Failure::no(Reason::NotAllowed, why))
}

/// Returns the name and the internal address of each member.
fn members(group: &Group, view: &TablesView) -> Vec<(String, String)> {
    let managers = group.managers().into_iter();
    let managers = managers.map(|it| (group.describe_manager(it.id), it.node.internal_address));
    view.with(|tables| {
        let nodes = tables
            .nodes()
            .filter(|node| node.state != NodeState::Removed);
        let nodes = nodes.map(|node| {
            let address = node.internal.seen_from("", &node.site);
            (format!("node {}", node.name), address.to_string())
        });
        managers.chain(nodes).collect()
    })
}
