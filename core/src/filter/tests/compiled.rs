//! Compares compiled filters with the interpreter, and checks the worst-case cost of a filter.

use proptest::collection::{btree_set, vec};
use proptest::option;
use proptest::sample::select;

use super::super::parse;
use super::*;

#[derive(Debug)]
struct TestSubject {
    id: String,
    user: Option<String>,
    protocol: Option<String>,
    groups: BTreeSet<String>,
}

impl Subject for TestSubject {
    fn connection_id(&self) -> &str {
        &self.id
    }

    fn user_id(&self) -> Option<&str> {
        self.user.as_deref()
    }

    fn protocol(&self) -> Option<&str> {
        self.protocol.as_deref()
    }

    fn group_count(&self) -> usize {
        self.groups.len()
    }

    fn is_in_group(&self, group: &str) -> bool {
        self.groups.contains(group)
    }
}

const WORDS: &[&str] = &[
    "",
    "a",
    "b",
    "ab",
    "Ab",
    " a ",
    "aba",
    "ß",
    "\u{1F600}a",
    "a'b",
];

fn subject() -> impl Strategy<Value = TestSubject> {
    let word = || select(WORDS).prop_map(str::to_owned);
    (
        word(),
        option::of(word()),
        option::of(word()),
        btree_set(word(), 0..4),
    )
        .prop_map(|(id, user, protocol, groups)| TestSubject {
            id,
            user,
            protocol,
            groups,
        })
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Kind {
    Text,
    Number,
    Bool,
}

/// Generates expressions of type `kind`, parenthesized where necessary.
fn expression(kind: Kind, depth: u32) -> BoxedStrategy<String> {
    let literal = select(WORDS).prop_map(|word| format!("'{}'", word.replace('\'', "''")));
    let leaf = match kind {
        Kind::Text => prop_oneof![
            3 => select(&["userId", "connectionId", "protocol"][..]).prop_map(str::to_owned),
            3 => literal,
            1 => Just("null".to_owned()),
        ]
        .boxed(),
        Kind::Number => prop_oneof![
            (-2..5).prop_map(|n: i32| n.to_string()),
            Just("length(groups)".to_owned())
        ]
        .boxed(),
        Kind::Bool => prop_oneof![
            1 => select(&["true", "false"][..]).prop_map(str::to_owned),
            6 => literal.prop_map(|literal| format!("{literal} in groups")),
        ]
        .boxed(),
    };
    if depth == 0 {
        return leaf;
    }
    let subexpression = |kind| expression(kind, depth - 1);
    let text = || subexpression(Kind::Text);
    let number = || subexpression(Kind::Number);
    let boolean = || subexpression(Kind::Bool);
    match kind {
        Kind::Text => prop_oneof![
            2 => leaf,
            1 => (select(&["tolower", "toupper", "trim"][..]), text()).prop_map(|(f, a)| format!("{f}({a})")),
            1 => (text(), text()).prop_map(|(a, b)| format!("concat({a},{b})")),
            1 => (text(), number()).prop_map(|(a, n)| format!("substring({a},{n})")),
            1 => (text(), number(), number()).prop_map(|(a, n, m)| format!("substring({a},{n},{m})")),
        ]
        .boxed(),
        Kind::Number => prop_oneof![
            1 => leaf,
            1 => text().prop_map(|a| format!("length({a})")),
            1 => (text(), text()).prop_map(|(a, b)| format!("indexof({a},{b})")),
        ]
        .boxed(),
        Kind::Bool => {
            let any = || prop_oneof![text(), number(), boolean()];
            let operand = || any().prop_map(|a| format!("({a})"));
            prop_oneof![
                1 => leaf,
                3 => (select(&["contains", "startswith", "endswith"][..]), text(), text())
                    .prop_map(|(f, a, b)| format!("{f}({a},{b})")),
                4 => (operand(), select(&["eq", "ne"][..]), operand()).prop_map(|(a, op, b)| format!("{a} {op} {b}")),
                4 => (text(), select(&["eq", "ne"][..]), text()).prop_map(|(a, op, b)| format!("{a} {op} {b}")),
                2 => (number(), select(&["eq", "ne", "lt", "le", "gt", "ge"][..]), number())
                    .prop_map(|(a, op, b)| format!("{a} {op} {b}")),
                2 => boolean().prop_map(|a| format!("not ({a})")),
                4 => (select(&[" and ", " or "][..]), vec(boolean(), 2..5))
                    .prop_map(|(op, operands)| operands.iter().map(|a| format!("({a})")).collect::<Vec<_>>().join(op)),
                2 => (operand(), vec(any(), 0..4)).prop_map(|(a, items)| format!("{a} in ({})", items.join(","))),
                1 => text().prop_map(|a| format!("({a}) in groups")),
                1 => Just("groups eq groups".to_owned()),
            ]
            .boxed()
        }
    }
}

fn members(filter: &Filter, subjects: &[TestSubject]) -> Vec<u64> {
    let group_mask = |group: &str| {
        let member_bits = subjects
            .iter()
            .enumerate()
            .map(|(index, subject)| u64::from(subject.is_in_group(group)) << index);
        member_bits.fold(0, |mask, bit| mask | bit)
    };
    filter.groups().map(group_mask).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    #[ignore = "slow"]
    fn the_compiled_filter_matches_the_interpreter(
        text in expression(Kind::Bool, 3),
        subjects in vec(subject(), 1..=SUBJECTS_MAX),
    ) {
        let expression = parse::parse(&text);
        prop_assert!(expression.is_ok(), "{} {:?}", text, expression);
        let expression = expression.unwrap();
        let filter = Filter::parse_stored(&text).unwrap();
        let (selected, _) = filter.select(&subjects, &members(&filter, &subjects));
        for (index, subject) in subjects.iter().enumerate() {
            let expected = interpreter::is_true(&expression, subject);
            prop_assert_eq!(selected >> index & 1 == 1, expected, "{} {:?}", text, subject);
            prop_assert_eq!(filter.selects(subject), expected);
            let is_within = |lookups: &IndexLookup<'_>| match *lookups {
                IndexLookup::Connection(id) => subject.id == id,
                IndexLookup::User(user) => subject.user.as_deref() == Some(user),
                IndexLookup::Group(group) => subject.groups.contains(group),
            };
            if let Some(lookups) = filter.index_lookups() {
                prop_assert!(!expected || lookups.iter().any(is_within), "{} {:?}", text, subject);
            }
        }
        if subjects.len() < SUBJECTS_MAX {
            prop_assert_eq!(selected >> subjects.len(), 0);
        }
    }
}

