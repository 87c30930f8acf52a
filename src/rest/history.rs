//! Paginated reading of a group's old messages.

use axum::response::Response;
use oncewire_core::hub::{Cursor, PageError, PageStart};
use oncewire_core::log::{ClockOffset, Rewind, Time};
use oncewire_protocol::wire::{Message, encode_rest_message};
use serde::Serialize;
use serde_json::value::RawValue;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use url::Url;

use super::error::RestError;
use super::paging::{invalid_token, next_link, page_response};
use super::query::Query;
use super::{Request, RestApi};
use crate::auth::ContinuationTokens;
use crate::engine::{CommandTarget, ReadHistoryError, format_time};

/// The maximum and default number of messages in a page.
const PAGE_MESSAGES_MAX: u32 = 1000;
/// The key that signs the continuation tokens, which say where the next page starts. It need not be secret,
/// because a caller can read the same messages with the parameter `from`. The signature only catches
/// mistakes.
///
/// The secret for reconnection tokens is not used as the key, because it changes when the stored logs are
/// wiped. An old continuation token would then get 400 for its signature, instead of the 410 which says that
/// the messages are gone.
const TOKEN_KEY: [u8; 32] = [0; 32];

/// The body of a response.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct HistoryResponse {
    /// The messages, oldest first.
    value: Vec<Box<RawValue>>,
    /// The position right before the oldest message that is kept.
    first: String,
    /// The position at which the listing ends, as of this page. A later page may have a later end. After the
    /// last page, the caller has read all of the group's messages up to this position.
    end: String,
    /// In a listing by `last`, the value of the parameter `before` that gives the next older messages, if any may
    /// be kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    before: Option<String>,
    /// False if the page has passed damaged records, which may have had messages of the group. Otherwise left out.
    #[serde(skip_serializing_if = "Option::is_none")]
    complete: Option<bool>,
    /// The URL of the next page, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    next_link: Option<Url>,
}

/// Returns one page of messages, oldest first.
pub(super) async fn read(api: &RestApi, request: &Request) -> Result<Response, RestError> {
    let Request { call, query, .. } = request;
    let page_size = query.number("maxpagesize", 1..=PAGE_MESSAGES_MAX)?;
    // The query parameter `top` limits the number of messages over all pages.
    let top = query.number("top", 1..=i32::MAX as u32)?;
    let group = call.group()?;
    let tokens = ContinuationTokens::new(TOKEN_KEY);
    let mut start = parse_start(query)?;
    if let Some(token) = query.get("continuationToken")? {
        let cursor = tokens.verify(token, call.hub.as_str(), group.as_str());
        let cursor = cursor.as_deref().and_then(Cursor::parse);
        start = PageStart::Continue(Box::new(cursor.ok_or_else(invalid_token)?));
    }
    let messages_max = page_size
        .unwrap_or(PAGE_MESSAGES_MAX)
        .min(top.unwrap_or(u32::MAX));
    // If the hub does not exist but is configured to keep messages, create it. Even an empty page contains
    // positions, and a position needs the epoch of the hub's log.
    let would_keep_messages = || {
        let rules = api.engine.current_config().get().rules(call.hub.as_str());
        !rules.history.is_empty() || rules.log_retention.is_some()
    };
    let CommandTarget::Hub(hub) = api.find_hub(request, would_keep_messages).await? else {
        return Err(ReadHistoryError::Page(PageError::NotKept).into());
    };
    let clock_offset = hub.clock_offset();
    // Time 0 selects all messages, whatever the clocks say.
    if let PageStart::Since(since) = &mut start
        && *since != Time(0)
    {
        *since = clock_offset.to_hub_time(*since);
    }
    let page = api
        .engine
        .read_history(&hub, group.clone(), start, messages_max as usize)
        .await?;
    let remaining_top = top.map(|top| top.saturating_sub(page.messages.len() as u32));
    let next_link = match page.next {
        Some(cursor) if remaining_top != Some(0) => {
            let token = tokens.issue(call.hub.as_str(), group.as_str(), &cursor.to_string());
            Some(next_link(api, request, page_size, remaining_top, &token))
        }
        _ => None,
    };
    let page = HistoryResponse {
        value: to_entries(page.messages, clock_offset)?,
        first: page.first.to_string(),
        end: page.end.to_string(),
        before: page.before.map(|position| match page.before_part {
            0 => position.to_text(),
            part => format!("{position}.{part}"),
        }),
        complete: (!page.is_complete).then_some(false),
        next_link: next_link.transpose()?,
    };
    page_response(api, request, &page)
}

