//! Points in the past and sets of revisions, as an operator writes them.

use std::{
    ops::RangeInclusive,
    time::{Duration, UNIX_EPOCH},
};

use meridian_keyspace::Revision;

/// The end of the year 9999, after which a time cannot be formatted.
const TIME_MS_MAX: u64 = 253_402_300_799_999;

/// Clocks that differ by less than this agree.
pub(crate) const CLOCK_TOLERANCE_MS: u64 = 2_000;

/// A point in the past.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Point {
    /// A revision.
    Revision(Revision),
    /// Milliseconds since 1970.
    Time(u64),
    /// This long before the present.
    Ago(Duration),
}

impl Point {
    /// Parses a revision, a duration, or a time that has an offset and is not after `now`.
    pub fn parse(text: &str, now: Duration) -> Result<Self, String> {
        let text = text.trim();
        if let Ok(number @ 1..) = text.parse::<i64>() {
            return Ok(Self::Revision(Revision::new(number)));
        }
        if let Ok(age) = humantime::parse_duration(text.trim_end_matches("ago"))
            && text != "0"
        {
            return Ok(Self::Ago(age));
        }
        let now_ms = now.as_millis() as u64;
        match parse_time(text).map(|time| time.as_millis() as u64) {
            Some(time_ms) if time_ms <= now_ms + CLOCK_TOLERANCE_MS => Ok(Self::Time(time_ms)),
            Some(_) => Err(format!(
                "{text:?} is in the future: it is now {}. Check the offset and this machine's clock, or give a revision",
                format_time(now_ms)
            )),
            None if humantime::parse_rfc3339_weak(text).is_ok() => Err(format!(
                "{text:?} has no time zone. Append Z for UTC, or an offset such as +09:00"
            )),
            None => Err(format!(
                "{text:?} is not a revision, a duration such as 10m, or a time such as 2026-05-04T12:30:00Z"
            )),
        }
    }
}

/// Parses RFC 3339.
fn parse_time(text: &str) -> Option<Duration> {
    let (local, offset) = match text
        .rfind(['+', '-'])
        .filter(|at| *at >= "2026-05-04T12:30:00".len())
    {
        Some(at) => text.split_at(at),
        None => (text.strip_suffix('Z')?, "+00:00"),
    };
    let time = humantime::parse_rfc3339_weak(local)
        .ok()?
        .duration_since(UNIX_EPOCH)
        .ok()?;
    let (hours, minutes) = offset[1..]
        .split_once(':')
        .or(offset[1..].split_at_checked(2))?;
    let minutes =
        u64::from(hours.parse::<u8>().ok()?) * 60 + u64::from(minutes.parse::<u8>().ok()?);
    if offset.starts_with('+') {
        time.checked_sub(Duration::from_mins(minutes))
    } else {
        time.checked_add(Duration::from_mins(minutes))
    }
}

/// Formats milliseconds since 1970 as in RFC 3339.
pub fn format_time(time_ms: u64) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(time_ms.min(TIME_MS_MAX)))
        .to_string()
}

/// One entry in a list of revisions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Chosen {
    /// All writes of these revisions.
    Run(RangeInclusive<Revision>),
    /// The only write that a revision has, or the one with this number.
    Write(Revision, Option<usize>),
}

impl Chosen {
    pub(crate) fn revisions(&self) -> RangeInclusive<Revision> {
        match self {
            Self::Run(run) => run.clone(),
            Self::Write(revision, _) => *revision..=*revision,
        }
    }
}

/// Parses a list such as `7,8.2,10-12`.
pub(crate) fn parse_revisions(text: &str) -> Result<Vec<Chosen>, String> {
    let revision = |text: &str| Some(Revision::new(text.trim().parse().ok().filter(|n| *n > 1)?));
    let parse = |part: &str| match (part.split_once('-'), part.split_once('.')) {
        (Some((first, last)), _) => {
            let run = revision(first)?..=revision(last)?;
            (!run.is_empty()).then_some(Chosen::Run(run))
        }
        (None, Some((whole, write))) => {
            let write = write.trim().parse().ok().filter(|write| *write > 0)?;
            Some(Chosen::Write(revision(whole)?, Some(write)))
        }
        (None, None) => Some(Chosen::Write(revision(part)?, None)),
    };
    let all: Option<_> = text.split(',').map(parse).collect();
    all.ok_or_else(|| format!("{text:?} is not a revision above 1, or a list such as 7,8.2,10-12"))
}

/// Formats a list such as `7,10-12`.
pub fn format_revisions(mut revisions: Vec<Revision>) -> String {
    revisions.sort();
    let runs = revisions
        .chunk_by(|a, b| a.next() == *b)
        .map(|run| match run {
            [first, .., last] => format!("{first}-{last}"),
            _ => run[0].to_string(),
        });
    runs.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn points_are_revisions_durations_or_times() {
        let parse = |text| Point::parse(text, Duration::from_secs(90_000));
        assert_eq!(parse("42"), Ok(Point::Revision(Revision::new(42))));
        assert_eq!(
            [parse("10m"), parse("10m ago")],
            [
                Ok(Point::Ago(Duration::from_mins(10))),
                Ok(Point::Ago(Duration::from_mins(10)))
            ]
        );
        for text in [
            "1970-01-02T00:00:00.5Z",
            "1970-01-02 00:00:00.5Z",
            "1970-01-02T02:30:00.5+02:30",
            "1970-01-01T23:00:00.5-0100",
        ] {
            assert_eq!(parse(text), Ok(Point::Time(86_400_500)), "{text}");
        }
        assert!(
            parse("1970-01-02 00:00:00")
                .unwrap_err()
                .contains("Append Z")
        );
        assert!(
            parse("1970-01-02T09:00:00Z")
                .unwrap_err()
                .contains("future")
        );
        for text in [
            "",
            "0",
            "-3",
            "yesterday",
            "1970-01-02T00:00:00+é",
            "1970-01-02",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn revision_lists_can_be_read_back() {
        let text = format_revisions([12, 7, 10, 11].map(Revision::new).into());
        assert_eq!(text, "7,10-12");
        assert_eq!(
            parse_revisions(&text).map(|runs| *runs[1].revisions().end()),
            Ok(Revision::new(12))
        );
        assert_eq!(
            parse_revisions("7.2"),
            Ok(vec![Chosen::Write(Revision::new(7), Some(2))])
        );
        assert!(
            ["", "1", "9-8", "7,", "7.0", "7.", "7.1-9"]
                .iter()
                .all(|text| parse_revisions(text).is_err())
        );
    }
}
