//! Parses times in the past, as people type them and as okapifs, `date`, `ls` and browsers print
//! them.
//!
//! The text is split into words, and each word is a time of day, a time zone, a weekday or part of
//! the date, so their order does not matter. Ambiguous text is rejected with a message that shows
//! both interpretations.

use std::time::{Duration, SystemTime};

use jiff::civil::{Date, Time, Weekday};
use jiff::tz::{Offset, TimeZone};
use jiff::{Timestamp, ToSpan, ZonedDateTime};

use super::{duration, words};
use okapifs_runtime::clock::{LOCAL_FORMAT, local};

const WEEKDAYS: &str = "monday tuesday wednesday thursday friday saturday sunday";
const MONTHS: &str =
    "january february march april may june july august september october november december";

/// Reads `14:05`, `1pm`, `yesterday`, `2 hours ago`, or a date with or without a time and a zone.
pub fn parse(text: &str) -> Result<SystemTime, String> {
    let now = ZonedDateTime::now();
    let time = read(text, &now)?;
    // `history` rounds times up to a second.
    if time > &now + 1.second() {
        return Err(format!(
            "{} is in the future: name an earlier time, or a snapshot from `ls .snapshot`",
            shown(&time)
        ));
    }
    time.timestamp().try_into().map_err(|error| format!("{text}: {error}"))
}

/// Converts seconds since 1970 to a time.
pub fn after_epoch(seconds: i64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.try_into().unwrap_or_default())
}

/// Formats seconds since 1970 as all commands print times: local, with the offset from UTC.
pub fn printed(seconds: i64) -> String {
    local(after_epoch(seconds))
}

fn shown(time: &ZonedDateTime) -> String {
    time.strftime(LOCAL_FORMAT).to_string()
}

fn read(typed: &str, now: &ZonedDateTime) -> Result<ZonedDateTime, String> {
    let text = words::tidy(typed).to_lowercase();
    let mut readings = match exact(&text, now) {
        Some(time) => vec![time],
        None => Parts::of(&text, now).map(|parts| parts.readings(now)).unwrap_or_default(),
    };
    readings.dedup();
    match readings.as_slice() {
        [] => Err(format!(
            "{typed:?} is not a time: write 14:05, 1pm, yesterday, \"2 hours ago\", 2026-12-20 or \"2026-12-20 18:00\""
        )),
        [only] => Ok(only.with_time_zone(now.time_zone().clone())),
        [one, .., other] => {
            Err(format!("{typed:?} is ambiguous: write {:?} or {:?}", shown(one), shown(other)))
        }
    }
}

/// Reads the forms that do not depend on a zone: a distance from now, RFC 3339, seconds since 1970.
fn exact(text: &str, now: &ZonedDateTime) -> Option<ZonedDateTime> {
    let distance = match text {
        "now" | "just now" => Some(0.seconds()),
        "yesterday" => Some(1.day()),
        _ => match text.strip_prefix("last ") {
            Some(unit) => duration::span(&format!("1 {unit}")),
            None => duration::span(text.strip_suffix(" ago").unwrap_or(text)),
        },
    };
    if let Some(distance) = distance {
        return now.checked_sub(distance).ok();
    }
    // Other lengths are more likely a date without separators, or a mistake.
    let seconds = Some(text.trim_start_matches('@')).filter(|digits| digits.len() == 10);
    let seconds = seconds.and_then(|digits| Timestamp::from_second(digits.parse().ok()?).ok());
    Some(seconds.or_else(|| text.parse().ok())?.to_zoned_datetime(now.time_zone().clone()))
}

/// The words of a time, sorted by their meaning.
#[derive(Default)]
struct Parts {
    date: Vec<String>,
    weekday: Option<Weekday>,
    /// "Last Monday" is never today.
    is_last: bool,
    time: Option<Time>,
    zone: Option<TimeZone>,
}

impl Parts {
    /// Returns `None` if a word makes no sense, or if there are two times of day.
    fn of(text: &str, now: &ZonedDateTime) -> Option<Self> {
        let mut parts = Self::default();
        for word in split(text) {
            let word = word.as_str();
            if let Some(zone) = zone(word, now) {
                // In `+0100 (CET)` the first is the more exact one.
                parts.zone.get_or_insert(zone);
            } else if let Some(time) = time_of_day(word) {
                parts.time.replace(time).is_none().then_some(())?;
            } else if let Some(index) = position(WEEKDAYS, word) {
                parts.weekday = Weekday::from_monday_zero_offset(index).ok();
            } else if let Some(index) = position(MONTHS, word) {
                parts.date.push(format!("m{}", index + 1));
            } else if word == "last" {
                parts.is_last = true;
            } else if !matches!(word, "at" | "on" | "of" | "the") {
                let day = ["st", "nd", "rd", "th"].iter().find_map(|end| word.strip_suffix(end));
                parts.date.push(day.unwrap_or(word).to_owned());
            }
        }
        (parts.time.is_some() || parts.weekday.is_some() || !parts.date.is_empty()).then_some(parts)
    }

