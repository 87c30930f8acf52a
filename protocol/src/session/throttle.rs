//! Requests that wait for a rate, in front of the session's [`Requests`].
//!
//! A request over a rate waits, and so does everything behind it. Refusing it alone would break the order: official clients
//! send a refused request again a second later or never, and its successors would pass meanwhile. So a client that is too far
//! ahead is refused everything that waits, and its session ends.

use std::collections::VecDeque;

use super::kept_capacity::shrink_if_empty;
use super::rates::{Allowance, Buckets};
use super::requests::known_ack_error;
use super::{AckWindow, RateLimits, Request, RequestBounds, Requests, Seen, UserRates};
use crate::log::{Fingerprint, Time};
use crate::wire::{AckError, Downstream, ErrorName, UserId};

/// How long a request may wait for a rate, in milliseconds. It is well below the 30 seconds after which the official Python
/// client sends it again under a new ack id.
pub const RATE_WAIT_MS_MAX: u64 = 10_000;

/// The period after a resume in which requests may spend saved allowance, in milliseconds. The official
/// clients resend after a pause of up to 6.4 s.
const CATCH_UP_MS: u64 = 10_000;

/// See the module. It outlives the socket, so a recovery refills nothing.
#[derive(Debug)]
pub struct Throttle {
    user: Option<UserId>,
    buckets: Buckets,
    /// Each with the time at which it came.
    held: VecDeque<(Time, Request)>,
    held_bytes: usize,
    /// When the first may go on, once it is paid for.
    due: Option<Time>,
    /// Whether too much waited at the last look. Then nothing more goes on, so that the session comes to rest and can be ended.
    was_overfull: bool,
    /// Duplicates that passed for free. Each request that is paid for makes up for one.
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

/// What is left after [`Throttle::release`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backlog {
    /// Nothing.
    Empty,
    /// Requests of which the first may go on at this time.
    Until(Time),
    /// More than may wait, or a request that would wait too long.
    TooLong,
}

impl Throttle {
    /// With full buckets, for a session of this user.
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

    /// Adds a request behind all others.
    pub fn hold(&mut self, now: Time, request: Request) {
        self.held_bytes += request.bytes;
        self.held.push_back((now, request));
    }

    /// How many requests wait.
    pub fn held(&self) -> usize {
        self.held.len()
    }

    /// Moves the requests that are within the rates by now to `requests`, in order.
    pub fn release(
        &mut self,
        now: Time,
        (limits, users, retention_ms): (&RateLimits, &UserRates, u64),
        bounds: RequestBounds,
        window: &AckWindow,
        requests: &mut Requests,
    ) -> Backlog {
        // A duplicate is free, but only if nothing in front of it can push it out of the window.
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

    /// Takes out the first request that waits.
    pub fn pop(&mut self) -> Option<Request> {
        let (_, request) = self.held.pop_front()?;
        self.held_bytes -= request.bytes;
        self.due = None;
        self.was_overfull &= !self.held.is_empty();
        shrink_if_empty(&mut self.held);
        Some(request)
    }

    /// Takes out the first request that wants an ack, and all behind it.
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

    /// The ack for a request that is given up, if it wants one. One that was executed before is still told so.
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

    /// Half of a socket's bounds: at the bounds reading stops, and sequence acks and pings would wait for the rate too.
    fn is_overfull(&self, bounds: RequestBounds) -> bool {
        let is_over =
            self.held.len() > bounds.requests_max / 2 || self.held_bytes > bounds.request_bytes_max / 2;
        is_over && self.held.len() > 1
    }
}

fn seen(Request { message, .. }: &Request, window: &AckWindow) -> Seen {
    message.ack_id().map_or(Seen::New, |ack_id| window.look_up(ack_id, Fingerprint::of(message)))
}
