//! Lists the subscribers of a distribution, and sends the operator's consent commands (cancel, remove) to its primary.

use crate::error::Error;
use crate::namespace::Namespace;
use crate::object::wire_request_id;
use crate::retry::Attempts;
use crate::route::Route;
use crate::routing::any_server::{self, Call, Idempotent, sender};
use crate::transport::pipe::stream_failure;
use crate::transport::stubs::distribution;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use understudy_proto::v1::tell_request::{Word, word};
use understudy_proto::{RequestId, SubscriberId, v1};

/// The timeout of one `Tell` attempt. The primary responds only after it has logged the command.
const TELL_TIMEOUT: Duration = Duration::from_secs(5);

/// A request to list the subscribers of a namespace.
#[derive(Clone, Debug)]
#[must_use = "nothing is sent until it is awaited"]
pub struct Subscribers {
    namespace: Namespace,
    limit: u32,
}

impl Namespace {
    /// Lists the current subscribers of this namespace.
    pub fn subscribers(&self) -> Subscribers {
        Subscribers {
            namespace: self.clone(),
            limit: 0,
        }
    }

    /// Cancels a write that is waiting for the consent of subscribers, so that its outcome is "declined". Fails with
    /// `NotFound` if the write is not waiting; look up its outcome in that case.
    pub async fn cancel(&self, update: RequestId) -> Result<(), Error> {
        let cancel = word::Kind::Cancel(wire_request_id(update));
        self.send_command(Some(cancel), self.shared().deadline(None))
            .await
    }

    /// Removes a subscriber, so that updates no longer wait for its consent unless it subscribes again. While an update
    /// is waiting for the subscriber, the removal waits too.
    pub async fn remove_subscriber(&self, id: SubscriberId) -> Result<(), Error> {
        let leave = word::Kind::Leave(id.to_bytes().to_vec().into());
        self.send_command(Some(leave), self.shared().deadline(None))
            .await
    }

    /// Checks that the servers support consent. A server that does not would apply the write without consent.
    pub(crate) async fn check_consent(&self, deadline: Instant) -> Result<(), Error> {
        self.send_command(None, deadline).await
    }

    async fn send_command(
        &self,
        command: Option<word::Kind>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let shared = self.shared();
        let has_nodes = |route: &Route| !route.nodes.is_empty();
        let route = self.cache().get_when(deadline, has_nodes).await?;
        let request = v1::TellRequest {
            namespace: self.name().to_string(),
            words: command
                .map(|kind| Word { kind: Some(kind) })
                .into_iter()
                .collect(),
            refuse_forwarding: false,
        };
        let is_write = !request.words.is_empty();
        let kind = match is_write {
            true => Idempotent::Repeatable,
            false => Idempotent::Read,
        };
        let (mut attempts, mut rounds) = (Attempts::new(None, is_write), 0);
        loop {
            let servers = shared.any_server(Some(&route));
            let call = Call::new(servers, deadline, kind).min_timeout(TELL_TIMEOUT);
            let call = call.with_route(route.clone());
            let send = sender!(distribution, tell, request.clone());
            let answer = any_server::call(shared, call, send);
            let reply = answer.await?.replies.into_iter().next();
            let Some(refused) = reply.and_then(|reply| reply.refused) else {
                return Ok(());
            };
            if let Some(error) = attempts.note(stream_failure(refused)) {
                return Err(error);
            }
            let pause = shared.settings.backoff.after(rounds, rand::random());
            rounds += 1;
            if Instant::now() + pause >= deadline {
                return Err(attempts.give_up());
            }
            sleep(pause).await;
        }
    }
}

impl Subscribers {
    /// Sets the maximum number of subscribers: at most 20,000, and 0 means 1,000.
    pub fn limit(mut self, limit: u32) -> Subscribers {
        self.limit = limit;
        self
    }

    pub async fn send(self) -> Result<v1::ListSubscribersResponse, Error> {
        let shared = self.namespace.shared();
        let (call, _) = self.namespace.call(shared.deadline(None)).await?;
        let request = v1::ListSubscribersRequest {
            namespace: self.namespace.name().to_string(),
            limit: self.limit,
            local_only: false,
        };
        let send = sender!(distribution, list_subscribers, request);
        any_server::call(shared, call, send).await
    }
}

impl IntoFuture for Subscribers {
    type Output = Result<v1::ListSubscribersResponse, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}
