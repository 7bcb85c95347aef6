//! Variables of nginx, Caddy and Cloudflare, which an edge would send as text. No I/O.

/// The value of a variable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Meaning {
    Address,
    Scheme,
    Country,
    RequestId,
    Host,
    Path,
    Query,
    Other,
}

/// The kind of setting that a text is the value of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    Header,
    /// The target of a rewrite, a fallback or a redirect.
    Target,
    SignIn,
    Body,
}

/// Variables by meaning, without `$` and braces. A final `*` matches any ending. The first match counts.
const KNOWN: [(Meaning, &str); 8] = [
    (
        Meaning::Address,
        "remote_addr binary_remote_addr realip_remote_addr proxy_add_x_forwarded_for http_x_forwarded_for \
         http_x_real_ip http_cf_connecting_ip remote remote_host client_ip http.request.remote* http.vars.client_ip ip.src",
    ),
    (
        Meaning::Scheme,
        "scheme https http_x_forwarded_proto http.request.scheme",
    ),
    (
        Meaning::Country,
        "geoip_country_code geoip2_data_country_* http_cf_ipcountry ip.src.country ip.geoip.country",
    ),
    (Meaning::RequestId, "request_id http.request.uuid cf.ray_id"),
    (
        Meaning::Host,
        "host hostport http_host server_name http.request.host* http.host",
    ),
    (
        Meaning::Query,
        "args is_args query_string query ?query http.request.uri.query",
    ),
    (
        Meaning::Path,
        "uri request_uri document_uri path http.request.uri* http.request.orig_uri* http.request.full_uri \
         raw.http.request.*",
    ),
    (
        Meaning::Other,
        "hostname msec status time_iso8601 time_local arg_* cookie_* geoip_* http_* proxy_* remote_* request_* \
         sent_http_* server_* ssl_* upstream_* http.cookie http.referer http.user_agent http.request.* ip.src.* \
         ip.geoip.* cf.bot_management.* cf.tls_*",
    ),
];

/// Describes the first variable of another product in `text`, and says what to write instead.
pub(crate) fn foreign_variable(text: &str, place: Place) -> Option<String> {
    let (variable, meaning) = of_nginx(text, place)
        .or_else(|| of_caddy(text, place))
        .or_else(|| of_cloudflare(text, place))?;
    let advice = advice(meaning, place);
    Some(format!("{variable} would be sent as text; {advice}"))
}

/// Finds `$name`, `${name}`, or the capture `$1` in a target. Other dollar signs are text, as in `/$metadata`.
fn of_nginx(text: &str, place: Place) -> Option<(&str, Meaning)> {
    text.match_indices('$').find_map(|(start, _)| {
        let braces = usize::from(text[start + 1..].starts_with('{'));
        let rest = &text[start + 1 + braces..];
        let name = rest
            .split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
            .next()?;
        let variable = text.get(start..=start + name.len() + 2 * braces)?;
        let meaning = match name.as_bytes() {
            [b'1'..=b'9'] if place == Place::Target => Meaning::Path,
            // The result of a `map` can have any name.
            _ if variable == text && name.contains('_') => meaning(name).unwrap_or(Meaning::Other),
            _ => meaning(name)?,
        };
        Some((variable, meaning))
    })
}

/// Finds `{name}` and `{dotted.name}`. Other braces are text, as in JSON and in URL templates.
fn of_caddy(text: &str, place: Place) -> Option<(&str, Meaning)> {
    let is_name = |c: char| c.is_ascii_alphanumeric() || "._-?$>".contains(c);
    let spaces =
        "args. cookie. env. file. header. http. labels. path. query. re. system. time. vars. $ >";
    text.match_indices('{').find_map(|(start, _)| {
        let name = text[start + 1..].split(|c| !is_name(c)).next()?;
        let variable = text.get(start..start + name.len() + 2)?;
        let is_for_headers = matches!(name, "address" | "country" | "request_id" | "scheme");
        // A body may have a template for its client, such as `{uri}` in `host-meta`.
        let is_template = place == Place::Body && !is_for_headers && !name.contains(['.', '_']);
        if !variable.ends_with('}') || is_for_headers && place == Place::Header || is_template {
            return None;
        }
        let is_placeholder =
            is_for_headers || spaces.split(' ').any(|space| name.starts_with(space));
        let meaning = meaning(name).or_else(|| is_placeholder.then_some(Meaning::Other))?;
        Some((variable, meaning))
    })
}

