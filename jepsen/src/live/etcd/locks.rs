//! The lock workload on etcd. A lock is a key with a lease, created if absent. The lease id is both the key's value and
//! the holder's id. The fencing token is the revision.

use super::calls::{CallError, single_key, unchanged, with_timeout};
use super::client::{EtcdClient, Outcome, parse_number};
use crate::checker::history::Value;
use crate::system::{Completion, Op};
use crate::workload::{LEASE_SECONDS, lock_key};
use futures::stream;
use tonic::{Code, Response, Status};
use understudy_etcd::messages::etcdserverpb::lease_client::LeaseClient;
use understudy_etcd::messages::etcdserverpb::request_op::Request;
use understudy_etcd::messages::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest,
};

impl EtcdClient {
    /// If the lock is taken, the new lease is left to expire.
    pub(super) async fn acquire(&self, op: &Op) -> Outcome {
        let request = LeaseGrantRequest {
            ttl: LEASE_SECONDS,
            id: 0,
        };
        let lease = with_timeout(self.leases().lease_grant(request)).await;
        let lease = lease.map_err(|why| why.for_read(op))?;
        let put = Request::RequestPut(PutRequest {
            key: key_of(op).into(),
            value: lease.id.to_string().into(),
            lease: lease.id,
            ..PutRequest::default()
        });
        let txn = self.write(op, vec![unchanged(key_of(op), 0)], vec![put]);
        let token = txn.await?.header.map_or(0, |header| header.revision);
        let response = [lease.id, token, lease.ttl * 1_000].map(Value::Int);
        Ok(Completion::ok(Value::List(response.to_vec())))
    }

    pub(super) async fn renew(&self, op: &Op) -> Outcome {
        let request = stream::iter([LeaseKeepAliveRequest { id: holder(op)? }]);
        let renewed = with_timeout(async {
            let mut responses = self.leases().lease_keep_alive(request).await?;
            let response = responses.get_mut().message().await?;
            let response = response.ok_or_else(|| Status::unavailable("the stream ended"));
            response.map(Response::new)
        });
        let renewed = renewed.await.map_err(|why| why.for_write(op))?;
        Ok(Completion::ok(Value::Bool(renewed.ttl > 0)))
    }

    pub(super) async fn release(&self, op: &Op) -> Outcome {
        let request = LeaseRevokeRequest { id: holder(op)? };
        let was_held = match with_timeout(self.leases().lease_revoke(request)).await {
            Ok(_) => true,
            Err(CallError::Status(status)) if status.code() == Code::NotFound => false,
            Err(why) => return Err(why.for_write(op)),
        };
        Ok(Completion::ok(Value::Bool(was_held)))
    }

    pub(super) async fn read_lock(&self, op: &Op) -> Outcome {
        let ranges = self.read(op, vec![single_key(key_of(op))]).await?;
        let stored = ranges.iter().flatten().next();
        Ok(Completion::ok(
            stored.map_or(Value::Nil, |kv| parse_number(&kv.value)),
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
