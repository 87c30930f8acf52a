//! The hub's rules: the settings that decide the effect of records.
//!
//! The rules are in the log, so all gateways apply the same ones. A gateway's configuration only says which
//! rules it would like. [`RulesStatus::next_action`] decides when those may replace the rules in the log.

use xxhash_rust::xxh3::xxh3_64;

use super::HubState;
use super::state::{LogEntry, State, StoredState};
use crate::hub::base::messages::MessageSource;
use crate::hub::base::verdict::IgnoreReason;
use crate::hub::input::Action;
use crate::log::{
    Body, Configured, HistoryRule, HubCheckpoint, MessageIdRules, Offset, PRESENCE_SUFFIX,
    PresenceRule, Rules, RulesCheckpoint, Sent, WAITING_RULES_ADVICE,
};
use crate::session::GroupPattern;
use crate::wire::{AckError, ErrorName, GroupName};

/// The rules in force. This is hub-wide state.
#[derive(Debug, Default)]
pub struct HubRules {
    rules: Rules,
    /// The parsed pattern of each history rule, or `None` if it is invalid and so matches nothing.
    history_patterns: Vec<Option<GroupPattern>>,
    /// Like `history_patterns`, for the presence rules.
    presence_patterns: Vec<Option<GroupPattern>>,
    /// Like `history_patterns`, for the rules for presence events.
    presence_event_patterns: Vec<Option<GroupPattern>>,
    /// The offset of the `Configured` record that set `rules`, if any.
    configured_offset: Option<Offset>,
    /// The most recent guard period that was not 0, in seconds. After the guard is turned off, this period
    /// still applies to the requests that the guard was tracking.
    last_retry_guard_seconds: u32,
}

impl State for HubRules {
    fn save(&self, checkpoint: &mut HubCheckpoint) {
        checkpoint.rules = RulesCheckpoint {
            rules: self.rules.clone(),
            configured_offset: self.configured_offset.map(|offset| offset.0),
            last_retry_guard_seconds: self.last_retry_guard_seconds,
        };
    }

    fn restore(stored: &StoredState) -> Option<Self> {
        let stored = &stored.hub.rules;
        let mut restored = Self {
            configured_offset: stored.configured_offset.map(Offset),
            last_retry_guard_seconds: stored.last_retry_guard_seconds,
            ..Self::default()
        };
        restored.replace(stored.rules.clone());
        Some(restored)
    }

    /// A `Configured` record must name the one that it replaces (R14).
    #[inline]
    fn check(state: &HubState, entry: &LogEntry) -> Result<(), IgnoreReason> {
        if let Body::Configured(Configured { previous, .. }) = entry.record.body
            && previous != state.rules.configured_offset
        {
            return Err(IgnoreReason::ConditionFailed);
        }
        Ok(())
    }

    #[inline]
    fn apply(state: &mut HubState, entry: &LogEntry) {
        let Body::Configured(Configured { rules, .. }) = &entry.record.body else {
            return;
        };
        state.rules.configured_offset = Some(entry.offset);
        if rules.retry_guard_seconds > 0 {
            state.rules.last_retry_guard_seconds = rules.retry_guard_seconds;
        }
        let old = state.rules.replace(rules.clone());
        state.on_rules_changed(&old);
    }
}

impl HubState {
    /// Sets the rules to a stored copy, because the record that set them may be lost.
    pub fn restore_rules(&mut self, stored: &RulesCheckpoint) {
        self.rules.configured_offset = stored.configured_offset.map(Offset);
        self.rules.last_retry_guard_seconds = stored.last_retry_guard_seconds;
        let old = self.rules.replace(stored.rules.clone());
        self.on_rules_changed(&old);
    }
}

impl HubRules {
    /// Returns the offset of the record that set the rules, if any has.
    #[inline]
    pub fn configured_offset(&self) -> Option<Offset> {
        self.configured_offset
    }

    /// Parses rules that are not in force.
    pub fn parse(rules: Rules) -> Self {
        let mut parsed = Self::default();
        parsed.replace(rules);
        parsed
    }

    /// Sets the rules, and returns the old ones.
    fn replace(&mut self, rules: Rules) -> Rules {
        self.history_patterns = rules
            .history
            .iter()
            .map(|rule| GroupPattern::parse(&rule.groups))
            .collect();
        self.presence_patterns = rules
            .presence
            .iter()
            .map(|rule| GroupPattern::parse(&rule.groups))
            .collect();
        self.presence_event_patterns = rules
            .presence_events
            .iter()
            .map(|rule| GroupPattern::parse(&rule.groups))
            .collect();
        std::mem::replace(&mut self.rules, rules)
    }

    /// Returns the rules in force.
    pub fn current(&self) -> &Rules {
        &self.rules
    }

    /// Returns the first history rule that matches a group, if any. A companion group never has one.
    #[inline]
    pub fn history_rule(&self, group: &str) -> Option<&HistoryRule> {
        let rule = first_match(&self.history_patterns, &self.rules.history, group)?;
        if self.is_companion(group) {
            return None;
        }
        Some(rule)
    }

