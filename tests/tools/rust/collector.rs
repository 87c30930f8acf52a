//! A trace collector that decodes OTLP with OpenTelemetry's own schema. It also serves as an event handler at
//! `/events`.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use bytes::Bytes;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::trace::v1::Span;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::net::TcpListener;

use super::{wait_quiet_period, with_timeout};

const AUTHORIZATION: &str = "Bearer s3cret";

pub struct Collector {
    pub address: SocketAddr,
    url: String,
    /// The body of each export.
    pub exports: Arc<Mutex<Vec<Bytes>>>,
    /// The headers of each event.
    pub events: Arc<Mutex<Vec<HeaderMap>>>,
}

impl Collector {
    pub async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let collector = Self {
            address,
            url: format!("http://{address}"),
            exports: Arc::default(),
            events: Arc::default(),
        };
        let exports = Arc::clone(&collector.exports);
        let events = Arc::clone(&collector.events);
        let export = move |headers: HeaderMap, body: Bytes| async move {
            assert_eq!(headers["content-type"], "application/x-protobuf");
            if headers["authorization"] != AUTHORIZATION {
                return StatusCode::UNAUTHORIZED;
            }
            exports.lock().push(body);
            StatusCode::OK
        };
        let event = move |headers: HeaderMap, _: Bytes| async move { events.lock().push(headers) };
        let router = Router::new()
            .route("/v1/traces", post(export))
            .route("/events", post(event));
        tokio::spawn(axum::serve(listener, router).into_future());
        collector
    }

    /// Returns the environment variables that export `ratio` of all traces to this collector.
    pub fn variables(&self, ratio: &'static str) -> Vec<(&'static str, &str)> {
        vec![
            ("OTEL_EXPORTER_OTLP_ENDPOINT", &self.url),
            (
                "OTEL_EXPORTER_OTLP_HEADERS",
                "authorization=Bearer%20s3cret",
            ),
            ("OTEL_TRACES_SAMPLER", "parentbased_traceidratio"),
            ("OTEL_TRACES_SAMPLER_ARG", ratio),
        ]
    }

    /// Returns the spans named `name` received so far.
    pub fn spans_named(&self, name: &str) -> Vec<Span> {
        let exports = self.exports.lock().clone();
        let resources = exports.into_iter().flat_map(|body| {
            ExportTraceServiceRequest::decode(body)
                .unwrap()
                .resource_spans
        });
        let spans = resources
            .flat_map(|resource| resource.scope_spans)
            .flat_map(|scope| scope.spans);
        spans.filter(|span| span.name == name).collect()
    }

    /// Waits for at least `count` spans named `name`.
    pub async fn wait_for(&self, count: usize, name: &str) -> Vec<Span> {
        with_timeout(async {
            while self.spans_named(name).len() < count {
                wait_quiet_period().await;
            }
        })
        .await;
        self.spans_named(name)
    }

    /// Waits for spans of these names without an error, each a child of the next. Returns the last one.
    pub async fn wait_for_chain(&self, names: &[&str]) -> Span {
        let is_good = |span: &Span| span.status.as_ref().is_none_or(|status| status.code == 0);
        let parent = |child: Span, name: &&str| {
            let is_parent = |span: &Span| {
                span.trace_id == child.trace_id && span.span_id == child.parent_span_id
            };
            self.spans_named(name)
                .into_iter()
                .filter(is_good)
                .find(is_parent)
        };
        with_timeout(async {
            loop {
                let mut leaves = self.spans_named(names[0]).into_iter().filter(is_good);
                match leaves.find_map(|leaf| names[1..].iter().try_fold(leaf, parent)) {
                    Some(root) => return root,
                    None => wait_quiet_period().await,
                }
            }
        })
        .await
    }
}
