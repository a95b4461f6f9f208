//! Headers that an admin adds to the requests to a service. Errors never repeat a value, because it may be a secret.

use std::path::Path;

use anyhow::{Context, ensure};
use blixard_runtime::damage::read_bounded;
use blixard_runtime::text::{decode_text, with_line_feeds};
use reqwest::header::{
    AUTHORIZATION, CONTENT_LENGTH, HeaderMap, HeaderName, HeaderValue, TRANSFER_ENCODING,
};

use super::unquoted;

/// Limit on the length of a file with headers. Servers refuse far shorter ones.
const FILE_BYTES_MAX: u64 = 64 << 10;

fn read_text(path: &Path) -> anyhow::Result<String> {
    let text = decode_text(&read_bounded(path, FILE_BYTES_MAX)?);
    Ok(with_line_feeds(
        &text.context("it is not text: save it as UTF-8")?,
    ))
}

/// Reads a file with one header a line, as `Name: value`. Skips empty lines and comments.
///
/// # Errors
/// When the file cannot be read, or a line is no header.
pub fn read_headers(path: &Path) -> anyhow::Result<HeaderMap> {
    read_text(path)
        .and_then(|text| parse_headers(&text))
        .with_context(|| format!("read {}", path.display()))
}

fn parse_headers(text: &str) -> anyhow::Result<HeaderMap> {
    let lines = text
        .lines()
        .map(str::trim)
        .zip(1..)
        .filter(|(line, _)| !line.is_empty() && !line.starts_with('#'));
    lines
        .map(|(line, number)| parse_header(line).with_context(|| format!("line {number}")))
        .collect()
}

/// Reads a file with the value of the header `Authorization`.
pub fn read_authorization(path: &Path) -> anyhow::Result<HeaderValue> {
    let parse = |text: String| {
        let named = text
            .split_once(':')
            .filter(|(name, _)| name.trim().eq_ignore_ascii_case("authorization"));
        authorization(unquoted(named.map_or(&*text, |(_, value)| value)))
    };
    read_text(path)
        .and_then(parse)
        .with_context(|| format!("read {}", path.display()))
}

/// Parses one header. OpenTelemetry's tools write it as `Name=value`.
pub(crate) fn parse_header(line: &str) -> anyhow::Result<(HeaderName, HeaderValue)> {
    const EXPECTED: &str = "expected a header, as in `X-Scope-OrgID: team`";
    let (name, value) = unquoted(line).split_once([':', '=']).context(EXPECTED)?;
    let name: HeaderName = name.trim().parse().ok().context(EXPECTED)?;
    ensure!(
        name != CONTENT_LENGTH && name != TRANSFER_ENCODING,
        "Blixard sets {name} itself: remove the line"
    );

    let value = if name == AUTHORIZATION {
        authorization(unquoted(value))
    } else {
        sensitive(value.trim())
    };
    Ok((name, value?))
}

/// Returns the value of `Authorization`. Encodes `USER:PASSWORD`, with or without `Basic` before it.
fn authorization(value: &str) -> anyhow::Result<HeaderValue> {
    let login = value.strip_prefix("Basic ").unwrap_or(value);
    // Other schemes have a blank after their name, and may have a colon later.
    match login.split_once(':') {
        Some((user, _)) if !user.contains(' ') => sensitive(&format!(
            "Basic {}",
            data_encoding::BASE64.encode(login.as_bytes())
        )),
        _ => sensitive(value),
    }
}

fn sensitive(value: &str) -> anyhow::Result<HeaderValue> {
    let mut value = HeaderValue::from_str(value)
        .ok()
        .context("the value must be one line without control characters")?;
    value.set_sensitive(true);
    Ok(value)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn headers_are_read_as_people_write_them() {
        for (line, name, value) in [
            ("X-Scope-OrgID: team a\r", "x-scope-orgid", "team a"),
            ("api-key=a:b==", "api-key", "a:b=="),
            ("'Authorization: Bearer a:b'", "authorization", "Bearer a:b"),
            (
                "Authorization: ada:p w",
                "authorization",
                "Basic YWRhOnAgdw==",
            ),
            (
                "Authorization: Basic ada:p w",
                "authorization",
                "Basic YWRhOnAgdw==",
            ),
            (
                "Authorization: Basic YWRhOnAgdw==",
                "authorization",
                "Basic YWRhOnAgdw==",
            ),
        ] {
            assert_eq!(
                parse_headers(&format!("# comment\n\n{line}\n")).unwrap()[name],
                value,
                "{line}"
            );
        }
        for line in [
            "Bearer secret",
            "my secret: a",
            "Content-Length: 5",
            "a: secret\x01",
        ] {
            let error = format!("{:#}", parse_headers(&format!("a: b\n{line}")).unwrap_err());
            assert!(
                error.starts_with("line 2: ") && !error.contains("secret"),
                "{error}"
            );
        }
    }
}
