//! The application reading a group's messages over REST, while the log is trimmed and gateways fail. Each
//! page comes from a random gateway. The pages together must be a run of the group's messages without a gap.

use oncewire_protocol::hub::{HistoryPage, PageError, PageReader, PageStart};
use oncewire_protocol::log::{Offset, Position, Time};
use oncewire_protocol::wire::GroupName;

use super::{Link, RESULTS, ROOMS, Workload, group};
use crate::Failure;
use crate::coverage::Path;
use crate::heal::Stage;
use crate::log::EPOCH;
use crate::node::HubLocation;
use crate::oracle::history::Entry;
use crate::oracle::{Content, Oracle};
use crate::rules::LONG_SECONDS;
use crate::world::World;

#[derive(Default)]
pub struct Pager {
    listing: Option<Listing>,
}

/// A series of pages.
struct Listing {
    group: GroupName,
    start: PageStart,
    next: PageStart,
    /// The messages of the pages so far.
    messages: Vec<Content>,
    /// The highest `first` of those pages.
    first: Offset,
    /// The latest time by which a page has judged time-to-live.
    now: Time,
    /// The last offset of the log when the listing began.
    began_at: Offset,
    request: Option<Request>,
}

/// The request for one page.
struct Request {
    at: HubLocation,
    process: u64,
    /// The last offset of the log when the request arrived. The gateway must apply it first.
    barrier: Offset,
    reader: Option<PageReader>,
    /// The start of the scan that was planned in an earlier action.
    scan: Option<Offset>,
    /// The time at which that scan gets its turn. A long wait lets a trim overtake it.
    scan_at_us: u64,
}

impl Listing {
    fn draw(world: &mut World, hub: usize) -> Self {
        let group = group(
            world
                .random
                .pick(&[ROOMS[0], ROOMS[1], "g0", "g1", "jobs", RESULTS]),
        );
        let Oracle {
            last_offset, time, ..
        } = world.hubs[hub].oracle;
        let back = world.random.pick(&[0, 10, 100, 1_000]);
        let start = match world.random.below(3) {
            0 => PageStart::After(Position::new(
                EPOCH,
                Offset(last_offset.0.saturating_sub(back)),
            )),
            1 => PageStart::Since(Time(time.0.saturating_sub(30 * back))),
            _ => PageStart::Last(world.random.pick(&[1, 5, 50])),
        };
        let messages = Vec::new();
        let first = Offset(0);
        let now = Time(0);
        Self {
            group,
            start,
            next: start,
            messages,
            first,
            now,
            began_at: last_offset,
            request: None,
        }
    }

    /// Continues the current page. Returns `None` until it is complete.
    fn advance(&mut self, world: &mut World, hub: usize) -> Option<Result<HistoryPage, PageError>> {
        self.request
            .take_if(|request| world.nodes[request.at.node].process != request.process);
        let request = self.request.get_or_insert_with(|| {
            let at = HubLocation {
                node: world.random_node(),
                hub,
            };
            let barrier = world.hubs[hub].oracle.last_offset;
            Request {
                at,
                process: world.nodes[at.node].process,
                barrier,
                reader: None,
                scan: None,
                scan_at_us: 0,
            }
        });
        let log = &world.hubs[hub].log;
        let now = world.hub_time(request.at);
        let fold = world.nodes[request.at].hub()?;
        if !fold.is_live()
            || fold.applied_offset() < Some(request.barrier)
            || world.now_us < request.scan_at_us
        {
            return None;
        }
        let reader = request.reader.get_or_insert_with(|| {
            self.now = self.now.max(now);
            PageReader::new(
                self.group.clone(),
                self.next,
                world.random.pick(&[1, 4, 100, 100]),
                EPOCH,
                now,
            )
        });
        let path = request.scan.take().map(|from| {
            let index = from
                .0
                .checked_sub(1)
                .map_or(0, |before| log.index_after(Offset(before)));
            if index < log.first_index() {
                reader.on_trimmed(log.offset_at(log.first_index()).unwrap_or(log.end()));
                return Path::PageOvertaken;
            }
            _ = log
                .read(index, log.durable_count())
                .iter()
                .all(|(offset, record)| reader.read(*offset, record));
            Path::PageScanned
        });
        let plan = fold.plan_page(reader);
        path.into_iter().for_each(|path| world.cover(path));
        if let Ok(Some(from)) = plan {
            request.scan = Some(from);
            request.scan_at_us = world.now_us + world.random.pick(&[0, 0, 8_000_000]);
            return None;
        }
        let reader = self.request.take()?.reader?;
        Some(plan.map(|_| reader.finish()))
    }

