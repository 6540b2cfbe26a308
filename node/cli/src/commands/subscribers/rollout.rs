//! Waits until all subscribers use a version.
//!
//! A restart of a node, a relay or a subscriber takes the subscriber off the list for a moment. So a subscriber that was
//! seen once is behind until it reports the version, or the primary has forgotten it.

use super::{
    CommandError, Context, Exit, ListSubscribersResponse, LogPosition, Subscriber, pair, to_text,
    uses_all,
};
use super::{FETCH_MAX, fetch, is_connected};
use crate::commands::output::note;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The maximum number of lagging subscribers that a timeout error names.
const LISTED_MAX: usize = 10;

/// The last known state of each subscriber, by its id.
#[derive(Debug, Default)]
pub struct Rollout(BTreeMap<Bytes, Subscriber>);

impl Rollout {
    /// Lists the subscribers before a write, so that a caller who may not list them changes nothing.
    pub async fn begin(context: &Context) -> Result<Rollout, CommandError> {
        let listed = fetch(context, FETCH_MAX).await?.subscribers.into_iter();
        Ok(Rollout(
            listed.map(|it| (it.subscriber_id.clone(), it)).collect(),
        ))
    }

    /// Waits until all subscribers use `target` or a later version, and returns their number without the relays. `None`
    /// means the newest version.
    pub async fn wait(
        mut self,
        context: &Context,
        mut target: Option<LogPosition>,
        limit: Duration,
    ) -> Result<usize, CommandError> {
        let until = Instant::now() + limit;
        loop {
            let error = match fetch(context, FETCH_MAX).await {
                Ok(listed) => {
                    match self.observe(*target.get_or_insert(pair(listed.newest)), listed) {
                        Ok(0) => {
                            note!("warning: the namespace has no subscriber");
                            return Ok(0);
                        }
                        Ok(count) => return Ok(count),
                        Err(error) => error,
                    }
                }
                Err(error) if error.is_transient() => error,
                Err(error) => return Err(error),
            };
            if Instant::now() >= until {
                return Err(error);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn observe(
        &mut self,
        target: LogPosition,
        listed: ListSubscribersResponse,
    ) -> Result<usize, CommandError> {
        let unreachable = listed.unreachable_nodes.iter();
        let mut unknown: Vec<String> = unreachable
            .map(|node| format!("node {node} could not be asked"))
            .collect();
        unknown
            .extend((!listed.primary_answered).then(|| "the primary did not respond".to_string()));
        let rest = (listed.total as usize).saturating_sub(listed.subscribers.len());
        unknown.extend((rest > 0).then(|| format!("{rest} more are too many to look at")));

        let is_done = |it: &Subscriber| is_connected(it) && uses_all(it, target);
        // The primary lists a disconnected subscriber again until it forgets the subscriber.
        self.0.retain(|_, it| is_connected(it));
        for subscriber in listed.subscribers {
            if !self.0.get(&subscriber.subscriber_id).is_some_and(is_done) {
                self.0.insert(subscriber.subscriber_id.clone(), subscriber);
            }
        }
        let behind: Vec<&Subscriber> = self.0.values().filter(|it| !is_done(it)).collect();
        if behind.is_empty() && unknown.is_empty() {
            return Ok(self.0.values().filter(|it| !it.relay).count());
        }
        let why: Vec<String> = behind
            .iter()
            .copied()
            .take(LISTED_MAX)
            .map(describe)
            .chain(unknown)
            .collect();
        let what = format!("{} of {} do not use {target}", behind.len(), self.0.len());
        let todo = "look at `understudy subscribers list`, and wait again";
        Err(CommandError::new(Exit::Failed, what, why.join("; "), todo))
    }
}

fn describe(subscriber: &Subscriber) -> String {
    let name = to_text(subscriber.name.as_bytes());
    match subscriber.rejected.as_str() {
        _ if !is_connected(subscriber) => format!("{name} is away"),
        "" => format!("{name} uses {}", pair(subscriber.shows)),
        why => format!("{name} refuses it: {}", to_text(why.as_bytes())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_client::proto::v1::Pair;

    /// Each poll lists the one subscriber with its node and version, or does not list it. Version 2 is awaited.
    fn result_after(polls: &[Option<(u64, u64)>]) -> Option<usize> {
        let (mut rollout, mut result) = (Rollout::default(), None);
        for poll in polls {
            let subscriber = poll.map(|(node, version)| Subscriber {
                node,
                shows: Some(Pair { epoch: 1, version }),
                ..Subscriber::default()
            });
            let listed = ListSubscribersResponse {
                subscribers: subscriber.into_iter().collect(),
                primary_answered: true,
                ..ListSubscribersResponse::default()
            };
            result = rollout.observe(LogPosition::new(1, 2), listed).ok();
        }
        result
    }

    #[test]
    fn a_subscriber_is_behind_until_it_reports_the_version_or_is_removed() {
        let (old, new, away) = (Some((1, 1)), Some((1, 2)), Some((0, 0)));
        assert_eq!(result_after(&[old, None]), None);
        assert_eq!(result_after(&[away]), None);
        assert_eq!(result_after(&[old, None, new]), Some(1));
        assert_eq!(result_after(&[new, away]), Some(1));
        assert_eq!(result_after(&[old, away, None]), Some(0));
    }
}