#[test]
fn filters_on_literal_names_use_index_lookups() {
    let lookups = |text| {
        Filter::parse(text)
            .unwrap()
            .index_lookups()
            .map(|lookups| format!("{lookups:?}"))
    };
    for (text, expected) in [
        ("connectionId eq 'c'", Some(r#"[Connection("c")]"#)),
        (
            "'g' in groups and not ('h' in groups)",
            Some(r#"[Group("g")]"#),
        ),
        (
            "length(userId) gt 2 and userId in ('a','b')",
            Some(r#"[User("a"), User("b")]"#),
        ),
        (
            "'g' in groups or userId eq 'a'",
            Some(r#"[Group("g"), User("a")]"#),
        ),
        ("userId eq null", None),
        ("'g' in groups or userId ne 'a'", None),
        ("tolower(userId) eq 'a'", None),
    ] {
        assert_eq!(lookups(text).as_deref(), expected, "{text}");
    }
}

fn join_clauses(bytes: usize, operator: &str, clause: impl Fn(usize) -> String) -> String {
    let mut text = clause(0);
    for n in 1.. {
        let next_clause = clause(n);
        if text.len() + operator.len() + next_clause.len() > bytes {
            break;
        }
        text.push_str(operator);
        text.push_str(&next_clause);
    }
    text
}

/// Returns filters of the maximum length that cover the constructs of the language.
fn longest_filters() -> Vec<String> {
    let max = FILTER_BYTES_MAX;
    vec![
        join_clauses(max, " or ", |n| format!("userId eq 'u{n}'")),
        join_clauses(max, " and ", |n| format!("userId ne 'u{n}'")),
        join_clauses(max, " or ", |n| format!("not(userId ne 'u{n}')")),
        join_clauses(max, " or ", |n| format!("'g{n}' in groups")),
        join_clauses(max, " and ", |n| {
            format!("not('g{n}' in groups and userId eq 'u{n}')")
        }),
        join_clauses(max, " or ", |n| {
            format!("(userId eq 'u{n}' and connectionId eq 'c{n}' and protocol eq 'p{n}')")
        }),
        join_clauses(max, " or ", |n| {
            format!("(userId eq 'u{n}') eq (userId eq 'v{n}')")
        }),
        join_clauses(max, " or ", |_| "userId in groups".to_owned()),
        join_clauses(max, " or ", |n| format!("contains('{n}','x')")),
        join_clauses(max, " or ", |n| format!("tolower(userId) eq 'u{n}'")),
        format!(
            "userId in ({})",
            join_clauses(max - 20, ",", |n| format!("'u{n}'"))
        ),
    ]
}

#[test]
fn the_longest_filters_cost_less_than_ten_times_a_short_one() {
    let build_subject = |n: usize| TestSubject {
        id: format!("connection-{n}"),
        user: Some(format!("user-{n}")),
        protocol: None,
        groups: (0..10).map(|group| format!("group-{group}")).collect(),
    };
    let subjects: Vec<TestSubject> = (0..SUBJECTS_MAX).map(build_subject).collect();
    let steps = |text: &str| {
        let filter = Filter::parse(text).unwrap_or_else(|error| panic!("{error}: {}", &text[..60]));
        filter.select(&subjects, &members(&filter, &subjects)).1
    };
    let short_steps = steps("userId eq 'u' or connectionId eq 'c' or protocol eq 'p'");
    for text in longest_filters() {
        assert!(text.len() > FILTER_BYTES_MAX - 100);
        let long_steps = steps(&text);
        assert!(
            long_steps < 10 * short_steps,
            "{long_steps} steps, a short one {short_steps}: {}",
            &text[..60]
        );
    }
}

#[test]
fn the_cost_per_connection_is_limited() {
    let clauses: [fn(usize) -> String; 8] = [
        |n| format!("contains(userId,'{n}')"),
        |n| format!("startswith(protocol,'{n}')"),
        |n| format!("endswith(connectionId,'{n}')"),
        |n| format!("length(groups) gt {n}"),
        |n| format!("indexof(connectionId,'{n}') gt length(groups)"),
        |n| format!("indexof(userId,'{n}') in (null)  or  length(groups) lt {n}"),
        |n| format!("contains('{n}',userId) or endswith(userId,'{n}')"),
        |n| format!("contains(tolower(userId),'{n}')"),
    ];
    for (index, clause) in clauses.into_iter().enumerate() {
        let text = |count: usize| (0..count).map(clause).collect::<Vec<_>>().join(" or ");
        assert!(Filter::parse(&text(40)).is_ok(), "clause {index}");
        let error = Filter::parse(&text(FILTER_COST_MAX + 60)).unwrap_err();
        assert_eq!(
            error,
            FilterError {
                position: 0,
                kind: FilterErrorKind::TooCostly
            },
            "clause {index}"
        );
        assert!(
            Filter::parse_stored(&text(FILTER_COST_MAX + 60)).is_ok(),
            "a stored filter may exceed the cost limit"
        );
    }
    let exactly = |count: usize| or_clauses("contains(userId,'", "')", count);
    assert!(Filter::parse(&exactly(FILTER_COST_MAX)).is_ok());
    assert!(Filter::parse(&exactly(FILTER_COST_MAX + 1)).is_err());
}

#[test]
fn a_search_in_a_short_literal_is_not_free() {
    for function in ["contains", "startswith", "endswith"] {
        let parse =
            |count| Filter::parse(&or_clauses(&format!("{function}('"), "',userId)", count));
        assert_eq!(
            parse(FILTER_COST_MAX).unwrap().cost(),
            FILTER_COST_MAX,
            "{function}"
        );
        assert_eq!(
            parse(FILTER_COST_MAX + 1).unwrap_err().kind,
            FilterErrorKind::TooCostly,
            "{function}"
        );
    }
    let cost = |text| Filter::parse(text).unwrap().cost();
    assert_eq!(
        cost("indexof('a',userId) gt 0"),
        cost("indexof(userId,'a') gt 0")
    );
}

fn or_clauses(prefix: &str, suffix: &str, count: usize) -> String {
    (0..count)
        .map(|n| format!("{prefix}{n}{suffix}"))
        .collect::<Vec<_>>()
        .join(" or ")
}

#[test]
fn a_concatenation_costs_in_proportion_to_its_length() {
    let doubled = |times: u32| {
        (0..times).fold("userId".to_owned(), |text, _| {
            format!("concat({text},{text})")
        })
    };
    assert!(Filter::parse(&format!("{} eq 'x'", doubled(5))).is_ok());
    assert_eq!(
        Filter::parse(&format!("{} eq 'x'", doubled(6)))
            .unwrap_err()
            .kind,
        FilterErrorKind::TooCostly
    );
    // Literals of under 256 bytes add up.
    let padded = (0..20).fold("userId".to_owned(), |text, _| {
        format!("concat({text},'{}')", "x".repeat(250))
    });
    assert_eq!(
        Filter::parse(&format!("{padded} eq 'x'")).unwrap_err().kind,
        FilterErrorKind::TooCostly
    );
}

#[test]
fn operations_cost_as_documented() {
    let list = "x".repeat(2048);
    for (text, cost) in [
        ("'a' in groups and not ('b' in groups)", 0),
        ("userId in ('a','b') or userId eq 'c'", 1),
        ("userId eq connectionId", 1),
        ("length(userId) gt 1 and length(userId) lt 9", 3),
        ("concat('a',userId) in groups", 4),
        ("substring(userId,1) eq 'a'", 4),
        ("trim(userId) eq 'a'", 17),
        (
            "contains(tolower(userId),'a') or contains(tolower(userId),'b')",
            18,
        ),
        ("tolower(substring(userId,0,4)) eq 'a'", 5),
        ("toupper(concat(userId,protocol)) eq 'a'", 35),
        ("contains(userId,connectionId)", 17),
        (&format!("contains('{list}',userId)"), 24),
        // No operation is free, even if its string is made of a short literal alone.
        ("tolower(toupper(substring('a',length(groups)))) eq 'a'", 4),
    ] {
        assert_eq!(Filter::parse(text).unwrap().cost(), cost, "{text}");
    }
}

fn users(user_id: impl Fn(usize) -> String) -> Vec<TestSubject> {
    let subject = |n| TestSubject {
        id: String::new(),
        user: Some(user_id(n)),
        protocol: None,
        groups: BTreeSet::new(),
    };
    (0..SUBJECTS_MAX).map(subject).collect()
}

#[test]
fn a_value_that_is_used_many_times_is_computed_once() {
    let subjects = users(|_| "é".repeat(500));
    let steps = |count| {
        let filter = Filter::parse(&or_clauses("length(tolower(userId)) eq ", "", count)).unwrap();
        filter.select(&subjects, &[]).1
    };
    assert!(
        steps(50) < 2 * steps(1),
        "{} and {} steps",
        steps(50),
        steps(1)
    );
}

#[test]
fn connections_with_long_user_ids_are_evaluated_in_parts() {
    let filter = Filter::parse("endswith(tolower(userId),'a') and 'g' in groups").unwrap();
    let share = evaluate::USER_ID_BYTES_AT_ONCE / SUBJECTS_MAX;
    for bytes in [share, share + 5, 3 * share, evaluate::USER_ID_BYTES_AT_ONCE] {
        let subjects = users(|n| "x".repeat(bytes - 1) + ["A", "B"][n % 2]);
        assert_eq!(
            filter.select(&subjects, &[u64::MAX << 4]).0,
            0x5555_5555_5555_5550,
            "{bytes}"
        );
    }
}
