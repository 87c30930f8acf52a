//! Delays requests that exceed a rate limit, before they enter the session's [`RequestQueue`].
//!
//! A request over the limit waits, and so do all later ones of its session. Refusing a single request would
//! break the order: the official clients resend it a second later or never, and later requests would overtake
//! it. For the same reason, a client with too many waiting requests has all of them refused, and its session
//! ends.
//!
//! A request is charged by taking tokens for it from the token buckets of its session and user. A
//! duplicate repeats an ack id that was already executed. The ack window is the session's list of such
//! ids.

mod allowance;
mod bucket;
mod reservation;

pub use allowance::{RateLimits, UserRates};
pub use bucket::{Bucket, Rate};

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::limits::shrink_if_empty;
use super::requests::reused_ack_id_error;
use super::{AckIdStatus, AckWindow, Arrival, Request, RequestLimits, RequestQueue};
use crate::log::{DeliveryId, Fingerprint, Time};
use crate::wire::{AckError, Downstream, ErrorName, Upstream, UserId};
use allowance::{Cost, SessionRates};
use reservation::Tokens;

/// The longest time that a rate limit may delay a request, in milliseconds. It is well below the 30 seconds
/// after which the official Python client resends the request under a new ack id. An extended session's client never does
/// that, so the limit applies to such a session only once it is closed.
pub const RATE_WAIT_MS_MAX: u64 = 10_000;

/// The period after a resume in which requests may spend the tokens that the session left unused while its
/// client was offline, in milliseconds. It covers the pause of up to 6.4 s before the official clients resend
/// a request.
const CATCH_UP_MS: u64 = 10_000;

/// A lease gets this many free extensions within its duration. Our clients extend it three times, and two earlier
/// extensions may arrive late.
const FREE_EXTENSIONS_PER_LEASE: u8 = 5;

/// A session's token buckets and delayed requests. They outlive the socket, so a resume does not refill the
/// buckets.
#[derive(Debug)]
pub struct Throttle {
    user: Option<UserId>,
    tokens: Tokens,
    /// The delayed requests, oldest first.
    delayed: VecDeque<(Arrival, Request)>,
    delayed_bytes: usize,
    /// True if too many requests or bytes were delayed at the last check (see `is_overfull`).
    ///
    /// The session must then end, but it can do so only once it has no requests in flight. Passing on more
    /// requests would keep postponing that. So while the delay queue stays overfull, `admit` passes on only
    /// duplicates that are not charged.
    was_overfull: bool,
    /// The number of duplicates passed on without charge. Each charged request reduces it by one. Once it
    /// reaches `RequestLimits::requests_max`, duplicates are charged too, so that a client can't bypass the
    /// rate limits by sending only duplicates.
    free_duplicates: usize,
    /// The period for which the client was offline before its last resume, if it has resumed.
    outage: Option<Outage>,
    /// The number of extensions that `exempt_extension` has let pass for each lease, until that count starts again.
    extended: BTreeMap<DeliveryId, u8>,
    /// The same leases, each with that time.
    extended_until: BTreeSet<(Time, DeliveryId)>,
}

/// The period for which the client was offline before its last resume. It is measured from the session's last
/// request rather than from the loss of the socket, because a dead socket is often noticed late or never.
#[derive(Debug, Clone, Copy)]
struct Outage {
    /// The time of the session's last executed request before the resume.
    since: Time,
    resumed_at: Time,
}

/// The state of the delayed requests after [`Throttle::admit`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ThrottleStatus {
    /// No requests remain.
    Empty,
    /// Requests remain, and `admit` must be called again at this time.
    Until(Time),
    /// Too many requests or bytes remain, or a request would have to wait too long. The session must end.
    TooLong,
}

impl Throttle {
    /// Creates a throttle with full buckets for a session of `user`.
    pub fn new(user: Option<UserId>) -> Self {
        Self {
            user,
            tokens: Tokens::default(),
            delayed: VecDeque::new(),
            delayed_bytes: 0,
            was_overfull: false,
            free_duplicates: 0,
            outage: None,
            extended: BTreeMap::new(),
            extended_until: BTreeSet::new(),
        }
    }

    /// Records that a socket has resumed the session, whose last request was executed at `last_active_at`.
    pub fn on_resume(&mut self, now: Time, last_active_at: Time) {
        self.outage = Some(Outage {
            since: last_active_at,
            resumed_at: now,
        });
    }

    /// Adds a request to the end of the delayed requests.
    pub fn push(&mut self, arrival: Arrival, request: Request) {
        self.delayed_bytes += request.bytes;
        self.delayed.push_back((arrival, request));
    }

