//! Rate limiting. Requests are delayed before they are validated or appended (R4). A session whose backlog
//! grows too long is ended.

use super::timer::Timer;
use super::{SessionKey, Shard};
use crate::log::Time;
use crate::session::{Backlog, CloseRequest, Request, Session, Throttle};
use crate::wire::Close;

impl Shard {
    /// Queues requests for the session's next batch, subject to the rate limits and in order.
    pub(super) fn queue_requests(&mut self, now: Time, key: SessionKey, requests: Vec<Request>) {
        let session = &mut self.sessions[key];
        if self.rate_limits.is_unlimited() && session.throttled_count() == 0 {
            return requests.into_iter().for_each(|request| session.requests.push(request));
        }
        let (count, user) = (requests.len(), &session.identity.user_id);
        let throttle = session.throttle.get_or_insert_with(|| Box::new(Throttle::new(user.clone())));
        requests.into_iter().for_each(|request| throttle.push(now, request));
        self.release_throttled(now, key);
        let delayed = self.sessions[key].throttled_count().min(count);
        self.stats.throttled += delayed as u64;
    }

    pub(super) fn on_rate_timer(&mut self, now: Time, key: SessionKey) {
        self.release_throttled(now, key);
        self.append_next_batch(now, key);
    }

    /// Continues a session that has only throttled requests. A session is ended for its rate only here, when
    /// all earlier requests have their acks and the ack window contains every executed ack id.
    pub(super) fn serve_throttled(&mut self, now: Time, key: SessionKey) {
        let backlog = self.release_throttled(now, key);
        if self.sessions[key].requests.is_empty() {
            if backlog != Backlog::TooLong {
                return;
            }
            self.refuse_throttled(key);
        }
        self.append_next_batch(now, key);
    }

    /// Drops throttled requests after the socket is lost, from the first one with an ack id onwards.
    ///
    /// Official clients resend requests that have an ack id, some with a new id, so keeping them would
    /// execute them twice. Requests without an ack id are never resent, so they are kept as long as that
    /// leaves no gap.
    pub(super) fn drop_resendable(&mut self, now: Time, key: SessionKey) {
        let Session { throttle: Some(throttle), outbox, .. } = &mut self.sessions[key] else { return };
        for request in throttle.take_from_first_ack_id() {
            outbox.lock().resolve_requests(1, request.bytes);
        }
        if throttle.delayed_count() > 0 {
            self.timers.set(now, Timer::RateLimit(key));
        }
    }

    /// Drops all of a session's throttled requests.
    pub(super) fn drop_throttled(&mut self, key: SessionKey) {
        let Some(Session { throttle: Some(throttle), outbox, .. }) = self.sessions.get_mut(key) else {
            return;
        };
        while let Some(request) = throttle.pop() {
            outbox.lock().resolve_requests(1, request.bytes);
        }
    }

    fn release_throttled(&mut self, now: Time, key: SessionKey) -> Backlog {
        let Some(Session { throttle: Some(throttle), ack_window: window, requests, .. }) =
            self.sessions.get_mut(key)
        else {
            return Backlog::Empty;
        };
        let retention_ms = u64::from(self.settings.session_retention_seconds) * 1_000;
        let rates = (&self.rate_limits, &*self.settings.sessions.user_rates, retention_ms);
        let backlog = throttle.release(now, rates, self.settings.requests, window, requests);
        if let Backlog::Until(deadline) = backlog {
            self.timers.set(deadline, Timer::RateLimit(key));
        }
        backlog
    }

    fn refuse_throttled(&mut self, key: SessionKey) {
        let Session { throttle: Some(throttle), ack_window: window, outbox, .. } = &mut self.sessions[key]
        else {
            return;
        };
        while let Some(request) = throttle.pop() {
            let mut outbox = outbox.lock();
            outbox.resolve_requests(1, request.bytes);
            if let Some(response) = Throttle::refusal(&request, window) {
                self.stats.record_response(&response);
                self.wakers.extend(outbox.reply(response));
            }
        }
        self.stats.ended_for_rate += 1;
        self.close_for_refusal(key, CloseRequest::AfterFlush(Close::RATE_LIMIT_EXCEEDED));
    }
}