    /// Returns the approximate worst-case cost of [`HubRules::history_rule`], in steps. The cost must be
    /// counted because it can be high: clients choose the group names, and the number of rules has no limit.
    #[inline]
    pub fn history_rule_steps(&self, group: &str) -> usize {
        self.history_patterns.len() * group.len()
    }

    /// Returns a group's presence rule, if any. With such a rule, the group's joins and leaves are announced
    /// in its companion group.
    #[inline]
    pub fn presence_rule(&self, group: &str) -> Option<&PresenceRule> {
        let rule = first_match(&self.presence_patterns, &self.rules.presence, group)?;
        if self.is_companion(group) {
            return None;
        }
        Some(rule)
    }

    /// Returns true if there is a rule for presence messages or for presence events.
    pub fn has_presence(&self) -> bool {
        !self.rules.presence.is_empty() || !self.rules.presence_events.is_empty()
    }

    /// Returns true if event handlers are notified when a session joins `group`, or, if `is_join` is false,
    /// when one leaves it.
    pub fn has_presence_event(&self, group: &str, is_join: bool) -> bool {
        let mut rules = self
            .rules
            .presence_events
            .iter()
            .zip(&self.presence_event_patterns);
        let is_wanted = rules.any(|(rule, pattern)| {
            let has_event = if is_join { rule.joined } else { rule.left };
            has_event
                && pattern
                    .as_ref()
                    .is_some_and(|pattern| pattern.matches_name(group))
        });
        is_wanted && !self.is_companion(group)
    }

    /// Returns the watched group whose companion group is `companion`, if there is one.
    pub fn watched_by<'a>(&self, companion: &'a str) -> Option<&'a str> {
        let watched = companion.strip_suffix(PRESENCE_SUFFIX)?;
        self.presence_rule(watched).map(|_| watched)
    }

    /// Returns true if the hub has a presence rule, and the group's name ends in [`PRESENCE_SUFFIX`]. Such a group is
    /// never watched and keeps no history.
    pub fn is_companion(&self, group: &str) -> bool {
        !self.rules.presence.is_empty() && group.ends_with(PRESENCE_SUFFIX)
    }

    /// Checks that a session may be put into `group`, as far as presence is concerned.
    ///
    /// # Errors
    /// Fails if the name ends in [`PRESENCE_SUFFIX`], but no rule makes it a companion group.
    /// Its members would wait for presence messages that never come. `is_change_waiting` only changes the advice.
    pub fn check_presence_suffix(
        &self,
        group: &GroupName,
        is_change_waiting: bool,
    ) -> Result<(), AckError> {
        let Some(watched) = group.as_str().strip_suffix(PRESENCE_SUFFIX) else {
            return Ok(());
        };
        if self.presence_rule(watched).is_some() {
            return Ok(());
        }
        let message = if is_change_waiting {
            format!("Group '{watched}' has no presence rule yet: {WAITING_RULES_ADVICE}.")
        } else {
            format!(
                "Group '{watched}' has no presence rule, so it can't be watched. Add a \
                 [[hubs.\"NAME\".presence]] section with groups = \"{watched}\" to the gateway's configuration."
            )
        };
        Err(AckError::new(ErrorName::BadRequest, message))
    }

    /// Returns true if each of `groups` passes [`HubRules::check_presence_suffix`].
    pub fn are_presence_suffixes_valid(&self, groups: &[GroupName]) -> bool {
        groups
            .iter()
            .all(|group| self.check_presence_suffix(group, false).is_ok())
    }

    pub fn message_ids(&self) -> Option<&MessageIdRules> {
        self.rules.message_ids.as_ref()
    }

    pub fn is_retry_guard_on(&self) -> bool {
        self.rules.retry_guard_seconds > 0
    }

    /// Returns the length of the retry guard's period, in milliseconds. If the guard is off, returns the last
    /// period that it had, or 0 if it was never on.
    pub fn guard_period_ms(&self) -> u64 {
        u64::from(self.last_retry_guard_seconds) * 1_000
    }

    /// Returns a snapshot of the rules.
    pub fn status(&self, is_shared: bool, is_leader: bool) -> RulesStatus {
        RulesStatus {
            rules: self.rules.clone(),
            configured_offset: self.configured_offset,
            is_shared,
            is_leader,
        }
    }
}

/// Returns the first rule whose pattern matches `group`. `patterns` has one element for each rule.
#[inline]
fn first_match<'a, R>(
    patterns: &[Option<GroupPattern>],
    rules: &'a [R],
    group: &str,
) -> Option<&'a R> {
    let matches =
        |pattern: &Option<GroupPattern>| pattern.as_ref().is_some_and(|p| p.matches_name(group));
    rules.get(patterns.iter().position(matches)?)
}

