//! A store wrapper that fails selected appends, for tests against a real gateway. Release builds
//! leave it out.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::Arc;

use futures_util::future::{BoxFuture, FutureExt, ready};
use oncewire_protocol::hub::StoragePressure;
use oncewire_protocol::log::{Body, FailureCertainty, MessageRecord, Record, Time};
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;

use super::error::{Result, definite, in_doubt};
use super::{Cluster, Interceptor, Log, Store, StoreErrorCause, intercept};

/// The appends that should fail, and how. For example, `definite:3,indefinite:7` fails the third and the
/// seventh append.
///
/// Appends are numbered from 1, and only those that contain a client's publish count. A definite failure
/// stores nothing. An indefinite failure performs the append, and returns an error even if it succeeds.
#[derive(Debug, Clone, Default)]
pub struct FaultPlan(BTreeMap<u64, FailureCertainty>);

/// The error from parsing an invalid `FaultPlan`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected `definite:N` or `indefinite:N`, separated by commas")]
pub struct FaultPlanError;

impl FromStr for FaultPlan {
    type Err = FaultPlanError;

    fn from_str(text: &str) -> Result<Self, FaultPlanError> {
        let mut faults = BTreeMap::new();
        for part in text.split(',') {
            let (certainty, number) = match part.trim().split_once(':') {
                Some(("definite", number)) => (FailureCertainty::Definite, number),
                Some(("indefinite", number)) => (FailureCertainty::Indefinite, number),
                _ => return Err(FaultPlanError),
            };
            faults.insert(number.parse().map_err(|_| FaultPlanError)?, certainty);
        }
        Ok(Self(faults))
    }
}

/// Wraps a store so that planned appends fail.
pub struct FaultyStore {
    inner: Arc<dyn Store>,
    plan: Arc<Mutex<PlanState>>,
}

struct PlanState {
    /// The number of appends so far that contained a client's publish, across all hubs.
    append_count: u64,
    faults: FaultPlan,
}

impl FaultyStore {
    /// Wraps `inner`. Appends are counted across all hubs.
    pub fn new(inner: Arc<dyn Store>, faults: FaultPlan) -> Self {
        Self {
            inner,
            plan: Arc::new(Mutex::new(PlanState {
                append_count: 0,
                faults,
            })),
        }
    }
}

impl Store for FaultyStore {
    fn open(&self, hub: &HubName) -> BoxFuture<'_, Result<Arc<dyn Log>>> {
        let open_future = self.inner.open(hub);
        let plan = Arc::clone(&self.plan);
        async move { Ok(intercept(open_future.await?, FaultInjector(plan))) }.boxed()
    }

    fn close_hub(&self, hub: &HubName, empty_since: Time) -> BoxFuture<'_, Result<()>> {
        self.inner.close_hub(hub, empty_since)
    }

    fn exists(&self, hub: &HubName) -> BoxFuture<'_, Result<bool>> {
        self.inner.exists(hub)
    }

    fn secret(&self) -> BoxFuture<'_, Result<[u8; 32]>> {
        self.inner.secret()
    }

    fn check_space(&self) -> BoxFuture<'_, StoragePressure> {
        self.inner.check_space()
    }

    fn message_bytes_max(&self, hub: &HubName) -> usize {
        self.inner.message_bytes_max(hub)
    }

    fn capacity_bytes(&self) -> u64 {
        self.inner.capacity_bytes()
    }

    fn cluster(&self) -> Option<Arc<dyn Cluster>> {
        self.inner.cluster()
    }

    fn remove(&self, hub: &HubName) -> BoxFuture<'_, Result<()>> {
        self.inner.remove(hub)
    }

    fn hubs(&self) -> BoxFuture<'_, Result<Vec<HubName>>> {
        self.inner.hubs()
    }

    fn close(&self) -> BoxFuture<'_, Result<()>> {
        self.inner.close()
    }
}

/// The interceptor that applies the plan to one log.
struct FaultInjector(Arc<Mutex<PlanState>>);

impl FaultInjector {
    /// Counts the append of `records`, and returns the failure planned for it, if any. An append without a
    /// client's publish is not counted and has no planned failure.
    fn next_fault(&self, records: &[Arc<Record>]) -> Option<FailureCertainty> {
        if !records
            .iter()
            .any(|record| matches!(record.body, Body::Message(MessageRecord::Published(_))))
        {
            return None;
        }
        let mut plan = self.0.lock();
        plan.append_count += 1;
        let number = plan.append_count;
        plan.faults.0.remove(&number)
    }
}

impl Interceptor for FaultInjector {
    fn append(
        &self,
        log: &Arc<dyn Log>,
        records: Vec<Arc<Record>>,
    ) -> BoxFuture<'static, Result<()>> {
        let error = definite(StoreErrorCause::Injected);
        match self.next_fault(&records) {
            None => log.append(records),
            Some(FailureCertainty::Definite) => ready(Err(error)).boxed(),
            Some(FailureCertainty::Indefinite) => log
                .append(records)
                .map(|result| result.and(Err(in_doubt(error))))
                .boxed(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_plans_parse_and_invalid_ones_are_rejected() {
        let plan: FaultPlan = "definite:3, indefinite:7".parse().unwrap();
        assert_eq!(
            plan.0,
            BTreeMap::from([
                (3, FailureCertainty::Definite),
                (7, FailureCertainty::Indefinite)
            ])
        );
        for bad in ["", "definite", "definite:x", "perhaps:1", "definite:1,,"] {
            assert!(bad.parse::<FaultPlan>().is_err(), "{bad}");
        }
    }

    #[tokio::test]
    async fn a_faulty_store_without_faults_passes_the_conformance_suite() {
        crate::store::conformance::run(|| async {
            let inner = Arc::new(super::super::MemoryStore::default());
            Arc::new(FaultyStore::new(inner, FaultPlan::default())) as Arc<dyn Store>
        })
        .await;
    }
}
