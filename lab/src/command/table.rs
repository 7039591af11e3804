//! Human-readable tables.

use std::io::{self, Write};

/// A text table. The first column is left-aligned, and numbers are right-aligned. An empty header is not
/// printed.
#[derive(Debug)]
pub(crate) struct Table {
    rows: Vec<Vec<String>>,
    /// The first of the trailing text columns, which are left-aligned.
    text_from: usize,
}

impl Table {
    /// Creates a table whose text columns start at `column`.
    pub(crate) fn with_text_from(column: usize, header: &[&str]) -> Self {
        Self {
            rows: vec![header.iter().map(|&name| name.into()).collect()],
            text_from: column,
        }
    }

    /// Adds a row.
    pub(crate) fn row(&mut self, cells: Vec<String>) {
        self.rows.push(cells);
    }

    /// Writes the table with aligned columns.
    ///
    /// # Errors
    /// Fails if writing to `out` fails.
    pub(crate) fn print(&self, out: &mut dyn Write) -> io::Result<()> {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or(0);
        let width = |column: usize| {
            self.rows
                .iter()
                .filter_map(|row| row.get(column))
                .map(|cell| cell.chars().count())
                .max()
                .unwrap_or(0)
        };
        let widths: Vec<usize> = (0..columns).map(width).collect();

        for row in self.rows.iter().filter(|row| !row.is_empty()) {
            let mut line = String::new();
            for (column, (cell, &width)) in row.iter().zip(&widths).enumerate() {
                match column {
                    0 => line.push_str(&format!("{cell:<width$}")),
                    _ if column >= self.text_from => line.push_str(&format!("  {cell:<width$}")),
                    _ => line.push_str(&format!("  {cell:>width$}")),
                }
            }
            writeln!(out, "{}", line.trim_end())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_columns_are_aligned() {
        let mut table = Table::with_text_from(2, &["bug", "seeds", "seen as"]);
        table.row(vec!["a".into(), "9".into(), "x".into()]);
        table.row(vec!["long".into(), "12345".into()]);
        let mut out = Vec::new();
        table.print(&mut out).expect("writing to a Vec cannot fail");
        let text = String::from_utf8(out).expect("UTF-8");
        assert_eq!(text, "bug   seeds  seen as\na         9  x\nlong  12345\n");
    }
}
