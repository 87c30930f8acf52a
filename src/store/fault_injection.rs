//! A store wrapper that fails selected appends and operations on pages, for tests against a real gateway.
//! Release builds leave it out.

use std::collections::{BTreeMap, HashSet};
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, ready};
use oncewire_core::hub::{StoragePressure, StoreSpace};
use oncewire_core::log::{Body, FailureCertainty, MessageRecord, PageId, Record, Time};
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;

use super::error::{Result, definite, in_doubt};
use super::{Cluster, Interceptor, Log, Store, StoreErrorCause, intercept};

/// The operations that should fail, and how. For example, `definite:3,indefinite:7` fails the third and the
/// seventh append.
///
/// Appends are numbered from 1, and only those that contain a client's publish count. A definite failure
/// stores nothing. An indefinite failure performs the append, and returns an error even if it succeeds.
///
/// `write-pages:N`, `read-page:N` and `delete-pages:N` fail the Nth call of that method. The write fails
/// indefinitely, and so leaves orphans. The others fail definitely.
#[derive(Debug, Clone, Default)]
pub struct FaultPlan(BTreeMap<(Operation, u64), FailureCertainty>);

/// The operations that can fail. Each is counted separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Operation {
    Append,
    WritePages,
    ReadPage,
    DeletePages,
}

/// The error from parsing an invalid `FaultPlan`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected `definite:N`, `indefinite:N`, `write-pages:N`, `read-page:N` or `delete-pages:N`, separated by commas"
)]
pub struct FaultPlanError;

impl FromStr for FaultPlan {
    type Err = FaultPlanError;

    fn from_str(text: &str) -> Result<Self, FaultPlanError> {
        let mut faults = BTreeMap::new();
        for part in text.split(',') {
            let (name, number) = part.trim().split_once(':').ok_or(FaultPlanError)?;
            let (operation, certainty) = match name {
                "definite" => (Operation::Append, FailureCertainty::Definite),
                "indefinite" => (Operation::Append, FailureCertainty::Indefinite),
                "write-pages" => (Operation::WritePages, FailureCertainty::Indefinite),
                "read-page" => (Operation::ReadPage, FailureCertainty::Definite),
                "delete-pages" => (Operation::DeletePages, FailureCertainty::Definite),
                _ => return Err(FaultPlanError),
            };
            let number = number.parse().map_err(|_| FaultPlanError)?;
            faults.insert((operation, number), certainty);
        }
        Ok(Self(faults))
    }
}

/// Wraps a store so that planned operations fail.
pub struct FaultyStore {
    inner: Arc<dyn Store>,
    plan: Arc<Mutex<PlanState>>,
}

struct PlanState {
    /// The number of operations so far, across all hubs.
    counts: BTreeMap<Operation, u64>,
    faults: FaultPlan,
}

impl FaultyStore {
    /// Wraps `inner`. Operations are counted across all hubs.
    pub fn new(inner: Arc<dyn Store>, faults: FaultPlan) -> Self {
        Self {
            inner,
            plan: Arc::new(Mutex::new(PlanState {
                counts: BTreeMap::new(),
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

    fn damaged_directory(&self) -> Option<PathBuf> {
        self.inner.damaged_directory()
    }

    fn wait_until_writable(&self) -> BoxFuture<'_, ()> {
        self.inner.wait_until_writable()
    }

    fn message_bytes_max(&self, hub: &HubName) -> usize {
        self.inner.message_bytes_max(hub)
    }

    fn space(&self) -> Option<Arc<StoreSpace>> {
        self.inner.space()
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

    fn closed_hubs(&self) -> BoxFuture<'_, Result<HashSet<HubName>>> {
        self.inner.closed_hubs()
    }

    fn close(&self) -> BoxFuture<'_, Result<()>> {
        self.inner.close()
    }
}

/// The interceptor that applies the plan to one log.
struct FaultInjector(Arc<Mutex<PlanState>>);

impl FaultInjector {
    /// Counts an operation, and performs it with `perform` unless a definite failure is planned for it.
    fn run<T: Send + 'static>(
        &self,
        operation: Operation,
        perform: impl FnOnce() -> BoxFuture<'static, Result<T>>,
    ) -> BoxFuture<'static, Result<T>> {
        let mut plan = self.0.lock();
        let count = plan.counts.entry(operation).or_default();
        *count += 1;
        let key = (operation, *count);
        let fault = plan.faults.0.remove(&key);
        drop(plan);
        let error = definite(StoreErrorCause::Injected);
        match fault {
            None => perform(),
            Some(FailureCertainty::Definite) => ready(Err(error)).boxed(),
            Some(FailureCertainty::Indefinite) => perform()
                .map(|result| result.and(Err(in_doubt(error))))
                .boxed(),
        }
    }
}

impl Interceptor for FaultInjector {
    fn append(
        &self,
        log: &Arc<dyn Log>,
        records: Vec<Arc<Record>>,
    ) -> BoxFuture<'static, Result<()>> {
        if !records
            .iter()
            .any(|record| matches!(record.body, Body::Message(MessageRecord::Published(_))))
        {
            return log.append(records);
        }
        self.run(Operation::Append, || log.append(records))
    }

    fn write_pages(
        &self,
        log: &Arc<dyn Log>,
        pages: Vec<(PageId, Bytes)>,
    ) -> BoxFuture<'static, Result<()>> {
        self.run(Operation::WritePages, || log.write_pages(pages))
    }

    fn read_page(
        &self,
        log: &Arc<dyn Log>,
        id: PageId,
    ) -> BoxFuture<'static, Result<Option<Bytes>>> {
        self.run(Operation::ReadPage, || log.read_page(id))
    }

    fn delete_pages(&self, log: &Arc<dyn Log>, ids: Vec<PageId>) -> BoxFuture<'static, Result<()>> {
        self.run(Operation::DeletePages, || log.delete_pages(ids))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::MemoryStore;
    use crate::store::conformance::page;

    #[test]
    fn valid_plans_parse_and_invalid_ones_are_rejected() {
        let plan: FaultPlan = "definite:3, indefinite:7".parse().unwrap();
        assert_eq!(
            plan.0,
            BTreeMap::from([
                ((Operation::Append, 3), FailureCertainty::Definite),
                ((Operation::Append, 7), FailureCertainty::Indefinite)
            ])
        );
        for bad in ["", "definite", "definite:x", "perhaps:1", "definite:1,,"] {
            assert!(bad.parse::<FaultPlan>().is_err(), "{bad}");
        }
    }

    #[tokio::test]
    async fn operations_on_pages_fail_as_planned() {
        let plan = "write-pages:1,read-page:2,delete-pages:1".parse().unwrap();
        let store = FaultyStore::new(Arc::new(MemoryStore::default()), plan);
        let log = store.open(&HubName::new("chat").unwrap()).await.unwrap();
        let (id, bytes) = page(1, 10);
        log.write_pages(vec![page(1, 10)]).await.unwrap_err();
        log.delete_pages(vec![id]).await.unwrap_err();
        assert_eq!(log.read_page(id).await.unwrap(), Some(bytes));
        log.read_page(id).await.unwrap_err();
        log.delete_pages(vec![id]).await.unwrap();
        assert_eq!(log.read_page(id).await.unwrap(), None);
    }

    #[tokio::test]
    async fn a_faulty_store_without_faults_passes_the_conformance_suite() {
        crate::store::conformance::run(|| async {
            let inner = Arc::new(MemoryStore::default());
            Arc::new(FaultyStore::new(inner, FaultPlan::default())) as Arc<dyn Store>
        })
        .await;
    }
}