    /// Checks the messages so far. `end` is set if the listing is complete.
    fn check(&self, oracle: &Oracle, end: Option<Offset>) -> Result<(), &'static str> {
        let all: Vec<&Entry> = oracle.history.of(&self.group).collect();
        let index_of = |content: &Content| {
            let is_it = |entry: &&Entry| {
                let revision = Some(entry.delivery.offset.0);
                content.revision == revision
                    && *content
                        == Content {
                            revision,
                            ..entry.delivery.content.clone()
                        }
            };
            all.iter()
                .position(is_it)
                .ok_or("a message was never published")
        };
        let listed = self
            .messages
            .iter()
            .map(index_of)
            .collect::<Result<Vec<_>, _>>()?;
        if !listed.is_sorted_by(|earlier, later| earlier < later) {
            return Err("a message is repeated or out of order");
        }
        let oldest = listed.first().copied();
        let is_deleted = |deleted_at: &Offset| {
            oldest.is_some_and(|index| all[index].delivery.offset < *deleted_at)
        };
        if oracle
            .deletions
            .get(&self.group)
            .filter(|at| **at <= self.began_at)
            .is_some_and(is_deleted)
        {
            return Err("a message was deleted before");
        }
        // One of the last messages may expire before its page is read.
        let is_counted =
            |index: &usize| listed.contains(index) || all[*index].delivery.expires_at.is_some();
        let is_in_range = |index: usize| {
            let Entry {
                delivery,
                published_at,
                ..
            } = all[index];
            let is_kept = delivery.offset > self.first;
            oldest.is_some_and(|oldest| index >= oldest)
                || match self.start {
                    PageStart::After(position) => Some(delivery.offset) > position.offset_in(EPOCH),
                    PageStart::Since(since) => is_kept && *published_at >= since,
                    PageStart::Last(count) => {
                        is_kept
                            && end.is_some()
                            && (index + 1..all.len()).filter(is_counted).count() < count as usize
                    }
                    PageStart::Continue(_) => false,
                }
        };
        let is_due = |index: &usize| {
            let delivery = &all[*index].delivery;
            (Some(index) < listed.last() || Some(delivery.offset) <= end)
                && delivery.expires_at.is_none_or(|expiry| expiry > self.now)
        };
        if (0..all.len())
            .filter(is_due)
            .any(|index| is_in_range(index) && listed.binary_search(&index).is_err())
        {
            return Err("a message is missing");
        }
        let has_too_many = match self.start {
            PageStart::After(position) => oldest
                .is_some_and(|index| Some(all[index].delivery.offset) <= position.offset_in(EPOCH)),
            PageStart::Since(since) => oldest.is_some_and(|index| all[index].published_at < since),
            PageStart::Last(count) => listed.len() > count as usize,
            PageStart::Continue(_) => false,
        };
        if has_too_many {
            Err("a message is before the start")
        } else {
            Ok(())
        }
    }

    /// Returns true if the retained log has everything after the listing's position.
    fn is_retained(&self, oracle: &Oracle) -> bool {
        let PageStart::After(position) = self.start else {
            return false;
        };
        let after = position.offset_in(EPOCH);
        oracle
            .rules
            .log_retention
            .is_some_and(|rule| rule.seconds == LONG_SECONDS)
            && after
                >= oracle
                    .subscriptions
                    .log_start
                    .max(oracle.configured_at)
                    .max(oracle.deletions.get(&self.group).copied())
    }
}

impl Workload for Pager {
    fn act(&mut self, link: &mut Link, world: &mut World) {
        if self.listing.is_none() && world.stage == Stage::Faulty {
            self.listing = Some(Listing::draw(world, link.hub));
        }
        let Some(listing) = &mut self.listing else {
            return;
        };
        let Some(result) = listing.advance(world, link.hub) else {
            return;
        };
        let oracle = &world.hubs[link.hub].oracle;
        let (check, next) = match &result {
            Ok(HistoryPage {
                messages,
                first,
                end,
                next,
                ..
            }) => {
                listing
                    .messages
                    .extend(messages.iter().map(|(message, _)| Content::of(message)));
                listing.first = listing
                    .first
                    .max(first.offset_in(EPOCH).unwrap_or_default());
                (
                    listing.check(oracle, end.offset_in(EPOCH).filter(|_| next.is_none())),
                    *next,
                )
            }
            Err(_) if listing.is_retained(oracle) => (Err("its messages are retained"), None),
            Err(_) => (Ok(()), None),
        };
        if let Err(what) = check {
            let Listing {
                group,
                start,
                messages,
                ..
            } = listing;
            world.fail(Failure::Oracle(format!(
                "pages of {group} from {start:?}: {what}: {messages:?}, {result:?}"
            )));
        }
        world.cover(if result.is_ok() {
            Path::PageRead
        } else {
            Path::PageRefused
        });
        match next {
            Some(cursor) => listing.next = PageStart::Continue(cursor),
            None => self.listing = None,
        }
    }

    fn is_busy(&self) -> bool {
        self.listing.is_some()
    }
}
