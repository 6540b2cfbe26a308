//! What etcd's users may do, where this node puts the answer together: ranges in pages, watches, hashes.
//!
//! What the primary works out is checked there, in the same step. For the rest it is asked first, and only while users are switched on.

use super::EtcdServer;
use super::ask::Unanswered;
use super::asker::Asker;
use super::head::Head;
use super::status::failed;
use bytes::Bytes;
use tonic::Status;
use understudy_etcd::messages::answer::Kind as Answered;
use understudy_etcd::messages::etcdserverpb::ResponseHeader;
use understudy_etcd::messages::{AuthAnswer, AuthCommand, Check, auth_command, command};

pub fn reading(key: &Bytes, range_end: &Bytes) -> Check {
    Check {
        needs_root: false,
        key: key.clone(),
        range_end: range_end.clone(),
    }
}

impl EtcdServer {
    pub(super) async fn ask_auth(
        &self,
        asker: &Asker,
        kind: auth_command::Kind,
    ) -> Result<(AuthAnswer, Option<ResponseHeader>), Unanswered> {
        let asked = command::Kind::Auth(AuthCommand { kind: Some(kind) });
        match self.ask(asker, asked).await? {
            (Answered::Auth(answer), at) => Ok((answer, self.header(at))),
            _ => Err(Unanswered::Refused(Status::internal(
                "an answer of another kind",
            ))),
        }
    }

    /// `head`: as the caller read it. So he has the grant to read, but perhaps not that to have the primary work something out.
    pub(super) async fn permit(
        &self,
        asker: &Asker,
        head: Head,
        check: Check,
    ) -> Result<(), Unanswered> {
        if head.has_users {
            let asker = asker.through(self.node.access.itself());
            self.ask_auth(&asker, auth_command::Kind::Check(check))
                .await?;
        }
        Ok(())
    }

    /// How the namespace stands, for a caller who may do that.
    pub(super) async fn head_for(&self, asker: &Asker, check: Check) -> Result<Head, Status> {
        let head = self.head(&asker.who).await;
        let head = head.map_err(|failure| failed(&failure))?;
        self.permit(asker, head, check).await?;
        Ok(head)
    }

    pub(super) async fn check_root(&self, asker: &Asker) -> Result<Head, Status> {
        let needs_root = true;
        self.head_for(
            asker,
            Check {
                needs_root,
                ..Check::default()
            },
        )
        .await
    }
}
