//! Permission checks for etcd users where this node assembles the response: paged ranges, watches and hashes.
//!
//! The primary checks the permissions of a command while it evaluates the command. For the responses that this node
//! assembles, the node first sends the primary a separate check, but only while etcd authentication is enabled.
//! For native clients, the node's access control has to know whether it is.

use super::AuthService;
use crate::data_node::etcd::status::{failed, unexpected_response};
use crate::data_node::etcd::{NAMESPACE, caller::EtcdCaller, head::Head, shard::CommandError};
use bytes::Bytes;
use std::time::Duration;
use tonic::Status;
use understudy_etcd::messages::answer::Kind as ResponseKind;
use understudy_etcd::messages::etcdserverpb::ResponseHeader;
use understudy_etcd::messages::{AuthAnswer, AuthCommand, Check, auth_command, command};
use understudy_proto::v1::ReadLevel::Primary;

const AUTH_POLL_INTERVAL: Duration = Duration::from_millis(250);

pub fn read_check(key: &Bytes, range_end: &Bytes) -> Check {
    Check {
        needs_root: false,
        key: key.clone(),
        range_end: range_end.clone(),
    }
}

impl AuthService {
    pub(super) async fn execute_auth(
        &self,
        caller: &EtcdCaller,
        kind: auth_command::Kind,
    ) -> Result<(AuthAnswer, Option<ResponseHeader>), CommandError> {
        let req = command::Kind::Auth(AuthCommand { kind: Some(kind) });
        match self.shard.execute(caller, req).await? {
            (ResponseKind::Auth(response), at) => Ok((response, self.shard.header(at))),
            _ => Err(CommandError::Refused(unexpected_response())),
        }
    }

    /// Has the primary check the etcd user's permission. The caller has read `head`, which proves that it has
    /// Understudy's read grant. It may lack the write grant that executing a command needs, so the check runs under the
    /// node's identity.
    pub async fn check_permission(
        &self,
        caller: &EtcdCaller,
        head: Head,
        check: Check,
    ) -> Result<(), CommandError> {
        if head.auth_enabled {
            let caller = caller.with_identity(self.shard.own_principal());
            self.execute_auth(&caller, auth_command::Kind::Check(check))
                .await?;
        }
        Ok(())
    }

    /// Returns the namespace's state, if the caller passes `check`.
    pub async fn head_for(&self, caller: &EtcdCaller, check: Check) -> Result<Head, Status> {
        let head = self.shard.head(&caller.identity).await.map_err(failed)?;
        self.check_permission(caller, head, check).await?;
        Ok(head)
    }

    pub async fn check_root(&self, caller: &EtcdCaller) -> Result<Head, Status> {
        let check = Check {
            needs_root: true,
            ..Check::default()
        };
        self.head_for(caller, check).await
    }

    /// Tells the node's access control whether etcd authentication is enabled.
    pub async fn follow_authentication(&self) {
        let access = &self.shard.node.access;
        let key = Bytes::from_static(understudy_etcd::AUTH);
        loop {
            match self.shard.node.namespace(NAMESPACE) {
                Ok(namespace) if !namespace.is_distribution() => access.set_etcd_roles(Some(false)),
                Ok(_) if !access.grants_are_off() => {
                    let identity = access.own_principal();
                    let read = self.shard.read(&identity, &key, Primary).await;
                    access.set_etcd_roles(read.ok().map(|it| it.auth_enabled));
                }
                _ => access.set_etcd_roles(None),
            }
            tokio::time::sleep(AUTH_POLL_INTERVAL).await;
        }
    }
}
