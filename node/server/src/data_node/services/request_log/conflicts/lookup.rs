//! `RequestLog.GetConflict`. Reads one conflict together with the current state of its objects, or forwards the request
//! to the shard's primary.

use super::{decode, keys_of};
use crate::data_node::node::{Node, OTHER_NODES_TIMEOUT, forwarded, stopping, store_failure};
use crate::shard::{ReadMode, ReadResponder};
use bytes::Bytes;
use futures::FutureExt;
use tokio::sync::oneshot;
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::limits::CONFLICT_VALUES_BYTES_MAX;
use understudy_proto::shard_of_key::shard_index;
use understudy_proto::v1::get_conflict_response::Here;
use understudy_proto::{LogPosition, ShardId, v1};
use understudy_protocol::object::Object;
use understudy_protocol::record::conflict::{Conflict, conflict_key, is_reserved};
use understudy_protocol::shard::{Freshness, ReadLevel, ShardReadResponse};
use understudy_protocol::time::Duration;
use understudy_runtime::access::Principal;
use understudy_runtime::clock;
use understudy_wire as wire;
use understudy_wire::log_record::log_record;

/// The maximum number of attempts to read a conflict that keeps changing.
const READ_ATTEMPTS_MAX: usize = 5;
/// Reads are kept small because each occupies the shard's data thread, and a stalled thread loses its leases.
const KEYS_PER_READ_MAX: usize = 1_000;
/// The time that a read waits for the locks of transactions across shards.
const LOCK_TIMEOUT: Duration = Duration::from_millis(1_000);

pub(crate) async fn get(
    node: &Node,
    caller: &Principal,
    query: v1::GetConflictRequest,
) -> Result<v1::GetConflictResponse, Failure> {
    let namespace = node.resolve_namespace(&query.namespace).await?;
    let shard = namespace.shard(query.shard).ok_or_else(|| {
        let message = format!("the namespace has {} shards", namespace.shards);
        Failure::field("shard", message)
    })?;
    let (request, cut_off) = wire::to_conflict_id("id", query.id.clone())?;
    let place = Place {
        index: query.shard,
        shards: namespace.shards,
    };
    let local_failure = match get_locally(node, shard, place, conflict_key(request, cut_off)).await
    {
        Ok(response) => return Ok(response),
        Err(local_failure) => local_failure,
    };
    let primary = node.forward_target(shard, &local_failure);
    match primary.filter(|_| !query.refuse_forwarding) {
        Some(primary) => {
            let mut client = node.request_log_client(primary)?;
            let request = v1::GetConflictRequest {
                refuse_forwarding: true,
                ..query
            };
            let call = client.get_conflict(caller.forwarded(request));
            forwarded(OTHER_NODES_TIMEOUT, call)
                .await
                .map_err(|failure| Failure {
                    applied: Applied::No,
                    ..node.with_address(primary, failure)
                })
        }
        None => Err(node.local_refusal(shard, local_failure, !query.refuse_forwarding)),
    }
}

/// A shard's index, and the number of shards in its namespace.
#[derive(Clone, Copy)]
struct Place {
    index: u32,
    shards: u32,
}

impl Place {
    /// False for a key that a restore has moved to another shard. This shard cannot read it, and a resolution cannot test it.
    fn has(self, key: &[u8]) -> bool {
        shard_index(key, self.shards) == self.index
    }
}

async fn get_locally(
    node: &Node,
    shard: ShardId,
    place: Place,
    key: Bytes,
) -> Result<v1::GetConflictResponse, Failure> {
    let mut stored = read(node, shard, vec![key.clone()]).await?.objects.pop();
    for _ in 0..READ_ATTEMPTS_MAX {
        let Some(object) = stored.flatten() else {
            let why = "there is no such conflict; it may be resolved";
            return Err(Failure::no(Reason::NotFound, why));
        };
        let conflict = decode(&key, &object).map_err(|error| store_failure(&error))?;
        // The conflict is read again after its objects, to detect changes. If one read covers all keys, they are read
        // together.
        let mut keys = keys_of(&conflict);
        keys.retain(|key| place.has(key));
        keys.push(key.clone());
        let (mut objects, left_out) = read_all(node, shard, &keys).await?;
        stored = objects.pop();
        if matches!(&stored, Some(Some(reread)) if reread.last == object.last) {
            return to_response(&conflict, place, object.last.pair, objects, left_out);
        }
    }
    let why = "the conflict kept changing while it was read; retry";
    Err(Failure::no(Reason::Overloaded, why))
}

