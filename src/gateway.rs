//! Assembles the other modules into a running gateway.
//!
//! Call `bind` to open the listeners, `Gateway::open` to open the storage, and then `Gateway::serve`.
//!
//! Large futures are boxed here so that they are not compiled again in every binary and test that awaits
//! them.

mod config_file;
mod storage;

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::future::join;
use oncewire_protocol::log::BootId;
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;

use crate::admin::control::Control;
use crate::admin::{self, Health, Readiness};
use crate::auth::{AccessKeyError, AccessKeys, ContinuationTokens, ReconnectionTokens};
use crate::config::{Config, Listener, Overrides, Scheme, Secret};
use crate::demo::{self, Demo};
use crate::edge::{self, Edge, Faults, Gate, Operations, Tls, TlsError};
use crate::engine::{Engine, Fatal};
use crate::events::{Events, EventsError};
use crate::identity::{Identity, IdentityError};
use crate::reload::Watch;
use crate::rest::{self, Rest};
use crate::store::{EmbeddedStore, StoreError};
use crate::telemetry::Counters;

pub use config_file::{ConfigFile, ConfigFileError};
pub use storage::{Storage, nats_settings};

fn advice_on_listening(flag: &str, address: SocketAddr, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse => {
            let free = SocketAddr::new(address.ip(), 0);
            format!(" (is another oncewire running? {flag} {free} takes a free port)")
        }
        _ => String::new(),
    }
}

