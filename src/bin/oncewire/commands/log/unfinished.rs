//! Decides for each hub of a restore that has failed, was stopped or is cancelled whether it returns to service.

use std::collections::BTreeMap;

use anyhow::{Error, Result, anyhow, bail};
use oncewire::store::{DiskRestore, NatsStore, RESTORE_COMMAND, RestoreState};
use oncewire_protocol::wire::HubName;

use crate::failure::print;

/// The store into which hubs are restored.
pub(super) enum Target<'a> {
    Disk(&'a mut DiskRestore),
    Nats(&'a mut NatsStore),
}

impl Target<'_> {
    /// Ends a restore of `hubs` after `error`, and returns the error to report. Of the hubs that the target lacks, only
    /// those in `may_open_empty` return to service.
    pub async fn abandon(
        mut self,
        hubs: &[HubName],
        may_open_empty: &[HubName],
        error: Error,
    ) -> Error {
        match self.release(hubs, may_open_empty).await {
            Ok(kept_out) if kept_out.is_empty() => error.context("nothing is restored"),
            Ok(kept_out) => anyhow!(
                "{error:#}\nThe restore is unfinished, and these hubs are out of service: {}\n\
                 To finish them and leave the other hubs as they are, run it again without --replace",
                kept_out.join(", ")
            ),
            Err(second) => anyhow!(
                "{error:#}\nThe hubs may still be out of service: {second:#}\n\
                 `oncewire log restore --cancel` returns those that are unchanged"
            ),
        }
    }

    /// Runs `log restore --cancel` for the hub `hub_filter`, or for all hubs. Fails if any stays out of service.
    pub async fn cancel(mut self, hub_filter: Option<&HubName>) -> Result<()> {
        let mut states = self.states().await?;
        if let Some(wanted) = hub_filter
            && !states.is_empty()
            && !states.contains_key(wanted)
        {
            let others = Vec::from_iter(states.keys().map(HubName::as_str));
            bail!(
                "hub {wanted} has no unfinished restore, but these hubs are out of service: {}",
                others.join(", ")
            );
        }
        states.retain(|hub, _| hub_filter.is_none_or(|wanted| hub == wanted));
        let hubs = Vec::from_iter(states.keys().cloned());
        if hubs.is_empty() {
            let _ = print("there is no unfinished restore to cancel");
            return Ok(());
        }
        if let Self::Nats(store) = &self {
            // The restore may still be running on another machine. It stops when its hubs are taken over.
            states.retain(|_, state| !matches!(state, RestoreState::AwaitsRepair { .. }));
            let taken = Vec::from_iter(states.into_keys());
            store.take_out_of_service(&taken, RESTORE_COMMAND).await?;
        }
        let kept_out = self.release(&hubs, &hubs).await?;
        if !kept_out.is_empty() {
            bail!(
                "these hubs can't return to service: {}",
                kept_out.join(", ")
            );
        }
        Ok(())
    }

    /// Returns to service each of `hubs` that can, and prints a line for each. The result names the others.
    async fn release(
        &mut self,
        hubs: &[HubName],
        may_open_empty: &[HubName],
    ) -> Result<Vec<String>> {
        if let Self::Nats(store) = self {
            store.fence_own_writes().await?;
        }
        let mut states = self.states().await?;
        states.retain(|hub, _| hubs.contains(hub));
        let mut released = Vec::new();
        let mut kept_out = Vec::new();
        let mut lines = Vec::new();
        for (hub, state) in states {
            let is_released = match state {
                RestoreState::Unchanged => true,
                RestoreState::Absent => may_open_empty.contains(&hub),
                RestoreState::Changed | RestoreState::AwaitsRepair { .. } => false,
            };
            lines.push(format!("hub {hub}: {}", describe(&state, is_released)));
            if is_released {
                released.push(hub);
            } else {
                kept_out.push(hub.to_string());
            }
        }
        match self {
            Self::Disk(target) => target.return_to_service(&released)?,
            Self::Nats(store) => store.return_unchanged(&released).await?,
        }
        for line in lines {
            // A failure to print must not hide the command's own error.
            let _ = print(&line);
        }
        Ok(kept_out)
    }

    async fn states(&self) -> Result<BTreeMap<HubName, RestoreState>> {
        Ok(match self {
            Self::Disk(target) => target.restore_states()?,
            Self::Nats(store) => store.restore_states().await?,
        })
    }
}

fn describe(state: &RestoreState, is_released: bool) -> String {
    match state {
        RestoreState::Unchanged => "unchanged, and back in service".to_owned(),
        RestoreState::Absent if is_released => {
            "not restored. It has no data here, so a gateway would open it empty".to_owned()
        }
        RestoreState::Absent => {
            "unfinished, and out of service, because it has no data here. Restore it, or let it \
                                 open empty with `oncewire log restore --cancel`"
                .to_owned()
        }
        RestoreState::Changed => {
            "unfinished, and out of service. It has been overwritten, so --cancel can't return \
                                  it. Restore it again, or delete it with `oncewire log remove`"
                .to_owned()
        }
        RestoreState::AwaitsRepair { command } => {
            format!(
                "unfinished, and out of service until `oncewire log {command}` or a restore has succeeded"
            )
        }
    }
}
