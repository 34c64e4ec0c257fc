//! Injects random faults and heals them after a random delay.

use crate::slow::SlowFault;
use catstore_harness::net::LinkState;
use catstore_harness::test_env::CmdOutput;
use catstore_harness::{Fleet, Node, Rng, sleep_ms};
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// No new fault is injected while this many are active.
const MAX_ACTIVE_FAULTS: usize = 3;
const POLL_INTERVAL_MS: u64 = 20;

/// An active fault.
enum Fault {
    /// The node with this index was killed.
    Killed(usize),
    /// The node with this index was suspended with `SIGSTOP`.
    Stopped(usize),
    /// These links, as (source port, destination port), are impaired.
    Cut(Vec<(u16, u16)>),
    /// Disks are slow, or a node has little CPU time.
    Slow(SlowFault),
}

/// Tracks the active faults.
pub struct FaultInjector {
    rng: Rng,
    active: Vec<(Instant, Fault)>,
    starting: Vec<(usize, JoinHandle<Result<Node, CmdOutput>>)>,
    next: Instant,
    /// Number of injected faults by kind.
    pub counts: BTreeMap<String, u64>,
}

impl FaultInjector {
    pub fn new(rng: Rng) -> FaultInjector {
        let active = Vec::new();
        let starting = Vec::new();
        let counts = BTreeMap::new();
        FaultInjector { rng, active, starting, next: Instant::now(), counts }
    }

    /// Heals expired faults, checks for unexpected exits, and injects a new fault if one is due.
    pub fn step(&mut self, fleet: &mut Fleet) {
        let now = Instant::now();
        self.heal(fleet, |due| due <= now);
        self.collect_restarts(fleet, false);
        self.assert_no_exits(fleet);
        if now >= self.next && self.active.len() < MAX_ACTIVE_FAULTS {
            self.inject(fleet);
            self.next = now + Duration::from_millis(200 + self.rng.below(3000));
        }
        sleep_ms(POLL_INTERVAL_MS);
    }

    /// Heals all faults and waits for killed nodes to restart.
    pub fn heal_all(&mut self, fleet: &mut Fleet) {
        self.heal(fleet, |_| true);
        self.collect_restarts(fleet, true);
        self.assert_no_exits(fleet);
    }

    fn inject(&mut self, fleet: &mut Fleet) {
        let leader = fleet.try_leader();
        // Prefer the leader to the other servers.
        let node = match leader {
            Some(leader) if self.rng.below(10) < 3 => leader,
            _ => self.rng.below(fleet.members.len() as u64) as usize,
        };
        if !self.is_healthy(node) {
            return;
        }
        let role = if Some(node) == leader { "leader" } else { "follower" };
        match self.rng.below(25) {
            0..6 => {
                self.count(format!("{role} killed"));
                self.kill(fleet, node, 6000);
            }
            6..11 => {
                self.count(format!("{role} stopped"));
                fleet.members[node].signal(Signal::STOP);
                self.schedule_heal(10_000, Fault::Stopped(node));
            }
            11..19 => self.cut(fleet, node),
            19..24 => {
                let fault = SlowFault::throttle(&mut self.rng, fleet, node);
                self.count(fault.name());
                fault.begin(fleet);
                self.schedule_heal(10_000, Fault::Slow(fault));
            }
            _ => {
                self.count("all killed");
                for node in 0..fleet.ports().len() {
                    if self.is_healthy(node) {
                        self.kill(fleet, node, 1000);
                    }
                }
            }
        }
    }

    fn kill(&mut self, fleet: &mut Fleet, node: usize, max_ms: u64) {
        fleet.members[node].kill();
        self.schedule_heal(max_ms, Fault::Killed(node));
    }

    fn cut(&mut self, fleet: &Fleet, node: usize) {
        let ports = fleet.ports();
        let own_port = ports[node];
        let others: Vec<u16> = ports.iter().copied().filter(|port| *port != own_port).collect();
        let peer = others[self.rng.below(others.len() as u64) as usize];
        let to = |other: &u16| (own_port, *other);
        let from = |other: &u16| (*other, own_port);
        let (name, links): (_, Vec<(u16, u16)>) = match self.rng.below(6) {
            0 => ("one link cut one way", vec![(own_port, peer)]),
            1 => ("one link cut both ways", vec![(own_port, peer), (peer, own_port)]),
            2 => ("outbound links cut", others.iter().map(to).collect()),
            3 => ("inbound links cut", others.iter().map(from).collect()),
            _ => ("isolated", others.iter().map(to).chain(others.iter().map(from)).collect()),
        };
        self.count(name);
        let state = match self.rng.below(4) {
            0 => LinkState::Broken,
            1 => LinkState::Slow,
            _ => LinkState::Stalled,
        };
        self.count(format!("cut: {state:?}"));
        let net = fleet.net.as_ref().expect("fleet has proxies");
        for (from, to) in &links {
            net.set(*from, *to, state);
        }
        self.schedule_heal(8000, Fault::Cut(links));
    }

    /// Heals the faults that are due. Killed nodes restart on background threads.
    fn heal(&mut self, fleet: &mut Fleet, is_due: impl Fn(Instant) -> bool) {
        let (due, later): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.active).into_iter().partition(|(when, _)| is_due(*when));
        self.active = later;
        for (_, fault) in due {
            match fault {
                Fault::Killed(node) => {
                    let spec = fleet.members[node].spec.clone();
                    self.starting.push((node, std::thread::spawn(move || spec.try_spawn())));
                }
                Fault::Stopped(node) => fleet.members[node].signal(Signal::CONT),
                Fault::Slow(fault) => fault.end(fleet),
                Fault::Cut(links) => {
                    let net = fleet.net.as_ref().expect("fleet has proxies");
                    for (from, to) in links {
                        net.set(from, to, LinkState::Open);
                    }
                }
            }
        }
    }

    /// Returns restarted nodes to the fleet. If `wait` is set, blocks until all of them have started.
    fn collect_restarts(&mut self, fleet: &mut Fleet, wait: bool) {
        let (done, pending): (Vec<_>, Vec<_>) = std::mem::take(&mut self.starting)
            .into_iter()
            .partition(|(_, start)| wait || start.is_finished());
        self.starting = pending;
        for (node, start) in done {
            let started = start.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            let restarted = started.unwrap_or_else(|output| {
                panic!("node {node} failed to restart: exit code {}\n{}", output.code, output.stderr)
            });
            fleet.members[node] = restarted;
        }
    }

    fn assert_no_exits(&self, fleet: &mut Fleet) {
        for number in (0..fleet.ports().len()).filter(|number| self.is_healthy(*number)) {
            let node = &mut fleet.members[number];
            assert_eq!(node.exit_code(), None, "{:?} exited unexpectedly:\n{}", node.spec.args, node.log());
        }
    }

    /// Whether the node's process is expected to be running normally.
    fn is_healthy(&self, node: usize) -> bool {
        let affects_node =
            |fault: &Fault| matches!(fault, Fault::Killed(index) | Fault::Stopped(index) if *index == node);
        !self.active.iter().any(|(_, fault)| affects_node(fault))
            && !self.starting.iter().any(|(starting, _)| *starting == node)
    }

    fn schedule_heal(&mut self, max_ms: u64, fault: Fault) {
        let delay = Duration::from_millis(self.rng.below(max_ms));
        self.active.push((Instant::now() + delay, fault));
    }

    fn count(&mut self, kind: impl Into<String>) {
        *self.counts.entry(kind.into()).or_default() += 1;
    }
}
