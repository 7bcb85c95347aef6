//! Splits a list of redirects into rows of source, target and status.

use std::cmp::Reverse;

use settings::{pattern::without_invisible, url_list::cells};

use super::url::{is_url, split_url, starts_with_host};

const DELIMITERS: [char; 3] = [',', ';', '\t'];
/// The headings of columns with options, in lower case and with only their letters.
const OPTIONS: [(Column, &str); 7] = [
    (
        Column::KeepsQuery,
        "preservequerystring preservequeryparams",
    ),
    (Column::Subdomains, "includesubdomains"),
    (Column::Subpaths, "subpathmatching"),
    (Column::KeepsSuffix, "preservepathsuffix"),
    (Column::Regex, "regex matching format"),
    (Column::Permanent, "permanent"),
    (Column::Type, "type redirecttype"),
];
/// The words by which a heading names one of the other columns. The first entry with such a word decides.
const HEADINGS: [(Column, &str); 4] = [
    (
        Column::Condition,
        "country language role condition conditions",
    ),
    (Column::Status, "status statuscode code"),
    (Column::Source, "from source old origin original"),
    (Column::Target, "to target destination dest new"),
];
/// The columns of Cloudflare's bulk redirects, which have no header.
const CLOUDFLARE: [Column; 7] = [
    Column::Source,
    Column::Target,
    Column::Status,
    Column::KeepsQuery,
    Column::Subdomains,
    Column::Subpaths,
    Column::KeepsSuffix,
];

/// One redirect, as it is written.
#[derive(Clone, Debug, Default)]
pub(super) struct Row {
    /// The line number.
    pub number: usize,
    /// The source, the target, and optionally the status and conditions.
    pub columns: Vec<String>,
    /// Whether the row is from a table, where a `!` after the status is not customary.
    pub is_in_table: bool,
    pub drops_query: bool,
    pub has_subdomains: bool,
    /// Whether the source is a regular expression, or another kind of partial match.
    pub is_regex: bool,
    /// Whether the row stands for the paths below another row's source.
    is_for_subpaths: bool,
}

impl Row {
    /// Checks whether the row starts with a URL and has a further column, unlike a file name or another format.
    pub(super) fn is_plausible(&self) -> bool {
        matches!(&self.columns[..], [source, _, ..] if is_url(source) || starts_with_host(source))
    }
}

/// The meaning of a table's column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Column {
    Source,
    Target,
    Status,
    /// The status, or any other kind of category.
    Type,
    Permanent,
    KeepsQuery,
    Subdomains,
    Subpaths,
    KeepsSuffix,
    Condition,
    Regex,
    Notes,
}

/// Returns the rows in order of precedence. Skips empty lines, comments, and a title or header above the rest.
pub(super) fn rows(text: &str) -> Vec<Row> {
    // Some spreadsheets end lines with only a carriage return.
    let separator = if text.contains('\n') { '\n' } else { '\r' };
    let mut rows = Vec::new();
    let mut header = None;
    let mut has_begun = false;
    for (number, line) in (1..).zip(text.split(separator)) {
        let line = without_invisible(line);
        let delimiter =
            (DELIMITERS.into_iter()).find(|d| line.contains(*d) && is_row(line.trim(), *d));
        let columns = columns(line.trim(), delimiter);
        if columns.is_empty() {
            continue;
        }
        has_begun |= line.contains('/');
        let by_position = delimiter.map(|delimiter| cells(&line, delimiter));
        match (&header, by_position.filter(|cells| is_cloudflare(cells))) {
            _ if !has_begun => header = DELIMITERS.into_iter().find_map(|d| layout(&line, d)),
            (Some((delimiter, layout)), _) if line.contains(*delimiter) => {
                rows.extend(named(number, layout, &cells(&line, *delimiter)));
            }
            (_, Some(cells)) => rows.extend(named(number, &CLOUDFLARE, &cells)),
            (_, None) => rows.push(Row {
                number,
                columns,
                is_in_table: delimiter.is_some_and(|delimiter| delimiter != '\t'),
                ..Row::default()
            }),
        }
    }
    if rows.iter().any(|row| row.is_for_subpaths) {
        // At Cloudflare, the longest source wins.
        let length = |source: &String| split_url(source.trim_end_matches('*')).1.len();
        rows.sort_by_key(|row| Reverse(row.columns.first().map(length)));
    }
    rows
}

/// Reads a header with this delimiter, if it names a source or a target.
fn layout(header: &str, delimiter: char) -> Option<(char, Vec<Column>)> {
    let column = |heading: &String| {
        let letters = heading.replace(|c: char| !c.is_alphabetic(), "");
        let words = heading
            .split([' ', '_'])
            .map(|word| word.trim_end_matches("url"));
        let has_word = |names| words.clone().any(|word| is_any(word, names));
        let found = (OPTIONS.iter().find(|(_, names)| is_any(&letters, names)))
            .or_else(|| HEADINGS.iter().find(|(_, names)| has_word(names)));
        found.map_or(Column::Notes, |(column, _)| *column)
    };
    let headings = cells(&header.to_lowercase(), delimiter);
    let mut layout: Vec<_> = headings.iter().map(column).collect();
    // One name is enough for the first two columns, unless the line may be a title.
    let is_word = |heading: &String| !heading.is_empty() && !heading.contains(' ');
    let urls = [Column::Source, Column::Target];
    match urls.map(|column| layout.iter().position(|other| *other == column)) {
        [Some(_), Some(_)] => {}
        _ if !headings.get(..2)?.iter().all(is_word) => return None,
        [None, Some(at @ 0..=1)] => layout[1 - at] = Column::Source,
        [Some(at @ 0..=1), None] => layout[1 - at] = Column::Target,
        _ => return None,
    }
    Some((delimiter, layout))
}

