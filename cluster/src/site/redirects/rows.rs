//! Splits a list of redirects into rows of source, target and status.

use settings::{pattern::without_invisible, url_list::cells};

use super::line::is_url;

const DELIMITERS: [char; 3] = [',', ';', '\t'];
/// The words by which a CSV header names the source, the target and the status.
const HEADINGS: [&str; 3] = [
    "from source old",
    "to target destination new",
    "status code",
];
/// The words that name a condition, which must not be skipped like a column of notes.
const CONDITIONS: &str = "country language role condition conditions";

/// The delimiter of a CSV table, and the positions of its source, target and status.
type Layout = (char, Vec<usize>);

/// Returns the number and the columns of each line. Skips empty lines, comments, and a title or header above the rest.
pub(super) fn rows(text: &str) -> impl Iterator<Item = (usize, Vec<String>)> {
    // Some spreadsheets end lines with only a carriage return.
    let separator = if text.contains('\n') { '\n' } else { '\r' };
    let (mut layout, mut has_begun) = (None, false);
    (1..)
        .zip(text.split(separator))
        .filter_map(move |(number, line)| {
            let line = without_invisible(line);
            let columns = columns(line.trim());
            if columns.is_empty() {
                return None;
            }
            has_begun |= line.contains('/');
            if !has_begun {
                layout = layout_of(&line);
                return None;
            }
            let Some((delimiter, positions)) = &layout else {
                return Some((number, columns));
            };
            let cells = cells(&line, *delimiter);
            let named = positions.iter().filter_map(|at| cells.get(*at));
            Some((
                number,
                named.filter(|cell| !cell.is_empty()).cloned().collect(),
            ))
        })
}

/// Reads a CSV header, if it names a source and a target.
fn layout_of(header: &str) -> Option<Layout> {
    DELIMITERS.into_iter().find_map(|delimiter| {
        let cells = cells(&header.to_lowercase(), delimiter);
        let position = |names: &str| {
            let is_name = |word| names.split(' ').any(|name| name == word);
            cells
                .iter()
                .position(|cell| cell.split([' ', '_']).any(is_name))
        };
        let [from, to, status] = HEADINGS.map(position);
        // A third column with another heading may still be the status.
        let is_clear = from? != to?
            && (status.is_some() || cells.len() == 2)
            && position(CONDITIONS).is_none();
        is_clear.then(|| {
            (
                delimiter,
                [from, to, status].into_iter().flatten().collect(),
            )
        })
    })
}

/// Splits a line into its columns, without empty ones and comments.
fn columns(line: &str) -> Vec<String> {
    let as_csv = DELIMITERS.into_iter().find_map(|delimiter| {
        let mut cells = cells(line, delimiter);
        cells.retain(|cell| !cell.is_empty());
        // URLs may contain these delimiters too.
        let is_one_url =
            |cell: &String| is_url(cell) && !cell.contains(" /") && !cell.contains(" http");
        let is_row = cells.len() != 1 && cells.iter().take(2).all(is_one_url);
        is_row.then_some(cells)
    });
    let mut columns =
        as_csv.unwrap_or_else(|| line.split_whitespace().map(str::to_owned).collect());
    let is_comment = |text: &String| text.trim_start_matches('"').starts_with('#');
    columns.truncate(columns.iter().position(is_comment).unwrap_or(columns.len()));
    columns
}
