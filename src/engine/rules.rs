//! Brings each hub's rules in line with the configuration, and reports why they differ.
//!
//! [`RulesStatus::next_action`] decides which change may be made. This module issues the command for that
//! change. It checks a hub when the hub starts and after a configuration reload. In a cluster it also checks
//! once a second, because the hub's leader and the other gateways' configurations can change at any time.

use std::fmt;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use oncewire_core::hub::{Hub, Input, RulesStatus, WantedRules};
use oncewire_core::log::{Body, MESSAGE_ID_KEY, MessageRecord, Rules, Sent};
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::deletions::Deletions;
use super::hubs::DEFERRED_STARTS_MAX;
use super::{Action, CommandError, CommandTarget, Engine, HubHandle};
use crate::config::{Config, Durability, LOG_RETENTION_DIVISOR, describe_rule_changes};

/// The interval between checks of the hubs in a cluster, and between retries.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which a starting hub checks whether it has its rules yet.
const START_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a starting hub waits for its rules while storage is full, before it is served without them. In a
/// cluster the hub's leader appends the rules. That may be another gateway, whose failed appends this one
/// can't see, so it needs a timeout. The timeout is long enough for a failed leader to be replaced.
const FULL_STORAGE_TIMEOUT: Duration = Duration::from_secs(15);
/// The timeout for checking one hub, so that a log that does not respond can't block the other hubs.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of hubs that are checked at the same time.
const CONCURRENT_HUBS_MAX: usize = 64;

/// A hub's rules, as this gateway last saw them.
#[derive(Debug, Clone)]
pub struct ObservedRules {
    /// The rules in force.
    pub rules: Rules,
    /// The difference between `rules` and this gateway's configuration. `None` if there is none, if the hub
    /// is about to get the configured rules, or if this gateway has not heard from all other gateways yet.
    pub difference: Option<RulesDifference>,
    /// The size limit of the hub's log, in bytes, on which the wanted rules depend.
    log_bytes_max: u64,
}

/// A change of rules that the configuration asks for, but that the gateway will not make without an operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RulesDifference {
    /// The keys that would change, with their old and new values.
    changes: String,
    /// The reason why the change is not made, and the remedy.
    obstacle: String,
}

impl RulesDifference {
    /// Compares a hub's `rules` with the `wanted` ones. Returns `None` if they are equal, or if nothing
    /// prevents the change.
    fn find(rules: &Rules, wanted: &WantedRules, deletions: &Deletions) -> Option<Self> {
        if *rules == wanted.rules {
            return None;
        }
        let obstacle = if !deletions.is_empty() {
            let data = deletions.kinds();
            format!(
                "the change deletes {data}: correct the configuration, or confirm it with `oncewire rules apply`"
            )
        } else if !wanted.is_agreed {
            "the gateways have different rules: configure them alike, or run `oncewire rules apply` on the one that is right".to_owned()
        } else {
            return None;
        };
        Some(Self {
            changes: describe_rule_changes(rules, &wanted.rules),
            obstacle,
        })
    }
}

impl fmt::Display for RulesDifference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.changes, self.obstacle)
    }
}

/// The change that would give a hub the rules of this gateway's configuration.
pub struct RulesChange {
    /// The keys that change, with their old and new values.
    pub changes: String,
    /// A description of the data that the change deletes, if it is destructive.
    pub deletes: Option<String>,
    hub: HubHandle,
    /// The command that makes the change.
    action: Action,
}

impl Engine {
    /// Keeps the rules of all running hubs up to date. Never returns.
    pub async fn run_rules_task(self) {
        let _guard = self.0.fatal_errors.panic_guard();
        let mut config = self.0.current_config.subscribe();
        loop {
            let is_reloaded = timeout(CHECK_INTERVAL, config.changed()).await.is_ok();
            let needs_retry = self.0.rules_need_retry.swap(false, Ordering::Relaxed);
            if is_reloaded || needs_retry || self.0.node.is_some() {
                self.check_all_rules().await;
            }
        }
    }

    /// Updates the rules of the running hubs. A closed hub is updated when it opens. It is opened now if its change may
    /// need an operator, which only its data can tell. Sets `rules_need_retry` if a hub is unavailable, or its update
    /// fails or times out.
    pub(super) async fn check_all_rules(&self) {
        let to_open = Mutex::new(Vec::new());
        let check = async |name: HubName| match self.peek_hub(&name) {
            Ok(None) if self.must_open_for_rules(&name) => to_open.lock().push(name),
            Ok(None) => {}
            Ok(Some(hub)) => {
                let updated = timeout(CHECK_TIMEOUT, self.update_rules(&name, &hub)).await;
                if !matches!(updated, Ok(Ok(_))) {
                    self.0.rules_need_retry.store(true, Ordering::Relaxed);
                }
            }
            Err(_) => self.0.rules_need_retry.store(true, Ordering::Relaxed),
        };
        stream::iter(self.hub_names())
            .for_each_concurrent(CONCURRENT_HUBS_MAX, check)
            .await;
        stream::iter(to_open.into_inner())
            .for_each_concurrent(DEFERRED_STARTS_MAX, |name| self.visit_closed_hub(name))
            .await;
    }

