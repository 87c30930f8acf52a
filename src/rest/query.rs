//! Validates query parameters. Names are case-insensitive, and a single-valued parameter may appear only
//! once.

use std::ops::RangeInclusive;

use oncewire_core::filter::Filter;
use oncewire_core::log::Rewind;
use oncewire_protocol::wire::ConnectionId;
use oncewire_protocol::wire::limits::TTL_SECONDS_MAX;

use super::API_SUPPORTED_VERSIONS;
use super::error::RestError;
use crate::query::parameters;

/// The decoded query parameters as pairs of name and value, in the order of the query string.
#[derive(Debug)]
pub(super) struct Query(Vec<(String, String)>);

impl Query {
    /// Parses a raw query string. Fails if it does not decode to UTF-8.
    pub(super) fn parse(query: &str) -> Result<Self, RestError> {
        let mut pairs = Vec::new();
        for parameter in parameters(query) {
            if !parameter.is_utf8 {
                let message = "A part of the query is not UTF-8.";
                return Err(RestError::bad_request("Request", message));
            }
            pairs.push((parameter.name.into_owned(), parameter.value.into_owned()));
        }
        Ok(Self(pairs))
    }

    /// Keeps only the parameters in `names`, which are those that the table in `route.rs` lists for the
    /// operation. The operation then cannot read any other.
    pub(super) fn retain(mut self, names: &[&str]) -> Self {
        self.0.retain(|(name, _)| {
            names
                .iter()
                .any(|candidate| candidate.eq_ignore_ascii_case(name))
        });
        self
    }

    /// Returns the names of all parameters, in order.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(name, _)| name.as_str())
    }

    /// Returns all values of a parameter, in order.
    pub(super) fn get_all(&self, name: &str) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .filter(move |(key, _)| key.eq_ignore_ascii_case(name))
            .map(|(_, value)| value.as_str())
    }

    /// Returns the value of a parameter, if present. Fails if it appears more than once.
    pub(super) fn get(&self, name: &'static str) -> Result<Option<&str>, RestError> {
        let mut values = self.get_all(name);
        match (values.next(), values.next()) {
            (first, None) => Ok(first),
            _ => Err(RestError::bad_request(
                name,
                format!("The parameter {name} appears more than once."),
            )),
        }
    }

    /// Returns an integer parameter, if present. Fails unless it consists of digits and is within `range`.
    pub(super) fn number(
        &self,
        name: &'static str,
        range: RangeInclusive<u32>,
    ) -> Result<Option<u32>, RestError> {
        let Some(text) = self.get(name)? else {
            return Ok(None);
        };
        let is_digits = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
        if is_digits
            && let Ok(number) = text.parse()
            && range.contains(&number)
        {
            return Ok(Some(number));
        }
        let (min, max) = range.into_inner();
        let message = format!("{name} must be an integer from {min} to {max}.");
        Err(RestError::bad_request(name, message))
    }

    /// Returns the requested API version, if any. Fails if it is not supported.
    pub(super) fn api_version(&self) -> Result<Option<String>, RestError> {
        let invalid =
            || RestError::bad_request("api-version", "The specified API version is not supported.");
        let Some(version) = self.get("api-version").map_err(|_| invalid())? else {
            return Ok(None);
        };
        let is_supported = API_SUPPORTED_VERSIONS
            .split(", ")
            .any(|candidate| candidate == version);
        if is_supported {
            Ok(Some(version.to_owned()))
        } else {
            Err(invalid())
        }
    }

    /// Returns the ids of the connections to exclude.
    pub(super) fn excluded(&self) -> Vec<ConnectionId> {
        self.get_all("excluded").map(ConnectionId::new).collect()
    }

    /// Returns the filter, or `None` if it is missing or empty, in which case no connection is filtered out.
    pub(super) fn filter(&self) -> Result<Option<Filter>, RestError> {
        self.get("filter")?
            .filter(|text| !text.is_empty())
            .map(parse_filter)
            .transpose()
    }

    /// Returns the `rewind` parameter, if present. It says which of a group's earlier messages a connection
    /// gets when it is added to the group. Fails if the value is invalid or empty.
    pub(super) fn rewind(&self) -> Result<Option<Rewind>, RestError> {
        Ok(self.get("rewind")?.map(Rewind::parse).transpose()?)
    }

    /// Returns the `latest` parameter. Fails unless it is missing, `true` or `false`, in any letter case.
    pub(super) fn is_latest(&self) -> Result<bool, RestError> {
        let text = self.get("latest")?.unwrap_or("false");
        let invalid = |_| RestError::bad_request("latest", "latest must be true or false.");
        text.to_ascii_lowercase().parse().map_err(invalid)
    }

    /// Returns the message's time to live, in seconds. 0, the default, means that the message never expires.
    pub(super) fn ttl_seconds(&self) -> Result<u16, RestError> {
        let seconds = self.number("messageTtlSeconds", 0..=TTL_SECONDS_MAX)?;
        Ok(seconds
            .and_then(|seconds| u16::try_from(seconds).ok())
            .unwrap_or(0))
    }
}

/// Parses a filter expression.
pub(super) fn parse_filter(text: &str) -> Result<Filter, RestError> {
    Filter::parse(text).map_err(|error| RestError::invalid_filter(text, &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(text: &str) -> Query {
        Query::parse(text).unwrap()
    }

    #[test]
    fn values_are_decoded_once_and_not_split_at_commas() {
        let query =
            query("excluded=a%20b&x&excluded=e%2Cf,g&EXCLUDED=+%2B&filter=userId%20eq%20%27x%27");
        let excluded: Vec<_> = query.excluded().iter().map(ToString::to_string).collect();
        assert_eq!(excluded, ["a b", "e,f,g", " +"]);
        assert_eq!(query.filter().unwrap().unwrap().as_str(), "userId eq 'x'");
        assert!(Query::parse("a=%FF").is_err());
    }

    #[test]
    fn the_api_version_must_be_supported_or_absent() {
        assert_eq!(query("").api_version().unwrap(), None);
        for candidate in API_SUPPORTED_VERSIONS.split(", ") {
            assert_eq!(
                query(&format!("Api-Version={candidate}"))
                    .api_version()
                    .unwrap()
                    .as_deref(),
                Some(candidate)
            );
        }
        for bad in [
            "api-version=",
            "api-version=2099-01-01",
            "api-version=2024-12-01-preview",
            "api-version=2024-12-01&api-version=2024-12-01",
            "api-version=2024-12-01,2024-01-01",
            "api-version=2024-12-01,%202024-01-01",
        ] {
            assert!(query(bad).api_version().is_err(), "{bad}");
        }
    }

    #[test]
    fn numbers_must_be_digits_and_within_range() {
        for (text, seconds) in [
            ("", 0),
            ("messageTtlSeconds=0", 0),
            ("messagettlseconds=300", 300),
        ] {
            assert_eq!(query(text).ttl_seconds().unwrap(), seconds, "{text}");
        }
        for bad in [
            "-1",
            "301",
            "x",
            "",
            "1.0",
            "%2B1",
            "99999999999",
            "1&messageTtlSeconds=1",
        ] {
            assert!(
                query(&format!("messageTtlSeconds={bad}"))
                    .ttl_seconds()
                    .is_err(),
                "{bad}"
            );
        }
    }

    #[test]
    fn an_empty_filter_selects_all_and_a_blank_one_is_invalid() {
        assert_eq!(query("filter=").filter().unwrap(), None);
        assert!(query("filter=%20").filter().is_err());
        assert!(query("filter=true&filter=true").filter().is_err());
    }
}
