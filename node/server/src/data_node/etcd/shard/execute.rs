//! Executes an etcd command on the primary, and retries across failovers. The command is sent as the input of a
//! built-in function, which the primary evaluates. A write keeps its request id over all attempts, so it runs at most
//! once.

use super::EtcdShard;
use crate::data_node::etcd::status::{failed, refused, status, unexpected_response};
use crate::data_node::etcd::{NAMESPACE, caller::EtcdCaller, response::answer_of};
use crate::data_node::node::{Deadline, Earlier, Patience, Retries};
use bytes::Bytes;
use prost::Message;
use tonic::Status;
use understudy_etcd::messages::answer::Kind as ResponseKind;
use understudy_etcd::messages::command::Kind;
use understudy_etcd::messages::{Answer, Command, Deferred, Reads};
use understudy_etcd::{ETCD, ETCD_LEASE, refusal};
use understudy_proto::failure::{Advice, Failure, Reason};
use understudy_proto::{LogPosition, v1};
use understudy_protocol::features::Feature;
use understudy_protocol::store::Stored;
use understudy_runtime::access::Principal;
use understudy_wire as wire;

pub const REQUEST_TIMEOUT_MS: u32 = understudy_etcd::REQUEST_TIMEOUT_MS as u32;

/// A response, and the log position of the state that the response reflects.
pub type Executed = Result<(ResponseKind, LogPosition), CommandError>;

/// The reason why a command has no response.
#[derive(Debug)]
pub enum CommandError {
    /// The command was refused with the status that etcd would return.
    Refused(Status),
    Failed(Failure),
}

impl From<CommandError> for Status {
    fn from(error: CommandError) -> Status {
        match error {
            CommandError::Refused(status) => status,
            CommandError::Failed(failure) => failed(failure),
        }
    }
}

/// Returns the name of the function that evaluates the command. Lease commands need the lease state on the primary's
/// node.
fn function_name(kind: &Kind) -> &'static str {
    match kind {
        Kind::Grant(_) | Kind::Revoke(_) | Kind::KeepAlive(_) | Kind::TimeToLive(_) => ETCD_LEASE,
        Kind::Expire(_) | Kind::LeaseTick(_) => ETCD_LEASE,
        _ => ETCD,
    }
}

/// Whether the command may run twice. Its retries get new request ids, and so need no record if they change nothing.
fn is_repeatable(kind: &Kind) -> bool {
    matches!(
        kind,
        Kind::Range(_) | Kind::LeaseTick(_) | Kind::KeepAlive(_) | Kind::TimeToLive(_)
    )
}

/// Whether the command's response has no keys or values.
fn has_small_response(kind: &Kind) -> bool {
    match kind {
        Kind::Put(put) => !put.prev_kv,
        Kind::DeleteRange(delete) => !delete.prev_kv,
        Kind::Grant(_) | Kind::KeepAlive(_) => true,
        _ => false,
    }
}

/// Executes the request on the primary, and returns the response of the matching type with its header.
macro_rules! answered {
    ($server:expr, $request:expr, $kind:ident) => {{
        let caller = etcd_caller(&$request)?;
        let command = Kind::$kind($request.into_inner());
        match $server.execute(&caller, command).await? {
            (ResponseKind::$kind(mut answer), at) => {
                answer.header = $server.header(at);
                Ok(Response::new(answer))
            }
            _ => Err(unexpected_response()),
        }
    }};
}
pub(crate) use answered;

impl EtcdShard {
    /// Executes a command other than a put, a deletion or a transaction, which need `KvService::execute`.
    pub fn execute(&self, caller: &EtcdCaller, kind: Kind) -> impl Future<Output = Executed> {
        self.execute_with(caller, kind, |_, _, _| async { Err(unexpected_response()) })
    }