    /// Returns true if a closed hub's change may delete data, and the hub has not been asked about this change. If the
    /// change is harmless, forgets any obstacle that an earlier one had.
    fn must_open_for_rules(&self, name: &HubName) -> bool {
        let Some(last) = self.last_rules(name) else {
            return false;
        };
        let config = self.0.current_config.get();
        let wanted = self.own_rules(&config, name, last.log_bytes_max).rules;
        if !last.rules.loses_data_to(&wanted) {
            self.report_rules(name, &last.rules, last.log_bytes_max, None);
            return false;
        }
        let changes = describe_rule_changes(&last.rules, &wanted);
        last.difference.is_none_or(|known| known.changes != changes)
    }

    /// Waits until a starting hub has the rules that it must be served with.
    ///
    /// The hub's leader appends the rules. If the leader fails meanwhile, the next one does. The
    /// wait ends early in these cases:
    ///
    /// * The gateway is shutting down, or the hub's task has stopped.
    /// * Storage is full, and either an attempt has failed with `Unavailable` or `FULL_STORAGE_TIMEOUT` has
    ///   passed. Waiting longer would not help, because only a running hub can free space.
    ///
    /// After an early end, the hub's `awaits_rules` flag is set, and `run_rules_task` keeps trying. Until the
    /// hub has its rules, it appends only records that free space or keep it running, so publishes are
    /// refused.
    pub(super) async fn wait_for_rules(&self, name: &HubName, hub: &HubHandle) {
        let deadline = Instant::now() + FULL_STORAGE_TIMEOUT;
        loop {
            let outcome = self.update_rules(name, hub).await;
            if outcome == Ok(true) {
                return;
            }
            let is_stuck = outcome == Err(CommandError::Unavailable) || Instant::now() >= deadline;
            if (is_stuck && self.is_storage_full())
                || self.is_shutting_down()
                || hub.0.inbox.is_closed()
            {
                hub.0.awaits_rules.store(true, Ordering::Release);
                self.0.rules_need_retry.store(true, Ordering::Relaxed);
                return;
            }
            sleep(START_POLL_INTERVAL).await;
        }
    }

    /// Changes a hub's rules, if this gateway may, and passes them to `report_rules`.
    ///
    /// Returns true if the hub is ready to be served, and then clears its `awaits_rules` flag. The hub may
    /// then still have other rules than the configured ones, for example if the change needs an operator.
    /// Returns false in these cases:
    ///
    /// * The hub has a shared log, and waits for its leader to append its first rules.
    /// * This gateway should make a change but can't, because it has not heard from all other gateways yet,
    ///   or is shutting down.
    async fn update_rules(&self, name: &HubName, hub: &HubHandle) -> Result<bool, CommandError> {
        loop {
            let status = hub.rules_status().await?;
            let config = self.0.current_config.get();
            let log_bytes_max = hub.0.log.bytes_max();
            let known = self.wanted_rules(&config, name, log_bytes_max);
            // Until this gateway has heard from all others, it issues no command. If its own configuration
            // asks for no change, the hub can still be served.
            let mut wanted = known
                .clone()
                .unwrap_or_else(|| self.own_rules(&config, name, log_bytes_max));
            let deletions = Deletions::find(hub, &status.rules, &wanted.rules).await?;
            wanted.may_delete = deletions.is_empty();
            let find = |known| RulesDifference::find(&status.rules, known, &deletions);
            let difference = known.as_ref().and_then(find);
            hub.send(Input::SetRuleChangeWaiting(difference.is_some()))
                .await;
            self.report_rules(name, &status.rules, log_bytes_max, difference);
            match status.next_action(&wanted) {
                None => {
                    let is_ready = !status.awaits_first_rules();
                    if is_ready {
                        hub.0.awaits_rules.store(false, Ordering::Release);
                    }
                    return Ok(is_ready);
                }
                Some(_) if known.is_none() || self.is_shutting_down() => return Ok(false),
                Some(action) => {
                    hub.execute(action, None).await?;
                }
            }
        }
    }

    /// Returns the rules that a hub should have, or `None` if this gateway has not been in its
    /// cluster long enough to have heard from all other gateways.
    fn wanted_rules(
        &self,
        config: &Config,
        name: &HubName,
        log_bytes_max: u64,
    ) -> Option<WantedRules> {
        let own = self.own_rules(config, name, log_bytes_max);
        let Some(node) = &self.0.node else {
            return Some(own);
        };
        let hash = self.0.current_config.rules_hash(config);
        let is_agreed = node.all_have_rules(hash)?;
        Some(WantedRules { is_agreed, ..own })
    }

    /// Returns the rules that a hub would get if this were its only gateway.
    fn own_rules(&self, config: &Config, name: &HubName, log_bytes_max: u64) -> WantedRules {
        let mut rules = config.rules(name.as_str());
        if let Some(retention) = &mut rules.log_retention {
            retention.bytes_max = self.retained_bytes_max(config, name, log_bytes_max);
        }
        WantedRules {
            rules,
            is_agreed: true,
            may_delete: false,
        }
    }

