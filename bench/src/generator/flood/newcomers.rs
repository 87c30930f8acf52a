//! Bystanders that connect during a flood, one after another. Each publishes once and leaves.

use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::endpoint::{ClientRole, Endpoint};
use crate::generator::background::Background;
use crate::generator::clients::Clients;
use crate::generator::publisher::Publisher;
use crate::message::HUB;

/// The pause between two newcomers.
pub const PAUSE: Duration = Duration::from_millis(50);
/// One in this many newcomers connects to a hub that does not exist yet.
const NEW_HUB_ONE_IN: u64 = 5;

/// The waits and failures of all newcomers.
#[derive(Default)]
pub struct NewcomerStats {
    /// From dialling to the `connected` message, or to the failure.
    pub connects: Vec<Duration>,
    /// From a join to its ack.
    pub joins: Vec<Duration>,
    /// From a publish to its ack.
    pub publishes: Vec<Duration>,
    /// The errors of those that could not connect, or were refused a request.
    pub failures: Vec<String>,
    /// What bystanders have lost: sessions, history, ids or events.
    pub losses: Vec<String>,
}

impl NewcomerStats {
    /// Records the loss of `what` if its `check` has failed.
    pub fn note_loss(&mut self, what: &str, check: Result<()>) {
        if let Err(error) = check {
            self.losses.push(format!("{what}: {error:#}"));
        }
    }
}

/// Starts to send newcomers, on the cores of the calling thread.
pub fn start(endpoint: &Endpoint) -> Background<NewcomerStats> {
    let endpoint = endpoint.clone();
    Background::start(move |is_stopped| {
        let mut visits = NewcomerStats::default();
        for number in 1.. {
            if let Err(error) = visit(&endpoint, number, &mut visits) {
                visits.failures.push(format!("{error:#}"));
            }
            thread::sleep(PAUSE);
            if is_stopped.load(Ordering::Relaxed) {
                break;
            }
        }
        Ok(visits)
    })
}

fn visit(endpoint: &Endpoint, number: u64, visits: &mut NewcomerStats) -> Result<()> {
    let user = format!("newcomer{number}");
    let hub = if number.is_multiple_of(NEW_HUB_ONE_IN) {
        &user
    } else {
        HUB
    };
    let target = endpoint.client_target_in(hub, ClientRole::Publish, Some(&user));
    let mut client = Clients::new()?;
    let dialled = Instant::now();
    let opened = client.open_all(1, endpoint, &target);
    visits.connects.push(dialled.elapsed());
    opened?;

    let mut publisher = Publisher::new(0, 0, 128);
    let sent = Instant::now();
    publisher.publish(&client, 1)?;
    client.receive(1, |_, message| publisher.acknowledge(&message))?;
    visits.publishes.push(sent.elapsed());
    client.send_close(0)
}
