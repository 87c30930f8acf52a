//! Renders the screen of `oncewire top` as lines of text, from a [`Snapshot`] of the admin API's data. The
//! screen has the *totals* (a title line and charts of sockets and message rates), then tables, then a
//! footer.

use console::{Style, style};
use indicatif::{HumanBytes, HumanCount};
use oncewire::admin::api::responses::{Connection, List, Overview, Sample};

use super::snapshot::Snapshot;
use super::table::{Cell, Table, count_cell, number_cell, text_cell};
use crate::commands::client::escape_controls;

/// Selects the tables shown below the totals.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum View {
    Overview,
    Hubs,
    Connections,
    Groups,
    EndedSessions,
}

/// The views and their names. The first letter of a name is its keyboard shortcut.
const VIEWS: [(View, &str); 5] = [
    (View::Overview, "overview"),
    (View::Hubs, "hubs"),
    (View::Connections, "connections"),
    (View::Groups, "groups"),
    (View::EndedSessions, "ended"),
];

impl View {
    /// Returns the view whose keyboard shortcut is `key`.
    pub fn from_key(key: char) -> Option<Self> {
        VIEWS
            .iter()
            .find(|(_, name)| name.starts_with(key))
            .map(|(view, _)| *view)
    }
}

/// Renders the totals and the tables of `view`, dropping rows to fit `height`. A table that has rows keeps at
/// least one, so the result may still be taller.
pub fn render(snapshot: &Snapshot, view: View, (height, width): (usize, usize)) -> Vec<String> {
    let mut lines = render_totals(&snapshot.overview, width);
    let tables = build_tables(snapshot)
        .into_iter()
        .filter(|(table_view, _)| view == View::Overview || view == *table_view);
    let tables: Vec<_> = tables.map(|(_, table)| table).collect();
    // Each table also needs a blank line and a header. Find the largest number of rows per table with which
    // all tables fit.
    let lines_needed = |rows: usize| {
        tables
            .iter()
            .map(|table| 2 + table.rows.len().min(rows))
            .sum::<usize>()
    };
    let rows_max = (1..height)
        .rev()
        .find(|rows| lines.len() + lines_needed(*rows) <= height)
        .unwrap_or(1);
    for table in &tables {
        lines.push(String::new());
        lines.extend(table.render(rows_max, width));
    }
    lines
}

/// Renders the keyboard shortcuts, or the error from the last refresh if it failed.
pub fn render_footer(view: View, is_paused: bool, error: Option<&str>) -> String {
    if let Some(error) = error {
        return style(format!("Out of date; q quits. {}", escape_controls(error)))
            .red()
            .bold()
            .to_string();
    }
    let render_entry = |(name, is_active): (&str, bool)| {
        let entry = style(format!("[{}]{}", &name[..1], &name[1..]));
        if is_active {
            entry.cyan().bold()
        } else {
            entry.dim()
        }
        .to_string()
    };
    let actions = [
        (if is_paused { "paused" } else { "pause" }, is_paused),
        ("quit", false),
    ];
    let views = VIEWS
        .iter()
        .map(|(entry_view, name)| (*name, *entry_view == view));
    views
        .chain(actions)
        .map(render_entry)
        .collect::<Vec<_>>()
        .join("  ")
}

/// Renders the title line, and a line with a chart for each of the main metrics.
fn render_totals(overview: &Overview, width: usize) -> Vec<String> {
    let title = format!(
        "{} {}  {}  up {}  memory {} of {}",
        style(escape_controls(
            overview.node.as_deref().unwrap_or("oncewire")
        ))
        .bold(),
        escape_controls(&overview.version),
        status_style(&overview.health)
            .bold()
            .apply_to(escape_controls(&overview.health)),
        format_duration(overview.uptime_seconds),
        HumanBytes(overview.memory_bytes),
        HumanBytes(overview.memory_bytes_max),
    );
    let metric_line = |name: &str, metric: fn(&Sample) -> f64, colour: Style| {
        let prefix = format!(
            "{name:<14}{:>10}  ",
            HumanCount(metric(&overview.current) as u64).to_string()
        );
        let first_sample = overview
            .history
            .len()
            .saturating_sub(width.saturating_sub(prefix.len()));
        let values: Vec<_> = overview.history[first_sample..]
            .iter()
            .map(metric)
            .collect();
        format!("{prefix}{}", colour.apply_to(sparkline(&values)))
    };
    vec![
        title,
        metric_line(
            "Connected",
            |sample| sample.sockets as f64,
            Style::new().cyan(),
        ),
        metric_line(
            "Messages in/s",
            |sample| sample.in_per_second,
            Style::new().blue(),
        ),
        metric_line(
            "Messages out/s",
            |sample| sample.out_per_second,
            Style::new().magenta(),
        ),
    ]
}

/// Draws one character per value, as a bar. The full height stands for the largest value, or for 1 if all
/// values are smaller.
fn sparkline(values: &[f64]) -> String {
    const BARS: [char; 7] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇'];
    let peak = values.iter().copied().fold(1.0, f64::max);
    values
        .iter()
        .map(|value| BARS[(value / peak * 6.0).ceil() as usize])
        .collect()
}

