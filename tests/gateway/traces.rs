//! The spans that a real gateway process exports to a collector.

use std::time::UNIX_EPOCH;

use data_encoding::HEXLOWER;
use oncewire_core::hub::OBSERVED_RECEIVERS_MAX;
use oncewire_core::session::OBSERVED_DELIVERIES_MAX;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use prost::Message as _;
use serde_json::json;
use tokio::net::TcpListener;

use crate::gateway::diagnostics::LoggedGateway;
use crate::support::*;

const TRACE: &str = "0123456789abcdef0123456789abcdef";
const CALLER: &str = "00000000000000aa";

/// Asserts that the exports contain no secret, token, or name or payload used by these tests.
fn assert_no_sensitive_data(collector: &Collector) {
    let all = String::from_utf8_lossy(&collector.exports.lock().concat()).into_owned();
    assert!(
        all.contains("service.version") && all.contains(HUB),
        "{all}"
    );
    assert!(
        !["s3cret", ACCESS_KEY, "eyJ0eX", "eyJhbG"]
            .iter()
            .any(|secret| all.contains(secret)),
        "{all}"
    );
}

#[tokio::test]
async fn a_publish_is_one_trace_up_to_the_sequence_ack_also_across_a_resume() {
    let collector = Collector::start().await;
    let told = LoggedGateway::start_with_env(&collector.variables("1"), "").await;
    let mut bob = told
        .session(RELIABLE, &Token::user("s3cret").group("s3cret"))
        .await;
    let mut ann = told.session(RELIABLE, &Token::user("s3cret")).await;
    ann.request_ok(publish("s3cret", 1, "s3cret")).await;
    bob.read().await;
    collector.wait_for(1, "deliver").await;
    let mut bob = Connector::new(told.address())
        .recover(&bob.identity())
        .offer(RELIABLE)
        .open()
        .await
        .unwrap();
    bob.read().await;
    let before_ack = UNIX_EPOCH.elapsed().unwrap().as_nanos() as u64;
    bob.send(sequence_ack(1)).await;

    let root = collector
        .wait_for_chain(&["sequence ack", "deliver", "fold", "publish"])
        .await;
    assert!(root.parent_span_id.is_empty());
    assert_eq!(collector.wait_for_chain(&["append", "publish"]).await, root);
    let ack = &collector.spans_named("sequence ack")[0];
    assert!((ack.start_time_unix_nano..=ack.end_time_unix_nano).contains(&before_ack));
    assert_eq!(collector.wait_for(1, "fold").await.len(), 1);
    told.wait_for_metric("oncewire_spans_total{result=\"exported\"} 5")
        .await;
    assert_no_sensitive_data(&collector);
}

#[tokio::test]
async fn a_rest_send_continues_the_trace_of_an_authenticated_caller() {
    // The header overrides the gateway's sampling rate in both directions.
    for ratio in ["0", "1"] {
        let collector = Collector::start().await;
        let told = LoggedGateway::start_with_env(&collector.variables(ratio), "").await;
        let mut bob = told.session(RELIABLE, &Token::user("s3cret")).await;
        let send = |flags: &str| {
            signed_at(
                told.address(),
                "POST",
                "/api/hubs/chat/users/s3cret/:send?api-version=2024-12-01",
            )
            .header("traceparent", &format!("00-{TRACE}-{CALLER}-{flags}"))
            .header("content-type", "text/plain")
            .body("s3cret")
        };
        assert_eq!(send("01").without("authorization").send().await.status, 401);
        for flags in ["00", "01"] {
            assert_eq!(send(flags).send().await.status, 202);
            bob.read().await;
        }
        bob.send(sequence_ack(2)).await;
        let root = collector
            .wait_for_chain(&["sequence ack", "deliver", "fold", "rest send"])
            .await;
        assert_eq!(
            [
                HEXLOWER.encode(&root.trace_id),
                HEXLOWER.encode(&root.parent_span_id)
            ],
            [TRACE, CALLER]
        );
        assert_eq!(
            collector.wait_for_chain(&["append", "rest send"]).await,
            root
        );
        assert_eq!(collector.spans_named("rest send"), [root]);
        assert_no_sensitive_data(&collector);
    }
}

