//! The calls for backup and restore. They stream shards, orphans (writes that a failover cut off) and the managers'
//! tables in parts.

use crate::calls::cluster::{Cluster, rpc};
use crate::check;
use crate::error::Error;
use crate::namespace::Namespace;
use crate::object::wire_request_id;
use crate::retry::Attempts;
use crate::routing::any_server::{self, Call, Idempotent, sender};
use crate::transport::channel::Channel;
use crate::transport::server::ConnectionUse;
use crate::transport::status::{STREAMING, attempt_error};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Response, Status, Streaming};
use understudy_proto::limits::INTERNAL_MESSAGE_BYTES_MAX;
use understudy_proto::v1::{self, backup_client::BackupClient};

/// A stream of consecutive parts. A broken stream is not resumed, because further parts would belong to another point
/// in time.
#[derive(Debug)]
pub struct Parts<T>(Streaming<T>);

impl<T> Parts<T> {
    /// Returns the next part, or `None` at the end of the stream.
    pub async fn next(&mut self) -> Result<Option<T>, Error> {
        let next = self.0.message().await;
        next.map_err(|status| single_attempt_error(STREAMING, &status))
    }
}

fn single_attempt_error(address: &str, status: &Status) -> Error {
    let mut attempts = Attempts::new(None, false);
    let final_error = attempts.note(attempt_error(address, status));
    final_error.unwrap_or_else(|| attempts.give_up())
}

impl Namespace {
    /// Reads a shard, given by its index in the namespace, as its primary has it at one log position. `since` is the
    /// last record of an earlier read and the running checksum at that record. If the log still has the later records,
    /// only those are sent. Shards that are read one by one may contain parts of transactions across shards, unless the
    /// caller ends them at one time with [`Cluster::raise_clocks`].
    pub async fn read_shard(
        &self,
        shard: u32,
        since: Option<(v1::Pair, u64)>,
    ) -> Result<Parts<v1::ShardPart>, Error> {
        self.read_parts(shard, since, None).await
    }

    /// Reads a shard's objects with this key prefix, and its intents and decisions, at one log position. That position is
    /// the head's base, after which [`Namespace::read_shard`] can continue.
    pub async fn read_shard_prefix(
        &self,
        shard: u32,
        prefix: Bytes,
    ) -> Result<Parts<v1::ShardPart>, Error> {
        self.read_parts(shard, None, Some(prefix)).await
    }

    async fn read_parts(
        &self,
        shard: u32,
        since: Option<(v1::Pair, u64)>,
        prefix: Option<Bytes>,
    ) -> Result<Parts<v1::ShardPart>, Error> {
        check::name("namespace", self.name()).map_err(Error::Invalid)?;
        let shared = self.shared();
        let (call, _) = self.call(shared.deadline(None)).await?;
        let request = v1::ReadShardRequest {
            namespace: self.name().to_string(),
            shard,
            since: since.map(|(record, _)| record),
            since_checksum: since.map_or(0, |(_, checksum)| checksum),
            aligns_shards: true,
            clocks: None,
            prefix,
        };
        let call = call.primary_first(shard).over(ConnectionUse::OneStream);
        let send = sender!(stub, read_shard, request);
        any_server::call(shared, call, send).await.map(Parts)
    }
}

impl Cluster {
    /// Reads the orphans that the node at this public address still holds.
    pub async fn read_orphans(&self, address: &str) -> Result<Parts<v1::ShardPart>, Error> {
        let shared = self.shared();
        let servers = vec![address.to_string()];
        let call = Call::new(servers, shared.deadline(None), Idempotent::Read).direct_only();
        let call = call.over(ConnectionUse::OneStream);
        let send = sender!(stub, read_orphans, v1::ReadOrphansRequest {});
        any_server::call(shared, call, send).await.map(Parts)
    }

