//! Hubs whose calls are quick, slow, failing or hanging share a handler that has unlimited workers.

use std::ops::Range;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{sleep_until, timeout_at};

use super::*;

/// The number of runs of each random test.
const SEEDS: u64 = 10;
/// The time after which a hanging call ends. The default is longer, and would make the tests slow.
const TIMEOUT: Duration = Duration::from_secs(40);
/// The pauses before the retries of a failed call.
const RETRY_DELAY_SECONDS: [u64; 3] = [1, 3, 5];
/// The time after which our clients give up an attempt. The first attempt of a renewal has less.
const PATIENCE: Duration = Duration::from_secs(30);
const RENEWAL_PATIENCE: Duration = Duration::from_secs(10);
/// The time within which the clients of a hub with quick calls must get in.
const QUICK_WAIT_MAX: Duration = Duration::from_secs(10);

/// Returns the seeds of a random test. `ONCEWIRE_SEED` selects others.
fn seeds() -> Range<u64> {
    let first = std::env::var("ONCEWIRE_SEED").map_or(0, |seed| seed.parse().unwrap());
    first..first + SEEDS
}

/// The clients of one hub, and how the handler treats their calls. Each client makes one attempt.
#[derive(Debug, Clone, Default)]
struct Hub {
    /// The time in which clients arrive.
    seconds: Range<u64>,
    /// The clients that arrive together at the start of that time.
    crowd: u64,
    per_second: u64,
    renewal_share: f64,
    /// Each call takes a random time in this range.
    call_ms: Range<u64>,
    /// The share of the calls that end with the status 500.
    failing_share: f64,
    /// The share of the calls that never end.
    hanging_share: f64,
    /// The share of the clients that leave after a second.
    impatient_share: f64,
}

impl Hub {
    fn steady(seconds: Range<u64>, per_second: u64, call_ms: u64) -> Self {
        Self {
            seconds,
            per_second,
            call_ms: call_ms..call_ms + 1,
            ..Self::default()
        }
    }

    fn crowd(second: u64, crowd: u64, call_ms: u64) -> Self {
        Self {
            crowd,
            ..Self::steady(second..second, 0, call_ms)
        }
    }

    /// Returns a hub with enough failing, slow or hanging calls to fill all turns.
    fn random_bad(random: &mut StdRng, end: u64) -> Self {
        let start = random.random_range(0..end / 2);
        let mut hub = Self::steady(start..end, 0, 20);
        hub.crowd = [0, 0, 200][random.random_range(0..3)];
        hub.renewal_share = [0.0, 0.5, 1.0][random.random_range(0..3)];
        let turn_seconds;
        match random.random_range(0..5) {
            0 => {
                hub.failing_share = 1.0;
                // This is how long the pauses take.
                turn_seconds = 9;
            }
            1 => {
                hub.failing_share = 1.0;
                hub.call_ms = 2000..8000;
                turn_seconds = 20;
            }
            2 => {
                turn_seconds = random.random_range(6..60);
                hub.call_ms = 1000 * turn_seconds..1200 * turn_seconds;
            }
            3 => {
                hub.hanging_share = 1.0;
                turn_seconds = 30;
            }
            _ => {
                hub.hanging_share = random.random_range(0.2..0.8);
                turn_seconds = 15;
            }
        }
        hub.per_second = 2 + CALLS_MAX as u64 / turn_seconds;
        hub
    }
}

struct Client {
    account: Account,
    kind: ConnectKind,
    arrival: Instant,
    call_time: Duration,
    /// The handler's timeout. A call that takes this long hangs.
    timeout: Duration,
    is_failing: bool,
    is_impatient: bool,
}

impl Client {
    /// Returns a patient client of the hub `chat`, which arrives `arrival_ms` from now.
    fn numbered(number: usize, arrival_ms: u64, call_time: Duration) -> Self {
        Self {
            account: account("chat", &number.to_string()),
            kind: ConnectKind::NewSession,
            arrival: Instant::now() + Duration::from_millis(arrival_ms),
            call_time,
            timeout: TIMEOUT,
            is_failing: false,
            is_impatient: false,
        }
    }

