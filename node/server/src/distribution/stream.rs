//! One subscriber's stream. The subscriber first gets a catch-up with the data that it lacks. Then it gets every change
//! in its scope (its key prefixes), every update that waits for consent, and a response to each of its reports.

use super::advance::Offer;
use super::begin::Role;
use super::feed::{FeedEvent, Membership};
use super::files::FileStream;
use super::messages::to_wire;
use super::parts::{in_parts, size_of};
use super::send_permit::SendPermit;
use super::source::{CatchUpItem, Source};
use futures::Stream;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::REFUSAL_BYTES_MAX;
use understudy_proto::scope::Scope;
use understudy_proto::v1::subscribe_request::{Answer, Kind as RequestKind, Report};
use understudy_proto::v1::subscribe_response::{Begun, Kind, Standing};
use understudy_proto::v1::{SubscribeRequest, SubscribeResponse};
use understudy_proto::{LogPosition, SubscriberId};
use understudy_protocol::feed::{Follower, SubscriberState};
use understudy_protocol::shard::subscriber_call::ConsentAnswer;
use understudy_wire as wire;

/// The time without a report after which a subscriber counts as gone. Reports arrive about every 5 s.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// The time that a message may wait for the subscriber to take it. Also the time for which a slow subscriber may hold a
/// send permit.
pub const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// The time that a server behind the subscriber gets to catch up, before the subscriber is sent to another server.
const BEHIND_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval of keep-alive messages to a subscriber that waits for a send permit.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(4);
/// The largest update that is sent without a send permit. Each stream encodes its own messages, so thousands of
/// subscribers could otherwise exhaust the memory.
const SMALL_BYTES_MAX: usize = 16 * 1024;

/// The number of messages that are queued for one subscriber.
const QUEUE_LEN: usize = 4;

pub type Out = mpsc::Sender<Result<SubscribeResponse, Status>>;

/// The response stream of a subscription.
pub type SubscribeOut = Pin<Box<dyn Stream<Item = Result<SubscribeResponse, Status>> + Send>>;

pub struct SubscriberStream {
    pub source: Arc<dyn Source>,
    pub membership: Membership,
    /// The send permits, which limit concurrent catch-ups and large updates.
    pub permits: Arc<Semaphore>,
    pub role: Role,
    pub scope: Scope,
    /// The state that the subscriber claims to have.
    pub held: Option<SubscriberState>,
}

impl SubscriberStream {
    /// Serves the subscriber until it disconnects, or until `interrupt` returns the reason why it must open a new
    /// stream.
    pub fn start(
        self,
        begun: Begun,
        incoming: Streaming<SubscribeRequest>,
        interrupt: impl Future<Output = Failure> + Send + 'static,
    ) -> SubscribeOut {
        let (out, stream) = mpsc::channel(QUEUE_LEN);
        let kind = Some(Kind::Begun(begun));
        // The new channel has capacity for the first message.
        let _ = out.try_send(Ok(SubscribeResponse { kind }));
        tokio::spawn(async move {
            let result = tokio::select! {
                result = self.run(incoming, out.clone()) => result,
                why = interrupt => Err(why),
            };
            if let Err(failure) = result {
                let _ = timeout(SEND_TIMEOUT, out.send(Err(failure.into()))).await;
            }
        });
        Box::pin(ReceiverStream::new(stream))
    }

    /// Runs the stream. An error becomes the stream's final status.
    async fn run(self, mut incoming: Streaming<SubscribeRequest>, out: Out) -> Result<(), Failure> {
        // Subscribe to the feed first, so that no event is missed during the catch-up.
        let mut events = self.membership.feed.events.subscribe();
        self.membership.feed.check_not_ended()?;
        let mut subscriber = Subscriber {
            follower: Follower::new(self.scope, self.held, self.role.into()),
            source: self.source,
            membership: self.membership,
            permits: self.permits,
            role: self.role,
            out: out.clone(),
            files: FileStream::default(),
            pending_reply: None,
        };
        subscriber.catch_up().await?;
        let mut last_heard = Instant::now();
        let mut silence = pin!(sleep_until(last_heard + SILENCE_MAX));
        let mut gone = pin!(out.closed());
        loop {
            tokio::select! {
                next = events.recv() => {
                    let started_at = Instant::now();
                    match next {
                        Ok(FeedEvent::Advance(advance)) => match subscriber.follower.follow(&advance) {
                            Some(messages) => {
                                let kinds = to_wire(messages, subscriber.follower.scope());
                                subscriber.send_changes(kinds).await?;
                            }
                            None => subscriber.catch_up().await?,
                        },
                        Ok(FeedEvent::End(failure)) => return Err(failure),
                        Err(RecvError::Lagged(_)) => subscriber.catch_up().await?,
                        Err(RecvError::Closed) => return Ok(()),
                    }
                    // Reports were not read meanwhile, so this time does not count as silence.
                    last_heard += started_at.elapsed();
                }
                next = incoming.message() => match next {
                    Ok(Some(request)) => {
                        last_heard = Instant::now();
                        subscriber.on_message(request)?;
                        if let Ok(slot) = out.try_reserve() {
                            subscriber.reply_to_report(slot);
                        }
                    }
                    Ok(None) | Err(_) => return Ok(()),
                },
                slot = out.reserve(), if subscriber.pending_reply.is_some() => {
                    let Ok(slot) = slot else { return Ok(()) };
                    subscriber.reply_to_report(slot);
                }
                () = &mut silence => {
                    if last_heard.elapsed() >= SILENCE_MAX {
                        let why = "the subscriber reported nothing for 30 s";
                        return Err(Failure::no(Reason::DeadlinePassed, why));
                    }
                    silence.as_mut().reset(last_heard + SILENCE_MAX);
                }
                () = &mut gone => return Ok(()),
            }
        }
    }
}

