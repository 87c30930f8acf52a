//! Counts of the events in a history, and of how often each check applied.

use std::fmt;

use serde::Serialize;

macro_rules! statistics {
    ($($(#[doc = $doc:literal])+ $field:ident,)+) => {
        /// The counts for one history. A check whose count is zero never applied, and so proved nothing.
        #[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
        pub struct Statistics { $($(#[doc = $doc])+ pub $field: u64,)+ }

        impl Statistics {
            /// All counts with their names.
            pub fn rows(&self) -> impl Iterator<Item = (&'static str, u64)> + use<> {
                [$((stringify!($field), self.$field),)+].into_iter()
            }
        }
    };
}

statistics! {
    /// Events of all kinds.
    events,
    /// Sessions opened.
    opened,
    /// Sockets dropped.
    dropped,
    /// Sessions resumed.
    resumed,
    /// Sessions ended.
    closed,
    /// Join attempts.
    join,
    /// Leave attempts.
    leave,
    /// Publish attempts.
    publish,
    /// Attempts to send a user event.
    user_events,
    /// Calls of event handlers.
    called,
    /// Responses of event handlers.
    handled,
    /// System events sent to event handlers.
    notified,
    /// Acks.
    acked,
    /// Acks that said success.
    acked_success,
    /// Acks that said `Duplicate`.
    acked_duplicate,
    /// Acks that said `PayloadMismatch`.
    acked_mismatch,
    /// Acks with any other error.
    acked_error,
    /// Frames received.
    received,
    /// Messages delivered.
    delivered,
    /// Messages of streams.
    streamed,
    /// Sequence acks sent.
    sequence_acks,
    /// Lines that say `quiesced`.
    quiesced,
    /// Signals between recorders.
    signals,
    /// Requests: different pairs of connection and ack id, and requests without one.
    requests,
    /// Attempts of a request after its first.
    resends,
    /// Sessions that were attached at a `quiesced`, and so had to receive everything.
    sessions_live_at_quiesce,
    /// Sessions not checked for loss because their client acknowledged ids that it had not seen.
    sessions_acking_ahead,
    /// Pairs of message and session where the message had to arrive.
    must_arrive,
    /// Of these, pairs where it had to arrive only because a later message of the same publisher did.
    must_arrive_by_precedence,
    /// Pairs that were exempt because the message may have expired.
    must_arrive_unless_expired,
    /// Pairs that were exempt because a later `latest` message may have replaced the message.
    must_arrive_unless_replaced,
    /// Pairs where the message must not arrive, because the session was in the group only at another time.
    must_not_arrive,
    /// Messages with `no_echo` whose publisher certainly was a member.
    echoes_suppressed,
    /// Deliveries checked against an earlier message of the same publisher to the same group.
    order_judged,
    /// Deliveries counted against the requests that could explain them.
    copies_judged,
    /// Attempts that had to be acked by `quiesced`.
    answers_demanded,
    /// Acks compared with the order of requests on their socket.
    ack_order_judged,
    /// A publisher's own messages that were checked to arrive before their ack.
    own_before_ack_judged,
    /// Sequence ids checked.
    sequence_ids_judged,
    /// Sequence ids that exceed the previous one by more than one.
    sequence_id_jumps,
    /// Frames whose sequence id had been received before, compared with the earlier frame.
    redelivered_frames_judged,
    /// Events that were executed, compared with the calls of their handler.
    handlings_judged,
    /// Replies of event handlers that had to arrive.
    replies_demanded,
    /// Replies that were checked to arrive before their event's ack.
    reply_before_ack_judged,
    /// Requests after an event on the same socket that were checked to wait for its handler.
    overtakings_judged,
    /// Events whose connection state was checked.
    states_judged,
    /// Event ids checked.
    event_ids_judged,
    /// Acks for an ack id that had been used for different requests.
    mismatches_judged,
    /// Complete streams that were compared with the other streams of their job.
    job_answers_judged,
    /// Texts of joined parts that were compared with those of the single parts.
    joined_parts_judged,
}

impl fmt::Display for Statistics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.rows()
            .try_for_each(|(name, count)| writeln!(f, "{name:32} {count:>12}"))
    }
}
