//! Decides whether the dates in a certificate chain let clients accept it.
//!
//! Every client needs the server's own certificate, and the intermediate that issued it. Whether it needs any
//! other depends on the roots that it trusts, which the gateway can't know. For example, a chain may end with an
//! expired cross-signed copy of a root that clients have themselves.

use std::fmt;

use x509_parser::certificate::{Validity, X509Certificate};
use x509_parser::time::ASN1Time;

/// The period in which one certificate is valid.
#[derive(Debug, Clone)]
struct Period {
    /// The certificate's subject, such as `CN=example.com`.
    subject: String,
    validity: Validity,
}

impl Period {
    fn of(certificate: &X509Certificate<'_>) -> Self {
        Self {
            subject: certificate.subject().to_string(),
            validity: certificate.validity().clone(),
        }
    }
}

/// A certificate that has expired, or is not valid yet.
#[derive(Debug)]
pub struct OutOfDate {
    period: Period,
    has_expired: bool,
}

impl fmt::Display for OutOfDate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Period { subject, validity } = &self.period;
        write!(f, "the certificate ")?;
        // A server's certificate may have its names only in an extension.
        if !subject.is_empty() {
            write!(f, "{subject:?} ")?;
        }
        if self.has_expired {
            write!(f, "expired on {}", validity.not_after)
        } else {
            write!(f, "is not valid before {}", validity.not_before)
        }
    }
}

/// The periods in which the certificates of a chain are valid.
#[derive(Debug)]
pub(super) struct ChainDates {
    /// Those of the certificates that every client needs.
    needed: Vec<Period>,
    /// Those of all certificates.
    all: Vec<Period>,
}

impl ChainDates {
    /// Reads the dates of `chain`, which starts with the server's own certificate.
    pub(super) fn of(chain: &[X509Certificate<'_>]) -> Self {
        let needed = chain.first().into_iter().chain(issuing_intermediate(chain));
        Self {
            needed: needed.map(Period::of).collect(),
            all: chain.iter().map(Period::of).collect(),
        }
    }

    /// Returns the time after which no client accepts the chain, in Unix seconds.
    pub(super) fn expiry_unix_seconds(&self) -> i64 {
        let ends = self.needed.iter().map(|period| period.validity.not_after);
        ends.min().map_or(0, |end| end.timestamp())
    }

    /// Returns the reason why no client accepts the chain now, if there is one.
    pub(super) fn problem(&self) -> Option<OutOfDate> {
        first_out_of_date(&self.needed)
    }

    /// Returns a warning if any certificate has expired or is not valid yet.
    pub(super) fn warning(&self) -> Option<String> {
        if let Some(problem) = self.problem() {
            return Some(format!("tls_cert: {problem}, so clients will refuse it"));
        }
        let problem = first_out_of_date(&self.all)?;
        Some(format!(
            "tls_cert: {problem}. That is harmless only if clients don't need this part of the chain"
        ))
    }
}

fn first_out_of_date(periods: &[Period]) -> Option<OutOfDate> {
    let now = ASN1Time::now();
    let is_out_of_date = |period: &&Period| !period.validity.is_valid_at(now);
    let period = periods.iter().find(is_out_of_date)?;
    Some(OutOfDate {
        period: period.clone(),
        has_expired: period.validity.not_after < now,
    })
}

/// Returns the intermediate that issued the first certificate of `chain`. If the chain has several copies of it,
/// returns the one that serves clients best. Returns `None` if the issuer is absent, or is a root.
fn issuing_intermediate<'a, 'der>(
    chain: &'a [X509Certificate<'der>],
) -> Option<&'a X509Certificate<'der>> {
    let issuer = chain.first()?.issuer().as_raw();
    let copies = chain
        .iter()
        .filter(|certificate| certificate.subject().as_raw() == issuer);
    if copies.clone().any(|copy| copy.issuer().as_raw() == issuer) {
        return None;
    }
    copies.max_by_key(|copy| (copy.validity().is_valid(), copy.validity().not_after))
}