struct Subscriber {
    /// Tracks the state that the subscriber has, and computes the messages that it needs.
    follower: Follower<Offer>,
    source: Arc<dyn Source>,
    membership: Membership,
    permits: Arc<Semaphore>,
    role: Role,
    out: Out,
    files: FileStream,
    /// The response to the last report, while it waits for capacity in the queue.
    pending_reply: Option<Standing>,
}

impl Subscriber {
    // ---- messages to the subscriber

    async fn send_changes(&self, kinds: Vec<Kind>) -> Result<(), Failure> {
        if kinds.iter().map(size_of).sum::<usize>() <= SMALL_BYTES_MAX {
            return self.send_all(kinds, &mut SendPermit(None)).await;
        }
        let mut permit = self.acquire_permit().await?;
        self.send_all(kinds, &mut permit).await?;
        self.flush_and_release(permit).await;
        Ok(())
    }

    /// Holds the permit until everything sent is on the wire, which is when the connection takes a trailing keep-alive.
    /// Releases it after `SEND_TIMEOUT` at the latest. A subscriber that reads nothing is detected by the next send.
    async fn flush_and_release(&self, permit: SendPermit) {
        let flushed = async {
            let keepalive = SubscribeResponse { kind: None };
            if self.out.send(Ok(keepalive)).await.is_ok() {
                let _ = self.out.reserve_many(self.out.max_capacity()).await;
            }
        };
        if permit.0.is_some() && timeout(SEND_TIMEOUT, flushed).await.is_ok() {
            self.membership.mark_active();
        }
    }

    async fn send_all(&self, kinds: Vec<Kind>, permit: &mut SendPermit) -> Result<(), Failure> {
        for kind in kinds {
            let state = match &kind {
                Kind::Update(update) if !update.more => update.through,
                Kind::Settled(settled) if settled.taken => settled.through,
                _ => None,
            };
            match kind {
                Kind::Update(update) => {
                    for part in in_parts(update) {
                        self.wait_for_empty_queue(permit).await;
                        self.send(Kind::Update(part)).await?;
                        permit.release_if_slow();
                    }
                }
                kind => self.send(kind).await?,
            }
            if state.is_some() {
                self.membership.update(|subscriber| subscriber.sent = state);
            }
        }
        let through = Some(wire::log_position(self.follower.position()));
        self.membership
            .update(|subscriber| subscriber.through = through);
        Ok(())
    }

