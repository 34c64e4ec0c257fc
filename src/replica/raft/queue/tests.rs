mod fairness;

use super::*;
use crate::replica::machine::Proposal;
use crate::replica::test_machine::{Reply, Request, TestMachine, put};

/// A batch with capacity for a number of cheap requests. A deletion is expensive and fills it.
struct Budget(usize);

impl Evaluator<TestMachine> for Budget {
    fn evaluate(&mut self, request: &Request, effort: Effort) -> Option<Reply> {
        self.0 = match (request, effort) {
            (Request::Delete(_), Effort::Light) => return None,
            (Request::Delete(_), Effort::Heavy) => 0,
            _ => self.0 - 1,
        };
        Some(Reply::Absent)
    }

    fn is_full(&self) -> bool {
        self.0 == 0
    }

    fn finish(self) -> Result<Proposal> {
        Ok(Proposal::default())
    }
}

type Queue = FairQueue<TestMachine>;

/// Returns whether the request was accepted.
fn push(queue: &mut Queue, ticket: Ticket, request: Request, class: RequestClass) -> bool {
    let mut rejected = Vec::new();
    queue.push(
        Queued {
            ticket: Some(ticket),
            request: request.into(),
            class,
            arrival: 0,
            deadline: 1000,
            abandoned_us: 0,
        },
        &mut rejected,
    );
    rejected.is_empty()
}

fn next_batch(queue: &mut Queue, capacity: usize) -> Vec<Ticket> {
    // Newly queued requests must not be rejected, even though the margin exceeds their timeouts.
    let cutoff = Cutoff { now: 0, term: 1, margin: 5000, min_deadline: 0, is_cancelled: &|_| false };
    let responses = queue.fill(&mut Budget(capacity), &cutoff, &|| 0, &mut Vec::new());
    responses.into_iter().flatten().map(|(ticket, _)| ticket).collect()
}

fn flow(flow: u64) -> RequestClass {
    RequestClass { tenant: Tenant(flow), ..RequestClass::default() }
}

#[test]
fn request_is_evaluated_only_in_the_term_that_it_names() {
    let mut queue = Queue::new(QueueLimits::default());
    for term in [1, 2] {
        push(&mut queue, term, put("A"), RequestClass { term: Some(term), ..flow(0) });
    }
    assert_eq!(next_batch(&mut queue, 9), [1]);
    assert_eq!(queue.len(), 0);
}

#[test]
fn flows_take_turns_across_batches() {
    let mut queue = Queue::new(QueueLimits::default());
    for ticket in [10, 11, 12, 13, 20, 21, 30] {
        push(&mut queue, ticket, put("A"), flow(ticket / 10));
    }
    assert_eq!(next_batch(&mut queue, 2), [10, 20]);
    assert_eq!(next_batch(&mut queue, 9), [30, 11, 21, 12, 13]);
}

/// Evaluates one request, which takes `duration_us`.
fn next_request(queue: &mut Queue, now: u64, duration_us: u64) -> Option<Ticket> {
    let cutoff = Cutoff { now, term: 1, margin: 0, min_deadline: 0, is_cancelled: &|_| false };
    let elapsed = std::cell::Cell::new(0);
    let responses = queue.fill(&mut Budget(1), &cutoff, &|| elapsed.replace(duration_us), &mut Vec::new());
    responses.map(|responses| responses[0].0)
}

#[test]
fn flows_get_equal_time_rather_than_equal_turns() {
    let mut queue = Queue::new(QueueLimits::default());
    for ticket in [10, 11, 20, 21, 22, 23] {
        push(&mut queue, ticket, put("A"), flow(ticket / 10));
    }
    let order = [1000, 400, 400, 400, 1, 1].map(|duration_us| next_request(&mut queue, 0, duration_us));
    assert_eq!(order, [10, 20, 21, 22, 11, 23].map(Some));
}

#[test]
fn flow_whose_requests_expire_is_still_charged_for_its_time() {
    let mut queue = Queue::new(QueueLimits::default());
    for ticket in [10, 11, 20] {
        push(&mut queue, ticket, put("A"), flow(ticket / 10));
    }
    assert_eq!(next_request(&mut queue, 0, 1000), Some(10));
    queue.expire(
        &Cutoff { now: 0, term: 1, margin: 0, min_deadline: 0, is_cancelled: &|ticket| ticket == 11 },
        &mut Vec::new(),
    );
    push(&mut queue, 12, put("A"), flow(1));
    assert_eq!(next_request(&mut queue, 0, 1), Some(20));
}

#[test]
fn cheap_and_expensive_requests_do_not_starve_each_other() {
    let mut queue = Queue::new(QueueLimits::default());
    for ticket in 100..200 {
        push(&mut queue, ticket, Request::Delete("A".into()), flow(0));
    }
    push(&mut queue, 0, put("A"), flow(0));
    assert_eq!(next_batch(&mut queue, 2), [0, 100]);
    for ticket in 1..10 {
        push(&mut queue, ticket, put("A"), flow(0));
    }
    let batches = [(); 4].map(|()| next_batch(&mut queue, 2));
    assert_eq!(batches, [vec![1, 2], vec![101], vec![3, 4], vec![102]]);
}

#[test]
fn exclusive_requests_run_alone_and_alternate_with_clients() {
    let mut queue = Queue::new(QueueLimits::default());
    let exclusive = RequestClass { exclusive: true, ..flow(0) };
    push(&mut queue, 1, put("A"), flow(0));
    push(&mut queue, 2, put("B"), exclusive);
    for ticket in [3, 4] {
        push(&mut queue, ticket, put("A"), RequestClass { internal: true, ..exclusive });
    }
    assert_eq!([(); 4].map(|()| next_batch(&mut queue, 9)), [[3], [1], [2], [4]]);
}

#[test]
fn large_requests_of_one_flow_do_not_crowd_out_others() {
    let mut queue = Queue::new(QueueLimits { max_heavy_bytes: 4 << 20, ..QueueLimits::default() });
    let mut accepts = |id, bytes| push(&mut queue, 1, put("A"), RequestClass { bytes, ..flow(id) });
    assert_eq!([1, 1, 1, 1, 0, 0].map(|id| accepts(id, 1 << 20)), [true, true, true, false, true, false]);
    assert!(accepts(1, 100));
}
