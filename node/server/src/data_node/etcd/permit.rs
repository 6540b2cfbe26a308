//! Permission checks for etcd users where this node assembles the response: paged ranges, watches and hashes.
//!
//! The primary checks the permissions of a command while it evaluates the command. For the responses that this node
//! assembles, the node first sends the primary a separate check, but only while etcd authentication is enabled.

use super::EtcdServer;
use super::caller::EtcdCaller;
use super::execute::CommandError;
use super::head::Head;
use super::status::failed;
use bytes::Bytes;
use tonic::Status;
use understudy_etcd::messages::answer::Kind as Answered;
use understudy_etcd::messages::etcdserverpb::ResponseHeader;
use understudy_etcd::messages::{AuthAnswer, AuthCommand, Check, auth_command, command};

pub fn read_check(key: &Bytes, range_end: &Bytes) -> Check {
    Check {
        needs_root: false,
        key: key.clone(),
        range_end: range_end.clone(),
    }
}

impl EtcdServer {
    pub(super) async fn execute_auth(
        &self,
        caller: &EtcdCaller,
        kind: auth_command::Kind,
    ) -> Result<(AuthAnswer, Option<ResponseHeader>), CommandError> {
        let req = command::Kind::Auth(AuthCommand { kind: Some(kind) });
        match self.execute(caller, req).await? {
            (Answered::Auth(answer), at) => Ok((answer, self.header(at))),
            _ => Err(CommandError::Refused(Status::internal(
                "unexpected response type from the primary",
            ))),
        }
    }

    /// Has the primary check the etcd user's permission. The caller has read `head`, which proves that it has
    /// Understudy's read grant. It may lack the write grant that executing a command needs, so the check runs under the
    /// node's identity.
    pub(super) async fn check_permission(
        &self,
        caller: &EtcdCaller,
        head: Head,
        check: Check,
    ) -> Result<(), CommandError> {
        if head.auth_enabled {
            let caller = caller.with_identity(self.node.access.own_principal());
            self.execute_auth(&caller, auth_command::Kind::Check(check))
                .await?;
        }
        Ok(())
    }

    /// Returns the namespace's state, if the caller passes `check`.
    pub(super) async fn head_for(&self, caller: &EtcdCaller, check: Check) -> Result<Head, Status> {
        let head = self.head(&caller.identity).await;
        let head = head.map_err(|failure| failed(&failure))?;
        self.check_permission(caller, head, check).await?;
        Ok(head)
    }

    pub(super) async fn check_root(&self, caller: &EtcdCaller) -> Result<Head, Status> {
        let needs_root = true;
        self.head_for(
            caller,
            Check {
                needs_root,
                ..Check::default()
            },
        )
        .await
    }
}
