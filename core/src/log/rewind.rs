//! The ways to ask for a rewind, the text that stands for each in a request, and the errors of a rewind.

use std::fmt;

use super::{MessageRef, Position, RewindStart};

/// The maximum number of messages that a rewind delivers from one group, where a stream counts as one. All
/// gateways must deliver the same messages, so changing this number needs a new record version.
pub const REWIND_MESSAGES_MAX: u32 = 1_000;

/// The earlier messages of a group that a joining session asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rewind {
    /// This many of the newest messages. Written as a number, as in `20`.
    Last(u32),
    /// The messages that are less than this many seconds old. Written as a number and a unit, as in `90s`,
    /// `15m` or `2h`.
    Since(u32),
    /// The messages after this position.
    After(Position),
    /// The messages after one message of the record at this position. Written as `EPOCH.REVISION.PART`.
    /// [`REWIND_MESSAGES_MAX`] does not apply.
    AfterMessage(Position, u32),
    /// The newest messages that were published in the log's current epoch, and so none that a restore has brought
    /// back. Written as `epoch`.
    Epoch,
    /// What a reader has missed since its session was lost. Written as `REWIND~POSITION`, and valid only in a
    /// client's join. If `POSITION` has a part, that is ignored.
    Continued(Continuation),
}

/// A rewind that continues a reader in a new session. It differs from the rewind before its `~` in these ways:
///
/// * It is never refused. It brings what history still has, after a restore only the new epoch's, and is incomplete if
///   anything may be missing.
/// * It is also incomplete if a later send to the group had a filter or exclusions, which history does not keep.
/// * It leaves out what the session's client has published with `noEcho`.
/// * [`REWIND_MESSAGES_MAX`] does not apply to a position or the epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Continuation {
    /// Where the rewind starts, in the epoch of `seen`. `None` stands for the start of the epoch.
    pub start: Option<RewindStart>,
    /// The position up to which the reader has been in the group.
    pub seen: Position,
}

impl Continuation {
    /// Returns `None` if `rewind` is a continuation itself, or has a position of another epoch than `seen`.
    fn new(rewind: Rewind, seen: Position) -> Option<Self> {
        let offset_of = |position: Position| {
            let offset = position.revision();
            (seen.with_offset(offset) == position).then_some(offset)
        };
        let start = match rewind {
            Rewind::Last(count) => Some(RewindStart::Last(count)),
            Rewind::Since(seconds) => Some(RewindStart::Since(seconds)),
            Rewind::After(position) => Some(RewindStart::After(offset_of(position)?)),
            Rewind::AfterMessage(position, part) => {
                let offset = offset_of(position)?;
                Some(RewindStart::AfterMessage(MessageRef { offset, part }))
            }
            Rewind::Epoch => None,
            Rewind::Continued(_) => return None,
        };
        Some(Self { start, seen })
    }

    /// Returns the rewind before the `~`.
    fn rewind(self) -> Rewind {
        match self.start {
            Some(RewindStart::Last(count)) => Rewind::Last(count),
            Some(RewindStart::Since(seconds)) => Rewind::Since(seconds),
            Some(RewindStart::After(offset)) => Rewind::After(self.seen.with_offset(offset)),
            Some(RewindStart::AfterMessage(place)) => {
                Rewind::AfterMessage(self.seen.with_offset(place.offset), place.part)
            }
            None => Rewind::Epoch,
        }
    }
}

impl Rewind {
    /// Returns the continuation for a reader whose last message is `part` of the record at `position`.
    pub fn continuing_after(position: Position, part: u32) -> Self {
        let offset = position.revision();
        Self::Continued(Continuation {
            start: Some(RewindStart::AfterMessage(MessageRef { offset, part })),
            seen: position,
        })
    }

    /// Parses the `rewind` of a client's join. Unlike other rewinds, it may be a continuation.
    ///
    /// # Errors
    /// Returns [`RewindError::Invalid`] if the text has none of the forms of a rewind, and
    /// [`RewindError::MixedEpochs`] if a continuation's positions have different epochs.
    pub fn parse_in_join(text: &str) -> Result<Self, RewindError> {
        let Some((rewind, seen)) = text.split_once('~') else {
            return Self::parse(text);
        };
        let (Self::After(seen) | Self::AfterMessage(seen, _)) = Self::parse(seen)? else {
            return Err(RewindError::Invalid);
        };
        let continuation = Continuation::new(Self::parse(rewind)?, seen);
        continuation
            .map(Self::Continued)
            .ok_or(RewindError::MixedEpochs)
    }

    /// Parses the text of any rewind except a continuation. Counts and seconds saturate at `u32::MAX`.
    ///
    /// # Errors
    /// Returns [`RewindError::Invalid`] for a continuation, and for a text that is not a rewind.
    pub fn parse(text: &str) -> Result<Self, RewindError> {
        let (digits, unit) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
        let number = (!digits.is_empty()).then(|| digits.parse().unwrap_or(u32::MAX));
        match (number, unit) {
            (Some(count), "") => Ok(Self::Last(count)),
            (Some(seconds), "s") => Ok(Self::Since(seconds)),
            (Some(minutes), "m") => Ok(Self::Since(minutes.saturating_mul(60))),
            (Some(hours), "h") => Ok(Self::Since(hours.saturating_mul(3_600))),
            (None, "epoch") => Ok(Self::Epoch),
            _ => Position::parse(text)
                .map(Self::After)
                .or_else(|| Self::parse_message(text))
                .ok_or(RewindError::Invalid),
        }
    }

