//! Who is subscribed to a distribution, where each stands, and what people tell its primary about consent.

use crate::error::Error;
use crate::namespace::Namespace;
use crate::object::wire_request_id;
use crate::retry::Attempts;
use crate::route::Route;
use crate::routing::any_server::{self, Call, Idempotent};
use crate::transport::pipe::stream_failure;
use crate::transport::stubs::distribution;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use understudy_proto::v1::tell_request::{Word, word};
use understudy_proto::{RequestId, SubscriberId, v1};

/// The answer waits until the log has what was told.
const TELL_ATTEMPT: Duration = Duration::from_secs(5);

/// A question for the subscribers of a namespace.
#[derive(Clone, Debug)]
#[must_use = "nothing is asked until it is awaited"]
pub struct Subscribers {
    namespace: Namespace,
    limit: u32,
}

impl Namespace {
    /// Who is subscribed to this namespace at present.
    pub fn subscribers(&self) -> Subscribers {
        Subscribers {
            namespace: self.clone(),
            limit: 0,
        }
    }

    /// Has a write that waits for the consent of subscribers not take effect: its outcome is then that it was declined. `NotFound`: it
    /// does not wait, or not any more, and its outcome tells what became of it.
    pub async fn cancel(&self, update: RequestId) -> Result<(), Error> {
        let cancel = word::Kind::Cancel(wire_request_id(update));
        self.tell(Some(cancel), self.shared().deadline(None)).await
    }

    /// No update waits for this subscriber's consent any more, unless it comes back. It is kept while an update waits for it, and this
    /// waits as well.
    pub async fn remove_subscriber(&self, id: SubscriberId) -> Result<(), Error> {
        let leave = word::Kind::Leave(id.to_bytes().to_vec().into());
        self.tell(Some(leave), self.shared().deadline(None)).await
    }

    /// Whether subscribers can be asked here. A server that does not know of consent would write without it.
    pub(crate) async fn check_consent(&self, deadline: Instant) -> Result<(), Error> {
        self.tell(None, deadline).await
    }

    async fn tell(&self, word: Option<word::Kind>, deadline: Instant) -> Result<(), Error> {
        let shared = self.shared();
        let names_nodes = |route: &Route| !route.nodes.is_empty();
        let route = self.cache().get_once(deadline, names_nodes).await?;
        let request = v1::TellRequest {
            namespace: self.name().to_string(),
            words: word
                .map(|kind| Word { kind: Some(kind) })
                .into_iter()
                .collect(),
            refuse_forwarding: false,
        };
        let changes = !request.words.is_empty();
        let kind = match changes {
            true => Idempotent::Repeatable,
            false => Idempotent::Read,
        };
        let (mut attempts, mut rounds) = (Attempts::new(None, changes), 0);
        loop {
            let servers = shared.any_server(Some(&route));
            let call = Call::new(servers, deadline, kind).attempt(TELL_ATTEMPT);
            let call = call.along(route.clone());
            let answer = any_server::call(shared, call, |channel| {
                let request = request.clone();
                async move { distribution(channel).tell(request).await }
            });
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
    /// At most 20,000; 0: 1,000.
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
        any_server::call(shared, call, move |channel| {
            let request = request.clone();
            async move { distribution(channel).list_subscribers(request).await }
        })
        .await
    }
}

impl IntoFuture for Subscribers {
    type Output = Result<v1::ListSubscribersResponse, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}
