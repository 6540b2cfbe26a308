//! The checks of a manager before it is added to the group, or before its address is changed.

use super::member::Member;
use super::probe::{ProbeResult, probe};
use super::types::ManagerNode;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::RaftRequest;
use understudy_proto::v1::raft_client::RaftClient;
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::tables::Tables;

/// The time that a manager gets to respond, because it may have been started a moment ago.
const START_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Verifies that the manager responds at its addresses and belongs to no other cluster. Returns its directory id, which is empty for a
/// version that has none.
pub(super) async fn verify_manager(
    member: &Member,
    id: u64,
    node: &ManagerNode,
) -> Result<String, Failure> {
    let at = &node.internal_address;
    let end = Instant::now() + START_TIMEOUT;
    let result = loop {
        match greet_at(member, at).await? {
            ProbeResult::Unreachable(_) if Instant::now() < end => sleep(PROBE_TIMEOUT / 10).await,
            result => break result,
        }
    };
    let dir = match result {
        ProbeResult::Manager(greeting) if greeting.manager != id => {
            let other = greeting.manager;
            return refuse(format!("manager {other} answers at {at}, not manager {id}"));
        }
        ProbeResult::Manager(greeting)
            if !greeting.cluster_id.is_empty()
                && member.identity.check(&greeting.cluster_id).is_err() =>
        {
            return refuse(format!(
                "manager {id} at {at} is of another cluster, or was started with initial_managers: start it with an empty \
                 directory and without them"
            ));
        }
        ProbeResult::Manager(greeting) => {
            check_level(member, id, FeatureLevel::from_wire(greeting.feature_level))?;
            greeting.folder
        }
        ProbeResult::OlderManager => {
            check_older(member, id, at).await?;
            check_level(member, id, FeatureLevel::RELEASED)?;
            String::new()
        }
        result @ ProbeResult::Unreachable(_) => {
            return refuse(format!(
                "{result} at {at}: start manager {id} first, or correct the internal address"
            ));
        }
        result => {
            return refuse(format!(
                "{result} at {at}, which is not the internal port of manager {id}"
            ));
        }
    };
    check_public(member, id, &node.public_address).await?;
    Ok(dir)
}

/// Rejects a version below the cluster's feature level, because it could not apply the log.
fn check_level(member: &Member, id: u64, supported: FeatureLevel) -> Result<(), Failure> {
    let level = member.view.with(Tables::feature_level);
    match supported >= level {
        true => Ok(()),
        false => refuse(format!(
            "manager {id} is of a version that knows feature level {supported}, and the cluster has risen to {level}, from which there \
             is no way back: install the version of the other managers there"
        )),
    }
}

async fn greet_at(member: &Member, address: &str) -> Result<ProbeResult, Failure> {
    let channel = member.links.fresh_channel(address);
    let channel = channel.map_err(|why| Failure::field("internal_address", why))?;
    Ok(probe(channel, member.greet_request(), PROBE_TIMEOUT).await)
}

/// Verifies a version that has no `Greet` call. Such a version rejects a Raft call for another manager or from another cluster.
async fn check_older(member: &Member, id: u64, at: &str) -> Result<(), Failure> {
    let channel = member.links.fresh_channel(at);
    let channel = channel.map_err(|why| Failure::field("internal_address", why))?;
    // The call has no kind, so it has no effect.
    let call = RaftRequest {
        cluster_id: member.identity.to_wire().into(),
        target: id,
        ..RaftRequest::default()
    };
    let mut client = RaftClient::new(channel);
    let response = tokio::time::timeout(PROBE_TIMEOUT, client.call(call)).await;
    let failure = response.ok().and_then(Result::err);
    let failure = failure.and_then(|status| Failure::from_status(&status));
    match failure {
        Some(failure) if failure.reason == Reason::FieldInvalid => Ok(()),
        Some(failure) => refuse(format!("at {at}: {}", failure.message)),
        None => refuse(format!("at {at}: no answer in time")),
    }
}

/// Only clients have to reach the public address, so an unreachable one causes only a warning.
async fn check_public(member: &Member, id: u64, at: &str) -> Result<(), Failure> {
    if at.is_empty() {
        return Ok(());
    }
    match greet_at(member, at).await? {
        ProbeResult::ManagersPublicPort => Ok(()),
        result @ ProbeResult::Unreachable(_) => {
            tracing::warn!(
                "membership: {result} at {at}, the public address of manager {id}; clients will need it"
            );
            Ok(())
        }
        found => refuse(format!(
            "{found} at {at}, which is not the public port of manager {id}"
        )),
    }
}

pub(super) fn refuse<T>(why: String) -> Result<T, Failure> {
    Err(Failure::no(Reason::NotAllowed, why))
}
