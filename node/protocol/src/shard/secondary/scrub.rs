//! The follower's side of a *scrub*: compares its objects with a page of the primary's, once its disk has reached the
//! page's log position.

use super::subscription::{Phase, Subscription};
use crate::shard::effect::Effect;
use crate::shard::local::scrub::{digest, read_page};
use crate::shard::message::{Message, Scrub, ScrubEntry, Scrubbed};
use crate::shard::step::Step;
use crate::store::StoreError;
use bytes::Bytes;
use understudy_proto::limits::{SCRUB_PAGE_BYTES, SCRUB_PAGES_MAX};

/// The pages that wait to be compared.
#[derive(Debug, Default)]
pub struct ScrubQueue {
    pages: Vec<Scrub>,
}

impl ScrubQueue {
    pub fn push(&mut self, scrub: Scrub) {
        if self.pages.len() < SCRUB_PAGES_MAX {
            self.pages.push(scrub);
        }
    }

    /// Responds to the requests whose log position the follower has reached.
    pub fn answer(
        &mut self,
        step: &mut Step<'_>,
        subscription: &Subscription,
    ) -> Result<(), StoreError> {
        let stream = subscription.stream();
        self.pages.retain(|scrub| scrub.stream == stream);
        let is_stable = !step.local.is_staging() && !step.local.is_switching();
        if subscription.phase() != Phase::Streaming || !is_stable {
            return Ok(());
        }
        let is_due = |scrub: &mut Scrub| scrub.at <= step.local.visible();
        for scrub in self.pages.extract_if(.., is_due) {
            let (to, message) = (
                subscription.primary(),
                Message::Scrubbed(compare(step, scrub)?),
            );
            step.out.push(Effect::Send { to, message });
        }
        Ok(())
    }
}

fn compare(step: &Step<'_>, scrub: Scrub) -> Result<Scrubbed, StoreError> {
    let inside = |key: &Bytes| scrub.last.as_ref().is_none_or(|last| key <= last);
    let (mut entries, mut bytes): (Vec<ScrubEntry>, usize) = (Vec::new(), 0);
    let mut after = scrub.after.clone();
    // A follower with extra keys in the range lists at most one and a half pages.
    let more = loop {
        let page = read_page(
            step.local,
            step.context,
            after.as_deref(),
            SCRUB_PAGE_BYTES / 2,
        )?;
        let end = page.done || page.items.last().is_none_or(|(it, _)| !inside(&it.key));
        for (entry, size) in page.items.into_iter().filter(|(it, _)| inside(&it.key)) {
            bytes += size;
            entries.push(entry);
        }
        after = entries.last().map(|entry| entry.key.clone());
        if end || bytes >= SCRUB_PAGE_BYTES * 3 / 2 {
            break !end;
        }
    };
    let same = !more && digest(&entries) == scrub.digest;
    Ok(Scrubbed {
        epoch: scrub.epoch,
        stream: scrub.stream,
        copy: step.local.id(),
        number: scrub.number,
        at: step.local.objects_upto(),
        same,
        more,
        entries: if same { Vec::new() } else { entries },
    })
}