    fn random(random: &mut StdRng, hub: &Hub, account: Account, arrival: Instant) -> Self {
        let mut client = Self {
            account,
            kind: ConnectKind::NewSession,
            arrival,
            call_time: Duration::from_millis(random.random_range(hub.call_ms.clone())),
            timeout: TIMEOUT,
            is_failing: random.random_bool(hub.failing_share),
            is_impatient: random.random_bool(hub.impatient_share),
        };
        if random.random_bool(hub.renewal_share) {
            client.kind = ConnectKind::Renewal;
        }
        if random.random_bool(hub.hanging_share) {
            client.call_time = TIMEOUT;
        }
        client
    }

    /// Does what the gateway does for a client. Returns how long the client needed to get in, if it did.
    async fn attempt(self, queue: Arc<ConnectQueue>) -> Option<Duration> {
        sleep_until(self.arrival).await;
        let leaves_at = match self.kind {
            _ if self.is_impatient => self.arrival + Duration::from_secs(1),
            ConnectKind::Renewal => self.arrival + RENEWAL_PATIENCE,
            ConnectKind::NewSession | ConnectKind::AfterTimeout => self.arrival + PATIENCE,
        };
        let mut turn = queue.join(self.account, self.kind);
        timeout_at(leaves_at, turn.wait()).await.ok()?;
        self.call(&turn, leaves_at).await;
        if self.call_time == self.timeout {
            turn.finish(TimedOut);
            return None;
        }
        if self.is_failing {
            for seconds in RETRY_DELAY_SECONDS {
                let retry = turn.retry_after(Duration::from_secs(seconds));
                turn = timeout_at(leaves_at, retry).await.ok()?;
                self.call(&turn, leaves_at).await;
            }
        }
        if self.is_failing || Instant::now() > leaves_at {
            turn.finish(InVain);
            return None;
        }
        turn.finish(Useful);
        Some(self.arrival.elapsed())
    }

    /// Waits for the end of one call, which goes on after the client has left.
    async fn call(&self, turn: &ConnectTurn, leaves_at: Instant) {
        let ends_at = Instant::now() + self.call_time;
        let left = CancellationToken::new();
        turn.watch_client(&left);
        if leaves_at < ends_at {
            sleep_until(leaves_at).await;
            left.cancel();
        }
        sleep_until(ends_at).await;
    }
}

/// What the clients of one hub have experienced.
#[derive(Debug, Default)]
struct Outcome {
    admitted: usize,
    kept_out: usize,
    longest_wait: Duration,
}

impl Outcome {
    /// Sums up the results of `Client::attempt`.
    fn of(waits: Vec<Option<Duration>>) -> Self {
        let admitted = waits.iter().flatten().count();
        Self {
            admitted,
            kept_out: waits.len() - admitted,
            longest_wait: waits.into_iter().flatten().max().unwrap_or_default(),
        }
    }

    fn is_quick(&self) -> bool {
        self.kept_out == 0 && self.longest_wait <= QUICK_WAIT_MAX
    }
}

/// Runs the clients of all hubs until their last call has ended. Returns the outcome of each hub.
async fn run(queue: &Arc<ConnectQueue>, random: &mut StdRng, hubs: &[Hub]) -> Vec<Outcome> {
    let started_at = Instant::now();
    let mut attempts = Vec::new();
    for (index, hub) in hubs.iter().enumerate() {
        let Range { start, end } = hub.seconds;
        let mut arrivals_ms = vec![1000 * start; hub.crowd as usize];
        for _ in 0..hub.per_second * (end - start) {
            arrivals_ms.push(random.random_range(1000 * start..1000 * end));
        }
        let mut own = JoinSet::new();
        for (number, arrival_ms) in arrivals_ms.into_iter().enumerate() {
            let account = account(&format!("hub{index}"), &number.to_string());
            let arrival = started_at + Duration::from_millis(arrival_ms);
            let client = Client::random(random, hub, account, arrival);
            own.spawn(client.attempt(Arc::clone(queue)));
        }
        attempts.push(own);
    }
    let mut outcomes = Vec::new();
    for own in attempts {
        outcomes.push(Outcome::of(own.join_all().await));
    }
    assert_is_idle(queue);
    outcomes
}