    /// Returns true if an extension of `lease` may pass without a charge. `lease_ms` is the lease's duration.
    pub fn exempt_extension(&mut self, now: Time, lease: DeliveryId, lease_ms: u64) -> bool {
        while let Some(&(until, due)) = self.extended_until.first()
            && until <= now
        {
            self.extended_until.pop_first();
            self.extended.remove(&due);
        }
        let count = self.extended.get(&lease).copied().unwrap_or(0);
        if self.was_overfull || count == FREE_EXTENSIONS_PER_LEASE {
            return false;
        }
        if count == 0 {
            self.extended_until.insert((now.plus_ms(lease_ms), lease));
        }
        self.extended.insert(lease, count + 1);
        true
    }

    /// Returns the number of delayed requests.
    pub fn delayed_count(&self) -> usize {
        self.delayed.len()
    }

    /// Returns the arrival of the oldest delayed request.
    pub fn oldest_arrival(&self) -> Option<Arrival> {
        self.delayed.front().map(|(arrival, _)| *arrival)
    }

    /// Removes the delayed requests for which `keep` returns false, and refunds their tokens.
    pub fn retain(
        &mut self,
        now: Time,
        users: &mut UserRates,
        mut keep: impl FnMut(&Request) -> bool,
    ) {
        let mut is_first = true;
        self.delayed.retain(|(_, request)| {
            let is_kept = keep(request);
            if !is_kept {
                self.delayed_bytes -= request.bytes;
                if is_first {
                    self.tokens.give_back(self.user.as_ref(), users, now);
                }
            }
            is_first = false;
            is_kept
        });
        if self.delayed.is_empty() {
            self.was_overfull = false;
        }
    }

    /// Moves the delayed requests that the rate limits now allow to `requests`, in order, and returns the
    /// state of those that remain.
    ///
    /// * `limits` are the hub's rate limits, and `users` holds the buckets of the hub's users.
    /// * `retention_ms` is the longest time offline for which a session saves its unused tokens.
    /// * `request_limits` are the socket's limits on pending requests. At most half of each may be delayed.
    /// * `wait_ms_max` is the longest time that a request may wait, in milliseconds.
    /// * `window` is the session's ack window.
    /// * `is_retry` returns true for a request that the retry guard will recognise as a retry, and so won't
    ///   execute. It is called for the requests in order, until one has to be charged.
    ///
    /// Duplicates and such retries are not charged, provided that `requests` is empty at the start, no
    /// request ahead of them in this call is charged, and `free_duplicates` is below its limit.
    pub fn admit(
        &mut self,
        now: Time,
        (limits, users, retention_ms): (&RateLimits, &mut UserRates, u64),
        request_limits: RequestLimits,
        wait_ms_max: u64,
        (window, mut is_retry): (&AckWindow, impl FnMut(&Upstream, Arrival) -> bool),
        requests: &mut RequestQueue,
    ) -> ThrottleStatus {
        // A duplicate is not charged, because it won't be executed. That is certain only if no request ahead
        // of it could push its id out of the ack window.
        let mut is_free = requests.is_empty();
        while let Some(&(arrival, ref request)) = self.delayed.front() {
            is_free = is_free
                && self.free_duplicates < request_limits.requests_max
                && (is_retry(&request.message, arrival)
                    || ack_id_status(request, window) == AckIdStatus::Duplicate);
            if is_free {
                // It may have been charged while its original was still in flight.
                self.tokens.give_back(self.user.as_ref(), users, now);
                self.free_duplicates += 1;
            } else {
                if self.was_overfull && self.is_overfull(request_limits) {
                    return ThrottleStatus::TooLong;
                }
                let rates = SessionRates {
                    limits,
                    user: self.user.as_ref(),
                    retention_ms,
                    outage_ms: self.outage_ms(now, arrival.time),
                };
                let deadline = arrival.time.plus_ms(wait_ms_max).max(now);
                let cost = Cost::of(request);
                let Some(reserved) = self.tokens.reserve(&rates, users, now, cost, deadline) else {
                    return ThrottleStatus::TooLong;
                };
                if reserved.ready_at > now {
                    self.was_overfull = self.is_overfull(request_limits);
                    return if self.was_overfull {
                        ThrottleStatus::TooLong
                    } else {
                        ThrottleStatus::Until(reserved.ready_at.min(reserved.review_at))
                    };
                }
                self.tokens.spend();
                self.free_duplicates = self.free_duplicates.saturating_sub(1);
            }
            if let Some(request) = self.pop() {
                requests.push(arrival, request);
            }
        }
        ThrottleStatus::Empty
    }

