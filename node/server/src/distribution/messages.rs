//! The wire form of the messages that a [`Follower`](understudy_protocol::feed::Follower) computes for one subscriber.
//! An *offer* asks for consent to an update, and `Settled` reports whether that update was applied (`taken`).

use super::advance::Offer;
use understudy_proto::scope::Scope;
use understudy_proto::v1::Object;
use understudy_proto::v1::subscribe_response::{Kind, Settled, Update};
use understudy_protocol::feed::Message;
use understudy_wire as wire;

/// Converts the messages. Offers are limited to `scope`, the subscriber's scope.
pub fn to_wire(messages: Vec<Message<Object, Offer>>, scope: &Scope) -> Vec<Kind> {
    let convert = |message: Message<Object, Offer>| match message {
        Message::Delta(delta) => Some(Kind::Update(Update {
            through: Some(wire::log_position(delta.through)),
            objects: delta.objects.into_iter().map(|(_, it)| it).collect(),
            deleted: delta.deleted,
            ..Update::default()
        })),
        Message::Offer(offer) => offer.within(scope).map(Kind::Offer),
        Message::Settled {
            name,
            applied_at: taken,
        } => Some(Kind::Settled(Settled {
            update: Some(wire::request_id(name.0)),
            opened: Some(wire::log_position(name.1)),
            through: taken.map(wire::log_position),
            taken: taken.is_some(),
        })),
    };
    messages.into_iter().filter_map(convert).collect()
}