/// Finds a field of a rule expression, such as `ip.src`, outside URLs.
fn of_cloudflare(text: &str, place: Place) -> Option<(&str, Meaning)> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"._-/".contains(c));
    let mut fields = words.filter(|word| word.contains('.') && place != Place::Body);
    fields.find_map(|field| Some((field, meaning(field)?)))
}

fn meaning(name: &str) -> Option<Meaning> {
    let is_match = |known: &str| {
        // A name with a dot is never a variable of nginx, as in `request_form.pdf`.
        known.contains('.') == name.contains('.')
            && (known.strip_suffix('*')).map_or(known == name, |start| name.starts_with(start))
    };
    let found = KNOWN
        .iter()
        .find(|(_, names)| names.split(' ').any(is_match));
    found.map(|(meaning, _)| *meaning)
}

fn advice(meaning: Meaning, place: Place) -> &'static str {
    match (place, meaning) {
        (Place::Header, Meaning::Address) => "write {address}",
        (Place::Header, Meaning::Scheme) => "write {scheme}",
        (Place::Header, Meaning::Country) => "write {country}",
        (Place::Header, Meaning::RequestId) => "write {request_id}",
        (Place::Header, Meaning::Host) => {
            "write the host name; origins already get it in Host and X-Forwarded-Host"
        }
        (Place::Header, _) => "the variables are {address}, {country}, {request_id} and {scheme}",
        (Place::Target, Meaning::Path) => {
            "write :splat for the text that * matches, or :name for a segment"
        }
        (Place::Target, Meaning::Query) => "remove it, because the query is kept",
        (Place::Target, _) => "write the value itself; a target can use only :splat and :name",
        (Place::SignIn, _) => "write {url} for the visitor's URL",
        (Place::Body, _) => "write the value itself; a body has no variables",
    }
}

#[cfg(test)]
mod tests {
    use super::{Place::*, *};

    #[test]
    fn variables_of_other_products_are_named_with_their_replacement() {
        for (place, text, variable, advice) in [
            (Header, "$remote_addr", "$remote_addr", "{address}"),
            (Header, "${scheme}://a", "${scheme}", "{scheme}"),
            (Header, "https://$host/", "$host", "host name"),
            (Header, "$cors_origin", "$cors_origin", "the variables are"),
            (
                Header,
                "{http.request.remote.host}",
                "{http.request.remote.host}",
                "{address}",
            ),
            (Header, "{header.X-A}", "{header.X-A}", "the variables are"),
            (Header, "to_string(ip.src)", "ip.src", "{address}"),
            (Header, "ip.src.country", "ip.src.country", "{country}"),
            (Target, "/v2/$1", "$1", ":splat"),
            (Target, "/v2/${1}", "${1}", ":splat"),
            (Target, "/v2{uri}", "{uri}", ":splat"),
            (Target, "/a$is_args$args", "$is_args", "query is kept"),
            (Body, "You are {address}", "{address}", "no variables"),
            (SignIn, "/in?rd=$request_uri", "$request_uri", "{url}"),
            (
                Body,
                "You are {remote_host}",
                "{remote_host}",
                "no variables",
            ),
        ] {
            let found = foreign_variable(text, place).unwrap_or_default();
            assert!(
                found.starts_with(variable) && found.contains(advice),
                "{text}: {found}"
            );
        }
    }

    #[test]
    fn other_dollar_signs_braces_and_dots_are_text() {
        for (place, text) in [
            (Header, "{scheme} {request_id} $5 $ ${é"),
            (Header, "default-src cf.example.com https://http.host"),
            (Header, "attachment; filename=request_form.pdf"),
            (Target, "cookie_policy.html"),
            (Header, r#"{"group":"a.b"}"#),
            (Target, "/odata/$metadata?$top=$10"),
            (SignIn, "/in?rd={url}"),
            (
                Body,
                r#"{"$schema":"a","template":"/webfinger?resource={uri}"}"#,
            ),
        ] {
            assert_eq!(foreign_variable(text, place), None, "{text}");
        }
    }
}
