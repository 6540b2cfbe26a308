//! Has the primary work out what an etcd client asks, through every failover that comes between: a request keeps its id over all attempts.

use super::answer::answer_of;
use super::asker::Asker;
use super::status::{failed, refused, status};
use super::{EtcdServer, NAMESPACE};
use bytes::Bytes;
use prost::Message;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::Status;
use understudy_etcd::messages::answer::Kind as Answered;
use understudy_etcd::messages::command::Kind;
use understudy_etcd::messages::{Answer, Command};
use understudy_etcd::{ETCD, ETCD_LEASE, refusal};
use understudy_ports::wire;
use understudy_proto::failure::{Advice, Applied, Failure, Reason};
use understudy_proto::{LogPosition, v1};

/// As long as etcd itself tries.
const LIMIT: Duration = Duration::from_secs(7);
/// Before the next attempt: a failover takes about a second.
const PAUSE: Duration = Duration::from_millis(30);

/// Why there is no answer.
#[derive(Debug)]
pub enum Unanswered {
    /// Refused as etcd would.
    Refused(Status),
    Failed(Failure),
}

impl From<Unanswered> for Status {
    fn from(unanswered: Unanswered) -> Status {
        match unanswered {
            Unanswered::Refused(status) => status,
            Unanswered::Failed(failure) => failed(&failure),
        }
    }
}

/// Leases are looked at where the primary is.
fn function(kind: &Kind) -> &'static str {
    match kind {
        Kind::Grant(_) | Kind::Revoke(_) | Kind::KeepAlive(_) | Kind::TimeToLive(_) => ETCD_LEASE,
        _ => ETCD,
    }
}

fn only_reads(kind: &Kind) -> bool {
    matches!(
        kind,
        Kind::Range(_) | Kind::KeepAlive(_) | Kind::TimeToLive(_)
    )
}

impl EtcdServer {
    /// The answer, and where the log stands with it.
    pub(super) async fn ask(
        &self,
        asker: &Asker,
        kind: Kind,
    ) -> Result<(Answered, LogPosition), Unanswered> {
        self.check_namespace().await.map_err(Unanswered::Failed)?;
        let (function, only_reads) = (function(&kind), only_reads(&kind));
        let (kind, shown) = (Some(kind), Some(asker.shown()));
        let input: Bytes = Command { kind, shown }.encode_to_vec().into();
        let until = Instant::now() + LIMIT;
        let mut call = self.sessions.open(&asker.who);
        let mut is_first = true;
        loop {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                let why = "no primary answered in time";
                return Err(Unanswered::Failed(Failure::unknown(
                    Reason::DeadlinePassed,
                    why,
                )));
            }
            let asked = v1::ExecuteRequest {
                request_id: Some(wire::request_id(call.id)),
                namespace: NAMESPACE.to_string(),
                shard: Some(0),
                deadline_ms: (left.as_millis() as u32).max(1),
                answered_upto: call.answered_upto,
                call: Some(v1::Call {
                    function: function.to_string(),
                    input: input.clone(),
                    first_attempt: is_first,
                }),
                ..v1::ExecuteRequest::default()
            };
            let failure = match self.objects.execute_for(&asker.who, asked).await {
                Ok(answer) => return read(answer),
                Err(failure) => failure,
            };
            let may_have_run = !is_first || failure.applied == Applied::Unknown;
            match failure.reason.advice() {
                // Nothing was sent under this id before, so nothing can run twice.
                Advice::NewClientId | Advice::TellUnknown if is_first => {
                    call.ended();
                    call = self.sessions.open(&asker.who);
                }
                Advice::TryElsewhere | Advice::Follow if only_reads => {
                    call = self.sessions.open(&asker.who);
                }
                Advice::TryElsewhere | Advice::Follow => is_first = !may_have_run,
                _ => return Err(Unanswered::Failed(failure.for_request(!is_first))),
            }
            sleep(PAUSE).await;
        }
    }

    /// A read, again and again until there is a primary that answers.
    pub(super) async fn retried<T, F>(&self, mut read: impl FnMut() -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let until = Instant::now() + LIMIT;
        loop {
            let failure = match read().await {
                Ok(answer) => return Ok(answer),
                Err(failure) => failure,
            };
            let may_help = matches!(
                failure.reason.advice(),
                Advice::TryElsewhere | Advice::Follow
            );
            if !may_help || Instant::now() >= until {
                return Err(failure);
            }
            sleep(PAUSE).await;
        }
    }

    /// etcd's promises need one order of all updates, on several disks.
    pub(super) async fn check_namespace(&self) -> Result<(), Failure> {
        let namespace = self.node.new_namespace(NAMESPACE).await?;
        match namespace.is_distribution() {
            true => Ok(()),
            false => {
                let why = format!(
                    "the namespace '{NAMESPACE}' is not of mode in_sync with one shard, as etcd's clients need it: delete it, and make it with `understudy etcd enable`"
                );
                Err(Failure::no(Reason::NotAllowed, why))
            }
        }
    }
}

fn read(answer: v1::ExecuteResponse) -> Result<(Answered, LogPosition), Unanswered> {
    let at = wire::to_log_position(answer.pair);
    let data = answer.outcome.as_ref().and_then(answer_of);
    let Some(data) = data else {
        // What a record cannot hold.
        return Err(Unanswered::Refused(status(refusal::REQUEST_TOO_LARGE)));
    };
    let kind = Answer::decode(data.clone())
        .ok()
        .and_then(|answer| answer.kind);
    match kind {
        Some(Answered::Refusal(refusal)) => Err(Unanswered::Refused(refused(refusal))),
        Some(kind) => Ok((kind, at)),
        None => Err(Unanswered::Failed(Failure::unknown(
            Reason::Internal,
            "the primary answered in a way that this node does not know",
        ))),
    }
}
