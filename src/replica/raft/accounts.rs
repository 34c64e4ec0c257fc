//! Divides a leader's time among the applications that write to its group. No I/O.
//!
//! Each [`Account`] pays for the evaluation of its requests, and for applying their effects. That adds to its
//! *debt*. The passing time repays the debts in equal shares, as in generalized processor sharing (Parekh and
//! Gallager, 1993). An account whose debt exceeds [`ALLOWANCE_US`] is *overdrawn*, and its requests wait.
//!
//! The debt from long transactions holds back only further long transactions, and gets at least half of each
//! repayment. It can take a minute to repay, and the application must be able to renew its locks meanwhile.
//!
//! An account that waits for another's long transaction keeps its share of that time as *credit* for its batches.
//! Otherwise it would get a share only of the gaps between long transactions.
//!
//! A fair queue alone is not enough. Most clients wait for each reply before they write again, so they would
//! get one request for every batch or long transaction of a busy neighbor. An account therefore *competes*
//! not only while it has requests, but also for [`RESERVED_MS`] after each reply, and the leader stays idle
//! for one share of that time. A client that writes again at once keeps its share, and one that writes ten
//! times a second reserves a small part of the time. The latter is protected by short batches, for as long as
//! it has written recently.
//!
//! If all competing accounts are overdrawn, debt is forgiven until one is not. An application that is alone
//! therefore never waits.

use crate::replica::machine::Account;
use std::collections::BTreeMap;

/// The debt up to which an account does not wait. It covers ordinary bursts.
const ALLOWANCE_US: u64 = 10_000;
/// The others take short turns for this many milliseconds after the last request of an account's client.
const RECENT_MS: u64 = 250;
/// An account competes for this many milliseconds after a reply, so that its client has time to send the next request.
const RESERVED_MS: u64 = 15;
/// An account whose requests have not moved for this many milliseconds could use a whole share.
const STARVED_MS: u64 = 5;
/// Reports average over about this many milliseconds.
const REPORT_WINDOW_MS: f64 = 5000.0;
/// The account that takes the most time holds others up if it has been overdrawn beside them for this
/// fraction of the time.
const HOLDING_UP_FRACTION: f64 = 0.2;

/// How much of its leader's time an account has recently used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimeShare {
    pub account: Account,
    /// From 1 to 100.
    pub percent: u8,
    /// Whether it takes the most time, and wants more than its share while others are writing.
    pub holds_up_others: bool,
}

#[derive(Debug, Clone, Copy, Default)]
struct Balance {
    /// The debt from batches, and that from long transactions.
    short_debt_us: u64,
    long_debt_us: u64,
    /// What its batches may cost before they add to its debt. It lapses once the account stops competing.
    credit_us: u64,
    /// The number of its queued requests.
    waiting: usize,
    /// When one of them last left the queue, or when the first arrived.
    waiting_since: u64,
    /// The end of [`RECENT_MS`].
    active_until: u64,
    /// The end of [`RESERVED_MS`].
    reserved_until: u64,
    /// Whether a client's request is in the batch that is being evaluated.
    is_in_batch: bool,
    is_live: bool,
    /// The time that it was charged, and the time for which it was overdrawn beside others, since the last report.
    charged_us: u64,
    overdrawn_us: u64,
}

impl Balance {
    fn debt_us(&self) -> u64 {
        self.short_debt_us + self.long_debt_us
    }

    fn is_overdrawn(&self) -> bool {
        self.debt_us() > ALLOWANCE_US
    }

    fn repay(&mut self, amount_us: u64) {
        let for_long_us = self.long_debt_us.min(amount_us / 2);
        let for_short_us = self.short_debt_us.min(amount_us - for_long_us);
        self.short_debt_us -= for_short_us;
        self.long_debt_us = self.long_debt_us.saturating_sub(amount_us - for_short_us);
    }

    fn competes(&self, now: u64) -> bool {
        self.is_overdrawn() || self.waiting > 0 || self.is_in_batch || now < self.reserved_until
    }

    fn wants_whole_share(&self, now: u64) -> bool {
        self.is_overdrawn() || self.waiting > 0 && now >= self.waiting_since + STARVED_MS
    }
}

/// The moving averages of an account, as fractions of the time.
#[derive(Debug, Clone, Copy, Default)]
struct Usage {
    charged: f64,
    overdrawn: f64,
}

