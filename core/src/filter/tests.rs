mod compiled;
mod interpreter;
mod text;

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

struct Connection {
    id: &'static str,
    user: Option<&'static str>,
    groups: BTreeSet<&'static str>,
    protocol: Option<&'static str>,
}

impl Subject for Connection {
    fn connection_id(&self) -> &str {
        self.id
    }

    fn user_id(&self) -> Option<&str> {
        self.user
    }

    fn protocol(&self) -> Option<&str> {
        self.protocol
    }

    fn group_count(&self) -> usize {
        self.groups.len()
    }

    fn is_in_group(&self, group: &str) -> bool {
        self.groups.contains(group)
    }
}

fn connections() -> [(char, Connection); 4] {
    let connection = |id, user, groups: &[&'static str], protocol| Connection {
        id,
        user,
        groups: groups.iter().copied().collect(),
        protocol,
    };
    [
        (
            'A',
            connection(
                "c-one",
                Some("ann"),
                &["red", "blue"],
                Some("json.webpubsub.azure.v1"),
            ),
        ),
        (
            'B',
            connection(
                "c-two",
                Some("bob"),
                &["red"],
                Some("protobuf.webpubsub.azure.v1"),
            ),
        ),
        ('C', connection("c-tre", None, &[], None)),
        (
            'D',
            connection(
                "c-for",
                Some("O'Neil, Tom"),
                &["blue", "a b"],
                Some("json.reliable.webpubsub.azure.v1"),
            ),
        ),
    ]
}

fn selected(filter: &str) -> String {
    let filter = Filter::parse(filter).unwrap_or_else(|error| panic!("{filter}: {error}"));
    connections()
        .iter()
        .filter(|(_, connection)| filter.selects(connection))
        .map(|(name, _)| *name)
        .collect()
}

/// Filters, each with the connections that it selects.
const SELECTION_CASES: &[(&str, &str)] = &[
    ("userId eq 'ann'", "A"),
    ("USERID eq 'ann'", "A"),
    ("userId eq 'Ann'", ""),
    ("tolower(userId) eq 'ann'", "A"),
    ("toupper(userId) eq 'ANN'", "A"),
    ("userId ne 'ann'", "BCD"),
    ("userId eq null", "C"),
    ("userId ne null", "ABD"),
    ("not (userId eq null)", "ABD"),
    ("not(userId eq null)", "ABD"),
    ("not not (userId eq null)", "C"),
    ("userId eq 'O''Neil, Tom'", "D"),
    ("userId in ('ann','O''Neil, Tom')", "AD"),
    ("userId in ('ann', null)", "AC"),
    ("userId in ()", ""),
    ("userId in (,'ann',,)", "A"),
    ("userId in('ann')", "A"),
    ("connectionId in (concat('c-', 'two'))", "B"),
    ("(length(userId) eq 3) in (true)", "AB"),
    ("('red' in groups) eq ('blue' in groups)", "AC"),
    ("'red' in groups", "AB"),
    ("'red' in GROUPS", "AB"),
    ("1 in groups", ""),
    ("userId in groups", ""),
    ("not 'red' in groups", "CD"),
    ("'red' in groups and not ('blue' in groups)", "B"),
    ("'red' in groups or 'blue' in groups", "ABD"),
    ("'a b' in groups", "D"),
    ("length(groups) eq 0", "C"),
    ("length(groups) ge 2", "AD"),
    ("length(userId) gt 3", "D"),
    ("length(userId) le 3", "AB"),
    ("length(userId) lt 4", "AB"),
    ("not (length(userId) gt 3)", "ABC"),
    ("3 eq length(userId)", "AB"),
    ("null gt 1", ""),
    ("length(null) eq null", "ABCD"),
    ("startswith(userId,'a')", "A"),
    ("endswith(connectionId,'o')", "B"),
    ("contains(userId,'Neil')", "D"),
    ("contains(userId,'neil')", ""),
    ("contains(null,'a')", ""),
    ("indexof(userId,'n') eq 1", "A"),
    ("indexof(userId,'z') eq -1", "ABCD"),
    ("indexof(userId,'') eq 0", "ABD"),
    ("substring(userId,1,1) eq 'o'", "B"),
    ("substring(userId,9) eq null", "ABC"),
    ("substring(userId,9) eq 'om'", "D"),
    ("substring(userId,3) eq ''", "AB"),
    ("substring(userId,-1) eq null", "ABCD"),
    ("substring(userId,0,4) eq null", "ABC"),
    ("substring(userId,0,null) eq null", "ABCD"),
    ("concat(userId,'-x') eq '-x'", "C"),
    ("concat(userId,null) eq userId", "ABCD"),
    ("trim('  ann ') eq userId", "A"),
    ("startswith(protocol,'json.')", "AD"),
    ("protocol eq null", "C"),
    (
        "userId eq null or 'red' in groups and 'blue' in groups",
        "AC",
    ),
    (
        "(userId eq null or 'red' in groups) and 'blue' in groups",
        "A",
    ),
    ("userId eq 1", ""),
    ("userId ne 1", "ABCD"),
    ("true", "ABCD"),
    ("false", ""),
    ("  true\t", "ABCD"),
    ("true eq (userId eq null)", "C"),
    ("length(userId) gt 2 eq true", "ABD"),
    ("groups eq groups", ""),
    ("groups ne null", "ABCD"),
    ("length('\u{1F600}é') eq 3", "ABCD"),
    ("indexof('\u{1F600}a','a') eq 2", "ABCD"),
    ("substring('\u{1F600}a',2) eq 'a'", "ABCD"),
    ("-2147483648 lt 2147483647", "ABCD"),
];