/// Reads the keys, of which the last is the conflict, in as few reads as their size allows. The flag is true if the
/// objects were too large to return, so that the components of all but the conflict were dropped.
async fn read_all(
    node: &Node,
    shard: ShardId,
    keys: &[Bytes],
) -> Result<(Vec<Option<Object>>, bool), Failure> {
    let mut objects: Vec<Option<Object>> = Vec::with_capacity(keys.len());
    let (mut batch, mut bytes, mut stripped) = (KEYS_PER_READ_MAX, 0, 0);
    while objects.len() < keys.len() {
        let rest = &keys[objects.len()..];
        let chunk = &rest[..batch.min(rest.len())];
        let response = match read(node, shard, chunk.to_vec()).await {
            Err(failure) if failure.reason == Reason::TooLarge && chunk.len() > 1 => {
                batch = chunk.len() / 2;
                continue;
            }
            response => response?,
        };
        let start = objects.len();
        objects.extend(response.objects);
        let upto = objects.len().min(keys.len() - 1);
        let new = objects[start..upto].iter().flatten();
        bytes += new.map(size).sum::<usize>();
        if bytes > CONFLICT_VALUES_BYTES_MAX {
            for object in objects[stripped..upto].iter_mut().flatten() {
                object.components = Vec::new();
            }
            stripped = upto;
        }
    }
    Ok((objects, bytes > CONFLICT_VALUES_BYTES_MAX))
}

async fn read(node: &Node, shard: ShardId, keys: Vec<Bytes>) -> Result<ShardReadResponse, Failure> {
    let read_with = |mode| {
        let (reply, response) = oneshot::channel();
        let responder = ReadResponder::Unary(reply);
        node.host.read(shard, keys.clone(), mode, responder);
        response.map(|response| response.unwrap_or_else(|_| Err(stopping())))
    };
    match read_with(ReadMode::Now(ReadLevel::Primary)).await {
        // A transaction across shards may have locked a key.
        Err(failure) if failure.reason == Reason::Starting => {
            let deadline = clock::now() + LOCK_TIMEOUT;
            read_with(ReadMode::Fresh(Freshness::Unexpired, deadline)).await
        }
        response => response,
    }
}

fn to_response(
    conflict: &Conflict,
    place: Place,
    position: LogPosition,
    objects: Vec<Option<Object>>,
    left_out: bool,
) -> Result<v1::GetConflictResponse, Failure> {
    let changes = conflict
        .request()
        .changes
        .iter()
        .zip(&conflict.last_writers);
    let user_changes =
        changes.filter(|(change, _)| !is_reserved(&change.key) && place.has(&change.key));
    let here = user_changes
        .zip(objects)
        .map(|((change, last_write), object)| Here {
            key: change.key.clone(),
            stood: last_write.map(|last| wire::log_position(last.pair)),
            left_out: left_out && object.is_some(),
            object: object.map(|object| wire::object(&change.key, object)),
        });
    let mut record =
        log_record(&conflict.orphan.encode()).map_err(|error| store_failure(&error))?;
    // The changes of moved keys go last, so that the others line up with `here`.
    record.changes.sort_by_key(|change| !place.has(&change.key));
    Ok(v1::GetConflictResponse {
        pair: Some(wire::log_position(position)),
        reason: conflict.reason.as_str().to_string(),
        cut_off: Some(record),
        here: here.collect(),
    })
}

/// Returns a lower bound of the object's size in a response. Even an empty component takes some bytes.
fn size(object: &Object) -> usize {
    object.size() + 8 * object.components.len()
}
