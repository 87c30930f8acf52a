//! The limits of a subscription's settings.

use std::ops::RangeInclusive;

use crate::log::{DELAY_SECONDS_MAX, SubscriptionError, SubscriptionSettings, Time};
use crate::session::GroupPattern;

/// The maximum number of group patterns in a subscription.
pub const SUBSCRIPTION_PATTERNS_MAX: usize = 10;
/// The highest value of `outstanding_max`, the setting that limits a subscription's leases.
pub const OUTSTANDING_MAX: u32 = 1_000;
/// The highest value of `deliveries_max`, the setting that limits the delivery attempts per message.
pub const DELIVERIES_MAX: u32 = 100;
/// The valid values of `retention_seconds`: one minute to 30 days.
const RETENTION_SECONDS: RangeInclusive<u32> = 60..=30 * 86_400;

/// The reason why a subscription's settings are invalid. Settings are named as in the REST API.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// There is no pattern, or there are too many.
    #[error("'groups' must have 1 to {SUBSCRIPTION_PATTERNS_MAX} patterns.")]
    PatternCount,
    /// The pattern at this index is invalid.
    #[error(
        "'groups[{0}]' is empty or too long, has too many asterisks, or has an invalid escape."
    )]
    Pattern(usize),
    /// A number is out of its range.
    #[error("'{name}' must be between {} and {}.", range.start(), range.end())]
    Range {
        /// The setting.
        name: &'static str,
        /// The valid values.
        range: RangeInclusive<u32>,
    },
    /// `backoff_seconds` has more than `DELIVERIES_MAX` delays.
    #[error("'backoffSeconds' may have at most {DELIVERIES_MAX} delays.")]
    BackoffCount,
    /// The limit with this name is 0, which would refuse every publish.
    #[error("'{0}' must be at least 1.")]
    EmptyBacklog(&'static str),
    /// Every message would die before it is due.
    #[error("'delaySeconds' must be below 'retentionSeconds'.")]
    DelayTooLong,
    /// `deliveries_per_second` is not positive, or not finite.
    #[error("'deliveriesPerSecond' must be a positive number.")]
    Rate,
}

impl SubscriptionSettings {
    /// Checks the settings on their own. Conditions that depend on the hub's state are not checked here.
    ///
    /// # Errors
    /// Returns the first fault.
    pub fn validate(&self) -> Result<(), SettingsError> {
        if !(1..=SUBSCRIPTION_PATTERNS_MAX).contains(&self.groups.len()) {
            return Err(SettingsError::PatternCount);
        }
        for (index, text) in self.groups.iter().enumerate() {
            GroupPattern::parse(text).ok_or(SettingsError::Pattern(index))?;
        }
        if self.backoff_seconds.len() > DELIVERIES_MAX as usize {
            return Err(SettingsError::BackoffCount);
        }
        if self.backlog_max == Some(0) {
            return Err(SettingsError::EmptyBacklog("backlogMax"));
        }
        if self.backlog_bytes_max == 0 {
            return Err(SettingsError::EmptyBacklog("backlogBytesMax"));
        }
        let longest_backoff = self.backoff_seconds.iter().copied().max().unwrap_or(0);
        let numbers = [
            (
                "ackWaitSeconds",
                self.ack_wait_seconds,
                1..=DELAY_SECONDS_MAX,
            ),
            ("deliveriesMax", self.deliveries_max, 1..=DELIVERIES_MAX),
            ("backoffSeconds", longest_backoff, 0..=DELAY_SECONDS_MAX),
            ("outstandingMax", self.outstanding_max, 1..=OUTSTANDING_MAX),
            (
                "retentionSeconds",
                self.retention_seconds,
                RETENTION_SECONDS,
            ),
        ];
        let fault = numbers
            .into_iter()
            .find(|(_, value, range)| !range.contains(value));
        if let Some((name, _, range)) = fault {
            return Err(SettingsError::Range { name, range });
        }
        if self.delay_seconds >= self.retention_seconds {
            return Err(SettingsError::DelayTooLong);
        }
        if let Some(rate) = self.deliveries_per_second
            && (rate.per_second() <= 0.0 || !rate.per_second().is_finite())
        {
            return Err(SettingsError::Rate);
        }
        Ok(())
    }

    /// Checks that `new` keeps what is fixed at creation. The order of the group patterns does not matter.
    pub(super) fn check_change_to(&self, new: &Self) -> Result<(), SubscriptionError> {
        let has_same_groups = self.groups.iter().all(|text| new.groups.contains(text))
            && new.groups.iter().all(|text| self.groups.contains(text));
        if !has_same_groups {
            return Err(SubscriptionError::GroupsChanged);
        }
        if self.ordered != new.ordered {
            return Err(SubscriptionError::OrderChanged);
        }
        Ok(())
    }

    /// Returns the time from which the first attempt of a message is due.
    pub(super) fn due_at(&self, published_at: Time) -> Time {
        // Without a delay, a message must not wait because its publisher's gateway has a clock that is ahead.
        if self.delay_seconds == 0 {
            return Time(0);
        }
        published_at.plus_seconds(self.delay_seconds.into())
    }

    /// Returns the delay after a message's attempt number `attempt` has failed, in seconds. Attempts are
    /// numbered from 1. The last delay in `backoff_seconds` also applies to all later attempts.
    pub(super) fn backoff_after(&self, attempt: u32) -> u32 {
        let delay = self.backoff_seconds.get(attempt.saturating_sub(1) as usize);
        delay.or(self.backoff_seconds.last()).copied().unwrap_or(0)
    }
}
