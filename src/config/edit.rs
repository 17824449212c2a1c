//! Replaces one value in a configuration file and preserves the user's text around it.

use std::path::Path;

use anyhow::{Context, anyhow};
use toml::Value;
use toml::de::DeTable;

use okapifs_runtime::system::files::{PUBLIC, update_atomic};
use okapifs_text::file;

/// Updates the list of `host:port`s under `key`, and returns true if the file changed. Entries with
/// host names are kept, because an administrator wrote them on purpose. A list that already
/// contains all of `learnt` is left alone, because its other entries may be about to join.
pub fn learn_addresses(path: &Path, key: &str, learnt: &[String]) -> anyhow::Result<bool> {
    let changed = || {
        replaced(&file::read(path)?, key, learnt)
            .with_context(|| format!("{} cannot be changed", path.display()))
    };
    // Any user can hold the directory's lock, so only a real change waits for it.
    Ok(changed()?.is_some() && update_atomic(path, PUBLIC, changed)?)
}

/// Returns the text with the updated list, or `None` if the list is already up to date.
fn replaced(text: &str, key: &str, learnt: &[String]) -> anyhow::Result<Option<String>> {
    let table = DeTable::parse(text).context("it is not valid TOML")?;
    let found = table.get_ref().iter().find(|(name, _)| name.get_ref().as_ref() == key);
    let (_, value) = found.with_context(|| format!("there is no {key} in it"))?;
    let array = value.get_ref().as_array().ok_or_else(|| anyhow!("{key} is not a list"))?;
    let known: Vec<&str> = array.iter().filter_map(|entry| entry.get_ref().as_str()).collect();
    if learnt.iter().all(|address| known.contains(&address.as_str())) {
        return Ok(None);
    }
    let names = known.iter().filter(|address| !is_number(address)).map(|name| (*name).to_owned());
    let list: Vec<String> = names.chain(learnt.iter().cloned()).collect();
    let list = Value::Array(list.into_iter().map(Value::String).collect());
    let span = value.span();
    Ok(Some(format!("{}{list}{}", &text[..span.start], &text[span.end..])))
}

/// Returns true if the address is numeric, without a host name.
fn is_number(address: &str) -> bool {
    address.parse::<std::net::SocketAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owned(list: &[&str]) -> Vec<String> {
        list.iter().map(|text| (*text).to_owned()).collect()
    }

    #[test]
    fn only_the_list_changes_and_only_if_it_must() {
        let text = "# mine\nlisten = \"a:1\" # here\nmonitors = [\n  \"10.0.0.1:1\", # first\n  \"b:2\"]\nz = 1\n";
        let learnt = owned(&["10.0.0.2:1", "10.0.0.3:1"]);
        let changed = replaced(text, "monitors", &learnt).expect("good").expect("another list");
        let expected = "# mine\nlisten = \"a:1\" # here\nmonitors = [\"b:2\", \"10.0.0.2:1\", \"10.0.0.3:1\"]\nz = 1\n";
        assert_eq!(changed, expected);
        let learnt = owned(&["10.0.0.3:1", "10.0.0.2:1"]);
        assert_eq!(replaced(&changed, "monitors", &learnt).expect("good"), None, "another order");
        let fewer = owned(&["10.0.0.3:1"]);
        assert_eq!(replaced(&changed, "monitors", &fewer).expect("good"), None, "some are away");
        replaced(text, "listen", &learnt).expect_err("no list");
        replaced(text, "others", &learnt).expect_err("no such key");
    }
}