/// Builds all tables, each paired with the view that shows it. In addition, `View::Overview` shows them all.
fn build_tables(
    Snapshot {
        overview,
        connections,
        groups,
        ended_sessions,
    }: &Snapshot,
) -> Vec<(View, Table)> {
    let traffic_cells = |sample: &Sample| {
        [
            sample.sockets,
            sample.in_per_second as u64,
            sample.out_per_second as u64,
        ]
        .map(count_cell)
    };
    let nodes = List {
        total: overview.nodes.len(),
        is_complete: true,
        rows: overview.nodes.clone(),
    };
    let nodes = build_table(
        &nodes,
        [
            "GATEWAYS", "HEALTH", "SESSIONS", "SOCKETS", "IN/S", "OUT/S", "LAG", "VERSION",
        ],
        |node| {
            let [sockets, rate_in, rate_out] = traffic_cells(&node.current);
            [
                text_cell(&node.name),
                status_cell(&node.health),
                count_cell(node.sessions),
                sockets,
                rate_in,
                rate_out,
                count_cell(node.lag_records),
                text_cell(&node.version),
            ]
        },
    );
    // In a cluster, a hub's socket count and rates cover only the gateway that responded.
    let header = match overview.node {
        Some(_) => [
            "HUBS",
            "SESSIONS",
            "SOCKETS HERE",
            "IN/S HERE",
            "OUT/S HERE",
        ],
        None => ["HUBS", "SESSIONS", "SOCKETS", "IN/S", "OUT/S"],
    };
    let hubs = build_table(&overview.hubs, header, |hub| {
        let [sockets, rate_in, rate_out] = traffic_cells(&hub.current);
        [
            text_cell(&hub.name),
            if hub.is_damaged {
                status_cell("damaged")
            } else {
                count_cell(hub.sessions)
            },
            sockets,
            rate_in,
            rate_out,
        ]
    });
    let connections = build_table(
        connections,
        ["CONNECTIONS", "HUB", "STATE", "PENDING", "OUTBOX", "ID"],
        connection_row,
    );
    let groups = build_table(groups, ["GROUPS", "HUB", "MEMBERS"], |group| {
        [
            text_cell(&group.name),
            text_cell(&group.hub),
            count_cell(group.members as u64),
        ]
    });
    let ended_sessions = build_table(
        ended_sessions,
        ["ENDED SESSIONS", "HUB", "REASON", "AGO", "ID"],
        |end| {
            [
                user_cell(end.user.as_deref()),
                text_cell(&end.hub),
                status_cell(&end.reason),
                number_cell(format_duration(end.seconds_ago)),
                dim_cell(&end.id),
            ]
        },
    );
    let lists = [
        (View::Hubs, hubs),
        (View::Connections, connections),
        (View::Groups, groups),
        (View::EndedSessions, ended_sessions),
    ];
    // The table of gateways is shown only in a cluster.
    overview
        .node
        .is_some()
        .then_some((View::Hubs, nodes))
        .into_iter()
        .chain(lists)
        .collect()
}

/// Builds a table with a row for each item of `list`. The first column's title also shows `list.total`, the
/// number of items that the gateway found, which may be more than it returned.
fn build_table<Row, const COLUMNS: usize>(
    list: &List<Row>,
    header: [&str; COLUMNS],
    row_cells: impl Fn(&Row) -> [Cell; COLUMNS],
) -> Table {
    let mut header = header.map(str::to_owned).to_vec();
    header[0] += &format!(
        " ({}{})",
        HumanCount(list.total as u64),
        if list.is_complete { "" } else { " or more" }
    );
    Table {
        header,
        rows: list.rows.iter().map(|row| row_cells(row).into()).collect(),
    }
}

fn connection_row(row: &Connection) -> [Cell; 6] {
    let state = match &row.node {
        Some(node) if row.state == "remote" => text_cell(&format!("on {node}")),
        _ => status_cell(&row.state),
    };
    let outbox =
        number_cell(format!("{:.1}%", row.outbox_percent)).styled(match row.outbox_percent {
            80.0.. => Style::new().red(),
            50.0.. => Style::new().yellow(),
            _ => Style::new(),
        });
    [
        user_cell(row.user.as_deref()),
        text_cell(&row.hub),
        state,
        count_cell(row.outbox_messages as u64),
        outbox,
        dim_cell(&row.id),
    ]
}

fn user_cell(user: Option<&str>) -> Cell {
    user.map_or_else(|| dim_cell("(anonymous)"), text_cell)
}

fn dim_cell(content: &str) -> Cell {
    text_cell(content).styled(Style::new().dim())
}

/// Returns a cell for a health status, session state or end reason, coloured by severity.
fn status_cell(status: &str) -> Cell {
    text_cell(status).styled(status_style(status))
}

fn status_style(status: &str) -> Style {
    match status {
        "ready" | "connected" => Style::new().green(),
        "starting" | "stopping" | "disconnected" | "expired" => Style::new().yellow(),
        "client_closed"
        | "token_expired"
        | "closed_by_application"
        | "stopped"
        | "restarted"
        | "ending" => Style::new(),
        _ => Style::new().red(),
    }
}

/// Formats a duration in the largest unit of which it has at least two, or else in seconds. For example, 90
/// minutes is `90 min`, and 150 minutes is `2 h`.
fn format_duration(seconds: u64) -> String {
    let units = [(86_400, "d"), (3600, "h"), (60, "min")];
    let (unit_seconds, unit) = units
        .into_iter()
        .find(|(unit_seconds, _)| seconds >= 2 * unit_seconds)
        .unwrap_or((1, "s"));
    format!("{} {unit}", seconds / unit_seconds)
}
