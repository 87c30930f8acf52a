//! Renders a snapshot as lines of text.

use console::{Style, style};
use indicatif::{HumanBytes, HumanCount};
use oncewire::admin::api::answers::{Connection, List, Overview, Sample};

use super::source::Snapshot;
use super::table::{Cell, Table, count, figure, text};
use crate::client::escaped;

/// Selects the tables shown below the totals.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum View {
    Overview,
    Hubs,
    Connections,
    Groups,
    Ends,
}

/// The views and their names. The first letter of a name is its keyboard shortcut.
const VIEWS: [(View, &str); 5] = [
    (View::Overview, "overview"),
    (View::Hubs, "hubs"),
    (View::Connections, "connections"),
    (View::Groups, "groups"),
    (View::Ends, "ends"),
];

impl View {
    pub fn of_key(key: u8) -> Option<Self> {
        VIEWS.iter().find(|(_, name)| name.starts_with(char::from(key))).map(|(view, _)| *view)
    }
}

pub fn lines(snapshot: &Snapshot, view: View, (height, width): (usize, usize)) -> Vec<String> {
    let mut lines = totals(&snapshot.overview, width);
    let tables = tables(snapshot).into_iter().filter(|(of, _)| view == View::Overview || view == *of);
    let tables: Vec<_> = tables.map(|(_, table)| table).collect();
    // Each table also needs a blank line and a header. All tables share the same row limit.
    let needed = |rows: usize| tables.iter().map(|table| 2 + table.rows.len().min(rows)).sum::<usize>();
    let rows_max = (1..height).rev().find(|rows| lines.len() + needed(*rows) <= height).unwrap_or(1);
    for table in &tables {
        lines.push(String::new());
        lines.extend(table.lines(rows_max, width));
    }
    lines
}

pub fn footer(view: View, is_paused: bool, trouble: Option<&str>) -> String {
    if let Some(trouble) = trouble {
        return style(format!("Out of date; q quits. {}", escaped(trouble))).red().bold().to_string();
    }
    let entry = |(name, is_on): (&str, bool)| {
        let entry = style(format!("[{}]{}", &name[..1], &name[1..]));
        if is_on { entry.cyan().bold() } else { entry.dim() }.to_string()
    };
    let others = [(if is_paused { "paused" } else { "pause" }, is_paused), ("quit", false)];
    VIEWS
        .iter()
        .map(|(of, name)| (*name, *of == view))
        .chain(others)
        .map(entry)
        .collect::<Vec<_>>()
        .join("  ")
}

fn totals(seen: &Overview, width: usize) -> Vec<String> {
    let title = format!(
        "{} {}  {}  up {}  memory {} of {}",
        style(escaped(seen.node.as_deref().unwrap_or("oncewire"))).bold(),
        escaped(&seen.version),
        tone(&seen.health).bold().apply_to(escaped(&seen.health)),
        duration(seen.uptime_seconds),
        HumanBytes(seen.memory_bytes),
        HumanBytes(seen.memory_bytes_max),
    );
    let line = |name: &str, of: fn(&Sample) -> f64, colour: Style| {
        let start = format!("{name:<14}{:>10}  ", HumanCount(of(&seen.now) as u64).to_string());
        let first = seen.history.len().saturating_sub(width.saturating_sub(start.len()));
        let values: Vec<_> = seen.history[first..].iter().map(of).collect();
        format!("{start}{}", colour.apply_to(sparkline(&values)))
    };
    vec![
        title,
        line("Connected", |sample| sample.sockets as f64, Style::new().cyan()),
        line("Messages in/s", |sample| sample.in_per_second, Style::new().blue()),
        line("Messages out/s", |sample| sample.out_per_second, Style::new().magenta()),
    ]
}

fn sparkline(values: &[f64]) -> String {
    const BARS: [char; 7] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇'];
    let top = values.iter().copied().fold(1.0, f64::max);
    values.iter().map(|value| BARS[(value / top * 6.0).ceil() as usize]).collect()
}

