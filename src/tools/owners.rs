//! The names of users and groups on this machine.

use anyhow::Context;
use nix::unistd::{Group, User};

use okapifs_protocol::wire::quotas::Account;
use okapifs_text::words;

/// Returns the name of a user or a group, if this machine knows one.
pub fn name(account: Account) -> Option<String> {
    match account {
        Account::EachUser => None,
        Account::User(id) => Some(User::from_uid(id.into()).ok()??.name),
        Account::Group(id) => Some(Group::from_gid(id.into()).ok()??.name),
    }
}

/// Returns `user alice`, or `user 1001` for a user without a name.
pub fn described(account: Account) -> String {
    match (account, name(account)) {
        (Account::User(_), Some(name)) => format!("user {name}"),
        (Account::Group(_), Some(name)) => format!("group {name}"),
        _ => account.to_string(),
    }
}

/// Reads a user's name or number.
pub fn user(text: &str) -> anyhow::Result<Account> {
    let text = words::tidy(text);
    let found = User::from_name(&text).context("the user database cannot be read")?;
    id(found.map(|user| user.uid.as_raw()), "user", &text).map(Account::User)
}

/// Reads a group's name or number.
pub fn group(text: &str) -> anyhow::Result<Account> {
    let text = words::tidy(text);
    let found = Group::from_name(&text).context("the group database cannot be read")?;
    id(found.map(|group| group.gid.as_raw()), "group", &text).map(Account::Group)
}

fn id(named: Option<u32>, kind: &str, text: &str) -> anyhow::Result<u32> {
    named.or_else(|| text.parse().ok()).with_context(|| {
        format!("this machine has no {kind} named {text:?}: check the name, or give the number")
    })
}