/// The accounts of one leader. Times without a unit are milliseconds of the monotonic clock.
#[derive(Debug)]
pub struct Accounts {
    balances: Box<[Balance; 256]>,
    /// The accounts that have debt or queued requests, or that have written recently.
    live: Vec<Account>,
    /// The account whose long transaction is running. It pays as the time passes.
    running: Option<Account>,
    max_debt_us: u64,
    now: u64,
    /// How long the last entry took to commit.
    pub commit_latency: u64,
    usage: BTreeMap<Account, Usage>,
    reported_at: u64,
}

impl Default for Accounts {
    fn default() -> Accounts {
        Accounts {
            balances: Box::new([Balance::default(); 256]),
            live: Vec::new(),
            running: None,
            max_debt_us: 0,
            now: 0,
            commit_latency: 0,
            usage: BTreeMap::new(),
            reported_at: 0,
        }
    }
}

impl Accounts {
    fn balance(&self, account: Account) -> &Balance {
        &self.balances[usize::from(account.0)]
    }

    fn balance_mut(&mut self, account: Account) -> &mut Balance {
        &mut self.balances[usize::from(account.0)]
    }

    fn open(&mut self, account: Account) -> &mut Balance {
        if !std::mem::replace(&mut self.balance_mut(account).is_live, true) {
            self.live.push(account);
        }
        self.balance_mut(account)
    }

    /// Whether the long transactions of `account` have to wait, or else its other requests.
    pub fn must_wait(&self, account: Account, is_long: bool) -> bool {
        let balance = self.balance(account);
        if is_long { balance.is_overdrawn() } else { balance.short_debt_us > ALLOWANCE_US }
    }

    /// Whether any request may be waiting for its account.
    pub fn is_holding_back(&self) -> bool {
        let mut balances = self.live.iter().map(|account| self.balance(*account));
        balances.any(|balance| balance.is_overdrawn() && balance.waiting > 0)
    }

    /// Whether several accounts share the time.
    pub fn is_contended(&self) -> bool {
        self.live.len() > 1
    }

    /// Whether a batch that has cost this much should end, so that the next request of a neighbor does not
    /// wait for long.
    pub fn ends_batch(&self, cost_us: u64) -> bool {
        self.is_contended() && cost_us > ALLOWANCE_US
    }

    /// Records that a request has joined the queue.
    pub fn enqueue(&mut self, account: Account, now: u64) {
        let balance = self.open(account);
        if balance.waiting == 0 {
            balance.waiting_since = now;
        }
        balance.waiting += 1;
    }

    /// Records that a request has left the queue. A client is likely to send another, whereas cleanup reserves no time.
    pub fn dequeue(&mut self, account: Account, is_from_client: bool) {
        let now = self.now;
        let balance = self.balance_mut(account);
        balance.waiting -= 1;
        balance.waiting_since = now;
        if is_from_client {
            balance.active_until = balance.active_until.max(now + RECENT_MS);
            balance.is_in_batch = true;
        }
    }

    /// Charges `account` for a request in a batch.
    #[inline]
    pub fn charge(&mut self, account: Account, cost_us: u64) {
        let max_debt_us = self.max_debt_us;
        let balance = self.open(account);
        let covered_us = balance.credit_us.min(cost_us);
        balance.credit_us -= covered_us;
        balance.short_debt_us = (balance.short_debt_us + cost_us - covered_us).min(max_debt_us);
        balance.charged_us += cost_us;
        if balance.is_overdrawn() {
            self.forgive();
        }
    }

    fn charge_long(&mut self, account: Account, cost_us: u64) {
        let max_debt_us = self.max_debt_us;
        let balance = self.open(account);
        balance.long_debt_us = (balance.long_debt_us + cost_us).min(max_debt_us);
        balance.charged_us += cost_us;
        self.forgive();
    }

    /// Makes `account` pay for all time until [`Accounts::end_long`].
    pub fn begin_long(&mut self, account: Account) {
        self.running = Some(account);
        // No short batch protects a neighbor from this, however rarely that writes.
        for account in &self.live {
            let balance = &mut self.balances[usize::from(account.0)];
            balance.reserved_until = balance.reserved_until.max(balance.active_until);
        }
    }

    /// Ends the long transaction that began at `started`, and charges `price_us` for its effects.
    pub fn end_long(&mut self, started: u64, price_us: u64) {
        let Some(payer) = self.running.take() else { return };
        self.charge_long(payer, price_us);
        // Otherwise a neighbor that pauses between its writes would have to wait for the next long
        // transaction each time.
        let until = self.now + self.now.saturating_sub(started);
        for account in self.live.iter().filter(|account| **account != payer) {
            let balance = &mut self.balances[usize::from(account.0)];
            balance.active_until = balance.active_until.max(until);
            balance.reserved_until = balance.reserved_until.max(until);
        }
    }

