//! Turns results into Markdown and SVG.
//!
//! The [`layouts`] say which figures a comparison shows, and [`tables`] makes their tables and plots. [`readme`] has
//! the README's selection, and [`notes`] describes the run. All of them get their figures from [`cells`].

mod cells;
mod layouts;
mod notes;
mod readme;
mod tables;
#[cfg(test)]
mod tests;

pub use layouts::{COMPRESSED, DURABLE, PLAIN};
pub use notes::{faults, idle_cost, rounds, servers, sync_time};
pub use readme::{readme_plot, readme_table};
pub use tables::builds;
