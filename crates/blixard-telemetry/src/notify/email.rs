//! Recipients of email: their URL, and the content of a message.

use anyhow::{Context, bail};
use lettre::message::{Mailbox, SinglePart};
use reqwest::Url;

use super::smtp::{Encryption, Server};
use blixard_outbound::{Message, Retry, SendError};
use blixard_outbound::{percent_decoded, unquoted};

const EXAMPLE: &str = "smtp://USER:PASSWORD@HOST?from=ADDRESS&to=ADDRESS";

/// Mail server, with the addresses of the messages that it gets.
#[derive(Clone)]
pub struct Email {
    server: Server,
    from: Mailbox,
    to: Vec<Mailbox>,
}

fn invalid_url() -> String {
    format!("expected the URL of a mail server, as in {EXAMPLE}")
}

fn incomplete_url() -> String {
    format!("the URL needs `from` and `to`, as in {EXAMPLE}")
}

fn parse_mailbox(text: &str) -> anyhow::Result<Mailbox> {
    let mailbox = text.trim().parse().ok();
    mailbox.with_context(|| format!("{text:?} is no email address"))
}

impl Email {
    /// Parses a URL. It is taken apart from its end, so the user and the password may contain any character.
    pub(super) fn parse(text: &str) -> anyhow::Result<Self> {
        let (scheme, rest) = unquoted(text).split_once("://").with_context(invalid_url)?;
        let mut encryption = match &*scheme.to_lowercase() {
            "smtp" => Encryption::StartTls,
            "smtps" => Encryption::Tls,
            _ => bail!(invalid_url()),
        };
        let known = ["?from=", "?to=", "?tls="]
            .iter()
            .filter_map(|start| rest.rfind(start))
            .max();
        let (authority, query) = rest.split_at(
            known
                .or_else(|| rest.rfind('?'))
                .with_context(incomplete_url)?,
        );
        let (credentials, address) = authority.rsplit_once('@').unwrap_or(("", authority));

        // In a query, `+` means a blank. In an address it is far more likely meant as itself.
        let url = Url::parse(&format!("smtp://{address}{}", query.replace('+', "%2B")))
            .ok()
            .with_context(invalid_url)?;

        let mut from = None;
        let mut to = Vec::new();
        for (name, value) in url.query_pairs() {
            match (&*name, &*value) {
                ("from", _) => from = Some(parse_mailbox(&value)?),
                ("to", _) => to.extend(
                    value
                        .split(',')
                        .map(parse_mailbox)
                        .collect::<anyhow::Result<Vec<Mailbox>>>()?,
                ),
                ("tls", "none") if encryption == Encryption::StartTls => {
                    encryption = Encryption::None
                }
                _ => bail!(
                    "the URL may have only `from`, `to` and, after smtp://, `tls=none`, as in {EXAMPLE}"
                ),
            }
        }
        let from = match from {
            Some(from) if !to.is_empty() => from,
            _ => bail!(incomplete_url()),
        };

        let login = credentials
            .split_once(':')
            .filter(|(_, password)| !password.is_empty());
        let server = Server {
            host: url
                .host_str()
                .with_context(invalid_url)?
                .trim_matches(['[', ']'])
                .to_owned(),
            port: url.port().unwrap_or(encryption.usual_port()),
            encryption,
            login: login.map(|(user, password)| (percent_decoded(user), percent_decoded(password))),
            has_escaped_password: login
                .is_some_and(|(_, password)| percent_decoded(password) != password),
            client_name: Some(url.path().trim_matches('/').to_owned())
                .filter(|name| !name.is_empty()),
        };
        Ok(Self { server, from, to })
    }

    pub(super) fn addresses(&self) -> Vec<String> {
        self.to.iter().map(|to| to.email.to_string()).collect()
    }

    /// Sends a message to some addresses, given by their index. Returns a result for each of them. May block for
    /// minutes.
    pub(super) fn send(
        &self,
        message: &Message,
        addresses: &[usize],
    ) -> Vec<Result<(), SendError>> {
        let id = format!("<{}@{}>", message.id, self.from.email.domain());
        let email = lettre::Message::builder()
            .from(self.from.clone())
            .subject(message.title())
            .message_id(Some(id));
        let email = self.to.iter().fold(email, |email, to| email.to(to.clone()));
        let email = email.singlepart(SinglePart::plain(format!(
            "{}\n\n{}\n",
            message.text, message.at
        )));

        let to: Vec<_> = addresses
            .iter()
            .map(|index| self.to[*index].email.clone())
            .collect();
        match email {
            Ok(email) => self.server.send(&self.from.email, &to, &email.formatted()),
            Err(error) => vec![
                Err(SendError::new(
                    format!("write the email: {error}"),
                    Retry::Never
                ));
                to.len()
            ],
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn email_is_encrypted_unless_the_url_says_otherwise() {
        for (url, host, port, encryption) in [
            (
                "smtp://u:p@mail?from=a@b.org&to=c@d.org",
                "mail",
                587,
                Encryption::StartTls,
            ),
            (
                "smtps://mail/?from=a@b.org&to=c@d.org",
                "mail",
                465,
                Encryption::Tls,
            ),
            (
                "smtp://mail?tls=none&from=a@b.org&to=c@d.org",
                "mail",
                25,
                Encryption::None,
            ),
            (
                "smtp://[::1]:2525?from=a@b.org&to=c@d.org",
                "::1",
                2525,
                Encryption::StartTls,
            ),
        ] {
            let server = Email::parse(url).unwrap().server;
            assert_eq!(
                (&*server.host, server.port, server.encryption),
                (host, port, encryption)
            );
        }
    }

    #[test]
    fn passwords_are_taken_as_typed() {
        let login = |password: &str| {
            let email = Email::parse(&format!(
                "smtp://ada@b.org:{password}@mail?from=a@b.org&to=c@d.org"
            ))
            .unwrap();
            assert_eq!(email.server.host, "mail");
            email.server.login.unwrap()
        };
        for password in [
            "a/b+c=",
            "12/3",
            "a@b/c?d#e",
            "?to=x",
            "a b c:ö",
            "100%",
            "%ff",
            "\\[]",
        ] {
            assert_eq!(
                login(password),
                ("ada@b.org".to_owned(), password.to_owned())
            );
        }
        assert_eq!(login("a%2Fb%2541").1, "a/b%41");
    }
}
