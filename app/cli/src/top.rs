//! `meridian top`: the status page in a terminal.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use console::{Alignment, Style, Term, measure_text_width, pad_str, style, truncate_str};
use meridian_admin::{
    Level,
    client::{self, AdminClient},
    history::{Chart, Unit},
    overview::{Overview, ago, duration},
    printable::printable_truncated,
};

use crate::command::{Exit, Signals, is_json, show_formatted};
use crate::doctor::{advice, headline};

const INTERVAL: Duration = Duration::from_secs(2);
const MOVES_SHOWN: usize = 5;
const SPARKLINE_WIDTH: usize = 40;

#[derive(Args)]
#[command(after_help = "\
Any node can be queried, also while the home is down. The screen is updated every 2 seconds until \
Ctrl-C. With --output json, or if the output is not a terminal, it prints the overview once.

Examples:
  meridian top
  meridian top --admin hub-1.eu.example.org:19379 --admin-token-file token
  # Fail a script unless a standby would take over by itself
  meridian top --output json | jq -e '.verdict.answer == \"automatic\"'")]
pub(crate) struct Options {
    #[command(flatten)]
    admin: AdminClient,
    /// Print the overview once and exit
    #[arg(long)]
    once: bool,
}

pub(crate) async fn run(options: &Options) -> Result<Exit> {
    let (admin, terminal) = (&options.admin, Term::stdout());
    let mut overview = load(admin).await;
    if options.once || is_json() || !terminal.is_term() {
        let overview = overview?;
        show_formatted(&match is_json() {
            true => serde_json::to_string(&overview)?,
            false => render(&overview, terminal.size().1.into()).join("\n"),
        });
        return Ok(Exit::Success);
    }
    let mut signals = Signals::listen()?;
    let screen = Screen::open(terminal)?;
    loop {
        screen.draw(&overview)?;
        let next = async {
            tokio::time::sleep(INTERVAL).await;
            load(admin).await
        };
        tokio::select! {
            _ = signals.next() => return Ok(Exit::Success),
            next = next => overview = next,
        }
    }
}

async fn load(admin: &AdminClient) -> Result<Overview> {
    client::get_json(admin, "/overview.json").await
}

/// The terminal's alternate screen, without a cursor. Dropping it restores both.
struct Screen(Term);

impl Screen {
    fn open(terminal: Term) -> std::io::Result<Self> {
        terminal.write_str("\x1b[?1049h\x1b[?25l")?;
        Ok(Self(terminal))
    }

    fn draw(&self, overview: &Result<Overview>) -> std::io::Result<()> {
        let (height, width) = self.0.size();
        let (height, width) = (usize::from(height), usize::from(width));
        let mut lines = match overview {
            Ok(overview) => render(overview, width),
            Err(error) => wrap(
                &with_symbol(
                    Level::Critical,
                    &printable_truncated(&format!("{error:#}. Retrying.")),
                ),
                width,
            ),
        };
        if lines.len() > height {
            lines.truncate(height.saturating_sub(1));
            lines.push(
                style("… `meridian top --once` prints everything")
                    .dim()
                    .to_string(),
            );
        }
        let lines = Vec::from_iter(
            lines
                .iter()
                .map(|line| truncate_str(line, width.saturating_sub(1), "…")),
        );
        self.0
            .write_str(&format!("\x1b[H{}\x1b[J", lines.join("\x1b[K\n")))
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        let _ = self.0.write_str("\x1b[?25h\x1b[?1049l");
    }
}

