//! Fetches many pages of a long list at once, and joins them into one.
//!
//! The leader sends all pages of an answer back to back, so their number has to suit the path. Otherwise they
//! would delay or displace the replies that renew leases. The number doubles while answers arrive quickly, and
//! halves when one is late or incomplete. Only one of a node's lists at a time asks for more than one page.

use crate::base::{Duration, Instant};
use crate::locks::call::PagePart;
use crate::locks::key::Key;
use crate::locks::list::LockPage;
use crate::locks::numbers::RequestNumber;
use crate::locks::runs::RunRecord;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

const FIRST_SIZE: u8 = 8;
/// About 110 kB, which fits into a socket's buffer.
const MAX_SIZE: u8 = 128;
/// The least value of [`Pager::max_delay`].
const MIN_DELAY: Duration = Duration::from_millis(25);
/// How long what is known about the path stays valid.
const MEMORY: Duration = Duration::from_secs(1);

/// One page of a list, or several that were joined.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Page {
    Locks(LockPage),
    Runs(Vec<(Key, RunRecord)>),
}

impl Page {
    fn append(&mut self, next: Self) {
        match (self, next) {
            (Self::Locks(page), Self::Locks(mut next)) => {
                page.rows.append(&mut next.rows);
                page.next = next.next;
            }
            (Self::Runs(runs), Self::Runs(mut next)) => runs.append(&mut next),
            _ => debug_assert!(false, "a list takes only pages of its own kind"),
        }
    }
}

/// The pages of one answer that have arrived.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Fetch {
    request: RequestNumber,
    sent_at: Instant,
    answer: Option<u32>,
    pages: BTreeMap<u8, Page>,
    /// The number of pages in the answer, once its last one has arrived.
    count: Option<usize>,
}

impl Fetch {
    fn add(&mut self, page: Page, part: PagePart) {
        // The network may have duplicated the call. Pages of different answers do not fit together.
        if *self.answer.get_or_insert(part.answer) != part.answer {
            return;
        }

        self.pages.insert(part.index, page);
        if !part.has_more {
            self.count = Some(usize::from(part.index) + 1);
        }
    }

    /// Joins the pages up to the first one that is missing.
    fn join(mut self) -> Option<Page> {
        let mut joined = self.pages.remove(&0)?;
        for page in (1..=u8::MAX).map_while(|index| self.pages.remove(&index)) {
            joined.append(page);
        }
        Some(joined)
    }
}

/// Decides how many pages to ask for, and collects them.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub(super) struct Pager {
    fetch: Option<Fetch>,
    /// The number of pages to ask for.
    size: u8,
    /// The shortest time that a page has recently taken.
    fastest: Duration,
    /// When `size` and `fastest` are out of date.
    valid_until: Instant,
}

impl Pager {
    /// Returns how much longer than a single page an answer may take, and how long to wait for its next page. A long
    /// path varies more.
    pub(super) fn max_delay(&self) -> Duration {
        MIN_DELAY.max(self.fastest)
    }

    /// Returns how many pages to ask for in the first call of a list that continues an earlier one.
    pub(super) fn begin(&mut self, now: Instant, request: RequestNumber) -> u8 {
        if self.fetch.is_some() {
            return 1;
        }

        if now >= self.valid_until {
            self.size = FIRST_SIZE;
        }
        self.fetch = Some(Fetch {
            request,
            sent_at: now,
            answer: None,
            pages: BTreeMap::new(),
            count: None,
        });
        self.size
    }

    /// Handles a page for a list that was requested at `requested_at`. Returns the list's result once it is
    /// complete.
    pub(super) fn on_page(
        &mut self,
        now: Instant,
        request: RequestNumber,
        requested_at: Instant,
        page: Page,
        part: PagePart,
    ) -> Option<Page> {
        let is_fresh_start = self.fetch.is_none() && now >= self.valid_until;
        if is_fresh_start || now - requested_at < self.fastest {
            self.fastest = now - requested_at;
        }

        let max_delay = self.max_delay();
        let Some(fetch) = self.fetch.as_mut().filter(|fetch| fetch.request == request) else {
            return (part.index == 0).then_some(page);
        };
        fetch.add(page, part);
        if fetch.count != Some(fetch.pages.len()) {
            return None;
        }

        let delay = (now - fetch.sent_at).saturating_sub(self.fastest);
        if delay > max_delay {
            self.size = self.size.div_ceil(2);
        } else if delay < max_delay / 2 && fetch.pages.len() == usize::from(self.size) {
            self.size = self.size.saturating_mul(2).min(MAX_SIZE);
        }
        self.end(now, request)
    }

    pub(super) fn has_last_page(&self) -> bool {
        self.fetch.as_ref().is_some_and(|fetch| fetch.count.is_some())
    }

    /// Stops waiting for the missing pages of a list. Returns the pages before the first gap.
    pub(super) fn give_up(&mut self, now: Instant, request: RequestNumber) -> Option<Page> {
        if self.fetch.as_ref()?.request == request {
            self.size = self.size.div_ceil(2);
        }
        self.end(now, request)
    }

    fn end(&mut self, now: Instant, request: RequestNumber) -> Option<Page> {
        let fetch = self.fetch.take_if(|fetch| fetch.request == request)?;
        self.valid_until = now + MEMORY;
        fetch.join()
    }

    /// Discards the pages of a list that has ended.
    pub(super) fn forget(&mut self, request: RequestNumber) {
        self.fetch.take_if(|fetch| fetch.request == request);
    }
}
