//! `flotilla-lab report`: records of runs as pages to look at.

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

/// What `report` takes.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "A record is what `flotilla-lab chaos --record` and `flotilla-sim --record` write. A page needs no network \
and no other file. With several records, OUTPUT is a directory: it gets a page for each record, named like the record, and \
index.html."
)]
pub struct ReportArgs {
    /// The records
    #[arg(required = true)]
    histories: Vec<PathBuf>,
    /// Where the page goes (default: the record with the extension .html), or the directory for the pages of several
    #[arg(short, long)]
    output: Option<PathBuf>,
    /// A text file with the bug ledger, for the index: a Markdown table, the first below a heading that has "ledger" in it,
    /// or the first of all
    #[arg(long)]
    bugs: Option<PathBuf>,
    /// A text file with the table of planted bugs, for the index: the first below a heading that has "planted" in it, or
    /// the first of all
    #[arg(long)]
    mutants: Option<PathBuf>,
    /// Hold the runs against what must happen in a night of them: what never did is red in the index
    #[arg(long)]
    soak: bool,
    /// The index's title
    #[arg(long, default_value = "Flotilla runs")]
    title: String,
}

/// `flotilla-lab report`: says where the page is, or that of all.
pub fn run(common: &GlobalArgs, args: &ReportArgs) -> Result<()> {
    let page = match &args.histories[..] {
        [history] if !args.output.as_ref().is_some_and(|output| output.is_dir()) => {
            render_one(history, args)?
        }
        histories => render_many(histories, args)?,
    };
    let page = page.display().to_string();
    if common.json { output::json(&json!({ "page": page })) } else { output::line(format!("wrote {page}")) }
}

fn render_one(history: &Path, args: &ReportArgs) -> Result<PathBuf> {
    if args.bugs.is_some() || args.mutants.is_some() || args.soak {
        return Err(exit::usage_error(
            "--bugs, --planted and --night belong to an index: give --output a directory",
        ));
    }
    let output = args.output.clone().unwrap_or_else(|| history.with_extension("html"));
    render_page(history, &output)?;
    Ok(output)
}

/// Makes a page of a record.
pub fn render_page(history: &Path, output: &Path) -> Result<()> {
    write(output.to_owned(), &report::page(&read_history(history)?)).map(drop)
}

fn render_many(histories: &[PathBuf], args: &ReportArgs) -> Result<PathBuf> {
    let directory = args.output.as_ref().ok_or_else(|| {
        exit::usage_error("several records need --output, the directory for their pages and index.html")
    })?;
    std::fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
    let mut runs = Vec::new();
    let mut names = std::collections::BTreeSet::new();
    for history in histories {
        let lines = read_history(history)?;
        let name = Path::new(history.file_name().unwrap_or_default()).with_extension("html");
        if !names.insert(name.clone()) {
            return Err(exit::usage_error(format!(
                "two records would both become {}: rename one",
                name.display()
            )));
        }
        write(directory.join(&name), &report::page(&lines))?;
        runs.push(RunSummary::new(&lines, Some(name.display().to_string())));
    }
    let index = SoakReport {
        title: args.title.clone(),
        runs,
        bugs: read_table(args.bugs.as_deref(), "ledger")?,
        mutants: read_table(args.mutants.as_deref(), "planted")?,
        required_probes: if args.soak {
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
            // What was written before is still worth a page, which says that there is no verdict.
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
    table.map(Some).ok_or_else(|| exit::usage_error(format!("{name} holds no table")))
}

fn write(path: PathBuf, page: &str) -> Result<PathBuf> {
    std::fs::write(&path, page).with_context(|| format!("cannot write {}", path.display()))?;
    Ok(path)
}
