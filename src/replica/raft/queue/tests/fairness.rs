//! Runs a leader's queue in simulated time, against random mixes of applications.

use super::super::*;
use crate::replica::machine::Proposal;
use crate::replica::test_machine::{Reply, Request, TestMachine};
use proptest::prelude::*;
use std::cell::Cell;

const DURATION_US: u64 = 120_000_000;
const TIMEOUT_MS: u64 = 4000;
const LIGHT_US: u64 = 10_000;
const HEAVY_US: u64 = 100_000;
const BATCH_US: u64 = 20_000;
const MAX_TRANSACTION_US: u64 = 10_000_000;

/// Its clients send the next request `pause_us` after each reply.
#[derive(Debug, Clone, Copy)]
struct Application {
    clients: u64,
    evaluation_us: u64,
    price_us: u64,
    pause_us: u64,
}

/// What an application has got.
#[derive(Debug, Clone, Copy, Default)]
struct Service {
    /// The leader's time, including that of abandoned attempts.
    time_us: u64,
    replies: u64,
}

/// Evaluates a request by advancing the clock. Its key is the index of its application.
struct Batch<'a> {
    applications: &'a [Application],
    services: &'a mut [Service],
    elapsed_us: &'a Cell<u64>,
    price_us: u64,
}

impl Evaluator<TestMachine> for Batch<'_> {
    fn evaluate(&mut self, request: &Request, effort: Effort) -> Option<Reply> {
        let Request::Delete(key) = request else { unreachable!() };
        let index: usize = key.parse().unwrap();
        let application = self.applications[index];
        let budget_us = match effort {
            Effort::Light => LIGHT_US,
            Effort::Heavy => HEAVY_US,
            Effort::Long => u64::MAX,
        };
        let spent_us = application.evaluation_us.min(budget_us);
        self.elapsed_us.set(self.elapsed_us.get() + spent_us);
        self.services[index].time_us += spent_us;
        if spent_us < application.evaluation_us {
            return None;
        }
        self.price_us += application.price_us;
        self.services[index].time_us += application.price_us;
        self.services[index].replies += 1;
        Some(Reply::Absent)
    }

    fn price_us(&self) -> u64 {
        self.price_us
    }

    fn is_full(&self) -> bool {
        self.elapsed_us.get() >= BATCH_US
    }

    fn finish(self) -> Result<Proposal> {
        Ok(Proposal::default())
    }
}

struct Leader {
    queue: FairQueue<TestMachine>,
    applications: Vec<Application>,
    services: Vec<Service>,
    /// When each client sends its next request, with the index of its application.
    arrivals: Vec<(u64, usize)>,
    now_us: u64,
    min_deadline: u64,
    /// For how long the leader has done nothing although requests were waiting.
    idle_us: u64,
    rejected: Responses<TestMachine>,
}

impl Leader {
    fn run(applications: &[Application]) -> Leader {
        let mut leader = Leader {
            queue: FairQueue::new(QueueLimits::default()),
            applications: applications.to_vec(),
            services: vec![Service::default(); applications.len()],
            arrivals: Vec::new(),
            now_us: 1000,
            min_deadline: 0,
            idle_us: 0,
            rejected: Vec::new(),
        };
        for (index, application) in applications.iter().enumerate() {
            leader.arrivals.extend((0..application.clients).map(|_| (0, index)));
        }
        while leader.now_us < DURATION_US {
            leader.step();
        }
        leader
    }

    /// Queues the requests that have arrived, and extends deadlines as a member does.
    fn receive(&mut self, is_busy: bool) {
        let now = self.now_us / 1000;
        for (_, index) in self.arrivals.extract_if(.., |(at, _)| *at <= self.now_us) {
            let account = Some(Account(index as u8));
            let class = RequestClass { tenant: Tenant(index as u64), account, ..RequestClass::default() };
            let request = Arc::new(Request::Delete(index.to_string()));
            let ticket = Some(index as u64);
            let deadline = now + TIMEOUT_MS;
            let queued = Queued { ticket, request, class, arrival: now, deadline, abandoned_us: 0 };
            self.queue.push(queued, &mut self.rejected);
        }
        self.queue.accounts.advance(now, MAX_TRANSACTION_US);
        if is_busy || self.queue.accounts.is_holding_back() {
            self.min_deadline = now + crate::replica::BUSY_GRACE_MS;
        }
    }

