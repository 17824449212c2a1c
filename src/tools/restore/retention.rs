//! Describes how long a file or directory will stay restorable, for display before it is deleted.

use okapifs_protocol::wire::admin::counted;

/// Describes how long a file or directory stays restorable if it has been unchanged for `stood_s`
/// seconds. `days` is the length of the volume's history, if known.
pub fn retention(days: Option<u64>, is_directory: bool, stood_s: i64) -> String {
    let days = match days {
        None => return "it is not known whether it can be restored".to_owned(),
        Some(0) => {
            return "there is no history here: it cannot be restored, unless a snapshot has it"
                .to_owned();
        }
        Some(days) => counted(days, "day"),
    };
    let time = match stood_s {
        _ if is_directory => &format!("{days} (less for files changed in the last day)"),
        ..=10 => return "it was changed seconds ago: this version may be gone for good".to_owned(),
        11..=60 => "10 minutes",
        61..=3600 => "an hour",
        3601..=86_400 => "a day",
        _ => &days,
    };
    format!("unless space runs short, it can be restored for {time}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_longer_lived_version_is_promised_a_longer_retention() {
        for (stood_s, end) in [(3, "good"), (30, "minutes"), (600, "hour"), (90_000, "30 days")] {
            assert!(retention(Some(30), false, stood_s).ends_with(end), "{stood_s}");
        }
        assert!(retention(Some(0), true, 90_000).contains("cannot be restored"));
    }
}
