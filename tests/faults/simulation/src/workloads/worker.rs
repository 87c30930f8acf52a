//! A worker that answers each job with one transaction, which also acknowledges the job. It crashes whenever
//! it loses its socket, and then remembers nothing but its session.

use std::collections::VecDeque;

use bytes::Bytes;
use oncewire_protocol::wire::{
    AckId, Downstream, ErrorName, Metadata, SequenceId, TransactionMessage, Upstream,
};

use super::{Check, Link, RESULTS, Workload, group, text};
use crate::coverage::Path;
use crate::world::World;

/// A transaction's ack id is this plus the sequence id of its input.
const ACK_ID_BASE: AckId = 1 << 52;

#[derive(Default)]
pub struct Worker {
    /// The unfinished jobs. The first has a transaction in flight.
    jobs: VecDeque<(SequenceId, Bytes)>,
}

impl Worker {
    fn commit_first(&self, link: &mut Link, world: &mut World) {
        let Some((id, input)) = self.jobs.front() else {
            return;
        };
        // A second attempt sometimes has another result.
        let result = world.random.pick(&[1, 1, 1, 2]);
        let output = |part| TransactionMessage {
            group: group(RESULTS),
            payload: text(format!(
                "{}>{result}.{part}",
                String::from_utf8_lossy(input)
            )),
            metadata: Metadata::default(),
            no_echo: false,
            ttl_seconds: 0,
        };
        let messages = (0..=id % 3).map(output).collect();
        let ack_id = Some(ACK_ID_BASE + id);
        link.submit(
            world,
            Upstream::Transaction {
                messages,
                sequence_id: Some(*id),
                settlements: Vec::new(),
                ack_id,
            },
        );
    }
}

impl Workload for Worker {
    fn act(&mut self, link: &mut Link, _world: &mut World) {
        link.leaves_acks_to_workload = true;
    }

    fn on_message(&mut self, link: &mut Link, world: &mut World, id: SequenceId, payload: Bytes) {
        self.jobs.push_back((id, payload));
        if self.jobs.len() == 1 {
            self.commit_first(link, world);
        }
    }

    fn on_outcome(
        &mut self,
        link: &mut Link,
        world: &mut World,
        request: Upstream,
        error: Option<ErrorName>,
    ) -> Check {
        let is_executed = request
            .ack_id()
            .is_some_and(|ack_id| link.has_executed(world, ack_id));
        world.cover(match error {
            None => Path::JobCommitted,
            Some(ErrorName::Duplicate | ErrorName::PayloadMismatch | ErrorName::AlreadyUsed)
                if is_executed =>
            {
                Path::JobCommittedBefore
            }
            Some(_) => return Err(format!("{request:?} was answered {error:?}")),
        });
        self.jobs.pop_front();
        self.commit_first(link, world);
        Ok(())
    }

    fn on_response(&mut self, _link: &mut Link, world: &mut World, response: Downstream) -> Check {
        // The ack of the attempt before the crash has already completed the job.
        if let Downstream::Ack {
            error: Some(error), ..
        } = response
            && matches!(
                error.name,
                ErrorName::Duplicate | ErrorName::PayloadMismatch | ErrorName::AlreadyUsed
            )
        {
            world.cover(Path::JobCommittedBefore);
        }
        Ok(())
    }

    fn on_socket_lost(&mut self, link: &mut Link, _world: &mut World) {
        self.jobs.clear();
        link.forget_requests();
    }

    /// Checks that each session has answered its jobs once each and in order, and the last session all of
    /// them.
    fn finish(&self, link: &Link, world: &mut World) -> Check {
        let is_output = |payload: &Bytes| payload.contains(&b'>');
        for (id, session) in &world.hubs[link.hub].oracle.sessions {
            let is_current = Some(id) == link.session_id();
            if !is_current && !session.transactions.first().is_some_and(is_output) {
                continue;
            }
            let answered = session
                .transactions
                .iter()
                .filter_map(|output| output.split(|byte| *byte == b'>').next());
            let count = if is_current {
                usize::MAX
            } else {
                session.transactions.len()
            };
            if !answered.eq(session
                .deliveries
                .iter()
                .take(count)
                .map(|job| &job.content.payload[..]))
            {
                return Err(format!(
                    "{id} answered {:?} with {:?}",
                    session.deliveries, session.transactions
                ));
            }
        }
        Ok(())
    }
}