    fn readings(&self, now: &ZonedDateTime) -> Vec<ZonedDateTime> {
        let zone = self.zone.as_ref().unwrap_or(now.time_zone());
        // When daylight saving time changes, an hour occurs twice or not at all.
        let both = |day: Date| {
            let local =
                zone.to_ambiguous_zoned_datetime(day.to_datetime(self.time.unwrap_or_default()));
            [local.clone().earlier(), local.later()]
        };
        let today = now.with_time_zone(zone.clone()).date();
        self.days(today).into_iter().flat_map(both).flatten().collect()
    }

    /// Returns the days that the date may mean.
    fn days(&self, today: Date) -> Vec<Date> {
        let date = self.date.join(" ");
        let written = |forms: &[&str], text: &str| -> Vec<Date> {
            let days = forms.iter().filter_map(|form| Date::strptime(form, text).ok());
            // Do not take a two-digit year for a year of the first century.
            days.filter(|day| day.year() >= 1970).collect()
        };
        match (date.as_str(), self.weekday) {
            ("", Some(weekday)) if self.is_last || weekday != today.weekday() => {
                today.nth_weekday(-1, weekday).into_iter().collect()
            }
            ("" | "today", _) => vec![today],
            ("yesterday", _) => today.yesterday().into_iter().collect(),
            _ => {
                let named = ["m%m %d %Y", "%d m%m %Y"];
                let numeric = ["%Y-%m-%d", "%Y/%m/%d", "%d.%m.%Y", "%d/%m/%Y", "%m/%d/%Y"];
                let mut days = written(&[&named[..], &numeric].concat(), &date);
                // Without a year it is the latest such day.
                let in_year = |year| written(&named, &format!("{date} {year}"));
                let mut recent = [today.year(), today.year() - 1].into_iter().flat_map(in_year);
                days.extend(recent.find(|day| *day <= today));
                days
            }
        }
    }
}

/// Splits into words so that a date, a time with its `am` or `pm`, and a zone are one word each.
fn split(text: &str) -> Vec<String> {
    let mut text = text.replace("a.m.", "am").replace("p.m.", "pm");
    match text.as_bytes() {
        [_, _, _, _, b'-', _, _, b'-', _, b'0'..=b'9', b't', ..] => text.replace_range(10..11, " "),
        // The name of an automatic snapshot: `2026-12-20_18.00.30Z`.
        [_, _, _, _, b'-', _, _, b'-', _, _, b'_', ..] => {
            text = text.replace('_', " ").replace('.', ":");
        }
        _ => {}
    }
    let mut words: Vec<String> = Vec::new();
    for word in text.split([' ', ',', '(', ')']).map(|word| word.trim_end_matches('.')) {
        let is_time = word.starts_with(|c: char| c.is_ascii_digit()) && word.contains(':');
        match (word.find(['+', '-', 'z', 'u']).filter(|_| is_time), words.last_mut()) {
            (Some(zone), _) => words.extend([&word[..zone], &word[zone..]].map(str::to_owned)),
            (None, Some(last)) if matches!(word, "am" | "pm") => last.push_str(word),
            _ if word.is_empty() => {}
            _ => words.push(word.to_owned()),
        }
    }
    words
}

/// Finds a name, or its first three letters or more, in a list.
fn position(names: &str, word: &str) -> Option<i8> {
    let index = names.split(' ').position(|name| word.len() >= 3 && name.starts_with(word))?;
    i8::try_from(index).ok()
}

pub(crate) fn time_of_day(word: &str) -> Option<Time> {
    let forms = ["%H:%M", "%H:%M:%S%.f", "%I%p", "%I:%M%p", "%I:%M:%S%p"];
    match word {
        "noon" => Time::new(12, 0, 0, 0).ok(),
        "midnight" => Some(Time::midnight()),
        _ => forms.iter().find_map(|form| Time::strptime(form, word).ok()),
    }
}

