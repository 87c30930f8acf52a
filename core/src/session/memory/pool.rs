//! Pools: bounded resources that several parties share, such as memory, sessions or calls in flight (R9).
//!
//! Each entry of a pool is charged to the [`Account`] that caused it, until the entry is released. The pool's user
//! decides what a refusal means: an error, a wait, or the loss of an own entry.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::{Mutex, MutexGuard};

use super::account::{Account, HubId, Principal};
use super::ranking::Ranking;
use super::waiters::{Waiter, WaiterPlace, Waiters};

/// A bounded resource, and the amount of it that each account holds. The unit is up to the pool's user.
///
/// # Who is admitted
///
/// Two *leads* decide: how much more the largest account holds than the asking account would after its request, and
/// the same for the largest hub and the asking hub. A request is admitted if the pool would then hold at most its
/// capacity, plus a third of each lead. A lead counts only up to the capacity. If the greater lead exceeds the
/// capacity, the excess is subtracted from what the pool holds.
///
/// For example, with a capacity of 100 and two accounts in the only hub, so that the lead among hubs is 0:
///
/// | A holds | B asks for | A's lead | The pool would hold | Limit | Admitted |
/// |---|---|---|---|---|---|
/// | 100 | 10 | 90 | 110 | 100 + 30 | yes |
/// | 100 | 40 | 60 | 140 | 100 + 20 | no |
/// | 250 | 10 | 240, counted as 100 | 260, less the excess of 140 | 100 + 34 | yes |
///
/// # What follows from that
///
/// * One account may fill the pool. Nobody leads it, so it is then refused, and so are accounts of equal size.
/// * The less an account and its hub hold, the later it is refused. Invented user names hide a flood among the
///   accounts, but not among the hubs.
/// * A flood that overshoots the capacity through [`Pool::charge`] can't use up the reserve of the others.
/// * Apart from such overshoot, and one amount of [`Pool::acquire`], admissions bring an account to at most the
///   capacity, a hub to four thirds of it, and the pool to twice as much.
#[derive(Debug)]
pub struct Pool {
    capacity: AtomicUsize,
    /// Changes only while `holders` is locked.
    used: AtomicUsize,
    holders: Mutex<Holders>,
}

#[derive(Debug, Default)]
struct Holders {
    hubs: Ranking<(), HubId>,
    accounts: Ranking<(), Account>,
    /// The pool refuses the first waiter of each hub, so it is full while anybody waits.
    waiters: Waiters,
}

