//! Each form of a rewind, in each place that takes one.

use super::*;

with_history!(a_rewind_takes_a_count_a_time_or_a_position, each_form);

async fn each_form(deployment: &mut Deployment) {
    let positions = publish_numbers(deployment, "room.1", 0..30).await;
    publish_numbers(deployment, "room.2", 100..103).await;
    deployment.site.crash().await;
    for (text, first) in [
        ("20", 10),
        ("1000", 0),
        ("0", 30),
        ("900s", 0),
        ("15m", 0),
        ("2h", 0),
        (&positions[4], 5),
        (&positions[29], 30),
    ] {
        expect_rewound(deployment, "room.1", text, first..30, true).await;
    }
    expect_rewound(deployment, "room.empty", "5", 0..0, true).await;

    // Rewound messages are ordinary ones, with the revision that their publisher was told.
    let (mut client, ack) = Via::Join.join(deployment, "room.1", "2").await.unwrap();
    let live = publish_numbers(deployment, "room.1", 30..31).await;
    let fields =
        |message: &Value| json!([message["sequenceId"], message["revision"], message["data"]]);
    let [older, old, live] =
        [&positions[28], &positions[29], &live[0]].map(|text| revision_of(text));
    assert_eq!(
        Vec::from_iter(client.messages().await.iter().map(fields)),
        [
            json!([1, older, "28"]),
            json!([2, old, "29"]),
            json!([3, live, "30"])
        ]
    );
    assert!(
        (old + 1..live).contains(&revision_of(&position(&ack))),
        "{ack}"
    );

    // A member gets the rewind that it asks for, after what it has received.
    let (mut member, _) = Via::Join.join(deployment, "room.1", "1").await.unwrap();
    let second = member.request(rewind("room.1", 2, "2")).await;
    assert_eq!(summary(&second), (2, true));
    assert_eq!(second["rewoundAfter"], 1);
    assert_eq!(numbers(&mut member).await, [30, 29, 30]);

    // A repeated request gets its first outcome, even from another gateway.
    deployment.site.crash().await;
    let mut client = deployment.resume(&client.cut()).await;
    let again = client.request(rewind("room.1", 1, "2")).await;
    assert_eq!(
        (outcome(&again), position(&again), summary(&again)),
        ("Duplicate", position(&ack), (2, true))
    );
    client
        .expect(rewind("room.1", 1, "3"), "PayloadMismatch")
        .await;
    let redelivered = client.messages().await;
    assert_eq!(
        Vec::from_iter(redelivered.iter().map(|message| &message["revision"])),
        [older, old, live]
    );

    for text in [
        "",
        "x",
        "-1",
        "1.5",
        "1d",
        "20x",
        "1001",
        "99999999999999999999",
        "abc.5",
    ] {
        expect_refused(deployment, "room.1", text, "BadRequest").await;
    }
    expect_refused(deployment, "no-rule", "5", "BadRequest").await;
}

with_history!(
    the_url_and_the_application_serve_clients_that_cannot_ask,
    urls_and_rest
);

