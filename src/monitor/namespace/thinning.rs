//! Decides which automatic snapshots are kept as they age.
//!
//! They are created at most every ten seconds, and become sparser with age. All snapshots of the
//! last ten minutes are kept. Beyond that, the last one of each minute is kept for an hour, the
//! last one of each hour for a day, and the last one of each day for the length of the volume's
//! history.
//!
//! Each snapshot is created just before a change, and shows the period since the previous snapshot.
//! So a file that was untouched for months before its removal can be restored for as long as a file
//! that was created that day.

use okapifs_runtime::steady::Aging;

/// All snapshots are kept for this many seconds.
const ALL: i64 = 600;

const HOUR: i64 = 3600;
/// A day, in seconds.
pub(super) const DAY: i64 = 24 * HOUR;

/// Returns the indices of the snapshots that need not be kept. `made` has their creation times in
/// seconds, in log order. `run_s` gives the cluster's running time since the snapshot with an index,
/// which limits its age.
pub(super) fn superfluous(
    made: &[i64],
    (ages, run_s): (Aging, impl Fn(usize) -> i64),
    days: u32,
) -> Vec<usize> {
    let ages = in_order(made, ages);
    let steps = [(60, HOUR), (HOUR, DAY), (DAY, i64::from(days).saturating_mul(DAY))];
    let is_kept = |index: &usize| {
        let (to, age) = (made[*index], ages[*index].min(run_s(*index)));
        // Another leader's clock may date the previous snapshot later. The start of this one's
        // period is then unknown.
        let before = index.checked_sub(1).map(|before| made[before]);
        let from = before.filter(|before| *before < to).unwrap_or(i64::MIN);
        // Keep it if its period includes the end of a minute, an hour or a day.
        let shows_an_end = |(step, kept_for): &(i64, i64)| {
            let end = (to - 1).div_euclid(*step) * step;
            end >= from && age < *kept_for
        };
        age < ALL || steps.iter().any(shows_an_end)
    };
    (0..made.len()).filter(|index| !is_kept(index)).collect()
}

/// Returns the age of each snapshot. Where a wrong clock contradicts the order of the log, the
/// order wins.
fn in_order(made: &[i64], clock: Aging) -> Vec<i64> {
    let mut ages: Vec<i64> = made.iter().map(|time| clock.of(*time)).collect();
    // A snapshot made while the clock was behind is no older than those before it.
    let mut oldest = i64::MAX;
    for index in (0..made.len()).filter(|index| !clock.is_future(made[*index])) {
        oldest = oldest.min(ages[index]);
        ages[index] = oldest;
    }
    // A snapshot made while the clock was ahead is no younger than the next one.
    for next in (1..made.len()).rev().filter(|next| clock.is_future(made[next - 1])) {
        ages[next - 1] = ages[next - 1].max(ages[next]);
    }
    ages
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::Timestamp;

    fn superfluous(made: &[i64], now: i64, days: u32) -> Vec<usize> {
        super::superfluous(made, (Aging::settled(now), |_| i64::MAX), days)
    }

    #[test]
    fn a_clock_that_has_just_jumped_ahead_costs_no_history() {
        let made = [DAY, 2 * DAY, 2 * DAY + HOUR, 2 * DAY + HOUR + 60];
        let ages = Aging { now: Timestamp { seconds: 90 * DAY, nanos: 0 }, steady_s: 3000 };
        assert_eq!(super::superfluous(&made, (ages, |_| i64::MAX), 30), [0; 0]);
    }

    #[test]
    fn a_clock_that_stays_ahead_costs_no_history() {
        let expired = |run_s| super::superfluous(&[DAY], (Aging::settled(90 * DAY), |_| run_s), 30);
        assert_eq!([expired(29 * DAY), expired(31 * DAY)], [vec![], vec![0]]);
    }

    #[test]
    fn a_snapshot_from_the_future_expires_with_the_next_one() {
        let made = [9000 * DAY, 100 * DAY];
        assert_eq!(superfluous(&made, 129 * DAY, 30), [0; 0]);
        assert_eq!(superfluous(&made, 131 * DAY, 30), [0, 1]);
    }

    #[test]
    fn a_snapshot_dated_1970_lasts_as_long_as_the_one_before_it() {
        let made = [100 * DAY, 5];
        assert_eq!(superfluous(&made, 129 * DAY, 30), [0; 0]);
        assert_eq!(superfluous(&made, 131 * DAY, 30), [0, 1]);
    }

    /// Simulates a snapshot every ten seconds for this many days, with thinning every minute.
    fn kept(days_of_work: i64, days: u32) -> Vec<i64> {
        let mut made: Vec<i64> = Vec::new();
        for second in (0..days_of_work * DAY).step_by(10) {
            made.push(second);
            if second % 60 == 0 {
                let gone = superfluous(&made, second, days);
                let mut index = 0..;
                made.retain(|_| !gone.contains(&index.next().expect("endless")));
            }
        }
        made
    }

    #[test]
    fn history_gets_sparser_with_its_age() {
        let now = 5 * DAY;
        let made = kept(5, 3);
        let older_than = |age: i64| made.iter().filter(|made| now - **made > age).count();
        assert!(made.len() < 160, "{}", made.len());
        assert!(older_than(ALL) < 100);
        assert!((20..=30).contains(&(older_than(HOUR) - older_than(DAY))));
        assert!((2..=3).contains(&older_than(DAY)));
    }

    #[test]
    fn a_clock_that_is_put_back_costs_no_history() {
        // Made every ten seconds; after an hour the clock is two hours behind.
        let (late, early) = ((0..360).map(|n| 7200 + n * 10), (0..360).map(|n| 3600 + n * 10));
        let mut made: Vec<i64> = late.collect();
        for second in early {
            made.push(second);
            let gone = superfluous(&made, second, 30);
            let mut index = 0..;
            made.retain(|_| !gone.contains(&index.next().expect("endless")));
        }
        let kept = made.iter().filter(|made| (3600..6600).contains(*made)).count();
        assert!(kept >= 40, "one a minute: {kept}");
    }

    #[test]
    fn a_long_lived_version_is_kept_for_the_full_period_after_its_removal() {
        // Nothing changed for two months, and then everything was removed.
        let made = [0, 60 * DAY];
        assert_eq!(superfluous(&made, 60 * DAY + 1, 30), [0]);
        assert_eq!(superfluous(&made, 60 * DAY + 29 * DAY, 30), [0]);
        assert_eq!(superfluous(&made, 60 * DAY + 31 * DAY, 30), [0, 1]);
    }

    #[test]
    fn the_state_before_the_latest_change_is_kept_as_long_as_any() {
        assert_eq!(superfluous(&[5], DAY, 1), [0; 0]);
        assert_eq!(superfluous(&[5], 2 * DAY, 1), [0]);
        assert_eq!(superfluous(&[], 0, 1), [0; 0]);
    }
}
