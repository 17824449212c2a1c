//! The time of day at which a schedule runs, in this machine's time zone.
//!
//! A schedule compares two readings of the wall clock, and never counts down. So it also holds
//! after a suspend, a boot or a correction of the clock.

use std::fmt::{self, Display};
use std::str::FromStr;

use jiff::Timestamp;
use jiff::civil::{Date, Time};
use jiff::tz::TimeZone;

use super::duration::DAY_S;
use super::{when, words};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TimeOfDay(Time);

impl TimeOfDay {
    /// Returns true if a run is due. The times are in seconds since 1970, and the period is a whole
    /// number of days. A run is also due if the last one is dated on a later day.
    pub fn is_due(self, last: i64, now: i64, every_s: u64) -> bool {
        self.is_due_in(&TimeZone::system(), last, now, every_s)
    }

    fn is_due_in(self, zone: &TimeZone, last: i64, now: i64, every_s: u64) -> bool {
        let days = || self.latest_day(zone, now)?.since(self.latest_day(zone, last)?);
        days()
            .ok()
            .and_then(|it| u64::try_from(it.get_days()).ok())
            .is_none_or(|days| days >= every_s / DAY_S)
    }

    /// Returns the last day on which this time has come. If daylight saving repeats the time, the
    /// first one counts. If it skips the time, the run is an hour later by the clock.
    fn latest_day(self, zone: &TimeZone, seconds: i64) -> Result<Date, jiff::Error> {
        let moment = Timestamp::from_second(seconds)?;
        let day = zone.to_datetime(moment).date();
        match zone.to_timestamp(day.to_datetime(self.0))? <= moment {
            true => Ok(day),
            false => day.yesterday(),
        }
    }
}

impl FromStr for TimeOfDay {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let time = when::time_of_day(&words::tidy(text).to_lowercase().replace(' ', ""));
        time.map(Self).ok_or_else(|| format!("{text:?} is not a time of day: write 02:00 or 11pm"))
    }
}

impl Display for TimeOfDay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.strftime(if self.0.second() == 0 { "%H:%M" } else { "%H:%M:%S" }).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_due(last: i64, now: i64, days: u64) -> bool {
        let (zone, at) = (TimeZone::get("Europe/Berlin").unwrap(), "2:30 AM".parse::<TimeOfDay>());
        at.unwrap().is_due_in(&zone, last, now, days * DAY_S)
    }

    fn seconds(time: &str) -> i64 {
        time.parse::<Timestamp>().unwrap().as_second()
    }

    #[test]
    fn there_is_one_run_a_night_when_daylight_saving_begins_and_ends() {
        for (start, expected) in [
            ("2027-03-26T12:00Z", ["27 01:30", "28 01:30", "29 00:30"]),
            ("2027-10-29T12:00Z", ["30 00:30", "31 00:30", "01 01:30"]),
        ] {
            let (mut last, mut runs) = (seconds(start), Vec::new());
            for now in (last..).step_by(600).take(3 * 24 * 6) {
                if is_due(last, now, 1) {
                    last = now;
                    runs.push(Timestamp::from_second(now).unwrap().strftime("%d %R").to_string());
                }
            }
            assert_eq!(runs, expected);
        }
    }

    #[test]
    fn a_missed_run_is_made_up_and_a_corrected_clock_delays_none() {
        let due = |now, days| is_due(seconds("2027-01-10T01:30Z"), seconds(now), days);
        assert!(!due("2027-01-11T01:29Z", 1) && due("2027-01-11T09:00Z", 1));
        assert!(!due("2027-01-16T09:00Z", 7) && due("2027-01-17T01:30Z", 7));
        assert!(due("2026-06-01T12:00Z", 1));
    }
}
