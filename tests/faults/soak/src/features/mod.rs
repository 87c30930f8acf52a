//! A load of REST calls, event handlers and the exactly-once features, with its own oracle.
//!
//! Each actor publishes a numbered *stream* through one mechanism, and retries as a careless application would. An
//! observer in each hub must get every stream complete, once and in order. The actors also drop their own sockets
//! right after requests, so acks are lost between faults too.
//!
//! The load has its own hubs. Only one has the retry guard, which would hide failures of the other mechanisms.
//! A third hub has history, for [`history`] and [`streams`]. A fourth has [`subscriptions`].

mod actors;
mod handler;
mod history;
mod oracle;
mod order;
mod session;
mod streams;
mod subscriptions;

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use oncewire_harness::hang_timeout;
use rand::RngExt as _;
use rand::rngs::SmallRng;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::timeout;

use self::actors::{Actor, Role};
use self::handler::Handler;
pub use self::oracle::FeatureCounts;
use self::oracle::Oracle;
pub(crate) use self::session::Session;
pub(crate) use self::subscriptions::HUB as QUEUE_HUB;
use crate::connection::Stage;
use crate::rest::check_audit;

const GUARDED_HUB: &str = "guarded";
const UNGUARDED_HUB: &str = "unguarded";
const HUBS: [&str; 2] = [GUARDED_HUB, UNGUARDED_HUB];
/// Every hub that the load uses.
pub(crate) const FEATURE_HUBS: [&str; 4] = [GUARDED_HUB, UNGUARDED_HUB, history::HUB, QUEUE_HUB];
/// The message that tells an observer that all streams have ended.
const END: &str = "end";
/// Longer than any fault, so only an actor that is stuck reaches it.
const STEP_TIMEOUT: Duration = Duration::from_secs(150);

/// The load, and its running event handler.
#[derive(Debug, Clone)]
pub struct FeatureLoad {
    handler: Handler,
}

/// The parameters of one run of the load.
pub(crate) struct FeatureRun {
    /// The address to connect to, such as a balancer's.
    pub address: SocketAddr,
    /// The addresses of all gateways, for their audits and metrics.
    pub gateways: Vec<SocketAddr>,
    /// The maximum pause between two steps of an actor, in milliseconds. It is clamped to 50 to 400.
    pub pause_ms_max: u64,
    pub seed: u64,
    pub stage: watch::Receiver<Stage>,
}

impl FeatureRun {
    /// Returns a random pause between two steps of an actor.
    fn pause(&self, random: &mut SmallRng) -> Duration {
        Duration::from_millis(random.random_range(0..self.pause_ms_max.clamp(50, 400)))
    }
}

impl FeatureLoad {
    /// Starts the event handler, which runs as long as the runtime.
    ///
    /// # Errors
    /// Fails if it can't listen.
    pub async fn start() -> Result<Self> {
        Ok(Self {
            handler: Handler::start().await?,
        })
    }

    /// Returns a part of the gateway's configuration file. No section may precede it.
    pub fn configuration(&self) -> String {
        let settings = ["retry_guard_seconds = 60", "retry_guard_seconds = 0"];
        let section = |(hub, setting)| {
            format!(
                "[hubs.{hub}]\n{setting}\nsession_retention_seconds = 600\n[[hubs.{hub}.event_handlers]]\n\
                 url_template = \"http://{}/\"\nuser_event_pattern = \"*\"\n",
                self.handler.address
            )
        };
        let sections: String = HUBS
            .into_iter()
            .zip(settings)
            .map(section)
            .chain([history::configuration(), subscriptions::configuration()])
            .collect();
        format!("metrics = true\n{sections}")
    }

    /// Runs the actors until the stage is `Heal`. Then checks their streams, and the audit at every gateway.
    pub(crate) async fn run(
        self,
        run: FeatureRun,
        counts: Rc<RefCell<FeatureCounts>>,
    ) -> Result<()> {
        // Rounds share the hubs, so groups and ids must differ between them, even with equal seeds.
        let name = format!("{:08x}", rand::random::<u32>());
        let stream_group = format!("{name}-streams");
        let (hubs, history, streams, queues) = tokio::try_join!(
            try_join_all(HUBS.map(|hub| self.run_hub(&run, hub, &name))),
            history::run(&run, &name),
            streams::run(&run, &stream_group),
            try_join_all(subscriptions::KINDS.map(|kind| subscriptions::run(&run, &name, kind))),
        )?;
        hubs.iter()
            .chain(&queues)
            .chain([&history, &streams])
            .for_each(|other| counts.borrow_mut().add(other));
        for hub in [history::HUB, subscriptions::HUB] {
            try_join_all(
                run.gateways
                    .iter()
                    .map(|gateway| check_audit(*gateway, hub)),
            )
            .await?;
        }
        self.handler.check()
    }

    async fn run_hub(
        &self,
        run: &FeatureRun,
        hub: &'static str,
        name: &str,
    ) -> Result<FeatureCounts> {
        let oracle = RefCell::new(Oracle::default());
        let mut observer = Session::new(
            run.address,
            hub,
            json!({"webpubsub.group": [name]}),
            run.seed,
        );
        observer.connect().await?;
        let published = async |address| {
            check_audit(address, hub).await?["published"]
                .as_u64()
                .context("an audit without `published`")
        };
        let published_before = published(run.address).await?;
        let actor = |role: Role| Actor::new(role, run, hub, name, &oracle);
        let act = async {
            let roles = Role::ALL
                .into_iter()
                .filter(|role| role.needs_guard() == (hub == GUARDED_HUB));
            try_join_all(roles.map(|role| actor(role).run())).await?;
            timeout(
                hang_timeout(STEP_TIMEOUT),
                actor(Role::Publisher).publish_end(),
            )
            .await?
        };
        let observe = async {
            loop {
                match observer.next_text().await.context("observer")? {
                    text if text == END => return anyhow::Ok(()),
                    text => oracle.borrow_mut().on_received(&text)?,
                }
            }
        };
        tokio::try_join!(act, observe).with_context(|| format!("hub {hub}"))?;
        let (counts, messages) = oracle
            .into_inner()
            .finish()
            .with_context(|| format!("hub {hub}"))?;
        for gateway in &run.gateways {
            let counted = published(*gateway).await? - published_before;
            ensure!(
                counted == messages,
                "{gateway} counts {counted} messages in {hub} instead of {messages}"
            );
        }
        Ok(counts)
    }
}
