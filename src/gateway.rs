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

use axum::Router;
use futures_util::future::{BoxFuture, join};
use oncewire_core::log::BootId;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

use crate::admin::control::ControlSocket;
use crate::admin::{self, Health, Readiness};
use crate::auth::{AccessKeyError, AccessKeys, ContinuationTokens, ReconnectionTokens};
use crate::config::{Config, DEMO_HUBS, Listener, Overrides, Scheme, Secret};
use crate::demo::{self, Demo};
use crate::edge::{self, Admission, Edge, FaultInjector, HttpRoutes, Tls, TlsError};
use crate::engine::{Engine, EngineOptions, FatalError};
use crate::events::{WebhookConfigError, Webhooks};
use crate::identity::{Authenticator, AuthenticatorError};
use crate::reload::Watcher;
use crate::rest::{self, RestApi};
use crate::store::StoreError;
use crate::telemetry::Counters;

pub use config_file::{ConfigReloader, ReloadError};
pub use storage::{Storage, nats_settings};

/// Returns advice to append to the message of [`GatewayError::Listen`], or an empty string.
fn listen_error_hint(flag: &str, address: SocketAddr, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse => {
            let any_port = SocketAddr::new(address.ip(), 0);
            format!(" (is another oncewire running? {flag} {any_port} picks a free port)")
        }
        _ => String::new(),
    }
}