    /// Sends the data that the subscriber lacks, in parts that form one consistent state.
    async fn catch_up(&mut self) -> Result<(), Failure> {
        let mut behind_since = None;
        loop {
            if self.try_catch_up().await? {
                return Ok(());
            }
            let since = *behind_since.get_or_insert_with(Instant::now);
            if since.elapsed() >= BEHIND_TIMEOUT {
                let why = match self.follower.state() {
                    Some(_) => "this server is behind the subscriber; try another one",
                    None => {
                        "this server does not know whether it has the newest state; try another one"
                    }
                };
                return Err(Failure::no(Reason::CopyBehind, why));
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Runs one attempt of the catch-up. Returns false if this server is behind the subscriber.
    async fn try_catch_up(&mut self) -> Result<bool, Failure> {
        let mut permit = self.acquire_permit().await?;
        let (scope, state) = (self.follower.scope(), self.follower.state());
        let mut items = self.source.catch_up(scope, state);
        loop {
            let interrupted = || {
                let why =
                    "the subscriber did not receive the state in time, or reading the state failed";
                Failure::no(Reason::DeadlinePassed, why)
            };
            self.wait_for_empty_queue(&permit).await;
            match items.recv().await.ok_or_else(interrupted)?? {
                CatchUpItem::Behind => return Ok(false),
                CatchUpItem::Part(update) => {
                    self.send(Kind::Update(update)).await?;
                    permit.release_if_slow();
                }
                CatchUpItem::Last(update, open_updates) => {
                    let (through, is_full) = (wire::to_log_position(update.through), update.whole);
                    let offers = self.membership.feed.offers();
                    let mut kinds = vec![Kind::Update(update)];
                    let follower = &mut self.follower;
                    let messages = follower.on_caught_up(through, is_full, open_updates, &offers);
                    kinds.extend(to_wire(messages, follower.scope()));
                    self.send_all(kinds, &mut permit).await?;
                    self.flush_and_release(permit).await;
                    return Ok(true);
                }
            }
        }
    }

    /// Waits for a send permit. Sends keep-alives meanwhile, because the subscriber would disconnect from a silent
    /// server.
    async fn acquire_permit(&self) -> Result<SendPermit, Failure> {
        let permit = self.permits.clone().acquire_owned();
        tokio::pin!(permit);
        loop {
            tokio::select! {
                permit = &mut permit => {
                    let permit = permit.map_err(|_| disconnected())?;
                    return Ok(SendPermit(Some((permit, Instant::now()))));
                }
                () = self.out.closed() => return Err(disconnected()),
                () = sleep(KEEPALIVE_INTERVAL) => {
                    // If the queue is full, the subscriber has messages to read anyway.
                    if self.out.try_send(Ok(SubscribeResponse { kind: None })).is_ok() {
                        self.membership.mark_active();
                    }
                }
            }
        }
    }

    /// Waits until the queue is empty, so that only one part of a large update is in memory. Does not wait for a slow
    /// subscriber that has lost its permit, which may have a few parts queued.
    async fn wait_for_empty_queue(&self, permit: &SendPermit) {
        if permit.0.is_some() {
            let drained = self.out.reserve_many(self.out.max_capacity());
            let _ = timeout(SEND_TIMEOUT, drained).await;
        }
    }

    async fn send(&self, kind: Kind) -> Result<(), Failure> {
        let message = Ok(SubscribeResponse { kind: Some(kind) });
        let message = match self.out.try_send(message) {
            Ok(()) => return Ok(()),
            Err(TrySendError::Closed(_)) => return Err(disconnected()),
            Err(TrySendError::Full(message)) => message,
        };
        match timeout(SEND_TIMEOUT, self.out.send(message)).await {
            Ok(Ok(())) => {
                // The subscriber has taken a message, so it is alive, although its reports are not being read.
                self.membership.mark_active();
                Ok(())
            }
            Ok(Err(_)) => Err(disconnected()),
            Err(_) => {
                let why = "the subscriber did not read its messages for 30 s";
                Err(Failure::no(Reason::DeadlinePassed, why))
            }
        }
    }

    // ---- messages from the subscriber

    fn on_message(&mut self, request: SubscribeRequest) -> Result<(), Failure> {
        match request.kind {
            Some(RequestKind::Report(report)) => {
                self.on_report(report);
                Ok(())
            }
            Some(RequestKind::Answer(answer)) => self.on_answer(answer),
            Some(RequestKind::Others(others)) if self.role == Role::Relay => {
                self.membership.on_others(others)
            }
            Some(RequestKind::Others(_)) => {
                Err(Failure::field("others", "only a relay has others"))
            }
            Some(RequestKind::Want(want)) if self.follower.scope().holds(&want.key) => {
                self.files.on_request(want, &self.source, &self.out)
            }
            Some(RequestKind::Want(_)) => Err(Failure::field("want.key", "a key in the scope")),
            Some(RequestKind::Begin(_)) => {
                Err(Failure::field("begin", "allowed only as the first message"))
            }
            // The message is from a newer release.
            None => Ok(()),
        }
    }

    fn on_report(&mut self, report: Report) {
        let tag = report.tag;
        if report.leaves {
            self.membership.leave();
        }
        self.membership.mark_active();
        self.membership.update(|subscriber| {
            subscriber.has = report.has;
            subscriber.shows = report.shows;
            subscriber.rejected = truncated(report.rejected);
        });
        let at = self.follower.position();
        self.pending_reply = Some(Standing {
            tag,
            through: Some(wire::log_position(at)),
            age_ms: self
                .membership
                .feed
                .age(at)
                .map(|age| age.as_millis() as u64),
        });
    }

    /// Sends the pending response to the last report, if there is one.
    fn reply_to_report(&mut self, slot: mpsc::Permit<'_, Result<SubscribeResponse, Status>>) {
        if let Some(pending_reply) = self.pending_reply.take() {
            let kind = Some(Kind::Standing(pending_reply));
            slot.send(Ok(SubscribeResponse { kind }));
        }
    }

    /// Handles an answer to an offer, from the subscriber itself or relayed for another subscriber.
    fn on_answer(&mut self, answer: Answer) -> Result<(), Failure> {
        let update = wire::to_request_id(answer.update)?;
        let opened: LogPosition = wire::to_log_position(answer.opened);
        let own = self.membership.id();
        let subscriber = match answer.subscriber_id.is_empty() {
            true => own,
            false => SubscriberId::from_slice(&answer.subscriber_id)
                .ok_or_else(|| Failure::field("answer.subscriber_id", "16 bytes, or none"))?,
        };
        if !self.follower.is_offered((update, opened)) {
            // The update is already decided, or was never offered to this subscriber.
            return Ok(());
        }
        if subscriber == own {
            self.follower.on_answer((update, opened), answer.accepted);
        }
        let refusal = (!answer.accepted).then(|| truncated(answer.reason));
        let is_consent = match self.role {
            Role::Silent => false,
            Role::Consents => true,
            // A relay's own answer only means that it has stored the update, and is not consent.
            Role::Relay => subscriber != own,
        };
        let answer = ConsentAnswer {
            subscriber,
            update,
            opened,
            refusal,
        };
        // A relay may answer for a subscriber that has disconnected since.
        if is_consent && !self.membership.submit_answer(answer) && self.role != Role::Relay {
            let why = "a subscriber answers only for itself";
            return Err(Failure::field("answer.subscriber_id", why));
        }
        Ok(())
    }
}

/// Truncates a refusal reason to the length that is kept.
fn truncated(mut reason: String) -> String {
    while reason.len() > REFUSAL_BYTES_MAX {
        reason.pop();
    }
    reason
}

/// The failure for a closed stream, which is never delivered.
fn disconnected() -> Failure {
    Failure::no(Reason::Stopping, "the subscriber is gone")
}

#[cfg(test)]
mod tests {
    use super::super::feed::Feed;
    use super::*;
    use bytes::Bytes;
    use futures::future::{BoxFuture, ready};
    use understudy_proto::large_file::{FileHash, LargeFile};
    use understudy_proto::v1::list_subscribers_response::Subscriber as Listed;
    use understudy_proto::v1::subscribe_response::Update;
    use understudy_proto::v1::{Component, Object, Value, value};

    struct Nothing;

    impl Source for Nothing {
        fn catch_up(
            &self,
            _: &Scope,
            _: Option<&SubscriberState>,
        ) -> mpsc::Receiver<Result<CatchUpItem, Failure>> {
            mpsc::channel(1).1
        }

        fn file(
            &self,
            _: &Bytes,
            _: FileHash,
        ) -> BoxFuture<'static, Result<Option<LargeFile>, Failure>> {
            Box::pin(ready(Ok(None)))
        }

        fn file_part(
            &self,
            _: FileHash,
            _: u32,
        ) -> BoxFuture<'static, Result<Option<Bytes>, Failure>> {
            Box::pin(ready(Ok(None)))
        }
    }

    #[tokio::test]
    async fn a_slow_subscriber_counts_as_alive_and_releases_its_permit() {
        let feed = Arc::new(Feed::default());
        let listed = Listed {
            subscriber_id: vec![7; 16].into(),
            ..Listed::default()
        };
        let (out, mut taken) = mpsc::channel(1);
        let subscriber = Subscriber {
            follower: Follower::new(
                Scope::new([Bytes::new()]).unwrap(),
                None,
                Role::Silent.into(),
            ),
            source: Arc::new(Nothing),
            membership: feed.add(listed).unwrap(),
            permits: Arc::new(Semaphore::new(1)),
            role: Role::Silent,
            out,
            files: FileStream::default(),
            pending_reply: None,
        };
        let kind = Some(value::Kind::Data(vec![0; 100_000].into()));
        let object = Object {
            components: vec![Component {
                value: Some(Value { kind }),
                ..Component::default()
            }],
            ..Object::default()
        };
        let update = Update {
            objects: vec![object; 3],
            ..Update::default()
        };
        sleep(Duration::from_millis(20)).await;
        let begun = Instant::now();
        let permits = subscriber.permits.clone();
        let sending = async {
            let mut permit = subscriber.acquire_permit().await.unwrap();
            permit.release_if_slow();
            assert_eq!(permits.available_permits(), 0);
            permit.0.as_mut().unwrap().1 -= SEND_TIMEOUT;
            let kinds = vec![Kind::Update(update)];
            subscriber.send_all(kinds, &mut permit).await.unwrap();
            assert_eq!(permits.available_permits(), 1);
        };
        let taking = async {
            for _ in 0..3 {
                taken.recv().await.unwrap().unwrap();
            }
        };
        tokio::join!(sending, taking);
        let silent_ms = feed.list().0[0].silent_ms;
        assert!(u128::from(silent_ms) <= begun.elapsed().as_millis());
    }
}
