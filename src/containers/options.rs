//! Checks the names and options of volumes, which come from the users of a container engine.

use std::collections::BTreeMap;

use super::calls::Error;
use okapifs_protocol::types::Sealing;
use okapifs_protocol::types::limits::NAME_MAX;
use okapifs_protocol::wire::containers::Settings;
use okapifs_text::volume::{bytes, class, days, files};
use okapifs_text::words::{tidy, yes_or_no};

const OPTIONS: &str = "size, quota-files, data, parity, min-copies, class, history, protect, encrypt, encrypt-names, uid, gid or mode";

/// Applies Docker's rule for names. Such a name is one path component, and is never `.snapshot`.
pub(super) fn is_name(name: &str) -> bool {
    name.len() <= NAME_MAX
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c))
}

pub(super) fn parse(options: &BTreeMap<String, String>) -> Result<Settings, Error> {
    let mut settings = Settings::default();
    for (name, value) in options {
        apply(&mut settings, name, &tidy(value)).map_err(|why| {
            Error::Invalid(format!("the option {:?} is invalid: {why}", format!("{name}={value}")))
        })?;
    }
    Ok(settings)
}

fn apply(settings: &mut Settings, name: &str, value: &str) -> Result<(), String> {
    let count = || value.parse::<u8>().map_err(|_| "write a small number, such as 2");
    let id = || value.parse::<u32>().ok().filter(|id| *id < u32::MAX).ok_or("write a numeric ID");
    // Docker passes `-o encrypt` with an empty value.
    let is_on = || if value.is_empty() { Ok(true) } else { yes_or_no(value) };
    let policy = &mut settings.policy;
    match name {
        "size" | "quota" if policy.bytes_max.is_some() => {
            return Err("give either size or quota".to_owned());
        }
        "size" | "quota" => policy.bytes_max = Some(bytes(value)?),
        "quota-files" => policy.files_max = Some(files(value)?),
        "data" => policy.data = Some(count()?),
        "parity" => policy.parity = Some(count()?),
        "min-copies" => policy.min_copies = Some(count()?),
        "class" => policy.class = Some(class(value)?),
        "history" => settings.history_days = Some(days(value)?),
        "protect" => settings.protect_days = Some(days(value)?),
        "encrypt" => settings.sealing = settings.sealing.or(is_on()?.then_some(Sealing::Contents)),
        "encrypt-names" => {
            settings.sealing = is_on()?.then_some(Sealing::ContentsAndNames).or(settings.sealing);
        }
        "uid" => settings.uid = Some(id()?),
        "gid" => settings.gid = Some(id()?),
        "mode" => {
            let mode = u16::from_str_radix(value, 8).ok().filter(|mode| *mode <= 0o7777);
            settings.mode = Some(mode.ok_or("write an octal mode, such as 0770")?);
        }
        _ => return Err(format!("use {OPTIONS}")),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::Limit;

    fn parsed(line: &str) -> Result<Settings, Error> {
        let pairs = line.split(' ').map(|pair| pair.split_once('=').unwrap());
        parse(&pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    }

    #[test]
    fn a_name_is_one_visible_path_component() {
        assert!(["photos", "app_db-1.2", "7"].into_iter().all(is_name));
        for name in ["", ".", "..", ".snapshot", "a/b", "/a", "-a", "a b", "a\0", &"a".repeat(256)]
        {
            assert!(!is_name(name), "{name:?}");
        }
    }

    #[test]
    fn options_become_settings() {
        let settings = parsed("size=50Gi history=1w encrypt= mode=0770 uid=999").unwrap();
        assert_eq!(settings.policy.bytes_max, Some(Limit::AtMost(50 << 30)));
        assert_eq!(
            (settings.history_days, settings.mode, settings.uid),
            (Some(7), Some(0o770), Some(999))
        );
        assert_eq!(settings.sealing, Some(Sealing::Contents));
        assert_eq!(
            parsed("encrypt=yes encrypt-names=no").unwrap().sealing,
            Some(Sealing::Contents)
        );
        assert_eq!(
            parsed("encrypt=no encrypt-names=true").unwrap().sealing,
            Some(Sealing::ContentsAndNames)
        );
    }

    #[test]
    fn an_error_names_the_wrong_option() {
        for line in [
            "siez=1G",
            "size=big",
            "quota=1G size=2G",
            "mode=888",
            "mode=17777",
            "uid=-1",
            "data=",
            "encrypt=maybe",
        ] {
            let error = parsed(line).unwrap_err().to_string();
            assert!(error.contains(line.rsplit(' ').next().unwrap()), "{error}");
        }
    }
}
