//! URLs of services, as people type and paste them. Errors never repeat a URL, because it may contain a secret.

use anyhow::{bail, ensure};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use reqwest::Url;

/// Characters that end the user and password of a URL too early.
const DELIMITERS: &AsciiSet = &CONTROLS.add(b'/').add(b'\\').add(b'?').add(b'#');

/// Removes the white space, quotes or angle brackets around a pasted value.
pub fn unquoted(text: &str) -> &str {
    let text = text.trim();
    let pairs = [
        ('"', '"'),
        ('\'', '\''),
        ('<', '>'),
        ('\u{201c}', '\u{201d}'),
    ];
    pairs
        .iter()
        .find_map(|(open, close)| text.strip_prefix(*open)?.strip_suffix(*close))
        .unwrap_or(text)
}

/// Decodes the escapes of a part of a URL. A `%` that begins no escape stays, and so does a part that is no text when
/// decoded.
pub fn percent_decoded(part: &str) -> String {
    percent_decode_str(part)
        .decode_utf8()
        .map_or_else(|_| part.to_owned(), String::from)
}

/// Parses the URL of an HTTP service. Its password needs no escapes where the URL has only one possible meaning.
///
/// # Errors
/// When it is no such URL.
pub fn http_url(text: &str) -> anyhow::Result<Url> {
    let text = unquoted(text);
    let is_http = text
        .split_once(':')
        .is_some_and(|(scheme, _)| ["http", "https"].contains(&&*scheme.to_lowercase()));
    ensure!(
        is_http,
        "expected a URL that begins with https:// or http://"
    );

    let error = match Url::parse(text) {
        Ok(url) => return Ok(url),
        Err(error) => error,
    };
    let Some((scheme, after_scheme)) = text.split_once("://") else {
        bail!("the URL is not valid: {error}");
    };
    let Some((credentials, rest)) = after_scheme.split_once('@') else {
        bail!("the URL is not valid: {error}");
    };

    // The password may have unescaped delimiters, so this escapes them and parses again. With a second `@`, either `@`
    // may end the password, and a wrong guess would send the password to another host.
    match Url::parse(&format!(
        "{scheme}://{}@{rest}",
        utf8_percent_encode(credentials, DELIMITERS)
    )) {
        Ok(url) if !rest.contains('@') => Ok(url),
        _ => bail!(
            "the URL is not valid: {error}; in a password, write @ as %40, / as %2F, ? as %3F and # as %23"
        ),
    }
}

/// Appends the path of an API to a base URL, unless the URL ends with it.
pub fn with_path(base: &Url, path: &str) -> Url {
    let prefix = base.path().trim_end_matches('/');
    let mut url = base.clone();
    url.set_path(&format!(
        "{}{path}",
        prefix.strip_suffix(path).unwrap_or(prefix)
    ));
    url
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_taken_as_typed_or_the_error_says_how_to_write_them() {
        for password in ["a/b", "a?b#c", "a\\b", "a@b", "50%", "a b:ö+="] {
            let url = http_url(&format!(" 'https://ada:{password}@host/topic'\n")).unwrap();
            let parts = (
                url.host_str(),
                url.path(),
                percent_decoded(url.password().unwrap()),
            );
            assert_eq!(parts, (Some("host"), "/topic", password.to_owned()));
        }
        let error = http_url("https://ada:secret/b@c@host/topic")
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("%40") && !error.contains("secret"),
            "{error}"
        );
        assert_eq!(
            http_url("https://host/a@b/c").unwrap().host_str(),
            Some("host")
        );
    }
}