async fn urls_and_rest(deployment: &mut Deployment) {
    for (group, range) in [
        ("lobby", 0..3),
        ("room.1", 3..5),
        ("lobby", 5..6),
        ("room.1", 6..7),
    ] {
        publish_numbers(deployment, group, range).await;
    }
    let token = Token::user("late");
    let mut client = deployment.open(&token).await;
    let ack = client.request(rewind("lobby", 1, "2")).await;
    assert_eq!(summary(&ack), (2, true));
    assert_eq!(summary(&client.request(join("room.1", 2)).await), (0, true));
    assert!(client.request(join("no-rule", 3)).await["position"].is_null());
    assert_eq!(numbers(&mut client).await, [2, 5]);
    expect_rewound(deployment, "lobby", "0", 0..0, true).await;

    let mut added = deployment.open(&Token::user("added")).await;
    let id = added.connected["connectionId"].as_str().unwrap();
    let path = format!("groups/lobby/connections/{id}?rewind=2");
    let response = deployment.rest("PUT", &path, |request| request).await;
    assert_eq!(response.status, 200);
    assert_eq!(numbers(&mut added).await, [2, 5]);

    // The groups of a token each get their own rewind, merged in the order of publishing.
    let token = token.group("lobby").group("room.1").group("no-rule");
    let mut client = deployment.open(&token).await;
    assert_eq!(summary(&client.connected), (0, true));
    assert_eq!(numbers(&mut client).await, [0; 0]);
    let subprotocol = deployment.encoding.reliable();
    let name = "oncewire_rewind";
    let socket = deployment
        .try_connect(|connector| connector.token(&token).offer(subprotocol).query(name, "2"));
    let mut client = Client::open(socket.await.unwrap(), deployment.encoding).await;
    assert_eq!(summary(&client.connected), (4, true));
    assert_eq!(numbers(&mut client).await, [2, 4, 5, 6]);

    // The SDKs resume with their first URL, whose rewind must then be ignored.
    let identity = client.cut();
    for text in ["1000", "invalid"] {
        let resume = |connector: Connector| {
            connector
                .recover(&identity)
                .offer(subprotocol)
                .query(name, text)
        };
        let socket = deployment.try_connect(resume).await.unwrap();
        assert_eq!(
            numbers(&mut Client::resumed(
                socket,
                deployment.encoding,
                identity.clone()
            ))
            .await,
            [2, 4, 5, 6]
        );
    }

    let raw = deployment
        .try_connect(|connector| connector.token(&token))
        .await
        .unwrap();
    let asking = deployment
        .try_connect(|connector| connector.token(&token).query(name, "1"))
        .await
        .unwrap();
    publish_numbers(deployment, "lobby", 7..8).await;
    for (mut socket, expected) in [(raw, vec!["7"]), (asking, vec!["5", "6", "7"])] {
        for text in expected {
            socket.expect_frame(RawFrame::text(text)).await;
        }
    }
}

with_history!(
    rest_sends_are_kept_and_repeated_requests_get_the_same_headers,
    rest_requests
);

async fn rest_requests(deployment: &mut Deployment) {
    let send = async |path: &str, id: &str, text: &str| {
        let with_text = |request: HttpRequest| {
            request
                .header("content-type", "text/plain")
                .header("x-ms-client-request-id", id)
                .body(text)
        };
        let response = deployment.rest("POST", path, with_text).await;
        assert_eq!(response.status, 202);
        response
            .has_header("x-oncewire-position")
            .then(|| response.header("x-oncewire-position").to_owned())
    };
    // The first send creates the hub.
    let first = send("groups/room.1/:send", "a", "0").await.unwrap();
    assert_eq!(
        send("groups/room.1/:send", "a", "0").await.as_ref(),
        Some(&first)
    );
    for path in [
        "groups/room.1/:send?excluded=x",
        "groups/room.1/:send?filter=true",
        "groups/no-rule/:send",
    ] {
        assert_eq!(send(path, "b", "not kept").await, None, "{path}");
    }
    let items = ["1", "2"].map(|text| json!({"group": "room.1", "dataType": "text", "data": text}));
    let body = json!({"messages": items}).to_string();
    let with_body = |request: HttpRequest| {
        request
            .header("content-type", "application/json")
            .body(&body)
    };
    let transaction = deployment.rest("POST", ":transaction", with_body).await;
    expect_rewound(deployment, "room.1", "9", 0..3, true).await;
    expect_rewound(deployment, "room.1", &first, 1..3, true).await;
    expect_rewound(
        deployment,
        "room.1",
        transaction.header("x-oncewire-position"),
        3..3,
        true,
    )
    .await;

    let mut client = deployment.open(&Token::user("late")).await;
    let path = format!(
        "groups/room.1/connections/{}?rewind=2",
        client.connected["connectionId"].as_str().unwrap()
    );
    let now = httpdate::fmt_http_date(std::time::SystemTime::now());
    let repeatable = |request: HttpRequest| {
        request
            .header("repeatability-request-id", "add")
            .header("repeatability-first-sent", &now)
    };
    let added = fields_in_headers(&deployment.rest("PUT", &path, repeatable).await);
    assert_eq!(summary(&added), (2, true));
    assert_eq!(numbers(&mut client).await, [1, 2]);
    deployment.site.crash().await;
    assert_eq!(
        fields_in_headers(&deployment.rest("PUT", &path, repeatable).await),
        added
    );
    assert_eq!(deployment.texts(&client.cut()).await, ["1", "2"]);
}

