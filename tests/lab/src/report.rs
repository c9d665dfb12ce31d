//! `flotilla-lab report`: renders history files as HTML pages.

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use flotilla_checker::history::HistoryLine;
use flotilla_checker::read::{self, ReadError};
use flotilla_checker::report::{self, MarkdownTable, RunSummary, SoakReport};
use flotilla_checker::sometimes;
use flotilla_cli::{GlobalArgs, exit, output};
use serde_json::json;

/// Arguments of `flotilla-lab report`.
#[derive(clap::Args, Debug)]
#[command(after_help = "History files are written by `flotilla-lab chaos --history` and \
                  `flotilla-sim --history`. Each page is a self-contained HTML file. With several \
                  histories, --output is a directory that receives index.html and one \
                  page per history, named after its file.")]
pub struct ReportArgs {
    /// History files to render
    #[arg(required = true)]
    histories: Vec<PathBuf>,
    /// Output file, or the output directory for an index with one page per history [default: the history's
    /// path with the extension .html]
    #[arg(short, long)]
    output: Option<PathBuf>,
    /// Markdown file with the table of bugs found, to include in the index (such as wiki/Bugs-found.md). Uses
    /// the first table under a heading that contains "ledger", or else the first table in the file
    #[arg(long)]
    bugs: Option<PathBuf>,
    /// Markdown file with the table of mutants, to include in the index. Uses the first table under a heading
    /// that contains "mutant", or else the first table in the file
    #[arg(long)]
    mutants: Option<PathBuf>,
    /// Treat the runs as a soak test: the index shows in red every sometimes-assertion that no run reached
    #[arg(long)]
    soak: bool,
    /// Title of the index page
    #[arg(long, default_value = "Flotilla runs")]
    title: String,
}

/// Runs `flotilla-lab report` and prints the path of the page or the index.
pub fn run(global: &GlobalArgs, args: &ReportArgs) -> Result<()> {
    let page = match &args.histories[..] {
        [history] if !args.output.as_ref().is_some_and(|output| output.is_dir()) => {
            render_one(history, args)?
        }
        histories => render_many(histories, args)?,
    };
    let page = page.display().to_string();
    if global.json { output::json(&json!({ "page": page })) } else { output::line(format!("wrote {page}")) }
}

fn render_one(history: &Path, args: &ReportArgs) -> Result<PathBuf> {
    if args.bugs.is_some() || args.mutants.is_some() || args.soak {
        return Err(exit::usage_error(
            "--bugs, --mutants and --soak apply only to an index: set --output to a directory",
        ));
    }
    let output = args.output.clone().map_or_else(|| check_replaceable(history.with_extension("html")), Ok)?;
    render_page(history, &output)?;
    Ok(output)
}

/// Renders one history file as an HTML page at `output`.
pub fn render_page(history: &Path, output: &Path) -> Result<()> {
    write(output.to_owned(), &report::page(&read_history(history)?)).map(drop)
}

fn render_many(histories: &[PathBuf], args: &ReportArgs) -> Result<PathBuf> {
    let directory = args.output.as_ref().ok_or_else(|| {
        exit::usage_error(
            "multiple history files require --output, the directory for their pages and index.html",
        )
    })?;
    std::fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
    check_replaceable(directory.join("index.html"))?;
    let mut runs = Vec::new();
    let mut names = std::collections::BTreeSet::new();
    for history in histories {
        let lines = read_history(history)?;
        let name = Path::new(history.file_name().unwrap_or_default()).with_extension("html");
        if !names.insert(name.clone()) {
            return Err(exit::usage_error(format!(
                "two history files would both be rendered to {}: rename one",
                name.display()
            )));
        }
        write(check_replaceable(directory.join(&name))?, &report::page(&lines))?;
        runs.push(RunSummary::new(&lines, Some(name.display().to_string())));
    }
    let index = SoakReport {
        title: args.title.clone(),
        runs,
        bugs: read_table(args.bugs.as_deref(), "ledger")?,
        mutants: read_table(args.mutants.as_deref(), "mutant")?,
        required_counters: if args.soak {
            sometimes::ALL.map(|assertion| assertion.name.to_owned()).into()
        } else {
            Vec::new()
        },
        ..SoakReport::default()
    };
    write(directory.join("index.html"), &report::index(&index))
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

fn read_table(file: Option<&Path>, heading: &str) -> Result<Option<MarkdownTable>> {
    let Some(file) = file else { return Ok(None) };
    let name = file.display();
    let text = std::fs::read_to_string(file)
        .map_err(|error| exit::usage_error(format!("cannot read {name}: {error}")))?;
    let table = MarkdownTable::read(&text, heading).or_else(|| MarkdownTable::read(&text, ""));
    table.map(Some).ok_or_else(|| exit::usage_error(format!("{name} contains no Markdown table")))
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

fn write(path: PathBuf, page: &str) -> Result<PathBuf> {
    std::fs::write(&path, page).with_context(|| format!("cannot write {}", path.display()))?;
    Ok(path)
}