/// An error that prevents the gateway from starting or continuing.
#[derive(Debug, thiserror::Error)]
pub enum GatewayError {
    /// A listen address could not be bound.
    #[error("can't listen on {address}, set by {flag}{}", listen_error_hint(flag, *address, source))]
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
    Events(#[from] WebhookConfigError),
    /// An identity provider can't be used.
    #[error(transparent)]
    Identity(#[from] AuthenticatorError),
    /// The store can't be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A fatal error stopped the gateway.
    #[error(transparent)]
    Fatal(#[from] FatalError),
    /// No access key is configured.
    #[error("no access key")]
    NoAccessKey,
    /// An access key can't be used.
    #[error(transparent)]
    BadAccessKey(#[from] AccessKeyError),
    /// The fault-injection plan in `ONCEWIRE_TEST_FAIL_APPENDS` is invalid.
    #[cfg(debug_assertions)]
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
        let bound = listeners
            .into_iter()
            .filter_map(|(scheme, listener)| Some((scheme, listener.as_ref()?)));
        bound
            .map(|(scheme, listener)| Ok((scheme, listener.local_addr()?)))
            .collect()
    }

    /// Returns the address of the admin listener, if there is one.
    ///
    /// # Errors
    /// Fails if the listener's local address cannot be read.
    pub fn admin_address(&self) -> io::Result<Option<SocketAddr>> {
        self.admin.as_ref().map(TcpListener::local_addr).transpose()
    }

    /// Answers health probes on the plain HTTP and admin listeners. Run it alongside `Gateway::open`, which
    /// may wait a long time for NATS. Runs until dropped, and completes only if a listener can't be used.
    pub fn serve_probes(&self, config: &Config) -> BoxFuture<'_, io::Error> {
        let http = self.http.as_ref();
        let admin = self.admin.as_ref();
        Box::pin(edge::serve_during_startup(
            Arc::new(config.clone()),
            http,
            admin,
            admin::starting_router(),
        ))
    }
}

/// Binds the configured addresses. Clients can connect at once, but are not served until a gateway runs.
///
/// # Errors
/// Fails if an address cannot be bound.
pub async fn bind(config: &Config) -> Result<Listeners, GatewayError> {
    let [http, https, admin] = config.listeners().map(|(Listener { flag, .. }, address)| {
        let listen = |address| {
            edge::listen(address).map_err(|source| GatewayError::Listen {
                flag,
                address,
                source,
            })
        };
        address.map(listen).transpose()
    });
    Ok(Listeners {
        http: http?,
        https: https?,
        admin: admin?,
    })
}

/// Spawns a background task that is aborted when its handle is dropped.
fn spawn<T: Send + 'static>(
    task: impl Future<Output = T> + Send + 'static,
) -> AbortOnDropHandle<T> {
    AbortOnDropHandle::new(tokio::spawn(task))
}

/// A gateway whose storage is open, but which does not serve yet.
pub struct Gateway {
    config: Arc<Config>,
    access_keys: AccessKeys,
    /// Authenticates clients and REST callers.
    identity: Authenticator,
    tls: Option<Tls>,
    storage: Storage,
    boot: BootId,
    /// True if a supervisor restarts this process when it is killed.
    is_supervised: bool,
    /// Lets a test break this gateway's sockets. Set by `with_faults`.
    faults: Option<Arc<FaultInjector>>,
    readiness: Readiness,
    engine: Engine,
    /// Sends events to the configured event handlers.
    events: Webhooks,
    reloader: Option<ConfigReloader>,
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
            Self::with_boot(config, storage, boot)
        })
    }

    /// Creates a gateway on the given storage.
    ///
    /// # Errors
    /// Fails if the access key is missing, or if an access key, the TLS settings, an identity provider or an
    /// event handler is unusable.
    pub fn new(config: Config, storage: Storage) -> Result<Self, GatewayError> {
        Self::with_boot(Arc::new(config), storage, BootId(rand::random()))
    }

    fn with_boot(
        config: Arc<Config>,
        storage: Storage,
        boot: BootId,
    ) -> Result<Self, GatewayError> {
        let primary = config
            .access_key
            .as_ref()
            .ok_or(GatewayError::NoAccessKey)?;
        let secondary = config.secondary_access_key.as_ref();
        let access_keys = AccessKeys::new(primary.expose(), secondary.map(Secret::expose))?;
        let counters = Arc::<Counters>::default();
        let expiry = counters.metrics.certificate_expiry.clone();
        let tls = match (&config.tls_cert, &config.tls_key) {
            (Some(certificate), Some(key)) => Some(Tls::from_files(certificate, key, expiry)?),
            _ if config.tls_self_signed => Some(Tls::self_signed(
                storage.directory.as_deref(),
                &config.public_urls,
                expiry,
            )?),
            _ => None,
        };
        let with_client_auth = |tls: Tls| {
            tls.with_client_auth(
                config.tls_client_certificates,
                config.tls_client_ca.as_deref(),
            )
        };
        let tls = tls.map(with_client_auth).transpose()?;
        let identity =
            Authenticator::new(&config, access_keys.clone(), &storage.reconnection_secret)?;
        let events = Webhooks::new(&config, access_keys.clone(), Arc::clone(&counters))?;
        let options = EngineOptions {
            event_handlers: Arc::new(events.clone()),
            counters,
            ..Default::default()
        };
        let store = Arc::clone(&storage.store);
        let engine = Engine::with_options(Arc::clone(&config), store, boot, options);
        Ok(Self {
            config,
            access_keys,
            identity,
            tls,
            storage,
            boot,
            is_supervised: false,
            faults: None,
            readiness: Readiness::default(),
            engine,
            events,
            reloader: None,
        })
    }

    /// Returns a warning if a certificate in `tls_cert` is out of date, or if the chain seems incomplete.
    pub fn certificate_warning(&self) -> Option<String> {
        self.tls.as_ref()?.warning()
    }

    /// Tells the built-in demo page whether a supervisor process restarts this one when it is killed.
    pub fn with_supervisor(mut self, is_supervised: bool) -> Self {
        self.is_supervised = is_supervised;
        self
    }

    /// Registers this gateway's sockets with `faults`, so that a test can break them by calling the injector.
    /// This does not expose the injector over HTTP. If the demo is enabled, the demo's own injector is used
    /// and `faults` is ignored.
    pub fn with_faults(mut self, faults: Arc<FaultInjector>) -> Self {
        self.faults = Some(faults);
        self
    }

    /// Enables reloading when the configuration file or a secret file changes. `file` and `overrides` are the
    /// sources that the current configuration was built from. If `file` is `None`, only the secret files are
    /// watched. Does nothing if `file` is a pipe or anything else that is not a regular file.
    pub fn with_config_reload(mut self, file: Option<&Path>, overrides: Overrides) -> Self {
        // A pipe can't be read twice.
        if file.is_some_and(|file| file.exists() && !file.is_file()) {
            return self;
        }
        let config = self.engine.current_config().clone();
        let keys = self.access_keys.clone();
        let events = self.events.clone();
        let reloader =
            ConfigReloader::new(file.map(Path::to_owned), overrides, config, keys, events);
        self.reloader = Some(reloader);
        self
    }

    /// Returns the engine, which runs the hubs and their sessions.
    pub fn engine(&self) -> &Engine {
        &self.engine
    }

    /// Returns a shared handle to the gateway's readiness state.
    pub fn readiness(&self) -> Readiness {
        self.readiness.clone()
    }

    /// Serves until `shutdown` completes, then drains the sockets and closes the store.
    ///
    /// The gateway becomes ready ([`Gateway::readiness`]) once it has joined its cluster, if it has one, and
    /// every stored hub that was open is restored or known to be damaged. Until then it serves the hubs that
    /// are already restored, and responds with 503 for the other hubs and the health check.
    ///
    /// # Errors
    /// Fails if the store cannot list its hubs or cannot be closed cleanly, or if the engine raises a fatal
    /// error. A fatal error ends the call at once, without draining or closing, and the state on disk is
    /// unknown until the next start.
    pub fn serve(
        self,
        listeners: Listeners,
        shutdown: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, Result<(), GatewayError>> {
        Box::pin(self.run(listeners, shutdown))
    }

    async fn run(
        mut self,
        listeners: Listeners,
        shutdown: BoxFuture<'static, ()>,
    ) -> Result<(), GatewayError> {
        let admission = Admission::new(&self.config, Arc::clone(self.engine.counters()));
        let apis = self.shared_apis();
        let admin_address = listeners.admin_address().ok().flatten();
        // Start the admin listener first, so that it responds even while the store is slow.
        let admin_task = listeners
            .admin
            .map(|listener| self.spawn_admin_listener(listener, &admission, &apis));
        let _key_fetch_task = spawn(
            self.identity
                .clone()
                .fetch_keys(Arc::clone(self.engine.counters())),
        );
        let stored_hubs = self.engine.start_stored_hubs().await?;
        let reconnection_tokens = ReconnectionTokens::new(self.storage.reconnection_secret);
        let _engine_tasks = self.spawn_engine_tasks(&reconnection_tokens);
        let control_task = self
            .bind_control_socket()
            .map(|control| spawn(control.serve()));
        let refusals = self.engine.counters().metrics.reload_refused.clone();
        let _reload_task = self
            .reloader
            .take()
            .map(|reloader| spawn(Watcher::new(reloader, None).run(refusals)));

        let health = self.health();
        let mut routes = HttpRoutes {
            probes: admin::public_router(self.health()),
            root_probe: Router::new(),
            api: rest::router(apis.rest),
            demo: Router::new(),
            is_unhealthy: Some(Arc::new(move || health.fails())),
        };
        if self.config.metrics && admin_task.is_none() {
            routes.api = routes.api.merge(apis.metrics);
        }
        if self.config.demo {
            let faults = FaultInjector::new(&DEMO_HUBS);
            routes.demo = self.demo_router(Arc::clone(&faults), admin_address);
            self.faults = Some(faults);
        } else {
            routes.root_probe = admin::root_router(self.health());
        }
        let edge = Edge {
            config: self.config,
            identity: self.identity,
            reconnection_tokens: Arc::new(reconnection_tokens),
            engine: self.engine.clone(),
            faults: self.faults,
        };
        let listeners = edge::Listeners {
            http: listeners.http,
            https: listeners.https.zip(self.tls),
            admission,
        };

        let mark_ready = async {
            self.engine.wait_until_joined().await;
            stored_hubs.wait().await;
            self.readiness.mark_ready();
            std::future::pending::<()>().await
        };
        let stop = async {
            shutdown.await;
            self.readiness.mark_stopping();
        };
        tokio::select! {
            biased;
            error = self.engine.wait_for_fatal_error() => return Err(error.into()),
            () = edge::serve(edge, listeners, routes, stop) => {}
            () = mark_ready => {}
        }
        // A backup in progress would delay closing the store.
        drop(control_task);
        Ok(self.engine.close().await?)
    }

    fn health(&self) -> Health {
        Health {
            readiness: self.readiness.clone(),
            engine: self.engine.clone(),
        }
    }

    fn shared_apis(&self) -> SharedApis {
        let directory = self.storage.directory.clone();
        SharedApis {
            metrics: admin::metrics::router(self.engine.clone(), &self.config, directory),
            rest: Arc::new(RestApi {
                config: Arc::clone(&self.config),
                identity: self.identity.clone(),
                continuation_tokens: ContinuationTokens::new(self.storage.reconnection_secret),
                engine: self.engine.clone(),
            }),
        }
    }

    fn spawn_admin_listener(
        &self,
        listener: TcpListener,
        admission: &Arc<Admission>,
        apis: &SharedApis,
    ) -> AbortOnDropHandle<((), ())> {
        let (api, sampler) = admin::api::router(self.health(), Arc::clone(&apis.rest));
        let probes = admin::private_router(self.health());
        let router = probes.merge(apis.metrics.clone()).merge(api);
        let config = Arc::clone(&self.config);
        let counters = Arc::clone(self.engine.counters());
        let serve = edge::serve_admin(config, Arc::clone(admission), listener, router, counters);
        spawn(join(serve, sampler))
    }

    /// Spawns the engine's background tasks, which run until the returned set is dropped.
    fn spawn_engine_tasks(&self, reconnection_tokens: &ReconnectionTokens) -> JoinSet<()> {
        let engine = || self.engine.clone();
        let fingerprint = reconnection_tokens.fingerprint();
        let health = self.health();
        let mut tasks = JoinSet::new();
        tasks.spawn(engine().run_cluster_task(fingerprint, move || health.status()));
        tasks.spawn(engine().run_hub_sweeper());
        tasks.spawn(engine().run_erasures());
        tasks.spawn(engine().run_rules_task());
        tasks.spawn(engine().run_delivery_audit());
        tasks.spawn(engine().run_subscription_warnings());
        tasks.spawn(engine().monitor_lag());
        tasks.spawn(engine().monitor_storage());
        tasks
    }

    /// Opens the control socket of a disk store, through which the command-line tool asks for backups and for
    /// changes to a hub's rules. On failure, logs a warning and returns `None`: the gateway then runs without
    /// the socket.
    fn bind_control_socket(&self) -> Option<ControlSocket> {
        let store = Arc::clone(self.storage.disk_store.as_ref()?);
        ControlSocket::listen(&self.config.data_dir, store, self.engine.clone())
            .inspect_err(
                |error| tracing::warn!(%error, "can't open the control socket; online backups are disabled"),
            )
            .ok()
    }

    fn demo_router(&self, faults: Arc<FaultInjector>, admin_address: Option<SocketAddr>) -> Router {
        let has_admin_page = self.config.admin_key.is_some();
        demo::router(Demo {
            engine: self.engine.clone(),
            config: Arc::clone(&self.config),
            admin_address: if has_admin_page { admin_address } else { None },
            access_keys: self.identity.local_keys().clone(),
            boot: self.boot,
            is_supervised: self.is_supervised,
            faults,
            queues: demo::Queues::new(self.engine.clone()),
        })
    }
}

/// The APIs that both the admin listener and the public listeners may serve.
struct SharedApis {
    metrics: Router,
    rest: Arc<RestApi>,
}
