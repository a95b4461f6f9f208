//! `blixard notify`: manages the recipients of notifications.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use blixard_api::{Client, ClientError, FaultKind, RecipientView};
use blixard_core::limits::RECIPIENT_URL_BYTES_MAX;
use blixard_core::{Recipient, RecipientKind, RecipientName, Topic};
use blixard_outbound::{self as outbound, HttpRecipient, WebhookFormat};
use clap::Subcommand;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use serde_json::json;

use crate::failure::{Exit, Failure};
use crate::support::connect::NodeAddress;
use crate::support::listing;
use crate::support::output::{self, Output, Table};

/// Pause before the leader is asked again for the outcome of a test.
const TEST_POLL_WAIT: Duration = Duration::from_millis(200);

/// Commands of `blixard notify`.
#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Add a recipient. The leader then sends it a message when a problem begins, and when it ends.
    #[command(after_help = "Examples:
  blixard notify add ntfy https://ntfy.example.org/cluster
  blixard notify add webhook https://chat.example.org/hooks/TOKEN --on node-lost,quorum-thin
  blixard notify add webhook https://push.example.org/message --format gotify --headers token.txt
  blixard notify add email - --name admins < url.txt

The URL for email is smtp://USER:PASSWORD@HOST?from=ADDRESS&to=ADDRESS.")]
    Add {
        /// The protocol.
        #[arg(value_name = "KIND", value_parser = one_of(RecipientKind::ALL, RecipientKind::word))]
        kind: RecipientKind,
        /// The address. With `-` it is read from standard input, which keeps secrets out of the shell's history.
        #[arg(value_name = "URL")]
        url: String,
        /// Send only these topics. Default: all.
        #[arg(long, value_name = "TOPICS", value_delimiter = ',', value_parser = one_of(Topic::ALL, Topic::word))]
        on: Vec<Topic>,
        /// Format the body of a webhook for this service. Default: the service is guessed from the URL, else json.
        #[arg(long = "format", value_name = "FORMAT", value_parser = one_of(WebhookFormat::ALL, WebhookFormat::word))]
        webhook_format: Option<WebhookFormat>,
        /// Add the headers in this file to each request to a webhook or ntfy: one per line, as "Name: value".
        #[arg(long, value_name = "FILE")]
        headers: Option<PathBuf>,
        /// Set the name of the recipient. Default: its kind.
        #[arg(long, value_name = "NAME")]
        name: Option<RecipientName>,
        #[command(flatten)]
        output: Output,
    },
    /// List the recipients, with their pending notifications and why those are not delivered yet.
    #[command(after_help = "Examples:
  blixard notify list")]
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Show a recipient.
    #[command(after_help = "Examples:
  blixard notify show ntfy")]
    Show {
        /// The recipient.
        #[arg(value_name = "NAME")]
        name: RecipientName,
        #[command(flatten)]
        output: Output,
    },
    /// Have the leader send a test message.
    #[command(after_help = "Examples:
  blixard notify test               to all recipients
  blixard notify test admins")]
    Test {
        /// The recipient. Default: all.
        #[arg(value_name = "NAME")]
        name: Option<RecipientName>,
        #[command(flatten)]
        output: Output,
    },
    /// Delete recipients.
    #[command(after_help = "Examples:
  blixard notify delete admins")]
    #[command(alias = "remove")]
    Delete {
        /// The recipients.
        #[arg(value_name = "NAME", required = true)]
        names: Vec<RecipientName>,
        #[command(flatten)]
        output: Output,
    },
}

/// Returns a parser for the words of some values.
fn one_of<T: Copy + Send + Sync + 'static, const N: usize>(
    all: [T; N],
    word: fn(T) -> &'static str,
) -> impl TypedValueParser<Value = T> {
    PossibleValuesParser::new(all.map(word)).try_map(move |text: String| {
        all.into_iter()
            .find(|value| word(*value) == text)
            .ok_or("unknown value")
    })
}

/// Returns the URL itself, or for `-` the one at standard input.
fn read_url(url: String) -> anyhow::Result<String> {
    if url != "-" {
        return Ok(url);
    }
    let mut bytes = Vec::new();
    // UTF-16 takes two bytes for each character. The cluster rejects a URL that is too long.
    let mut input = std::io::stdin().take(4 * RECIPIENT_URL_BYTES_MAX as u64);
    input
        .read_to_end(&mut bytes)
        .context("read the URL from standard input")?;
    let text = blixard_runtime::text::decode_text(&bytes)
        .ok_or_else(|| Failure::usage("standard input is not text"))?;
    Ok(text.trim().to_owned())
}

/// Returns the URL that the cluster stores, which includes the format and the headers, and the format of a webhook.
fn stored_url(
    kind: RecipientKind,
    url: String,
    format: Option<WebhookFormat>,
    headers: Option<&Path>,
) -> anyhow::Result<(String, Option<WebhookFormat>)> {
    let parsed = match kind {
        RecipientKind::Webhook => HttpRecipient::webhook(&url),
        _ if format.is_some() => bail!(Failure::usage("--format is only for a webhook")),
        RecipientKind::Ntfy => HttpRecipient::ntfy(&url),
        RecipientKind::Email if headers.is_some() => {
            bail!(Failure::usage("--headers is only for a webhook or ntfy"))
        }
        RecipientKind::Email => return Ok((url, None)),
    };
    // The cluster would reject the URL with this exit code.
    let mut recipient =
        parsed.map_err(|error| Failure::new(Exit::Conflict, format!("{error:#}")))?;

    recipient.choose_format(format);
    if let Some(path) = headers {
        recipient.add_headers(
            outbound::read_headers(path).map_err(|error| Failure::usage(format!("{error:#}")))?,
        );
    }

    let url = recipient.stored_url();
    if headers.is_some() && url.len() > RECIPIENT_URL_BYTES_MAX {
        let message = format!(
            "the URL and the headers take {} bytes, more than {RECIPIENT_URL_BYTES_MAX}",
            url.len()
        );
        bail!(Failure::usage(message).next_step("use fewer headers, or a shorter token"));
    }
    Ok((url, recipient.format()))
}