#[tokio::test]
async fn a_handler_gets_a_traceparent_for_sampled_calls_and_a_stop_exports_the_rest() {
    for ratio in ["0", "1"] {
        let collector = Collector::start().await;
        let told = LoggedGateway::start_with_env(
            &collector.variables(ratio),
            &format!(
                "[[hubs.chat.event_handlers]]\nurl_template = 'http://{}/events?code=s3cret'\n\
             user_event_pattern = '*'\nabuse_protection = false\n",
                collector.address
            ),
        )
        .await;
        let mut ann = told.session(RELIABLE, &Token::user("s3cret")).await;
        ann.request_ok(
            json!({"type": "event", "event": "s3cret", "ackId": 1, "dataType": "text", "data": "s3cret"}),
        )
        .await;
        told.wait_for_metric(
            "oncewire_handler_call_duration_seconds_count{event=\"user\",result=\"success\"} 1",
        )
        .await;
        ann.cut();
        let lines = told.stop().await;
        let header = collector.events.lock()[0].get("traceparent").cloned();
        assert_eq!(header.is_some(), ratio == "1");
        // On a stalled machine, the gateway may stop before the last spans are exported.
        if let Some(header) = header.filter(|_| lines.find_all("WARN", "the last spans").is_empty())
        {
            let span = &collector.spans_named("handler user")[0];
            assert_eq!(
                header,
                format!(
                    "00-{}-{}-01",
                    HEXLOWER.encode(&span.trace_id),
                    HEXLOWER.encode(&span.span_id)
                )
            );
            assert_no_sensitive_data(&collector);
        }
    }
}

#[tokio::test]
async fn traced_receivers_per_message_and_traced_messages_per_receiver_are_limited() {
    let collector = Collector::start().await;
    let told = LoggedGateway::start_with_env(&collector.variables("1"), "").await;
    let mut ann = told.session(RELIABLE, &Token::user("ann")).await;
    let mut many = Vec::new();
    for _ in 0..=OBSERVED_RECEIVERS_MAX {
        many.push(
            told.session(JSON, &Token::user("one of many").group("many"))
                .await,
        );
    }
    ann.request_ok(publish("many", 100, "x")).await;
    collector.wait_for(OBSERVED_RECEIVERS_MAX, "deliver").await;
    let mut silent = told
        .session(RELIABLE, &Token::user("silent").group("one"))
        .await;
    for ack_id in 0..=OBSERVED_DELIVERIES_MAX as u64 {
        ann.request_ok(publish("one", ack_id + 1, "x")).await;
        silent.read().await;
    }
    silent.close(1000).await;
    let acks = collector
        .wait_for(OBSERVED_DELIVERIES_MAX, "sequence ack")
        .await;
    assert!(
        acks.iter()
            .all(|ack| ack.status.as_ref().unwrap().code != 0),
        "none was acknowledged"
    );
    assert_eq!(acks.len(), OBSERVED_DELIVERIES_MAX);
    assert_eq!(
        collector.spans_named("deliver").len(),
        OBSERVED_RECEIVERS_MAX + OBSERVED_DELIVERIES_MAX
    );
}

#[cfg(debug_assertions)]
#[tokio::test]
async fn a_failed_append_ends_its_trace_with_an_error() {
    let collector = Collector::start().await;
    let mut variables = collector.variables("1");
    variables.push(("ONCEWIRE_TEST_FAIL_APPENDS", "definite:1"));
    let told = LoggedGateway::start_with_env(&variables, "").await;
    let mut ann = told.session(RELIABLE, &Token::user("ann")).await;
    ann.request_refused(publish("g", 1, "x"), "InternalServerError")
        .await;
    for (name, error) in [
        ("append", "the append failed"),
        ("publish", "the message was not stored"),
    ] {
        assert_eq!(
            collector.wait_for(1, name).await[0]
                .status
                .as_ref()
                .unwrap()
                .message,
            error
        );
    }
}

#[tokio::test]
async fn a_collector_that_refuses_is_one_warning_and_is_counted() {
    let collector = Collector::start().await;
    let mut variables = collector.variables("1");
    variables.push(("OTEL_EXPORTER_OTLP_HEADERS", "authorization=wrong"));
    let told = LoggedGateway::start_with_env(&variables, "").await;
    let mut ann = told.session(RELIABLE, &Token::user("ann")).await;
    for round in 1..=2 {
        ann.request_ok(publish("g", round, "x")).await;
        told.wait_for_metric(&format!(
            "oncewire_spans_total{{result=\"export_failed\"}} {}",
            3 * round
        ))
        .await;
    }
    ann.cut();
    assert_eq!(
        told.stop().await.find_one("WARN", "spans are dropped")["error"],
        "the collector responded with 401 Unauthorized"
    );
}