impl Pool {
    /// Creates an empty pool.
    pub fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self {
            capacity: AtomicUsize::new(capacity),
            used: AtomicUsize::new(0),
            holders: Mutex::default(),
        })
    }

    /// Returns the amount at which the pool is full.
    #[inline]
    pub fn capacity(&self) -> usize {
        self.capacity.load(Ordering::Relaxed)
    }

    /// Changes the capacity, and serves the waiters that the pool then admits.
    pub fn set_capacity(&self, capacity: usize) {
        if self.capacity.swap(capacity, Ordering::Relaxed) < capacity {
            self.serve_waiters(self.holders.lock());
        }
    }

    /// Returns the amount that all accounts hold together.
    #[inline]
    pub fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// Returns true if `account` may take `amount` more.
    #[inline]
    pub fn admits(&self, account: Account, amount: usize) -> bool {
        self.admits_within(self.capacity(), account, amount)
    }

    /// Like `admits`, as if the pool had this `capacity`.
    #[inline]
    pub fn admits_within(&self, capacity: usize, account: Account, amount: usize) -> bool {
        self.used().saturating_add(amount) <= capacity
            || self.decide(&self.holders.lock(), capacity, account, amount)
    }

    /// Charges `amount` to `account`, if the pool admits that.
    pub fn try_charge(self: &Arc<Self>, account: Account, amount: usize) -> Option<Charge> {
        let mut charge = self.charge(account, 0);
        charge.try_add(amount).then_some(charge)
    }

    /// Charges `amount` to `account` even if the pool is full, for something that can no longer be refused.
    pub fn charge(self: &Arc<Self>, account: Account, amount: usize) -> Charge {
        self.update(account, 0, amount);
        Charge {
            pool: Arc::clone(self),
            account,
            amount,
        }
    }

    /// Waits until the pool admits `account` to one more unit, and then charges all of `amount`. So no amount is
    /// too large to get its turn.
    ///
    /// Each release serves the waiters that the pool then admits, those of smaller hubs first.
    /// Within a hub the accounts take turns, each in the order of its calls. The caller must limit how many wait.
    ///
    /// # Cancel safety
    /// Dropping the future gives up its place, and passes on anything that it has been given.
    pub async fn acquire(self: &Arc<Self>, account: Account, amount: usize) -> Charge {
        let mut charge = self.charge(account, 0);
        let place = {
            let mut holders = self.holders.lock();
            if self.decide(&holders, self.capacity(), account, 1) {
                self.update_locked(&mut holders, account, 0, amount);
                charge.amount = amount;
                return charge;
            }
            holders.waiters.push(account, amount)
        };
        let guard = PlaceGuard {
            place,
            charge: &mut charge,
            amount,
        };
        poll_fn(|context| self.holders.lock().waiters.poll_removed(place, context)).await;
        drop(guard);
        charge
    }

    /// Returns the amount to which the largest hubs must shrink so that `amount` is freed, and those hubs.
    pub(super) fn level_that_frees(&self, amount: usize) -> (usize, Vec<HubId>) {
        let mut hubs = Vec::new();
        let mut sum = 0;
        let mut level = 0;
        for (hub, held) in self.holders.lock().hubs.largest_first(()) {
            if held <= level {
                break;
            }
            hubs.push(hub);
            sum += held;
            level = sum.saturating_sub(amount) / hubs.len();
        }
        (level, hubs)
    }

    /// Applies the rule in the documentation of [`Pool`].
    fn decide(&self, holders: &Holders, capacity: usize, account: Account, amount: usize) -> bool {
        let used = self.used().saturating_add(amount);
        if used <= capacity {
            return true;
        }
        let hub_lead = lead_over(&holders.hubs, account.hub, amount);
        let account_lead = lead_over(&holders.accounts, account, amount);
        let reserve = (hub_lead.min(capacity) + account_lead.min(capacity)).div_ceil(3);
        let overshoot = hub_lead.max(account_lead).saturating_sub(capacity);
        used - overshoot <= capacity.saturating_add(reserve)
    }

    pub(super) fn update(&self, account: Account, from: usize, to: usize) {
        if from == to {
            return;
        }
        let mut holders = self.holders.lock();
        self.update_locked(&mut holders, account, from, to);
        if to < from && !holders.waiters.is_empty() {
            self.serve_waiters(holders);
        }
    }

    /// Charges the waiters that the pool admits now, and wakes them once it is unlocked.
    #[cold]
    fn serve_waiters(&self, mut holders: MutexGuard<'_, Holders>) {
        let mut wakers = Vec::new();
        while let Some(waiter) = self.take_admitted_waiter(&mut holders) {
            self.update_locked(&mut holders, waiter.account, 0, waiter.amount);
            wakers.push(waiter.waker);
        }
        drop(holders);
        for waker in wakers {
            waker.wake();
        }
    }

    fn take_admitted_waiter(&self, holders: &mut Holders) -> Option<Waiter> {
        let mut admitted = Vec::new();
        for front in holders.waiters.fronts() {
            for (&place, waiter) in front {
                let account = waiter.account;
                if self.decide(holders, self.capacity(), account, 1) {
                    admitted.push((holders.hubs.get((), account.hub), place.number, place));
                    break;
                }
                // If the pool refuses an account that holds nothing, it refuses all of that hub.
                if holders.accounts.get((), account) == 0 {
                    break;
                }
            }
        }
        let (.., place) = admitted.into_iter().min()?;
        holders.waiters.remove(place)
    }

    fn update_locked(&self, holders: &mut Holders, account: Account, from: usize, to: usize) {
        holders.hubs.update((), account.hub, from, to);
        holders.accounts.update((), account, from, to);
        self.used
            .fetch_add(to.wrapping_sub(from), Ordering::Relaxed);
    }
}

