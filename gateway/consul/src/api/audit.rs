//! Records Consul requests in the audit log.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use http::StatusCode;
use meridian_catalog::permissions::Token;
use meridian_runtime::audit::{self, Author, Entry, Event};
use serde_json::Value;

use super::request::ApiRequest;
use crate::records::Records;

/// The fields of a body that name what it changes, in lower case.
const NAME_FIELDS: [&str; 6] = ["key", "id", "name", "node", "serviceid", "checkid"];

/// The objects within a body that have such fields.
const OBJECT_FIELDS: [&str; 4] = ["kv", "node", "service", "check"];

/// A request in progress. It is recorded when this is dropped, so also if its client leaves.
pub(super) struct AuditedRequest<'a> {
    pub(super) request: &'a ApiRequest,
    /// The method and the pattern of the route.
    pub(super) action: &'static str,
    pub(super) status: Option<StatusCode>,
}

impl AuditedRequest<'_> {
    /// Returns the author of the writes that the request may cause.
    pub(super) fn writer(&self) -> Option<Arc<Author>> {
        (!self.request.method.is_safe()).then(|| Arc::new(self.author()))
    }

    fn author(&self) -> Author {
        let request = self.request;
        let address = request.machine_address(&request.settings.table.trusted_proxies);
        let authorizer = (request.store.catalog).read(|index| {
            Records::of(index)
                .acls
                .resolve(&request.settings.acl, request.token())
        });
        let token = authorizer.and_then(|authorizer| authorizer.token);
        let accessor = token.as_ref().map_or("", |token| token.record.id.as_str());
        Author::new(accessor, Some(address), &request.store.region, "consul")
    }

    fn targets(&self, family: &str) -> Vec<String> {
        let request = self.request;
        let mut targets = Vec::new();
        // The id of a prepared query, and some ids under `acl/`, are secrets.
        let is_public = |kind| request.path.starts_with(&format!("/v1/acl/{kind}/"));
        // People confuse a token's two ids.
        let is_secret = || {
            let token = (request.store.catalog).read(|index| index.token(Some(&request.name)));
            matches!(token, Token::Known(_))
        };
        if family == "kv" && request.has("recurse") {
            targets.push(format!("{}*", request.name));
        } else if !matches!(family, "acl" | "query")
            || ["token", "policy", "role"].into_iter().any(is_public) && !is_secret()
        {
            targets.extend(Some(request.name.clone()).filter(|name| !name.is_empty()));
        }
        // Other statuses can mean that the client's limits had no room for the parsed body.
        let was_parsed = self
            .status
            .is_none_or(|status| status.is_success() || status == StatusCode::CONFLICT);
        if was_parsed && (family == "txn" || request.path.ends_with("register") && family != "kv") {
            let mut values = serde_json::Deserializer::from_slice(&request.body).into_iter();
            add_names(
                &mut targets,
                &values.next().and_then(Result::ok).unwrap_or_default(),
            );
        }
        targets
    }
}

impl Drop for AuditedRequest<'_> {
    fn drop(&mut self) {
        if !audit::is_enabled() {
            return;
        }
        let family = self.action.split([' ', '/']).nth(1).unwrap_or_default();
        let may_write = self.request.may_write.load(Relaxed);
        let has_succeeded = self.status.is_some_and(|status| status.is_success());
        let event = match self.status {
            Some(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => Event::Denied,
            _ if self.request.method.is_safe() || family.is_empty() => return,
            _ if self.action.contains("session/renew") => return,
            _ if family == "txn" && has_succeeded && !may_write => return,
            _ if family == "acl" => Event::Users,
            _ => Event::Write,
        };
        let outcome = self.status.as_ref().map_or("Unknown", StatusCode::as_str);
        let mut entry = Entry::new(
            event,
            &self.author(),
            (self.action, outcome),
            self.targets(family),
        );
        let is_bootstrap = has_succeeded && self.action.ends_with("acl/bootstrap");
        if !may_write && !is_bootstrap {
            // Anyone can delete what does not exist, cause an error, or leave before the response.
            entry.shorten(true);
        } else if !has_succeeded {
            // That includes a transaction without permission, which has the status 409.
            entry.shorten(self.status.is_some_and(|status| status.is_client_error()));
        }
        entry.record();
    }
}

fn add_names(names: &mut Vec<String>, body: &Value) {
    for item in body.as_array().into_iter().flatten() {
        add_names(names, item);
    }
    for (field, value) in body.as_object().into_iter().flatten() {
        match (&*field.to_lowercase(), value) {
            (field, Value::String(name)) if NAME_FIELDS.contains(&field) && !name.is_empty() => {
                names.push(name.clone())
            }
            (field, object) if OBJECT_FIELDS.contains(&field) => add_names(names, object),
            _ => {}
        }
    }
}
