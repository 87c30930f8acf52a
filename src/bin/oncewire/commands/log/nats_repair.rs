//! `oncewire log repair` for a cluster. NATS replicates records, so it has no damaged ones to work around. A hub either
//! folds or it doesn't, and in both cases it is replaced, in a new epoch:
//!
//! * `--restored` keeps all but the sessions of a hub that folds.
//! * `--discard` keeps only the rules, the subscriptions and the revocations.

use anyhow::{Result, anyhow, bail};
use indicatif::HumanBytes;
use oncewire::config::Config;
use oncewire::engine::wall_clock;
use oncewire::gateway::nats_settings;
use oncewire::store::{
    NatsStore, RESTORE_COMMAND, RestoreState, Store as _, StoreErrorCause, StoredHub,
};
use oncewire_core::hub::StoredParts;
use oncewire_core::log::{BootId, CheckpointChange, Offset};
use oncewire_protocol::wire::HubName;

use super::RepairOptions;
use super::epoch::{CLEAR_CONNECTIONS, NEW_EPOCH, SINCE_THE_COPY};
use super::export::{Source, bytes_of};
use super::fold::{LostMessages, fold_hub, is_damage, verify_hub, verify_stream};
use super::replace::{Needs, complete, find_revocations, replace};
use crate::failure::{Failure, print};

const DISCARD_ADVICE: &str =
    "Add --discard to empty the hub. It then keeps only its rules, subscriptions and revocations";

/// One run of the command.
struct NatsRepair {
    store: NatsStore,
    options: RepairOptions,
    /// In a dry run, the bytes that the repairs so far would have freed. Negative if they would have taken more.
    freed_bytes: i64,
}

/// Repairs those of `hubs` that need it. Fails after the last if any can't be repaired. `store` is a connection that
/// creates nothing.
pub(super) async fn run(
    config: &Config,
    mut store: NatsStore,
    hubs: &[HubName],
    options: RepairOptions,
) -> Result<(), Failure> {
    if !options.is_dry_run && (options.is_restored || options.may_discard) {
        store = NatsStore::connect_to_restore(nats_settings(config)).await?;
    }
    let mut run = NatsRepair {
        store,
        options,
        freed_bytes: 0,
    };
    let unfinished = run.store.restore_states().await?;
    let had_gateways = run.store.has_gateways().await;
    let mut failures = 0;
    let mut chosen = Vec::new();
    for hub in hubs {
        match run.needs_repair(hub, unfinished.get(hub)).await {
            Ok(true) => chosen.push(hub.clone()),
            Ok(false) => print(&format!("hub {hub}: not damaged"))?,
            Err(error) => {
                failures += 1;
                print(&format!("hub {hub}: failed: {error:#}"))?;
            }
        }
        run.store.close_hub(hub, wall_clock()).await?;
    }
    if !options.is_dry_run {
        run.take_out_of_service(&chosen, had_gateways).await?;
    }
    let mut repairs = 0;
    for hub in &chosen {
        let outcome = run.repair(hub).await;
        failures += usize::from(outcome.is_err());
        repairs += usize::from(outcome.is_ok());
        // Keep a restored hub out of service if its repair fails. It looks intact, so a gateway would otherwise
        // serve it in its old epoch.
        let stays_out = outcome.is_err() && options.is_restored && !run.is_damaged(hub).await;
        let mut text = outcome.unwrap_or_else(|error| format!("failed: {error:#}"));
        if stays_out && !options.is_dry_run {
            text += "\n  It stays out of service until this command has succeeded";
        }
        // A failure to print must not leave hubs out of service.
        let _ = print(&format!("hub {hub}: {text}"));
        if options.is_dry_run {
            continue;
        }
        // After a failure, this leaves either the old hub or the new one.
        run.store.recover(hub).await?;
        if !stays_out {
            run.store
                .return_to_service(std::slice::from_ref(hub))
                .await?;
        }
    }
    if repairs > 0 {
        print(NEW_EPOCH)?;
        print(CLEAR_CONNECTIONS)?;
    }
    if repairs > 0 && options.is_restored {
        print(SINCE_THE_COPY)?;
    }
    if failures > 0 {
        return Err(anyhow!("hubs that failed: {failures}").into());
    }
    Ok(())
}

