//! Keeps the secrets of URLs out of messages.

/// Returns a text that may be a URL, also a malformed one, without the parts that may be secret.
pub fn without_secrets(text: &str) -> String {
    let (scheme, rest) = text.split_at(text.find("://").map_or(0, |at| at + 3));
    let (path, query) = rest.split_once(['?', '#']).unwrap_or((rest, ""));
    match path.rsplit_once('@') {
        // A plain name or path has neither a password nor a parameter.
        _ if scheme.is_empty() && !text.contains([':', '=']) => text.to_owned(),
        // This is either a password with `?` in it, or a query with `@` in it.
        _ if query.contains('@') => format!("{scheme}(hidden)"),
        Some((_, location)) => format!("{scheme}{location}"),
        None => format!("{scheme}{path}"),
    }
}
