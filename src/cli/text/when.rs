//! Times as people type them: local, and in the past.

use std::time::{Duration, SystemTime};

use jiff::civil::{Date, Time};
use jiff::{Span, Timestamp, Zoned};

use crate::env::clock::LOCAL_FORMAT;

/// Reads `14:05`, `yesterday`, `2 hours ago`, a day with or without a time, and times as commands print them.
pub(crate) fn parse(text: &str) -> Result<SystemTime, String> {
    let now = Zoned::now();
    let time = read(text.trim(), &now)?;
    if time > now {
        return Err(format!("{} is still to come", shown(&time)));
    }
    Ok(time.timestamp().into())
}

/// So many seconds after 1970 began.
pub(crate) fn after_epoch(seconds: i64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.try_into().unwrap_or_default())
}

fn shown(time: &Zoned) -> String {
    time.strftime(LOCAL_FORMAT).to_string()
}

fn read(text: &str, now: &Zoned) -> Result<Zoned, String> {
    let zone = now.time_zone();
    let before = |span: Span| now.checked_sub(span).map_err(|_| unknown(text));
    if let Some(ago) = text.strip_suffix(" ago") {
        return before(ago.parse().map_err(|_| unknown(text))?);
    }
    if let Ok(exact) = Timestamp::strptime(LOCAL_FORMAT, text).or_else(|_| text.parse()) {
        return Ok(exact.to_zoned(zone.clone()));
    }
    let (day, time) = match text.split_once([' ', 'T']) {
        Some(both) => both,
        None if text == "yesterday" => return before(Span::new().days(1)),
        None if text.contains(':') => ("today", text),
        None => (text, "0:00"),
    };
    let time = ["%H:%M", "%H:%M:%S"].iter().find_map(|form| Time::strptime(form, time).ok());
    let time = time.ok_or_else(|| unknown(text))?;
    // When clocks are changed, an hour is there twice or not at all.
    let both = |day: Date| {
        let local = zone.to_ambiguous_zoned(day.to_datetime(time));
        [local.clone().earlier(), local.later()]
    };
    let mut readings: Vec<Zoned> =
        days(day, now.date()).into_iter().flat_map(both).flatten().collect();
    readings.dedup();
    match readings.as_slice() {
        [] => Err(unknown(text)),
        [only] => Ok(only.clone()),
        [one, .., other] => {
            Err(format!("{text:?} is ambiguous: write {:?} or {:?}", shown(one), shown(other)))
        }
    }
}

/// The days that a word may mean.
fn days(word: &str, today: Date) -> Vec<Date> {
    let forms = ["%Y-%m-%d", "%d.%m.%Y", "%d/%m/%Y", "%m/%d/%Y"];
    let written = forms.iter().filter_map(|form| Date::strptime(form, word).ok());
    match word {
        "today" => vec![today],
        "yesterday" => today.yesterday().into_iter().collect(),
        // A year of two digits is not meant to be one of antiquity.
        _ => written.filter(|day| day.year() >= 1970).collect(),
    }
}

fn unknown(text: &str) -> String {
    format!(
        "{text:?} is no time: write 14:05, yesterday, \"2 hours ago\", 2026-12-20 or \"2026-12-20 18:00\""
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_as_people_type_them() {
        let now: Zoned = "2026-12-21T15:30:00+01:00[Europe/Berlin]".parse().expect("a time");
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
        ] {
            assert_eq!(read(text, &now).map(|time| shown(&time)), Ok(time.to_owned()), "{text}");
        }
        for text in ["", "soon", "12/20/26", "25:00", "1766246400", "14", "ago"] {
            read(text, &now).expect_err(text);
        }
    }

    #[test]
    fn what_is_ambiguous_is_refused_with_both_readings() {
        let now: Zoned = "2026-12-21T15:30:00+01:00[Europe/Berlin]".parse().expect("a time");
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
    fn nobody_looks_into_the_future() {
        parse("2999-01-01").expect_err("still to come");
    }
}
