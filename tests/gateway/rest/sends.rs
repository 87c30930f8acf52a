//! Sends: their recipients and message formats.

use super::*;

#[tokio::test]
async fn a_message_goes_to_all_a_group_a_user_or_a_connection() {
    let gateway = Gateway::start().await;
    let mut ann = gateway
        .session(RELIABLE, &Token::user("ann").group("ops"))
        .await;
    let mut other_ann = gateway.json("ann").await;
    let mut bob = gateway
        .session(RELIABLE, &Token::user("b/o b").group("ops"))
        .await;
    send_text(&gateway, ":send", "all").await;
    send_text(&gateway, "groups/ops/:send", "group").await;
    send_text(&gateway, "users/ann/:send", "user").await;
    send_text(&gateway, "users/b%2Fo%20b/:send", "other").await;
    send_text(
        &gateway,
        &format!("connections/{}/:send", id_of(&ann)),
        "connection",
    )
    .await;
    assert_eq!(
        texts(&mut ann).await,
        ["all", "group", "user", "connection"]
    );
    assert_eq!(texts(&mut other_ann).await, ["all", "user"]);
    assert_eq!(texts(&mut bob).await, ["all", "group", "other"]);
}

#[tokio::test]
async fn a_send_without_recipients_is_accepted() {
    let gateway = Gateway::start().await;
    for path in [
        ":send",
        "groups/none/:send",
        "users/none/:send",
        "connections/none/:send",
    ] {
        send_text(&gateway, path, "to nobody").await;
    }
    let late = gateway.reliable("late").await.drain().await;
    assert_eq!(
        late,
        [] as [Value; 0],
        "messages are not kept for later clients"
    );
}

#[tokio::test]
async fn each_kind_of_client_gets_each_kind_of_data() {
    let gateway = Gateway::start().await;
    let group = Token::bare().group("g");
    let mut json_client = gateway.session(JSON, &group).await;
    let mut reliable = gateway.session(RELIABLE, &group).await;
    let mut raw = gateway.raw(&group).await;
    let mut protobuf = gateway.protobuf(PROTOBUF, &group).await;
    let cases: [(&[&str], &str, Value, RawFrame, u8); 5] = [
        (
            &["text/plain"],
            "h\u{e9}llo",
            json!({"dataType": "text", "data": "héllo"}),
            RawFrame::text("héllo"),
            1,
        ),
        (
            &["application/json"],
            "{\"n\": 1.0}",
            json!({"dataType": "json", "data": {"n": 1.0}}),
            RawFrame::text("{\"n\": 1.0}"),
            4,
        ),
        (
            &["application/json"],
            "[null]",
            json!({"dataType": "json", "data": [null]}),
            RawFrame::text("[null]"),
            4,
        ),
        (
            &["application/octet-stream"],
            "\u{1}\u{2}",
            json!({"dataType": "binary", "data": "AQI="}),
            RawFrame::binary(&[1, 2]),
            2,
        ),
        (
            &[],
            "\u{1}\u{2}",
            json!({"dataType": "binary", "data": "AQI="}),
            RawFrame::binary(&[1, 2]),
            2,
        ),
    ];
    for (number, (content_type, body, data, bare, field)) in (1..).zip(cases) {
        let mut ask = rest_request(&gateway, "POST", "groups/g/:send");
        for content_type in content_type {
            ask = ask.header("content-type", content_type);
        }
        assert_eq!(ask.body(body).send().await.status, 202);
        let mut expected = data;
        expected["type"] = json!("message");
        expected["from"] = json!("group");
        expected["group"] = json!("g");
        json_client.expect(expected.clone()).await;
        expected["sequenceId"] = json!(number);
        reliable.expect(expected).await;
        raw.expect_frame(bare).await;
        let RawFrame::Binary(frame) = protobuf.read_frame().await else {
            panic!("no binary frame")
        };
        // The data follows the sender and the group, in the field for its type.
        let data_at = frame
            .windows(3)
            .position(|three| three == [0x12, 1, b'g'])
            .unwrap_or(0);
        assert!(frame[data_at..].contains(&(field << 3 | 2)), "{frame:?}");
    }
}