/// Returns how much more the largest holder has than `holder` would have with `amount` more, or else 0.
fn lead_over<K: Copy + Ord>(ranking: &Ranking<(), K>, holder: K, amount: usize) -> usize {
    let largest = ranking.largest(()).map_or(0, |(_, sum)| sum);
    let own = ranking.get((), holder).saturating_add(amount);
    largest.saturating_sub(own)
}

/// A place among a pool's waiters. When it is dropped, `charge` takes over `amount` if the place has been served.
struct PlaceGuard<'a> {
    place: WaiterPlace,
    charge: &'a mut Charge,
    amount: usize,
}

impl Drop for PlaceGuard<'_> {
    fn drop(&mut self) {
        let pool = &self.charge.pool;
        let mut holders = pool.holders.lock();
        if holders.waiters.remove(self.place).is_some() {
            // The pool may admit the waiter that was behind this one.
            pool.serve_waiters(holders);
        } else {
            self.charge.amount = self.amount;
        }
    }
}

/// An amount of a pool that one account holds until this is dropped.
#[derive(Debug)]
pub struct Charge {
    pool: Arc<Pool>,
    account: Account,
    amount: usize,
}

impl Charge {
    /// Returns the account that pays.
    pub fn account(&self) -> Account {
        self.account
    }

    /// Returns the charged amount.
    #[inline]
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// Replaces the amount, even if the pool is full.
    #[inline]
    pub fn set(&mut self, amount: usize) {
        self.pool.update(self.account, self.amount, amount);
        self.amount = amount;
    }