impl NatsRepair {
    /// Returns the name under which NATS remembers this command while it is unfinished.
    fn command(&self) -> &'static str {
        if self.options.is_restored {
            "repair --restored"
        } else {
            "repair --discard"
        }
    }

    /// Returns true if a hub is to be replaced. Fails if it would have to be, but the flags or a gateway prevent that.
    async fn needs_repair(&self, hub: &HubName, state: Option<&RestoreState>) -> Result<bool> {
        let unfinished = match state {
            None => None,
            // Take the hub over, or cancelling the restore would return it in its old epoch.
            Some(RestoreState::Unchanged) if self.options.is_restored => None,
            Some(RestoreState::AwaitsRepair { command }) => Some(command.as_str()),
            Some(_) => Some(RESTORE_COMMAND),
        };
        if let Some(command) = unfinished.filter(|command| *command != self.command()) {
            let command = command.to_owned();
            return Err(StoreErrorCause::Unfinished { command }.into());
        }
        if !self.options.is_restored {
            match verify_stream(&self.store, hub).await {
                Ok(_) => return Ok(false),
                Err(error) if !is_damage(&error) => return Err(error),
                Err(error) if !self.options.may_discard => bail!(
                    "{error}\n  Add --restored to keep what NATS has of the hub, if that fits together. {DISCARD_ADVICE}"
                ),
                Err(_) => {}
            }
        }
        require_out_of_use(&self.store, hub).await?;
        Ok(true)
    }

    /// Returns true if it is certain that no gateway can start from what NATS has of a hub.
    async fn is_damaged(&self, hub: &HubName) -> bool {
        match self.store.open_stored(hub).await {
            Ok(Some(log)) => fold_hub(&log).await.is_err_and(|error| is_damage(&error)),
            Ok(None) => true,
            Err(_) => false,
        }
    }

    async fn take_out_of_service(&self, hubs: &[HubName], had_gateways: bool) -> Result<()> {
        let unfinished = self.store.replacements().await?;
        self.store.take_out_of_service(hubs, self.command()).await?;
        // A gateway that has started meanwhile may have opened an intact hub.
        if !had_gateways && self.store.has_gateways().await {
            let mut in_service = hubs.to_vec();
            in_service.retain(|hub| !unfinished.contains_key(hub));
            self.store.return_to_service(&in_service).await?;
            bail!("a gateway has connected to this cluster: stop all gateways first");
        }
        Ok(())
    }

    /// Replaces a hub, unless this is a dry run. Returns the text of its line.
    async fn repair(&mut self, hub: &HubName) -> Result<String> {
        if !self.options.is_dry_run {
            self.store.recover(hub).await?;
        }
        let log = self.store.open_stored(hub).await?;
        if !self.options.is_restored {
            return self.discard(hub, log.as_ref()).await;
        }
        let damage = match &log {
            Some(log) => match verify_hub(log).await {
                Ok(verified) => return self.keep(hub, log, &verified.losses).await,
                Err(error) if is_damage(&error) => error.to_string(),
                Err(error) => return Err(error),
            },
            None => "its stream is gone".to_owned(),
        };
        if !self.options.may_discard {
            bail!(
                "{damage}\n  It is unchanged, and only a backup can bring it back. {DISCARD_ADVICE}"
            );
        }
        let text = self.discard(hub, None).await?;
        Ok(format!("{text}\n  damaged: {damage}"))
    }

    /// Keeps a hub that folds, and whose subscriptions lack `losses`.
    async fn keep(
        &mut self,
        hub: &HubName,
        log: &StoredHub,
        losses: &[LostMessages],
    ) -> Result<String> {
        let source = Source::in_nats(hub, log);
        let export = source.fold().await?;
        if !source
            .check_retained(
                &export,
                self.options.may_drop_retained,
                self.store.now().await?,
            )
            .await?
        {
            bail!("messages would be left out");
        }
        let mut old_pages = export.extents();
        old_pages.retain(|extent| extent.id.page.is_some());
        let mut needs = Needs::default();
        needs.add(&self.store, source, export).await?;
        // A dry run creates the empty stream of pages only where nothing else shows whether it fits.
        if !self.options.is_dry_run || self.store.limits_each_stream().await {
            needs.prepare(&self.store).await?;
        }
        let room = self.store.room().await;
        needs.check_room(room.saturating_add_signed(self.freed_bytes))?;
        let saved = self.store.saved_parts(hub).await?;
        let mut text = if self.options.is_dry_run {
            let old_bytes = log.stream_bytes() + bytes_of(&old_pages);
            self.freed_bytes += old_bytes as i64 - needs.bytes() as i64;
            format!(
                "would be kept, which needs room for {}",
                HumanBytes(needs.bytes())
            )
        } else {
            let contents = replace(&self.store, source, losses, Some(&saved)).await?;
            format!("kept, {contents}")
        };
        for loss in losses {
            text += &format!("\n  damaged: {}", loss.with_advice(hub));
        }
        Ok(text)
    }

    /// Empties a hub. `log` is what is left of its log.
    async fn discard(&self, hub: &HubName, log: Option<&StoredHub>) -> Result<String> {
        const KEPT: &str =
            "It keeps its rules, subscriptions and revocations, but none of its messages";
        let mut parts = self.newest_parts(hub, log).await?;
        let revocations = find_revocations(&self.store, hub).await?;
        parts.set_other_revocations(revocations.to_checkpoint());
        let end = parts.covered_end();
        let boot = BootId(rand::random());
        let now = self.store.now().await?;
        let explain = |error| {
            anyhow!(
                "{error}. It stays out of service. Restore a backup, or delete it with `oncewire log remove --hub {hub}`"
            )
        };
        if self.options.is_dry_run {
            let outcome = parts.into_emptied(Offset(end.0 + 1), boot, now);
            outcome.map_err(explain)?;
            return Ok(format!("would be emptied. {KEPT}"));
        }
        let staged = self.store.stage(hub, end).await?;
        let checkpoint = parts.into_emptied(staged.first_offset(), boot, now);
        complete(&staged, checkpoint.map_err(explain)?, &[]).await?;
        self.store.commit(staged, "nothing").await?;
        Ok(format!("empty, in a new epoch. {KEPT}"))
    }

    /// Returns the parts of a checkpoint with the newest definitions of a hub. Those are the saved ones, unless `log`
    /// still folds, and reaches further.
    async fn newest_parts(&self, hub: &HubName, log: Option<&StoredHub>) -> Result<StoredParts> {
        let saved = self.store.saved_parts(hub).await?;
        let Some(log) = log else {
            return Ok(saved);
        };
        let export = match Source::in_nats(hub, log).fold().await {
            Ok(export) if export.end() > saved.covered_end() => export,
            Err(error) if !is_damage(&error) => return Err(error),
            Ok(_) | Err(_) => return Ok(saved),
        };
        let mut parts = StoredParts::new(true, export.end());
        for change in export.into_checkpoint() {
            if let CheckpointChange::Save {
                key,
                covered_offset,
                bytes,
            } = change
            {
                parts.load(&key.to_string(), covered_offset, bytes)?;
            }
        }
        Ok(parts)
    }
}

/// Fails if a gateway may be serving the hub.
pub(super) async fn require_out_of_use(store: &NatsStore, hub: &HubName) -> Result<()> {
    if !store.has_gateways().await {
        return Ok(());
    }
    match store.open(hub).await {
        Err(error) if error.is_history_lost() => Ok(()),
        Ok(_) | Err(_) => bail!(
            "a gateway is connected to this cluster, and the hub has not lost history: stop all gateways first"
        ),
    }
}
