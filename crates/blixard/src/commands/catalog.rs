//! `blixard catalog`: images that clusters publish for each other.

use std::time::Duration;

use anyhow::bail;
use blixard_api::{
    CatalogView, Client, CreateDocumentShare, PublishImage, PublishedView, PullImage, PullView,
};
use blixard_core::{DocumentName, ImageName, ShareId};
use blixard_sharing::documents::DocumentTicket;
use clap::Subcommand;

use super::fetch::ticket_argument;
use super::image::kind_word;
use super::share::show_ticket;
use crate::failure::{Exit, Failure};
use crate::support::connect::NodeAddress;
use crate::support::listing;
use crate::support::output::{self, Output, Table};
use crate::support::progress::StatusLine;
use crate::support::values::{self, Ttl};

/// Interval at which the progress of a pull is requested.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Commands of `blixard catalog`.
#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Publish images of this cluster, and print a ticket. Other clusters use it to follow the catalog.
    #[command(after_help = "Examples:
  blixard catalog publish debian appliance
  blixard catalog publish debian --note 'with the updates of May' --ttl 30d
  blixard catalog publish                 print only a ticket

A ticket also gives access to images that are published later. So while one is valid, another one is printed only with \
--ttl, or without images. `blixard doc share catalog --list` shows the tickets, and `--stop` invalidates one.")]
    Publish {
        /// The names of the images. Without any, only a ticket is printed.
        #[arg(value_name = "IMAGE")]
        images: Vec<ImageName>,
        /// Describe the images, in at most 1000 characters.
        #[arg(long, value_name = "TEXT", requires = "images")]
        note: Option<String>,
        /// Limit the ticket's lifetime, as in 30m, 7d or 2030-05-01. Default: `unlimited`, until the ticket is stopped.
        #[arg(long = "ttl", alias = "expires", value_name = "TIME", value_parser = values::ttl)]
        expires: Option<Ttl>,
        #[command(flatten)]
        output: Output,
    },
    /// Withdraw a published image. Clusters that have pulled it keep their copy.
    #[command(after_help = "Examples:
  blixard catalog withdraw debian")]
    Withdraw {
        /// The name of the image.
        #[arg(value_name = "IMAGE")]
        image: ImageName,
        #[command(flatten)]
        output: Output,
    },
    /// Follow the catalog of another cluster, with its ticket.
    #[command(after_help = "Examples:
  blixard catalog follow blixarddocaf3... --name upstream")]
    Follow {
        /// The ticket from `blixard catalog publish`, or - to read it from standard input.
        #[arg(value_name = "TICKET")]
        ticket: String,
        /// Set the catalog's name in this cluster.
        #[arg(long, alias = "as", value_name = "NAME")]
        name: DocumentName,
        #[command(flatten)]
        output: Output,
    },
    /// Stop following catalogs. Images pulled from them stay.
    #[command(
        visible_alias = "delete",
        after_help = "Examples:
  blixard catalog unfollow upstream"
    )]
    Unfollow {
        /// The catalogs' names in this cluster.
        #[arg(value_name = "NAME", required = true)]
        names: Vec<DocumentName>,
        #[command(flatten)]
        output: Output,
    },
    /// List the images that this cluster publishes, and those in the catalogs that it follows.
    #[command(after_help = "Examples:
  blixard catalog list")]
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Show the images of one catalog.
    #[command(after_help = "Examples:
  blixard catalog show upstream")]
    Show {
        /// The catalog's name in this cluster. Its own is named `catalog`.
        #[arg(value_name = "NAME")]
        name: DocumentName,
        #[command(flatten)]
        output: Output,
    },
    /// Pull an image from a followed catalog. It becomes an image of this cluster.
    #[command(after_help = "Examples:
  blixard catalog pull upstream debian
  blixard catalog pull upstream debian --name debian-upstream
  blixard catalog pull upstream debian --no-wait

If you interrupt the command, the pull continues: `blixard transfer list` shows it, and `blixard transfer cancel` cancels it.")]
    Pull {
        /// The catalog's name in this cluster.
        #[arg(value_name = "CATALOG")]
        catalog: DocumentName,
        /// The image's name in the catalog.
        #[arg(value_name = "IMAGE")]
        image: ImageName,
        /// Set the image's name in this cluster. Default: its name in the catalog.
        #[arg(long, value_name = "NAME")]
        name: Option<ImageName>,
        /// Return at once, without waiting for the image.
        #[arg(long)]
        no_wait: bool,
        #[command(flatten)]
        output: Output,
    },
}

