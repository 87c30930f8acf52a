//! Tracks who leads a shared log, and which records come too late for that.

use oncewire_core::log::{
    Body, BootId, ClusterRecord, HistoryRecord, Offset, Record, SubscriptionRecord,
};

use crate::coverage::Path;

/// The live boots of a shared log, and its resignations.
#[derive(Default)]
pub struct Leaders {
    /// In the order in which they joined.
    live: Vec<BootId>,
    leader: Option<BootId>,
    resigned_at: Offset,
}

impl Leaders {
    pub fn join(&mut self, boot: BootId) {
        self.live.push(boot);
        self.leader.get_or_insert(boot);
    }

    pub fn leave(&mut self, boot: BootId) {
        self.live.retain(|other| *other != boot);
        if self.leader == Some(boot) {
            self.leader = self.live.first().copied();
        }
    }

    /// Fails, with a coverage path if it has one, if a record must be ignored because of who wrote it. Applies a
    /// resignation.
    pub fn admit(&mut self, offset: Offset, record: &Record) -> Result<(), Option<Path>> {
        let Some(leader) = self.leader else {
            return Ok(());
        };
        // The kind of record counts too, so that a gateway which leaves out the term is found out.
        let needs_leader = record.key.term.is_some() || is_duty_of_leader(&record.body);
        if needs_leader && record.key.append.boot != leader {
            return Err(Some(Path::ResignedLeaderIgnored));
        }
        if record.key.term.is_some_and(|term| term < self.resigned_at) {
            return Err(Some(Path::EarlierTermIgnored));
        }
        if let Body::Cluster(ClusterRecord::Resigned { successor }) = record.body {
            if !self.live.contains(&successor) {
                return Err(None);
            }
            self.leader = Some(successor);
            self.resigned_at = offset;
        }
        Ok(())
    }
}

fn is_duty_of_leader(body: &Body) -> bool {
    matches!(
        body,
        Body::NotificationsSent(_)
            | Body::History(HistoryRecord::LogStart(_))
            | Body::Cluster(ClusterRecord::Resigned { .. })
            | Body::Subscription(
                SubscriptionRecord::Assigned(_)
                    | SubscriptionRecord::Advanced(_)
                    | SubscriptionRecord::Sealed
                    | SubscriptionRecord::Paged(_)
                    | SubscriptionRecord::Checked(_)
            )
    )
}
