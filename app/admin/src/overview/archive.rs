//! The age of the newest backup.

use meridian_archive::{ArchiveStatus, format_time};
use meridian_problems::duration;

use super::model::KeyFigure;
use crate::{Level, Observation};

/// Describes the archive that reaches furthest. Another gateway must not be able to claim that there is one.
pub(super) fn key_figure(observation: &Observation) -> Option<KeyFigure> {
    let archives = observation
        .trusted()
        .filter_map(|node| node.status.archive.as_ref());
    let newest =
        archives.max_by_key(|archive| archive.windows.last().map(|window| window.until_ms));
    let (level, value, detail) = match newest {
        Some(archive) => describe(archive, observation.now_unix),
        None if observation.trusted().any(|node| node.status.is_home_hub()) => {
            let advice = "set archive.url to keep one";
            (Level::Notice, "None".to_owned(), advice.to_owned())
        }
        None => return None,
    };
    Some(KeyFigure {
        level,
        label: "Backup".to_owned(),
        value,
        detail,
    })
}

fn describe(archive: &ArchiveStatus, now_unix: u64) -> (Level, String, String) {
    let Some(window) = archive.windows.last() else {
        return (
            Level::Warning,
            "None yet".to_owned(),
            "waiting for a snapshot".to_owned(),
        );
    };
    // A backup does not age while nothing is written.
    let age = match archive.lag_seconds {
        _ if !archive.is_restorable => format!(
            "{} old",
            duration(now_unix as f64 - window.until_ms as f64 / 1e3)
        ),
        ..=0.0 => "Current".to_owned(),
        seconds => format!("{} old", duration(seconds)),
    };
    let since = format_time(window.from_ms)[..16].replace('T', " ");
    let gaps = match archive.gaps().count() {
        0 => String::new(),
        1 => ", and more before a gap".to_owned(),
        count => format!(", and more before {count} gaps"),
    };
    let test = match &archive.last_test {
        Some(test) if test.failure.is_some() => "; test restore FAILED",
        Some(_) => "; test restore passed",
        None => "",
    };
    let level = Level::Warning.when(!archive.problems.is_empty() || !archive.is_restorable);
    (level, age, format!("back to {since} UTC{gaps}{test}"))
}
