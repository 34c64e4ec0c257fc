//! The group clock, against which TTLs are measured. The leader advances it with its monotonic clock and slews it
//! toward the wall clock, which may be temporarily wrong. As long as no state depends on the group clock, it equals
//! the wall clock.
//!
//! All times are in milliseconds.

/// The clock runs at most 10% faster or slower while it approaches the wall clock.
const SLEW_DIVISOR: i64 = 10;
/// If the whole group appears to have been down for longer than this, the wall clock is assumed to be wrong.
const MAX_DOWNTIME: i64 = 30 * 24 * 3600 * 1000;
/// Wall clock jumps larger than this are logged.
const JUMP_WARNING: i64 = 1000;

/// One member's view of the group clock.
#[derive(Debug)]
pub struct GroupClock {
    /// The group clock minus the monotonic clock.
    offset: i64,
    /// The monotonic time of the last adjustment.
    slewed_at: i64,
    /// Whether this member has been a leader or a follower since it started.
    synchronized: bool,
    /// The wall clock minus the monotonic clock, as of the last reading.
    wall_offset: Option<i64>,
}

impl GroupClock {
    /// Initializes the clock from the wall clock at startup.
    pub fn new(now: u64, wall_clock: u64) -> GroupClock {
        GroupClock {
            offset: wall_clock as i64 - now as i64,
            slewed_at: now as i64,
            synchronized: false,
            wall_offset: None,
        }
    }

    /// Adopts the clock of the leader's latest entry.
    pub fn follow(&mut self, now: u64, clock: u64) {
        (self.offset, self.slewed_at, self.synchronized) = (clock as i64 - now as i64, now as i64, true);
    }

    /// Caps the clock of a newly started candidate at the clock of a member that voted for it. Otherwise a single
    /// wall clock that is ahead would be mistaken for downtime, and keys would expire early.
    pub fn limit(&mut self, now: u64, voter_clock: u64) {
        if !self.synchronized {
            self.offset = self.offset.min((voter_clock as i64).saturating_sub(now as i64));
        }
    }

    /// Estimates the clock on a member that may not have applied all entries.
    pub fn estimate(&self, now: u64, applied: u64) -> u64 {
        now.saturating_add_signed(self.offset).max(applied)
    }

    /// Reads the clock on a leader that has caught up. `applied` is the clock of the last applied entry.
    /// `may_jump` means that no state depends on the clock.
    pub fn read(&mut self, now: u64, wall_clock: u64, applied: u64, may_jump: bool) -> u64 {
        let [now, wall_clock, applied] = [now, wall_clock, applied].map(|time| time as i64);
        let jump = wall_clock - now - self.wall_offset.replace(wall_clock - now).unwrap_or(wall_clock - now);
        if jump.abs() > JUMP_WARNING {
            let effect = if may_jump {
                "adjusting the group's clock to match, because nothing depends on it yet"
            } else {
                "TTLs follow the group's clock and are not affected"
            };
            log::warn!("the wall clock jumped by {} s; {effect}", jump / 1000);
        }
        if may_jump {
            (self.offset, self.slewed_at, self.synchronized) = (wall_clock - now, now, true);
            return wall_clock as u64;
        }
        let mut clock = (now + self.offset).max(applied);
        if !std::mem::replace(&mut self.synchronized, true) && clock - applied > MAX_DOWNTIME {
            log::warn!(
                "the wall clock indicates that this group was down for {} days; assuming that the clock is \
                 wrong and not counting that time against TTLs",
                (clock - applied) / (24 * 3600 * 1000)
            );
            clock = applied;
        }
        let step = (now - self.slewed_at) / SLEW_DIVISOR;
        if step > 0 {
            clock = (clock + (wall_clock - clock).clamp(-step, step)).max(applied);
            self.slewed_at = now;
        }
        self.offset = clock - now;
        clock as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3600 * 1000;
    const DAY: u64 = 24 * HOUR;
    /// The wall clock when the monotonic clock reads 0.
    const EPOCH: u64 = 1_700_000_000_000;

    /// Reads the clock every 100 ms with a wall clock that is off by `error`, and returns the last reading.
    fn advance(clock: &mut GroupClock, from: u64, until: u64, error: i64) -> u64 {
        let mut reading = 0;
        for now in (from..=until).step_by(100) {
            reading = clock.read(now, (EPOCH + now).saturating_add_signed(error), reading, false);
        }
        reading
    }

    #[test]
    fn brief_wall_clock_error_has_little_effect() {
        for error in [HOUR as i64, 400 * DAY as i64, -(EPOCH as i64)] {
            let mut clock = GroupClock::new(0, 0);
            clock.read(0, EPOCH, 0, true);
            let reading = advance(&mut clock, 100, 3000, error);
            assert!(reading.abs_diff(EPOCH + 3000) <= 300, "{error}: {}", reading.abs_diff(EPOCH + 3000));
            assert_eq!(
                advance(&mut clock, 3100, 10_000, 0),
                EPOCH + 10_000,
                "{error}: the clock has recovered"
            );
        }
    }

    #[test]
    fn new_leader_continues_the_group_clock() {
        let mut clock = GroupClock::new(0, EPOCH + 400 * DAY);
        clock.follow(5000, EPOCH);
        assert_eq!(clock.read(5050, EPOCH + 400 * DAY, EPOCH, false), EPOCH + 55);
        assert_eq!(
            clock.read(5050, EPOCH + 400 * DAY, EPOCH + 90, false),
            EPOCH + 90,
            "the clock never goes back"
        );
    }

    #[test]
    fn restarted_candidate_takes_the_earliest_clock_of_its_voters() {
        let mut clock = GroupClock::new(7, EPOCH + 20 * DAY);
        clock.limit(7, EPOCH + 900);
        clock.limit(7, EPOCH + DAY);
        assert_eq!(clock.read(7, EPOCH + 20 * DAY, EPOCH, false), EPOCH + 900);
    }

    #[test]
    fn downtime_counts_unless_it_is_implausible() {
        let stopped = |wall_clock: u64| GroupClock::new(7, wall_clock).read(7, wall_clock, EPOCH, false);
        assert_eq!(stopped(EPOCH + DAY), EPOCH + DAY);
        assert_eq!(stopped(EPOCH + 400 * DAY), EPOCH);
        assert_eq!(stopped(0), EPOCH, "a machine that boots in 1970");
    }
}
