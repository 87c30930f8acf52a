//! Traces the sampled records of one hub from their append through the fold.
//!
//! The log stores no trace data. The trace id of a client's publish is a hash of its record's key, so all
//! shards and gateways sample the same publishes and derive the same ids. A REST request has its own trace,
//! which only the receiving gateway knows.

use std::num::NonZero;
use std::sync::Arc;

use lru::LruCache;
use oncewire_protocol::hub::{FoldObserver, Observer};
use oncewire_protocol::log::{Body, BootKey, Certainty, Record, SessionIdentity};
use oncewire_protocol::session::DeliveryObserver;
use oncewire_protocol::wire::HubName;
use opentelemetry::trace::SpanKind;
use parking_lot::Mutex;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use super::delivery;
use super::parent::Parent;
use super::tracer::{Span, Tracer};

/// The maximum number of sampled records tracked per hub. Beyond that the oldest is evicted, and its open
/// spans end with an error.
pub(super) const RECORDS_MAX: usize = 1024;

/// The error that a span carries until its record is read back from the log.
const NOT_BACK: Option<&str> = Some("the record was not seen to take effect");

/// The message tracer of one hub, shared by its shards. Cheap to clone.
#[derive(Debug, Clone)]
pub struct MessageTraces {
    tracer: &'static Tracer,
    hub: HubName,
    /// The hash seed, derived from the hub's name because different hubs use the same record keys.
    seed: u64,
    /// Sampled records of this gateway, by the hash of their key.
    records: Arc<Mutex<LruCache<u128, Followed>>>,
}

#[derive(Debug)]
struct Followed {
    parent: Parent,
    /// The root span of a client's publish. Open until the publisher's shard has folded the record.
    publish: Option<Span>,
    /// The append span. Open until the first shard folds the record.
    append: Option<Span>,
}

impl MessageTraces {
    /// Creates the message tracer for `hub`.
    pub fn new(tracer: &'static Tracer, hub: &HubName) -> Self {
        // Unlike `LruCache::new`, this does not preallocate the table.
        let mut records = LruCache::unbounded();
        records.resize(NonZero::new(RECORDS_MAX).unwrap_or(NonZero::<usize>::MIN));
        Self {
            tracer,
            hub: hub.clone(),
            seed: xxh3_64(hub.as_str().as_bytes()),
            records: Arc::new(Mutex::new(records)),
        }
    }

    /// Links the record with this key to the span of the sampled REST request that produced it.
    pub fn requested(&self, key: &BootKey, parent: Parent) {
        self.records.lock().put(self.hash(key), Followed { parent, publish: None, append: None });
    }

    /// Starts the spans for records that are about to be appended. Returns the keys of the sampled ones.
    pub fn append_begins(&self, records: &[Arc<Record>]) -> Vec<BootKey> {
        let (mut all, mut sampled) = (self.records.lock(), Vec::new());
        for record in records {
            let hash = self.hash(&record.key.boot);
            let followed = match self.sample_publish(record, hash) {
                Some(ids) => Some(all.get_or_insert_mut(hash, || self.publish(ids, record))),
                None => all.peek_mut(&hash),
            };
            let Some(followed) = followed else { continue };
            let append = followed.append.insert(self.tracer.child(followed.parent, "append"));
            append.set("oncewire.append.records", records.len() as i64);
            append.error = NOT_BACK;
            sampled.push(record.key.boot);
        }
        sampled
    }

    /// Ends the append spans of these records with an error, and their publish spans too if the failure is
    /// definite.
    pub fn append_failed(&self, keys: &[BootKey], certainty: Certainty) {
        let mut all = self.records.lock();
        for key in keys {
            let Some(followed) = all.peek_mut(&self.hash(key)) else { continue };
            take(&mut followed.append, Some("the append failed"));
            if certainty == Certainty::Definite {
                take(&mut followed.publish, Some("the message was not stored"));
            }
        }
    }

    fn publish(&self, ids: Parent, record: &Record) -> Followed {
        let mut span = self.tracer.root(ids, SpanKind::Server, "publish");
        span.error = NOT_BACK;
        span.set("oncewire.hub", self.hub.to_string());
        span.set("oncewire.message.bytes", record.body.message_bytes().unwrap_or_default() as i64);
        if let Some(publisher) = record.body.connection_id() {
            span.set("oncewire.connection_id", publisher.to_string());
        }
        Followed { parent: ids, publish: Some(span), append: None }
    }

    fn sample_publish(&self, record: &Record, hash: u128) -> Option<Parent> {
        self.tracer.sample(hash).filter(|_| matches!(record.body, Body::Published(_)))
    }

    fn hash(&self, key: &BootKey) -> u128 {
        let numbers = [key.boot.0, key.shard.into(), key.counter.into()];
        xxh3_128_with_seed(numbers.map(|number| number.to_le_bytes()).as_flattened(), self.seed)
    }
}

impl Observer for MessageTraces {
    fn folds(&self, record: &Record, is_own: bool) -> Option<Box<dyn FoldObserver>> {
        let hash = self.hash(&record.key.boot);
        let (parent, _publish) = match self.records.lock().peek_mut(&hash) {
            Some(followed) => {
                take(&mut followed.append, None);
                (followed.parent, if is_own { take(&mut followed.publish, None) } else { None })
            }
            None => (self.sample_publish(record, hash)?, None),
        };
        Some(Box::new(Fold { tracer: self.tracer, span: self.tracer.child(parent, "fold"), _publish }))
    }
}

/// Takes an open span and sets its outcome. The span ends when the caller drops it.
fn take(open: &mut Option<Span>, error: Option<&'static str>) -> Option<Span> {
    open.as_mut()?.error = error;
    open.take()
}

struct Fold {
    tracer: &'static Tracer,
    span: Span,
    /// Held so that the publish span ends right after the fold span.
    _publish: Option<Span>,
}

impl FoldObserver for Fold {
    fn delivers(&self, receiver: &SessionIdentity) -> Option<Box<dyn DeliveryObserver>> {
        delivery::follow(self.tracer, self.span.as_parent(), receiver)
    }
}
