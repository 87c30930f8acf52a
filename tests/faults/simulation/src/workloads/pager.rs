//! The application reading a group's messages over REST, while the log is trimmed and gateways fail. Each
//! page comes from a random gateway. The pages together must be a run of the group's messages without a gap.

use oncewire_core::hub::{HistoryPage, PageError, PageReader, PageStart};
use oncewire_core::log::{Offset, Position, Time};
use oncewire_protocol::wire::{GroupName, MessageDetail, StreamPart};

use super::{Check, Link, RESULTS, ROOMS, Workload, group};
use crate::Failure;
use crate::coverage::Path;
use crate::heal::Stage;
use crate::log::EPOCH;
use crate::node::HubLocation;
use crate::oracle::history::Entry;
use crate::oracle::{Content, Oracle};
use crate::rules::LONG_SECONDS;
use crate::world::World;

/// The groups that are listed.
const GROUPS: [&str; 6] = [ROOMS[0], ROOMS[1], "g0", "g1", "jobs", RESULTS];
/// The number of steps within which a listing must end once the world has settled.
const FINAL_STEPS_MAX: usize = 10_000;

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
    /// The `before` of the latest page.
    before: Option<Offset>,
    /// True if the listing starts at the `before` of an earlier one.
    is_walking_back: bool,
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
        let group = group(world.random.pick(&GROUPS));
        let Oracle {
            last_offset, time, ..
        } = world.hubs[hub].oracle;
        let back = world.random.pick(&[0, 10, 100, 1_000]);
        let position = Position::new(EPOCH, Offset(last_offset.0.saturating_sub(back)));
        let start = match world.random.below(4) {
            0 => PageStart::After(position),
            1 => PageStart::Since(Time(time.0.saturating_sub(30 * back))),
            2 => PageStart::Before(position, world.random.pick(&[1, 5, 50])),
            _ => PageStart::Last(world.random.pick(&[1, 5, 50])),
        };
        Self::new(group, start, last_offset)
    }

    fn new(group: GroupName, start: PageStart, began_at: Offset) -> Self {
        Self {
            group,
            next: start.clone(),
            start,
            messages: Vec::new(),
            first: Offset(0),
            now: Time(0),
            began_at,
            before: None,
            is_walking_back: false,
            request: None,
        }
    }

    /// Returns the listing of the messages before those of this one, which is complete.
    fn older(&self, began_at: Offset) -> Option<Self> {
        let start = PageStart::Before(Position::new(EPOCH, self.before?), 5);
        Some(Self {
            is_walking_back: true,
            ..Self::new(self.group.clone(), start, began_at)
        })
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
                self.next.clone(),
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
            if world.stage != Stage::Finished {
                request.scan_at_us = world.now_us + world.random.pick(&[0, 0, 8_000_000]);
            }
            return None;
        }
        let reader = self.request.take()?.reader?;
        Some(plan.map(|_| reader.finish()))
    }

    /// Checks the messages so far. `end` is set if the listing is complete.
    fn check(&self, oracle: &Oracle, end: Option<Offset>) -> Result<(), &'static str> {
        let all: Vec<&Entry> = oracle.history.of(&self.group).collect();
        let mut listed = Vec::new();
        for content in &self.messages {
            listed.extend(entries_of(&all, content).ok_or("a message was never published")?);
        }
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
        if let Some(end) = end {
            self.check_left_out(&all, end)?;
        }
        let wanted = match self.start {
            PageStart::Last(count) | PageStart::Before(_, count) => count as usize,
            PageStart::After(_)
            | PageStart::AfterMessage(..)
            | PageStart::BeforeMessage(..)
            | PageStart::Since(_)
            | PageStart::Continue(_) => usize::MAX,
        };
        let tally = Tally::of(&all, &listed, wanted);
        // One of the last messages may expire before its page is read.
        let may_have_expired = |index: &usize| {
            all[*index].delivery.expires_at.is_some() && listed.binary_search(index).is_err()
        };
        let is_among_last = |index: usize| {
            let offset = all[index].delivery.offset;
            self.before <= Some(offset)
                || oldest.is_some_and(|oldest| all[oldest].delivery.offset == offset)
                || tally.awaited.contains(&index)
                || tally.count + (index + 1..all.len()).filter(may_have_expired).count() < wanted
        };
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
                    PageStart::Last(_) | PageStart::Before(..) => {
                        is_kept && end.is_some() && is_among_last(index)
                    }
                    PageStart::AfterMessage(..)
                    | PageStart::BeforeMessage(..)
                    | PageStart::Continue(_) => false,
                }
        };
        let is_due = |index: &usize| {
            let delivery = &all[*index].delivery;
            (Some(index) < listed.last() || Some(delivery.offset) <= end)
                && delivery.expires_at.is_none_or(|expiry| expiry > self.now)
                && !self.may_be_dropped(all[*index])
                && !self.may_have_lost_its_start(&all, *index)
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
            PageStart::Last(_) | PageStart::Before(..) => {
                let in_range = all[oldest.unwrap_or(all.len())..].iter();
                // A message that has expired since the search may have made it go further back.
                let in_range = in_range.filter(|entry| Some(entry.delivery.offset) <= end);
                let is_below_before =
                    oldest.is_some_and(|index| Some(all[index].delivery.offset) < self.before);
                is_below_before || (tally.has_surplus && in_range.count() == listed.len())
            }
            PageStart::AfterMessage(..) | PageStart::BeforeMessage(..) | PageStart::Continue(_) => {
                false
            }
        };
        if has_too_many {
            Err("a message is before the start")
        } else {
            Ok(())
        }
    }

    /// Checks that a listing which ends at `end` leaves out nothing before its position but its caller's stream.
    fn check_left_out(&self, all: &[&Entry], end: Offset) -> Result<(), &'static str> {
        let PageStart::Before(position, _) = self.start else {
            return Ok(());
        };
        let position = position.offset_in(EPOCH).unwrap_or_default();
        if end >= position.max(Offset(1)) {
            return Err("the listing reaches its position");
        }
        let at_position = all.iter().find(|entry| entry.delivery.offset == position);
        let stream_of =
            |entry: &Entry| part_of(&entry.delivery.content).map(|part| part.stream_id.clone());
        let callers = at_position.and_then(|entry| stream_of(entry));
        for entry in all {
            let offset = entry.delivery.offset;
            if offset <= end || offset >= position || self.may_be_dropped(entry) {
                continue;
            }
            let is_callers = callers.is_some() && stream_of(entry) == callers;
            if !is_callers || (self.is_walking_back && entry.delivery.expires_at.is_none()) {
                return Err("a message is left out");
            }
        }
        Ok(())
    }

    /// Returns true if the message may belong to a stream that has left a hole in the history buffer.
    fn may_be_dropped(&self, entry: &Entry) -> bool {
        part_of(&entry.delivery.content).is_some()
            && entry.delivery.offset <= self.first
            && !matches!(self.start, PageStart::After(_))
    }

    /// Returns true if the message may belong to a stream with an earlier part that is no longer kept.
    fn may_have_lost_its_start(&self, all: &[&Entry], index: usize) -> bool {
        if matches!(self.start, PageStart::After(_)) {
            return false;
        }
        let mut part = index;
        while let Some(earlier) = previous_parts(all, part).next() {
            let delivery = &all[earlier].delivery;
            let is_expired = delivery.expires_at.is_some_and(|expiry| expiry <= self.now);
            if is_expired || delivery.offset <= self.first {
                return true;
            }
            part = earlier;
        }
        false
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

/// A listing's messages, counted from the newest back.
#[derive(Default)]
struct Tally {
    /// The number of messages, where a stream counts as one.
    count: usize,
    /// The parts that are not listed, although the next part of their stream is.
    awaited: Vec<usize>,
    /// True if fewer messages would have been enough, and would have split no record and no stream.
    has_surplus: bool,
}

impl Tally {
    fn of(all: &[&Entry], listed: &[usize], wanted: usize) -> Self {
        let mut tally = Self::default();
        let mut newer_offset = None;
        for &index in listed.iter().rev() {
            let offset = Some(all[index].delivery.offset);
            tally.has_surplus |=
                tally.count >= wanted && tally.awaited.is_empty() && offset != newer_offset;
            newer_offset = offset;
            tally.count += usize::from(!tally.awaited.contains(&index));
            tally.awaited.retain(|awaited| *awaited != index);
            let previous = previous_parts(all, index).find(|it| !tally.awaited.contains(it));
            tally.awaited.extend(previous);
        }
        tally
    }
}

fn part_of(content: &Content) -> Option<&StreamPart> {
    match content.detail.as_deref()? {
        MessageDetail::Stream(part) => Some(part),
        MessageDetail::Delivery(_) | MessageDetail::GroupStates { .. } => None,
    }
}

/// Returns the messages that may be the part before `all[index]`, nearest first. A publisher may reuse an id.
fn previous_parts(all: &[&Entry], index: usize) -> impl Iterator<Item = usize> {
    let part = part_of(&all[index].delivery.content);
    let is_continuation = part.is_some_and(|part| part.number > 1);
    let candidates = if is_continuation { 0..index } else { 0..0 };
    candidates.rev().filter(move |earlier| {
        let entry = all[*earlier];
        let parts = part.zip(part_of(&entry.delivery.content));
        entry.holder == all[index].holder
            && parts.is_some_and(|(part, earlier)| {
                earlier.stream_id == part.stream_id
                    && earlier.number + 1 == part.number
                    && !earlier.is_end
            })
    })
}

/// Returns the indexes of the published messages that a page's message consists of, oldest first.
fn entries_of(all: &[&Entry], content: &Content) -> Option<Vec<usize>> {
    let parts = part_of(content).map_or(1, |part| part.parts);
    let mut last = content.clone();
    if let Some(MessageDetail::Stream(part)) = last.detail.as_deref_mut() {
        part.number += u64::from(parts) - 1;
        part.parts = 1;
    }
    let mut index = all.iter().position(|entry| {
        let published = &entry.delivery.content;
        last.revision == Some(entry.delivery.offset.0)
            && last.detail == published.detail
            && (parts > 1 || last.payload == published.payload)
    })?;
    let mut indexes = vec![index];
    for _ in 1..parts {
        index = previous_parts(all, index).next()?;
        indexes.push(index);
    }
    indexes.reverse();
    let mut payload = Vec::new();
    for index in &indexes {
        payload.extend_from_slice(&all[*index].delivery.content.payload);
    }
    (payload[..] == content.payload[..]).then_some(indexes)
}

impl Pager {
    /// Continues the listing, if there is one, and checks it after each page.
    fn advance(&mut self, world: &mut World, hub: usize) {
        let Some(listing) = &mut self.listing else {
            return;
        };
        let Some(result) = listing.advance(world, hub) else {
            return;
        };
        let oracle = &world.hubs[hub].oracle;
        let (check, next) = match &result {
            Ok(HistoryPage {
                messages,
                first,
                end,
                before,
                next,
                ..
            }) => {
                listing
                    .messages
                    .extend(messages.iter().map(|(message, _)| Content::of(message)));
                listing.first = listing
                    .first
                    .max(first.offset_in(EPOCH).unwrap_or_default());
                listing.before = before.and_then(|before| before.offset_in(EPOCH));
                (
                    listing.check(oracle, end.offset_in(EPOCH).filter(|_| next.is_none())),
                    next.clone(),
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
            Some(cursor) => listing.next = PageStart::Continue(Box::new(cursor)),
            None if result.is_ok()
                && world.stage == Stage::Faulty
                && world.random.below(2) == 0 =>
            {
                self.listing = listing.older(world.hubs[hub].oracle.last_offset);
            }
            None => self.listing = None,
        }
    }
}

impl Workload for Pager {
    fn act(&mut self, link: &mut Link, world: &mut World) {
        if self.listing.is_none() && world.stage == Stage::Faulty {
            self.listing = Some(Listing::draw(world, link.hub));
        }
        self.advance(world, link.hub);
    }

    fn is_busy(&self) -> bool {
        self.listing.is_some()
    }

    /// Lists all that is kept of each group. The random listings are short, and seldom pass a record that the fold has
    /// ignored.
    fn finish(&self, link: &Link, world: &mut World) -> Check {
        let last_offset = world.hubs[link.hub].oracle.last_offset;
        for name in GROUPS {
            let start = PageStart::Since(Time(0));
            let mut pager = Self {
                listing: Some(Listing::new(group(name), start, last_offset)),
            };
            for _ in 0..FINAL_STEPS_MAX {
                pager.advance(world, link.hub);
            }
            if pager.is_busy() {
                return Err(format!("the listing of {name} does not end"));
            }
        }
        Ok(())
    }
}
