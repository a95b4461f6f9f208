//! Errors about the command line: better suggestions than clap's, and no tickets.

use blixard_runtime::secret::without_tickets;

use super::output;

/// Commands that are never suggested for a word that only looks like them.
const HARMFUL: [&str; 10] = [
    "cancel", "delete", "gc", "leave", "recover", "remove", "restart", "revoke", "rm", "stop",
];

pub(crate) fn without_harmful_tips(mut error: clap::Error) -> clap::Error {
    use clap::error::{ContextKind, ContextValue};
    if let Some(ContextValue::Strings(mut similar)) = error.remove(ContextKind::SuggestedSubcommand)
    {
        similar.retain(|name| !HARMFUL.contains(&name.as_str()));
        if !similar.is_empty() {
            error.insert(
                ContextKind::SuggestedSubcommand,
                ContextValue::Strings(similar),
            );
        }
    }
    error
}

/// Returns the text of an error about the command line without tickets, or `None` if clap's own text shows none. A
/// mistyped ticket still contains its secret.
fn text_without_tickets(error: &mut clap::Error) -> Option<String> {
    use clap::error::{ContextKind, ContextValue, ErrorKind};
    let text = error.render().to_string();
    let argument = error.get(ContextKind::InvalidArg);
    let takes_ticket =
        matches!(argument, Some(ContextValue::String(name)) if name.contains("<TICKET>"));
    if takes_ticket && error.kind() == ErrorKind::ValueValidation {
        // `without_tickets` does not recognize every part of a ticket.
        error.insert(
            ContextKind::InvalidValue,
            ContextValue::String("(hidden)".to_owned()),
        );
    }
    let mut shown = without_tickets(&error.render().to_string());
    // clap repeats a misplaced URL, which may have a password.
    for kind in [
        ContextKind::InvalidValue,
        ContextKind::InvalidArg,
        ContextKind::InvalidSubcommand,
    ] {
        if let Some(ContextValue::String(url)) = error.get(kind)
            && url.contains("://")
        {
            shown = shown.replace(url, &blixard_images::without_secrets(url));
        }
    }
    if shown == text {
        return None;
    }
    Some(shown)
}

/// Prints an error about the command line, or the help that was asked for, and ends the process.
pub(crate) fn exit_with(mut error: clap::Error) -> ! {
    if let Some(text) = text_without_tickets(&mut error) {
        output::note(text.trim_end());
        std::process::exit(error.exit_code());
    }
    error.exit()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::command;

    #[test]
    fn usage_errors_hide_tickets() {
        let ticket = format!("blixard{}", "a2b3c4d5".repeat(16));
        let capitals = ticket.to_uppercase();
        let part = &ticket[100..];
        let cases: [&[&str]; 6] = [
            &["blixard", "node", "--join", &ticket],
            &["blixard", "node", "--join", part],
            &["blixard", "node", "--peers", &ticket[1..]],
            &["blixard", "context", "add", "lab", &capitals],
            &["blixard", "cluster", "status", &ticket],
            &["blixard", &ticket],
        ];
        for arguments in cases {
            let mut error = command()
                .try_get_matches_from(arguments)
                .expect_err("the ticket is mistyped or misplaced");
            let text = text_without_tickets(&mut error).expect("clap repeats the argument");
            assert!(
                text.starts_with("error: ") && !text.to_lowercase().contains("a2b3"),
                "{arguments:?}: {text}"
            );
        }
        let mut other = command()
            .try_get_matches_from(["blixard", "node", "--id", "0"])
            .expect_err("0 is invalid");
        assert_eq!(text_without_tickets(&mut other), None);
    }
}
