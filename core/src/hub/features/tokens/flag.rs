//! Keeps a suspended session from gaining by groups that its renewal takes away.
//!
//! Until the renewal, nobody knows which of its groups the session may keep, so a filter sees them all. For example, the
//! filter `'staff' in groups` adds a revoked session to `secret`, although its next token won't allow `staff`.
//!
//! Nothing undoes that. Instead, the session is flagged whenever a filter on groups may have favoured it. If the token that
//! is to renew a flagged session takes any right away, the session ends, and its client opens a new one.

use crate::hub::base::ids::SessionKey;
use crate::hub::state::context::ApplyContext;
use crate::log::Selection;

/// Flags those of `keys` that are suspended, if the filter of `selection` tests groups. They are sessions that a send or
/// a change of groups has selected, or that a removal has spared.
#[inline]
pub fn flag_suspended(ctx: &mut ApplyContext, selection: &Selection, keys: &[SessionKey]) {
    let Some(wall_time) = selection.groups_tested_at else {
        return;
    };
    for &key in keys {
        // Only `get` marks the session's chunk as changed, which the many that are not suspended don't need.
        if let Some(session) = ctx.sessions.peek(key)
            && session.features.token.is_suspended_at(wall_time)
            && let Some(mut session) = ctx.sessions.get(key)
        {
            session.features.token.flag();
        }
    }
}