#[tokio::test]
async fn empty_headers_count_as_absent() {
    let gateway = Gateway::start().await;
    let mut raw = gateway.raw(&Token::bare().group("g")).await;
    // The Java server SDK sends bytes with these empty headers.
    let mut ask = rest_request(&gateway, "POST", ":send")
        .header("content-type", "")
        .header("x-ms-client-request-id", "");
    for name in [
        "repeatability-request-id",
        "repeatability-first-sent",
        "repeatability-client-id",
    ] {
        ask = ask.header(name, "");
    }
    for _ in 0..2 {
        let answer = ask.clone().body("\u{1}\u{2}").send().await;
        assert_eq!(answer.status, 202);
        raw.expect_frame(RawFrame::binary(&[1, 2])).await;
    }
    // An empty content type and a missing one count as the same request.
    let ask = || {
        rest_request(&gateway, "POST", ":send")
            .header("x-ms-client-request-id", "1")
            .body("m")
    };
    assert_eq!(ask().header("content-type", "").send().await.status, 202);
    assert_eq!(ask().send().await.header("x-oncewire-duplicate"), "true");
    assert_eq!(
        rest_request(&gateway, "POST", ":send")
            .body("end")
            .send()
            .await
            .status,
        202
    );
    for once in [&b"m"[..], b"end"] {
        raw.expect_frame(RawFrame::binary(once)).await;
    }
}

#[tokio::test]
async fn json_after_a_byte_order_mark_is_accepted() {
    let gateway = Gateway::start().await;
    let mut raw = gateway.raw(&Token::bare().group("g")).await;
    let json = |path, body: &'static str| {
        rest_request(&gateway, "POST", path)
            .header("content-type", "application/json")
            .body(body)
    };
    assert_eq!(
        json(":send", "\u{FEFF}{\"n\": 1.0}").send().await.status,
        202
    );
    raw.expect_frame(RawFrame::text("{\"n\": 1.0}")).await;
    assert_eq!(
        json(":addToGroups", "\u{FEFF}{\"groups\": [\"h\"]}")
            .send()
            .await
            .status,
        200
    );
    expect(&gateway, "HEAD", "groups/h", 200).await;
    assert_eq!(json(":send", "\u{FEFF}").send().await.status, 400);
}

#[tokio::test]
async fn json_in_utf_16_is_accepted_after_its_byte_order_mark() {
    let gateway = Gateway::start().await;
    let mut raw = gateway.raw(&Token::bare().group("g")).await;
    for body in marked_encodings("[\"é\"]") {
        let request = rest_request(&gateway, "POST", ":send");
        let request = request.header("content-type", "application/json");
        assert_eq!(request.bytes(body).send().await.status, 202);
        raw.expect_frame(RawFrame::text("[\"é\"]")).await;
    }
}

#[tokio::test]
async fn a_body_in_windows_1252_is_refused_with_that_reason_unless_it_says_so() {
    let gateway = Gateway::start().await;
    for (path, content_type, status) in [
        (":send", "application/json", 202),
        (":send", "text/plain", 202),
        (":addToGroups", "application/json", 200),
    ] {
        let send = async |content_type: &str| {
            let request = rest_request(&gateway, "POST", path).header("content-type", content_type);
            request.bytes(b"{\"groups\": [\"caf\xe9\"]}").send().await
        };
        let answer = send(content_type).await;
        let message = answer.json()["message"].to_string();
        assert_eq!(answer.status, 400);
        assert!(message.contains("is not valid UTF-8"), "{path}: {message}");
        let answer = send(&format!("{content_type}; charset=windows-1252")).await;
        assert_eq!(answer.status, status);
    }
}