    /// Reads the record times and log positions of the shards whose primaries are at this public address, and raises the
    /// times first if the request says so. Retries end early, because the primaries of a failed node move.
    pub async fn raise_clocks(
        &self,
        address: &str,
        request: v1::RaiseClocksRequest,
    ) -> Result<v1::RaiseClocksResponse, Error> {
        let shared = self.shared();
        let servers = vec![address.to_string()];
        let call = Call::new(servers, shared.deadline(None), Idempotent::Repeatable).direct_only();
        let call = call.retry_until(Instant::now() + CLOCKS_RETRY_TIME);
        let clocks = any_server::call(shared, call, move |channel| {
            let request = v1::ReadShardRequest {
                clocks: Some(request.clone()),
                ..v1::ReadShardRequest::default()
            };
            async move {
                let mut parts = stub(channel).read_shard(request).await?.into_inner();
                let clocks = parts.message().await?.and_then(|part| part.clocks);
                let ended = || Status::unavailable("the response ended without the clocks");
                clocks.map(Response::new).ok_or_else(ended)
            }
        });
        clocks.await
    }

    /// Reads the parts of the tables that a backup of these namespaces, given by id, needs.
    pub async fn read_tables(&self, namespaces: Vec<u64>) -> Result<Parts<v1::TablesPart>, Error> {
        let request = v1::ReadTablesRequest {
            namespaces,
            ..v1::ReadTablesRequest::default()
        };
        self.read_tables_with(request).await
    }

    /// Like [`Cluster::read_tables`], with all options of the call.
    pub async fn read_tables_with(
        &self,
        request: v1::ReadTablesRequest,
    ) -> Result<Parts<v1::TablesPart>, Error> {
        let parts = rpc!(self, Idempotent::Read, read_tables, request);
        parts.await.map(Parts)
    }

    /// Creates, renews, moves or drops a hold, which keeps primaries from trimming their logs.
    pub async fn hold_logs(
        &self,
        request: v1::HoldLogsRequest,
    ) -> Result<v1::HoldLogsResponse, Error> {
        let request = v1::ChangeSettingsRequest {
            hold_logs: Some(request),
            ..v1::ChangeSettingsRequest::default()
        };
        let changed = rpc!(self, Idempotent::Repeatable, change_settings, request);
        Ok(changed.await?.held.unwrap_or_default())
    }

    /// Records that a backup is complete. `took` is the time since it began.
    pub async fn record_backup(&self, took: Duration) -> Result<(), Error> {
        let took_ms = took.as_millis() as u64;
        let request = v1::ChangeSettingsRequest {
            record_backup: Some(v1::RecordBackupRequest { took_ms }),
            ..v1::ChangeSettingsRequest::default()
        };
        let changed = rpc!(self, Idempotent::Repeatable, change_settings, request);
        changed.await.map(drop)
    }

    /// Restores the tables of a backup, as [`Cluster::read_tables`] returned them, into a cluster without namespaces.
    ///
    /// Call this first with `restore` 0 and no shards. The response contains the id of the restore. Then call it with
    /// that id and all shards, which makes the shards available. If `parts` are not from the newest backup, `newest`
    /// holds the newest backup's parts. `with_grants` also restores the grants, which requires admin rights.
    pub async fn restore_tables(
        &self,
        restore: u64,
        parts: Vec<Bytes>,
        newest: Vec<Bytes>,
        shards: Vec<v1::RestoredShard>,
        with_grants: bool,
    ) -> Result<v1::RestoreTablesResponse, Error> {
        let id = self.next_request_id();
        let kind = match restore {
            0 => Idempotent::Repeatable,
            _ => Idempotent::WithId(id),
        };
        let deadline = self.shared().deadline(Some(TABLES_TIMEOUT));
        let response = self.call_until(deadline, true, kind, move |mut stub| {
            let first = v1::RestoreTablesRequest {
                request_id: Some(wire_request_id(id)),
                restore,
                with_grants,
                ..v1::RestoreTablesRequest::default()
            };
            let parts = parts
                .clone()
                .into_iter()
                .map(|part| v1::RestoreTablesRequest {
                    part,
                    ..v1::RestoreTablesRequest::default()
                });
            let newest = newest.clone().into_iter();
            let newest = newest.map(|newest_part| v1::RestoreTablesRequest {
                newest_part,
                ..v1::RestoreTablesRequest::default()
            });
            // A message on the public port has at most 5 MiB.
            let shards: Vec<_> = shards.chunks(10_000).map(<[_]>::to_vec).collect();
            let shards = shards.into_iter().map(|shards| v1::RestoreTablesRequest {
                shards,
                ..v1::RestoreTablesRequest::default()
            });
            let messages = std::iter::once(first)
                .chain(parts)
                .chain(newest)
                .chain(shards);
            let mut request = tonic::Request::new(futures::stream::iter(messages));
            request.set_timeout(deadline.saturating_duration_since(Instant::now()));
            async move { stub.restore_tables(request).await }
        });
        let response = response.await;
        // `call_until` releases only an id that is part of `kind`.
        if let Idempotent::Repeatable = kind {
            self.settle(id, &response);
        }
        response
    }

