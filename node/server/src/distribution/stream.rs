//! One subscriber's stream: first what it lacks, then every change in its scope and what waits for consent, and an answer to each report.

use super::advance::Offer;
use super::begin::Role;
use super::feed::{News, Place};
use super::files::FileStream;
use super::messages::to_wire;
use super::parts::{in_parts, size_of};
use super::source::{Piece, Source};
use super::turn::Turn;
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
use understudy_ports::wire;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::REFUSAL_BYTES_MAX;
use understudy_proto::scope::Scope;
use understudy_proto::v1::subscribe_request::{Answer, Kind as Said, Report};
use understudy_proto::v1::subscribe_response::{Begun, Kind, Standing};
use understudy_proto::v1::{SubscribeRequest, SubscribeResponse};
use understudy_proto::{LogPosition, SubscriberId};
use understudy_protocol::feed::{Follower, SubscriberState};
use understudy_protocol::shard::subscriber_call::ConsentAnswer;

/// Who reported nothing for so long is gone. Reports come about every 5 s.
const SILENCE: Duration = Duration::from_secs(30);
/// How long a message may wait until it is taken, and who is slow may have its turn while others wait for theirs.
pub const TAKE_LIMIT: Duration = Duration::from_secs(30);
/// How long a server that has less than the subscriber may take to catch up, before another one is asked.
const BEHIND_LIMIT: Duration = Duration::from_secs(5);
/// How often who waits for its turn hears that the server is there.
const SIGN_EVERY: Duration = Duration::from_secs(4);
/// Each stream encodes what it sends for itself. Larger updates go out in turns, so that thousands of subscribers do not fill the memory.
const AT_ONCE_BYTES_MAX: usize = 16 * 1024;

/// Messages that wait for one subscriber.
const OUT_MAX: usize = 4;

pub type Out = mpsc::Sender<Result<SubscribeResponse, Status>>;

/// What a subscriber is sent.
pub type SubscribeOut = Pin<Box<dyn Stream<Item = Result<SubscribeResponse, Status>> + Send>>;

pub struct SubscriberStream {
    pub source: Arc<dyn Source>,
    pub place: Place,
    /// For those that are brought up to date by themselves.
    pub turns: Arc<Semaphore>,
    pub role: Role,
    pub scope: Scope,
    /// What it has, as it says itself.
    pub has: Option<SubscriberState>,
}

impl SubscriberStream {
    /// Serves it until it goes, or until `ends` says why it has to begin another stream.
    pub fn start(
        self,
        begun: Begun,
        said: Streaming<SubscribeRequest>,
        ends: impl Future<Output = Failure> + Send + 'static,
    ) -> SubscribeOut {
        let (out, stream) = mpsc::channel(OUT_MAX);
        let kind = Some(Kind::Begun(begun));
        // There is room for the first one.
        let _ = out.try_send(Ok(SubscribeResponse { kind }));
        tokio::spawn(async move {
            let ended = tokio::select! {
                ended = self.run(said, out.clone()) => ended,
                why = ends => Err(why),
            };
            if let Err(failure) = ended {
                let _ = timeout(TAKE_LIMIT, out.send(Err(failure.into()))).await;
            }
        });
        Box::pin(ReceiverStream::new(stream))
    }