#[tokio::test]
async fn empty_text_and_binary_are_legal_and_empty_json_is_not() {
    let gateway = Gateway::start().await;
    let mut raw = gateway.raw(&Token::bare().group("g")).await;
    for (content_type, expected) in [
        ("text/plain", RawFrame::text("")),
        ("application/octet-stream", RawFrame::binary(b"")),
    ] {
        let answer = rest_request(&gateway, "POST", ":send")
            .header("content-type", content_type)
            .send()
            .await;
        assert_eq!(answer.status, 202);
        raw.expect_frame(expected).await;
    }
    for body in ["", "{", "{\"a\":1}x"] {
        let ask = rest_request(&gateway, "POST", ":send")
            .header("content-type", "application/json")
            .body(body);
        let answer = ask.send().await;
        assert_eq!(
            (answer.status, answer.header("x-ms-error-code")),
            (400, "Error.BadRequest"),
            "{body}"
        );
        assert_eq!(
            answer.json()["message"],
            "The request body is not a valid JSON."
        );
    }
}

#[tokio::test]
async fn other_content_types_are_unsupported() {
    let gateway = Gateway::start().await;
    for content_type in [
        "text/html",
        "application/x-protobuf",
        "nonsense",
        "text/plain; charset=nonsense",
    ] {
        let answer = rest_request(&gateway, "POST", ":send")
            .header("content-type", content_type)
            .body("x")
            .send()
            .await;
        assert_eq!(answer.status, 415, "{content_type}");
    }
}

#[tokio::test]
async fn a_body_at_the_limit_is_accepted_and_one_byte_more_is_too_large() {
    let gateway = Gateway::with(|config| config.message_bytes_max = 1000).await;
    let mut raw = gateway.raw(&Token::bare()).await;
    let ask = |bytes: usize| {
        rest_request(&gateway, "POST", ":send")
            .header("content-type", "text/plain")
            .body("x".repeat(bytes))
    };
    let refused = ask(1001).send().await;
    assert_eq!(
        (refused.status, refused.header("x-ms-error-code")),
        (413, "Error.BadRequest")
    );
    assert_eq!(
        refused.json()["message"],
        "The request body is larger than 1000 bytes."
    );
    assert_eq!(ask(1000).send().await.status, 202);
    raw.expect_frame(RawFrame::Text("x".repeat(1000))).await;
    let chunked = |bytes: usize| {
        let body = format!("{bytes:x}\r\n{}\r\n0\r\n\r\n", "y".repeat(bytes));
        let ask = rest_request(&gateway, "POST", ":send")
            .header("content-type", "text/plain")
            .body(body);
        ask.without("content-length")
            .header("transfer-encoding", "chunked")
    };
    assert_eq!(chunked(1001).send().await.status, 413);
    assert_eq!(chunked(1000).send().await.status, 202);
    raw.expect_frame(RawFrame::Text("y".repeat(1000))).await;
}

#[tokio::test]
async fn excluded_connections_are_left_out_of_all_and_groups_alone() {
    let gateway = Gateway::start().await;
    let mut a = gateway
        .session(RELIABLE, &Token::user("u").group("g"))
        .await;
    let mut b = gateway
        .session(RELIABLE, &Token::user("u").group("g"))
        .await;
    let mut c = gateway
        .session(RELIABLE, &Token::user("u").group("g"))
        .await;
    let [id_a, id_b] = [&a, &b].map(id_of);
    send_text(
        &gateway,
        &format!(":send?excluded={id_a}&excluded={id_b}&excluded=none&excluded={id_a}"),
        "1",
    )
    .await;
    send_text(&gateway, &format!("groups/g/:send?excluded={id_b}"), "2").await;
    send_text(
        &gateway,
        &format!("groups/g/:send?excluded={id_a},{id_b}"),
        "3",
    )
    .await;
    send_text(&gateway, &format!("users/u/:send?excluded={id_a}"), "4").await;
    send_text(
        &gateway,
        &format!("connections/{id_a}/:send?excluded={id_a}&filter=false"),
        "5",
    )
    .await;
    assert_eq!(texts(&mut a).await, ["2", "3", "4", "5"]);
    assert_eq!(texts(&mut b).await, ["3", "4"]);
    assert_eq!(texts(&mut c).await, ["1", "2", "3", "4"]);
}

