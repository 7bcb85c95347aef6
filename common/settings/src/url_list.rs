//! Lists of URLs for purging and warming: one per line, a table exported as CSV, or a sitemap. No I/O.
//!
//! Titles, column headings and totals are skipped. Any other line is returned even if it is not a URL, so that the
//! caller rejects it with its position.

use crate::text::entries;

/// Common headings for a column of URLs.
const HEADINGS: [&str; 8] = [
    "url", "urls", "path", "paths", "page", "link", "address", "loc",
];
/// The cell separators, starting with the one that is least likely to be part of a cell.
const SEPARATORS: [char; 3] = ['\t', ';', ','];

/// A URL in a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedUrl {
    /// The position, for errors: `line 7` or `<loc> 7`.
    pub position: String,
    /// The URL or path.
    pub url: String,
    /// The other reading of a line such as `/a,12`, which is either a table row or one URL.
    pub alternative: Option<String>,
}

impl ListedUrl {
    fn on_line(number: usize, url: &str) -> Self {
        Self {
            position: format!("line {number}"),
            url: url.to_owned(),
            alternative: None,
        }
    }
}

/// A line that is neither blank nor a comment, with its number.
type Line<'a> = (usize, &'a str);

/// Returns the URLs of a list.
///
/// # Errors
///
/// The list is XML without page URLs.
pub fn parse(list: &str) -> Result<Vec<ListedUrl>, &'static str> {
    let list = list.trim_start_matches('\u{feff}');
    if list.trim_start().starts_with('<') {
        return sitemap(list);
    }
    // Spreadsheets pad rows with empty cells, and may declare the separator in a `sep=` line.
    let is_padding = |c: char| c.is_whitespace() || SEPARATORS.contains(&c);
    let lines = (1..).zip(list.lines().map(|line| line.trim_end_matches(is_padding)));
    let is_content = |text: &str| !text.starts_with("sep=");
    let lines: Vec<Line<'_>> = lines
        .filter(|(_, line)| entries(line).any(is_content))
        .collect();
    let table = SEPARATORS
        .iter()
        .find_map(|separator| table(&lines, *separator));
    Ok(table.unwrap_or_else(|| single_column(&lines)))
}

/// Reads a sitemap (sitemaps.org).
fn sitemap(xml: &str) -> Result<Vec<ListedUrl>, &'static str> {
    if xml.contains("<sitemapindex") {
        return Err("this is a sitemap index, which lists no pages: submit each of its sitemaps");
    }
    let urls = xml.split("<loc>").enumerate().skip(1).map(|(n, rest)| {
        let url = rest.split("</loc>").next().unwrap_or_default().trim();
        let url = url.trim_start_matches("<![CDATA[").trim_end_matches("]]>");
        ListedUrl {
            position: format!("<loc> {n}"),
            url: url.trim().replace("&apos;", "'").replace("&amp;", "&"),
            alternative: None,
        }
    });
    let urls: Vec<_> = urls.collect();
    if urls.is_empty() {
        Err("this is not a sitemap: it has no <loc>")
    } else {
        Ok(urls)
    }
}

