//! Graphs of the key figures of the selected node or vm.

use std::time::Duration;

use blixard_api::{HistoryView, SampleView};
use blixard_core::{NodeId, VmName};
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::Stylize;
use ratatui::text::Line;
use ratatui::widgets::{Block, Borders, Paragraph, Sparkline, Widget, Wrap};

use crate::support::{hosts, output};

/// Time spans that the user can choose. Nodes keep two days.
pub(super) const SPANS: [Duration; 3] = [
    Duration::from_hours(1),
    Duration::from_hours(6),
    Duration::from_hours(48),
];
/// Space between two graphs.
const GAP: u16 = 2;
/// Heights that a bar can have within one row.
const LEVELS_PER_ROW: u64 = 8;

/// Owner of figures.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Subject {
    Node(NodeId),
    Vm(VmName),
}

/// Selects the graphs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Graphed {
    pub(super) subject: Subject,
    /// Node that has the figures.
    pub(super) node: Option<NodeId>,
    pub(super) span: Duration,
    /// Memory that the subject has: the scale of its graph.
    pub(super) memory_mib: u64,
}

/// A figure that has a graph.
struct Figure {
    name: &'static str,
    value: fn(&SampleView) -> Option<u64>,
    text: fn(u64) -> String,
    /// Value of a full bar, unless a sample exceeds it.
    scale: u64,
}

fn figures(graphed: &Graphed) -> Vec<Figure> {
    let percent = |permille| format!("{} %", permille / 10);
    let rate = |rate| format!("{}/s", output::bytes(rate));
    let memory_bytes = graphed.memory_mib.saturating_mul(1 << 20);
    vec![
        Figure {
            name: "cpu",
            value: |sample| Some(sample.cpu_permille),
            text: percent,
            scale: 1000,
        },
        Figure {
            name: "memory",
            value: |sample| Some(sample.memory_bytes),
            text: output::bytes,
            scale: memory_bytes,
        },
        Figure {
            name: "disk",
            value: |sample| Some(sample.disk_bytes),
            text: output::bytes,
            scale: 0,
        },
        Figure {
            name: "net",
            value: traffic_per_s,
            text: rate,
            scale: 0,
        },
    ]
}

fn traffic_per_s(sample: &SampleView) -> Option<u64> {
    let sent = sample.sent_bytes_per_s?;
    Some(sent.saturating_add(sample.received_bytes_per_s?))
}

/// Divides the span into columns, oldest first. Returns the highest value in each, so that short peaks stay visible, or
/// `None` for a gap.
fn columns(history: &HistoryView, span: Duration, count: u16, figure: &Figure) -> Vec<Option<u64>> {
    let mut columns = vec![None; usize::from(count)];
    let columns_before_now =
        |ms: u64| (u128::from(ms) * u128::from(count) / span.as_millis()) as usize;
    for sample in &history.samples {
        let end_ms = history.now.since_ms(sample.at);
        let begin_ms = end_ms.saturating_add((u64::from(history.step_s) * 1000).saturating_sub(1));
        // The next sample is not due yet, so the time since this one is no gap.
        let first = if end_ms <= u64::from(history.step_s) * 1000 {
            0
        } else {
            columns_before_now(end_ms)
        };
        for column in columns
            .iter_mut()
            .take(columns_before_now(begin_ms).saturating_add(1))
            .skip(first)
        {
            *column = (figure.value)(sample).max(*column);
        }
    }
    columns.reverse();
    columns
}

