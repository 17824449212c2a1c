//! Describes mirrors, for `okapifs status` and the web UI.

use serde_json::{Value, json};

use super::tables;
use okapifs_protocol::wire::mirrors::Mirror;
use okapifs_runtime::clock::{Clock, SystemClock};
use okapifs_text::{duration, print};

/// Returns the age of a mirror's last complete copy in seconds, if it has one.
pub(crate) fn age_s(mirror: &Mirror) -> Option<u64> {
    let now = SystemClock::new().now().seconds;
    mirror.copied.map(|copied| now.saturating_sub(copied).max(0).cast_unsigned())
}

pub(crate) fn is_overdue(mirror: &Mirror) -> bool {
    mirror.is_overdue(SystemClock::new().now().seconds)
}

/// Returns the JSON form that docs/reference/json.md describes.
pub fn json(mirror: &Mirror) -> Value {
    json!({
        "id": format!("{:08x}", mirror.id),
        "host": mirror.host,
        "source": mirror.source,
        "destination": mirror.destination,
        "every_s": Some(mirror.every_s).filter(|every_s| *every_s > 0),
        "copied": mirror.copied,
        "age_s": age_s(mirror),
        "overdue": is_overdue(mirror),
        "trouble": mirror.trouble,
    })
}

pub fn table(mirrors: &[Mirror]) -> Vec<Vec<String>> {
    let row = |mirror: &Mirror| {
        let every = Some(mirror.every_s).filter(|every_s| *every_s > 0);
        vec![
            format!("{:08x}", mirror.id),
            mirror.source.clone(),
            format!("{}:{}", mirror.host, mirror.destination),
            age_s(mirror).map_or("incomplete".to_owned(), print::seconds),
            every.map_or("-".to_owned(), duration::exact),
            mirror.trouble.clone().unwrap_or_default(),
        ]
    };
    let heading = tables::row(["MIRROR", "OF", "TO", "AGE", "EVERY", "TROUBLE"]);
    std::iter::once(heading).chain(mirrors.iter().map(row)).collect()
}
