//! The log and the summary of a campaign.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

/// The log of a campaign. Its lines start with the time in UTC, as those of the nodes do. Clones share the log.
#[derive(Clone, Debug)]
pub struct Journal {
    /// `None` if each line is printed at once.
    lines: Option<Arc<Mutex<Vec<String>>>>,
}

impl Journal {
    pub(super) fn printed() -> Self {
        Self { lines: None }
    }

    /// Returns a journal that keeps its lines, so that those of parallel cases do not mix.
    pub(super) fn buffered() -> Self {
        Self {
            lines: Some(Arc::default()),
        }
    }

    pub(super) fn is_printed(&self) -> bool {
        self.lines.is_none()
    }

    /// Adds a line.
    pub fn note(&self, text: impl Into<String>) {
        let now = humantime::format_rfc3339_millis(SystemTime::now());
        let line = format!("{now} {}", text.into());
        match &self.lines {
            Some(lines) => lines.lock().expect("no holder panics").push(line),
            None => println!("{line}"),
        }
    }
}

impl fmt::Display for Journal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(lines) = &self.lines {
            for line in lines.lock().expect("no holder panics").iter() {
                writeln!(f, "{line}")?;
            }
        }
        Ok(())
    }
}

/// Counters by label.
#[derive(Debug, Default)]
pub struct Counts(BTreeMap<String, usize>);

impl Counts {
    /// Increases a counter.
    pub fn add(&mut self, label: impl Into<String>, count: usize) {
        *self.0.entry(label.into()).or_default() += count;
    }

    /// Replaces the value of a counter.
    pub fn set(&mut self, label: impl Into<String>, count: usize) {
        self.0.insert(label.into(), count);
    }

    /// Returns a counter, which is zero until something is added.
    pub fn get(&self, label: &str) -> usize {
        self.0.get(label).copied().unwrap_or_default()
    }

    /// Returns the sum of all counters.
    pub fn total(&self) -> usize {
        self.0.values().sum()
    }
}

/// What a campaign has done and found.
#[derive(Debug, Default)]
pub struct Summary {
    /// The number of rounds that have begun.
    pub rounds: usize,
    /// What the clients have done.
    pub operations: Counts,
    /// The faults that were injected.
    pub faults: Counts,
    /// How the processes have reacted to the faults.
    pub results: Counts,
    times: BTreeMap<String, Vec<Duration>>,
    pub(super) violations: Vec<String>,
}

impl Summary {
    /// Records a measurement, such as the time of a recovery.
    pub fn add_time(&mut self, label: impl Into<String>, time: Duration) {
        self.times.entry(label.into()).or_default().push(time);
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} rounds", self.rounds)?;
        for (title, Counts(counts)) in [
            ("operations", &self.operations),
            ("faults", &self.faults),
            ("results", &self.results),
        ] {
            if !counts.is_empty() {
                writeln!(f, "{title}:")?;
            }
            for (label, count) in counts {
                writeln!(f, "{count:>9}  {label}")?;
            }
        }
        if !self.times.is_empty() {
            writeln!(f, "times in ms (count, median, p99, maximum):")?;
        }
        for (label, times) in &self.times {
            let mut times = times.clone();
            times.sort_unstable();
            let [median, p99, max] =
                [50, 99, 100].map(|percent| times[(times.len() - 1) * percent / 100].as_millis());
            let count = times.len();
            writeln!(f, "{count:>9} {median:>6} {p99:>6} {max:>6}  {label}")?;
        }
        write!(f, "violations: {}", self.violations.len())?;
        for violation in &self.violations {
            write!(f, "\n  {violation}")?;
        }
        Ok(())
    }
}
