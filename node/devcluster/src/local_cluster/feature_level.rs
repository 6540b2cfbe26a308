//! Waits for the feature level of a new cluster, which rises from 1 in one step, a moment after the start. If a member were
//! killed before that, the cluster would lack most features until that member returned.

use super::{ClusterError, LocalCluster, MemberRole, ensure_running, status_of};
use serde_json::Value;
use std::time::Duration;
use tokio::time::{Instant, sleep};

pub(super) const RISE_TIMEOUT: Duration = Duration::from_secs(15);

impl LocalCluster {
    /// A timeout is no error, because the operator's limit or an absent member can keep a healthy cluster at level 1.
    pub(super) async fn wait_for_features(
        &mut self,
        timeout: Duration,
    ) -> Result<(), ClusterError> {
        let until = Instant::now() + timeout;
        let mut risen = 0;
        while risen < self.members.len() && Instant::now() < until {
            self.members.iter_mut().try_for_each(ensure_running)?;
            let member = &self.members[risen];
            match status_of(self.tls.as_ref(), member).await {
                Some(status) if !is_about_to_rise(member.role, &status) => risen += 1,
                _ => sleep(Duration::from_millis(20)).await,
            }
        }
        Ok(())
    }
}

/// Earlier releases do not report the level that they support.
fn is_about_to_rise(role: MemberRole, status: &Value) -> bool {
    let level = match role {
        MemberRole::Manager => &status["tables"]["feature_level"],
        MemberRole::Node => &status["feature_level"],
    };
    level.as_u64() <= Some(1) && status["feature_level_supported"].as_u64() > Some(1)
}

#[cfg(test)]
mod tests {
    use super::super::Shape;
    use super::*;
    use serde_json::json;
    use tokio::net::TcpSocket;

    #[test]
    fn a_limited_level_and_an_earlier_release_are_not_waited_for() {
        for (level, supported, waits) in
            [(1, Some(16), true), (10, Some(16), false), (1, None, false)]
        {
            let status = json!({"feature_level": level, "feature_level_supported": supported});
            assert_eq!(
                is_about_to_rise(MemberRole::Node, &status),
                waits,
                "{status}"
            );
        }
    }

    #[tokio::test]
    async fn the_exit_of_any_member_is_an_error_and_a_timeout_is_not() {
        let mut cluster = LocalCluster::prepare(&Shape::new(1, 1, "/data")).unwrap();
        // The manager's port is bound but not listening.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        cluster.members[0].ports.admin = socket.local_addr().unwrap().port();
        cluster
            .wait_for_features(Duration::from_millis(50))
            .await
            .unwrap();

        cluster.members[1].child = Some(tokio::process::Command::new("false").spawn().unwrap());
        let error = cluster
            .wait_for_features(Duration::from_secs(60))
            .await
            .unwrap_err();
        assert!(error.to_string().starts_with("node-1 ended"), "{error}");
    }
}
