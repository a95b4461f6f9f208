//! `cargo xtask grafana`: generates the Grafana dashboard from the list of metrics in `docs/metrics.md`.
//!
//! A test compares that list with what nodes export. Each heading becomes a row, and each metric a panel.

use crate::workspace_root;
use anyhow::{Context, Result};
use serde_json::{Value, json};
use std::fs;

const LIST: &str = "docs/metrics.md";
const DASHBOARD: &str = "docs/grafana-dashboard.json";
/// Width of Grafana's grid, and height of a panel in it.
const COLUMNS: u32 = 24;
const HEIGHT: u32 = 8;
/// Figures of the first row: title, query and legend.
const OVERVIEW: [(&str, &str, &str); 6] = [
    ("Hosts", "max(blixard_nodes)", "hosts"),
    (
        "Hosts with a leader",
        "sum(blixard_raft_has_leader)",
        "hosts",
    ),
    (
        "Leader",
        "max by (node) (blixard_raft_leader)",
        "node {{node}}",
    ),
    (
        "VMs running",
        r#"max(blixard_vms{phase="running"})"#,
        "running",
    ),
    (
        "VMs in trouble",
        r#"max by (phase) (blixard_vms{phase=~"failed|pending|unknown"})"#,
        "{{phase}}",
    ),
    (
        "Versions",
        "count by (version) (blixard_build_info)",
        "{{version}}",
    ),
];

/// Writes the dashboard.
pub fn run() -> Result<()> {
    fs::write(workspace_root().join(DASHBOARD), dashboard()?)
        .with_context(|| format!("write {DASHBOARD}"))
}

/// Panels, placed from left to right and from top to bottom.
#[derive(Default)]
struct Grid {
    panels: Vec<String>,
    x: u32,
    y: u32,
}

impl Grid {
    fn add(&mut self, mut panel: Value, width: u32, height: u32) {
        if self.x + width > COLUMNS {
            self.x = 0;
            self.y += HEIGHT;
        }
        panel["id"] = json!(self.panels.len() + 1);
        panel["gridPos"] = json!({ "x": self.x, "y": self.y, "w": width, "h": height });
        self.panels.push(panel.to_string());
        self.x += width;
    }

    fn row(&mut self, title: &str) {
        self.add(
            json!({ "type": "row", "title": title, "collapsed": false, "panels": [] }),
            COLUMNS,
            1,
        );
        self.x = 0;
        self.y += 1;
    }
}

fn panel(kind: &str, title: &str, unit: &str, queries: &[(String, String)]) -> Value {
    let target = |(id, (query, legend)): (char, &(String, String))| json!({ "refId": id, "expr": query, "legendFormat": legend });
    json!({
        "type": kind,
        "title": title,
        "datasource": { "type": "prometheus", "uid": "${datasource}" },
        "fieldConfig": { "defaults": { "unit": unit }, "overrides": [] },
        "targets": ('A'..).zip(queries).map(target).collect::<Vec<_>>(),
    })
}

/// Returns the panel of a metric: the rate of a counter, two quantiles of a histogram, or the value of a gauge.
fn graph(name: &str, kind: &str, labels: &[&str]) -> Value {
    let legend: String = labels
        .iter()
        .map(|label| format!(" {label}={{{{{label}}}}}"))
        .collect();
    let legend = format!("{{{{instance}}}}{legend}");
    // Other programs export the metrics of processes too.
    let job = if name.starts_with("process_") {
        r#"{job="blixard"}"#
    } else {
        ""
    };
    let quantile = |percent| {
        let query =
            format!("histogram_quantile(0.{percent}, rate({name}_bucket[$__rate_interval]))");
        (query, format!("{legend} p{percent}"))
    };
    let queries = match kind {
        "counter" => vec![(format!("rate({name}{job}[$__rate_interval])"), legend)],
        "histogram" => vec![quantile(50), quantile(99)],
        _ if name.ends_with("_time_seconds") => vec![(format!("1000 * {name}{job}"), legend)],
        _ => vec![(format!("{name}{job}"), legend)],
    };
    let units = [
        ("_bytes_total", "Bps"),
        ("_seconds_total", "percentunit"),
        ("_total", "cps"),
        ("_time_seconds", "dateTimeAsIso"),
        ("_bytes", "bytes"),
        ("_seconds", "s"),
        ("_ratio", "percentunit"),
    ];
    let unit = units
        .iter()
        .find(|(ending, _)| name.ends_with(ending))
        .map_or("none", |(_, unit)| unit);
    let title = name
        .trim_start_matches("blixard_")
        .trim_end_matches("_total")
        .replace('_', " ");
    panel("timeseries", &title, unit, &queries)
}

/// Returns the text of the dashboard, with one panel on each line.
fn dashboard() -> Result<String> {
    let list =
        fs::read_to_string(workspace_root().join(LIST)).with_context(|| format!("read {LIST}"))?;
    let mut grid = Grid::default();
    let mut heading = None;
    grid.row("Cluster");
    for (title, query, legend) in OVERVIEW {
        let mut stat = panel(
            "stat",
            title,
            "none",
            &[(query.to_owned(), legend.to_owned())],
        );
        stat["options"] = json!({ "textMode": "value_and_name", "graphMode": "none" });
        stat["targets"][0]["instant"] = json!(true);
        grid.add(stat, COLUMNS / 6, HEIGHT);
    }
    for line in list.lines() {
        heading = line.strip_prefix("## ").or(heading);
        let cells: Vec<&str> = line
            .split('|')
            .map(|cell| cell.trim().trim_matches('`'))
            .collect();
        let [
            _,
            name,
            kind @ ("counter" | "gauge" | "histogram"),
            labels,
            meaning,
            _,
        ] = cells[..]
        else {
            continue;
        };
        heading.take().into_iter().for_each(|title| grid.row(title));
        let mut graph = graph(
            name,
            kind,
            &labels
                .split("`, `")
                .filter(|label| !label.is_empty())
                .collect::<Vec<_>>(),
        );
        graph["description"] = json!(format!("{meaning}. `{name}`"));
        grid.add(graph, COLUMNS / 3, HEIGHT);
    }
    let source = json!({ "name": "datasource", "label": "Data source", "type": "datasource", "query": "prometheus" });
    let head = json!({
        "title": "Blixard", "uid": "blixard", "tags": ["blixard"], "schemaVersion": 39, "refresh": "30s",
        "time": { "from": "now-1h", "to": "now" }, "templating": { "list": [source] },
    });
    let head = head.to_string();
    Ok(format!(
        "{},\"panels\":[\n{}\n]}}\n",
        &head[..head.len() - 1],
        grid.panels.join(",\n")
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_dashboard_is_current_and_shows_each_listed_metric() {
        let read = |file| fs::read_to_string(workspace_root().join(file)).unwrap();
        assert!(
            read(DASHBOARD) == dashboard().unwrap(),
            "{DASHBOARD} is outdated: run `cargo xtask grafana`"
        );
        let list = read(LIST);
        let dashboard = read(DASHBOARD);
        let names = list
            .lines()
            .filter_map(|line| line.strip_prefix("| `")?.split('`').next());
        assert_eq!(
            names
                .filter(|name| name.contains('_') && !dashboard.contains(name))
                .collect::<Vec<_>>(),
            [""; 0]
        );
    }
}