/// Returns the start of the listing, as selected by one of the query parameters `from`, `since` and `last`.
/// Without them, the listing starts at the oldest kept message. Fails if more than one is given, if `before`
/// comes without `last`, or if a value is invalid.
fn parse_start(query: &Query) -> Result<PageStart, RestError> {
    let last = query.number("last", 1..=i32::MAX as u32)?;
    let before = query.get("before")?;
    if before.is_some() && last.is_none() {
        return Err(RestError::bad_request("before", "before needs last."));
    }
    match (parse_from(query)?, query.get("since")?, last) {
        (None, None, None) => Ok(PageStart::Since(Time(0))),
        (Some(from), None, None) => Ok(from),
        (None, Some(since), None) => parse_time(since).map(PageStart::Since).ok_or_else(|| {
            RestError::bad_request(
                "since",
                "since must be an RFC 3339 time, such as 2026-01-31T12:00:00Z.",
            )
        }),
        (None, None, Some(count)) => match before {
            Some(text) => parse_before(text, count),
            None => Ok(PageStart::Last(count)),
        },
        _ => Err(RestError::bad_request(
            "Request",
            "Give at most one of from, since and last.",
        )),
    }
}

/// Returns the start in the query parameter `from`, if that is given.
fn parse_from(query: &Query) -> Result<Option<PageStart>, RestError> {
    let Some(text) = query.get("from")? else {
        return Ok(None);
    };
    match Rewind::parse(text) {
        Ok(Rewind::After(position)) => Ok(Some(PageStart::After(position))),
        Ok(Rewind::AfterMessage(position, part)) => {
            Ok(Some(PageStart::AfterMessage(position, part)))
        }
        _ => Err(RestError::bad_request(
            "from",
            "from must be a position of the form EPOCH.REVISION or EPOCH.REVISION.PART.",
        )),
    }
}

/// Returns the start of the last `count` messages before `text`, the value of the query parameter `before`.
fn parse_before(text: &str, count: u32) -> Result<PageStart, RestError> {
    match Rewind::parse(text) {
        Ok(Rewind::After(position)) => Ok(PageStart::Before(position, count)),
        Ok(Rewind::AfterMessage(position, part)) => {
            Ok(PageStart::BeforeMessage(position, part, count))
        }
        _ => Err(RestError::bad_request(
            "before",
            "before must be a position of the form EPOCH.REVISION or EPOCH.REVISION.PART.",
        )),
    }
}

/// Parses an RFC 3339 time, rounding down to milliseconds. A time before 1970 becomes 1970.
fn parse_time(text: &str) -> Option<Time> {
    Some(Time(parse_nanoseconds(text)? / 1_000_000))
}

/// Parses an RFC 3339 time in a query, and returns the nanoseconds since 1970. They saturate in the year 2554.
pub(super) fn parse_nanoseconds(text: &str) -> Option<u64> {
    // Query decoding turns an unescaped plus sign, as in `+01:00`, into a space. So if parsing fails, try
    // again with the plus sign restored.
    let parse = |text: &str| OffsetDateTime::parse(text, &Rfc3339).ok();
    let time = parse(text).or_else(|| parse(&text.replace(' ', "+")))?;
    Some(u64::try_from(time.unix_timestamp_nanos().max(0)).unwrap_or(u64::MAX))
}

/// Returns the JSON forms of messages. Each comes with the hub's time at which it was published.
pub(super) fn to_entries(
    messages: Vec<(Message, Time)>,
    clock_offset: ClockOffset,
) -> Result<Vec<Box<RawValue>>, RestError> {
    let mut entries = Vec::with_capacity(messages.len());
    for (message, published_at) in messages {
        let time = format_time(clock_offset.to_wall_time(published_at));
        let entry = serde_json::from_slice(&encode_rest_message(&message, &time));
        entries.push(entry.map_err(|_| RestError::unavailable())?);
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_rfc_3339_with_milliseconds() {
        let time = Time(1_764_284_400_007);
        assert_eq!(format_time(time), "2025-11-27T23:00:00.007Z");
        for text in [
            "2025-11-27T23:00:00.0079Z",
            "2025-11-28T00:00:00.007+01:00",
            "2025-11-28T00:00:00.007 01:00",
        ] {
            assert_eq!(parse_time(text), Some(time), "{text}");
        }
        assert_eq!(parse_time("0001-01-01T00:00:00Z"), Some(Time(0)));
        for text in [
            "",
            "90s",
            "2025-11-27",
            "2025-11-27T23:00:00",
            "2025-13-01T00:00:00Z",
        ] {
            assert_eq!(parse_time(text), None, "{text}");
        }
    }
}
