//! The handler for `oncewire log backup` while the gateway runs.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use serde::Deserialize;

use super::access::Caller;
use super::responses::HubBackup;
use crate::rest::RestError;
use crate::store::EmbeddedStore;
use crate::telemetry::AuditEntry;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct BackupQuery {
    /// The absolute path of the backup.
    to: PathBuf,
}

/// Handles `POST /admin/api/backups`, and responds when the backup is complete. The backup is
/// cancelled if the client disconnects.
pub(super) async fn create(
    State(store): State<Arc<EmbeddedStore>>,
    Extension(caller): Extension<Caller>,
    query: Result<Query<BackupQuery>, QueryRejection>,
) -> Result<Json<Vec<HubBackup>>, RestError> {
    let Query(query) =
        query.map_err(|error| RestError::bad_request("Request", error.body_text()))?;
    let destination = query.to.display().to_string();
    let audit = AuditEntry::start(&caller.name, caller.address, "backup", &destination);
    tracing::info!(destination, "backup started");
    match back_up(store, query.to).await {
        Ok(hubs) => {
            tracing::info!(destination, "backup finished");
            audit.succeeded();
            Ok(Json(hubs))
        }
        Err(error) => {
            tracing::warn!(destination, error = %error.message, "backup failed");
            audit.failed(&error.message);
            Err(error)
        }
    }
}

async fn back_up(
    store: Arc<EmbeddedStore>,
    destination: PathBuf,
) -> Result<Vec<HubBackup>, RestError> {
    if !destination.is_absolute() {
        let message = format!("{} is not an absolute path", destination.display());
        return Err(RestError::bad_request("to", message));
    }
    let is_cancelled = Arc::new(AtomicBool::new(false));
    let _cancel_on_drop = CancelOnDrop(Arc::clone(&is_cancelled));
    let task = tokio::task::spawn_blocking(move || {
        let mut hubs = Vec::new();
        let result = store.back_up(&destination, &is_cancelled, |hub, outcome| {
            hubs.push(HubBackup::new(hub, outcome));
        });
        result.map(|()| hubs)
    });
    match task.await {
        Ok(Ok(hubs)) => Ok(hubs),
        Ok(Err(error)) => Err(backup_failed(error.cause.to_string())),
        Err(error) => Err(backup_failed(error.to_string())),
    }
}

fn backup_failed(cause: String) -> RestError {
    let status = StatusCode::INTERNAL_SERVER_ERROR;
    RestError::new(status, "Error.Backup.Failed", "Backup", cause)
}

/// Sets a backup's cancellation flag when dropped.
struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