/// Reads `UTC`, an offset, `Europe/Berlin`, or an abbreviation of the local zone. Abbreviations of
/// other zones are not unique.
fn zone(word: &str, now: &ZonedDateTime) -> Option<TimeZone> {
    if matches!(word, "utc" | "gmt" | "z") {
        return Some(TimeZone::UTC);
    }
    let offset = word.trim_start_matches("utc").trim_start_matches("gmt");
    if let Some(digits) = offset.strip_prefix(['+', '-']) {
        let compact = || digits.split_at_checked(2).filter(|_| digits.len() == 4);
        let (hours, minutes) = digits.split_once(':').or_else(compact).unwrap_or((digits, "0"));
        let (hours, minutes) = (hours.parse::<u8>().ok()?, minutes.parse::<u8>().ok()?);
        let seconds = i32::from(hours) * 3600 + i32::from(minutes) * 60;
        let offset = Offset::from_seconds(if offset.starts_with('-') { -seconds } else { seconds });
        return offset.ok().filter(|_| minutes < 60).map(TimeZone::fixed);
    }
    if word.starts_with(char::is_alphabetic) && word.contains('/') {
        return TimeZone::get(word).ok();
    }
    let seasons = [0, 3, 6, 9].into_iter().filter_map(|back| now.checked_sub(back.months()).ok());
    let mut seasons = seasons.map(|then| now.time_zone().to_offset_info(then.timestamp()));
    let season = seasons.find(|season| season.abbreviation().eq_ignore_ascii_case(word))?;
    Some(TimeZone::fixed(season.offset()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_as_people_type_them() {
        let now: ZonedDateTime =
            "2026-12-21T15:30:00+01:00[Europe/Berlin]".parse().expect("a time");
        for (text, time) in [
            ("14:05", "2026-12-21 14:05:00 +01:00"),
            ("yesterday", "2026-12-20 15:30:00 +01:00"),
            ("2 hours ago", "2026-12-21 13:30:00 +01:00"),
            ("10m ago", "2026-12-21 15:20:00 +01:00"),
            ("2026-07-20", "2026-07-20 00:00:00 +02:00"),
            ("2026-12-20 18:00", "2026-12-20 18:00:00 +01:00"),
            ("2026-12-20T18:00:30", "2026-12-20 18:00:30 +01:00"),
            ("9:05", "2026-12-21 09:05:00 +01:00"),
            ("yesterday 18:00", "2026-12-20 18:00:00 +01:00"),
            ("12/20/2026", "2026-12-20 00:00:00 +01:00"),
            ("3.4.2026 8:00", "2026-04-03 08:00:00 +02:00"),
            ("2026-12-20T18:00+05:00", "2026-12-20 14:00:00 +01:00"),
            ("2026-10-25 02:30:00 +01:00", "2026-10-25 02:30:00 +01:00"),
            ("Yesterday", "2026-12-20 15:30:00 +01:00"),
            ("1pm", "2026-12-21 13:00:00 +01:00"),
            ("12 AM", "2026-12-21 00:00:00 +01:00"),
            ("yesterday at 6:15 p.m.", "2026-12-20 18:15:00 +01:00"),
            ("noon yesterday", "2026-12-20 12:00:00 +01:00"),
            ("An hour ago", "2026-12-21 14:30:00 +01:00"),
            ("2h", "2026-12-21 13:30:00 +01:00"),
            ("last week", "2026-12-14 15:30:00 +01:00"),
            ("Friday 17:00", "2026-12-18 17:00:00 +01:00"),
            ("monday 9am", "2026-12-21 09:00:00 +01:00"),
            ("last Monday", "2026-12-14 00:00:00 +01:00"),
            ("24th of December", "2025-12-24 00:00:00 +01:00"),
            ("14:05 UTC", "2026-12-21 15:05:00 +01:00"),
            ("2026-12-20 12:00 America/New_York", "2026-12-20 18:00:00 +01:00"),
            ("2026-10-25 02:30 CEST", "2026-10-25 02:30:00 +02:00"),
        ] {
            assert_eq!(read(text, &now).map(|time| shown(&time)), Ok(time.to_owned()), "{text}");
        }
        for text in ["", "soon", "12/20/26", "25:00", "13pm", "14", "ago", "UTC", "1pm 2pm"] {
            read(text, &now).expect_err(text);
        }
        read("2026-12-20 12:00 PST", &now).expect_err("an unknown zone is never ignored");
    }

    #[test]
    fn printed_times_are_read_back() {
        let now: ZonedDateTime =
            "2026-12-21T15:30:00+01:00[Europe/Berlin]".parse().expect("a time");
        let seconds = 1_797_786_000;
        for text in [
            &printed(seconds),
            &okapifs_protocol::types::Timestamp { seconds, nanos: 0 }.to_string(),
            &seconds.to_string(),
            "2026-12-20_17.00.00Z",
            "2026-12-20T17:00:00Z",
            "2026-12-20 12:00:00.000000000 -0500",
            "Dec 20, 2026, 18:00",
            "20 Dec 2026, 18:00:00",
            "20.12.2026, 18:00",
            "12/20/2026, 6:00:00\u{202f}PM",
            "Dec 20 18:00",
            "Sun Dec 20 18:00:00 CET 2026",
            "Sun, 20 Dec 2026 17:00:00 GMT",
        ] {
            let read = read(text, &now).map(|time| time.timestamp().as_second());
            assert_eq!(read, Ok(seconds), "{text}");
        }
    }

    #[test]
    fn an_ambiguous_time_is_refused_with_both_readings() {
        let now: ZonedDateTime =
            "2026-12-21T15:30:00+01:00[Europe/Berlin]".parse().expect("a time");
        for (text, one, other) in [
            ("2026-10-25 02:30", "02:30:00 +02:00", "02:30:00 +01:00"),
            ("2026-03-29 02:30", "01:30:00 +01:00", "03:30:00 +02:00"),
            ("3/4/2026", "2026-04-03", "2026-03-04"),
        ] {
            let said = read(text, &now).expect_err(text);
            assert!(said.contains(one) && said.contains(other), "{said}");
        }
    }

    #[test]
    fn a_time_in_the_future_is_refused() {
        parse("2999-01-01").expect_err("still to come");
    }
}
