//! The group clock, against which TTLs are measured.
//!
//! The group clock is the leader's wall clock minus an offset, which is logged with every entry. While wall clocks are
//! correct the offset stays the same, so the group clock advances exactly as the true time does, whatever crashes in
//! between. Monotonic clocks serve only to detect a wall clock that is wrong:
//!
//! - If the leader's wall clock jumps, the offset absorbs the jump.
//! - A new leader continues from the earliest reading that it knows of: its wall clock minus the logged offset, the
//!   clock in its predecessor's heartbeats and, if it has had no predecessor since it started, those of its voters.
//!   Time that is left out this way is never made up, so a wrong clock makes keys expire late rather than early.
//!
//! All times are in milliseconds.

/// A wall clock is followed as long as it agrees with the monotonic clock to within this margin.
const TOLERANCE: i64 = 500;
/// How far a new leader's wall clock may be ahead of its predecessor's heartbeats. Beyond this, the difference is left
/// out, although it may be only the delay of a heartbeat.
const TAKEOVER_TOLERANCE: i64 = 5;
/// How long a member may take to work off the heartbeats that queued up while it was paused.
const BACKLOG: u64 = 2000;
const DAY: i64 = 24 * 3600 * 1000;
/// If the whole group appears to have been down for longer than this, the wall clock is assumed to be wrong.
const MAX_DOWNTIME: i64 = 30 * DAY;

/// A reading of the group clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GroupTime {
    /// The group clock in milliseconds. It never decreases along the log, and is 0 before the first entry.
    pub clock: u64,
    /// How many milliseconds the leader's wall clock is ahead of the group clock.
    pub wall_offset: i64,
}

/// One member's view of the group clock. `now` is always a reading of the monotonic clock, and `logged` is the time of
/// the last applied entry.
#[derive(Debug)]
pub struct GroupClock {
    /// The group clock minus the monotonic clock.
    running: i64,
    /// The wall clock minus the monotonic clock, as of the last reading.
    wall: i64,
    /// Whether this member has been a leader or a follower since it started.
    synchronized: bool,
    /// Since when all heartbeats have been behind [`GroupClock::running`].
    behind_since: Option<u64>,
    /// This member's last reading as the leader.
    last: GroupTime,
    /// The term of that reading.
    last_term: u64,
}

impl GroupClock {
    /// Initializes the clock from the wall clock at startup.
    pub fn new(now: u64, wall_clock: u64) -> GroupClock {
        let wall = wall_clock as i64 - now as i64;
        GroupClock {
            running: wall,
            wall,
            synchronized: false,
            behind_since: None,
            last: GroupTime::default(),
            last_term: 0,
        }
    }

    /// Records a reading of the wall clock.
    pub fn observe_wall_clock(&mut self, now: u64, wall_clock: u64) {
        self.wall = wall_clock as i64 - now as i64;
    }

    /// Adopts the clock in a heartbeat of the leader, unless the heartbeat appears to have been delayed.
    pub fn follow(&mut self, now: u64, clock: u64) {
        let running = (clock as i64).saturating_sub(now as i64);
        let is_behind = self.synchronized && self.running.saturating_sub(running) > TOLERANCE;
        if !is_behind || now > *self.behind_since.get_or_insert(now) + BACKLOG {
            self.running = running;
            self.synchronized = true;
            self.behind_since = None;
        }
    }

    /// Caps the clock of a newly started candidate at the clock of a member that voted for it. Otherwise a single
    /// wall clock that is ahead would be mistaken for downtime.
    pub fn limit(&mut self, now: u64, voter_clock: u64) {
        if !self.synchronized {
            self.running = self.running.min((voter_clock as i64).saturating_sub(now as i64));
        }
    }

    /// Returns the clock from which this member would continue if it became the leader.
    pub fn estimate(&self, now: u64, logged: GroupTime) -> u64 {
        now.saturating_add_signed(self.running.min(self.wall - logged.wall_offset)).max(logged.clock)
    }

    /// Reads the clock on the leader of `term`, which must have applied all entries of earlier terms.
    pub fn read(&mut self, now: u64, term: u64, logged: GroupTime) -> GroupTime {
        // Within a term, the clock continues from the last reading. A new leader continues from the log.
        let is_same_term = self.last_term == term;
        let last = if is_same_term { self.last } else { logged };
        let expected =
            if is_same_term { now.saturating_add_signed(self.running) } else { self.take_over(now, logged) };
        let max_ahead = if is_same_term { TOLERANCE } else { TAKEOVER_TOLERANCE };

        // Follow the wall clock while it agrees. If it has jumped, the offset absorbs the jump, so that no TTL changes.
        let wall_clock = now as i64 + self.wall;
        let mut wall_offset = last.wall_offset;
        let error = wall_clock - wall_offset - expected as i64;
        if error.abs() > TOLERANCE {
            let seconds = error.abs() as f64 / 1000.0;
            let side = if error > 0 { "ahead of" } else { "behind" };
            log::warn!("the wall clock is {seconds:.1} s {side} the expected time; no TTL is shortened");
        }
        if !(-TOLERANCE..=max_ahead).contains(&error) {
            wall_offset += error;
        }
        let time = GroupTime { clock: (wall_clock - wall_offset).max(last.clock as i64) as u64, wall_offset };
        self.running = time.clock as i64 - now as i64;
        self.synchronized = true;
        self.last = time;
        self.last_term = term;
        time
    }