/// Returns the rows for the `cells` of a table's line: none if it is disabled, and two if it includes subpaths.
fn named(number: usize, layout: &[Column], cells: &[String]) -> Vec<Row> {
    let values = |wanted| {
        let pairs = layout.iter().zip(cells);
        let pairs = pairs.filter(move |(column, cell)| **column == wanted && !cell.is_empty());
        pairs.map(|(_, cell)| cell.as_str())
    };
    let flag = |column| {
        Some(is_any(
            values(column).next()?,
            "true yes 1 regex contains start end",
        ))
    };
    if values(Column::Status).any(|cell| is_any(cell, "disabled inactive")) {
        return Vec::new();
    }
    let statuses = || values(Column::Status).chain(values(Column::Type));
    // A third column with an unknown heading may be the status.
    let unnamed = cells.get(2).filter(|_| !layout.contains(&Column::Status));
    let is_temporary =
        flag(Column::Permanent) == Some(false) || statuses().any(|cell| is_any(cell, "temporary"));
    let is_state = |cell: &&str| is_any(cell, "enabled active permanent publish draft");
    let status = (statuses()
        .chain(unnamed.map(String::as_str))
        .find(|cell| is_status(cell)))
    .or_else(|| is_temporary.then_some("302"))
    .or_else(|| values(Column::Status).find(|cell| !is_state(cell)));
    // A table may also have columns such as "Old title".
    let [source, target] = [Column::Source, Column::Target].map(|column| {
        values(column)
            .find(|cell| is_url(cell))
            .or_else(|| values(column).next())
    });
    let written = [source, target, status].into_iter().flatten();
    let conditions = values(Column::Condition).map(|cell| format!("Condition={cell}"));
    let mut rows = vec![Row {
        number,
        columns: written.map(str::to_owned).chain(conditions).collect(),
        is_in_table: true,
        drops_query: layout.contains(&Column::KeepsQuery) && flag(Column::KeepsQuery) != Some(true),
        has_subdomains: flag(Column::Subdomains) == Some(true),
        is_regex: flag(Column::Regex) == Some(true),
        is_for_subpaths: false,
    }];
    if let (Some(source), Some(target), Some(true)) = (source, target, flag(Column::Subpaths)) {
        let mut below = rows[0].clone();
        below.is_for_subpaths = true;
        below.columns[0] = format!("{}/*", source.trim_end_matches('/'));
        if flag(Column::KeepsSuffix) != Some(false) {
            let (path, rest) = target.split_at(target.find(['?', '#']).unwrap_or(target.len()));
            below.columns[1] = format!("{}/:splat{rest}", path.trim_end_matches('/'));
        }
        rows.push(below);
    }
    rows
}

/// Checks whether the cells of a line without a header are one of Cloudflare's bulk redirects.
fn is_cloudflare(cells: &[String]) -> bool {
    let mut flags = cells.iter().skip(3).filter(|cell| !cell.is_empty());
    let has_host = cells.first().is_some_and(|cell| starts_with_host(cell));
    (has_host || flags.clone().next().is_some()) && flags.all(|cell| is_any(cell, "true false"))
}

/// Checks whether a line is a table's row with this delimiter, which URLs may contain too.
fn is_row(line: &str, delimiter: char) -> bool {
    let mut cells = cells(line, delimiter);
    cells.retain(|cell| !cell.is_empty());
    let is_one = |cell: &String| !cell.split_whitespace().skip(1).any(is_url);
    match &cells[..] {
        [source, target, ..] => {
            (is_url(source) || starts_with_host(source))
                && (is_url(target) || target == "410")
                && is_one(source)
                && is_one(target)
        }
        few => few.is_empty(),
    }
}

/// Splits a line into its columns, without empty ones and comments.
fn columns(line: &str, delimiter: Option<char>) -> Vec<String> {
    let mut columns = match delimiter {
        Some(delimiter) => cells(line, delimiter),
        None => line.split_whitespace().map(str::to_owned).collect(),
    };
    columns.retain(|cell| !cell.is_empty());
    let is_comment = |text: &String| text.trim_start_matches('"').starts_with('#');
    columns.truncate(columns.iter().position(is_comment).unwrap_or(columns.len()));
    columns
}

fn is_status(cell: &str) -> bool {
    let digits = cell.trim_end_matches('!').trim_end_matches(".0");
    matches!(digits.parse(), Ok(200..=599_u16))
}

/// Checks whether a cell is one of these space-separated words, in any case.
fn is_any(cell: &str, words: &str) -> bool {
    words.split(' ').any(|word| cell.eq_ignore_ascii_case(word))
}
