//! The crowds run on the paused clock, against a model of a handler.

mod traffic;

use std::sync::atomic::{AtomicU32, Ordering};

use futures_util::FutureExt;
use futures_util::future::join_all;
use oncewire_core::session::Principal;
use oncewire_protocol::wire::{HubName, UserId};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::CallOutcome::{InVain, TimedOut, Useful};
use super::*;

/// The default of `connect_calls_max`.
const CALLS_MAX: usize = 128;
const RESERVE_MAX: usize = 64;
/// The default of `ConnectTimes::stall`.
const STALL: Duration = Duration::from_secs(3);

fn new_queue() -> Arc<ConnectQueue> {
    let times = ConnectTimes::default();
    ConnectQueue::new(CALLS_MAX, times, Gauge::default(), &Gauge::default())
}

fn account(hub: &str, user: &str) -> Account {
    let principal = Principal::user(&UserId::new(user));
    Account::new(&HubName::new(hub).unwrap(), principal)
}

/// Asserts that the queue keeps nothing of its clients.
fn assert_is_idle(queue: &ConnectQueue) {
    assert_eq!((queue.calls.used(), queue.waiting.get()), (0, 0));
    let state = queue.state.lock();
    assert!(state.hubs.is_empty());
    assert!(state.ranking.is_empty() && state.reserve_ranking.is_empty());
    assert_eq!((state.counted(), state.overtaken.len()), (0, 0));
}

/// A handler that works on its calls in their order, also on those that have timed out.
struct Handler {
    queue: Arc<ConnectQueue>,
    workers: Semaphore,
    call_time: Duration,
    timeout: Duration,
    calls: AtomicU32,
}

impl Handler {
    fn new(workers: usize, call_ms: u64, timeout_seconds: u64) -> Arc<Self> {
        Arc::new(Self {
            queue: new_queue(),
            workers: Semaphore::new(workers),
            call_time: Duration::from_millis(call_ms),
            timeout: Duration::from_secs(timeout_seconds),
            calls: AtomicU32::new(0),
        })
    }

    /// Makes one attempt to get in, and returns whether it succeeded. Dropping the future is the client's leaving.
    async fn attempt(self: &Arc<Self>, account: Account) -> bool {
        let mut turn = self.queue.join(account, ConnectKind::NewSession);
        turn.wait().await;
        let left = CancellationToken::new();
        turn.watch_client(&left);
        let _cancel_on_drop = left.drop_guard();
        let (answer, answered) = oneshot::channel();
        let handler = Arc::clone(self);
        let work = tokio::spawn(async move {
            handler.calls.fetch_add(1, Ordering::Relaxed);
            let _worker = handler.workers.acquire().await;
            sleep(handler.call_time).await;
        });
        let work = timeout(self.timeout, work);
        tokio::spawn(async move {
            let is_answered = work.await.is_ok();
            turn.finish(match (is_answered, answer.is_closed()) {
                (true, false) => Useful,
                (true, true) => InVain,
                (false, _) => TimedOut,
            });
            let _ = answer.send(is_answered);
        });
        answered.await.unwrap()
    }
}

/// Lets all clients in, which return at once after a failure. Returns the calls and the simulated seconds.
async fn crowd(clients: u32, workers: usize, call_ms: u64, limits: (u64, u64)) -> (u32, u64) {
    crowd_in_hubs(clients, 1, workers, call_ms, limits).await
}

/// Like `crowd`, with the clients spread evenly over `hubs`.
async fn crowd_in_hubs(
    clients: u32,
    hubs: u32,
    workers: usize,
    call_ms: u64,
    (patience_seconds, timeout_seconds): (u64, u64),
) -> (u32, u64) {
    let handler = Handler::new(workers, call_ms, timeout_seconds);
    let_in(&handler, clients, hubs, patience_seconds).await
}

