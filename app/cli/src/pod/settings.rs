//! Applies a release's settings when they change. It unsets only what it has set itself, so it undoes neither another
//! release nor an operator's command. Like `meridian config apply`, it ends a protection only if the values name it.

use std::{collections::BTreeSet, path::Path, time::Duration};

use anyhow::{Context, Result, anyhow, bail};
use aws_lc_rs::digest::{SHA256, digest};
use base64::{Engine, prelude::BASE64_STANDARD};
use meridian_format::Format;
use meridian_installation::{
    Directory, Edit, Editor, HubRequest, RolloutProgress, SettingsRequest, current_setting_name,
    split_name,
};
use meridian_node::ConfiguredNode;
use serde::{Deserialize, Serialize};

use super::{
    api::{Api, Secret},
    values::Values,
};
use crate::config::{check_size, input::add_table};

/// The key of [`Applied`] in the release's state.
const STATE_KEY: &str = "settings";

const FORMAT: Format = Format::UNMARKED;

#[derive(PartialEq, Serialize, Deserialize)]
struct Applied {
    #[serde(rename = "installation")]
    installation: u64,
    #[serde(rename = "names")]
    names: BTreeSet<String>,
    /// Of the values, and of the files that they name.
    #[serde(rename = "digest")]
    digest: String,
}

impl Applied {
    fn decode(text: &str) -> Result<Self> {
        let mut applied: Self = FORMAT.decode(text.as_bytes()).map_err(|error| {
            let name = format!("the key {STATE_KEY:?} of the Secret with the release's state");
            anyhow!(error.explain(
                name,
                "Delete that key. The release then applies its settings again, but unsets none"
            ))
        })?;
        // Otherwise the release would unset a name that no longer exists, and never the setting that has replaced it.
        applied.names = applied
            .names
            .iter()
            .map(|name| current_setting_name(name))
            .collect();
        Ok(applied)
    }
}

/// Spares a new installation its first restart.
pub(super) async fn apply_stopped(dir: &Directory, values: &Values) -> Result<()> {
    let _lock = dir.try_lock()?.context("another node runs")?;
    let node = ConfiguredNode::stopped(&dir.path(Directory::CONFIG));
    let editor = Editor::new(dir.clone(), node);
    editor.edit_stopped(&read(values)?, false).await.map(drop)
}

pub(super) async fn reconcile(
    dir: &Directory,
    api: &Api,
    values: &Values,
    state: &mut Secret,
) -> Result<()> {
    let last = state.get(STATE_KEY).map(Applied::decode).transpose()?;
    let Some((edit, applied)) = plan(values, dir.installation_id()?, last.as_ref())? else {
        return Ok(());
    };
    check_size(&edit)?;
    let request = HubRequest::Settings(SettingsRequest::Edit(edit));
    dir.call(&request, Duration::ZERO).await?;
    state.set(STATE_KEY, serde_json::to_string(&applied)?);
    api.store(state).await
}

/// Fails if the stored settings do not work on some machine. Gateways and witnesses cannot report that as an event.
pub(super) async fn check_rollout(dir: &Directory) -> Result<()> {
    let reply = dir
        .call(&HubRequest::Settings(SettingsRequest::Show), Duration::ZERO)
        .await?;
    for machine in reply.summary.unwrap_or_default().machines {
        if let (RolloutProgress::Failed(reason), false) = (machine.progress, machine.is_restricted)
        {
            bail!(
                "{} keeps its previous settings: {}",
                machine.id,
                meridian_admin::printable::printable_line(&reason)
            );
        }
    }
    Ok(())
}

/// Returns the change, and what to store afterwards, unless the values have been applied.
fn plan(
    values: &Values,
    installation: u64,
    last: Option<&Applied>,
) -> Result<Option<(Edit, Applied)>> {
    let mut edit = read(values)?;
    let mut input = serde_json::to_vec(&edit.set)?;
    input.extend(edit.unset.join("\n").bytes());
    let next = Applied {
        installation,
        names: edit.set.keys().cloned().collect(),
        digest: BASE64_STANDARD.encode(digest(&SHA256, &input)),
    };
    if let Some(last) = last.filter(|last| last.installation == installation) {
        edit.omitted = last.names.difference(&next.names).cloned().collect();
        // Another release may have taken them over.
        edit.omitted.retain(|name| {
            values
                .settings
                .contains_key(split_name(name).0.unwrap_or_default())
        });
    }
    Ok((last != Some(&next)).then_some((edit, next)))
}

