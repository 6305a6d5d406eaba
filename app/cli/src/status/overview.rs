//! The status page as text.

use console::{Alignment, Style, measure_text_width, pad_str, style};
use meridian_admin::{
    Level,
    history::{Chart, Unit},
    overview::{Node, Overview, Region, Verdict, ago},
};
use meridian_problems::duration;

use crate::{command::name_of, doctor::advice};

const MOVES_SHOWN: usize = 5;
const SPARKLINE_WIDTH: usize = 40;

pub(super) fn verdict(verdict: &Verdict, width: usize) -> Vec<String> {
    let title = format!(
        "Survives the loss of a region? {}",
        style(&verdict.title).bold()
    );
    let mut lines = wrap(&with_symbol(verdict.level, &title), width);
    lines.extend(wrap(&format!("  {}", verdict.detail), width));
    lines
}

/// One line for each machine and each etcd cluster, the arbiter, the backup, and what needs attention.
pub(super) fn summary(overview: &Overview, width: usize) -> Vec<String> {
    let machines = overview.regions.iter().flat_map(|region| {
        region
            .nodes
            .iter()
            .map(move |node| machine_row(region, node))
    });
    let mut lines = table(
        ["MACHINE", "ROLE", "ADDRESS", "STATE", "REVISION", "VERSION"],
        machines,
    );
    let header = ["ETCD", "MEMBERS", "LEADER", "DATABASE", "FREE DISK"];
    lines.extend(table(header, overview.regions.iter().filter_map(etcd_row)));
    let key_figures = overview.key_figures.iter();
    let arbiter = key_figures.filter(|figure| figure.label == "Arbiter");
    let figures = arbiter.chain(&overview.backup).map(|figure| {
        [with_symbol(
            figure.level,
            &format!("{}: {} ({})", figure.label, figure.value, figure.detail),
        )]
    });
    lines.extend(table([""], figures));
    let findings = overview.attention.iter().flat_map(|finding| {
        let mut texts = vec![with_symbol(finding.level, &finding.headline())];
        texts.extend(
            finding
                .consequences
                .iter()
                .map(|text| format!("  - {text}")),
        );
        texts.extend(advice(finding).map(|advice| format!("  {advice}")));
        texts.into_iter().flat_map(|text| wrap(&text, width))
    });
    lines.extend(table(["NEEDS ATTENTION"], findings.map(|line| [line])));
    lines
}

fn etcd_row(region: &Region) -> Option<[String; 5]> {
    let etcd = region.etcd.as_ref()?;
    let healthy = etcd
        .members
        .iter()
        .filter(|member| member.is_healthy)
        .count();
    let leader = etcd.members.iter().find(|member| member.is_leader);
    let size = |bytes: Option<u64>| cell(bytes.map(indicatif::HumanBytes));
    let quota = etcd
        .quota_bytes
        .map(|bytes| format!(" of {}", size(Some(bytes))));
    Some([
        region.name.clone(),
        format!("{healthy} of {} healthy", etcd.members.len()),
        cell(leader.map(|member| &member.name)),
        size(etcd.database_bytes) + &quota.unwrap_or_default(),
        size(etcd.free_disk_bytes),
    ])
}

fn machine_row(region: &Region, node: &Node) -> [String; 6] {
    let role = if node.is_hub {
        name_of(region.role)
    } else {
        node.role.split(',').next().unwrap_or_default().to_owned()
    };
    [
        node.name.clone(),
        role,
        cell(node.host.as_ref()),
        with_symbol(node.level, &node.state),
        cell(node.revision),
        cell(node.version.as_ref()),
    ]
}

pub(super) fn details(overview: &Overview) -> Vec<String> {
    let regions = &overview.regions;
    let key_figures = overview.key_figures.iter().map(|figure| {
        [
            figure.label.clone(),
            with_symbol(figure.level, &figure.value),
            figure.detail.clone(),
        ]
    });
    let mut lines = table([""; 3], key_figures);
    let rows = regions.iter().map(|region| {
        let link = region.link.as_ref().map(|link| match link.level {
            Level::Critical => "down".to_owned(),
            _ => amount(link.rtt_ms, Unit::Milliseconds),
        });
        [
            region.name.clone(),
            name_of(region.role),
            cell(link),
            cell(region.if_lost.as_ref()),
            with_symbol(region.level, &region.state),
        ]
    });
    lines.extend(table(["REGION", "ROLE", "LINK", "IF LOST", "STATE"], rows));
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
    let moves = overview.moves.iter().take(MOVES_SHOWN).map(|past_move| {
        let time = cell(
            past_move
                .at_unix
                .map(|time| ago(time, overview.generated_unix)),
        );
        [
            cell(past_move.number),
            with_symbol(past_move.level, &past_move.kind),
            cell(past_move.from.as_ref()),
            past_move.to.clone(),
            time,
            past_move.result.clone(),
        ]
    });
    lines.extend(table(
        ["MOVE", "KIND", "FROM", "TO", "TIME", "RESULT"],
        moves,
    ));
    let nodes = regions.iter().flat_map(|region| &region.nodes).map(|node| {
        let staleness = amount(node.staleness_ms.map(|ms| ms as f64), Unit::Milliseconds);
        [node.name.clone(), staleness, node.role.clone()]
    });
    lines.extend(table(["MACHINE", "STALENESS", "RUNS"], nodes));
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
            .filter_map(|series| *series.values.get(index)?)
            .reduce(combine)
    };
    let values: Vec<_> = (0..chart.series.first().map_or(0, |series| series.values.len()))
        .map(total)
        .collect();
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

fn cell(value: Option<impl ToString>) -> String {
    value.map_or("-".to_owned(), |value| value.to_string())
}

pub(super) fn with_symbol(level: Level, text: &str) -> String {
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
pub(super) fn wrap(text: &str, width: usize) -> Vec<String> {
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
pub(crate) fn table<'a>(
    header: impl AsRef<[&'a str]>,
    rows: impl Iterator<Item: Into<Vec<String>>>,
) -> Vec<String> {
    let header = header.as_ref();
    let mut rows: Vec<Vec<_>> = rows.map(Into::into).collect();
    if rows.is_empty() {
        return Vec::new();
    }
    if !header.concat().is_empty() {
        let names = header.iter().map(|name| style(name).dim().to_string());
        rows.insert(0, names.collect());
    }
    let width = |column: usize| {
        rows.iter()
            .map(|row| measure_text_width(&row[column]))
            .max()
    };
    let widths: Vec<_> = (0..header.len()).filter_map(width).collect();
    let lines = rows.iter().map(|row| {
        let cells = row
            .iter()
            .zip(&widths)
            .map(|(cell, width)| pad_str(cell, width + 2, Alignment::Left, None));
        cells.collect::<String>().trim_end().to_owned()
    });
    std::iter::once(String::new()).chain(lines).collect()
}
