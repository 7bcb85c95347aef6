//! Country codes (ISO 3166-1), for rules about visitors' locations. No I/O.

use settings::pattern::quote_for_error;

use super::UNKNOWN_COUNTRY;

/// CSV of `alpha2,alpha3,name`, with a header row. Source: see `data/README.md`.
const COUNTRIES: &str = include_str!("../../data/iso3166.csv");
/// Codes that the European Union and vehicle plates use, with their ISO equivalents.
const OTHER_CODES: [(&str, &str); 2] = [("UK", "GB"), ("EL", "GR")];
/// Minimum length of a name prefix for which an error suggests a country.
const NAME_CHARS_MIN: usize = 3;

/// Normalises a text to an alpha-2 code, or [`UNKNOWN_COUNTRY`].
///
/// # Errors
///
/// There is no such country. The reason says what to write instead.
pub(crate) fn code(text: &str) -> Result<String, String> {
    let upper = text.to_uppercase();
    let known = OTHER_CODES.iter().find(|(other, _)| *other == upper);
    let code = known.map_or(upper.as_str(), |(_, iso)| *iso);
    if code == UNKNOWN_COUNTRY || name(code).is_some() {
        return Ok(code.to_owned());
    }
    let shown = quote_for_error(text);
    if upper == "EU" {
        return Err(format!(
            "{shown} is not a country; list its members: \"AT\", \"BE\", \"BG\", …"
        ));
    }
    Err(match suggest(&upper) {
        Some((code, name)) => format!("{shown} is not a country code; write {code:?} for {name}"),
        None => format!(
            "{shown} is not a country code (ISO 3166-1 alpha-2) such as \"FR\", nor \"??\" for unknown countries"
        ),
    })
}

/// Returns the name of the country with this alpha-2 code.
pub(crate) fn name(code: &str) -> Option<&'static str> {
    if code.len() != 2 || !code.bytes().all(|b| b.is_ascii_uppercase()) {
        return None;
    }
    let at = COUNTRIES.find(&format!("\n{code},"))?;
    let line = COUNTRIES[at..].trim_start().lines().next()?;
    line.rsplit(',').next()
}

/// Finds the code and name of a country by its alpha-3 code, or by a prefix of its name.
fn suggest(upper: &str) -> Option<(&'static str, &'static str)> {
    let rows = || {
        COUNTRIES.lines().skip(1).filter_map(|line| {
            let mut cells = line.split(',');
            Some((cells.next()?, cells.next()?, cells.next()?))
        })
    };
    let begins = |name: &str| {
        upper.chars().count() >= NAME_CHARS_MIN && name.to_uppercase().starts_with(upper)
    };
    let by_code = rows().find(|(_, long, _)| *long == upper);
    let found = by_code.or_else(|| rows().find(|row| begins(row.2)));
    found.map(|(code, _, name)| (code, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn country_codes_are_parsed() {
        for (text, intended) in [
            ("FR", "FR"),
            ("fr", "FR"),
            ("UK", "GB"),
            ("el", "GR"),
            ("XK", "XK"),
            ("ZW", "ZW"),
            ("??", "??"),
        ] {
            assert_eq!(code(text).as_deref(), Ok(intended), "{text}");
        }
        assert_eq!(name("GB"), Some("United Kingdom"));
        assert_eq!(COUNTRIES.lines().count(), 1 + 249 + 1);
    }

    #[test]
    fn invalid_codes_are_rejected_with_a_suggestion() {
        for (text, message) in [
            ("XX", "nor \"??\""),
            ("EU", "its members"),
            ("USA", "write \"US\" for United States"),
            ("GER", "write \"DE\" for Germany"),
            ("france", "write \"FR\" for France"),
            ("Åland", "write \"AX\""),
            ("A", "such as \"FR\""),
            ("", "such as \"FR\""),
        ] {
            let error = code(text).unwrap_err();
            assert!(error.contains(message), "{text}: {error}");
        }
    }
}