/// Like `crowd_in_hubs`, with a given handler.
async fn let_in(
    handler: &Arc<Handler>,
    clients: u32,
    hubs: u32,
    patience_seconds: u64,
) -> (u32, u64) {
    let patience = Duration::from_secs(patience_seconds);
    let started_at = Instant::now();
    let mut crowd = JoinSet::new();
    for number in 0..clients {
        let handler = Arc::clone(handler);
        let account = account(&format!("hub{}", number % hubs), &number.to_string());
        crowd.spawn(async move {
            while timeout(patience, handler.attempt(account)).await != Ok(true) {}
        });
    }
    let all_in = timeout(Duration::from_secs(2000), crowd.join_all()).await;
    all_in.expect("the crowd never gets in");
    assert_eq!(handler.queue.waiting.get(), 0);
    let calls = handler.calls.load(Ordering::Relaxed);
    (calls, started_at.elapsed().as_secs())
}

#[tokio::test(start_paused = true)]
async fn a_crowd_gets_in_with_few_calls_in_vain() {
    for (patience_seconds, calls_max) in [(30, 2400), (10, 2800)] {
        let (calls, seconds) = crowd(1600, 4, 200, (patience_seconds, 100)).await;
        assert!(calls <= calls_max, "{patience_seconds}: {calls}");
        // The handler is never idle.
        assert!(seconds <= u64::from(calls / 20 + 1), "{calls} {seconds}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_crowd_gets_in_even_if_128_calls_outlast_its_patience_or_the_timeout() {
    for (workers, call_ms, limits) in [
        (4, 1000, (30, 100)),
        (1, 200, (10, 100)),
        (1, 1000, (30, 100)),
        (4, 200, (30, 3)),
    ] {
        let (calls, _) = crowd(400, workers, call_ms, limits).await;
        assert!(calls <= 2 * 400 + 128, "{workers} {call_ms}: {calls}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_crowd_gets_in_even_if_its_clients_give_up_after_four_seconds() {
    // Many calls are in vain, because the gateway's own queue takes up much of those seconds.
    let (calls, _) = crowd(400, 1, 200, (4, 100)).await;
    assert!(calls <= 10 * 400, "{calls}");
}

/// No call is quick enough to show what the handler can do. The same holds for a handler whose calls share one core.
#[tokio::test(start_paused = true)]
async fn a_crowd_gets_in_even_if_the_handler_stalls_before_its_first_answer() {
    let handler = Handler::new(0, 200, 100);
    let stall = async {
        sleep(Duration::from_secs(40)).await;
        handler.workers.add_permits(1);
    };
    let ((calls, _), ()) = tokio::join!(let_in(&handler, 400, 1, 10), stall);
    assert!(calls <= 3 * 400, "{calls}");
}

#[tokio::test(start_paused = true)]
async fn a_crowd_gets_in_even_if_an_earlier_client_has_waited_much_longer() {
    let handler = Handler::new(1, 200, 100);
    let join = |user| {
        let account = account("chat", user);
        handler.queue.join(account, ConnectKind::NewSession)
    };
    let _held = join("held");
    let patient = join("patient");
    sleep(Duration::from_secs(60)).await;
    patient.finish(Useful);
    let (calls, _) = let_in(&handler, 400, 1, 10).await;
    assert!(calls <= 3 * 400, "{calls}");
}

#[tokio::test(start_paused = true)]
async fn a_crowd_gets_in_even_if_it_is_spread_over_many_hubs() {
    for hubs in [10, 400] {
        for (workers, call_ms, limits) in [(1, 1000, (30, 100)), (4, 200, (30, 3))] {
            let (calls, _) = crowd_in_hubs(400, hubs, workers, call_ms, limits).await;
            assert!(calls <= 2 * 400 + 128, "{hubs} {workers}: {calls}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_with_enough_workers_keeps_a_high_limit() {
    assert_eq!(crowd(1280, CALLS_MAX, 200, (30, 100)).await, (1280, 2));
    // An attempt has time for four rounds of calls, and the fifth is in vain. Each round also has two probes.
    let (calls, seconds) = crowd(1024, CALLS_MAX, 7000, (30, 100)).await;
    assert!(
        calls <= 10 * (128 + 2) && seconds <= 13 * 7,
        "{calls} {seconds}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_crowd_gets_in_even_if_each_call_takes_most_of_its_patience() {
    for (call_ms, patience_seconds) in [(7000, 10), (20_000, 30)] {
        let (calls, _) = crowd(400, CALLS_MAX, call_ms, (patience_seconds, 100)).await;
        assert!(calls <= 3 * 400, "{call_ms}: {calls}");
    }
}

#[tokio::test(start_paused = true)]
async fn while_nobody_waits_only_timeouts_lower_the_limit_and_an_idle_queue_forgets_it() {
    let queue = new_queue();
    let join = || queue.join(account("chat", "ann"), ConnectKind::NewSession);
    let limit = || queue.state.lock().limit();
    let held = join();
    let call = async |milliseconds, outcome| {
        let turn = join();
        sleep(Duration::from_millis(milliseconds)).await;
        turn.finish(outcome);
    };
    for milliseconds in [1, 3000, 9000] {
        call(milliseconds, Useful).await;
        call(milliseconds, InVain).await;
    }
    assert_eq!(limit(), CALLS_MAX);
    for _ in 0..CALLS_MAX {
        call(1000, TimedOut).await;
    }
    assert_eq!(limit(), CALLS_MIN);
    drop(held);
    assert_is_idle(&queue);
    let _next = join();
    assert_eq!(limit(), CALLS_MAX);
}

#[tokio::test(start_paused = true)]
async fn a_slow_handler_keeps_its_limit_if_it_answers_the_first_calls_last() {
    let queue = new_queue();
    let join = |_| queue.join(account("chat", "ann"), ConnectKind::NewSession);
    let calls: Vec<_> = (0..CALLS_MAX).map(join).collect();
    let _waiters: Vec<_> = (0..2 * CALLS_MAX).map(join).collect();
    sleep(Duration::from_secs(14)).await;
    for turn in calls.into_iter().rev() {
        turn.finish(Useful);
        assert_eq!(queue.state.lock().limit(), CALLS_MAX);
    }
}

#[tokio::test(start_paused = true)]
async fn an_overloaded_handler_gets_fewer_calls_if_it_answers_the_first_calls_last() {
    let queue = new_queue();
    let join = |_| queue.join(account("chat", "ann"), ConnectKind::NewSession);
    let calls: Vec<_> = (0..CALLS_MAX).map(join).collect();
    let _waiters: Vec<_> = (0..2 * CALLS_MAX).map(join).collect();
    for turn in calls.into_iter().rev() {
        sleep(Duration::from_millis(250)).await;
        turn.finish(InVain);
    }
    assert_eq!(queue.state.lock().limit(), CALLS_MIN);
}

#[tokio::test(start_paused = true)]
async fn clients_that_leave_lower_no_limit_when_the_fastest_call_is_forgotten() {
    let mut controller = Controller::new(CALLS_MAX);
    for second in 0..65 {
        let duration = Duration::from_secs(if second == 0 { 5 } else { 6 });
        let call = EndedCall {
            outcome: if second < 58 { Useful } else { InVain },
            started_at: Instant::now() - duration,
            duration,
            is_slow: true,
        };
        controller.adapt(&call, true);
        assert_eq!(controller.limit(), CALLS_MAX, "second {second}");
        sleep(Duration::from_secs(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_renewals_takes_only_half_of_the_turns() {
    let queue = new_queue();
    let renew = |_| queue.join(account("chat", "eve"), ConnectKind::Renewal);
    let mut flood: Vec<_> = (0..3 * CALLS_MAX).map(renew).collect();
    let mut others = Vec::new();
    for number in 0..CALLS_MAX {
        let account = account("chat", &number.to_string());
        others.push(queue.join(account, ConnectKind::NewSession));
    }
    flood.drain(..CALLS_MAX);
    let mut served = 0;
    for turn in &mut others {
        served += usize::from(turn.wait().now_or_never().is_some());
    }
    assert_eq!(served, CALLS_MAX / 2);
}

#[tokio::test(start_paused = true)]
async fn the_hanging_calls_of_one_user_or_hub_keep_out_no_other() {
    let one_user: fn(usize) -> Account = |_| account("chat", "eve");
    let one_hub: fn(usize) -> Account = |number| account("broken", &number.to_string());
    for flooder in [one_user, one_hub] {
        let queue = new_queue();
        let join = |account| queue.join(account, ConnectKind::NewSession);
        let _hanging: Vec<_> = (0..CALLS_MAX).map(flooder).map(join).collect();
        let mut bystander = join(account("chat", "ann"));
        assert!(bystander.must_wait());
        timeout(2 * STALL, bystander.wait()).await.unwrap();
        // The flooder gets only the probes, one for each stall.
        let mut flood = [CALLS_MAX, CALLS_MAX + 1, CALLS_MAX + 2]
            .map(flooder)
            .map(join);
        let waits = join_all(flood.iter_mut().map(ConnectTurn::wait));
        assert!(timeout(STALL * 3 / 2, waits).await.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn the_reserve_opens_when_calls_are_slow_and_gives_each_new_hub_one_turn() {
    let queue = new_queue();
    let join = |hub: usize| {
        let account = account(&format!("hub{hub}"), "ann");
        queue.join(account, ConnectKind::NewSession)
    };
    let _slow: Vec<_> = (0..CALLS_MAX).map(join).collect();
    assert!(join(CALLS_MAX).must_wait());
    sleep(queue.times.slow_call).await;
    let mut reserved = Vec::new();
    for hub in CALLS_MAX..2 * CALLS_MAX {
        reserved.extend([join(hub), join(hub)]);
    }
    assert_eq!(queue.calls.used(), CALLS_MAX + RESERVE_MAX);
    let begun: Vec<_> = reserved[..4].iter().map(|turn| !turn.must_wait()).collect();
    assert_eq!(begun, [true, false, true, false]);
}

#[tokio::test(start_paused = true)]
async fn a_slow_handler_with_enough_workers_keeps_its_limit_after_a_quick_answer() {
    let handler = Handler::new(CALLS_MAX, 7000, 100);
    let join = |user| {
        handler
            .queue
            .join(account("chat", user), ConnectKind::NewSession)
    };
    let held = join("held");
    join("refused").finish(Useful);
    let mut crowd = JoinSet::new();
    for number in 0..1024 {
        let handler = Arc::clone(&handler);
        let account = account("chat", &number.to_string());
        crowd.spawn(async move {
            while timeout(Duration::from_secs(30), handler.attempt(account)).await != Ok(true) {}
        });
    }
    sleep(Duration::from_secs(1)).await;
    drop(held);
    timeout(Duration::from_secs(13 * 7), crowd.join_all())
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_has_dropped_all_calls_gets_new_ones_before_those_time_out() {
    let queue = new_queue();
    let join = |number: usize| {
        let account = account("chat", &number.to_string());
        queue.join(account, ConnectKind::NewSession)
    };
    let mut hanging: Vec<_> = (0..CALLS_MAX).map(join).collect();
    let mut waiters: Vec<_> = (CALLS_MAX..3 * CALLS_MAX).map(join).collect();
    let timeout_of_calls = Duration::from_secs(100);
    let started_at = Instant::now();

    // The handler is still broken for the first probe, and answers the second.
    let mut probes = waiters.split_off(waiters.len() - 2);
    probes.reverse();
    for probe in &mut probes {
        timeout(timeout_of_calls / 4, probe.wait()).await.unwrap();
    }
    assert_eq!(queue.waiting.get(), waiters.len() as i64);
    probes.pop().unwrap().finish(Useful);
    assert!(started_at.elapsed() < timeout_of_calls / 4);
    // With the first probe, one call more than the limit is overtaken. So one keeps its turn.
    let still_waiting = (waiters.len() - CALLS_MAX + 1) as i64;
    assert_eq!(queue.waiting.get(), still_waiting);

    // Only that call frees a place when they time out.
    for turn in hanging.drain(..) {
        turn.finish(TimedOut);
    }
    assert_eq!(queue.waiting.get(), still_waiting - 1);
}

#[tokio::test(start_paused = true)]
async fn overtaken_calls_give_up_their_turns_up_to_a_limit_or_when_their_clients_leave() {
    let queue = new_queue();
    let join = |number: usize| {
        let account = account("chat", &number.to_string());
        queue.join(account, ConnectKind::NewSession)
    };
    let succeed = async || {
        let mut turn = join(usize::MAX);
        turn.wait().await;
        turn.finish(Useful);
    };
    let left = CancellationToken::new();
    let mut hanging = Vec::new();
    for counted in [0, CALLS_MAX] {
        for _ in 0..CALLS_MAX {
            let turn = join(hanging.len());
            turn.watch_client(&left);
            hanging.push(turn);
        }
        succeed().await;
        assert_eq!(queue.state.lock().counted(), counted);
    }
    // Without a later success, the handler may still be working on these calls.
    left.cancel();
    assert!(join(usize::MAX).must_wait());
    succeed().await;
    assert_eq!(queue.state.lock().counted(), 0);
    for turn in hanging.drain(1..) {
        turn.finish(TimedOut);
    }
    assert_eq!(queue.state.lock().limit(), CALLS_MAX);
}

#[tokio::test(start_paused = true)]
async fn the_gauge_follows_the_limit_and_only_the_latest_timeouts_are_remembered() {
    let limit = Gauge::default();
    let queue = ConnectQueue::new(16, ConnectTimes::default(), Gauge::default(), &limit);
    let join = |user: &str| queue.join(account("chat", user), ConnectKind::NewSession);
    let held = join("held");
    assert_eq!(limit.get(), 16);
    for number in 0..=TIMED_OUT_MAX {
        join(&number.to_string()).finish(TimedOut);
    }
    assert_eq!(limit.get(), CALLS_MIN as i64);
    assert_eq!(join("0").ticket.0, ConnectKind::NewSession);
    let last = &TIMED_OUT_MAX.to_string();
    assert_eq!(join(last).ticket.0, ConnectKind::AfterTimeout);
    join(last).finish(Useful);
    assert_eq!(join(last).ticket.0, ConnectKind::NewSession);
    drop(held);
    assert_eq!(limit.get(), 16);
    drop(queue);
    assert_eq!(limit.get(), 0);
}

/// For example, a middleware refuses some clients before their calls reach the workers.
#[tokio::test(start_paused = true)]
async fn a_crowd_gets_in_even_if_quick_refusals_overtake_the_calls_of_an_overloaded_handler() {
    for (workers, call_ms, refusal_gap_ms) in [(4, 200, 500), (4, 1000, 5000), (1, 1000, 20_000)] {
        let handler = Handler::new(workers, call_ms, 100);
        let refusals = async {
            loop {
                sleep(Duration::from_millis(refusal_gap_ms)).await;
                let account = account("hub0", "refused");
                let mut turn = handler.queue.join(account, ConnectKind::NewSession);
                turn.wait().await;
                turn.finish(Useful);
            }
        };
        tokio::select! {
            (calls, _) = let_in(&handler, 400, 1, 30) => assert!(calls <= 3 * 400, "{workers}: {calls}"),
            () = refusals => {}
        }
    }
}
