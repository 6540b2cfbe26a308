//! A lock is a key with a lease, made if there is none. Its value and the holder's number are the lease's id, its token is the revision.

use super::calls::{NoAnswer, in_time, only, unchanged};
use super::client::{EtcdClient, Outcome, number};
use crate::checker::history::Value;
use crate::live::system::{Completion, Op};
use crate::live::workload::{LEASE_SECONDS, lock_key};
use futures::stream;
use tonic::{Code, Response, Status};
use understudy_etcd::messages::etcdserverpb::lease_client::LeaseClient;
use understudy_etcd::messages::etcdserverpb::request_op::Request;
use understudy_etcd::messages::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest,
};

impl EtcdClient {
    /// The lease of whoever does not get the lock is left to end.
    pub(super) async fn acquire(&self, op: &Op) -> Outcome {
        let asked = LeaseGrantRequest {
            ttl: LEASE_SECONDS,
            id: 0,
        };
        let lease = in_time(self.leases().lease_grant(asked)).await;
        let lease = lease.map_err(|why| why.of_a_read(op))?;
        let put = Request::RequestPut(PutRequest {
            key: key_of(op).into(),
            value: lease.id.to_string().into(),
            lease: lease.id,
            ..PutRequest::default()
        });
        let done = self.write(op, vec![unchanged(key_of(op), 0)], vec![put]);
        let token = done.await?.header.map_or(0, |header| header.revision);
        let answer = [lease.id, token, lease.ttl * 1_000].map(Value::Int);
        Ok(Completion::ok(Value::List(answer.to_vec())))
    }

    pub(super) async fn renew(&self, op: &Op) -> Outcome {
        let asked = stream::iter([LeaseKeepAliveRequest { id: holder(op)? }]);
        let renewed = in_time(async {
            let mut answers = self.leases().lease_keep_alive(asked).await?;
            let answer = answers.get_mut().message().await?;
            let answer = answer.ok_or_else(|| Status::unavailable("the stream ended"));
            answer.map(Response::new)
        });
        let renewed = renewed.await.map_err(|why| why.of_a_write(op))?;
        Ok(Completion::ok(Value::Bool(renewed.ttl > 0)))
    }

    pub(super) async fn release(&self, op: &Op) -> Outcome {
        let asked = LeaseRevokeRequest { id: holder(op)? };
        let was_held = match in_time(self.leases().lease_revoke(asked)).await {
            Ok(_) => true,
            Err(NoAnswer::Status(status)) if status.code() == Code::NotFound => false,
            Err(why) => return Err(why.of_a_write(op)),
        };
        Ok(Completion::ok(Value::Bool(was_held)))
    }

    pub(super) async fn read_lock(&self, op: &Op) -> Outcome {
        let found = self.read(op, vec![only(key_of(op))]).await?;
        let found = found.iter().flatten().next();
        Ok(Completion::ok(
            found.map_or(Value::Nil, |found| number(&found.value)),
        ))
    }

    fn leases(&self) -> LeaseClient<tonic::transport::Channel> {
        LeaseClient::new(self.channel.clone())
    }
}

fn key_of(op: &Op) -> String {
    lock_key(op.key.as_ref().unwrap_or(&Value::Nil))
}

fn holder(op: &Op) -> Result<i64, Completion> {
    let holder = op.value.as_int();
    holder.ok_or_else(|| Completion::fail(op, "no holder is named"))
}