    /// Repays the debts with the time since the last call. No debt exceeds the time of the longest
    /// transaction, so a pause of the process is not held against whoever was running.
    pub fn advance(&mut self, now: u64, longest_transaction_us: u64) {
        self.max_debt_us = longest_transaction_us.saturating_add(ALLOWANCE_US);
        let elapsed_us = 1000 * now.saturating_sub(self.now);
        if elapsed_us == 0 {
            return;
        }
        self.now = now;
        if let Some(account) = self.running {
            self.charge_long(account, elapsed_us);
        }

        // The last batch has been evaluated, so its replies follow after one commit.
        let reserved_until = now + RECENT_MS.min(self.commit_latency + RESERVED_MS);
        for account in &self.live {
            let balance = &mut self.balances[usize::from(account.0)];
            if std::mem::take(&mut balance.is_in_batch) {
                balance.reserved_until = balance.reserved_until.max(reserved_until);
            }
        }

        // The accounts that need little have one share among them, but each may use that much.
        let busy = self.competitors().filter(|balance| balance.wants_whole_share(now)).count();
        let shares = (busy.max(1) + 1).min(self.competitors().count()).max(1);
        let repayment_us = elapsed_us / shares as u64;
        let is_contended = self.is_contended();
        self.live.retain(|account| {
            let balance = &mut self.balances[usize::from(account.0)];
            if is_contended && balance.is_overdrawn() {
                balance.overdrawn_us += elapsed_us;
            }
            if !balance.competes(now) {
                balance.credit_us = 0;
            } else if balance.waiting > 0 && self.running.is_some_and(|payer| payer != *account) {
                let surplus_us = repayment_us.saturating_sub(balance.debt_us());
                balance.credit_us = (balance.credit_us + surplus_us).min(self.max_debt_us);
            }
            balance.repay(repayment_us);
            balance.is_live = balance.debt_us() > 0 || balance.competes(now) || now < balance.active_until;
            balance.is_live
        });
        self.forgive();
    }

    fn competitors(&self) -> impl Iterator<Item = &Balance> {
        self.live.iter().map(|account| self.balance(*account)).filter(|balance| balance.competes(self.now))
    }

    /// Lowers all debts equally if all competitors are overdrawn, because nobody would gain from an idle leader.
    fn forgive(&mut self) {
        let least_us = self.competitors().map(Balance::debt_us).min().unwrap_or(0);
        let excess_us = least_us.saturating_sub(ALLOWANCE_US);
        for account in &self.live {
            self.balances[usize::from(account.0)].repay(excess_us);
        }
    }

    /// Returns the shares of the last few seconds. Call it several times a second.
    pub fn report(&mut self, now: u64) -> Vec<TimeShare> {
        let elapsed_ms = now.saturating_sub(std::mem::replace(&mut self.reported_at, now)) as f64;
        let decay = (-elapsed_ms / REPORT_WINDOW_MS).exp();
        self.usage.retain(|_, usage| {
            usage.charged *= decay;
            usage.overdrawn *= decay;
            usage.charged > 1e-6
        });
        for (number, balance) in (0..=u8::MAX).zip(self.balances.iter_mut()) {
            if balance.charged_us > 0 || balance.overdrawn_us > 0 {
                let usage = self.usage.entry(Account(number)).or_default();
                usage.charged += std::mem::take(&mut balance.charged_us) as f64 / 1000.0 / REPORT_WINDOW_MS;
                usage.overdrawn +=
                    std::mem::take(&mut balance.overdrawn_us) as f64 / 1000.0 / REPORT_WINDOW_MS;
            }
        }

        // Applying has a fixed price, so the charges can add up to more than the time that has passed.
        let total = self.usage.values().map(|usage| usage.charged).sum::<f64>().max(1.0);
        let most = self.usage.values().map(|usage| usage.charged).fold(0.0, f64::max);
        let mut shares = Vec::new();
        for (account, usage) in &self.usage {
            let percent = (100.0 * usage.charged / total).round() as u8;
            if percent > 0 {
                let holds_up_others = usage.charged >= most && usage.overdrawn >= HOLDING_UP_FRACTION;
                shares.push(TimeShare { account: *account, percent, holds_up_others });
            }
        }
        shares
    }
}