/// Counts the clients that arrive two minutes from now or later, and don't get in although their calls would succeed.
async fn kept_out_after_two_minutes(clients: Vec<Client>) -> usize {
    let queue = new_queue();
    let recovered_at = Instant::now() + Duration::from_secs(120);
    let mut attempts = JoinSet::new();
    for client in clients {
        let must_get_in = !client.is_failing && client.arrival >= recovered_at;
        let attempt = client.attempt(Arc::clone(&queue));
        attempts.spawn(async move { attempt.await.is_none() && must_get_in });
    }
    let kept_out = attempts.join_all().await;
    kept_out.into_iter().filter(|is_out| *is_out).count()
}

async fn outcomes_of(hubs: &[Hub]) -> Vec<Outcome> {
    run(&new_queue(), &mut StdRng::seed_from_u64(0), hubs).await
}

#[tokio::test(start_paused = true)]
async fn the_failing_renewals_of_one_hub_keep_out_no_other_hub() {
    // 600 clients each try to renew every 30 s.
    let failing = Hub {
        renewal_share: 1.0,
        failing_share: 1.0,
        ..Hub::steady(0..60, 20, 1)
    };
    let outcomes = outcomes_of(&[failing, Hub::steady(21..60, 5, 20)]).await;
    assert_eq!(outcomes[1].admitted, 195);
    // The handler is idle, so nobody needs to wait.
    assert_eq!(outcomes[1].longest_wait, Duration::from_millis(20));
}

#[tokio::test(start_paused = true)]
async fn a_slow_hub_and_a_quick_hub_both_get_in() {
    let outcomes = outcomes_of(&[Hub::steady(0..120, 10, 6000), Hub::steady(0..120, 1, 20)]).await;
    assert!(outcomes.iter().all(Outcome::is_quick), "{outcomes:?}");
}

#[tokio::test(start_paused = true)]
async fn one_quick_answer_does_not_make_a_slow_handler_look_overloaded() {
    // The queue treats a 401 like any other answer.
    let outcomes = outcomes_of(&[Hub::steady(0..30, 15, 6000), Hub::crowd(1, 1, 1)]).await;
    assert_eq!(outcomes[0].admitted, 450);
}

#[tokio::test(start_paused = true)]
async fn a_slow_handler_recovers_from_a_crowd() {
    // The first calls are faster, so the slow ones look as if they had queued.
    let hubs = [
        Hub::crowd(0, 10, 2000),
        Hub::crowd(1, 300, 6000),
        Hub::steady(1..90, 15, 6000),
        Hub::steady(90..150, 15, 6000),
    ];
    let outcomes = outcomes_of(&hubs).await;
    assert_eq!(outcomes[3].kept_out, 0, "{outcomes:?}");
}

#[tokio::test(start_paused = true)]
async fn a_handler_whose_call_times_vary_recovers_from_a_burst() {
    for call_ms in [4000..8000, 1000..11_000] {
        let mut hubs = [
            Hub::crowd(20, 200, 0),
            Hub::steady(0..50, 15, 0),
            Hub::steady(50..80, 15, 0),
        ];
        for hub in &mut hubs {
            hub.call_ms = call_ms.clone();
        }
        let outcomes = outcomes_of(&hubs).await;
        assert_eq!(outcomes[2].kept_out, 0, "{outcomes:?}");
    }
}