fn tables(Snapshot { overview, connections, groups, ends }: &Snapshot) -> Vec<(View, Table)> {
    let traffic =
        |now: &Sample| [now.sockets, now.in_per_second as u64, now.out_per_second as u64].map(count);
    let nodes = List { total: overview.nodes.len(), is_complete: true, rows: overview.nodes.clone() };
    let nodes = table(
        &nodes,
        ["GATEWAYS", "HEALTH", "SESSIONS", "SOCKETS", "IN/S", "OUT/S", "LAG", "VERSION"],
        |node| {
            let [sockets, into, out] = traffic(&node.now);
            [
                text(&node.name),
                word(&node.health),
                count(node.sessions),
                sockets,
                into,
                out,
                count(node.lag_records),
                text(&node.version),
            ]
        },
    );
    let head = match overview.node {
        Some(_) => ["HUBS", "SESSIONS", "SOCKETS HERE", "IN/S HERE", "OUT/S HERE"],
        None => ["HUBS", "SESSIONS", "SOCKETS", "IN/S", "OUT/S"],
    };
    let hubs = table(&overview.hubs, head, |hub| {
        let [sockets, into, out] = traffic(&hub.now);
        [
            text(&hub.name),
            if hub.is_damaged { word("damaged") } else { count(hub.sessions) },
            sockets,
            into,
            out,
        ]
    });
    let connections =
        table(connections, ["CONNECTIONS", "HUB", "STATE", "WAITING", "OUTBOX", "ID"], connection);
    let groups = table(groups, ["GROUPS", "HUB", "MEMBERS"], |group| {
        [text(&group.name), text(&group.hub), count(group.members as u64)]
    });
    let ends = table(ends, ["RECENT ENDS", "HUB", "REASON", "AGO", "ID"], |end| {
        [
            user(end.user.as_deref()),
            text(&end.hub),
            word(&end.reason),
            figure(duration(end.seconds_ago)),
            dim(&end.id),
        ]
    });
    let lists =
        [(View::Hubs, hubs), (View::Connections, connections), (View::Groups, groups), (View::Ends, ends)];
    overview.node.is_some().then_some((View::Hubs, nodes)).into_iter().chain(lists).collect()
}

fn table<Row, const COLUMNS: usize>(
    list: &List<Row>,
    head: [&str; COLUMNS],
    cells: impl Fn(&Row) -> [Cell; COLUMNS],
) -> Table {
    let mut head = head.map(str::to_owned).to_vec();
    head[0] +=
        &format!(" ({}{})", HumanCount(list.total as u64), if list.is_complete { "" } else { " or more" });
    Table { head, rows: list.rows.iter().map(|row| cells(row).into()).collect() }
}

fn connection(row: &Connection) -> [Cell; 6] {
    let state = match &row.node {
        Some(node) if row.state == "elsewhere" => text(&format!("on {node}")),
        _ => word(&row.state),
    };
    let outbox = figure(format!("{:.1}%", row.outbox_percent)).styled(match row.outbox_percent {
        80.0.. => Style::new().red(),
        50.0.. => Style::new().yellow(),
        _ => Style::new(),
    });
    [
        user(row.user.as_deref()),
        text(&row.hub),
        state,
        count(row.outbox_messages as u64),
        outbox,
        dim(&row.id),
    ]
}

fn user(user: Option<&str>) -> Cell {
    user.map_or_else(|| dim("(anonymous)"), text)
}

fn dim(words: &str) -> Cell {
    text(words).styled(Style::new().dim())
}

/// Returns a cell for a health status, session state or end reason, coloured by severity.
fn word(word: &str) -> Cell {
    text(word).styled(tone(word))
}

fn tone(word: &str) -> Style {
    match word {
        "ready" | "connected" => Style::new().green(),
        "starting" | "stopping" | "away" | "expired" => Style::new().yellow(),
        "client_closed" | "closed_by_application" | "stopped" | "restarted" | "ending" => Style::new(),
        _ => Style::new().red(),
    }
}

fn duration(seconds: u64) -> String {
    let units = [(86_400, "d"), (3600, "h"), (60, "min")];
    let (size, unit) = units.into_iter().find(|(size, _)| seconds >= 2 * size).unwrap_or((1, "s"));
    format!("{} {unit}", seconds / size)
}