#[test]
fn each_filter_selects_these_connections() {
    for (filter, expected) in SELECTION_CASES {
        assert_eq!(selected(filter), *expected, "{filter}");
    }
}

/// Invalid filters, each with the position and message of its error.
const INVALID_FILTERS: &[(&str, usize, &str)] = &[
    ("", 0, "an expression is expected"),
    (" ", 1, "an expression is expected"),
    ("userId", 0, "type 'string', expected 'bool'"),
    ("null", 0, "type 'null', expected 'bool'"),
    ("userId lt 'b'", 0, "type 'string', expected 'int'"),
    ("1 lt 'b'", 5, "type 'string', expected 'int'"),
    ("true lt 1", 0, "type 'bool', expected 'int'"),
    ("not userId eq 'ann'", 4, "type 'string', expected 'bool'"),
    ("not length(userId) gt 5", 4, "type 'int', expected 'bool'"),
    ("userId EQ 'ann'", 7, "an operator or the end is expected"),
    ("userId = 'ann'", 7, "an operator or the end is expected"),
    ("userId == 'ann'", 7, "an operator or the end is expected"),
    ("userId eq \"ann\"", 10, "'\"' is not supported"),
    ("userId eq 'ann", 10, "a closing quote is expected"),
    ("userId eq 'ann''", 10, "a closing quote is expected"),
    (
        "groups/any(g: g eq 'red')",
        6,
        "an operator or the end is expected",
    ),
    ("invalid filter", 8, "an operator or the end is expected"),
    ("userName eq 'x'", 0, "'userName' is not supported"),
    (
        "length(userId) add 1 gt 3",
        15,
        "an operator or the end is expected",
    ),
    (
        "length(userId) eq 3L",
        18,
        "the number is not a 32-bit integer",
    ),
    (
        "length(userId) eq 3.5",
        18,
        "the number is not a 32-bit integer",
    ),
    (
        "length(userId) eq 2147483648",
        18,
        "the number is not a 32-bit integer",
    ),
    (
        "length(userId) eq -2147483649",
        18,
        "the number is not a 32-bit integer",
    ),
    ("length(userId) eq - 1", 18, "a number is expected"),
    ("'x' in userId", 7, "a list or 'groups' is expected"),
    ("'x' in", 6, "a list or 'groups' is expected"),
    ("'x' in ('a' 'b')", 12, "',' or ')' is expected"),
    ("'x' in ('a'", 11, "',' or ')' is expected"),
    ("userId eq 'ann' and", 19, "an expression is expected"),
    ("userId eq 'ann' and 1", 20, "type 'int', expected 'bool'"),
    (
        "true and userId or true",
        9,
        "type 'string', expected 'bool'",
    ),
    ("TRUE", 0, "'TRUE' is not supported"),
    ("(true", 5, "')' is expected"),
    ("true)", 4, "an operator or the end is expected"),
    ("length (userId) eq 3", 0, "'length' is not supported"),
    (
        "length(1) eq 3",
        7,
        "type 'int', expected 'string or collection'",
    ),
    (
        "length() eq 3",
        0,
        "wrong number of arguments for this function",
    ),
    (
        "length(userId,userId) eq 3",
        0,
        "wrong number of arguments for this function",
    ),
    (
        "substring(userId) eq ''",
        0,
        "wrong number of arguments for this function",
    ),
    (
        "substring(userId,'a') eq ''",
        17,
        "type 'string', expected 'int'",
    ),
    ("contains(userId 'a')", 16, "',' or ')' is expected"),
    (
        "contains(groups,'a')",
        9,
        "type 'collection', expected 'string'",
    ),
    ("Contains(userId,'a')", 0, "'Contains' is not supported"),
    ("guid'1'", 0, "'guid'' is not supported"),
    ("userId has 'a'", 7, "an operator or the end is expected"),
    ("@p eq 1", 0, "'@' is not supported"),
    (
        "'ü\u{1F600}' eq 1 and 'ü' lt 1",
        14,
        "type 'string', expected 'int'",
    ),
];

