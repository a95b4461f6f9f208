//! `blixard context`: names for the clusters of a user.

use anyhow::bail;
use blixard_api::Target;
use blixard_runtime::secret::without_tickets;
use blixard_transport::Ticket;
use clap::Subcommand;
use serde::Serialize;

use crate::failure::Failure;
use crate::support::connect::{Choice, NodeAddress};
use crate::support::contexts::{ContextFile, ContextName, Contexts, Entry, named, saved_form};
use crate::support::output::{self, Output, Table};

/// Commands of `blixard context`.
#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// List the contexts, and mark the current one.
    #[command(after_help = "Examples:
  blixard context list
  blixard context list -o name")]
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Add a context: a name for a cluster, with the addresses of some of its hosts.
    ///
    /// Commands try the hosts in turn until one answers. A ticket is saved without its secret, which only joining hosts
    /// need.
    #[command(after_help = "Examples:
  blixard context add lab 10.0.0.1:7001 10.0.0.2:7001
  blixard context add home ./data1/node-1-registry.json --use
  blixard context add lab 10.0.0.3:7001 --replace
  blixard context add shop 10.0.0.1:7001 --project shop")]
    Add {
        /// The name of the context.
        #[arg(value_name = "NAME")]
        name: ContextName,
        /// A host of the cluster: HOST:PORT, a registry file, a ticket or an endpoint id.
        #[arg(value_name = "NODE", required = true, value_parser = saved_form)]
        nodes: Vec<String>,
        /// Make it the current context.
        #[arg(long = "use")]
        make_current: bool,
        /// Replace an existing context of this name.
        #[arg(long)]
        replace: bool,
        #[command(flatten)]
        output: Output,
    },
    /// Select the current context. It applies to all commands that name neither an address nor a context.
    #[command(after_help = "Examples:
  blixard context use lab
  blixard context use --none            use the `blixard node` on this host again")]
    Use {
        /// The name of the context.
        #[arg(value_name = "NAME", required_unless_present = "none")]
        name: Option<ContextName>,
        /// Unset the current context.
        #[arg(long, conflicts_with = "name")]
        none: bool,
        #[command(flatten)]
        output: Output,
    },
    /// Delete contexts. Their clusters do not change.
    #[command(after_help = "Examples:
  blixard context delete lab")]
    #[command(alias = "remove")]
    Delete {
        /// The names of the contexts.
        #[arg(value_name = "NAME", required = true)]
        names: Vec<ContextName>,
        #[command(flatten)]
        output: Output,
    },
    /// Show the hosts that a command would connect to, and the flag, variable or context that selects them.
    #[command(after_help = "Examples:
  blixard context show
  blixard context show --context lab
  BLIXARD_CONTEXT=lab blixard context show -o json")]
    Show {
        /// Show this context instead.
        #[arg(value_name = "NAME")]
        name: Option<ContextName>,
        #[command(flatten)]
        output: Output,
    },
}

/// Context in the form that is shown.
#[derive(Debug, Serialize)]
struct Shown {
    name: ContextName,
    is_current: bool,
    nodes: Vec<String>,
}