    /// An error is what it is told at the end.
    async fn run(self, mut said: Streaming<SubscribeRequest>, out: Out) -> Result<(), Failure> {
        // Heard from now on, so that nothing is missed while it catches up.
        let mut news = self.place.feed.news.subscribe();
        self.place.feed.check_runs()?;
        let mut subscriber = Subscriber {
            follower: Follower::new(self.scope, self.has, self.role.into()),
            source: self.source,
            place: self.place,
            turns: self.turns,
            role: self.role,
            out: out.clone(),
            files: FileStream::default(),
            standing: None,
        };
        subscriber.catch_up().await?;
        let mut heard = Instant::now();
        let mut silence = pin!(sleep_until(heard + SILENCE));
        let mut gone = pin!(out.closed());
        loop {
            tokio::select! {
                next = news.recv() => {
                    let begun = Instant::now();
                    match next {
                        Ok(News::Advance(advance)) => match subscriber.follower.follow(&advance) {
                            Some(messages) => {
                                let told = to_wire(messages, subscriber.follower.scope());
                                subscriber.tell_news(told).await?;
                            }
                            None => subscriber.catch_up().await?,
                        },
                        Ok(News::End(failure)) => return Err(failure),
                        Err(RecvError::Lagged(_)) => subscriber.catch_up().await?,
                        Err(RecvError::Closed) => return Ok(()),
                    }
                    // Nobody listened to it meanwhile.
                    heard += begun.elapsed();
                }
                next = said.message() => match next {
                    Ok(Some(request)) => {
                        heard = Instant::now();
                        subscriber.hear(request)?;
                        if let Ok(room) = out.try_reserve() {
                            subscriber.stand(room);
                        }
                    }
                    Ok(None) | Err(_) => return Ok(()),
                },
                room = out.reserve(), if subscriber.standing.is_some() => {
                    let Ok(room) = room else { return Ok(()) };
                    subscriber.stand(room);
                }
                () = &mut silence => {
                    if heard.elapsed() >= SILENCE {
                        let why = "the subscriber reported nothing for 30 s";
                        return Err(Failure::no(Reason::DeadlinePassed, why));
                    }
                    silence.as_mut().reset(heard + SILENCE);
                }
                () = &mut gone => return Ok(()),
            }
        }
    }
}

struct Subscriber {
    follower: Follower<Offer>,
    source: Arc<dyn Source>,
    place: Place,
    turns: Arc<Semaphore>,
    role: Role,
    out: Out,
    files: FileStream,
    /// The answer to its last report, until there is room for it.
    standing: Option<Standing>,
}

impl Subscriber {
    // ---- what it is told

    async fn tell_news(&self, told: Vec<Kind>) -> Result<(), Failure> {
        if told.iter().map(size_of).sum::<usize>() <= AT_ONCE_BYTES_MAX {
            return self.tell(told, &mut Turn(None)).await;
        }
        let mut turn = self.turn().await?;
        self.tell(told, &mut turn).await?;
        self.taken(turn).await;
        Ok(())
    }

    /// Returns when all that was sent is on its way, because what stands behind it was asked for; or when it keeps others from their turn.
    /// Who takes nothing at all is found when more is sent.
    async fn taken(&self, turn: Turn) {
        let taken = async {
            let sign = SubscribeResponse { kind: None };
            if self.out.send(Ok(sign)).await.is_ok() {
                let _ = self.out.reserve_many(self.out.max_capacity()).await;
            }
        };
        if turn.0.is_some() && timeout(TAKE_LIMIT, taken).await.is_ok() {
            self.place.heard();
        }
    }

    async fn tell(&self, told: Vec<Kind>, turn: &mut Turn) -> Result<(), Failure> {
        for kind in told {
            let state = match &kind {
                Kind::Update(update) if !update.more => update.through,
                Kind::Settled(settled) if settled.taken => settled.through,
                _ => None,
            };
            match kind {
                Kind::Update(update) => {
                    for part in in_parts(update) {
                        self.all_taken(turn).await;
                        self.send(Kind::Update(part)).await?;
                        turn.pass_on_if_slow();
                    }
                }
                kind => self.send(kind).await?,
            }
            if state.is_some() {
                self.place.change(|subscriber| subscriber.sent = state);
            }
        }
        let through = Some(wire::log_position(self.follower.at()));
        self.place.change(|subscriber| subscriber.through = through);
        Ok(())
    }

