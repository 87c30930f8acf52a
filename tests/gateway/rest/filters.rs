//! The filter language over HTTP, tested against four clients.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::*;

/// Filters, and the clients that each selects. `{B}` stands for the connection id of B.
const VALID_FILTERS: &[(&str, &str)] = &[
    ("", "ABCD"),
    ("userId eq 'ann'", "A"),
    ("USERID eq 'ann'", "A"),
    ("userId eq 'Ann'", ""),
    ("tolower(userId) eq 'ann'", "A"),
    ("userId ne 'ann'", "BCD"),
    ("userId eq null", "C"),
    ("userId ne null", "ABD"),
    ("not (userId eq null)", "ABD"),
    ("userId eq 'O''Neil, Tom'", "D"),
    ("userId in ('ann','O''Neil, Tom')", "AD"),
    ("userId in ('ann', null)", "AC"),
    ("userId in ()", ""),
    ("'red' in groups", "AB"),
    ("not 'red' in groups", "CD"),
    ("'red' in groups and not ('blue' in groups)", "B"),
    ("'red' in groups or 'blue' in groups", "ABD"),
    ("'a b' in groups", "D"),
    ("length(groups) eq 0", "C"),
    ("length(groups) ge 2", "AD"),
    ("length(userId) gt 3", "D"),
    ("length(userId) le 3", "AB"),
    ("not (length(userId) gt 3)", "ABC"),
    ("startswith(userId,'a')", "A"),
    ("endswith(connectionId,'{B}')", "B"),
    ("contains(userId,'Neil')", "D"),
    ("contains(userId,'neil')", ""),
    ("indexof(userId,'n') eq 1", "A"),
    ("indexof(userId,'z') eq -1", "ABCD"),
    ("substring(userId,1,1) eq 'o'", "B"),
    ("substring(userId,9) eq null", "ABC"),
    ("concat(userId,'-x') eq '-x'", "C"),
    ("trim('  ann ') eq userId", "A"),
    ("startswith(protocol,'json.')", "AD"),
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
];

const INVALID_FILTERS: &[&str] = &[
    " ",
    "userId",
    "userId lt 'b'",
    "not userId eq 'ann'",
    "not length(userId) gt 5",
    "userId EQ 'ann'",
    "userId = 'ann'",
    "userId == 'ann'",
    "userId eq \"ann\"",
    "userId eq 'ann",
    "groups/any(g: g eq 'red')",
    "userName eq 'x'",
    "length(userId) add 1 gt 3",
    "length(userId) eq 3L",
    "'x' in userId",
    "userId eq 'ann' and",
];

/// The clients A to D of the specification's examples, with different connection ids. C has no subprotocol.
struct FourClients {
    gateway: Gateway,
    a: Socket,
    b: Socket,
    c: Socket,
    d: Socket,
    b_id: String,
}

impl FourClients {
    async fn connect(gateway: Gateway) -> Self {
        let user = |name: &str, groups: &[&str]| {
            groups
                .iter()
                .fold(Token::bare().named(name), |token, group| token.group(group))
        };
        let a = gateway.session(JSON, &user("ann", &["red", "blue"])).await;
        let b = gateway.protobuf(PROTOBUF, &user("bob", &["red"])).await;
        let c = gateway.raw(&Token::bare()).await;
        let d = gateway
            .session(RELIABLE, &user("O'Neil, Tom", &["blue", "a b"]))
            .await;
        let listed = rest_request(&gateway, "GET", "groups/red/connections")
            .send()
            .await
            .json();
        let rows = listed["value"].as_array().unwrap();
        let b_row = rows.iter().find(|row| row["userId"] == "bob").unwrap();
        let b_id = b_row["connectionId"].as_str().unwrap().to_owned();
        Self {
            gateway,
            a,
            b,
            c,
            d,
            b_id,
        }
    }

    /// Sends a text with `filter`, then one to all clients. Returns the clients that received the first.
    async fn selected(&mut self, filter: &str) -> String {
        let filter = filter.replace("{B}", &self.b_id);
        let path = format!(
            ":send?filter={}",
            utf8_percent_encode(&filter, NON_ALPHANUMERIC)
        );
        send_text(&self.gateway, &path, "filtered").await;
        send_text(&self.gateway, ":send", "all").await;
        let mut got = String::new();
        for (name, socket) in [
            ('A', &mut self.a),
            ('B', &mut self.b),
            ('C', &mut self.c),
            ('D', &mut self.d),
        ] {
            let mut bytes = content(socket).await;
            if contains(&bytes, "filtered") {
                got.push(name);
                bytes = content(socket).await;
            }
            assert!(contains(&bytes, "all"), "{name} after {filter}");
        }
        got
    }
}

async fn content(socket: &mut Socket) -> Vec<u8> {
    match socket.read_frame().await {
        RawFrame::Text(text) => text.into_bytes(),
        RawFrame::Binary(bytes) => bytes,
    }
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes
        .windows(text.len())
        .any(|part| part == text.as_bytes())
}