/// A hub's rules, as one gateway has folded them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RulesStatus {
    /// The rules in force.
    pub rules: Rules,
    /// The offset of the last `Configured` record that took effect, if any.
    pub configured_offset: Option<Offset>,
    /// True if the gateways of a cluster share the hub's log.
    pub is_shared: bool,
    /// True if this gateway is the hub's leader or its only gateway.
    pub is_leader: bool,
}

/// The rules that a gateway would like a hub to have.
#[derive(Debug, Clone)]
pub struct WantedRules {
    /// The rules in this gateway's configuration.
    pub rules: Rules,
    /// True if all running gateways are configured with the same rules.
    pub is_agreed: bool,
    /// True if the rules may change although [`Rules::loses_data_to`] says that this can delete data, as when the hub
    /// has none of that data. Otherwise an operator must confirm such a change.
    pub may_delete: bool,
}

impl RulesStatus {
    /// Returns true if the hub must not be served yet, because its leader is about to append its first rules.
    /// A shared log gets them even if they are the defaults, since the other gateways can't tell that they are.
    pub fn awaits_first_rules(&self) -> bool {
        self.is_shared && self.configured_offset.is_none()
    }

    /// Returns the command that gives the hub the `wanted` rules, if this gateway may issue it.
    ///
    /// Only the leader acts:
    ///
    /// * A hub with a shared log gets its first rules at once.
    /// * Any other change waits for `wanted.is_agreed`. It therefore takes effect at the end of a rolling
    ///   restart, and not whenever a differently configured gateway becomes the leader.
    /// * A change that deletes data also needs `wanted.may_delete`.
    pub fn next_action(&self, wanted: &WantedRules) -> Option<Action> {
        if !self.is_leader {
            return None;
        }
        let may_change =
            wanted.is_agreed && (wanted.may_delete || !self.rules.loses_data_to(&wanted.rules));
        let is_due = self.awaits_first_rules() || (self.rules != wanted.rules && may_change);
        is_due.then(|| self.configure(wanted.rules.clone()))
    }

    /// Returns the command that sets the hub's rules to `rules`. The command fails if the hub's rules have
    /// changed since this status was taken.
    pub fn configure(&self, rules: Rules) -> Action {
        Action::Append(Body::Configured(Configured {
            rules,
            previous: self.configured_offset,
        }))
    }
}

impl Rules {
    /// Returns true if changing to `new` is destructive: the hub may delete data that these rules keep.
    pub fn loses_data_to(&self, new: &Self) -> bool {
        self.loses_message_ids_to(new)
            || self.loses_history_to(new)
            || self.loses_retained_log_to(new)
    }

    /// Returns true if changing to `new` may delete messages from history buffers. That is the case if `new`:
    ///
    /// * lowers a limit of history;
    /// * removes or reorders history rules, or changes a rule's group pattern (appending a rule is harmless);
    ///   or
    /// * adds the first presence rule, and the name of a group with history may end in [`PRESENCE_SUFFIX`]. That
    ///   group would become a companion group, which keeps no history.
    pub fn loses_history_to(&self, new: &Self) -> bool {
        let keeps_less = |(old, new): (&HistoryRule, &HistoryRule)| {
            new.groups != old.groups
                || new.messages_max < old.messages_max
                || new.seconds < old.seconds
        };
        let may_match_companion = |rule: &HistoryRule| {
            let pattern = GroupPattern::parse(&rule.groups);
            pattern.is_some_and(|pattern| pattern.may_match_suffix(PRESENCE_SUFFIX))
        };
        let adds_companions = self.presence.is_empty() && !new.presence.is_empty();
        new.history.len() < self.history.len()
            || new.history_bytes_max < self.history_bytes_max
            || self.history.iter().zip(&new.history).any(keeps_less)
            || (adds_companions && self.history.iter().any(may_match_companion))
    }

    /// Returns true if `new` turns log retention off, or lowers one of its limits.
    pub fn loses_retained_log_to(&self, new: &Self) -> bool {
        let old = self.log_retention.unwrap_or_default();
        let new = new.log_retention.unwrap_or_default();
        new.seconds < old.seconds || new.bytes_max < old.bytes_max
    }

    /// Returns true if a hub with the `new` rules would forget message ids that these rules remember.
    pub fn loses_message_ids_to(&self, new: &Self) -> bool {
        let (Some(old), Some(new)) = (&self.message_ids, &new.message_ids) else {
            return self.message_ids.is_some();
        };
        new.window_seconds < old.window_seconds || new.messages_max < old.messages_max
    }

    /// Returns true if history or the retained log keeps the message, so that it can be read later.
    pub fn keeps(&self, sent: &Sent) -> bool {
        let has_history = |group: &str| HubRules::parse(self.clone()).history_rule(group).is_some();
        let mut groups = MessageSource::Sent(sent).group_parts();
        groups.any(|(_, group)| self.log_retention.is_some() || has_history(group.as_str()))
    }

    /// Returns a hash of the rules. Different releases compute the same hash, provided that they know all the
    /// settings in use.
    pub fn to_hash(&self) -> u64 {
        xxh3_64(&crate::cbor::to_vec(self))
    }
}