    fn take_over(&self, now: u64, logged: GroupTime) -> u64 {
        let clock = self.estimate(now, logged);
        let downtime = (clock - logged.clock) as i64;
        if self.synchronized || logged.clock == 0 || downtime <= MAX_DOWNTIME {
            return clock;
        }
        log::warn!(
            "the wall clock indicates that this group was down for {} days; assuming that the clock is wrong and \
             not counting that time against TTLs",
            downtime / DAY
        );
        logged.clock
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3600 * 1000;
    const DAY: u64 = 24 * HOUR;
    /// The true time when the monotonic clock reads 0.
    const EPOCH: u64 = 1_700_000_000_000;
    const LOGGED: GroupTime = GroupTime { clock: EPOCH, wall_offset: 0 };

    fn read(clock: &mut GroupClock, now: u64, wall_clock: u64) -> GroupTime {
        clock.observe_wall_clock(now, wall_clock);
        clock.read(now, 1, LOGGED)
    }

    #[test]
    fn offset_absorbs_a_jump_of_the_wall_clock() {
        for error in [HOUR as i64, 400 * DAY as i64, -(EPOCH as i64)] {
            let mut clock = GroupClock::new(0, EPOCH);
            read(&mut clock, 0, EPOCH);
            let wrong = read(&mut clock, 100, (EPOCH + 100).saturating_add_signed(error));
            assert_eq!(wrong, GroupTime { clock: EPOCH + 100, wall_offset: error });
            assert_eq!(read(&mut clock, 200, EPOCH + 200), GroupTime { clock: EPOCH + 200, wall_offset: 0 });
            assert_eq!(read(&mut clock, 201, EPOCH + 150).clock, EPOCH + 200, "the clock never goes back");
        }
    }

    #[test]
    fn new_leader_with_a_wrong_wall_clock_continues_from_the_last_heartbeat() {
        for error in [20, 400, 400 * DAY] {
            let mut clock = GroupClock::new(0, EPOCH + error);
            clock.follow(5000, EPOCH + 5000);
            assert_eq!(read(&mut clock, 5050, EPOCH + 5050 + error).clock, EPOCH + 5050);
            assert_eq!(read(&mut clock, 6000, EPOCH + 6000 + error).clock, EPOCH + 6000);
        }
    }

    #[test]
    fn time_that_was_left_out_is_never_made_up() {
        let mut clock = GroupClock::new(0, EPOCH);
        clock.follow(15_000, EPOCH);
        let first = read(&mut clock, 15_000, EPOCH + 15_000);
        assert_eq!(first, GroupTime { clock: EPOCH, wall_offset: 15_000 });
        assert_eq!(read(&mut clock, 35_000, EPOCH + 35_000).clock, EPOCH + 20_000);
        let restarted = GroupClock::new(7, EPOCH + 45_000).read(7, 2, first);
        assert_eq!(restarted.clock, EPOCH + 30_000);
    }

    #[test]
    fn heartbeat_that_waited_for_a_paused_member_does_not_set_its_clock_back() {
        let mut clock = GroupClock::new(0, EPOCH);
        clock.follow(0, EPOCH);
        clock.follow(15_000, EPOCH + 100);
        assert_eq!(clock.estimate(15_000, LOGGED), EPOCH + 15_000);
        clock.follow(18_000, EPOCH + 3100);
        assert_eq!(clock.estimate(18_000, LOGGED), EPOCH + 3100, "the leader's clock really is behind");
    }

    #[test]
    fn restarted_candidate_takes_the_earliest_clock_of_its_voters() {
        let mut clock = GroupClock::new(7, EPOCH + 20 * DAY);
        clock.limit(7, EPOCH + 900);
        clock.limit(7, EPOCH + DAY);
        assert_eq!(read(&mut clock, 7, EPOCH + 20 * DAY).clock, EPOCH + 900);
    }

    #[test]
    fn downtime_counts_unless_it_is_implausible() {
        let restarted = |wall_clock: u64| GroupClock::new(7, wall_clock).read(7, 1, LOGGED).clock;
        assert_eq!(restarted(EPOCH + DAY), EPOCH + DAY);
        assert_eq!(restarted(EPOCH + 400 * DAY), EPOCH);
        assert_eq!(restarted(0), EPOCH, "a machine that boots in 1970");
    }
}
