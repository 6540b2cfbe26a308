//! Converts the messages of *consent*. A write to a distribution can wait until the subscribers accept it, and is an
//! *open update* meanwhile. The server *offers* the update to each subscriber, which votes with an `Answer`. A node
//! forwards each message of a subscriber to the primary as a `Word`, and gets a `Reply`.

use super::failure::stream_failure;
use super::ids::{log_position, request_id, subscriber_id, to_log_position, to_request_id};
use super::objects::value;
use bytes::Bytes;
use std::collections::HashMap;
use understudy_proto::failure::Failure;
use understudy_proto::limits::{CONSENT_MS_MAX, REFUSALS_TOLD_MAX, SUBSCRIBERS_MAX};
use understudy_proto::scope::Scope;
use understudy_proto::v1::subscribe_request::Answer;
use understudy_proto::v1::tell_request::word::Kind;
use understudy_proto::v1::tell_request::{Join, Word};
use understudy_proto::v1::tell_response::Reply;
use understudy_proto::{SubscriberId, v1};
use understudy_protocol::consent::{Consent, NewState, Subscriber};
use understudy_protocol::shard::subscriber_call::{
    ConsentAnswer, DistributionReport, OpenReport, SubscriberReply, SubscriberRequest,
};
use understudy_protocol::time::Duration;

fn to_id(field: &str, bytes: &[u8]) -> Result<SubscriberId, Failure> {
    SubscriberId::from_slice(bytes)
        .ok_or_else(|| Failure::field(field, "a subscriber id has 16 bytes"))
}

/// Returns the consent that the request requires, if any.
pub fn to_consent(request: &v1::ExecuteRequest) -> Result<Option<Consent>, Failure> {
    let (ms, willing) = (u64::from(request.consent_ms), request.consent_willing);
    if ms == 0 {
        return match willing {
            true => Err(Failure::field("consent_willing", "goes with consent_ms")),
            false => Ok(None),
        };
    }
    if ms > CONSENT_MS_MAX {
        let why = format!("at most {CONSENT_MS_MAX}");
        return Err(Failure::field("consent_ms", why));
    }
    if request.resolves.is_some() {
        let why = "the resolution of a conflict cannot require consent";
        return Err(Failure::field("consent_ms", why));
    }
    let is_expire = |op: &v1::Op| matches!(op.kind, Some(v1::op::Kind::Expire(_)));
    if request.ops.iter().any(is_expire) {
        let why = "a request that changes a time to live cannot require consent";
        return Err(Failure::field("consent_ms", why));
    }
    Ok(Some(Consent {
        time: Duration::from_millis(ms),
        willing,
    }))
}

/// Converts the state that an open update would give an object. The object has no log positions until the update takes
/// effect.
pub fn offer_object(key: &Bytes, state: NewState) -> Option<v1::Object> {
    let components = state?.into_iter().map(|(name, data)| v1::Component {
        name,
        value: Some(value(&data)),
        pair: None,
    });
    Some(v1::Object {
        key: key.clone(),
        pair: None,
        components: components.collect(),
        expires_at_ms: None,
        ttl_ms: None,
    })
}

/// Converts the updates that wait for consent, with the names of the subscribers that have not accepted them.
pub fn open_updates(report: &DistributionReport) -> Vec<v1::OpenUpdate> {
    let names = report.subscribers.iter();
    let names: HashMap<SubscriberId, &str> = match report.open.is_empty() {
        true => HashMap::new(),
        false => names
            .map(|known| (known.id, known.subscriber.name.as_str()))
            .collect(),
    };
    let open = report.open.iter();
    open.map(|open| open_update(open, &names)).collect()
}

fn open_update(open: &OpenReport, names: &HashMap<SubscriberId, &str>) -> v1::OpenUpdate {
    let refused = open.refused.iter().map(|(id, why)| (*id, why.as_str()));
    let silent = open.waits_for.iter().map(|id| (*id, ""));
    let missing = refused.chain(silent).take(REFUSALS_TOLD_MAX);
    let missing = missing.map(|(id, reason)| v1::Refusal {
        subscriber_id: subscriber_id(id),
        name: names.get(&id).copied().unwrap_or_default().to_string(),
        reason: reason.to_string(),
    });
    v1::OpenUpdate {
        request_id: Some(request_id(open.update)),
        opened: Some(log_position(open.opened)),
        left_ms: u32::try_from(open.time_left.as_millis()).unwrap_or(u32::MAX),
        willing: open.consent.willing,
        asked: open.consulted as u32,
        accepted: open.accepted as u32,
        missing: missing.collect(),
    }
}