    fn step(&mut self) {
        self.receive(false);
        if !self.queue.is_ready() {
            self.now_us += 1000;
            self.idle_us += if self.queue.is_empty() { 0 } else { 1000 };
            return;
        }
        let now = self.now_us / 1000;
        let cutoff =
            Cutoff { now, term: 1, margin: 200, min_deadline: self.min_deadline, is_cancelled: &|_| false };
        let elapsed_us = &Cell::new(0);
        let mut batch =
            Batch { applications: &self.applications, services: &mut self.services, elapsed_us, price_us: 0 };
        let mut tickets = Vec::new();
        if let Some(long) = self.queue.pop_long(&cutoff, &mut self.rejected) {
            batch.evaluate(&long.request, Effort::Long);
            let price_us = batch.price_us;
            // The member goes on receiving requests at each tick.
            let end_us = self.now_us + elapsed_us.get();
            while self.now_us < end_us {
                self.now_us = end_us.min(self.now_us + 100_000);
                self.receive(true);
            }
            self.queue.charge_long(&long.class, now, self.now_us / 1000, price_us);
            self.now_us += price_us;
            tickets.extend(long.ticket);
        } else {
            let responses = self.queue.fill(&mut batch, &cutoff, &|| elapsed_us.get(), &mut self.rejected);
            self.now_us += elapsed_us.get() + batch.price_us;
            tickets.extend(responses.into_iter().flatten().map(|(ticket, _)| ticket));
        }
        for index in tickets.into_iter().map(|ticket| ticket as usize) {
            self.arrivals.push((self.now_us + self.applications[index].pause_us, index));
        }
    }
}

/// An application that always has a request waiting, of any cost from a pipeline to a long transaction.
fn busy_application() -> impl Strategy<Value = Application> {
    let evaluation_us = prop_oneof![1000..LIGHT_US, LIGHT_US..HEAVY_US, HEAVY_US..1_000_000];
    (1..6u64, evaluation_us, 0..10_000u64).prop_map(|(clients, evaluation_us, price_us)| Application {
        clients,
        evaluation_us,
        price_us,
        pause_us: 0,
    })
}

/// One client that wants 100 small writes a second.
const MODEST: Application = Application { clients: 1, evaluation_us: 50, price_us: 10, pause_us: 10_000 };

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn no_busy_application_gets_less_than_half_of_an_equal_share(
        busy in prop::collection::vec(busy_application(), 1..10),
        modest in 0..4usize,
    ) {
        let applications = [busy.clone(), vec![MODEST; modest]].concat();
        let leader = Leader::run(&applications);
        prop_assert!(leader.rejected.is_empty(), "{:?}", leader.rejected[0]);
        // The run may end with a transaction of a second, which the others have not yet made up for.
        let equal_share_us = (DURATION_US - 1_000_000) / applications.len() as u64;
        for service in &leader.services[..busy.len()] {
            prop_assert!(service.time_us >= equal_share_us / 2, "{:?}", leader.services);
        }
        // A modest client is served during the share that is kept for it.
        let wanted = DURATION_US / MODEST.pause_us;
        for service in &leader.services[busy.len()..] {
            prop_assert!(service.replies >= wanted / (busy.len() as u64 + 1) / 2, "{:?}", leader.services);
        }
    }

    #[test]
    fn application_that_is_alone_is_never_held_back(application in busy_application()) {
        let mut leader = Leader::run(&[application]);
        prop_assert_eq!(leader.idle_us, 0);
        prop_assert!(!leader.queue.accounts.report(DURATION_US / 1000)[0].holds_up_others);
    }
}

#[test]
fn small_writes_keep_their_share_of_the_time_that_long_transactions_take() {
    let long = Application { clients: 2, evaluation_us: 600_000, price_us: 0, pause_us: 0 };
    let leader = Leader::run(&[Application { evaluation_us: 1000, ..long }, long, long, long, long, MODEST]);
    assert!(leader.services[0].time_us >= DURATION_US / 6 * 2 / 3, "{:?}", leader.services);
}

#[test]
fn neighbor_that_writes_rarely_does_not_wait_for_a_long_transaction_each_time() {
    let scripts = Application { clients: 2, evaluation_us: 5_000_000, price_us: 0, pause_us: 0 };
    let mut leader = Leader::run(&[scripts, Application { pause_us: 1_000_000, ..MODEST }]);
    assert!(leader.services[1].replies >= DURATION_US / 1_000_000 * 2 / 5, "{:?}", leader.services);
    let shares = leader.queue.accounts.report(DURATION_US / 1000);
    assert!(shares[0].account == Account(0) && shares[0].holds_up_others, "{shares:?}");
}

#[test]
fn quiet_neighbor_takes_little_time_and_waits_for_short_batches() {
    let bulk = Application { clients: 50, evaluation_us: 200, price_us: 800, pause_us: 0 };
    let quiet = Application { pause_us: 100_000, ..MODEST };
    let leader = Leader::run(&[bulk, quiet]);
    assert!(leader.services[0].time_us >= DURATION_US / 100 * 85, "{:?}", leader.services);
    assert!(leader.services[1].replies >= DURATION_US / (quiet.pause_us + BATCH_US), "{:?}", leader.services);
}

#[test]
fn application_can_renew_its_locks_while_it_pays_for_a_long_transaction() {
    let mut accounts = Accounts::default();
    let neighbors = [1, 2, 3, 4, 5].map(Account);
    neighbors.iter().for_each(|neighbor| accounts.enqueue(*neighbor, 0));
    accounts.begin_long(Account(0));
    accounts.advance(9000, MAX_TRANSACTION_US);
    accounts.end_long(0, 0);
    for now in (9010..12_000).step_by(10) {
        accounts.advance(now, MAX_TRANSACTION_US);
        assert!(accounts.must_wait(Account(0), true) && !accounts.must_wait(Account(0), false));
        accounts.charge(Account(0), 500);
    }
}