/// Runs `blixard catalog`.
pub(super) async fn run(node: NodeAddress, verb: Verb) -> anyhow::Result<()> {
    match verb {
        Verb::Publish {
            images,
            note,
            expires,
            output,
        } => {
            node.ask(async |client| publish(client, &images, &note, expires, output).await)
                .await
        }
        Verb::Withdraw { image, output } => {
            node.ask(async |client| {
                client.withdraw_image(&image).await?;
                let answer = serde_json::json!({ "withdrawn": image });
                output.show(
                    &answer,
                    |_| format!("image {image} is no longer published\n"),
                    |_| vec![image.clone()],
                )
            })
            .await
        }
        Verb::Follow {
            ticket,
            name,
            output,
        } => {
            let ticket: DocumentTicket = ticket_argument(&ticket)?;
            if ticket.name != DocumentName::catalog() {
                bail!(Failure::usage(
                    "this is the ticket of a document, not of a catalog: use `blixard doc join`"
                ));
            }
            node.ask(async |client| {
                client.join_document(&name, &ticket.to_string()).await?;
                let answer = serde_json::json!({ "name": name });
                output.show(
                    &answer,
                    |_| format!("following catalog {name}\n"),
                    |_| vec![name.clone()],
                )
            })
            .await
        }
        Verb::Unfollow { names, output } => {
            node.ask(async |client| {
                let unfollow = async |name| {
                    client.leave_document(&name).await?;
                    output.show(
                        &serde_json::json!({ "left": name }),
                        |_| format!("stopped following catalog {name}\n"),
                        |_| vec![&name],
                    )
                };
                listing::for_each(names, unfollow).await
            })
            .await
        }
        Verb::Show { name, output } => {
            let all = node
                .ask(async |client| Ok(client.catalogs().await?))
                .await?;
            let Some(catalog) = all.iter().find(|catalog| catalog.name == name) else {
                let failure = Failure::new(Exit::NotFound, format!("there is no catalog {name}"));
                bail!(failure.next_step("see `blixard catalog list`"));
            };
            let catalogs = std::slice::from_ref(catalog);
            output.show(catalog, |_| text(catalogs), |_| names(catalogs))
        }
        Verb::List { output } => {
            node.ask(async |client| {
                output.show(&client.catalogs().await?, |all| text(all), |all| names(all))
            })
            .await
        }
        Verb::Pull {
            catalog,
            image,
            name,
            no_wait,
            output,
        } => {
            node.ask(async |client| {
                let name = name.as_ref();
                let pulled = pull(client, &catalog, &image, name, no_wait).await?;
                let named = name.unwrap_or(&image);
                let state = if pulled.here {
                    "is complete"
                } else {
                    "is being pulled: see `blixard transfer list`"
                };
                output.show(
                    &pulled,
                    |_| format!("image {named} {state}\n"),
                    |_| vec![named.clone()],
                )
            })
            .await
        }
    }
}

async fn publish(
    client: &Client,
    images: &[ImageName],
    note: &Option<String>,
    expires: Option<Ttl>,
    output: Output,
) -> anyhow::Result<()> {
    for image in images {
        client
            .publish_image(image, &PublishImage { note: note.clone() })
            .await?;
    }
    let catalog = DocumentName::catalog();
    if images.is_empty() {
        client.create_document(&catalog).await?;
    } else if expires.is_none()
        && client
            .document_shares(&catalog)
            .await?
            .iter()
            .any(|share| !share.expired)
    {
        // No node stores the text of a ticket, so an existing one cannot be printed again.
        let none = serde_json::json!({ "ticket": null, "share": null });
        output.show(&none, |_| String::new(), |_| Vec::<ShareId>::new())?;
        output::note(
            "published for all clusters with a ticket; `blixard catalog publish` prints another ticket",
        );
        return Ok(());
    }
    let ttl_ms = expires
        .and_then(|Ttl(ttl)| ttl)
        .map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
    let created = client
        .share_document(
            &catalog,
            CreateDocumentShare {
                write: false,
                ttl_ms,
            },
        )
        .await?;
    let end = show_ticket(output, &created, &created.ticket, created.share.id, ttl_ms)?;
    let id = created.share.id;
    output::note(&format!(
        "the ticket lets other clusters pull published images {end}: `blixard catalog follow TICKET --name NAME`; its id is {id}"
    ));
    Ok(())
}

/// Requests an image, and waits until it has arrived unless `no_wait` is set.
async fn pull(
    client: &Client,
    catalog: &DocumentName,
    image: &ImageName,
    name: Option<&ImageName>,
    no_wait: bool,
) -> anyhow::Result<PullView> {
    let mut request = PullImage {
        name: name.cloned(),
        again: false,
    };
    let line = StatusLine::start();
    loop {
        let pulled = client.pull_image(catalog, image, &request).await?;
        if pulled.here || no_wait {
            return Ok(pulled);
        }
        request.again = true;
        line.set(&progress(image, &pulled));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn progress(image: &ImageName, pulled: &PullView) -> String {
    let done = output::bytes(pulled.bytes_done);
    let total = output::bytes(pulled.bytes_total);
    match &pulled.failure {
        Some(failure) => format!("pulling {image}: {}; retrying", output::sentence(failure)),
        None if pulled.bytes_total == 0 => format!("pulling {image}: searching for sources"),
        None if pulled.sources == 1 => format!("pulling {image}: {done} of {total} from 1 host"),
        None => format!(
            "pulling {image}: {done} of {total} from {} hosts",
            pulled.sources
        ),
    }
}

fn names(catalogs: &[CatalogView]) -> Vec<String> {
    let mut names = Vec::new();
    for catalog in catalogs {
        for image in &catalog.images {
            names.push(format!("{}/{}", catalog.name, image.name));
        }
    }
    names
}

fn text(catalogs: &[CatalogView]) -> String {
    let mut table = Table::new(&["CATALOG", "IMAGE", "KIND", "SIZE", "AGE", "STATE", "NOTE"]);
    for catalog in catalogs {
        if let Some(origin) = &catalog.origin
            && let Some(failure) = &origin.failure
        {
            table.row([
                &catalog.name,
                &"-",
                &"",
                &"",
                &"",
                &output::sentence(failure),
                &"",
            ]);
        }
        for image in &catalog.images {
            let note = output::clean(image.note.as_deref().unwrap_or_default());
            table.row([
                &catalog.name,
                &image.name,
                &kind_word(image.kind),
                &output::bytes(image.bytes),
                &output::age(image.published_at),
                &state(catalog, image),
                &note,
            ]);
        }
    }
    table.render()
}

fn state(catalog: &CatalogView, image: &PublishedView) -> String {
    match (&image.here_as, &catalog.origin) {
        (Some(_), None) => "published".to_owned(),
        (None, None) => "deleted".to_owned(),
        (Some(name), Some(_)) => format!("pulled as {name}"),
        (None, Some(_)) if image.coming => "pulling".to_owned(),
        (None, Some(_)) => "available".to_owned(),
    }
}
