//! Columns of text for people.

/// Lays rows out below a header, as wide as each column needs; two spaces between columns, none at
/// the end of a line.
pub(super) fn table<const N: usize>(header: [&str; N], rows: &[[String; N]]) -> String {
    table_without(&[], header, rows)
}

/// The same, without the columns that have these headers.
pub(super) fn table_without<const N: usize>(
    hidden: &[&str],
    header: [&str; N],
    rows: &[[String; N]],
) -> String {
    let is_shown = header.map(|text| !hidden.contains(&text));
    let mut widths = header.map(|text| text.chars().count());
    for row in rows {
        for (width, text) in widths.iter_mut().zip(row) {
            *width = (*width).max(text.chars().count());
        }
    }
    let header = header.map(str::to_owned);
    let mut out = String::new();
    for row in std::iter::once(&header).chain(rows) {
        let mut line = String::new();
        let cells = row.iter().zip(widths).zip(is_shown);
        for (text, width) in cells.filter_map(|(cell, is_shown)| is_shown.then_some(cell)) {
            line.push_str(&format!("{text:<width$}  "));
        }
        out.push_str(line.trim_end());
        out.push('\n');
    }
    out
}

/// Returns `text`, or a dash if `text` is empty.
pub(super) fn dash(text: &str) -> String {
    match text {
        "" => "-".to_owned(),
        text => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_widest_text() {
        let rows = [["a", ""], ["é-long", "x"]].map(|row| row.map(str::to_owned));
        assert_eq!(table(["N", "ROLE"], &rows), "N       ROLE\na\né-long  x\n");
    }
}