/// Runs `blixard notify`.
pub(super) async fn run(node: NodeAddress, verb: Verb) -> anyhow::Result<()> {
    node.ask(async |client| match verb {
        Verb::Add {
            kind,
            url,
            on,
            webhook_format,
            headers,
            name,
            output,
        } => {
            let name = match name {
                Some(name) => name,
                None => kind.word().parse()?,
            };
            let topics = if on.is_empty() {
                Topic::ALL.into()
            } else {
                on.into_iter().collect()
            };
            let (url, format) =
                stored_url(kind, read_url(url)?, webhook_format, headers.as_deref())?;
            client
                .add_recipient(&name, &Recipient { kind, url, topics })
                .await?;

            let format = match format {
                Some(format) => format!(" with --format {}", format.word()),
                None => String::new(),
            };
            let text = format!(
                "added recipient {name}{format}; `blixard notify test {name}` sends it a test\n"
            );
            output.show(&json!({ "added": name }), |_| text, |_| vec![&name])
        }
        Verb::List { output } => {
            let recipients = listing::sorted(client.recipients().await?, |recipient| {
                recipient.name.as_str()
            });
            if recipients.is_empty() && output.is_table() {
                return output::print(b"no recipients: add one with `blixard notify add`\n");
            }
            RECIPIENTS.list(&recipients, output)
        }
        Verb::Show { name, output } => {
            RECIPIENTS.show(&client.recipients().await?, name.as_str(), output)
        }
        Verb::Test { name, output } => test(client, name, output).await,
        Verb::Delete { names, output } => {
            let delete = async |name| {
                client.remove_recipient(&name).await?;
                output.show(
                    &json!({ "removed": name }),
                    |_| format!("removed recipient {name}\n"),
                    |_| vec![&name],
                )
            };
            listing::for_each(names, delete).await
        }
    })
    .await
}

/// Tests one recipient or all. A failure does not keep the others from being tested.
async fn test(client: &Client, name: Option<RecipientName>, output: Output) -> anyhow::Result<()> {
    let names = match name {
        Some(name) => vec![name],
        None => client
            .recipients()
            .await?
            .into_iter()
            .map(|recipient| recipient.name)
            .collect(),
    };
    if names.is_empty() {
        bail!(
            Failure::new(Exit::NotFound, "there are no recipients")
                .next_step("add one with `blixard notify add`")
        );
    }

    // The caller reports the last error, which also decides the exit code.
    let mut accepted = Vec::new();
    let mut last_error = None::<anyhow::Error>;
    for name in names {
        match test_one(client, &name).await {
            Ok(()) => accepted.push(name),
            Err(error) => {
                if let Some(earlier) = last_error.replace(error.into()) {
                    output::report(&earlier);
                }
            }
        }
    }

    let text = accepted
        .iter()
        .map(|name| format!("the server of {name} has accepted the test\n"))
        .collect();
    output.show(
        &json!({ "accepted": accepted }),
        |_| text,
        |_| accepted.clone(),
    )?;
    match last_error {
        Some(error) => Err(error),
        None => Ok(()),
    }
}

/// Tests a recipient, and waits for as long as the leader waits for its server.
async fn test_one(client: &Client, name: &RecipientName) -> Result<(), ClientError> {
    let mut is_noted = false;
    loop {
        match client.test_recipient(name).await {
            Err(ClientError::Fault(fault)) if fault.kind == FaultKind::Unknown => {
                if !is_noted {
                    is_noted = true;
                    output::note(&output::for_people(&fault.message_text()));
                }
                tokio::time::sleep(TEST_POLL_WAIT).await;
            }
            outcome => return outcome,
        }
    }
}

const RECIPIENTS: listing::Kind<RecipientView> = listing::Kind {
    noun: "recipient",
    list_command: "notify list",
    name: |recipient| recipient.name.to_string(),
    table,
};

fn table(recipients: &[RecipientView]) -> Table {
    let mut table = Table::new(&["NAME", "KIND", "ADDRESS", "TOPICS", "WAITING", "FAILURE"]);
    for RecipientView {
        name,
        kind,
        format,
        address,
        topics,
        waiting,
        failure,
    } in recipients
    {
        let words = topics.iter().map(|topic| topic.word());
        let topics = if topics.len() == Topic::ALL.len() {
            "all".to_owned()
        } else {
            output::list(words)
        };
        let kind = match format {
            Some(format) if format != WebhookFormat::Json.word() => {
                format!("{} ({format})", kind.word())
            }
            _ => kind.word().to_owned(),
        };
        table.row([
            name,
            &kind,
            address,
            &topics,
            waiting,
            &output::sentence(failure.as_deref().unwrap_or_default()),
        ]);
    }
    table
}