#[tokio::test]
async fn adds_of_many_connections_refuse_a_rewind_instead_of_ignoring_it() {
    let settings = "hubs_max = 2\nhistory = [{ groups = '**' }]";
    Deployment::run_with(Store::Memory, settings, async |deployment| {
        let _client = deployment.open(&Token::user("late")).await;
        let with_body = |request: HttpRequest| {
            request
                .header("content-type", "application/json")
                .body(r#"{"groups":["g"]}"#)
        };
        for (method, path) in [
            ("PUT", "users/late/groups/g?rewind=2"),
            ("POST", ":addToGroups?rewind=2"),
        ] {
            let response = deployment.rest(method, path, with_body).await;
            assert_eq!(response.status, 400, "{path}");
            assert_eq!(response.json()["target"], "rewind");
        }
        let members = deployment
            .rest("GET", "groups/g/connections", |request| request)
            .await;
        assert_eq!(members.json()["value"], json!([]));
    })
    .await;
}

#[tokio::test]
async fn a_rewind_brings_at_most_a_thousand_messages_and_says_if_there_were_more() {
    let settings = "hubs_max = 2\nhistory = [{ groups = '**', messages_max = 2000 }]";
    Deployment::run_with(Store::Memory, settings, async |deployment| {
        let positions = publish_numbers(deployment, "g", 0..1002).await;
        for (text, complete) in [
            ("1000", true),
            (&positions[1], true),
            (&positions[0], false),
            ("1h", false),
        ] {
            expect_rewound(deployment, "g", text, 2..1002, complete).await;
        }
    })
    .await;
}

#[tokio::test]
async fn a_rewind_may_fill_half_the_outbox_and_only_one_from_a_position_is_refused() {
    let settings = "hubs_max = 2\noutbox_messages_max = 20\nhistory = [{ groups = '**' }]";
    Deployment::run_with(Store::Memory, settings, async |deployment| {
        let positions = publish_numbers(deployment, "g", 0..30).await;
        expect_rewound(deployment, "g", "10", 20..30, true).await;
        expect_rewound(deployment, "g", "11", 20..30, false).await;
        expect_rewound(deployment, "g", "1h", 20..30, false).await;
        expect_refused(deployment, "g", &positions[18], "BadRequest").await;
    })
    .await;
}

#[tokio::test]
async fn a_client_without_the_permission_to_join_learns_nothing() {
    Deployment::run_with(
        Store::Memory,
        "hubs_max = 2\nhistory = [{ groups = '**' }]",
        async |deployment| {
            publish_numbers(deployment, "g", 0..3).await;
            let mut stranger = deployment.open(&Token::bare()).await;
            for (ack_id, text) in [(1, "5"), (2, "0123456789abcdef.1")] {
                let ack = stranger.request(rewind("g", ack_id, text)).await;
                assert_eq!(
                    (outcome(&ack), &ack["position"]),
                    ("Forbidden", &Value::Null)
                );
            }
        },
    )
    .await;
}

#[tokio::test]
async fn rewinds_and_the_memory_of_history_are_counted() {
    let settings = "metrics = true\n[[hubs.chat.history]]\ngroups = 'g'";
    let (gateway, _file) = GatewayProcess::with_settings(settings).await;
    let mut client = gateway.reliable("ann").await.unwrap();
    for ack_id in 1..=3 {
        client.request_ok(publish("g", ack_id, "text")).await;
    }
    client
        .request_refused(rewind("g", 4, "0123456789abcdef.1"), "Compacted")
        .await;
    client.request_ok(rewind("g", 5, "2")).await;
    client.drain().await;
    let metrics = HttpRequest::new(gateway.address, "GET", "/metrics")
        .send()
        .await;
    let metrics = String::from_utf8(metrics.body).unwrap();
    for line in [
        "oncewire_rewinds_total 1",
        "oncewire_rewinds_incomplete_total 0",
        "oncewire_rewinds_compacted_total 1",
        "oncewire_messages_rewound_total 2",
        "oncewire_acks_total{result=\"compacted\"} 1",
    ] {
        assert!(
            metrics.lines().any(|other| other == line),
            "{line} in\n{metrics}"
        );
    }
    let bytes = metrics
        .lines()
        .find_map(|line| line.strip_prefix(r#"oncewire_pool_bytes{pool="history"} "#))
        .unwrap();
    assert!(bytes.parse::<u64>().unwrap() >= 3 * 304, "{bytes}");
}
