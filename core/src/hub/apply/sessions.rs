//! Applies the records that open sessions, publish to them, and move them from one boot to another.

use super::upgrade;
use crate::hub::base::messages::MessageSource;
use crate::hub::features::{Features, routes};
use crate::hub::state::context::{ApplyContext, Change, EndCause};
use crate::log::{ClusterRecord, Handoff, Opened, Ownership, Published, SessionRecord};

/// Applies a record that starts, changes or ends one session.
pub fn apply_session_record(
    ctx: &mut ApplyContext,
    features: &mut Features,
    record: &SessionRecord,
) {
    match record {
        SessionRecord::Opened(opened) => apply_opened(ctx, features, opened),
        SessionRecord::Joined {
            groups, metadata, ..
        } => {
            if let Some(key) = ctx.session {
                features.apply_join(ctx, key);
            }
            ctx.update_session(|session| {
                for group in groups {
                    routes::apply_client_join(session, group);
                    session.join(group, metadata.as_ref());
                }
            });
        }
        SessionRecord::Left { groups, .. } => {
            ctx.update_session(|session| {
                for group in groups {
                    session.leave(group);
                }
            });
        }
        SessionRecord::GroupState { .. } => features.apply(ctx),
        SessionRecord::Away { is_away, .. } => {
            ctx.update_session(|session| session.set_away(*is_away))
        }
        SessionRecord::Granted {
            permission, group, ..
        } => ctx.update_session(|session| session.permissions.grant(*permission, group)),
        SessionRecord::Revoked {
            permission, group, ..
        } => ctx.update_session(|session| session.permissions.revoke(*permission, group)),
        SessionRecord::Ended {
            reason,
            disconnected_number,
            close_reason,
            may_show_rollback,
            ..
        } => {
            let cause = EndCause::Decided {
                reason: *reason,
                event_number: *disconnected_number,
                close_reason: close_reason.clone(),
                may_show_rollback: *may_show_rollback,
            };
            if let Some(key) = ctx.session {
                ctx.end_session(key, cause);
            }
        }
    }
}

/// Applies a record that moves sessions from one boot to another.
pub fn apply_cluster_record(
    ctx: &mut ApplyContext,
    features: &mut Features,
    record: &ClusterRecord,
) {
    match record {
        ClusterRecord::Booted {
            notify_disconnected,
            ends_all_sessions,
            ..
        } => apply_booted(ctx, *notify_disconnected, *ends_all_sessions),
        ClusterRecord::NodeStarted(started) => {
            apply_boots_changed(ctx, started.notify_disconnected)
        }
        ClusterRecord::NodeGone(gone) => apply_boots_changed(ctx, gone.notify_disconnected),
        ClusterRecord::Resigned { .. } => ctx.report(Change::BootsChanged { gone_boot: None }),
        ClusterRecord::Attached { renewal, .. } => {
            apply_attached(ctx);
            if let Some((key, renewal)) = ctx.session.zip(renewal.as_deref()) {
                features.apply_renewal(ctx, key, renewal);
            }
        }
        ClusterRecord::HandedOff { handoffs } => apply_handed_off(ctx, handoffs),
        ClusterRecord::Upgraded {
            notify_disconnected,
        } => upgrade::apply_upgraded(ctx, *notify_disconnected),
        // A heartbeat is never in a hub's log.
        ClusterRecord::Heartbeat(_) => {}
    }
}

/// Creates a session, held and owned by the boot that appended the record. If the record has a rewind for the
/// session's initial groups, delivers it. Does nothing if the session already exists, or if its chunk was
/// restored from a checkpoint that already includes the record.
fn apply_opened(ctx: &mut ApplyContext, features: &mut Features, opened: &Opened) {
    let Some(mut session) = ctx.sessions.open(opened, ctx.record.key.append.boot) else {
        return;
    };
    session.local.last_active_at = ctx.record.time;
    session.producer = ctx.record.producer.map(Box::new);
    let key = session.key();
    ctx.report(Change::Added(key));
    features.apply_join(ctx, key);
}