#[tokio::test]
async fn metadata_headers_travel_beside_the_data() {
    let gateway = Gateway::start().await;
    let mut client = gateway.reliable("u").await;
    let ask = rest_request(&gateway, "POST", ":send")
        .header("content-type", "text/plain")
        .body("x");
    let answer = ask
        .clone()
        .header("X-WebPubSub-Metadata-Trace", "a1")
        .send()
        .await;
    assert_eq!(answer.status, 202);
    let mut expected = from_server(1, "x");
    expected["metadata"] = json!({"trace": "a1"});
    client.expect(expected).await;
    assert_eq!(
        ask.header("X-WebPubSub-Metadata-Long", &"v".repeat(1025))
            .send()
            .await
            .status,
        400
    );
}

#[tokio::test]
async fn a_message_is_kept_for_a_detached_client_until_its_ttl_ends() {
    let gateway = Gateway::start().await;
    let client = gateway.reliable("u").await;
    let identity = client.identity();
    client.cut();
    send_text(&gateway, "users/u/:send?messageTtlSeconds=1", "short").await;
    send_text(&gateway, "users/u/:send?messageTtlSeconds=300", "long").await;
    send_text(&gateway, "users/u/:send?messageTtlSeconds=0", "for ever").await;
    tokio::time::sleep(std::time::Duration::from_millis(1_100)).await;
    let mut client = gateway.recover(&identity).await;
    client.expect(from_server(2, "long")).await;
    client.expect(from_server(3, "for ever")).await;
    for bad in ["-1", "301", "x", ""] {
        expect(
            &gateway,
            "POST",
            &format!(":send?messageTtlSeconds={bad}"),
            400,
        )
        .await;
    }
}

#[tokio::test]
async fn no_way_in_takes_json_that_is_too_deep_for_the_frame() {
    let gateway = Gateway::start().await;
    for (depth, is_accepted) in [(64, false), (63, true)] {
        let data = format!("{}{}", "[".repeat(depth), "]".repeat(depth));
        let transaction = format!(r#"{{"messages":[{{"group":"g","data":{data}}}]}}"#);
        let parts = format!(r#"{{"from":1,"parts":[{{"data":{data}}}]}}"#);
        for (path, body, success) in [
            ("groups/g/:send", data, 202),
            (":transaction", transaction, 202),
            ("groups/g/streams/s/:append", parts, 200),
        ] {
            let request =
                rest_request(&gateway, "POST", path).header("content-type", "application/json");
            let status = request.body(body).send().await.status;
            assert_eq!(status, if is_accepted { success } else { 400 }, "{path}");
        }
    }
}

#[tokio::test]
async fn a_parameter_with_brackets_is_refused_with_its_right_spelling() {
    let gateway = Gateway::start().await;
    let mut member = gateway
        .session(RELIABLE, &Token::user("u").group("g"))
        .await;
    let id = id_of(&member);
    let excluded = "`excluded=a&excluded=b`";
    for (path, name, spelling) in [
        (":send", "excluded", excluded),
        ("groups/g/:send", "Excluded", excluded),
        (":closeConnections", "excluded", excluded),
        ("groups/g/:closeConnections", "excluded", excluded),
        ("users/u/:closeConnections", "excluded", excluded),
        (":generateToken", "role", "`role=a&role=b`"),
        (":generateToken", "group", "`group=a&group=b`"),
        (":send", "filter", "`filter=a`"),
    ] {
        for brackets in ["[0]", "[]", "%5B0%5D", "%5b%5d", "[key]"] {
            let target = format!("{path}?{name}{brackets}={id}");
            let response = text_request(gateway.address(), &target, "refused")
                .send()
                .await;
            let body = String::from_utf8_lossy(&response.body);
            assert_eq!(response.status, 400, "{target}: {body}");
            assert!(body.contains(spelling), "{target}: {body}");
        }
    }
    // Azure ignores what an operation does not read, and a value may have brackets.
    send_text(&gateway, ":send?other[0]=a&excluded=a[0]", "accepted").await;
    assert_eq!(texts(&mut member).await, ["accepted"]);
}
