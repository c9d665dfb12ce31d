//! Formats text tables. They have no borders, so that they are easy to copy and to process with shell tools.

use comfy_table::{Cell, CellAlignment, Table, presets};
pub use flotilla_proto::format::{bytes as format_bytes, ranges as format_ranges};

/// The number of spaces between two columns.
const COLUMN_GAP: u16 = 2;

/// Creates a table with these headings. A heading that starts with `>` right-aligns its column.
pub fn table<const N: usize>(headings: [&str; N]) -> Table {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING);
    table.set_header(headings.map(|heading| Cell::new(heading.trim_start_matches('>'))));
    for (index, heading) in headings.iter().enumerate() {
        let Some(column) = table.column_mut(index) else { continue };
        column.set_padding((0, COLUMN_GAP));
        if heading.starts_with('>') {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table
}

/// Renders `table` without trailing spaces.
pub fn render(table: &Table) -> String {
    table.lines().map(|line| line.trim_end().to_owned() + "\n").collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_sizes_and_ranges() {
        assert_eq!(format_bytes(17), "17 B");
        assert_eq!(format_bytes(3 * 1024 * 1024 / 2), "1.5 MiB");
        assert_eq!(format_ranges(&[0, 1, 2, 5, 7, 8]), "0-2, 5, 7-8");
        assert_eq!(format_ranges(&[]), "");
    }

    #[test]
    fn columns_are_aligned() {
        let mut table = table(["node", ">lag"]);
        table.add_row(["1", "5"]).add_row(["2", "1000"]);
        assert_eq!(render(&table), "node   lag\n1        5\n2     1000\n");
    }
}