/// For example, a proxy restarts. All calls in flight are then in vain, and their clients come back.
#[tokio::test(start_paused = true)]
async fn a_slow_handler_keeps_nobody_out_after_all_its_clients_have_left_at_once() {
    for (per_second, seconds, call_ms) in [(22, 4, 3500..4500), (15, 6, 6000..6001)] {
        let leaving = Hub {
            impatient_share: 1.0,
            ..Hub::steady(20 - seconds..20, per_second, 0)
        };
        let mut hubs = [
            Hub::steady(0..20 - seconds, per_second, 0),
            leaving,
            Hub {
                crowd: per_second * seconds,
                ..Hub::steady(20..80, per_second, 0)
            },
        ];
        for hub in &mut hubs {
            hub.call_ms = call_ms.clone();
        }
        let outcomes = outcomes_of(&hubs).await;
        assert_eq!(outcomes[2].kept_out, 0, "{outcomes:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn slow_failures_and_impatient_clients_keep_nobody_else_out() {
    let failing = Hub {
        failing_share: 1.0,
        ..Hub::steady(0..90, 5, 1500)
    };
    let impatient = |call_ms| Hub {
        impatient_share: 1.0,
        ..Hub::steady(0..90, 8, call_ms)
    };
    for other in [failing, impatient(2000), impatient(6000)] {
        let outcomes = outcomes_of(&[other, Hub::steady(0..90, 3, 6000)]).await;
        assert!(outcomes[1].is_quick(), "{outcomes:?}");
    }
}

/// For example, the database of a quarter of the users is down.
#[tokio::test(start_paused = true)]
async fn the_slow_failures_of_some_users_keep_out_no_others_after_a_burst() {
    for seed in seeds() {
        let random = &mut StdRng::seed_from_u64(seed);
        let burst = [0; 600].into_iter();
        let arrivals_ms = burst.chain((0..180_000).step_by(60));
        let mut clients = Vec::new();
        for (number, arrival_ms) in arrivals_ms.enumerate() {
            let is_failing = random.random_bool(0.25);
            let call_ms = match number {
                _ if is_failing => 5000,
                0..10 => 3100,
                _ => 1000,
            };
            clients.push(Client {
                is_failing,
                ..Client::numbered(number, arrival_ms, Duration::from_millis(call_ms))
            });
        }
        assert_eq!(kept_out_after_two_minutes(clients).await, 0, "seed {seed}");
    }
}

/// Plays a user whose calls hang until `timeout`. It tries again within two seconds after it has failed or given up.
async fn keep_hanging(queue: Arc<ConnectQueue>, number: usize, first_ms: u64, timeout: Duration) {
    let mut random = StdRng::seed_from_u64(number as u64);
    sleep(Duration::from_millis(first_ms)).await;
    loop {
        let client = Client {
            timeout,
            ..Client::numbered(number, 0, timeout)
        };
        let attempt = tokio::spawn(client.attempt(Arc::clone(&queue)));
        let _ = tokio::time::timeout(PATIENCE, attempt).await;
        sleep(Duration::from_millis(random.random_range(0..2000))).await;
    }
}

/// The healthy clients begin to come with the hanging ones, or only when those have had the handler to themselves.
#[tokio::test(start_paused = true)]
async fn healthy_clients_get_in_promptly_while_the_calls_of_150_users_of_their_hub_hang() {
    const HANGING: usize = 150;
    const HEALTHY: usize = 103;
    let mut failures = Vec::new();
    for timeout in [10, 100].map(Duration::from_secs) {
        for (hanging_gap_ms, first_ms, gap_ms) in [
            (0, 100, 300),
            (0, 100, 1000),
            (0, 100, 5000),
            (70, 100, 600),
            (0, 45_000, 600),
            (70, 45_000, 600),
            (70, 150_000, 100),
        ] {
            let queue = new_queue();
            let mut hanging = JoinSet::new();
            for number in 0..HANGING {
                let start_ms = hanging_gap_ms * number as u64;
                hanging.spawn(keep_hanging(Arc::clone(&queue), number, start_ms, timeout));
            }
            let mut healthy = JoinSet::new();
            for number in 0..HEALTHY {
                let arrival_ms = first_ms + gap_ms * number as u64;
                let call_time = Duration::from_millis(20);
                let client = Client::numbered(HANGING + number, arrival_ms, call_time);
                healthy.spawn(client.attempt(Arc::clone(&queue)));
            }
            let outcome = Outcome::of(healthy.join_all().await);
            if outcome.kept_out > 0 || outcome.longest_wait > 2 * STALL {
                failures.push((timeout, hanging_gap_ms, first_ms, gap_ms, outcome));
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

/// The hub needs 50 calls at once, which is more than the reserve gives it.
#[tokio::test(start_paused = true)]
async fn the_limit_rises_again_after_an_outage_while_clients_keep_coming() {
    let mut clients = Vec::new();
    for (number, arrival_ms) in (0..180_000).step_by(40).enumerate() {
        let mut call_time = Duration::from_secs(2);
        if arrival_ms < 45_000 {
            call_time = TIMEOUT;
        }
        clients.push(Client::numbered(number, arrival_ms, call_time));
    }
    assert_eq!(kept_out_after_two_minutes(clients).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_is_often_too_slow_at_any_load_recovers_from_a_burst() {
    // Renewals give up after 10 s, so 40 % of these calls are useful.
    let mut hubs = [
        Hub::crowd(0, 300, 0),
        Hub::steady(0..120, 8, 0),
        Hub::steady(120..180, 8, 0),
    ];
    for hub in &mut hubs {
        hub.call_ms = 2000..22_000;
        hub.renewal_share = 1.0;
    }
    let outcomes = outcomes_of(&hubs).await;
    assert!(outcomes[2].admitted > 8 * 60 / 3, "{outcomes:?}");
}

#[tokio::test(start_paused = true)]
async fn forty_hanging_hubs_keep_out_no_other_hub() {
    let hanging = |second| Hub {
        hanging_share: 1.0,
        ..Hub::steady(second..110, 1, 20)
    };
    let mut hubs = vec![Hub::steady(30..40, 20, 200), Hub::steady(100..110, 20, 200)];
    hubs.extend((0..40).map(|number| hanging(number / 2)));
    let outcomes = outcomes_of(&hubs).await;
    assert!(outcomes[..2].iter().all(Outcome::is_quick), "{outcomes:?}");
}

#[tokio::test(start_paused = true)]
async fn nobody_is_kept_out_of_a_handler_that_needs_fewer_than_128_calls() {
    for seed in seeds() {
        let random = &mut StdRng::seed_from_u64(seed);
        let count = random.random_range(1..=4);
        let mut hubs = Vec::new();
        for _ in 0..count {
            // On average, the hubs together need up to 90 calls at once.
            let longest_ms = random.random_range(1000..22_000);
            let shortest_ms = [1, longest_ms / 2, longest_ms - 1][random.random_range(0..3)];
            let per_second = (180_000 / count / (shortest_ms + longest_ms)).min(15);
            let start = random.random_range(0..30);
            let mut hub = Hub::steady(start..90, per_second, 0);
            hub.call_ms = shortest_ms..longest_ms;
            if Duration::from_millis(longest_ms) < RENEWAL_PATIENCE {
                hub.renewal_share = random.random();
            }
            hubs.push(hub);
        }
        hubs.push(Hub::steady(0..random.random_range(1..90), 5, 20));
        let outcomes = run(&new_queue(), random, &hubs).await;
        let kept_out: usize = outcomes.iter().map(|outcome| outcome.kept_out).sum();
        assert_eq!(kept_out, 0, "seed {seed}: {hubs:?} {outcomes:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn quick_hubs_get_in_whether_other_hubs_fail_are_slow_or_hang() {
    let mut full_runs = 0;
    for seed in seeds() {
        let random = &mut StdRng::seed_from_u64(seed);
        // The longer runs outlast the timeout of the first hanging calls.
        let end = random.random_range(30..90);
        let mut hubs = Vec::new();
        for _ in 0..3 {
            let start = random.random_range(0..end - 20);
            let per_second = random.random_range(1..=10);
            let mut hub = Hub::steady(start..start + 20, per_second, 0);
            hub.call_ms = 1..random.random_range(20..500);
            hub.renewal_share = random.random();
            hubs.push(hub);
        }
        for _ in 0..random.random_range(1..=8) {
            hubs.push(Hub::random_bad(random, end));
        }
        let queue = new_queue();
        let watch = async {
            let mut is_full = false;
            for _ in 0..end {
                sleep(Duration::from_secs(1)).await;
                is_full |= queue.calls.used() >= CALLS_MAX && queue.waiting.get() > 0;
            }
            is_full
        };
        let (outcomes, is_full) = tokio::join!(run(&queue, random, &hubs), watch);
        let is_quick = outcomes[..3].iter().all(Outcome::is_quick);
        assert!(is_quick, "seed {seed}: {hubs:?} {outcomes:?}");
        full_runs += u64::from(is_full);
    }
    assert!(
        2 * full_runs > SEEDS,
        "only {full_runs} runs filled all turns"
    );
}