/// Draws the graphs side by side. `history` is `None` until the node has answered.
pub(super) fn draw(
    graphed: &Graphed,
    history: Option<&Result<HistoryView, String>>,
    area: Rect,
    frame: &mut Buffer,
) {
    let subject = match &graphed.subject {
        Subject::Node(node) => hosts::mention(node),
        Subject::Vm(name) => format!("VM {name}"),
    };
    let span = output::span(graphed.span.as_secs() * 1000);
    let block = Block::new()
        .borders(Borders::TOP)
        .title(format!(" {subject}, last {span} "));
    let inner = block.inner(area);
    block
        .title(Line::from(" t: other time span ".dim()).right_aligned())
        .render(area, frame);
    let note = match history {
        None => return,
        Some(Err(why)) => format!("no figures: {why}"),
        Some(Ok(history)) if history.samples.is_empty() => {
            "no figures for this time yet".to_owned()
        }
        Some(Ok(history)) => {
            let figures = figures(graphed);
            let step = (inner.width + GAP) / figures.len() as u16;
            for (at, figure) in (0..).zip(&figures) {
                let area = Rect {
                    x: inner.x + at * step,
                    width: step.saturating_sub(GAP),
                    ..inner
                };
                graph(
                    figure,
                    &columns(history, graphed.span, area.width, figure),
                    history,
                    area,
                    frame,
                );
            }
            return;
        }
    };
    Paragraph::new(note)
        .wrap(Wrap { trim: true })
        .render(inner, frame);
}

fn graph(
    figure: &Figure,
    columns: &[Option<u64>],
    history: &HistoryView,
    area: Rect,
    frame: &mut Buffer,
) {
    let scale = columns
        .iter()
        .flatten()
        .fold(figure.scale, |scale, value| scale.max(*value));
    // After a gap at the end, the last sample is not the current value.
    let latest = history
        .samples
        .last()
        .filter(|_| matches!(columns.last(), Some(Some(_))))
        .and_then(figure.value);
    let title = format!(
        "{} {}",
        figure.name,
        latest.map_or_else(|| "-".to_owned(), figure.text)
    );
    let block = Block::new()
        .title(title.bold())
        .title_bottom(format!("0 to {}", (figure.text)(scale)).dim());
    let levels = u64::from(block.inner(area).height) * LEVELS_PER_ROW;
    // The lowest level is always drawn, so that zero differs from a gap.
    let level = |value: u64| {
        ((u128::from(value) * u128::from(levels) / u128::from(scale.max(1))) as u64).max(1)
    };
    let bars = columns.iter().map(|value| value.map(level));
    Sparkline::default()
        .block(block)
        .data(bars)
        .max(levels)
        .cyan()
        .render(area, frame);
}

#[cfg(test)]
pub(super) mod tests {
    use blixard_core::UnixMs;

    use super::*;

    /// Returns samples of a minute each, from their age in minutes and their processor use.
    pub(crate) fn history(samples: &[(u64, u64)]) -> HistoryView {
        const NOW_MS: u64 = 1 << 40;
        let sample = |&(minutes, cpu_permille): &(u64, u64)| SampleView {
            at: UnixMs(NOW_MS - minutes * 60_000),
            cpu_permille,
            memory_bytes: 128 << 20,
            disk_bytes: 0,
            sent_bytes_per_s: Some(1024),
            received_bytes_per_s: Some(2048),
        };
        HistoryView {
            step_s: 60,
            now: UnixMs(NOW_MS),
            samples: samples.iter().map(sample).collect(),
        }
    }

    #[test]
    fn columns_keep_peaks_and_gaps() {
        let graphed = Graphed {
            subject: Subject::Node(NodeId(1)),
            node: None,
            span: SPANS[0],
            memory_mib: 0,
        };
        let cpu = |samples, minutes, count| {
            columns(
                &history(samples),
                Duration::from_mins(minutes),
                count,
                &figures(&graphed)[0],
            )
        };
        assert_eq!(
            cpu(&[(90, 1), (59, 2), (9, 900), (8, 3)], 60, 3),
            [Some(2), None, Some(900)]
        );
        let wide = [
            Some(5),
            Some(5),
            None,
            None,
            Some(0),
            Some(0),
            Some(0),
            Some(0),
        ];
        assert_eq!(
            cpu(&[(3, 5), (1, 0)], 4, 8),
            wide,
            "a sample fills all columns of its step"
        );
    }
}
