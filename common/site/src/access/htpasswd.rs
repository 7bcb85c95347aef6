//! Users and password hashes in the format of Apache's `htpasswd`. No I/O.

use md5::{Digest, Md5};
use settings::pattern::{quote_for_error, trim_invisible};

const APR1: &str = "$apr1$";
const BCRYPT: [&str; 3] = ["$2y$", "$2a$", "$2b$"];
/// Maximum bcrypt cost. Each step doubles the time, and 15 takes about two seconds.
const COST_MAX: u32 = 15;
const DAMAGED: &str =
    "has a hash that is cut off or has extra characters, such as quotes, a comment or a doubled $";
/// The digits of the Base64 variant in `$apr1$` hashes.
const DIGITS: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// Parses a file into user names and their hashes.
///
/// # Errors
///
/// A line is invalid or has an unsupported hash, or there is no user. The message never has a hash or a password.
pub fn parse(text: &str) -> Result<Vec<(&str, &str)>, String> {
    let mut users = Vec::new();
    for (line, number) in text.lines().map(trim_invisible).zip(1..) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        // nginx allows a comment after a second colon.
        let mut fields = line.split(':').map(trim_invisible);
        let (Some(user), Some(hash)) = (fields.next(), fields.next()) else {
            return Err(format!(
                "line {number}: expected user:hash; add users with `htpasswd -B FILE USER`"
            ));
        };
        if !is_supported(hash) {
            let is_known = hash.contains(APR1) || BCRYPT.iter().any(|prefix| hash.contains(prefix));
            let reason = if is_known && hash.parse::<bcrypt::HashParts>().is_err() {
                DAMAGED.to_owned()
            } else {
                format!("is not hashed with bcrypt (cost at most {COST_MAX}) or $apr1$")
            };
            return Err(format!(
                "line {number}: the password of {} {reason}; set it again with `htpasswd -B FILE USER`",
                quote_for_error(user)
            ));
        }
        users.push((user, hash));
    }
    if users.is_empty() {
        Err("has no user; add one with `htpasswd -B FILE USER`".to_owned())
    } else {
        Ok(users)
    }
}

fn is_supported(hash: &str) -> bool {
    if let Some(rest) = hash.strip_prefix(APR1) {
        return rest
            .split_once('$')
            .is_some_and(|(salt, sum)| salt.len() <= 8 && sum.len() == 22);
    }
    let parts = hash.parse::<bcrypt::HashParts>();
    BCRYPT.iter().any(|prefix| hash.starts_with(prefix))
        && parts.is_ok_and(|parts| parts.get_cost() <= COST_MAX)
}

/// Checks a password against a hash from [`parse`]. Takes up to seconds of CPU time.
pub fn verify(password: &[u8], hash: &str) -> bool {
    match hash
        .strip_prefix(APR1)
        .and_then(|rest| rest.split_once('$'))
    {
        // Comparing hashes takes the same time wherever the values differ.
        Some((salt, sum)) => {
            blake3::hash(&apr1(password, salt.as_bytes())) == blake3::hash(sum.as_bytes())
        }
        None => bcrypt::verify(password, hash).unwrap_or(false),
    }
}

/// Computes the last field of an `$apr1$` hash: MD5-crypt with Apache's prefix.
fn apr1(password: &[u8], salt: &[u8]) -> Vec<u8> {
    let md5 = |parts: &[&[u8]]| -> [u8; 16] { Md5::digest(parts.concat()).into() };
    let mut input = [password, APR1.as_bytes(), salt].concat();
    input.extend(
        md5(&[password, salt, password])
            .iter()
            .cycle()
            .take(password.len()),
    );
    let mut length = password.len();
    while length > 0 {
        input.push(if length & 1 == 1 { 0 } else { password[0] });
        length >>= 1;
    }
    let mut sum = md5(&[&input]);
    for round in 0..1_000 {
        let (first, last) = if round % 2 == 1 {
            (password, &sum[..])
        } else {
            (&sum[..], password)
        };
        let salt = if round % 3 == 0 { &[] } else { salt };
        let middle = if round % 7 == 0 { &[] } else { password };
        sum = md5(&[first, salt, middle, last]);
    }
    let groups: [&[usize]; 6] = [
        &[0, 6, 12],
        &[1, 7, 13],
        &[2, 8, 14],
        &[3, 9, 15],
        &[4, 10, 5],
        &[11],
    ];
    let encode = |group: &[usize]| {
        let bits = group
            .iter()
            .fold(0, |bits, at| bits << 8 | usize::from(sum[*at]));
        (0..=group.len()).map(move |digit| DIGITS[bits >> (6 * digit) & 63])
    };
    groups.into_iter().flat_map(encode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verifies_hashes_of_other_programs() {
        // From `openssl passwd -apr1`, and from libxcrypt.
        let text = "# staff\r\nann:$apr1$eIcyw4Wp$AxBViI/mUy.JeXQkKId7.0:Ann\r\nbob:$2y$04$abcdefghijklmnopqrstuuxJyq9VNd8Tazi6oB0dF5ELWpJjE7RtG\n";
        for (_, hash) in parse(text).unwrap() {
            assert!(
                verify("a long pässword: 22 bytes".as_bytes(), hash),
                "{hash}"
            );
            assert!(!verify(b"", hash) && !verify(b"a long", hash), "{hash}");
        }
    }

    #[test]
    fn other_hashes_are_refused_without_showing_them() {
        for hash in [
            "{SHA}secret=",
            "secretDES1234",
            "$5$a$secret",
            "$6$a$secret",
            "$2y$05$secret",
        ] {
            let error = parse(&format!("\nann:{hash}")).unwrap_err();
            assert!(
                error.starts_with("line 2: ") && error.contains("htpasswd -B"),
                "{error}"
            );
            assert!(!error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn invisible_characters_are_ignored_and_damaged_hashes_are_named() {
        let hash = "$apr1$eIcyw4Wp$AxBViI/mUy.JeXQkKId7.0";
        let text = format!("\u{200B}ann:{hash}\n\u{FEFF}bob : {hash}");
        assert_eq!(parse(&text).unwrap(), [("ann", hash), ("bob", hash)]);
        for text in [
            format!("\"ann:{hash}\""),
            format!("ann:{hash} # note"),
            format!("ann:{}", &hash[..30]),
            format!("ann:{}", hash.replace('$', "$$")),
        ] {
            let error = parse(&text).unwrap_err();
            assert!(error.contains("cut off or has extra"), "{error}");
        }
    }
}