    /// Sends what it lacks, in parts, as one state.
    async fn catch_up(&mut self) -> Result<(), Failure> {
        let mut behind_since = None;
        loop {
            if self.told_all().await? {
                return Ok(());
            }
            let since = *behind_since.get_or_insert_with(Instant::now);
            if since.elapsed() >= BEHIND_LIMIT {
                let why = match self.follower.has() {
                    Some(_) => "this server has less than the subscriber; ask another one",
                    None => {
                        "this server does not know whether it has the newest state; ask another one"
                    }
                };
                return Err(Failure::no(Reason::CopyBehind, why));
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// False: there is less here than the subscriber has.
    async fn told_all(&mut self) -> Result<bool, Failure> {
        let mut turn = self.turn().await?;
        let (scope, has) = (self.follower.scope(), self.follower.has());
        let mut lacking = self.source.lacking(scope, has);
        loop {
            let broke_off = || {
                let why = "the state was not taken in time, or could not be read to its end";
                Failure::no(Reason::DeadlinePassed, why)
            };
            self.all_taken(&turn).await;
            match lacking.recv().await.ok_or_else(broke_off)?? {
                Piece::Behind => return Ok(false),
                Piece::Part(update) => {
                    self.send(Kind::Update(update)).await?;
                    turn.pass_on_if_slow();
                }
                Piece::Last(update, waiting) => {
                    let (through, whole) = (wire::to_log_position(update.through), update.whole);
                    let offers = self.place.feed.offers();
                    let mut told = vec![Kind::Update(update)];
                    let follower = &mut self.follower;
                    let messages = follower.on_caught_up(through, whole, waiting, &offers);
                    told.extend(to_wire(messages, follower.scope()));
                    self.tell(told, &mut turn).await?;
                    self.taken(turn).await;
                    return Ok(true);
                }
            }
        }
    }

    /// Waits among those that are brought up to date by themselves. Without a word the subscriber would leave meanwhile.
    async fn turn(&self) -> Result<Turn, Failure> {
        let turn = self.turns.clone().acquire_owned();
        tokio::pin!(turn);
        loop {
            tokio::select! {
                turn = &mut turn => {
                    let turn = turn.map_err(|_| gone())?;
                    return Ok(Turn(Some((turn, Instant::now()))));
                }
                () = self.out.closed() => return Err(gone()),
                () = sleep(SIGN_EVERY) => {
                    // One that does not take it has something to read.
                    if self.out.try_send(Ok(SubscribeResponse { kind: None })).is_ok() {
                        self.place.heard();
                    }
                }
            }
        }
    }

    /// Of what is large one part at a time waits for a subscriber. Who is slow has a few there, and goes on without its turn.
    async fn all_taken(&self, turn: &Turn) {
        if turn.0.is_some() {
            let all_taken = self.out.reserve_many(self.out.max_capacity());
            let _ = timeout(TAKE_LIMIT, all_taken).await;
        }
    }

    async fn send(&self, kind: Kind) -> Result<(), Failure> {
        let message = Ok(SubscribeResponse { kind: Some(kind) });
        let message = match self.out.try_send(message) {
            Ok(()) => return Ok(()),
            Err(TrySendError::Closed(_)) => return Err(gone()),
            Err(TrySendError::Full(message)) => message,
        };
        match timeout(TAKE_LIMIT, self.out.send(message)).await {
            Ok(Ok(())) => {
                // It took something before: it is there, though nobody hears its reports at the moment.
                self.place.heard();
                Ok(())
            }
            Ok(Err(_)) => Err(gone()),
            Err(_) => {
                let why = "the subscriber did not take what it was sent for 30 s";
                Err(Failure::no(Reason::DeadlinePassed, why))
            }
        }
    }

    // ---- what it says

    fn hear(&mut self, request: SubscribeRequest) -> Result<(), Failure> {
        match request.kind {
            Some(Said::Report(report)) => {
                self.on_report(report);
                Ok(())
            }
            Some(Said::Answer(answer)) => self.on_answer(answer),
            Some(Said::Others(others)) if self.role == Role::Relay => self.place.on_others(others),
            Some(Said::Others(_)) => Err(Failure::field("others", "only a relay has others")),
            Some(Said::Want(want)) if self.follower.scope().holds(&want.key) => {
                self.files.want(want, &self.source, &self.out)
            }
            Some(Said::Want(_)) => Err(Failure::field("want.key", "a key in the scope")),
            Some(Said::Begin(_)) => Err(Failure::field("begin", "only the first message begins")),
            // Of a later version.
            None => Ok(()),
        }
    }

    fn on_report(&mut self, report: Report) {
        let tag = report.tag;
        if report.leaves {
            self.place.leave();
        }
        self.place.heard();
        self.place.change(|subscriber| {
            subscriber.has = report.has;
            subscriber.shows = report.shows;
            subscriber.rejected = cut(report.rejected);
        });
        let at = self.follower.at();
        self.standing = Some(Standing {
            tag,
            through: Some(wire::log_position(at)),
            age_ms: self.place.feed.age(at).map(|age| age.as_millis() as u64),
        });
    }

    /// Answers the last report, if that was not answered.
    fn stand(&mut self, room: mpsc::Permit<'_, Result<SubscribeResponse, Status>>) {
        if let Some(standing) = self.standing.take() {
            let kind = Some(Kind::Standing(standing));
            room.send(Ok(SubscribeResponse { kind }));
        }
    }

    /// What it says to an offer, or a relay for somebody else.
    fn on_answer(&mut self, answer: Answer) -> Result<(), Failure> {
        let update = wire::to_request_id(answer.update)?;
        let opened: LogPosition = wire::to_log_position(answer.opened);
        let own = self.place.id();
        let subscriber = match answer.subscriber_id.is_empty() {
            true => own,
            false => SubscriberId::from_slice(&answer.subscriber_id)
                .ok_or_else(|| Failure::field("answer.subscriber_id", "16 bytes, or none"))?,
        };
        if !self.follower.is_offered((update, opened)) {
            // It is decided by now; or the subscriber speaks of what it was never shown.
            return Ok(());
        }
        if subscriber == own {
            self.follower.on_answer((update, opened), answer.accepted);
        }
        let refusal = (!answer.accepted).then(|| cut(answer.reason));
        let is_consent = match self.role {
            Role::Silent => false,
            Role::Consents => true,
            // What it has on its disk itself is nobody's consent.
            Role::Relay => subscriber != own,
        };
        let answer = ConsentAnswer {
            subscriber,
            update,
            opened,
            refusal,
        };
        // Whoever was connected to a relay may be gone by now.
        if is_consent && !self.place.say(answer) && self.role != Role::Relay {
            let why = "a subscriber answers only for itself";
            return Err(Failure::field("answer.subscriber_id", why));
        }
        Ok(())
    }
}

/// Of a reason that is kept.
fn cut(mut reason: String) -> String {
    while reason.len() > REFUSAL_BYTES_MAX {
        reason.pop();
    }
    reason
}

/// Nobody is there to read it.
fn gone() -> Failure {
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
        fn lacking(
            &self,
            _: &Scope,
            _: Option<&SubscriberState>,
        ) -> mpsc::Receiver<Result<Piece, Failure>> {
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
    async fn who_takes_its_time_counts_as_there_and_lets_others_have_their_turn() {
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
            place: feed.enter(listed).unwrap(),
            turns: Arc::new(Semaphore::new(1)),
            role: Role::Silent,
            out,
            files: FileStream::default(),
            standing: None,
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
        let turns = subscriber.turns.clone();
        let telling = async {
            let mut turn = subscriber.turn().await.unwrap();
            turn.pass_on_if_slow();
            assert_eq!(turns.available_permits(), 0);
            turn.0.as_mut().unwrap().1 -= TAKE_LIMIT;
            let told = vec![Kind::Update(update)];
            subscriber.tell(told, &mut turn).await.unwrap();
            assert_eq!(turns.available_permits(), 1);
        };
        let taking = async {
            for _ in 0..3 {
                taken.recv().await.unwrap().unwrap();
            }
        };
        tokio::join!(telling, taking);
        let silent_ms = feed.list().0[0].silent_ms;
        assert!(u128::from(silent_ms) <= begun.elapsed().as_millis());
    }
}