/// An error that prevents the gateway from starting or continuing.
#[derive(Debug, thiserror::Error)]
pub enum GatewayError {
    /// A listen address could not be bound.
    #[error("can't listen on {address}, which {flag} sets{}", advice_on_listening(flag, *address, source))]
    Listen {
        /// The command-line flag that sets the address.
        flag: &'static str,
        /// The address.
        address: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
    /// The TLS configuration is unusable.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// An event handler can't be used.
    #[error(transparent)]
    Events(#[from] EventsError),
    /// An identity provider can't be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The store can't be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A fatal error stopped the gateway.
    #[error(transparent)]
    Fatal(#[from] Fatal),
    /// No access key is configured.
    #[error("no access key")]
    NoAccessKey,
    /// An access key can't be used.
    #[error(transparent)]
    BadAccessKey(#[from] AccessKeyError),
    /// The fault-injection plan in `ONCEWIRE_TEST_FAIL_APPENDS` is invalid.
    #[cfg(feature = "fault-injection")]
    #[error("ONCEWIRE_TEST_FAIL_APPENDS: {0}")]
    BadFaultPlan(#[from] crate::store::FaultPlanError),
}

/// The bound TCP listeners of a gateway.
pub struct Listeners {
    http: Option<TcpListener>,
    https: Option<TcpListener>,
    admin: Option<TcpListener>,
}

impl Listeners {
    /// Returns the scheme and address of each client listener, HTTPS first.
    ///
    /// # Errors
    /// Fails if a listener's local address cannot be read.
    pub fn addresses(&self) -> io::Result<Vec<(Scheme, SocketAddr)>> {
        let listeners = [(Scheme::Https, &self.https), (Scheme::Http, &self.http)];
        let open = listeners.into_iter().filter_map(|(scheme, listener)| Some((scheme, listener.as_ref()?)));
        open.map(|(scheme, listener)| Ok((scheme, listener.local_addr()?))).collect()
    }

    /// Returns the address of the admin listener, if there is one.
    ///
    /// # Errors
    /// Fails if the listener's local address cannot be read.
    pub fn admin_address(&self) -> io::Result<Option<SocketAddr>> {
        self.admin.as_ref().map(TcpListener::local_addr).transpose()
    }

    /// Answers health probes while the gateway waits for NATS. Runs until dropped, and completes only on
    /// error.
    pub fn answer_probes(&self, config: &Config) -> BoxFuture<'_, io::Error> {
        let config = Arc::new(config.clone());
        Box::pin(edge::stand_in(config, self.http.as_ref(), self.admin.as_ref(), admin::starting_router()))
    }
}

/// Binds the configured addresses. Clients can connect at once, but are not served until a gateway runs.
///
/// # Errors
/// Fails if an address cannot be bound.
pub async fn bind(config: &Config) -> Result<Listeners, GatewayError> {
    let [http, https, admin] = config.listeners().map(|(Listener { flag, .. }, address)| {
        let listen =
            |address| edge::listen(address).map_err(|source| GatewayError::Listen { flag, address, source });
        address.map(listen).transpose()
    });
    Ok(Listeners { http: http?, https: https?, admin: admin? })
}

/// Opens the control socket for backup requests. A failure is logged, and the gateway runs without it.
fn listen_for_orders(config: &Config, store: &Arc<EmbeddedStore>) -> Option<Control> {
    let control = Control::listen(&config.data_dir, Arc::clone(store));
    control
        .inspect_err(|error| tracing::warn!(%error, "this gateway can't be asked for a copy of its data"))
        .ok()
}

/// A gateway that is ready to serve.
pub struct Gateway {
    config: Arc<Config>,
    access_keys: AccessKeys,
    identity: Identity,
    tls: Option<Tls>,
    storage: Storage,
    boot: BootId,
    is_supervised: bool,
    readiness: Readiness,
    engine: Engine,
    events: Events,
    config_file: Option<ConfigFile>,
}

impl Gateway {
    /// Opens the configured storage and creates a gateway on it.
    ///
    /// # Errors
    /// Fails if the storage cannot be opened, or for any reason that `Gateway::new` does.
    pub fn open(config: Config) -> BoxFuture<'static, Result<Self, GatewayError>> {
        Box::pin(async {
            let config = Arc::new(config);
            let boot = BootId(rand::random());
            let storage = Storage::open(&config, boot).await?;
            Self::with(config, storage, boot)
        })
    }

    /// Creates a gateway on the given storage.
    ///
    /// # Errors
    /// Fails if the access key is missing, or if an access key, the TLS settings, an identity provider or an
    /// event handler is unusable.
    pub fn new(config: Config, storage: Storage) -> Result<Self, GatewayError> {
        Self::with(Arc::new(config), storage, BootId(rand::random()))
    }

    fn with(config: Arc<Config>, storage: Storage, boot: BootId) -> Result<Self, GatewayError> {
        let primary = config.access_key.as_ref().ok_or(GatewayError::NoAccessKey)?;
        let secondary = config.secondary_access_key.as_ref();
        let access_keys = AccessKeys::new(primary.expose(), secondary.map(Secret::expose))?;
        let tls = match (&config.tls_cert, &config.tls_key) {
            (Some(certificate), Some(key)) => Some(Tls::from_files(certificate, key)?),
            _ if config.tls_self_signed => {
                Some(Tls::self_signed(storage.directory.as_deref(), &config.public_urls)?)
            }
            _ => None,
        };
        let asking =
            |tls: Tls| tls.asking_clients(config.tls_client_certificates, config.tls_client_ca.as_deref());
        let tls = tls.map(asking).transpose()?;
        let identity = Identity::new(&config, access_keys.clone(), &storage.reconnection_secret)?;
        let counters = Arc::<Counters>::default();
        let events = Events::new(&config, access_keys.clone(), Arc::clone(&counters))?;
        let handlers = Arc::new(events.clone());
        let store = Arc::clone(&storage.store);
        let engine = Engine::with_event_handlers(Arc::clone(&config), store, boot, handlers, counters);
        Ok(Self {
            config,
            access_keys,
            identity,
            tls,
            storage,
            boot,
            is_supervised: false,
            readiness: Readiness::default(),
            engine,
            events,
            config_file: None,
        })
    }

    /// Sets whether a supervisor restarts this process when it is killed.
    pub fn supervised(self, is_supervised: bool) -> Self {
        Self { is_supervised, ..self }
    }

    /// Enables reloading when the configuration file or a secret file changes. `file` and `overrides` are the
    /// sources that the current configuration was built from.
    pub fn reloading(self, file: Option<&Path>, overrides: Overrides) -> Self {
        // A pipe can't be read twice.
        if file.is_some_and(|file| file.exists() && !file.is_file()) {
            return self;
        }
        let (current, keys) = (self.engine.current().clone(), self.access_keys.clone());
        let file = ConfigFile::new(file.map(Path::to_owned), overrides, current, keys, self.events.clone());
        Self { config_file: Some(file), ..self }
    }

    /// Returns the engine, which runs the hubs and their sessions.
    pub fn engine(&self) -> &Engine {
        &self.engine
    }

    /// Returns a shared handle to the gateway's readiness state.
    pub fn readiness(&self) -> Readiness {
        self.readiness.clone()
    }

    /// Serves until `shutdown` completes, then waits up to a few seconds for the sockets to close.
    ///
    /// The gateway becomes ready ([`Gateway::readiness`]) once every stored hub is live or known to be
    /// damaged. Until then it serves the hubs that are already live, and responds with 503 for the other hubs
    /// and the health check.
    ///
    /// # Errors
    /// Fails if the store cannot list its hubs or has a fatal error. After a fatal error, the state on disk
    /// is unknown until the next start.
    pub fn serve(
        self,
        listeners: Listeners,
        shutdown: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, Result<(), GatewayError>> {
        Box::pin(self.run(listeners, shutdown))
    }

    async fn run(self, listeners: Listeners, shutdown: BoxFuture<'static, ()>) -> Result<(), GatewayError> {
        let engine = self.engine.clone();
        let readiness = self.readiness;
        let gate = Gate::new(&self.config, Arc::clone(engine.counters()));
        let health = Health {
            readiness: readiness.clone(),
            engine: self.engine.clone(),
            start_with_damaged_hubs: self.config.start_with_damaged_hubs,
        };
        let probes = admin::router(health.clone());
        let metrics =
            admin::metrics::router(self.engine.clone(), &self.config, self.storage.directory.clone());
        let has_admin = listeners.admin.is_some();
        // Start the admin listener first, so that it responds even while the store is slow.
        let operator = listeners.admin.map(|listener| {
            let operations = probes.clone().merge(metrics.clone());
            let counters = Arc::clone(self.engine.counters());
            let (api, sampling) = admin::api::router(health.clone());
            let (config, gate) = (Arc::clone(&self.config), Arc::clone(&gate));
            join(edge::serve_operator(config, gate, listener, operations.merge(api), counters), sampling)
        });
        let _operator = operator.map(|serving| AbortOnDropHandle::new(tokio::spawn(serving)));
        let fetching = self.identity.clone().fetch_keys(Arc::clone(engine.counters()));
        let _issuers = AbortOnDropHandle::new(tokio::spawn(fetching));
        let kept_hubs = engine.start_kept_hubs().await?;
        let reconnection_tokens = ReconnectionTokens::new(self.storage.reconnection_secret);
        let taking_part =
            engine.clone().take_part(reconnection_tokens.fingerprint(), move || health.status());
        let _cluster = AbortOnDropHandle::new(tokio::spawn(taking_part));
        let _hubs = AbortOnDropHandle::new(tokio::spawn(engine.clone().look_after_hubs()));
        let _storage = AbortOnDropHandle::new(tokio::spawn(engine.clone().monitor_storage()));
        let control = self.storage.on_disk.as_ref().and_then(|store| listen_for_orders(&self.config, store));
        let control = control.map(|control| AbortOnDropHandle::new(tokio::spawn(control.serve())));
        let watch = self.config_file.map(|file| Watch::new(file, None).run());
        let _watch = watch.map(|watch| AbortOnDropHandle::new(tokio::spawn(watch)));
        let api = rest::router(Rest {
            config: Arc::clone(&self.config),
            identity: self.identity.clone(),
            continuation_tokens: ContinuationTokens::new(self.storage.reconnection_secret),
            engine: self.engine.clone(),
        });
        let api = if self.config.metrics && !has_admin { api.merge(metrics) } else { api };
        let faults = self.config.demo.then(|| Faults::new(demo::HUB));
        let demo = faults.as_ref().map(|faults| {
            demo::router(Demo {
                config: Arc::clone(&self.config),
                access_keys: self.identity.own_keys().clone(),
                boot: self.boot,
                is_supervised: self.is_supervised,
                faults: Arc::clone(faults),
            })
        });
        let operations = Operations { probes, api, demo: demo.unwrap_or_default() };
        let edge = Edge {
            config: self.config,
            identity: self.identity,
            reconnection_tokens,
            engine: self.engine,
            faults,
        };
        let listeners = edge::Listeners { http: listeners.http, https: listeners.https.zip(self.tls), gate };
        let started = async {
            engine.joined().await;
            kept_hubs.started().await;
            readiness.started();
            std::future::pending::<()>().await
        };
        let stop = async {
            shutdown.await;
            readiness.stopping();
        };
        tokio::select! {
            biased;
            error = engine.failed() => return Err(error.into()),
            () = edge::serve(edge, listeners, operations, stop) => {}
            () = started => {}
        }
        // A backup in progress would delay closing the store.
        drop(control);
        Ok(engine.close().await?)
    }
}