    fn parse_message(text: &str) -> Option<Self> {
        let (position, index) = text.rsplit_once('.')?;
        let rewind = Self::AfterMessage(Position::parse(position)?, index.parse().ok()?);
        (rewind.to_string() == text).then_some(rewind)
    }
}

impl fmt::Display for Rewind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Last(count) => write!(f, "{count}"),
            Self::Since(seconds) => write!(f, "{seconds}s"),
            Self::After(position) => position.fmt(f),
            Self::AfterMessage(position, index) => write!(f, "{position}.{index}"),
            Self::Epoch => f.write_str("epoch"),
            Self::Continued(continuation) => {
                write!(f, "{}~{}", continuation.rewind(), continuation.seen)
            }
        }
    }
}

/// The advice in an error about a missing rule, while the configuration has rules that the hub has not adopted.
pub const WAITING_RULES_ADVICE: &str =
    "a change of the hub's rules is waiting, which `oncewire rules apply --dry-run` shows";

/// The reason why a join is refused because of its rewind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RewindError {
    /// The text is not a count, a duration or a position.
    #[error("a rewind must be a string with a count (20), a time (90s, 15m, 2h) or a position")]
    Invalid,
    /// The two positions of a continuation have different epochs.
    #[error("both positions of a rewind with ~ must have the same epoch")]
    MixedEpochs,
    /// The count is above [`REWIND_MESSAGES_MAX`].
    #[error("a rewind may ask for at most {REWIND_MESSAGES_MAX} messages")]
    TooMany,
    /// No history rule matches any of the groups.
    #[error(
        "the group keeps no history; add a [[hubs.\"NAME\".history]] section that matches it to the \
         gateway's configuration"
    )]
    NoHistory,
    /// Like `NoHistory`, while the configuration has rules that the hub has not adopted.
    #[error("the group keeps no history yet: {WAITING_RULES_ADVICE}")]
    NoHistoryYet,
    /// The messages after a position exceed a rewind's share of the session's outbox, by count or by bytes.
    #[error(
        "the rewind would take more than half of the free space in the connection's outbox, or its last quarter"
    )]
    TooLarge,
    /// The group's history does not reach back to the requested position, or that position is not from this
    /// log. The value is a position that the client can rewind from without a gap. For a join of one group,
    /// it is the position right before the oldest message that the group keeps.
    #[error("the history does not reach back to this position; it begins after {0}")]
    Compacted(Position),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::{LogEpoch, Offset};

    #[test]
    fn each_form_is_parsed_and_printed() {
        let position = Position::new(LogEpoch(0x12 << 64), Offset(7));
        for (text, rewind) in [
            ("0", Rewind::Last(0)),
            ("20", Rewind::Last(20)),
            ("99999999999999999999", Rewind::Last(u32::MAX)),
            ("90s", Rewind::Since(90)),
            ("15m", Rewind::Since(900)),
            ("2h", Rewind::Since(7_200)),
            ("4000000000h", Rewind::Since(u32::MAX)),
            ("0000000000000012.7", Rewind::After(position)),
            ("0000000000000012.7.3", Rewind::AfterMessage(position, 3)),
            ("epoch", Rewind::Epoch),
        ] {
            assert_eq!(Rewind::parse(text), Ok(rewind), "{text}");
            assert_eq!(Rewind::parse(&rewind.to_string()), Ok(rewind), "{text}");
        }
    }

    #[test]
    fn a_continuation_may_start_in_each_way() {
        let seen = "0000000000000012.9";
        for start in [
            "20",
            "90s",
            "0000000000000012.7",
            "0000000000000012.7.3",
            "epoch",
        ] {
            let text = format!("{start}~{seen}");
            let continuation = Rewind::parse_in_join(&text).unwrap();
            assert_eq!(continuation.to_string(), text);
            let with_part = Rewind::parse_in_join(&format!("{text}.3"));
            assert_eq!(with_part, Ok(continuation));
            assert_eq!(Rewind::parse(&text), Err(RewindError::Invalid));
        }
        for start in ["", "all", "20~0000000000000012.9"] {
            let text = format!("{start}~{seen}");
            assert_eq!(
                Rewind::parse_in_join(&text),
                Err(RewindError::Invalid),
                "{text}"
            );
        }
        let mixed = Rewind::parse_in_join(&format!("0000000000000013.7~{seen}"));
        assert_eq!(mixed, Err(RewindError::MixedEpochs));
        assert_eq!(Rewind::parse_in_join("20~9"), Err(RewindError::Invalid));
    }

    #[test]
    fn other_texts_are_invalid() {
        for text in [
            "", " 1", "1 ", "+1", "-1", "1.5", "s", "1d", "1S", "1ms", "1e3", "١", "12.7", "all",
        ] {
            assert_eq!(Rewind::parse(text), Err(RewindError::Invalid), "{text}");
        }
        for index in ["", "+3", "03", "3.4", "4294967296"] {
            let text = format!("0000000000000012.7.{index}");
            assert_eq!(Rewind::parse(&text), Err(RewindError::Invalid), "{text}");
        }
    }
}
