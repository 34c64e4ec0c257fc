//! The clock of a group, by which times to live are counted. Its leader moves it on by a clock of its machine that nobody sets, and
//! draws it gently toward the time of day, which may be wrong for a while. Where nothing goes by the group's clock, it is the
//! time of day.
//!
//! All times are in milliseconds.

/// Of the time that passes, one part in so many may be left out or added, to get nearer to the time of day.
const DRAWN: i64 = 10;
/// Nobody is believed to have stopped a whole group for longer than this: then the time of day is wrong.
const LONGEST_STOP: i64 = 30 * 24 * 3600 * 1000;
/// A time of day that jumps by more than this is told of.
const JUMP: i64 = 1000;

/// The clock of a group as one member knows it.
#[derive(Debug)]
pub struct GroupClock {
    /// By how much it is ahead of the machine's clock.
    ahead: i64,
    /// It was drawn until then, by the machine's clock.
    drawn: i64,
    /// Whether this member has led or followed since it was started.
    known: bool,
    /// By how much the time of day was ahead of the machine's clock.
    day: Option<i64>,
}

impl GroupClock {
    /// The clock at a start, when the machine's shows `now`; `day` is the time of day as far as it is to be believed.
    pub fn new(now: u64, day: u64) -> GroupClock {
        GroupClock { ahead: day as i64 - now as i64, drawn: now as i64, known: false, day: None }
    }

    /// Another member leads, and its clock showed `clock`.
    pub fn follow(&mut self, now: u64, clock: u64) {
        (self.ahead, self.drawn, self.known) = (clock as i64 - now as i64, now as i64, true);
    }

    /// What the clock shows as far as this member can tell, which has not applied everything yet.
    pub fn guess(&self, now: u64, applied: u64) -> u64 {
        now.saturating_add_signed(self.ahead).max(applied)
    }

    /// The clock of this member, which leads and has applied what others had committed. `applied` is what it showed at the last
    /// applied entry; `free` is true where nothing goes by it.
    pub fn read(&mut self, now: u64, day: u64, applied: u64, free: bool) -> u64 {
        let [now, day, applied] = [now, day, applied].map(|time| time as i64);
        let jump = day - now - self.day.replace(day - now).unwrap_or(day - now);
        if jump.abs() > JUMP {
            log::warn!(
                "the wall clock jumped by {} s; TTLs follow the group's clock and are not affected",
                jump / 1000
            );
        }
        if free {
            (self.ahead, self.drawn, self.known) = (day - now, now, true);
            return day as u64;
        }
        let mut clock = (now + self.ahead).max(applied);
        if !std::mem::replace(&mut self.known, true) && clock - applied > LONGEST_STOP {
            log::warn!(
                "the wall clock indicates that this group was down for {} days; assuming that the clock is \
                 wrong and not counting that time against TTLs",
                (clock - applied) / (24 * 3600 * 1000)
            );
            clock = applied;
        }
        let step = (now - self.drawn) / DRAWN;
        if step > 0 {
            clock = (clock + (day - clock).clamp(-step, step)).max(applied);
            self.drawn = now;
        }
        self.ahead = clock - now;
        clock as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3600 * 1000;
    const DAY: u64 = 24 * HOUR;
    /// The time of day when a machine's clock shows 0.
    const EPOCH: u64 = 1_700_000_000_000;

    /// What the clock shows after each 100 ms until `until`, where the time of day is wrong by `wrong`.
    fn go_on(clock: &mut GroupClock, from: u64, until: u64, wrong: i64) -> u64 {
        let mut shown = 0;
        for now in (from..=until).step_by(100) {
            shown = clock.read(now, (EPOCH + now).saturating_add_signed(wrong), shown, false);
        }
        shown
    }

    #[test]
    fn a_time_of_day_that_is_wrong_for_seconds_changes_little() {
        for wrong in [HOUR as i64, 400 * DAY as i64, -(EPOCH as i64)] {
            let mut clock = GroupClock::new(0, 0);
            clock.read(0, EPOCH, 0, true);
            let shown = go_on(&mut clock, 100, 3000, wrong);
            assert!(shown.abs_diff(EPOCH + 3000) <= 300, "{wrong}: {}", shown.abs_diff(EPOCH + 3000));
            assert_eq!(go_on(&mut clock, 3100, 10_000, 0), EPOCH + 10_000, "{wrong}: it is right again");
        }
    }

    #[test]
    fn who_begins_to_lead_goes_on_where_the_group_was() {
        let mut clock = GroupClock::new(0, EPOCH + 400 * DAY);
        clock.follow(5000, EPOCH);
        assert_eq!(clock.read(5050, EPOCH + 400 * DAY, EPOCH, false), EPOCH + 55);
        assert_eq!(clock.read(5050, EPOCH + 400 * DAY, EPOCH + 90, false), EPOCH + 90, "never back");
    }

    #[test]
    fn the_time_of_a_stop_counts_unless_it_is_absurd() {
        let stopped = |day: u64| GroupClock::new(7, day).read(7, day, EPOCH, false);
        assert_eq!(stopped(EPOCH + DAY), EPOCH + DAY);
        assert_eq!(stopped(EPOCH + 400 * DAY), EPOCH);
        assert_eq!(stopped(0), EPOCH, "a machine that begins in 1970");
    }
}