    /// Takes `joins` tokens from the session's and the user's buckets for joins. Takes none if they would not
    /// be available within half of `RATE_WAIT_MS_MAX`. The caller uses this after a rewind, to charge for the
    /// delivered messages as if they were further joins. The other arguments are as for `admit`.
    pub fn charge_joins(
        &mut self,
        now: Time,
        (limits, users, retention_ms): (&RateLimits, &mut UserRates, u64),
        joins: u64,
    ) {
        let rates = SessionRates {
            limits,
            user: self.user.as_ref(),
            retention_ms,
            outage_ms: self.outage_ms(now, now),
        };
        // Skip the charge if it would delay the client by more than half of the longest wait. A burst of
        // rewinds could otherwise add up to a wait that ends the session.
        rates.charge(
            &mut self.tokens.buckets,
            users,
            now,
            Cost {
                joins,
                ..Cost::default()
            },
            now.plus_ms(RATE_WAIT_MS_MAX / 2),
        );
    }

    /// Removes and returns the first delayed request.
    fn pop(&mut self) -> Option<Request> {
        let (_, request) = self.delayed.pop_front()?;
        self.delayed_bytes -= request.bytes;
        if self.delayed.is_empty() {
            self.was_overfull = false;
        }
        shrink_if_empty(&mut self.delayed);
        Some(request)
    }

    /// Removes and returns all delayed requests, and refunds their tokens.
    pub fn take_all(&mut self, now: Time, users: &mut UserRates) -> Vec<Request> {
        self.take_from(now, users, |_| true)
    }

    /// Removes and returns the first request that `matches`, and all requests after it. Refunds their tokens.
    pub fn take_from(
        &mut self,
        now: Time,
        users: &mut UserRates,
        matches: impl Fn(&Upstream) -> bool,
    ) -> Vec<Request> {
        let keep_count = self
            .delayed
            .iter()
            .take_while(|(_, request)| !matches(&request.message))
            .count();
        let removed: Vec<_> = self
            .delayed
            .drain(keep_count..)
            .map(|(_, request)| request)
            .collect();
        self.delayed_bytes -= removed.iter().map(|request| request.bytes).sum::<usize>();
        if keep_count == 0 {
            self.tokens.give_back(self.user.as_ref(), users, now);
            self.was_overfull = false;
            shrink_if_empty(&mut self.delayed);
        }
        removed
    }

    /// Returns the error of a delayed request that will not be executed.
    pub fn error() -> AckError {
        let message = "The client sends faster than it may. The request was not executed.";
        AckError::new(ErrorName::TooManyRequests, message)
    }

    /// Returns the response to a delayed request that will not be executed, or `None` if it expects none. The
    /// error is `TooManyRequests`, unless the request's ack id is in `window`. Then it is the error
    /// for a reused ack id.
    pub fn refusal(request: &Request, window: &AckWindow) -> Option<Downstream> {
        let error = Self::error();
        if let Upstream::Invoke { invocation_id, .. } = &request.message {
            return Some(Downstream::InvokeFailed {
                invocation_id: invocation_id.clone(),
                error,
            });
        }
        let ack_id = request.message.ack_id()?;
        let error = match ack_id_status(request, window) {
            AckIdStatus::New => error,
            status => reused_ack_id_error(ack_id, status),
        };
        Some(Downstream::error_ack(ack_id, error))
    }

    /// Returns true if several requests are delayed and they exceed half of a socket's limit on pending
    /// requests or on their bytes. The threshold is half because at the full limit the gateway stops reading
    /// the socket, which would delay sequence acks and pings too.
    fn is_overfull(&self, request_limits: RequestLimits) -> bool {
        let is_over = self.delayed.len() > request_limits.requests_max / 2
            || self.delayed_bytes > request_limits.request_bytes_max / 2;
        is_over && self.delayed.len() > 1
    }

    /// Returns the time since the last outage began, if a request that arrived at `arrived_at` is still
    /// catching up on it.
    fn outage_ms(&self, now: Time, arrived_at: Time) -> Option<u64> {
        let outage = self.outage?;
        if arrived_at > outage.resumed_at.plus_ms(CATCH_UP_MS) {
            return None;
        }
        Some(now.0.saturating_sub(outage.since.0))
    }
}

fn ack_id_status(Request { message, .. }: &Request, window: &AckWindow) -> AckIdStatus {
    message.ack_id().map_or(AckIdStatus::New, |ack_id| {
        window.lookup(ack_id, Fingerprint::of(message))
    })
}
