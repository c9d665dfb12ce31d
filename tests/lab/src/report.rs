//! `flotilla-lab report`: renders a history file as an HTML page.

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use flotilla_checker::history::HistoryLine;
use flotilla_checker::read::{self, ReadError};
use flotilla_checker::report;
use flotilla_cli::{GlobalArgs, exit, output};
use serde_json::json;

/// Arguments of `flotilla-lab report`.
#[derive(clap::Args, Debug)]
#[command(after_help = "History files are written by `flotilla-lab chaos --history` and \
                  `flotilla-sim --history`. The page is a self-contained HTML file.")]
pub struct ReportArgs {
    /// History file to render
    history: PathBuf,
    /// Output file [default: the history's path with the extension .html]
    #[arg(short, long)]
    output: Option<PathBuf>,
}

/// Runs `flotilla-lab report` and prints the path of the page.
pub fn run(global: &GlobalArgs, args: &ReportArgs) -> Result<()> {
    let page = match &args.output {
        Some(output) => output.clone(),
        None => check_replaceable(args.history.with_extension("html"))?,
    };
    render_page(&args.history, &page)?;
    let page = page.display().to_string();
    if global.json { output::json(&json!({ "page": page })) } else { output::line(format!("wrote {page}")) }
}

/// Renders one history file as an HTML page at `output`.
pub fn render_page(history: &Path, output: &Path) -> Result<()> {
    let page = report::page(&read_history(history)?);
    std::fs::write(output, page).with_context(|| format!("cannot write {}", output.display()))
}

fn read_history(history: &Path) -> Result<Vec<HistoryLine>> {
    let name = history.display();
    let file =
        File::open(history).map_err(|error| exit::usage_error(format!("cannot read {name}: {error}")))?;
    let mut lines = Vec::new();
    for line in read::lines(BufReader::new(file)) {
        match line {
            Ok(line) => lines.push(line),
            // Render the lines before the truncation. The page then states that the run has no verdict.
            Err(cut @ ReadError::Truncated { .. }) => output::stderr_line(format!("{name}: {cut}")),
            Err(error) => return Err(exit::usage_error(format!("{name}: {error}"))),
        }
    }
    Ok(lines)
}

/// Returns `path`, which the user did not name, unless it holds something other than an earlier report.
fn check_replaceable(path: PathBuf) -> Result<PathBuf> {
    let is_report = || std::fs::read_to_string(&path).is_ok_and(|page| page.contains(report::GENERATOR_TAG));
    if path.symlink_metadata().is_err() || is_report() {
        return Ok(path);
    }
    Err(exit::usage_error(format!(
        "{} exists and is not a Flotilla report: move it away, or choose another --output",
        path.display()
    )))
}
