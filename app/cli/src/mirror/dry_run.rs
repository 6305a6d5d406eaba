//! `meridian run --dry-run`: shows what the mirror would do at startup, without writing.

use std::sync::Arc;

use anyhow::{Context, Result};
use meridian_node::{HomeClient, NodeSpec};
use meridian_runtime::TaskGroup;
use meridian_standby::{
    MirrorMode, Source, bootstrap,
    logical::{
        DryRun, {self},
    },
};
use serde_json::json;

use crate::command::{
    Exit, {self},
};

pub(crate) async fn show_startup_plan(spec: &NodeSpec, tasks: &TaskGroup) -> Result<Exit> {
    let mirror = spec.conf.mirror.as_ref();
    let mirror = mirror.context("--dry-run needs a configuration with a [mirror] section")?;
    let home = HomeClient::open(spec, tasks)?.home;
    let source = Source {
        log: Arc::new(home.clone()),
        home,
        trust: meridian_node::trust(spec)?,
    };
    let standby = meridian_node::connect_cluster(&mirror.standby, tasks)
        .context("cannot use [mirror.standby]")?;
    if let MirrorMode::Logical(config) = meridian_node::mirror_config(mirror)?.mode {
        let report = logical::dry_run(config, source, standby).await;
        let report = report.map_err(anyhow::Error::msg)?;
        command::report(&describe(&report), &report);
        return Ok(report.refused.map_or(Exit::Success, |_| Exit::Failure));
    }
    match bootstrap::check(&source, &standby).await {
        Ok(checked) => {
            let text = format!(
                "the standby is a copy of the home ({} keys compared). The mirror would \
                 continue after revision {}; the home is at {}",
                checked.sampled, checked.revision, checked.home.revision
            );
            let result = json!({
                "refused": null,
                "home_revision": checked.home.revision.get(),
                "follows_from": checked.revision.next().get(),
                "equal": checked.sampled,
            });
            command::report(&text, result);
            Ok(Exit::Success)
        }
        Err(error) if error.needs_operator() => {
            command::report(
                &format!("the mirror would not start: {error}"),
                json!({ "refused": error.to_string() }),
            );
            Ok(Exit::Failure)
        }
        Err(error) => Err(error.into()),
    }
}

fn describe(report: &DryRun) -> String {
    let home = report.home_revision;
    let mut text = match (&report.refused, report.follows_from) {
        (Some(reason), _) => format!("the mirror would not start: {reason}"),
        (None, Some(from)) => format!(
            "the mirror would follow the log from revision {from}; the home is at \
             {home}. Current differences:"
        ),
        (None, None) => format!("the mirror would first copy the home at revision {home}:"),
    };
    text += &format!("\n  {} keys are equal\n", report.equal);
    for (keys, action) in [
        (&report.created, "created"),
        (&report.changed, "changed"),
        (&report.deleted, "DELETED"),
    ] {
        text += &format!("  {} keys would be {action}\n", keys.count);
        text.extend(keys.first.iter().map(|key| format!("    {key}\n")));
        let unlisted = keys.count - keys.first.len() as u64;
        if unlisted > 0 {
            text += &format!("    and {unlisted} more\n");
        }
    }
    text + &format!("  {} bytes would be written", report.bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletions_are_listed() {
        let mut report = DryRun::default();
        (report.deleted.count, report.deleted.first) = (3, vec!["app/a".to_owned()]);
        assert!(describe(&report).contains("3 keys would be DELETED\n    app/a\n    and 2 more"));
    }
}