/// Runs `blixard context`.
pub(super) fn run(node: &NodeAddress, verb: Verb) -> anyhow::Result<()> {
    match verb {
        Verb::Show { name: None, output } => show(node.choose()?, output),
        Verb::Show {
            name: Some(name),
            output,
        } => {
            let choice = Choice {
                nodes: named(&ContextFile::require()?.read()?, &name)?
                    .nodes
                    .clone(),
                context: Some(name),
                origin: "argument".to_owned(),
            };
            show(choice, output)
        }
        Verb::List { output } => {
            let Contexts { current, contexts } = ContextFile::require()?.read()?;
            let shown = contexts.into_iter().map(|(name, entry)| {
                let is_current = current.as_ref() == Some(&name);
                Shown {
                    name,
                    is_current,
                    nodes: without_secrets(&entry.nodes),
                }
            });
            output.show(&shown.collect(), list_text, |shown| {
                shown.iter().map(|context| context.name.clone()).collect()
            })
        }
        Verb::Add {
            name,
            nodes,
            make_current,
            replace,
            output,
        } => {
            let entry = Entry {
                nodes: nodes.clone(),
                project: node.typed_project().cloned(),
            };
            let is_current = ContextFile::require()?.change(|contexts| {
                if !replace && contexts.contexts.contains_key(&name) {
                    let failure = Failure::usage(format!("context {name} exists already"));
                    let next_step = "choose another name, or replace the context with --replace";
                    bail!(failure.next_step(next_step));
                }
                contexts.contexts.insert(name.clone(), entry);
                if make_current {
                    contexts.current = Some(name.clone());
                }
                Ok(contexts.current.as_ref() == Some(&name))
            })?;

            let state = if is_current {
                "the current context"
            } else {
                "not the current context"
            };
            let text = format!("context {name} is saved, and is {state}\n");
            let shown = Shown {
                name,
                is_current,
                nodes,
            };
            output.show(&shown, |_| text, |shown| vec![shown.name.clone()])
        }
        Verb::Use {
            name,
            none: _,
            output,
        } => {
            ContextFile::require()?.change(|contexts| {
                if let Some(name) = &name {
                    named(contexts, name)?;
                }
                contexts.current.clone_from(&name);
                Ok(())
            })?;

            let text = match &name {
                Some(name) => format!("context {name} is the current context\n"),
                None => "there is no current context\n".to_owned(),
            };
            output.show(
                &serde_json::json!({ "current": name }),
                |_| text,
                |_| name.iter().cloned().collect(),
            )
        }
        Verb::Delete { names, output } => {
            ContextFile::require()?.change(|contexts| {
                for name in &names {
                    named(contexts, name)?;
                    contexts.contexts.remove(name);
                    contexts.current.take_if(|current| current == name);
                }
                Ok(())
            })?;
            names.iter().try_for_each(|name| {
                let answer = serde_json::json!({ "removed": name });
                output.show(
                    &answer,
                    |_| format!("context {name} is removed\n"),
                    |_| vec![name],
                )
            })
        }
    }
}

fn show(choice: Choice, output: Output) -> anyhow::Result<()> {
    let choice = Choice {
        nodes: without_secrets(&choice.nodes),
        ..choice
    };
    output.show(&choice, choice_text, |choice| {
        choice.context.iter().cloned().collect()
    })
}

fn choice_text(choice: &Choice) -> String {
    let context = match &choice.context {
        Some(name) => name.to_string(),
        None => String::new(),
    };
    let nodes = match choice.nodes.as_slice() {
        [] if choice.origin != "default" => "those in the key".to_owned(),
        [] => "those that you started on this host".to_owned(),
        nodes => output::list(nodes.iter().map(|node| short_form(node))),
    };

    let mut table = Table::of_pairs();
    table.row([&"context", &context]);
    table.row([&"hosts", &nodes]);
    table.row([&"selected by", &choice.origin]);
    table.render()
}

fn list_text(contexts: &Vec<Shown>) -> String {
    let mut table = Table::new(&["NAME", "CURRENT", "NODES"]);
    for context in contexts {
        let mark = if context.is_current { "yes" } else { "" };
        table.row([
            &context.name,
            &mark,
            &output::list(context.nodes.iter().map(|node| short_form(node))),
        ]);
    }
    table.render()
}

/// Removes the secrets of tickets. `--addr` still takes the result.
fn without_secrets(nodes: &[String]) -> Vec<String> {
    nodes.iter().map(|node| without_secret(node)).collect()
}

fn without_secret(node: &str) -> String {
    match node.parse() {
        Ok(Target::Ticket(ticket)) => Ticket {
            secret: None,
            ..*ticket
        }
        .to_string(),
        _ => without_tickets(node),
    }
}

/// Returns a short form for tables: tickets and endpoint ids are too long for them.
fn short_form(node: &str) -> String {
    match node.parse() {
        Ok(Target::Ticket(ticket)) => format!("a ticket for cluster {}", ticket.cluster.short()),
        Ok(Target::Endpoint(endpoint)) => format!("endpoint {}", endpoint.short()),
        _ => node.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use blixard_core::{ClusterId, TokenId};
    use blixard_transport::TicketSecret;

    use super::*;

    #[test]
    fn shown_tickets_have_no_secret() {
        let secret = TicketSecret {
            token: TokenId([1; 8]),
            secret: [9; 32],
        };
        let open = Ticket {
            cluster: ClusterId([3; 32]),
            peers: vec![],
            secret: None,
        };
        let ticket = Ticket {
            secret: Some(secret),
            ..open.clone()
        }
        .to_string();
        let shown = without_secrets(&[
            ticket.clone(),
            ticket[1..].to_uppercase(),
            "10.0.0.1:7001".to_owned(),
        ]);
        assert_eq!(
            shown,
            [open.to_string().as_str(), "(a ticket)", "10.0.0.1:7001"]
        );
    }
}