#[tokio::test]
async fn each_filter_selects_these_clients() {
    let gateway = Gateway::start().await;
    let mut four = FourClients::connect(gateway).await;
    for (filter, expected) in VALID_FILTERS {
        assert_eq!(four.selected(filter).await, *expected, "{filter}");
    }
}

#[tokio::test]
async fn an_invalid_filter_is_refused_before_the_body_is_read() {
    let gateway = Gateway::start().await;
    for filter in INVALID_FILTERS {
        let path = format!(
            ":send?filter={}",
            utf8_percent_encode(filter, NON_ALPHANUMERIC)
        );
        let answer = rest_request(&gateway, "POST", &path)
            .header("content-type", "text/html")
            .send()
            .await;
        assert_eq!(answer.status, 400, "{filter}");
        let detail = problem(&answer);
        assert_eq!(
            (&detail["code"], &detail["target"]),
            (&json!("Error.BadRequest"), &json!("filter"))
        );
        let message = detail["message"].as_str().unwrap();
        assert!(
            message.starts_with(&format!("Invalid syntax for '{filter}': ")),
            "{message}"
        );
    }
    let nested = format!(":send?filter={}true{}", "(".repeat(12), ")".repeat(12));
    expect(&gateway, "POST", &nested, 202).await;
    let too_deep = format!(":send?filter={}true{}", "(".repeat(65), ")".repeat(65));
    expect(&gateway, "POST", &too_deep, 400).await;
    let costly = |values: usize| {
        let clauses: Vec<String> = (0..values)
            .map(|n| format!("contains(userId,%27{n}%27)"))
            .collect();
        format!(":send?filter={}", clauses.join("%20or%20"))
    };
    expect(&gateway, "POST", &costly(100), 202).await;
    expect(&gateway, "POST", &costly(101), 400).await;
}

#[tokio::test]
async fn groups_and_users_are_filtered_too_and_so_is_bulk_membership() {
    let mut four = FourClients::connect(Gateway::start().await).await;
    send_text(
        &four.gateway,
        "groups/red/:send?filter=%27blue%27%20in%20groups",
        "1",
    )
    .await;
    send_text(&four.gateway, "users/ann/:send?filter=false", "2").await;
    assert!(contains(&content(&mut four.a).await, "\"1\""));
    for (filter, expected) in [("'red' in groups", "AB"), ("userId eq null", "ABC")] {
        let body = json!({"groups": ["new"], "filter": filter}).to_string();
        let ask = rest_request(&four.gateway, "POST", ":addToGroups")
            .header("content-type", "application/json");
        assert_eq!(ask.body(body).send().await.status, 200);
        assert_eq!(four.selected("'new' in groups").await, expected);
    }
    let body =
        json!({"groups": ["new"], "filter": "'new' in groups and userId ne 'bob'"}).to_string();
    let ask = rest_request(&four.gateway, "POST", ":removeFromGroups")
        .header("content-type", "application/json");
    assert_eq!(ask.body(body).send().await.status, 200);
    assert_eq!(four.selected("'new' in groups").await, "B");
}

/// Parses the body of a response, which must be problem details.
fn problem(response: &HttpResponse) -> Value {
    assert_eq!(
        response.header("content-type"),
        "application/problem+json; charset=utf-8"
    );
    serde_json::from_slice(&response.body).unwrap()
}

/// Sends `filter` to `:addToGroups`, and returns the message of the error.
async fn filter_error(gateway: &Gateway, filter: &str) -> String {
    let request =
        rest_request(gateway, "POST", ":addToGroups").header("content-type", "application/json");
    let response = request
        .body(json!({"groups": ["g"], "filter": filter}).to_string())
        .send()
        .await;
    problem(&response)["message"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn a_filter_error_has_azures_wording() {
    let gateway = Gateway::start().await;
    for (filter, reason) in [
        (
            "not a filter at all",
            "Syntax error at position 12 in 'not a filter at all'.",
        ),
        (
            "userId = 'a'",
            "Syntax error at position 8 in 'userId = 'a''.",
        ),
        (
            "userId eq 'é' 'ü' ",
            "Syntax error at position 17 in 'userId eq 'é' 'ü' '.",
        ),
        ("userId lt 1", "Type 'string', expect 'int'."),
        (
            "true and 1",
            "Invalid filter at position 9: type 'int', expected 'bool'.",
        ),
        ("ab eq 1", "Token 'ab' is not supported."),
        ("(true", "Invalid filter at position 5: ')' is expected."),
    ] {
        let expected = format!("Invalid syntax for '{filter}': {reason} (Parameter 'filter')");
        assert_eq!(filter_error(&gateway, filter).await, expected);
    }
}

#[tokio::test]
async fn an_error_quotes_only_the_start_of_a_long_filter() {
    let gateway = Gateway::start().await;
    let longest = "é".repeat(1024);
    assert!(
        filter_error(&gateway, &longest)
            .await
            .contains(&format!("'{longest}':"))
    );
    for length in [1025, 100_000] {
        assert!(
            filter_error(&gateway, &"é".repeat(length))
                .await
                .contains(&format!("'{longest}...':"))
        );
    }
}