    /// Returns the size limit of a hub's retained log, in bytes. Unless the log is in memory, the configured
    /// limit is capped at a fraction of the store's capacity and of `log_bytes_max`, the log's own size limit.
    fn retained_bytes_max(&self, config: &Config, name: &HubName, log_bytes_max: u64) -> u64 {
        let configured = config.retained_bytes_max(name.as_str());
        if config.hub(name.as_str()).durability == Durability::Memory {
            return configured;
        }
        let measured = self.0.store.capacity_bytes();
        let capacity = self
            .0
            .store_capacity_bytes
            .fetch_min(measured, Ordering::Relaxed)
            .min(measured);
        configured.min(capacity.min(log_bytes_max) / LOG_RETENTION_DIVISOR)
    }

    /// Stores a hub's rules as its `ObservedRules`, and logs the changes since the last call. Warns
    /// if the `difference` is new.
    fn report_rules(
        &self,
        name: &HubName,
        rules: &Rules,
        log_bytes_max: u64,
        difference: Option<RulesDifference>,
    ) {
        let observed = ObservedRules {
            rules: rules.clone(),
            difference: difference.clone(),
            log_bytes_max,
        };
        let last = self.set_last_rules(name, observed);
        if let Some(last) = &last
            && last.rules != *rules
        {
            tracing::info!(hub = %name, changes = describe_rule_changes(&last.rules, rules), "rules changed");
        }
        if difference != last.and_then(|last| last.difference)
            && let Some(RulesDifference { changes, obstacle }) = difference
        {
            tracing::warn!(hub = %name, changes, "a hub keeps the rules in its log, because {obstacle}");
        }
    }

    /// Returns the change that would give a hub the rules of this gateway's configuration, or `None` if the
    /// hub already has them or does not exist. Opens the hub if it is closed, unless this is a standalone
    /// gateway that last saw the hub with those rules.
    ///
    /// # Errors
    /// Fails if the hub is unavailable.
    pub async fn plan_rules_change(
        &self,
        name: &HubName,
    ) -> Result<Option<RulesChange>, CommandError> {
        let config = self.0.current_config.get();
        let own_rules = |log_bytes_max| self.own_rules(&config, name, log_bytes_max).rules;
        if self.0.node.is_none()
            && self
                .last_rules(name)
                .is_some_and(|last| last.rules == own_rules(last.log_bytes_max))
        {
            return Ok(None);
        }
        let target = self
            .command_target(name)
            .await
            .map_err(|_| CommandError::Unavailable)?;
        let CommandTarget::Hub(hub) = target else {
            return Ok(None);
        };
        hub.catch_up().await?;
        let status = hub.rules_status().await?;
        let rules = own_rules(hub.0.log.bytes_max());
        if status.rules == rules {
            return Ok(None);
        }
        let deletions = Deletions::find(&hub, &status.rules, &rules).await?;
        let changes = describe_rule_changes(&status.rules, &rules);
        Ok(Some(RulesChange {
            changes,
            deletes: deletions.details(),
            action: status.configure(rules),
            hub,
        }))
    }

    /// Makes a change that `plan_rules_change` returned, even if it deletes data or other gateways are
    /// configured differently.
    ///
    /// # Errors
    /// Fails if the hub is unavailable, or its rules have changed since the plan.
    pub async fn apply_rules_change(
        &self,
        name: &HubName,
        change: &RulesChange,
    ) -> Result<(), CommandError> {
        change.hub.execute(change.action.clone(), None).await?;
        // Call `update_rules` to report the change in the gateway's log output. If the call fails,
        // `run_rules_task` repeats it.
        if self.update_rules(name, &change.hub).await.is_err() {
            self.0.rules_need_retry.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Returns true if `action` requires the hub to be created in case it does not exist. That is so if the
    /// action leaves something to remember even in a hub without sessions: a producer, a message id, or a
    /// message for history or the retained log.
    pub fn creates_hub(&self, name: &HubName, action: &Action) -> bool {
        let rules = || self.0.current_config.get().rules(name.as_str());
        match action {
            Action::Append(Body::Producer(producer)) => !producer.is_removed,
            Action::Append(Body::Message(MessageRecord::Sent(sent))) => {
                is_remembered(sent, &rules())
            }
            Action::Append(Body::Message(MessageRecord::Transaction(transaction))) => {
                let rules = rules();
                transaction
                    .items
                    .iter()
                    .any(|item| is_remembered(&item.message, &rules))
            }
            Action::RevokeTokens { .. } => true,
            Action::Append(_) | Action::Add { .. } | Action::Close { .. } | Action::Empty => false,
        }
    }
}

impl HubHandle {
    /// Returns the hub's rules.
    async fn rules_status(&self) -> Result<RulesStatus, CommandError> {
        self.query(Hub::rules_status).await
    }
}

/// Returns true if a hub with these rules keeps the message or its id.
fn is_remembered(sent: &Sent, rules: &Rules) -> bool {
    let id = sent.metadata.get_ignoring_case(MESSAGE_ID_KEY);
    let has_id = rules.message_ids.is_some() && id.is_some_and(|id| !id.is_empty());
    has_id || rules.keeps(sent)
}
