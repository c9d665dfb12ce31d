//! Reads hand-maintained Markdown tables, such as the list of bugs found and the table of mutants.
//!
//! ```text
//!   | seed | what | why | fix |
//!   |------|------|-----|-----|
//!   | 4711 | a write acknowledged twice | ... | 1a2b3c4 |
//! ```
//!
//! Using Markdown lets the tables live in the wiki. A `|` inside a cell is written `\|`.

use super::escaping::escape;

/// A parsed Markdown table.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MarkdownTable {
    /// The column names.
    pub header: Vec<String>,
    /// The rows, each with as many cells as `header`.
    pub rows: Vec<Vec<String>>,
}

impl MarkdownTable {
    /// Parses the first table in the first section whose heading contains `heading`, ignoring case. If
    /// `heading` is empty, parses the first table in `text`. Returns `None` if there is no such table.
    pub fn read(text: &str, heading: &str) -> Option<Self> {
        let heading = heading.to_lowercase();
        let is_heading = |line: &&str| line.starts_with('#') && line.to_lowercase().contains(&heading);
        let lines = text.lines().map(str::trim);
        let lines: Vec<&str> = match &heading[..] {
            "" => lines.collect(),
            _ => lines
                .skip_while(|line| !is_heading(line))
                .skip(1)
                .take_while(|line| !line.starts_with('#'))
                .collect(),
        };
        let rows = lines
            .into_iter()
            .skip_while(|line| !line.starts_with('|'))
            .take_while(|line| line.starts_with('|'));
        let mut rows = rows.map(cells).filter(|cells| !is_rule(cells));
        let header = rows.next()?;
        let width = header.len();
        let fit = |mut row: Vec<String>| {
            row.resize(width, String::new());
            row
        };
        Some(Self { rows: rows.map(fit).collect(), header })
    }

    /// Renders the table as HTML with the given element id.
    pub(super) fn html(&self, id: &str) -> String {
        let row = |cells: &Vec<String>, tag: &str| {
            let cells = cells.iter().map(|cell| format!("<{tag}>{}</{tag}>", escape(cell)));
            format!("<tr>{}</tr>", cells.collect::<String>())
        };
        let rows: String = self.rows.iter().map(|cells| row(cells, "td")).collect();
        let header = row(&self.header, "th");
        format!(
            "<div class=\"wide\"><table id=\"{id}\"><thead>{header}</thead>\
             <tbody>{rows}</tbody></table></div>"
        )
    }
}

fn cells(line: &str) -> Vec<String> {
    let hidden = line.replace("\\|", "\0");
    let inner = hidden.trim_start_matches('|').trim_end().trim_end_matches('|');
    inner.split('|').map(|cell| cell.trim().replace('\0', "|").replace('`', "")).collect()
}

/// Returns whether a row is the delimiter row below the header.
fn is_rule(cells: &[String]) -> bool {
    cells.iter().all(|cell| cell.contains('-') && cell.chars().all(|c| matches!(c, '-' | ':')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_is_found_below_heading() {
        let text = "# Testing\n| a |\n|---|\n| 1 |\n\n## The bug ledger\nwords\n\n| seed | what |\n\
            |:--|--:|\n| 7 | `x` \\| y |\n| 8 |\n\n## Next\n| no |\n";
        let ledger = MarkdownTable::read(text, "bug LEDGER").expect("a table");
        assert_eq!(ledger.header, ["seed", "what"]);
        assert_eq!(ledger.rows, [["7", "x | y"], ["8", ""]]);
        assert_eq!(MarkdownTable::read(text, "").expect("a table").header, ["a"]);
        assert_eq!(MarkdownTable::read(text, "mutants"), None);
        assert_eq!(MarkdownTable::read("", ""), None);
    }
}
