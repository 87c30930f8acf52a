//! Takes over a log that was written with data directory 12 or NATS layout 8.
//!
//! The build that wrote such a log dropped other messages from a full history than this one does. Its checkpoint is right,
//! and so is a replay up to the first eviction. After that, a replayed rewind may select other messages than it did the
//! first time, so its session's sequence ids may differ from those that the client has seen (R1). The `Upgraded` record
//! ends those sessions, and their clients report a gap.
//!
//! The record precedes every start of a newer build, and so every newer checkpoint. So each gateway replays it from the
//! old build's last checkpoint, and ends the same sessions.

use crate::hub::state::context::{ApplyContext, EndCause};

const END_REASON: &str = "The gateway was upgraded, and could not restore the connection's rewind.";

/// Applies an `Upgraded` record. With `notify`, the application is notified of the sessions that end.
pub fn apply_upgraded(ctx: &mut ApplyContext, notify: bool) {
    for key in ctx.sessions.keys() {
        let session = ctx.sessions.get(key);
        if session.is_some_and(|session| session.local.has_rewound_after_eviction) {
            let message = END_REASON.to_owned();
            ctx.end_session(key, EndCause::Closed { message, notify });
        }
    }
}