fn read(values: &Values) -> Result<Edit> {
    let mut edit = Edit::default();
    for (region, table) in &values.settings {
        let region = Some(region.as_str()).filter(|name| !name.is_empty());
        let table = serde_json::from_value(without_unset(table).unwrap_or(serde_json::json!({})))?;
        add_table(&mut edit, region, table, Path::new("/"))?;
    }
    Ok(edit)
}

/// Helm's `--set KEY=null` leaves a null or an empty table behind.
fn without_unset(value: &serde_json::Value) -> Option<serde_json::Value> {
    let Some(table) = value.as_object() else {
        return (!value.is_null()).then(|| value.clone());
    };
    let entries = table
        .iter()
        .filter_map(|(key, value)| Some((key.clone(), without_unset(value)?)));
    let table: serde_json::Map<_, _> = entries.collect();
    (!table.is_empty()).then(|| table.into())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn values(settings: Value) -> Values {
        Values {
            settings: serde_json::from_value(settings).unwrap(),
            ..Values::default()
        }
    }

    #[test]
    fn release_unsets_only_what_it_has_set_and_still_owns() {
        let log = json!({ "log": { "level": "debug" } });
        let first = values(json!({ "": log, "us": log }));
        let (edit, applied) = plan(&first, 1, None).unwrap().unwrap();
        assert!(edit.set.keys().eq(["log.level", "us/log.level"]) && edit.omitted.is_empty());
        assert!(plan(&first, 1, Some(&applied)).unwrap().is_none());
        for (settings, installation, unset) in [
            (json!({ "": {}, "us": log }), 1, "log.level"),
            (
                json!({ "": log, "us": { "log": { "level": null } } }),
                1,
                "us/log.level",
            ),
            (json!({ "us": log }), 1, ""),
            (json!({ "": log, "us": log }), 2, ""),
        ] {
            let (edit, _) = plan(&values(settings), installation, Some(&applied))
                .unwrap()
                .unwrap();
            assert_eq!(edit.omitted.concat(), unset);
            assert_eq!(edit.unset, [""; 0]);
        }
    }

    #[test]
    fn release_applies_a_name_that_is_added_to_unset() {
        let (_, applied) = plan(&values(json!({ "us": {} })), 1, None)
            .unwrap()
            .unwrap();
        let named = values(json!({ "us": { "unset": ["audit"] } }));
        let (edit, applied) = plan(&named, 1, Some(&applied)).unwrap().unwrap();
        assert_eq!(edit.unset, ["us/audit"]);
        assert!(plan(&named, 1, Some(&applied)).unwrap().is_none());
    }

    #[test]
    fn changed_file_is_applied_again() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let values = values(json!({ "": { "archive": { "ca": file.path() } } }));
        let (_, applied) = plan(&values, 1, None).unwrap().unwrap();
        std::fs::write(&file, "renewed").unwrap();
        assert!(plan(&values, 1, Some(&applied)).unwrap().is_some());
    }

    #[test]
    fn setting_that_the_release_has_made_in_format_1_is_known_by_its_new_name() {
        let stored = json!({ "installation": 1, "names": ["gateway.consul.acl.default_policy"], "digest": "" });
        let applied = Applied::decode(&stored.to_string()).unwrap();
        let renamed = values(json!({ "": { "gateway": { "acl": { "default_policy": "deny" } } } }));
        let (edit, _) = plan(&renamed, 1, Some(&applied)).unwrap().unwrap();
        assert_eq!(edit.omitted, [""; 0]);
    }

    #[test]
    fn newer_or_damaged_state_is_refused() {
        for (text, fix) in [
            (r#"{"format": 3}"#, "Run the release"),
            ("{", "Delete that key"),
        ] {
            let error = Applied::decode(text).err().unwrap().to_string();
            assert!(error.contains(fix), "{error}");
        }
    }
}