#[test]
fn a_parse_error_has_a_position_and_a_reason() {
    for (filter, position, problem) in INVALID_FILTERS {
        let error = Filter::parse(filter).expect_err(filter);
        assert_eq!(
            (error.position, &*error.kind.to_string()),
            (*position, *problem),
            "{filter}"
        );
        assert_eq!(
            error.to_string(),
            format!("Invalid filter at position {position}: {problem}.")
        );
    }
}

#[test]
fn the_filter_length_is_limited() {
    let filter_of_length = |bytes: usize| format!("'{}' ne 'x'", "a".repeat(bytes - 9));
    assert!(Filter::parse(&filter_of_length(FILTER_BYTES_MAX)).is_ok());
    let error = Filter::parse(&filter_of_length(FILTER_BYTES_MAX + 1)).unwrap_err();
    assert_eq!(
        error,
        FilterError {
            position: 0,
            kind: FilterErrorKind::TooLong
        }
    );
}

#[test]
fn every_kind_of_nesting_is_limited() {
    let builders: [fn(usize) -> String; 4] = [
        |depth| format!("{}true{}", "(".repeat(depth), ")".repeat(depth)),
        |depth| format!("{}true", "not ".repeat(depth)),
        |depth| format!("true{}", " eq true".repeat(depth)),
        |depth| {
            format!(
                "true and true in {}{}",
                "(true in ".repeat(depth - 1) + "()",
                ")".repeat(depth - 1)
            )
        },
    ];
    for build in builders {
        assert!(Filter::parse(&build(12)).is_ok(), "{}", build(12));
        assert!(
            Filter::parse(&build(FILTER_DEPTH_MAX)).is_ok(),
            "{}",
            build(FILTER_DEPTH_MAX)
        );
        let error = Filter::parse(&build(FILTER_DEPTH_MAX + 1)).unwrap_err();
        assert_eq!(error.kind, FilterErrorKind::TooDeep);
    }
    let calls = |depth: usize| {
        format!(
            "{}userId{} eq 'ann'",
            "concat(".repeat(depth),
            ",'')".repeat(depth)
        )
    };
    assert_eq!(selected(&calls(FILTER_DEPTH_MAX)), "A");
    assert_eq!(
        Filter::parse(&calls(FILTER_DEPTH_MAX + 1))
            .unwrap_err()
            .kind,
        FilterErrorKind::TooDeep
    );
}

#[test]
fn a_long_chain_of_clauses_adds_no_depth() {
    let long_chain = |operator: &str| vec!["userId ne 'x'"; 800].join(operator);
    assert_eq!(selected(&long_chain(" and ")), "ABCD");
    assert_eq!(selected(&long_chain(" or ")), "ABCD");
}

#[test]
fn debug_output_hides_the_filter_text() {
    let filter = Filter::parse("userId eq 'ann'").unwrap();
    assert_eq!(format!("{filter:?}"), "Filter(15 bytes)");
    assert_eq!(filter, Filter::parse(filter.as_str()).unwrap());
}

/// Generates filters over a small set of values, so that many of them select a connection.
fn any_filter() -> impl Strategy<Value = String> {
    let text = prop_oneof![
        Just("'ann'"),
        Just("'bob'"),
        Just("'red'"),
        Just("'a b'"),
        Just("''"),
        Just("null"),
        Just("userId"),
        Just("connectionId"),
        Just("protocol"),
        Just("tolower(userId)"),
        Just("concat('a', 'nn')"),
    ];
    let texts = prop::collection::vec(text.clone(), 0..5);
    let condition = prop_oneof![
        4 => (text.clone(), prop_oneof![Just("eq"), Just("ne")], text.clone()).prop_map(|(a, operator, b)| format!("{a} {operator} {b}")),
        2 => text.clone().prop_map(|text| format!("{text} in groups")),
        1 => (text, texts).prop_map(|(text, list)| format!("{text} in ({})", list.join(", "))),
        1 => Just("groups eq 'red'".to_owned()),
        1 => Just("true".to_owned()),
    ];
    condition.prop_recursive(4, 24, 6, |inner| {
        let chain = prop::collection::vec(inner.clone(), 2..6);
        prop_oneof![
            chain
                .clone()
                .prop_map(|operands| format!("({})", operands.join(" or "))),
            chain.prop_map(|operands| format!("({})", operands.join(" and "))),
            inner.prop_map(|operand| format!("not ({operand})")),
        ]
    })
}