/// Reads the lines as a table. Returns `None` if they have no columns with this separator.
fn table(lines: &[Line<'_>], separator: char) -> Option<Vec<ListedUrl>> {
    let rows: Vec<_> = lines
        .iter()
        .map(|(_, line)| cells(line, separator))
        .collect();
    let has_url = |row: &Vec<String>| row.iter().any(|cell| is_url(cell));
    let first = rows.iter().position(has_url)?;
    let last = rows.iter().rposition(has_url)?;
    let url_columns = || (0..rows[first].len()).filter(|at| is_url(&rows[first][*at]));
    let cell = |row: usize, column: usize| rows[row].get(column).map_or("", String::as_str);
    // The header is the nearest row above the URLs that has a label in their column and is not a total.
    let leftmost = url_columns().next()?;
    let is_header = |row: &usize| rows[*row].len() > 1 && is_label(cell(*row, leftmost));
    let header = (0..first)
        .rev()
        .filter(is_header)
        .find(|row| !cell(*row, leftmost).is_empty());
    let named = header.and_then(|header| url_columns().find(|at| is_heading(cell(header, *at))));
    let column = named.unwrap_or(leftmost);
    let mut url_rows = rows.iter().filter(|row| has_url(row));
    if header.is_none() && url_rows.any(|row| row.len() == 1) {
        return None;
    }
    let mut urls = Vec::new();
    for (row, &(number, line)) in lines.iter().enumerate().skip(header.map_or(0, |at| at + 1)) {
        let url = cell(row, column);
        // Analytics tools write `(not set)` and `(other)` among the URLs.
        let is_outside = !(first..=last).contains(&row) || url.starts_with('(');
        if !has_url(&rows[row]) && (url.is_empty() || (is_outside && is_label(url))) {
            continue;
        }
        match header {
            Some(_) if url.is_empty() => {}
            None if is_url(url) => urls.extend(without_header(number, line, &rows[row])),
            _ => urls.push(ListedUrl::on_line(number, url)),
        }
    }
    Some(urls)
}

/// Returns the URLs in a row of a table without a header. A URL may contain commas and semicolons itself.
fn without_header(number: usize, line: &str, row: &[String]) -> Vec<ListedUrl> {
    let line = line.trim();
    let is_row = line.contains(|c: char| c.is_whitespace() || c == '"') || row[0].ends_with('*');
    if is_row || !is_url(line) {
        let urls = row.iter().filter(|cell| is_url(cell));
        return urls.map(|url| ListedUrl::on_line(number, url)).collect();
    }
    let is_number = |cell: &String| !cell.contains(char::is_alphabetic);
    let (url, alternative) = if row[1..].iter().all(is_number) && !row[0].contains('?') {
        (row[0].as_str(), line)
    } else {
        (line, row[0].as_str())
    };
    vec![ListedUrl {
        alternative: Some(alternative.to_owned()),
        ..ListedUrl::on_line(number, url)
    }]
}

/// Reads one URL per line. A single word may be a path without its slash, so it is not skipped as a title.
fn single_column(lines: &[Line<'_>]) -> Vec<ListedUrl> {
    let all = lines
        .iter()
        .flat_map(|(number, line)| entries(line).map(|url| (*number, url)));
    let all: Vec<_> = all.collect();
    let is_title = |text: &str| {
        let is_total = text.eq_ignore_ascii_case("total");
        is_label(text) && (text.contains([' ', ':']) || is_heading(text) || is_total)
    };
    let mut above = all.iter().take_while(|(_, text)| !is_url(text));
    let heading = above.position(|(_, text)| is_heading(text));
    let all = &all[heading.unwrap_or(0)..];
    let start = all
        .iter()
        .position(|(_, text)| !is_title(text))
        .unwrap_or(0);
    let end = all
        .iter()
        .rposition(|(_, text)| !is_title(text))
        .map_or(all.len(), |at| at + 1);
    let urls = all[start..end].iter();
    urls.map(|(number, url)| ListedUrl::on_line(*number, url))
        .collect()
}

/// Splits a row into trimmed cells, without their quotes (RFC 4180).
pub fn cells(line: &str, separator: char) -> Vec<String> {
    let mut is_quoted = false;
    let cells = line.split(|c| {
        is_quoted ^= c == '"';
        c == separator && !is_quoted
    });
    let unquoted = |cell| {
        entries(cell)
            .next()
            .unwrap_or_default()
            .replace("\"\"", "\"")
    };
    cells.map(unquoted).collect()
}

/// Checks whether a text starts like `/path`, `https://host` or `host.example/path`.
fn is_url(text: &str) -> bool {
    let Some((start, _)) = text.split_once('/') else {
        return false;
    };
    let is_host = start.contains('.')
        && start.contains(char::is_alphabetic)
        && start
            .chars()
            .all(|c| c.is_alphanumeric() || ".-:".contains(c));
    is_host
        || ["", "http:", "https:"]
            .iter()
            .any(|scheme| start.eq_ignore_ascii_case(scheme))
}

/// Checks whether a text cannot be a URL, a file name or a pattern.
fn is_label(text: &str) -> bool {
    let has_extension = |part: &str| part.starts_with(char::is_alphabetic);
    let is_file = text.split(['.', '/']).skip(1).any(has_extension);
    !(is_url(text) || is_file || text.contains('*'))
}

fn is_heading(text: &str) -> bool {
    HEADINGS
        .iter()
        .any(|heading| heading.eq_ignore_ascii_case(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns each URL as `LINE URL`, followed by `|ALTERNATIVE` if it has one.
    fn read(list: &str) -> Vec<String> {
        let shown = |listed: ListedUrl| {
            let other = listed.alternative.map(|other| format!("|{other}"));
            let line = listed.position.replace("line ", "");
            format!("{line} {}{}", listed.url, other.unwrap_or_default())
        };
        parse(list).unwrap().into_iter().map(shown).collect()
    }

    #[test]
    fn a_list_has_one_url_per_line() {
        for (list, expected) in [
            ("# old\n/a\n\n/b,c\n", &["2 /a", "4 /b,c"][..]),
            ("\"/a\",\n\"/b\"\n", &["1 /a", "2 /b"]),
            ("sep=;\r\nUrl;;\r\n\"/a\";;\r\n", &["3 /a"]),
            ("Report for a.test\nURL\n/a\nTotal: 1\n", &["3 /a"]),
            ("Pages to purge\n/a\n", &["2 /a"]),
            (
                "about\n/a\nmy file.pdf\n",
                &["1 about", "2 /a", "3 my file.pdf"],
            ),
        ] {
            assert_eq!(read(list), expected, "{list:?}");
        }
    }

    #[test]
    fn the_url_column_of_a_table_is_found() {
        for (list, expected) in [
            ("URL;Hits\n/a;3\n\"/b;c\";4\n", &["2 /a", "3 /b;c"][..]),
            (
                "Top pages,Clicks\nhttp://a.test/a,12\n",
                &["2 http://a.test/a"],
            ),
            (
                "Views\tPage\n3\t/a\n4\t(not set)\n5\t/b\n",
                &["2 /a", "4 /b"],
            ),
            ("Referrer,URL\nhttps://b.test/,/a\n", &["2 /a"]),
            (
                "a.test, May\n\nTitle,Page,Views\n,,9\n\"A, B\",/a,9\nTotal,,9\n",
                &["5 /a"],
            ),
            (
                "Page,Views\n/a,1\nb,2\n/c,3\nTotal,6\n",
                &["2 /a", "3 b", "4 /c"],
            ),
        ] {
            assert_eq!(read(list), expected, "{list:?}");
        }
    }

    #[test]
    fn a_table_without_a_header_keeps_both_readings_of_an_ambiguous_row() {
        for (list, expected) in [
            ("1,/a\n2,/b\n", &["1 /a", "2 /b"][..]),
            ("/a,Home page\n\"/b\",2\n", &["1 /a", "2 /b"]),
            ("/a,12\n/b,7\nTotal,19\n", &["1 /a|/a,12", "2 /b|/b,7"]),
            ("/w_1,h_2/a.jpg\n", &["1 /w_1,h_2/a.jpg|/w_1"]),
            ("/map?at=1,2\n", &["1 /map?at=1,2|/map?at=1"]),
        ] {
            assert_eq!(read(list), expected, "{list:?}");
        }
    }

    #[test]
    fn a_sitemap_lists_its_pages() {
        let sitemap = "<urlset><url><loc> http://a.test/?a&amp;b </loc></url></urlset>";
        assert_eq!(read(sitemap), ["<loc> 1 http://a.test/?a&b"]);
    }
}