fn render(overview: &Overview, width: usize) -> Vec<String> {
    let Overview {
        node,
        verdict,
        regions,
        ..
    } = overview;
    let mut lines = vec![
        style(format!(
            "Would the service survive the loss of a region now? Seen from {node}"
        ))
        .dim()
        .to_string(),
    ];
    lines.push(with_symbol(
        verdict.level,
        &style(&verdict.title).bold().to_string(),
    ));
    lines.extend(wrap(&format!("  {}", verdict.detail), width));
    let key_figures = overview.key_figures.iter().map(|figure| {
        [
            figure.label.clone(),
            with_symbol(figure.level, &figure.value),
            figure.detail.clone(),
        ]
    });
    lines.extend(table([""; 3], key_figures));
    let rows = regions.iter().map(|region| {
        let link = region.link.as_ref().map(|link| match link.level {
            Level::Critical => "down".to_owned(),
            _ => amount(link.rtt_ms, Unit::Milliseconds),
        });
        [
            region.name.clone(),
            region.role.clone(),
            cell(link),
            cell(region.if_lost.as_ref()),
            with_symbol(region.level, &region.state),
        ]
    });
    lines.extend(table(["REGION", "ROLE", "LINK", "IF LOST", "STATE"], rows));
    let findings = overview.attention.iter().flat_map(|finding| {
        let text = wrap(&with_symbol(finding.level, &headline(finding)), width);
        text.into_iter().chain(
            advice(finding)
                .into_iter()
                .flat_map(|advice| wrap(&format!("  {advice}"), width)),
        )
    });
    lines.extend(table(["NEEDS ATTENTION"], findings.map(|line| [line])));
    let start = overview
        .history
        .times
        .first()
        .unwrap_or(&overview.generated_unix);
    let period = format!(
        "LAST {}",
        duration(overview.generated_unix.saturating_sub(*start) as f64)
    );
    lines.extend(table(
        ["ALL REGIONS", "NOW", "PEAK", &period],
        overview.history.charts.iter().map(chart_row),
    ));
    let moves = overview.moves.iter().take(MOVES_SHOWN).map(|one| {
        let time = cell(one.at_unix.map(|time| ago(time, overview.generated_unix)));
        [
            with_symbol(one.level, &one.kind),
            cell(one.from.as_ref()),
            one.to.clone(),
            time,
            one.result.clone(),
        ]
    });
    lines.extend(table(["MOVE", "FROM", "TO", "TIME", "RESULT"], moves));
    let nodes = regions.iter().flat_map(|region| &region.nodes).map(|node| {
        let staleness = amount(node.staleness_ms.map(|ms| ms as f64), Unit::Milliseconds);
        [
            node.name.clone(),
            with_symbol(node.level, &node.state),
            cell(node.revision),
            staleness,
            cell(node.version.as_ref()),
            node.role.clone(),
        ]
    });
    lines.extend(table(
        ["NODE", "STATE", "REVISION", "STALENESS", "VERSION", "ROLE"],
        nodes,
    ));
    lines
}

/// Formats a chart as one table row. Request rates are summed over the regions; other charts use the maximum.
fn chart_row(chart: &Chart) -> [String; 4] {
    const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let combine = |a: f64, b: f64| {
        if chart.unit == Unit::PerSecond {
            a + b
        } else {
            a.max(b)
        }
    };
    let total = |index: usize| {
        chart
            .series
            .iter()
            .filter_map(|one| *one.values.get(index)?)
            .reduce(combine)
    };
    let values =
        Vec::from_iter((0..chart.series.first().map_or(0, |one| one.values.len())).map(total));
    let highest = |values: &[Option<f64>]| values.iter().flatten().copied().reduce(f64::max);
    let peak = highest(&values);
    let bar = |part: &[Option<f64>]| {
        BARS.get((highest(part)? / peak? * 7.0).round() as usize)
            .copied()
    };
    let bars = values
        .chunks(values.len().div_ceil(SPARKLINE_WIDTH).max(1))
        .map(|part| bar(part).unwrap_or(' '));
    [
        chart.title.clone(),
        amount(values.last().copied().flatten(), chart.unit),
        amount(peak, chart.unit),
        bars.collect(),
    ]
}

fn amount(value: Option<f64>, unit: Unit) -> String {
    cell(value.map(|value| match unit {
        Unit::Milliseconds => duration(value / 1e3),
        Unit::PerSecond => format!("{value:.1}/s"),
        Unit::BytesPerSecond => format!("{}/s", indicatif::DecimalBytes(value as u64)),
    }))
}

pub(crate) fn cell(value: Option<impl ToString>) -> String {
    value.map_or("-".to_owned(), |value| value.to_string())
}

fn with_symbol(level: Level, text: &str) -> String {
    let (symbol, color) = match level {
        Level::Ok => ('✓', Style::new().green()),
        Level::Notice => ('i', Style::new().blue()),
        Level::Unknown => ('?', Style::new()),
        Level::Warning => ('!', Style::new().yellow()),
        Level::Critical => ('✕', Style::new().red()),
    };
    format!("{} {text}", color.bold().apply_to(symbol))
}

/// Breaks text between words, and indents the lines after the first.
fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if measure_text_width(line) + measure_text_width(word) + 1 < width => {
                line.extend([" ", word])
            }
            Some(_) => lines.push(format!("  {word}")),
            None => lines.push(word.to_owned()),
        }
    }
    lines
}

/// Returns an empty line, the header and the rows, or nothing if there are no rows.
pub(crate) fn table<const N: usize>(
    header: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> Vec<String> {
    let mut rows = Vec::from_iter(rows);
    if rows.is_empty() {
        return Vec::new();
    }
    if header != [""; N] {
        rows.insert(0, header.map(|name| style(name).dim().to_string()));
    }
    let widths: [usize; N] = std::array::from_fn(|column| {
        rows.iter()
            .map(|row| measure_text_width(&row[column]))
            .max()
            .unwrap_or(0)
    });
    let lines = rows.iter().map(|row| {
        let cells = row
            .iter()
            .zip(widths)
            .map(|(cell, width)| pad_str(cell, width + 2, Alignment::Left, None));
        String::from_iter(cells).trim_end().to_owned()
    });
    std::iter::once(String::new()).chain(lines).collect()
}
