//! Small histories with a known verdict: one for each kind of violation, and similar ones that are valid.

#![allow(
    clippy::expect_used,
    clippy::panic,
    reason = "test helpers panic to fail the test"
)]

mod acks;
mod deliveries;
mod handlers;
mod latest;
mod membership;
mod recorders;
mod script;
mod sequence;
mod streams;

use std::collections::BTreeSet;

use oncewire_checker::{ViolationKind, check};

/// A history and the kinds of violation in it, each exactly once.
pub struct Case {
    name: &'static str,
    expected: &'static [ViolationKind],
    script: &'static str,
}

/// Defines a table of cases, and a test for each.
macro_rules! cases {
    ($($name:ident: [$($kind:ident),*] $script:literal)+) => {
        pub const CASES: &[crate::Case] = &[$(crate::Case {
            name: stringify!($name),
            expected: &[$(oncewire_checker::ViolationKind::$kind),*],
            script: $script,
        }),+];
        $(#[test] fn $name() { crate::check_case(CASES, stringify!($name)); })+
    };
}
pub(crate) use cases;

fn check_case(cases: &[Case], name: &str) {
    let case = cases
        .iter()
        .find(|case| case.name == name)
        .expect("the case is in its table");
    let verdict = check(&script::history(case.script));
    assert_eq!(verdict.malformed_count, 0, "{verdict}");
    let found: Vec<_> = verdict.violation_counts.into_iter().collect();
    let expected: BTreeSet<_> = case.expected.iter().map(|kind| (*kind, 1)).collect();
    assert_eq!(
        found,
        expected.into_iter().collect::<Vec<_>>(),
        "{name}: {:#?}",
        verdict.violations
    );
    for violation in &verdict.violations {
        assert!(
            !violation.evidence.is_empty() && !violation.message.is_empty(),
            "{violation}"
        );
    }
}

#[test]
fn every_kind_of_violation_is_shown_alone_by_some_case() {
    let tables = [
        acks::CASES,
        deliveries::CASES,
        handlers::CASES,
        latest::CASES,
        membership::CASES,
        recorders::CASES,
        sequence::CASES,
        streams::CASES,
    ];
    let shown: BTreeSet<_> = tables
        .into_iter()
        .flatten()
        .filter_map(|case| match case.expected {
            [kind] => Some(*kind),
            _ => None,
        })
        .collect();
    assert_eq!(shown, BTreeSet::from(ViolationKind::ALL));
}
