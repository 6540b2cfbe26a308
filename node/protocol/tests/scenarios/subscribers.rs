//! Subscribers of the shard, as the file has them speak to a primary. They follow no log here: the file knows what was opened.

use super::command::{Parsed, Words, pair, request_id};
use super::trace;
use super::world::World;
use bytes::Bytes;
use understudy_proto::SubscriberId;
use understudy_proto::scope::Scope;
use understudy_protocol::consent::{Subscriber, subscriber_key};
use understudy_protocol::shard::effect::{Input, SubscriberCall};
use understudy_protocol::shard::subscriber_call::{ConsentAnswer, SubscriberRequest};
use understudy_protocol::time::Duration;

impl World {
    /// `subscribe n1 s1 scope=a,b keep=60000`.
    pub(super) fn subscribe(&mut self, words: &mut Words) -> Parsed<()> {
        let node = words.next_node()?;
        let name = words.next("a subscriber, such as s1,")?;
        let id = subscriber(name)?;
        let scope = words.option("scope").ok_or("scope= is missing")?;
        let prefixes = scope
            .split(',')
            .map(|prefix| Bytes::from(prefix.to_string()));
        let keep = words.number_option("keep")?.unwrap_or(60_000);
        let known = Subscriber {
            name: name.to_string(),
            scope: Scope::new(prefixes).map_err(|failure| failure.to_string())?,
            keep: Duration::from_millis(keep),
        };
        self.say_of(node, name, SubscriberRequest::Subscribe(id, known))
    }

    /// `renew n1 s1 s2`.
    pub(super) fn renew(&mut self, words: &mut Words) -> Parsed<()> {
        let node = words.next_node()?;
        let mut ids = Vec::new();
        while let Ok(name) = words.next("") {
            ids.push(subscriber(name)?);
        }
        self.say_of(node, "who renews", SubscriberRequest::Renew(ids))
    }

    pub(super) fn leave(&mut self, words: &mut Words) -> Parsed<()> {
        let node = words.next_node()?;
        let name = words.next("a subscriber, such as s1,")?;
        self.say_of(node, name, SubscriberRequest::Leave(subscriber(name)?))
    }

    /// `consent n1 s1 c1:5@1.4`, for the update c1:5 that 1.4 opened. With `refuses=REASON` it declines.
    pub(super) fn consent(&mut self, words: &mut Words) -> Parsed<()> {
        let node = words.next_node()?;
        let name = words.next("a subscriber, such as s1,")?;
        let subscriber = subscriber(name)?;
        let update = words.next("an update, such as c1:5@1.4,")?;
        let (id, opened) = update
            .split_once('@')
            .ok_or("an update is written as c1:5@1.4")?;
        let refusal = words.option("refuses").map(str::to_string);
        let (update, opened) = (request_id(id)?, pair(opened)?);
        if refusal.is_none() {
            self.invariants
                .on_accepted(super::machine::SHARD, opened, subscriber);
        }
        let answer = ConsentAnswer {
            subscriber,
            update,
            opened,
            refusal,
        };
        self.say_of(node, name, SubscriberRequest::Answer(answer))
    }

    pub(super) fn cancel(&mut self, words: &mut Words) -> Parsed<()> {
        let node = words.next_node()?;
        let update = request_id(words.next("a request id, such as c1:5,")?)?;
        self.say_of(node, "who cancels", SubscriberRequest::Cancel(update))
    }

    fn say_of(
        &mut self,
        node: understudy_proto::NodeId,
        name: &str,
        asks: SubscriberRequest,
    ) -> Parsed<()> {
        self.say(format!("n{node} hears of {name}: {}", trace::asks(&asks)));
        let caller = self.call(name.to_string(), None);
        self.step(node, Input::Subscriber(SubscriberCall { caller, asks }))
    }
}

/// Under which the subscriber `s3` is kept.
pub(super) fn key_of(text: &str) -> Parsed<Bytes> {
    subscriber(text).map(subscriber_key)
}

/// `s3`.
fn subscriber(text: &str) -> Parsed<SubscriberId> {
    let digits = text
        .strip_prefix('s')
        .and_then(|digits| digits.parse().ok());
    digits
        .map(SubscriberId)
        .ok_or_else(|| format!("'{text}' is no subscriber, such as s1"))
}
