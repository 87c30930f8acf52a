//! Makes the documents from the saved results.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum as _;
use serde::de::DeserializeOwned;

use super::parts::{DIRECTORY, Part, PartRun};
use super::{interfaces, sizing, tables};
use crate::command::compression;
use crate::command::growth::Axis;
use crate::markdown::{Table, replace_block};
use crate::peers::page as comparison;
use crate::peers::results::Results;
use crate::procfs::Machine;
use crate::report::Figures;

const TEMPLATE: &str = "bench/page.md";
const PAGE: &str = "docs/benchmarks.md";
const README: &str = "README.md";
const SIZING: &str = "docs/operations/sizing.md";
const TRIAL_WARNING: &str = "**These figures are from a trial with tiny loads, and mean nothing.**";

/// Returns the path and the text of each document and plot. Figures that the results lack are marked as such.
///
/// # Errors
/// A file can't be read or parsed, or has no place for one of its tables.
pub fn render(repository: &Path) -> Result<Vec<(String, String)>> {
    let read = |file| {
        fs::read_to_string(repository.join(file)).with_context(|| format!("cannot read {file}"))
    };
    let runs = Runs::load(repository)?;
    let peers: Results = runs.values(Part::Peers)?;
    let durable: Results = runs.values(Part::Durable)?;
    let compression: compression::Values = runs.values(Part::Compression)?;

    let mut page = read(TEMPLATE)?;
    let mut texts = page_texts(&runs, &peers)?;
    texts.extend(durable_texts(&durable));
    texts.extend(compression_texts(&compression));
    for (name, text) in texts {
        let place = format!("{{{{{name}}}}}");
        ensure!(page.contains(&place), "{TEMPLATE} has no {place}");
        page = page.replace(&place, text.trim());
    }

    let summary = format!(
        "{}\n{}\n{}\n{}",
        comparison::readme_table(&peers, &durable),
        comparison::sync_time(&peers),
        comparison::rounds(&peers),
        runs.origin(&[Part::Peers, Part::Durable])
    );
    let readme = replace_block(&read(README)?, "peers", &summary).context(README)?;

    let mut guide = read(SIZING)?;
    for (name, text) in sizing_blocks(&runs)? {
        guide = replace_block(&guide, name, &text).context(SIZING)?;
    }

    let mut documents = vec![
        (PAGE.to_owned(), page),
        (README.to_owned(), readme),
        (SIZING.to_owned(), guide),
    ];
    let mut plots = comparison::PLAIN.plots(&peers);
    plots.extend(comparison::DURABLE.plots(&durable));
    plots.extend(comparison::COMPRESSED.plots(&compression.servers));
    plots.push((
        "readme.svg".to_owned(),
        comparison::readme_plot(&peers, &durable),
    ));
    for (file, svg) in plots {
        documents.push((format!("{DIRECTORY}/{file}"), svg));
    }
    Ok(documents)
}

fn page_texts(runs: &Runs, peers: &Results) -> Result<Vec<(&'static str, String)>> {
    let growth = runs.values(Part::Growth)?;
    let recovery = runs.values(Part::Recovery)?;
    let interface_rows: Vec<_> = runs.values(Part::Interfaces)?;
    let http_rows: Vec<_> = runs.values(Part::Http)?;
    Ok(vec![
        ("origin", runs.origin(Part::value_variants())),
        ("rounds", comparison::rounds(peers)),
        ("sync", comparison::sync_time(peers)),
        ("servers", comparison::servers(peers)),
        ("overview", comparison::PLAIN.overview(peers)),
        ("comparison", comparison::PLAIN.tables(peers)),
        ("capacity", tables::capacity(&runs.values(Part::Capacity)?)),
        ("memory", tables::memory(&runs.values(Part::Memory)?)),
        ("waiting-delivery", tables::waiting_delivery(&recovery)),
        ("hub-task", tables::hub_task(&runs.values(Part::HubTask)?)),
        ("handshakes", tables::handshakes(&recovery)),
        ("sessions", tables::fold(&runs.values(Part::Fold)?)),
        ("members", tables::growth(&growth, Axis::Members)),
        ("groups", tables::growth(&growth, Axis::Groups)),
        ("hubs", tables::growth(&growth, Axis::Hubs)),
        ("gateways", tables::growth(&growth, Axis::Gateways)),
        (
            "exactly-once",
            tables::exactly_once(&runs.values(Part::ExactlyOnce)?),
        ),
        (
            "subscriptions",
            tables::subscriptions(&runs.values(Part::Subscriptions)?),
        ),
        ("ordered", tables::ordered(&runs.values(Part::Ordered)?)),
        ("interfaces", interfaces::table(&interface_rows)),
        ("http", interfaces::http_table(&http_rows)),
        ("deltas", tables::deltas(runs.values(Part::Deltas)?)),
        ("commands", runs.commands()),
    ])
}