// ---- Messages to the primary

pub fn to_subscriber_request(word: Word) -> Result<SubscriberRequest, Failure> {
    let kind = word.kind;
    let kind =
        kind.ok_or_else(|| Failure::field("words.kind", "each entry of words needs a kind"))?;
    Ok(match kind {
        Kind::Join(join) => to_join(join)?,
        Kind::Renew(renew) => {
            let ids = renew.subscriber_ids;
            if ids.len() > SUBSCRIBERS_MAX {
                let (field, count) = ("words.renew.subscriber_ids", ids.len());
                return Err(Failure::too_large(field, count, SUBSCRIBERS_MAX));
            }
            let ids = ids.iter().map(|id| to_id("words.renew.subscriber_ids", id));
            SubscriberRequest::Renew(ids.collect::<Result<_, _>>()?)
        }
        Kind::Leave(id) => SubscriberRequest::Leave(to_id("words.leave", &id)?),
        Kind::Answer(answer) => SubscriberRequest::Answer(ConsentAnswer {
            subscriber: to_id("words.answer.subscriber_id", &answer.subscriber_id)?,
            update: to_request_id(answer.update)?,
            opened: to_log_position(answer.opened),
            refusal: (!answer.accepted).then_some(answer.reason),
        }),
        Kind::Cancel(update) => SubscriberRequest::Cancel(to_request_id(Some(update))?),
    })
}

fn to_join(join: Join) -> Result<SubscriberRequest, Failure> {
    let id = to_id("words.join.subscriber_id", &join.subscriber_id)?;
    let subscriber = Subscriber {
        name: join.name,
        scope: Scope::new(join.scope)?,
        keep: Duration::from_millis(join.keep_ms.into()),
    };
    subscriber.check()?;
    Ok(SubscriberRequest::Subscribe(id, subscriber))
}

/// Converts a subscriber's vote into the message with which a node forwards it.
pub fn vote_message(answer: &ConsentAnswer) -> Kind {
    let refusal = answer.refusal.clone();
    let answer = Answer {
        subscriber_id: subscriber_id(answer.subscriber),
        update: Some(request_id(answer.update)),
        opened: Some(log_position(answer.opened)),
        accepted: refusal.is_none(),
        reason: refusal.unwrap_or_default(),
    };
    Kind::Answer(answer)
}

pub fn reply(answer: Result<SubscriberReply, Failure>) -> Reply {
    match answer {
        Ok(SubscriberReply::Subscribed(since)) => Reply {
            since: Some(log_position(since)),
            ..Reply::default()
        },
        Ok(SubscriberReply::Renewed { unknown }) => Reply {
            unknown: unknown.into_iter().map(subscriber_id).collect(),
            ..Reply::default()
        },
        Ok(SubscriberReply::Done) => Reply::default(),
        Err(failure) => Reply {
            refused: Some(stream_failure(failure)),
            ..Reply::default()
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::LogPosition;
    use understudy_proto::{ClientId, RequestId, Sequence};

    #[test]
    fn a_vote_round_trips_through_its_message() {
        for refusal in [None, Some("no such port".to_string())] {
            let answer = ConsentAnswer {
                subscriber: SubscriberId(7),
                update: RequestId {
                    client: ClientId(1),
                    sequence: Sequence(2),
                },
                opened: LogPosition::new(3, 4),
                refusal,
            };
            let kind = Some(vote_message(&answer));
            let decoded = to_subscriber_request(Word { kind });
            assert_eq!(decoded, Ok(SubscriberRequest::Answer(answer)));
        }
    }

    #[test]
    fn the_time_for_consent_is_bounded_and_conflicts_need_none() {
        let consent_of = |consent_ms, consent_willing, resolves: bool| {
            let request = v1::ExecuteRequest {
                consent_ms,
                consent_willing,
                resolves: resolves.then(v1::Resolution::default),
                ..v1::ExecuteRequest::default()
            };
            to_consent(&request).map(|consent| consent.map(|consent| consent.time.as_millis()))
        };
        assert_eq!(consent_of(0, false, true), Ok(None));
        assert_eq!(consent_of(5, true, false), Ok(Some(5)));
        for (ms, willing, resolves, field) in [
            (0, true, false, "consent_willing"),
            (CONSENT_MS_MAX as u32 + 1, false, false, "consent_ms"),
            (5, false, true, "consent_ms"),
        ] {
            let refused = consent_of(ms, willing, resolves).unwrap_err();
            assert_eq!(refused.metadata["field"], field);
        }
    }
}
