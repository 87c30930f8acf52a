//! IP address ranges in CIDR notation.

use std::net::IpAddr;
use std::str::FromStr;

use ipnet::{IpNet, Ipv4Net};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize, Serializer};

/// The length of `::ffff:0:0/96`, the prefix of IPv4-mapped IPv6 addresses.
const IPV4_MAPPED_PREFIX_BITS: u8 = 96;

/// A single IP address, or a network in CIDR notation. An IPv4-mapped IPv6 range counts as IPv4.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(try_from = "String")]
#[schemars(with = "String")]
pub struct AddressRange(IpNet);

/// The error for a string that is neither an IP address nor a network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("must be an address or a network, such as 192.0.2.1, 10.0.0.0/8 or 2001:db8::/32")]
pub struct BadAddressRange;

impl AddressRange {
    /// Returns true if the range contains every IPv4 address, or every IPv6 address.
    pub fn contains_all(&self) -> bool {
        self.0.prefix_len() == 0
    }

    /// Returns true if the range contains `address`. An IPv4-mapped IPv6 address counts as IPv4.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address.to_canonical())
    }
}

impl Serialize for AddressRange {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

impl FromStr for AddressRange {
    type Err = BadAddressRange;

    fn from_str(text: &str) -> Result<Self, BadAddressRange> {
        let network = text
            .parse::<IpNet>()
            .or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
        let network = network.map_err(|_| BadAddressRange)?;
        Ok(Self(unmap_ipv4(network).map_or(network, IpNet::V4)))
    }
}

/// Returns the IPv4 network that an IPv4-mapped IPv6 network stands for, or `None` for any other network.
fn unmap_ipv4(network: IpNet) -> Option<Ipv4Net> {
    let IpNet::V6(network) = network else {
        return None;
    };
    let prefix_bits = network.prefix_len().checked_sub(IPV4_MAPPED_PREFIX_BITS)?;
    Ipv4Net::new(network.addr().to_ipv4_mapped()?, prefix_bits).ok()
}

impl TryFrom<String> for AddressRange {
    type Error = BadAddressRange;

    fn try_from(text: String) -> Result<Self, BadAddressRange> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trusting_every_address_gives_a_warning() {
        for (range, warnings) in [
            ("0.0.0.0/0", 1),
            ("::/0", 1),
            ("::ffff:0:0/96", 1),
            ("10.0.0.0/8", 0),
        ] {
            let text = format!("trusted_proxies = [\"{range}\"]");
            let config = crate::config::Config::from_toml(&text, Default::default()).unwrap();
            assert_eq!(config.warnings().len(), warnings, "{range}");
        }
    }

    #[test]
    fn a_range_contains_the_addresses_with_its_prefix() {
        for (range, address, is_in) in [
            ("192.0.2.1", "192.0.2.1", true),
            ("192.0.2.1", "192.0.2.2", false),
            ("10.0.0.0/8", "10.255.1.2", true),
            ("10.0.0.0/8", "11.0.0.0", false),
            ("10.0.0.0/8", "::ffff:10.0.0.1", true),
            ("10.9.9.9/8", "10.0.0.1", true),
            ("0.0.0.0/0", "203.0.113.9", true),
            ("0.0.0.0/0", "::1", false),
            ("192.0.2.128/25", "192.0.2.127", false),
            ("2001:db8::/32", "2001:db8:1::1", true),
            ("2001:db8::/32", "2001:db9::", false),
            ("::1", "::1", true),
        ] {
            let range: AddressRange = range.parse().unwrap();
            assert_eq!(
                range.contains(address.parse().unwrap()),
                is_in,
                "{address} in {range:?}"
            );
        }
    }

    #[test]
    fn an_ipv4_mapped_range_matches_like_its_ipv4_range() {
        for (range, address, is_in) in [
            ("::ffff:10.0.0.1", "10.0.0.1", true),
            ("::ffff:10.0.0.1", "::ffff:10.0.0.1", true),
            ("::ffff:10.0.0.1", "10.0.0.2", false),
            ("::ffff:10.0.0.0/104", "10.255.1.2", true),
            ("::ffff:10.0.0.0/104", "11.0.0.0", false),
            ("::ffff:10.0.0.0/95", "10.0.0.1", false),
            ("::/0", "10.0.0.1", false),
        ] {
            let range: AddressRange = range.parse().unwrap();
            assert_eq!(
                range.contains(address.parse().unwrap()),
                is_in,
                "{address} in {range:?}"
            );
        }
    }

    #[test]
    fn invalid_ranges_are_refused() {
        for text in [
            "",
            "localhost",
            "10.0.0.0/33",
            "::/129",
            "10.0.0.0/",
            "10.0.0/8",
            "10.0.0.1:80",
            "1.2.3.4/-1",
            "010.0.0.0/8",
        ] {
            assert_eq!(text.parse::<AddressRange>(), Err(BadAddressRange), "{text}");
        }
    }
}