    /// Begins or resumes the restore of one namespace. `parts` and `newest` are as for [`Cluster::restore_tables`].
    pub async fn begin_namespace_restore(
        &self,
        options: v1::NamespaceRestore,
        parts: Vec<Bytes>,
        newest: Vec<Bytes>,
    ) -> Result<v1::BeginNamespaceRestoreResponse, Error> {
        let message = |options, part, newest_part| v1::BeginNamespaceRestoreRequest {
            options,
            part,
            newest_part,
        };
        let mut messages = vec![message(Some(options), Bytes::new(), Bytes::new())];
        messages.extend(
            parts
                .into_iter()
                .map(|part| message(None, part, Bytes::new())),
        );
        messages.extend(
            newest
                .into_iter()
                .map(|part| message(None, Bytes::new(), part)),
        );
        let deadline = self.shared().deadline(Some(TABLES_TIMEOUT));
        let begun = self.call_until(deadline, true, Idempotent::Repeatable, move |mut stub| {
            let mut request = tonic::Request::new(futures::stream::iter(messages.clone()));
            request.set_timeout(deadline.saturating_duration_since(Instant::now()));
            async move { stub.begin_namespace_restore(request).await }
        });
        begun.await
    }

    /// Records that [`Cluster::restore_shard`] has stored a shard of the namespace, or makes the namespace available.
    pub async fn advance_namespace_restore(
        &self,
        request: v1::AdvanceNamespaceRestoreRequest,
    ) -> Result<v1::AdvanceNamespaceRestoreResponse, Error> {
        let kind = Idempotent::Repeatable;
        rpc!(self, kind, advance_namespace_restore, request).await
    }

    /// Makes the node at this public address discard the data of earlier restores, and accept the parts of this one.
    pub async fn prepare_restore(
        &self,
        address: &str,
        restore: u64,
    ) -> Result<v1::RestoreResponse, Error> {
        let shared = self.shared();
        let deadline = shared.deadline(Some(TABLES_TIMEOUT));
        let call = Call::new(vec![address.to_string()], deadline, Idempotent::Repeatable);
        let call = call.direct_only().long_running();
        let send = sender!(stub, prepare_restore, v1::PrepareRestoreRequest { restore });
        any_server::call(shared, call, send).await
    }

    /// Writes the parts of one shard into the store of the node at this public address. The call is not retried. For
    /// `until_ms`, see [`v1::RestoreShardRequest`].
    pub async fn restore_shard(
        &self,
        address: &str,
        restore: u64,
        until_ms: u64,
        parts: impl Stream<Item = v1::ShardPart> + Send + 'static,
    ) -> Result<v1::RestoreResponse, Error> {
        let server = self.shared().servers.at(address);
        let server = server.map_err(Error::Unavailable)?;
        let requests = parts.map(move |part| v1::RestoreShardRequest {
            restore,
            part: Some(part),
            until_ms,
        });
        let channel = server.channel_for(ConnectionUse::OneStream);
        let restored = stub(channel).restore_shard(requests).await;
        restored
            .map(tonic::Response::into_inner)
            .map_err(|status| single_attempt_error(address, &status))
    }
}

/// The timeout for calls that process many rows of the tables.
const TABLES_TIMEOUT: Duration = Duration::from_secs(120);
/// The time for all attempts of [`Cluster::raise_clocks`].
const CLOCKS_RETRY_TIME: Duration = Duration::from_secs(3);

fn stub(channel: Channel) -> BackupClient<Channel> {
    BackupClient::new(channel)
        .max_decoding_message_size(INTERNAL_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(INTERNAL_MESSAGE_BYTES_MAX)
}