/// Starts a gateway with these environment variables that samples all traces, and publishes one message.
async fn publish_with_env(variables: &[(&str, &str)]) -> LoggedGateway {
    let variables = [variables, &[("OTEL_TRACES_SAMPLER", "always_on")]].concat();
    let gateway = LoggedGateway::start_with_env(&variables, "").await;
    let mut ann = gateway.session(RELIABLE, &Token::user("ann")).await;
    ann.request_ok(publish("g", 1, "x")).await;
    ann.cut();
    gateway
}

/// Returns an attribute of the resource in the collector's first export.
fn resource_attribute(collector: &Collector, key: &str) -> Option<Value> {
    let mut export =
        ExportTraceServiceRequest::decode(collector.exports.lock()[0].clone()).unwrap();
    let attributes = export.resource_spans.remove(0).resource?.attributes;
    attributes
        .into_iter()
        .find(|attribute| attribute.key == key)?
        .value?
        .value
}

#[tokio::test]
async fn the_standard_otel_variables_configure_the_export() {
    for (variable, path) in [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", "/"),
        ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "/v1/traces"),
    ] {
        let collector = Collector::start().await;
        let variables = [
            (variable, &*format!("http://{}{path}", collector.address)),
            (
                "OTEL_EXPORTER_OTLP_HEADERS",
                "authorization=Bearer%20s3cret",
            ),
            ("OTEL_SERVICE_NAME", "chat-gateway"),
            (
                "OTEL_RESOURCE_ATTRIBUTES",
                "service.name=ignored,region=north",
            ),
        ];
        let _gateway = publish_with_env(&variables).await;
        collector.wait_for(1, "publish").await;
        for (key, value) in [("service.name", "chat-gateway"), ("region", "north")] {
            assert_eq!(
                resource_attribute(&collector, key),
                Some(Value::StringValue(value.to_owned()))
            );
        }
    }
}

#[tokio::test]
async fn the_service_is_named_oncewire_by_default() {
    let collector = Collector::start().await;
    let _gateway = publish_with_env(&collector.variables("1")).await;
    collector.wait_for(1, "publish").await;
    assert_eq!(
        resource_attribute(&collector, "service.name"),
        Some(Value::StringValue("oncewire".to_owned()))
    );
}

#[tokio::test]
async fn a_disabled_sdk_or_exporter_overrides_an_endpoint_in_the_environment() {
    let collector = Collector::start().await;
    for off in [
        ("OTEL_SDK_DISABLED", "true"),
        ("OTEL_TRACES_EXPORTER", "none"),
    ] {
        let variables = [
            (
                "OTEL_EXPORTER_OTLP_ENDPOINT",
                &*format!("http://{}", collector.address),
            ),
            (
                "OTEL_EXPORTER_OTLP_HEADERS",
                "authorization=Bearer%20s3cret",
            ),
            off,
        ];
        // A stop exports all finished spans.
        publish_with_env(&variables).await.stop().await;
        assert!(collector.exports.lock().is_empty());
    }
}

#[tokio::test]
async fn the_otel_timeout_applies_to_a_collector_that_never_responds() {
    let silent_collector = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let variables = [
        (
            "OTEL_EXPORTER_OTLP_ENDPOINT",
            &*format!("http://{}", silent_collector.local_addr().unwrap()),
        ),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "250"),
    ];
    let gateway = publish_with_env(&variables).await;
    gateway
        .wait_for_metric("oncewire_spans_total{result=\"export_failed\"} 3")
        .await;
    assert_eq!(
        gateway.stop().await.find_one("WARN", "spans are dropped")["error"],
        "no response in 0.25 s"
    );
}

#[test]
fn settings_that_can_never_work_are_refused_by_name() {
    for (endpoint, named) in [
        ("collector:4318", "OTEL_EXPORTER_OTLP_ENDPOINT must be"),
        (
            "https://ann:s3cret@collector",
            "OTEL_EXPORTER_OTLP_ENDPOINT must be",
        ),
        ("https://collector", "OTEL_EXPORTER_OTLP_CERTIFICATE"),
    ] {
        let output = std::process::Command::new(BINARY)
            .args(["config", "check", "--access-key", ACCESS_KEY])
            .env("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint)
            .env("OTEL_EXPORTER_OTLP_CERTIFICATE", "missing.pem")
            .output()
            .unwrap();
        let said = String::from_utf8(output.stderr).unwrap();
        assert!(
            !output.status.success() && said.contains(named) && !said.contains("s3cret"),
            "{said}"
        );
    }
}