    /// Adds to the amount. Returns false, and changes nothing, unless the pool admits that.
    #[must_use]
    pub fn try_add(&mut self, amount: usize) -> bool {
        let pool = &self.pool;
        let mut holders = pool.holders.lock();
        if !pool.decide(&holders, pool.capacity(), self.account, amount) {
            return false;
        }
        pool.update_locked(&mut holders, self.account, 0, amount);
        self.amount += amount;
        true
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// The amounts that the principals of one hub hold in a table whose entries have no [`Charge`] of their own.
/// Once attached to a pool, they are charged to it until this is dropped.
#[derive(Debug, Default)]
pub struct Holdings {
    amounts: Ranking<(), Principal>,
    pool: Option<(Arc<Pool>, HubId)>,
}

impl Holdings {
    /// Charges the present and future amounts to their principals' accounts in `hub`. Call it only once.
    pub fn attach(&mut self, pool: &Arc<Pool>, hub: HubId) {
        for (&principal, amount) in self.amounts.iter() {
            pool.update(Account { hub, principal }, 0, amount);
        }
        self.pool = Some((Arc::clone(pool), hub));
    }

    /// Adds to the amount that `principal` holds.
    pub fn add(&mut self, principal: Principal, amount: usize) {
        self.update(principal, 0, amount);
    }

    /// Subtracts from the amount that `principal` holds.
    pub fn remove(&mut self, principal: Principal, amount: usize) {
        self.update(principal, amount, 0);
    }

    /// Returns the amount that `principal` holds.
    pub fn get(&self, principal: Principal) -> usize {
        self.amounts.get((), principal)
    }

    /// Returns the principal that holds the most, and its amount.
    pub fn largest(&self) -> Option<(Principal, usize)> {
        self.amounts.largest(())
    }

    fn update(&mut self, principal: Principal, from: usize, to: usize) {
        self.amounts.update((), principal, from, to);
        if let Some((ref pool, hub)) = self.pool {
            pool.update(Account { hub, principal }, from, to);
        }
    }
}

impl Drop for Holdings {
    fn drop(&mut self) {
        let Some((pool, hub)) = self.pool.take() else {
            return;
        };
        for (&principal, amount) in self.amounts.iter() {
            pool.update(Account { hub, principal }, amount, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::sync::atomic::AtomicBool;
    use std::task::{Context, Poll, Wake, Waker};

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn account(hub: u64, principal: u64) -> Account {
        Account {
            hub: HubId(hub),
            principal: Principal(principal),
        }
    }

    /// Charges one unit to each account in turn, until one is refused.
    fn fill(pool: &Arc<Pool>, accounts: impl Iterator<Item = Account>) -> Vec<Charge> {
        accounts
            .map_while(|account| pool.try_charge(account, 1))
            .collect()
    }

    fn one(hub: u64, principal: u64) -> impl Iterator<Item = Account> {
        std::iter::repeat(account(hub, principal))
    }

    fn invented(hub: u64) -> impl Iterator<Item = Account> {
        (100..).map(move |principal| account(hub, principal))
    }

    #[test]
    fn one_principal_may_fill_a_pool_and_is_then_the_only_one_refused() {
        let pool = Pool::new(200);
        let held = fill(&pool, one(1, 1));
        assert_eq!(held.len(), 200);
        assert!(pool.admits(account(1, 2), 50) && pool.admits(account(2, 1), 50));
        drop(held);
        assert_eq!(pool.used(), 0);
        assert_eq!(format!("{pool:?}"), format!("{:?}", Pool::new(200)));
    }

    #[test]
    fn equal_principals_get_exactly_the_capacity_and_other_hubs_the_reserve() {
        for capacity in [2, 50, 200] {
            let pool = Pool::new(capacity);
            let held = fill(&pool, invented(1));
            assert_eq!(held.len(), capacity);
            assert!(pool.admits(account(2, 100), 1));
        }
    }

    #[test]
    fn a_large_holder_is_served_beside_a_larger_one() {
        let pool = Pool::new(1_000);
        let _application = pool.charge(account(1, 1), 400);
        let _flood = fill(&pool, one(1, 2));
        assert!(pool.admits(account(1, 1), 50));
    }

    #[test]
    fn a_hub_of_small_principals_is_served_beside_one_principal_with_as_much() {
        let pool = Pool::new(200);
        let _users = fill(&pool, invented(1).take(100));
        let flood = fill(&pool, one(2, 1));
        assert_eq!(flood.len(), 100);
        assert!(pool.admits(account(1, 1), 1));
    }

    #[test]
    fn a_second_flood_leaves_room_and_the_reserve_is_the_limit() {
        let pool = Pool::new(10_000);
        let mut held = fill(&pool, one(1, 1));
        held.extend(fill(&pool, invented(2)));
        assert!(pool.admits(account(3, 1), 100));
        for hub in 3..100 {
            held.extend(fill(&pool, one(hub, 1)));
        }
        assert_eq!(pool.used(), 10_000 + 2 * 10_000 / 3);
    }

    #[test]
    fn a_holder_that_has_overshot_does_not_use_up_the_reserve() {
        let pool = Pool::new(1_000);
        let _flood = pool.charge(account(1, 1), 9_000);
        assert!(pool.admits(account(1, 2), 100) && pool.admits(account(2, 2), 100));
        assert!(!pool.admits(account(1, 1), 1));
    }

    #[test]
    fn a_flood_under_one_name_and_invented_ones_leaves_room_to_other_hubs() {
        let pool = Pool::new(240);
        let mut held = fill(&pool, one(1, 1));
        held.extend(fill(&pool, invented(1)));
        assert_eq!(pool.used(), 320);
        assert!(pool.admits(account(2, 1), 60));
        for hub in 2..200 {
            held.extend(fill(&pool, one(hub, 1).take(1)));
        }
        assert!((470..=480).contains(&pool.used()), "{}", pool.used());
    }

    #[test]
    fn a_hub_that_has_overshot_under_invented_names_does_not_use_up_the_reserve() {
        let pool = Pool::new(100);
        let _flood = Vec::from_iter(invented(1).take(900).map(|name| pool.charge(name, 1)));
        assert!(pool.admits(account(2, 1), 15) && !pool.admits(account(1, 1), 1));
    }

    /// Returns the sum of the charges whose accounts `is_counted` selects.
    fn sum(held: &[Charge], is_counted: impl Fn(Account) -> bool) -> usize {
        let counted = held.iter().filter(|charge| is_counted(charge.account()));
        counted.map(Charge::amount).sum()
    }

    /// Returns the amounts of the largest hub and of the largest account.
    fn largest(held: &[Charge]) -> (usize, usize) {
        let (mut hub, mut account) = (0, 0);
        for holder in held.iter().map(Charge::account) {
            hub = hub.max(sum(held, |other| other.hub == holder.hub));
            account = account.max(sum(held, |other| other == holder));
        }
        (hub, account)
    }

    /// The two sentences of [`Pool`], for the last of `held` as if it had been admitted.
    fn is_last_admitted(held: &[Charge], capacity: usize) -> bool {
        let (last, earlier) = held.split_last().unwrap();
        let asker = last.account();
        let (largest_hub, largest_account) = largest(earlier);
        let leads = [
            largest_hub.saturating_sub(sum(held, |other| other.hub == asker.hub)),
            largest_account.saturating_sub(sum(held, |other| other == asker)),
        ];
        let left_out = leads[0].max(leads[1]).saturating_sub(capacity);
        let thirds: usize = leads.iter().map(|lead| capacity.min(*lead)).sum();
        sum(held, |_| true) - left_out <= capacity + thirds.div_ceil(3)
    }

    /// Most requests come from a few accounts, so that leads grow.
    fn any_account() -> impl Strategy<Value = Account> {
        let number = || prop_oneof![Just(0), 0u64..6];
        (number(), number()).prop_map(|(hub, principal)| account(hub, principal))
    }

    proptest! {
        // The sums stay below 256, where a ranking is exact.
        #[test]
        fn the_pool_admits_whom_its_documentation_names(
            capacity in 1usize..60,
            requests in vec((any_account(), 0usize..7), 0..40),
        ) {
            let pool = Pool::new(capacity);
            let mut held = Vec::new();
            for (account, amount) in requests {
                let is_admitted = pool.admits(account, amount);
                held.push(pool.charge(account, amount));
                prop_assert_eq!(is_admitted, is_last_admitted(&held, capacity));
            }
        }

        #[test]
        fn admissions_stay_within_the_documented_bounds(
            capacity in 1usize..30,
            steps in vec((any_account(), 1usize..4, 0usize..100), 0..150),
        ) {
            let pool = Pool::new(capacity);
            let mut held = Vec::new();
            for (account, amount, released) in steps {
                held.extend(pool.try_charge(account, amount));
                let (largest_hub, largest_account) = largest(&held);
                prop_assert!(largest_account <= capacity);
                prop_assert!(largest_hub <= (4 * capacity).div_ceil(3));
                prop_assert!(pool.used() <= 2 * capacity);
                if released < held.len() {
                    held.swap_remove(released);
                }
            }
        }
    }

    /// A call of `acquire` for one unit, which is polled only when it has been woken.
    struct Call {
        account: Account,
        future: Pin<Box<dyn Future<Output = Charge>>>,
        is_woken: Arc<WakeFlag>,
        charge: Option<Charge>,
    }

    struct WakeFlag(AtomicBool);

    impl Wake for WakeFlag {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    impl Call {
        fn start(pool: &Arc<Pool>, account: Account) -> Self {
            let pool = Arc::clone(pool);
            let mut call = Self {
                account,
                future: Box::pin(async move { pool.acquire(account, 1).await }),
                is_woken: Arc::new(WakeFlag(AtomicBool::new(true))),
                charge: None,
            };
            call.is_served();
            call
        }

        fn is_served(&mut self) -> bool {
            if self.is_woken.0.swap(false, Ordering::Relaxed) {
                let waker = Waker::from(Arc::clone(&self.is_woken));
                let mut context = Context::from_waker(&waker);
                if let Poll::Ready(charge) = self.future.as_mut().poll(&mut context) {
                    self.charge = Some(charge);
                }
            }
            self.charge.is_some()
        }
    }

    #[test]
    fn the_accounts_of_a_hub_take_turns_each_in_the_order_of_its_calls() {
        let pool = Pool::new(1);
        let principals = [1, 1, 1, 1, 1, 2, 2];
        let calls = principals.map(|principal| Call::start(&pool, account(1, principal)));
        let mut calls = Vec::from_iter(calls.into_iter().enumerate());
        let mut order = Vec::new();
        while let Some(index) = calls.iter_mut().position(|(_, call)| call.is_served()) {
            assert_eq!(pool.used(), 1);
            order.push(calls.remove(index).0);
        }
        assert_eq!(order, [0, 1, 2, 5, 3, 6, 4]);
    }

    #[test]
    fn a_waiter_is_not_held_up_by_that_of_a_larger_hub() {
        let pool = Pool::new(4);
        let _stalled = fill(&pool, one(1, 1));
        let mut refused = Call::start(&pool, account(1, 1));
        let reserve = fill(&pool, (2..).map(|hub| account(hub, 1)));
        let mut bystander = Call::start(&pool, account(99, 1));
        assert!(!bystander.is_served());
        drop(reserve);
        assert!(bystander.is_served() && !refused.is_served());
    }

    #[test]
    fn a_waiter_is_not_held_up_by_that_of_a_larger_account() {
        let pool = Pool::new(4);
        let _stalled = fill(&pool, one(1, 1));
        let mut refused = Call::start(&pool, account(1, 1));
        let reserve = fill(&pool, (2..).map(|principal| account(1, principal)));
        let mut bystander = Call::start(&pool, account(1, 99));
        assert!(!bystander.is_served());
        drop(reserve);
        assert!(bystander.is_served() && !refused.is_served());
    }

    #[test]
    fn a_higher_capacity_serves_waiters() {
        let pool = Pool::new(1);
        let mut calls = [(); 3].map(|()| Call::start(&pool, account(1, 1)));
        pool.set_capacity(2);
        assert_eq!(calls.each_mut().map(Call::is_served), [true, true, false]);
    }

    #[test]
    fn a_cancelled_waiter_passes_on_its_place_and_what_it_was_given() {
        let pool = Pool::new(1);
        let [holder, waiting, given, mut last] =
            [(); 4].map(|()| Call::start(&pool, account(1, 1)));
        drop(waiting);
        drop(holder);
        assert!(!last.is_served());
        drop(given);
        assert!(last.is_served());
        drop(last);
        assert_eq!(pool.used(), 0);
    }

    proptest! {
        #[test]
        fn no_wakeup_is_lost_whichever_calls_end(
            capacity in 1usize..8,
            steps in vec((any_account(), 0usize..30), 0..80),
        ) {
            let pool = Pool::new(capacity);
            let mut calls = Vec::new();
            for (account, ended) in steps {
                calls.push(Call::start(&pool, account));
                if ended < calls.len() {
                    calls.remove(ended);
                }
                let mut served = 0;
                let mut is_any_refused = std::collections::BTreeMap::new();
                for call in &mut calls {
                    if call.is_served() {
                        served += 1;
                    } else {
                        let is_refused = !pool.admits(call.account, 1);
                        *is_any_refused.entry(call.account.hub).or_insert(false) |= is_refused;
                    }
                }
                prop_assert_eq!(pool.used(), served);
                prop_assert!(served <= 2 * capacity);
                prop_assert!(is_any_refused.values().all(|is_refused| *is_refused));
            }
            drop(calls);
            prop_assert!(pool.used() == 0 && pool.holders.lock().waiters.is_empty());
        }
    }

    #[test]
    fn holdings_are_charged_from_their_attachment_until_they_are_dropped() {
        let pool = Pool::new(100);
        let mut holdings = Holdings::default();
        holdings.add(Principal(1), 90);
        holdings.attach(&pool, HubId(1));
        holdings.add(Principal(2), 30);
        holdings.remove(Principal(1), 10);
        assert_eq!(holdings.largest(), Some((Principal(1), 80)));
        assert!(!pool.admits(account(1, 1), 1) && pool.admits(account(1, 2), 1));
        drop(holdings);
        assert_eq!(pool.used(), 0);
    }
}
