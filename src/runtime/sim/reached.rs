//! Records the requests and settings that a run has used, under their names in
//! `src/sim/coverage.table`. Only requests that the monitors have accepted count.

use std::collections::BTreeSet;
use std::fmt::Debug;

use okapifs_protocol::wire::metadata::{Request, Response};
use okapifs_protocol::wire::mutations::Op;
use okapifs_protocol::wire::{admin, claims, trust};

#[derive(Default)]
pub struct Reached {
    pub requests: BTreeSet<String>,
    /// The settings that have differed from their defaults.
    pub settings: BTreeSet<String>,
}

impl Reached {
    pub fn add_option(&mut self, option: &str) {
        self.settings.insert(option_name(option));
    }

    pub(super) fn add(&mut self, request: &Request, response: Response) {
        match (request, response) {
            (
                Request::Mutate { mutations, .. }
                | Request::RenameAfter { mutations, .. }
                | Request::Chain { mutations, .. },
                Response::CommonMutated(replies, ..),
            ) => {
                let applied = mutations.iter().zip(replies).filter(|(_, reply)| reply.is_ok());
                applied.for_each(|(mutation, _)| self.add_op(&mutation.op));
            }
            (
                Request::Query { queries, .. } | Request::Glimpse { queries, .. },
                Response::CommonAnswers(answers, ..),
            ) => {
                let answered = queries.iter().zip(answers).filter(|(_, answer)| answer.is_ok());
                self.requests.extend(answered.map(|(query, _)| variant_name(query)));
            }
            (Request::Admin(request) | Request::AdminOnce { request, .. }, Response::Admin(_)) => {
                self.add_command(request);
            }
            (Request::OpenHolding { .. }, Response::Session(_)) => self.add_option("hold"),
            _ => {}
        }
    }

    fn add_op(&mut self, op: &Op) {
        self.requests.insert(variant_name(op));
        self.requests.extend(op.deferred_ops().iter().map(variant_name));
        if let Op::Rename(rename) = op {
            self.requests.insert(variant_name(&rename.mode));
        }
    }

    fn add_command(&mut self, request: &admin::Request) {
        use admin::Request::*;
        self.requests.insert(variant_name(request));
        self.requests.extend(match request {
            Trust(inner) => Some(variant_name(inner)),
            Mirror(inner) => Some(variant_name(inner)),
            Containers(inner) => Some(variant_name(inner)),
            Claims(inner) => Some(variant_name(inner)),
            Quotas(inner) => Some(variant_name(inner)),
            _ => None,
        });
        match request {
            CreateVolume { changes, .. }
            | CreateEncrypted { changes, .. }
            | SetVolume { changes, .. } => self.add_settings(changes),
            Claims(claims::Request::Change { change, .. }) => {
                self.requests.extend([variant_name(change)]);
            }
            SetServer { changes, .. } => self.add_settings(changes),
            Trust(trust::Request::SetClient { policy, .. }) => self.add_settings(policy),
            Trust(trust::Request::AddToken { grant, .. }) => self.add_settings(&grant.policy),
            _ => {}
        }
    }

    fn add_settings<T: Debug + Default>(&mut self, settings: &T) {
        let defaults = fields(&T::default());
        let changed = fields(settings).into_iter().filter(|field| !defaults.contains(field));
        self.settings.extend(changed.map(|(name, _)| name));
    }
}

/// Returns a name such as `option.memory`.
pub fn option_name(option: &str) -> String {
    format!("option.{}", option.split_once('=').map_or(option, |(name, _)| name))
}

/// Returns a name such as `Op.Create`.
pub fn variant_name<T: Debug>(value: &T) -> String {
    let text = format!("{value:?}");
    let end = text.find([' ', '(']).unwrap_or(text.len());
    format!("{}.{}", type_label::<T>(), &text[..end])
}

/// Returns each field's name, such as `ClientPolicy.admin`, and the first line of its value.
pub fn fields<T: Debug>(value: &T) -> Vec<(String, String)> {
    let field = |line: &str| {
        let outermost = line.strip_prefix("    ").filter(|rest| !rest.starts_with(' '))?;
        let (name, value) = outermost.split_once(": ")?;
        Some((format!("{}.{name}", type_label::<T>()), value.to_owned()))
    };
    format!("{value:#?}").lines().filter_map(field).collect()
}

/// Several types are called `Request`, so those are named after their modules.
fn type_label<T>() -> &'static str {
    let mut path = std::any::type_name::<T>().rsplit("::");
    path.find(|name| *name != "Request").expect("a path begins with the crate")
}
