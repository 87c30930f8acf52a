//! Checks that a `latest` message is not sent once it has been replaced. The checker and the workloads' links check that
//! nothing else is skipped.

use oncewire_protocol::wire::{ConnectionId, SequenceId};

use crate::Failure;
use crate::coverage::Path;
use crate::oracle::Delivery;
use crate::workloads::position_of;
use crate::world::World;

impl World {
    /// Checks that the message `id`, which has arrived on `conn`, had not been replaced when that socket opened. A gateway
    /// may lag (R4), so only the records count that it had applied by then.
    pub(crate) fn check_not_replaced(&mut self, conn: u64, session: &ConnectionId, id: SequenceId) {
        let Some(state) = self.conns.get(&conn) else {
            return;
        };
        let Some(delivery) = self
            .deliveries_to(state.at.hub, session)
            .get(position_of(id) - 1)
        else {
            return;
        };
        if delivery.replaced_at.is_some() && delivery.replaced_at <= state.served_from {
            let what = format!("{session} got {delivery:?} on a socket that opened later");
            self.fail(Failure::Oracle(what));
        }
    }

    /// Counts why a session has got the message `id` right after the message `previous`, and none between them.
    pub(crate) fn count_skipped(
        &mut self,
        hub: usize,
        session: &ConnectionId,
        previous: SequenceId,
        id: SequenceId,
    ) {
        let between = position_of(previous)..position_of(id) - 1;
        let skipped = self.deliveries_to(hub, session).get(between);
        let reason = |delivery: &Delivery| match delivery.replaced_at {
            Some(_) => Some(Path::ValueSkipped),
            None => delivery.expires_at.map(|_| Path::TtlSkip),
        };
        let paths = Vec::from_iter(skipped.into_iter().flatten().filter_map(reason));
        for path in paths {
            self.cover(path);
        }
    }

    fn deliveries_to(&self, hub: usize, session: &ConnectionId) -> &[Delivery] {
        let session = self.hubs[hub].oracle.sessions.get(session);
        session.map_or(&[], |session| &session.deliveries)
    }
}
