//! Delays requests that exceed a rate limit, before they enter the session's [`Requests`].
//!
//! A request over the limit waits, and so do all later ones. Refusing only that request would break the
//! order: the official clients resend it a second later or never, and later requests would overtake it. So if
//! a client gets too far ahead, all its waiting requests are refused and its session ends.

use std::collections::VecDeque;

use super::kept_capacity::shrink_if_empty;
use super::rates::{Allowance, Buckets};
use super::requests::known_ack_error;
use super::{AckWindow, RateLimits, Request, RequestBounds, Requests, Seen, UserRates};
use crate::log::{Fingerprint, Time};
use crate::wire::{AckError, Downstream, ErrorName, UserId};

/// The longest time that a rate limit may delay a request, in milliseconds. It is well below the 30 seconds
/// after which the official Python client resends the request under a new ack id.
pub const RATE_WAIT_MS_MAX: u64 = 10_000;

/// The period after a resume in which requests may spend saved allowance, in milliseconds. The official
/// clients resend after a pause of up to 6.4 s.
const CATCH_UP_MS: u64 = 10_000;

/// A session's token buckets and delayed requests. They outlive the socket, so a resume does not refill the
/// buckets.
#[derive(Debug)]
pub struct Throttle {
    user: Option<UserId>,
    buckets: Buckets,
    /// The delayed requests, each with its arrival time.
    held: VecDeque<(Time, Request)>,
    held_bytes: usize,
    /// The time at which the first request may proceed. Set once that request has been charged to the
    /// buckets.
    due: Option<Time>,
    /// True if the backlog was too large at the last check. No more requests are then released, so that the
    /// session becomes idle and can be ended.
    was_overfull: bool,
    /// The number of duplicates released without charge. Each charged request reduces it by one.
    free_duplicates: usize,
    outage: Option<Outage>,
}

/// The gap before the last resume. It starts at the last request, since a dead socket is often noticed late
/// or never.
#[derive(Debug, Clone, Copy)]
struct Outage {
    since: Time,
    resumed_at: Time,
}

/// The requests that remain after [`Throttle::release`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backlog {
    /// No requests remain.
    Empty,
    /// Requests remain, and the first may proceed at this time.
    Until(Time),
    /// Too many requests or bytes remain, or a request would have to wait too long.
    TooLong,
}

impl Throttle {
    /// Creates a throttle with full buckets for a session of `user`.
    pub fn new(user: Option<UserId>) -> Self {
        Self {
            user,
            buckets: Buckets::default(),
            held: VecDeque::new(),
            held_bytes: 0,
            due: None,
            was_overfull: false,
            free_duplicates: 0,
            outage: None,
        }
    }

    /// Records that a socket has resumed the session, whose last request was executed at `active_at`.
    pub fn on_resume(&mut self, now: Time, active_at: Time) {
        self.outage = Some(Outage { since: active_at, resumed_at: now });
    }

    /// Adds a request to the end of the queue.
    pub fn hold(&mut self, now: Time, request: Request) {
        self.held_bytes += request.bytes;
        self.held.push_back((now, request));
    }

    /// Returns the number of delayed requests.
    pub fn held(&self) -> usize {
        self.held.len()
    }

    /// Moves the requests that the rate limits now allow to `requests`, in order.
    pub fn release(
        &mut self,
        now: Time,
        (limits, users, retention_ms): (&RateLimits, &UserRates, u64),
        bounds: RequestBounds,
        window: &AckWindow,
        requests: &mut Requests,
    ) -> Backlog {
        // A duplicate is not charged, but only if no earlier request could push its id out of the ack window.
        let mut is_free = requests.is_empty();
        while let Some((came, request)) = self.held.front() {
            is_free = is_free
                && self.free_duplicates < bounds.requests_max
                && seen(request, window) == Seen::Duplicate;
            if is_free {
                self.free_duplicates += 1;
            } else {
                if self.was_overfull && self.is_overfull(bounds) {
                    return Backlog::TooLong;
                }
                let outage = self.outage.filter(|outage| *came <= outage.resumed_at.plus_ms(CATCH_UP_MS));
                let outage_ms = outage.map(|outage| now.0.saturating_sub(outage.since.0));
                let allowance =
                    Allowance { limits, users, user: self.user.as_ref(), retention_ms, outage_ms };
                let latest = came.plus_ms(RATE_WAIT_MS_MAX).max(now);
                self.due = self.due.or_else(|| allowance.pay(&mut self.buckets, now, request, latest));
                let Some(due) = self.due else { return Backlog::TooLong };
                if due > now {
                    self.was_overfull = self.is_overfull(bounds);
                    return if self.was_overfull { Backlog::TooLong } else { Backlog::Until(due) };
                }
                self.free_duplicates = self.free_duplicates.saturating_sub(1);
            }
            if let Some(request) = self.pop() {
                requests.push(request);
            }
        }
        Backlog::Empty
    }

    /// Removes and returns the first delayed request.
    pub fn pop(&mut self) -> Option<Request> {
        let (_, request) = self.held.pop_front()?;
        self.held_bytes -= request.bytes;
        self.due = None;
        self.was_overfull &= !self.held.is_empty();
        shrink_if_empty(&mut self.held);
        Some(request)
    }

    /// Removes and returns the first request that has an ack id, and all requests after it.
    pub fn take_from_first_ack_id(&mut self) -> Vec<Request> {
        let kept = self.held.iter().take_while(|(_, request)| request.message.ack_id().is_none()).count();
        let taken: Vec<_> = self.held.drain(kept..).map(|(_, request)| request).collect();
        self.held_bytes -= taken.iter().map(|request| request.bytes).sum::<usize>();
        if kept == 0 {
            (self.due, self.was_overfull) = (None, false);
            shrink_if_empty(&mut self.held);
        }
        taken
    }

    /// Returns the error ack for an abandoned request, or `None` if it has no ack id. An ack id that was
    /// already executed is still reported as a duplicate or mismatch.
    pub fn refusal(request: &Request, window: &AckWindow) -> Option<Downstream> {
        let ack_id = request.message.ack_id()?;
        let error = match seen(request, window) {
            Seen::New => AckError {
                name: ErrorName::TooManyRequests,
                message: "The client sends faster than it may. The request was not executed.".to_owned(),
            },
            seen => known_ack_error(ack_id, seen),
        };
        Some(Downstream::Ack { ack_id, error: Some(error) })
    }

    /// Returns true if several requests are delayed and they exceed half of a socket's limits. At the full
    /// limits reading would stop, which would delay sequence acks and pings too.
    fn is_overfull(&self, bounds: RequestBounds) -> bool {
        let is_over =
            self.held.len() > bounds.requests_max / 2 || self.held_bytes > bounds.request_bytes_max / 2;
        is_over && self.held.len() > 1
    }
}

fn seen(Request { message, .. }: &Request, window: &AckWindow) -> Seen {
    message.ack_id().map_or(Seen::New, |ack_id| window.look_up(ack_id, Fingerprint::of(message)))
}