/// Checks that the interpreter and the compiled filter agree for all connections.
fn check_matches_interpreter(text: &str) -> Result<(), TestCaseError> {
    let Ok(plain) = parse::parse(text) else {
        return Ok(());
    };
    let filter = Filter::parse(text).unwrap();
    for (name, connection) in connections() {
        let expected = interpreter::is_true(&plain, &connection);
        prop_assert_eq!(
            filter.selects(&connection),
            expected,
            "{} for {}",
            text,
            name
        );
    }
    Ok(())
}

#[test]
fn many_comparisons_of_one_value_compile_to_a_single_search() {
    let chain = |operand: &str, operator: &str| {
        let operands: Vec<_> = (0..400)
            .map(|n| operand.replace('#', &format!("u{n}")))
            .collect();
        operands.join(operator)
    };
    // Returns the size of each set of literals, and the number of groups that are looked up.
    let lookup_counts = |text: &str| {
        let program = Filter::parse(text).unwrap().program;
        let values: Vec<_> = program
            .literal_sets
            .iter()
            .map(|lookup_counts| lookup_counts.literals.len())
            .collect();
        (values, program.groups.len())
    };
    assert_eq!(
        lookup_counts(&chain("userId eq '#'", " or ")),
        (vec![400], 0)
    );
    assert_eq!(
        lookup_counts(&chain("'#' eq tolower(userId)", " or ")),
        (vec![400], 0)
    );
    assert_eq!(
        lookup_counts(&chain("'#' in groups", " or ")),
        (vec![], 400)
    );
    assert_eq!(
        lookup_counts(&format!("connectionId in ({})", chain("'#'", ", "))),
        (vec![400], 0)
    );
    for denied in ["userId ne '#'", "not (userId eq '#')"] {
        assert_eq!(
            lookup_counts(&chain(denied, " and ")),
            (vec![400], 0),
            "{denied}"
        );
    }
    assert_eq!(
        lookup_counts(&chain("not ('#' in groups)", " and ")),
        (vec![], 400)
    );
    for both in [
        "userId eq '#' or 'red' in groups",
        "connectionId ne '#' and userId eq 'ann'",
    ] {
        check_matches_interpreter(&chain(both, " or ")).unwrap();
        check_matches_interpreter(&chain(both, " and ")).unwrap();
    }
}

proptest! {
    #[test]
    fn filters_with_duplicate_conditions_match_the_interpreter(filter in any_filter()) {
        check_matches_interpreter(&filter)?;
    }

    #[test]
    fn any_text_parses_or_fails_at_a_position_inside_it(text in "\\PC{0,80}") {
        if let Err(error) = Filter::parse(&text) {
            prop_assert!(error.position <= text.chars().count());
        }
    }

    #[test]
    fn string_literals_round_trip(text in "\\PC{0,40}") {
        let filter = Filter::parse(&format!("'{}' in groups", text.replace('\'', "''"))).unwrap();
        struct SingleGroupMember(String);
        impl Subject for SingleGroupMember {
            fn connection_id(&self) -> &str { "" }
            fn user_id(&self) -> Option<&str> { None }
            fn protocol(&self) -> Option<&str> { None }
            fn group_count(&self) -> usize { 1 }
            fn is_in_group(&self, group: &str) -> bool { group == self.0 }
        }
        prop_assert!(filter.selects(&SingleGroupMember(text)));
    }
}

#[test]
fn compiled_bytes_accounts_for_the_size_of_a_long_list() {
    let names: Vec<String> = (0..2_600).map(|n| format!("'{n:x}'")).collect();
    let filter = Filter::parse(&format!("userId in ({})", names.join(","))).unwrap();
    let ratio = filter.compiled_bytes() / filter.as_str().len();
    assert!((25..50).contains(&ratio), "{ratio}");
    assert!(Filter::parse("userId eq 'ada'").unwrap().compiled_bytes() < 1_024);
}

#[test]
fn constants_do_not_keep_a_filter_from_using_an_index() {
    for text in [
        "(userId eq 'a') eq true",
        "userId eq 'a' or false",
        "userId eq 'a' or (false and userId ne 'b')",
    ] {
        assert_eq!(
            Filter::parse(text).unwrap().index_lookups(),
            Some(vec![IndexLookup::User("a")]),
            "{text}"
        );
    }
}
