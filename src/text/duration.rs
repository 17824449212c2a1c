//! Durations as people type them: `90s`, `15 minutes`, `1h30m`, `2 weeks`, `an hour`.

use jiff::{Span, SpanRelativeTo, Unit};

use super::words;
use okapifs_protocol::wire::admin::counted;

pub const DAY_S: u64 = 24 * 60 * 60;

/// Reads a duration that has units.
pub(crate) fn span(text: &str) -> Option<Span> {
    let text = words::tidy(text).to_lowercase().replace(" and ", " ");
    let one = ["a ", "an ", "one "].iter().find_map(|word| text.strip_prefix(word));
    let span: Span = one.map_or(text.clone(), |unit| format!("1 {unit}")).parse().ok()?;
    // `1:30:00` is left to times of day.
    (!span.is_negative() && !text.contains(':')).then_some(span)
}

/// Reads a duration in seconds, which is also the unit of a bare number. `off` is 0.
pub fn seconds(text: &str) -> Result<u64, String> {
    in_seconds(text, 1)
        .ok_or_else(|| format!("{text:?} is not a duration: write 90s, 15m, 2h or 7d"))
}

/// Reads a duration in days, which is also the unit of a bare number. `off` is 0.
pub fn days(text: &str) -> Result<u32, String> {
    let seconds = in_seconds(text, DAY_S).filter(|seconds| seconds.is_multiple_of(DAY_S));
    seconds.and_then(|seconds| u32::try_from(seconds / DAY_S).ok()).ok_or_else(|| {
        format!("{text:?} is not a whole number of days: write 30d, 2 weeks, 6 months or off")
    })
}

/// Prints a duration without rounding it.
pub fn exact(mut seconds: u64) -> String {
    let mut parts = Vec::new();
    for (unit_s, unit) in [(DAY_S, "day"), (3600, "hour"), (60, "minute"), (1, "second")] {
        parts.extend((seconds >= unit_s).then(|| counted(seconds / unit_s, unit)));
        seconds %= unit_s;
    }
    parts.join(" ")
}

/// A month counts as 30 days, and a year as 365.
fn in_seconds(text: &str, bare_unit_s: u64) -> Option<u64> {
    if words::is_off(text) {
        return Some(0);
    }
    if let Ok(number) = words::tidy(text).parse::<u64>() {
        return number.checked_mul(bare_unit_s);
    }
    let span = span(text)?;
    let days = i64::from(span.get_years()) * 365 + i64::from(span.get_months()) * 30;
    let rest = span.years(0).months(0).total((Unit::Second, SpanRelativeTo::days_are_24_hours()));
    Some(u64::try_from(days).ok()? * DAY_S + rest.ok()?.ceil() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::print;

    #[test]
    fn durations_are_read_as_people_type_them() {
        for (text, expected) in [
            ("90", 90),
            ("15m", 900),
            ("15 Minutes", 900),
            ("1h30m", 5400),
            ("1.5h", 5400),
            ("1 hour and 30 min", 5400),
            ("an hour", 3600),
            ("never", 0),
        ] {
            assert_eq!(seconds(text), Ok(expected), "{text}");
        }
        for (text, expected) in
            [("7", 7), ("30D", 30), ("2 weeks", 14), ("48h", 2), ("6mo", 180), ("1y", 365)]
        {
            assert_eq!(days(text), Ok(expected), "{text}");
        }
        for text in ["", "d", "-1d", "1m", "36h", "1d ago", "forever", "99999999999999999999d"] {
            days(text).expect_err(text);
        }
    }

    #[test]
    fn printed_durations_are_read_back() {
        for count in [1, 45, 180, 3 * 3600, 2 * DAY_S, 21 * DAY_S, 730 * DAY_S] {
            assert_eq!(seconds(&print::seconds(count)), Ok(count));
        }
    }
}
