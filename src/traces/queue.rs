//! Queues finished spans for export, and counts what becomes of them. Ending a span never waits for
//! the collector.

use std::sync::Arc;
use std::time::Duration;

use opentelemetry::Context;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, Span, SpanData, SpanExporter, SpanProcessor,
};
use tokio::sync::Semaphore;

use crate::telemetry::{Counters, SpanResult};

/// The maximum number of spans waiting for export. Further spans are dropped and counted.
pub const QUEUED_SPANS_MAX: usize = 4096;
/// The maximum number of spans in one request to the collector.
const EXPORT_SPANS_MAX: usize = 512;
/// The interval at which queued spans are exported even if there are fewer than `EXPORT_SPANS_MAX`.
const EXPORT_DELAY: Duration = Duration::from_secs(1);

/// The SDK's batch processor, with counts for `oncewire_spans_total`.
#[derive(Debug)]
pub(super) struct ExportQueue {
    processor: BatchSpanProcessor,
    /// The free slots in the queue of `processor`, which does not tell when it drops a span.
    slots: Arc<Semaphore>,
    counters: Arc<Counters>,
}

impl ExportQueue {
    /// `exporter` must already have its resource.
    pub(super) fn new(exporter: impl SpanExporter + 'static, counters: Arc<Counters>) -> Self {
        let slots = Arc::new(Semaphore::new(QUEUED_SPANS_MAX));
        let exporter = CountingExporter {
            exporter,
            slots: Arc::clone(&slots),
            counters: Arc::clone(&counters),
        };
        let config = BatchConfigBuilder::default()
            .with_max_queue_size(QUEUED_SPANS_MAX)
            .with_max_export_batch_size(EXPORT_SPANS_MAX)
            .with_scheduled_delay(EXPORT_DELAY)
            .build();
        Self {
            processor: BatchSpanProcessor::new(exporter, config),
            slots,
            counters,
        }
    }
}

impl SpanProcessor for ExportQueue {
    fn on_start(&self, _: &mut Span, _: &Context) {}

    fn on_end(&self, span: SpanData) {
        let Ok(slot) = self.slots.try_acquire() else {
            self.counters.spans.inc(SpanResult::QueueFull);
            return;
        };
        slot.forget();
        self.processor.on_end(span);
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.processor.force_flush()
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.processor.shutdown_with_timeout(timeout)
    }
}

/// Counts the spans of each export as exported or failed, and frees their slots.
#[derive(Debug)]
struct CountingExporter<E> {
    exporter: E,
    slots: Arc<Semaphore>,
    counters: Arc<Counters>,
}

impl<E: SpanExporter> SpanExporter for CountingExporter<E> {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let span_count = batch.len();
        let outcome = self.exporter.export(batch).await;
        self.slots.add_permits(span_count);
        let result = match outcome {
            Ok(()) => SpanResult::Exported,
            Err(_) => SpanResult::ExportFailed,
        };
        self.counters.spans.add(result, span_count as u64);
        outcome
    }
}
