//! Splits a zone file into entries and words (RFC 1035 §5.1). Pure.

use std::mem;

/// A record or a directive. With parentheses, it can span several lines.
#[derive(Debug, Default)]
pub(super) struct Entry<'a> {
    /// The number of the first line, starting at 1.
    pub line: usize,
    /// Whether the entry starts with white space, and so has the name of the one before.
    pub is_indented: bool,
    /// The words, with their quotes and escapes.
    pub words: Vec<&'a str>,
    /// Whether a comment follows the last word without a space, so that it may be meant as a part of that word.
    pub is_cut: bool,
}

/// Returns the entries of a file. The error is a line number and a reason.
pub(super) fn split(text: &str) -> Result<Vec<Entry<'_>>, (usize, &'static str)> {
    let mut entries = Vec::new();
    let mut entry = Entry::default();
    let mut is_open = false;
    for (number, line) in (1..).zip(text.lines()) {
        if !is_open {
            entry.line = number;
            entry.is_indented = line.starts_with(char::is_whitespace);
        }
        let mut rest = line.trim_start();
        while !rest.is_empty() && !rest.starts_with(';') {
            let length = word_length(rest).ok_or((number, "a quote is not closed"))?;
            let (word, after) = rest.split_at(length);
            match (word, is_open) {
                ("(", false) | (")", true) => is_open = !is_open,
                ("(" | ")", _) => return Err((number, "the parentheses do not match")),
                _ => entry.words.push(word),
            }
            entry.is_cut = after.starts_with(';');
            rest = after.trim_start();
        }
        if !is_open && !entry.words.is_empty() {
            entries.push(mem::take(&mut entry));
        }
    }
    if is_open {
        Err((entry.line, "a parenthesis is not closed"))
    } else {
        Ok(entries)
    }
}

/// Returns the length of the word or parenthesis that `text` starts with; `None` if a quote is not closed.
fn word_length(text: &str) -> Option<usize> {
    let mut characters = text.char_indices();
    let mut is_quoted = false;
    while let Some((at, character)) = characters.next() {
        match character {
            '\\' => drop(characters.next()),
            '"' if is_quoted => return Some(at + 1),
            '"' => is_quoted = true,
            _ if is_quoted => {}
            _ if character.is_whitespace() || "();".contains(character) => return Some(at.max(1)),
            _ => {}
        }
    }
    (!is_quoted).then_some(text.len())
}