/// Delivers a publish to the members of each of its groups, except to the publisher if the publish has
/// `no_echo` set. Also updates the time of the publisher's last activity.
pub fn apply_published(ctx: &mut ApplyContext, published: &Published) {
    let excluded = if published.no_echo { ctx.session } else { None };
    for (group, part) in published.groups.iter().zip(0..) {
        ctx.fan_out(MessageSource::Published(published), part, group, excluded);
    }
    let time = ctx.record.time;
    ctx.update_session(|publisher| publisher.local.last_active_at = time);
}

/// Applies the start of a gateway on a log that is not shared. The new boot takes over the reliable sessions
/// of earlier boots and ends the others. With `ends_all`, set after restoring a backup, it ends them all.
/// With `notify`, the application is notified of the sessions that end.
fn apply_booted(ctx: &mut ApplyContext, notify: bool, ends_all: bool) {
    let new_ownership = Ownership::new(ctx.record.key.append.boot, ctx.offset);
    for key in ctx.sessions.keys() {
        let Some(mut session) = ctx.sessions.get(key) else {
            continue;
        };
        if session.identity.subprotocol.is_reliable() && !ends_all {
            session.update_ownership(|ownership| *ownership = new_ownership);
            session.events.on_new_boot();
            ctx.report(Change::TakenOver(key));
        } else {
            ctx.end_session(key, EndCause::BootGone { notify });
        }
    }
    ctx.report(Change::BootsChanged { gone_boot: None });
}

/// Applies a change in the boots that share a log. If the record makes a boot gone, that boot's sessions
/// change as follows:
///
/// * A reliable session that it held becomes an orphan, which has no holder.
/// * An unreliable session that it held ends. With `notify`, the application is notified.
/// * A session that it owned but no longer held gets its holder, if any, as the new owner.
fn apply_boots_changed(ctx: &mut ApplyContext, notify: bool) {
    if let Some(gone_boot) = ctx.gone_boot {
        for key in ctx.sessions.keys() {
            let Some(mut session) = ctx.sessions.get(key) else {
                continue;
            };
            let was_held = session.ownership.is_held_by(gone_boot);
            if !session.update_ownership(|ownership| ownership.remove_boot(gone_boot, ctx.offset)) {
                continue;
            }
            match (was_held, session.identity.subprotocol.is_reliable()) {
                (true, true) => ctx.report(Change::Orphaned { key, gone_boot }),
                (true, false) => ctx.end_session(key, EndCause::BootGone { notify }),
                (false, _) => ctx.report(Change::OwnerChanged(key)),
            }
        }
    }
    ctx.report(Change::BootsChanged {
        gone_boot: ctx.gone_boot,
    });
}

/// Makes the boot that appended the record the holder of the record's session. That boot also becomes the
/// owner, unless another owner has yet to hand off the session.
fn apply_attached(ctx: &mut ApplyContext) {
    let Some(mut session) = ctx.session.and_then(|key| ctx.sessions.get(key)) else {
        return;
    };
    let key = session.key();
    let previous_holder = session.ownership.holder;
    if session
        .update_ownership(|ownership| ownership.attach(ctx.record.key.append.boot, ctx.offset))
    {
        session.events.on_new_boot();
    }
    ctx.report(Change::Attached {
        key,
        previous_holder,
    });
}

/// Applies a `HandedOff` record, with which the boot that appended it passes the ownership of sessions to
/// their holders. Each handoff names the `Attached` record that it responds to. A handoff is ignored in these
/// cases:
///
/// * The boot does not own the session.
/// * The session has come back to the boot since that `Attached` record.
/// * The session never left the boot, which only reports that the session has lost its socket.
/// * The session has ended. The handoff then concerns only its tombstone.
fn apply_handed_off(ctx: &mut ApplyContext, handoffs: &[Handoff]) {
    let boot = ctx.record.key.append.boot;
    let offset = ctx.offset;
    for Handoff {
        connection_id,
        attach_offset,
    } in handoffs
    {
        let Some(mut session) = ctx.sessions.find(connection_id) else {
            continue;
        };
        let key = session.key();
        if session.update_ownership(|ownership| ownership.hand_off(boot, *attach_offset, offset)) {
            ctx.report(Change::OwnerChanged(key));
        }
    }
}
