//! Protects etcd's guarantees from clients that use Understudy's own API in the etcd namespace.

use super::{EtcdServer, NAMESPACE};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::time::Duration;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::{self, op::Kind};

const AUTH_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Refuses a change to a part of an object. Its record lacks the whole values, from which events and older revisions are built.
pub fn check_whole_objects(ops: &[v1::Op]) -> Result<(), Failure> {
    let mut replaced = BTreeSet::new();
    for kind in ops.iter().flat_map(|op| &op.kind) {
        match kind {
            Kind::Put(v1::op::Put { key, .. }) | Kind::Delete(v1::op::Delete { key }) => {
                replaced.insert(key);
            }
            Kind::Append(v1::op::Append { key, .. })
            | Kind::SetComponent(v1::op::SetComponent { key, .. })
            | Kind::RemoveComponent(v1::op::RemoveComponent { key, .. })
                if !replaced.contains(key) =>
            {
                let why = "etcd's watches cannot report a change to a part of an object; put the whole value";
                return Err(Failure::no(Reason::NotAllowed, why));
            }
            _ => {}
        }
    }
    Ok(())
}

impl EtcdServer {
    /// Tells the node's access control whether etcd authentication is enabled.
    pub async fn follow_authentication(self) {
        let (access, key) = (&self.node.access, Bytes::from_static(understudy_etcd::AUTH));
        loop {
            match self.node.namespace(NAMESPACE) {
                Ok(namespace) if !namespace.is_distribution() => access.set_etcd_roles(Some(false)),
                Ok(_) if !access.grants_are_off() => {
                    let read = self
                        .read(&access.own_principal(), &key, v1::ReadLevel::Primary)
                        .await;
                    access.set_etcd_roles(read.ok().map(|it| it.auth_enabled));
                }
                _ => access.set_etcd_roles(None),
            }
            tokio::time::sleep(AUTH_POLL_INTERVAL).await;
        }
    }
}