    /// Executes the command. `complete` builds the response if the primary has deferred its reads.
    pub async fn execute_with<F: Future<Output = Result<ResponseKind, Status>>>(
        &self,
        caller: &EtcdCaller,
        kind: Kind,
        complete: impl FnOnce(Kind, Deferred, LogPosition) -> F,
    ) -> Executed {
        self.check_namespace().await.map_err(CommandError::Failed)?;
        let (function, repeatable) = (function_name(&kind), is_repeatable(&kind));
        let is_small = has_small_response(&kind);
        let can_defer = matches!(kind, Kind::Put(_) | Kind::DeleteRange(_) | Kind::Txn(_))
            && self.node.database.may_use(Feature::EtcdAtScale);
        let reads = match can_defer || matches!(kind, Kind::Range(_)) {
            true => Reads::Small,
            false => Reads::All,
        };
        let mut command = Command {
            kind: Some(kind),
            shown: Some(caller.credentials()),
            reads: reads.into(),
            txn_ops_max: self.settings.max_txn_ops,
        };
        let mut input: Bytes = command.encode_to_vec().into();
        let identity = &caller.identity;
        let retries = self.retries(identity, !repeatable);
        let mut call = self.sessions.open(identity);
        let (mut is_first, mut may_replace_id) = (true, true);
        // Each round sends another request: under a new id, or with deferred reads.
        loop {
            let attempt = |earlier: Earlier| {
                let fresh =
                    (repeatable && earlier.has_failed).then(|| self.sessions.open(identity));
                let current = fresh.as_ref().unwrap_or(&call);
                let request = v1::ExecuteRequest {
                    request_id: Some(wire::request_id(current.id)),
                    namespace: NAMESPACE.to_string(),
                    shard: Some(0),
                    deadline_ms: retries.deadline.left_ms(),
                    answered_upto: current.answered_upto,
                    call: Some(v1::Call {
                        function: function.to_string(),
                        input: input.clone(),
                        first_attempt: fresh.is_some() || (is_first && !earlier.may_have_run),
                        shard_count: 0,
                    }),
                    ..v1::ExecuteRequest::default()
                };
                async move {
                    let _fresh = fresh;
                    self.objects.attempt_for(identity, request, is_small).await
                }
            };
            let may_defer = can_defer && command.reads() != Reads::Deferred;
            let result = match attempt(Earlier::default()).await {
                Ok(response) if is_small => Ok(response),
                first => Box::pin(retries.serve(first, attempt)).await,
            };
            let failure = match result {
                Ok(answer)
                    if answer.conflict
                        || answer.outcome.as_ref().is_some_and(|it| it.discarded) =>
                {
                    let why = "a forced promotion cut off this call, and it was not applied again";
                    return Err(CommandError::Failed(Failure::unknown(
                        Reason::DeadlinePassed,
                        why,
                    )));
                }
                // The logged outcome says that the record would be too large. No attempt under this id can run any more.
                Ok(answer)
                    if may_defer && answer.outcome.as_ref().and_then(answer_of).is_none() =>
                {
                    (call, is_first) = (self.sessions.open(identity), true);
                    input = defer(&mut command);
                    continue;
                }
                // The id stays the same, so at most one of the two forms runs, even if an earlier attempt arrives late.
                Err(failure) if may_defer && failure.reason == Reason::TooLarge => {
                    is_first &= failure.covers_all_attempts();
                    input = defer(&mut command);
                    continue;
                }
                Ok(answer) => {
                    drop(call);
                    return match (decode_response(answer)?, command.kind) {
                        ((ResponseKind::Deferred(deferred), at), Some(kind)) => {
                            let full = Box::pin(complete(kind, deferred, at)).await;
                            Ok((full.map_err(CommandError::Refused)?, at))
                        }
                        (response, _) => Ok(response),
                    };
                }
                Err(failure) => failure,
            };
            // After an attempt that may have run, a refusal of the id has another reason. So a new id cannot make the request
            // run twice.
            let advice = failure.reason.advice();
            let is_id_refused = matches!(advice, Advice::NewClientId | Advice::TellUnknown);
            if !(is_id_refused && is_first && std::mem::take(&mut may_replace_id)) {
                return Err(CommandError::Failed(failure.for_request(!is_first)));
            }
            call.discard_session();
            call = self.sessions.open(identity);
        }
    }

    /// Returns the retries of a call that begins now.
    pub fn retries<'a>(&'a self, caller: &'a Principal, is_write: bool) -> Retries<'a> {
        Retries {
            caller,
            is_write,
            node: &self.node,
            namespace: NAMESPACE,
            shard_count: 0,
            patience: Patience::ForRoom,
            deadline: Deadline::from_now(REQUEST_TIMEOUT_MS),
        }
    }

    /// Checks the namespace's settings. etcd's guarantees need one order of all updates, stored on several disks.
    pub async fn check_namespace(&self) -> Result<(), Failure> {
        let namespace = self.node.resolve_namespace(NAMESPACE).await?;
        // `is_distribution` tests for the required settings: mode `in_sync` and a single shard.
        match namespace.is_distribution() {
            true => self.node.check_in_sync(&namespace),
            false => {
                let why = format!(
                    "the namespace '{NAMESPACE}' is not of mode in_sync with one shard, as etcd's clients need it: delete it, and make it with `understudy etcd enable`"
                );
                Err(Failure::no(Reason::NotAllowed, why))
            }
        }
    }
}

/// Turns a command that was too large into one whose reads this node does afterwards, and encodes it.
fn defer(command: &mut Command) -> Bytes {
    command.set_reads(Reads::Deferred);
    command.encode_to_vec().into()
}

fn decode_response(response: v1::ExecuteResponse) -> Executed {
    let position = wire::to_log_position(response.pair);
    let data = response.outcome.as_ref().and_then(answer_of);
    let Some(data) = data else {
        // The outcome has no response if the write does not fit into a log record.
        return Err(CommandError::Refused(status(refusal::REQUEST_TOO_LARGE)));
    };
    let kind = Answer::decode(data.clone())
        .ok()
        .and_then(|response| response.kind);
    match kind {
        Some(ResponseKind::Refusal(refusal)) => Err(CommandError::Refused(refused(refusal))),
        Some(kind) => Ok((kind, position)),
        None => Err(CommandError::Failed(Failure::unknown(
            Reason::Internal,
            "this node cannot decode the primary's response",
        ))),
    }
}
