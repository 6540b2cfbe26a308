//! Scenario commands that play the shard's subscribers. An open update is a write that waits for the subscribers'
//! consent. These subscribers follow no log, so the scenario itself names the open updates that they respond to.

use super::command::{Args, Parsed, position, request_id};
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
    /// Handles `subscribe n1 s1 scope=a,b keep=60000`.
    pub(super) fn subscribe(&mut self, args: &mut Args) -> Parsed<()> {
        let node = args.next_node()?;
        let name = args.next("a subscriber, such as s1,")?;
        let id = subscriber(name)?;
        let scope = args.option("scope").ok_or("scope= is missing")?;
        let prefixes = scope
            .split(',')
            .map(|prefix| Bytes::from(prefix.to_string()));
        let keep = args.number_option("keep")?.unwrap_or(60_000);
        let entry = Subscriber {
            name: name.to_string(),
            scope: Scope::new(prefixes).map_err(|failure| failure.to_string())?,
            keep: Duration::from_millis(keep),
        };
        self.send_subscriber_request(node, name, SubscriberRequest::Subscribe(id, entry))
    }

    /// Handles `renew n1 s1 s2`.
    pub(super) fn renew(&mut self, args: &mut Args) -> Parsed<()> {
        let node = args.next_node()?;
        let mut ids = Vec::new();
        while let Ok(name) = args.next("") {
            ids.push(subscriber(name)?);
        }
        self.send_subscriber_request(node, "who renews", SubscriberRequest::Renew(ids))
    }

    pub(super) fn leave(&mut self, args: &mut Args) -> Parsed<()> {
        let node = args.next_node()?;
        let name = args.next("a subscriber, such as s1,")?;
        self.send_subscriber_request(node, name, SubscriberRequest::Leave(subscriber(name)?))
    }

    /// Handles `consent n1 s1 c1:5@1.4`, for the update c1:5 that record 1.4 opened. With `refuses=REASON` the
    /// subscriber declines.
    pub(super) fn consent(&mut self, args: &mut Args) -> Parsed<()> {
        let node = args.next_node()?;
        let name = args.next("a subscriber, such as s1,")?;
        let subscriber = subscriber(name)?;
        let update = args.next("an update, such as c1:5@1.4,")?;
        let (id, opened) = update
            .split_once('@')
            .ok_or("an update is written as c1:5@1.4")?;
        let refusal = args.option("refuses").map(str::to_string);
        let (update, opened) = (request_id(id)?, position(opened)?);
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
        self.send_subscriber_request(node, name, SubscriberRequest::Answer(answer))
    }

    pub(super) fn cancel(&mut self, args: &mut Args) -> Parsed<()> {
        let node = args.next_node()?;
        let update = request_id(args.next("a request id, such as c1:5,")?)?;
        self.send_subscriber_request(node, "who cancels", SubscriberRequest::Cancel(update))
    }

    fn send_subscriber_request(
        &mut self,
        node: understudy_proto::NodeId,
        name: &str,
        request: SubscriberRequest,
    ) -> Parsed<()> {
        self.log(format!(
            "n{node} hears of {name}: {}",
            trace::subscriber_request(&request)
        ));
        let caller = self.call(name.to_string(), None);
        self.step(node, Input::Subscriber(SubscriberCall { caller, request }))
    }
}

/// Returns the key under which a subscriber such as `s3` is stored.
pub(super) fn key_of(text: &str) -> Parsed<Bytes> {
    subscriber(text).map(subscriber_key)
}

/// Parses a subscriber name, such as `s3`.
fn subscriber(text: &str) -> Parsed<SubscriberId> {
    let digits = text
        .strip_prefix('s')
        .and_then(|digits| digits.parse().ok());
    digits
        .map(SubscriberId)
        .ok_or_else(|| format!("'{text}' is no subscriber, such as s1"))
}