fn durable_texts(results: &Results) -> [(&'static str, String); 4] {
    [
        ("durable-rounds", comparison::rounds(results)),
        ("durable-servers", comparison::servers(results)),
        ("durable-overview", comparison::DURABLE.overview(results)),
        ("durable", comparison::DURABLE.tables(results)),
    ]
}

fn compression_texts(values: &compression::Values) -> [(&'static str, String); 6] {
    let servers = &values.servers;
    [
        ("compression-rounds", comparison::rounds(servers)),
        ("compression-faults", comparison::faults(servers)),
        (
            "compression-overview",
            comparison::COMPRESSED.overview(servers),
        ),
        ("compression", comparison::COMPRESSED.tables(servers)),
        ("compression-idle", comparison::idle_cost(servers)),
        ("formats", compression::formats_table(&values.formats)),
    ]
}

fn sizing_blocks(runs: &Runs) -> Result<[(&'static str, String); 5]> {
    let capacity: Figures = runs.values(Part::Capacity)?;
    let fold = runs.values(Part::Fold)?;
    let memory = sizing::hub_memory(&runs.values(Part::Growth)?);
    let origin = runs.origin(&[
        Part::Capacity,
        Part::Fold,
        Part::Growth,
        Part::Recovery,
        Part::HubTask,
    ]);
    Ok([
        ("cpu", format!("{origin}\n\n{}", sizing::cpu(&capacity))),
        ("hub-task", sizing::hub_task(&runs.values(Part::HubTask)?)),
        ("memory", memory),
        (
            "handshakes",
            sizing::handshakes(&runs.values(Part::Recovery)?),
        ),
        ("ceiling", sizing::ceiling(&capacity, &fold)),
    ])
}

/// The saved results of the parts that have any.
struct Runs(BTreeMap<Part, PartRun>);

impl Runs {
    fn load(repository: &Path) -> Result<Self> {
        let mut runs = BTreeMap::new();
        for &part in Part::value_variants() {
            if let Some(run) = part.load(repository)? {
                runs.insert(part, run);
            }
        }
        Ok(Self(runs))
    }

    /// Returns a part's values, which are empty if it has not been measured.
    fn values<T: Default + DeserializeOwned>(&self, part: Part) -> Result<T> {
        let Some(run) = self.0.get(&part) else {
            return Ok(T::default());
        };
        T::deserialize(&run.values)
            .with_context(|| format!("cannot read the part `{}`", part.name()))
    }

    /// Says on which machines and at which commits these parts were measured.
    fn origin(&self, parts: &[Part]) -> String {
        let mut sentences = BTreeSet::new();
        let mut is_trial = false;
        for run in parts.iter().filter_map(|part| self.0.get(part)) {
            let Machine {
                cpu_model,
                cores,
                kernel,
                ..
            } = &run.machine;
            let commit = &run.commit;
            sentences.insert(format!(
                "Measured at commit `{commit}`, on {cores} cores ({cpu_model}) with Linux {kernel}."
            ));
            is_trial |= run.is_trial;
        }
        let origin = Vec::from_iter(sentences).join("\n");
        if is_trial {
            return format!("{TRIAL_WARNING}\n{origin}");
        }
        origin
    }

    /// Returns a table of the parts, with links to their raw results.
    fn commands(&self) -> String {
        let mut table = Table::new(["Part", "Command", "Commit", "Load at the start", "Seconds"]);
        for (part, run) in &self.0 {
            let name = part.name();
            let cells = [
                format!("`{} {}`", part.program(), run.command),
                format!("`{}`", run.commit),
                run.machine.load_average.clone(),
                run.seconds.to_string(),
            ];
            table.add(&format!("[{name}](benchmarks/{name}.json)"), cells);
        }
        table.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::markdown::NOT_MEASURED;

    const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

    #[test]
    fn the_committed_documents_show_the_saved_results() {
        let repository = Path::new(REPOSITORY);
        for (file, text) in render(repository).unwrap() {
            let committed = fs::read_to_string(repository.join(&file)).unwrap();
            assert!(
                committed == text,
                "{file} is out of date: run `cargo run -p oncewire-bench -- page --render`"
            );
            assert!(!text.contains(NOT_MEASURED), "{file} lacks figures");
        }
    }

    #[test]
    fn no_committed_result_is_from_a_trial() {
        for (part, run) in Runs::load(Path::new(REPOSITORY)).unwrap().0 {
            assert!(!run.is_trial, "run `scripts/benchmarks {}`", part.name());
        }
    }
}
