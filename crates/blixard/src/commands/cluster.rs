//! `blixard cluster`: its quorum, its settings and its join tokens.

use blixard_api::{Client, CreateToken, TokenView};
use blixard_core::{NodeId, Proposal, Settings, TokenId};
use blixard_transport::Domain;
use clap::{Args, Subcommand};

use super::access;
use super::dns;
use super::history;
use super::host;
use super::recover::{self, Recover};
use super::status;
use super::upgrade::Upgrade;
use super::voters;
use super::what_if::WhatIf;
use crate::ssh::rotation;
use crate::support::confirmation::Confirmation;
use crate::support::connect::NodeAddress;
use crate::support::output::{self, Output, Table};
use crate::support::protections;
use crate::support::values::{self, Ttl, Uses};
use crate::support::{hosts, listing};

/// Commands of `blixard cluster`.
#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Show the cluster: its leader, its quorum margin and its hosts.
    #[command(
        after_help = "Examples:
  blixard cluster status
  blixard cluster status --addr ./data1/node-1-registry.json
  blixard cluster status --stale        works without a leader
  blixard cluster status --all          show every host of a large cluster
  blixard cluster status -o name        the numbers of the hosts",
        visible_alias = "show"
    )]
    Status {
        /// Show the last state that the answering host knows, without asking the leader. Works without a leader.
        #[arg(long)]
        stale: bool,
        /// Show every host. Default for a large cluster: hosts with problems, the voters and some of the others.
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        output: Output,
    },
    /// Plan an upgrade, or carry it out. The plan shows the order of the hosts, what each restart interrupts, and what
    /// holds the feature level back. Changes nothing without --apply.
    #[command(after_help = "Examples:
  blixard cluster upgrade
  blixard cluster upgrade -o name       the numbers of the hosts to upgrade, in order
  blixard cluster upgrade --apply
  blixard cluster upgrade --apply --release ./dist --ssh root@rack ada@attic

Run it with the new version of Blixard. The plan leads to the newest version among the hosts and this program.")]
    Upgrade(Upgrade),
    /// Change settings of the whole cluster.
    #[command(after_help = "Examples:
  blixard cluster set --copies 3        keep each image on three hosts")]
    Set(Set),
    /// Show the voters, their zones and the failures that the cluster would survive. With --count, set the number of
    /// voters.
    #[command(after_help = "Examples:
  blixard cluster voters
  blixard cluster voters --count 5      survive the loss of two hosts
  blixard cluster voters -o name        the numbers of the voters

Voters are spread over zones. A label sets the zone of a host: `blixard host label attic zone=home`.")]
    Voters(Voters),
    /// Plan the loss of a host or zone. Shows which VMs would restart where, and how much data each VM would lose now.
    #[command(after_help = "Examples:
  blixard cluster what-if --lose attic
  blixard cluster what-if --lose paris          all hosts with the label zone=paris
  blixard cluster what-if --lose attic -o name  the VMs that would stay down")]
    WhatIf(WhatIf),
    /// Migrate VMs one by one, to meet their placement rules and even out the load. No guest reboots.
    #[command(after_help = "Examples:
  blixard cluster rebalance --dry-run
  blixard cluster rebalance --pace 1m")]
    Rebalance(super::drain::Rebalance),
    /// Transfer leadership to another voter. Use it before the leader's host goes down.
    #[command(after_help = "Examples:
  blixard cluster transfer-leader           to the voter with the most recent log
  blixard cluster transfer-leader attic")]
    TransferLeader {
        /// The new leader. Default: the voter with the most recent log.
        #[arg(value_name = "HOST", value_parser = hosts::parse)]
        to: Option<NodeId>,
        #[command(flatten)]
        output: Output,
    },
    /// Remove the host that answers this command from the cluster. The host gives up its vote, and its `blixard node`
    /// stops.
    #[command(after_help = "Examples:
  blixard cluster leave --addr 127.0.0.1:7003
  blixard cluster leave --addr 127.0.0.1:7003 --drain
  blixard cluster leave --addr 127.0.0.1:7003 --force")]
    Leave {
        /// Drain the host first.
        #[arg(long, conflicts_with = "force")]
        drain: bool,
        /// Leave even if the host has VMs or the last copy of an image. The data on the host is lost. `blixard vm
        /// recover` brings back a VM that has a replica or a backup.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        output: Output,
    },
    /// Restore a cluster that has lost the majority of its voters for good. Shows what is lost, and asks for
    /// confirmation first.
    #[command(after_help = "Examples:
  blixard cluster recover --dry-run            show the consequences, and change nothing
  blixard cluster recover                      show them, ask for confirmation, and recover
  blixard cluster recover --lost attic,cloud --yes

Recovery is refused while the voters that are not lost can still form a majority: start them again, which loses nothing. \
Any remaining host can run the command.")]
    Recover(Recover),
    /// Print DNS records of the cluster. Once the records are published, hosts and users can find the cluster by name.
    #[command(after_help = "Examples:
  blixard cluster dns-record cluster.example.org             print lines for a zone file
  blixard cluster dns-record cluster.example.org -o name     print only the values, for TXT records at _blixard.cluster.example.org
  blixard node --id 4 --peers dns:cluster.example.org --join $(blixard cluster token create)

Each voter has a record with its addresses. The records contain no secret. Publish new ones when an address changes.")]
    DnsRecord {
        /// The DNS name for the cluster.
        #[arg(value_name = "NAME", value_parser = values::domain)]
        name: Domain,
        #[command(flatten)]
        output: Output,
    },
    /// Create, list and revoke tokens that let hosts join.
    #[command(subcommand)]
    Token(TokenVerb),
    /// Replace the secret that signs logins to guests. Use it after the removal of a host. Changes running guests
    /// over ssh.
    #[command(after_help = "Examples:
  blixard cluster rotate-logins
  blixard cluster rotate-logins --finish       after starting the VMs that were stopped")]
    RotateLogins(rotation::Rotate),
    /// Show writes to the cluster: the time, client and outcome of each. Rejected writes are included.
    #[command(after_help = "Examples:
  blixard cluster log
  blixard cluster log -n 1000 -o json
  blixard cluster log -f")]
    Log(history::Log),
    /// Earlier name of `blixard host drain`.
    #[command(hide = true)]
    Drain(super::drain::Drain),
    /// Earlier name of `blixard host cordon`.
    #[command(hide = true)]
    Cordon(super::drain::OfNode),
    /// Earlier name of `blixard host uncordon`.
    #[command(hide = true)]
    Uncordon(super::drain::OfNode),
    /// Earlier name of `blixard host remove`.
    #[command(hide = true, alias = "rm")]
    Remove(host::Removal),
    /// Earlier name of `blixard client grant`.
    #[command(hide = true)]
    Grant(access::Grant),
    /// Earlier name of `blixard client revoke`.
    #[command(hide = true)]
    Revoke(access::Revocation),
    /// Earlier name of `blixard client list`.
    #[command(hide = true)]
    Clients(Output),
}

/// Arguments of `blixard cluster set`.
#[derive(Debug, Args)]
pub(super) struct Set {
    /// Keep each image on this many hosts.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    copies: u8,
    #[command(flatten)]
    output: Output,
}

/// Arguments of `blixard cluster voters`.
#[derive(Debug, Args)]
pub(super) struct Voters {
    /// Set the number of voters: 1, 3, 5 or 7. The cluster works while more than half of them run.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8))]
    count: Option<u8>,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    output: Output,
}

/// Commands of `blixard cluster token`.
#[derive(Debug, Subcommand)]
pub(super) enum TokenVerb {
    /// Create a token, and print a ticket with its secret. The ticket cannot be shown again. With `-o name`, only the
    /// token's id is printed.
    #[command(after_help = "Examples:
  blixard cluster token create                            for one host, valid for an hour
  blixard cluster token create --ttl 7d --uses 20
  blixard node --id 2 --join $(blixard cluster token create)")]
    Create {
        /// Set the token's lifetime, as in 30m, 7d or 2030-05-01. `unlimited`: valid until it is revoked.
        #[arg(long, value_name = "TIME", default_value = "1h", value_parser = values::ttl)]
        ttl: Ttl,
        /// Set how many hosts may join with the token. 0 or `unlimited`: any number.
        #[arg(long, value_name = "N", default_value = "1", value_parser = values::uses)]
        uses: Uses,
        #[command(flatten)]
        output: Output,
    },
    /// List the tokens.
    #[command(after_help = "Examples:
  blixard cluster token list
  blixard cluster token list -o json")]
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Show a token. Its ticket cannot be shown again.
    #[command(after_help = "Examples:
  blixard cluster token show 6a1f0c9d2e4b8a37")]
    Show {
        /// The id of the token, from `blixard cluster token list`.
        #[arg(value_name = "ID")]
        id: TokenId,
        #[command(flatten)]
        output: Output,
    },
    /// Revoke tokens: no more hosts can join with them. Hosts that have joined stay.
    #[command(
        visible_alias = "delete",
        after_help = "Examples:
  blixard cluster token revoke 6a1f0c9d2e4b8a37"
    )]
    Revoke {
        /// The ids of the tokens, from `blixard cluster token list`.
        #[arg(value_name = "ID", required = true)]
        ids: Vec<TokenId>,
        #[command(flatten)]
        output: Output,
    },
}

/// Runs `blixard cluster`.
pub(super) async fn run(node: NodeAddress, verb: Verb) -> anyhow::Result<()> {
    node.ask(async |client| match verb {
        Verb::Status { stale, all, output } => status::run(client, stale, all, output).await,
        Verb::Upgrade(upgrade) => upgrade.run(client).await,
        Verb::Set(set) => {
            let settings = client.cluster_without_digest(false).await?.settings;
            let view = client
                .change_settings(&Settings {
                    copies: set.copies,
                    ..settings
                })
                .await?;
            set.output.show(
                &view,
                |view| format!("the cluster now has {}\n", status::settings(view)),
                |view| vec![view.cluster_id],
            )
        }
        Verb::Voters(Voters {
            count,
            confirmation,
            output,
        }) => {
            let mut view = client.cluster(false).await?;
            if let Some(voters) = count {
                let mut proposal = Proposal::default();
                proposal.voters = Some(voters);
                protections::confirm(client, &proposal, confirmation, "Change the voters?").await?;
                view = client
                    .change_settings(&Settings {
                        voters,
                        ..view.settings
                    })
                    .await?;
            }
            output.show(&view, voters::text, |view| {
                voters::of(view).map(|node| node.id).collect()
            })
        }
        Verb::WhatIf(what_if) => what_if.run(client).await,
        Verb::TransferLeader { to, output } => {
            let leader = client.transfer_leader(to).await?;
            let answer = serde_json::json!({ "leader": leader });
            output.show(
                &answer,
                |_| format!("{} is the leader\n", hosts::mention(leader)),
                |_| vec![leader],
            )
        }
        Verb::Drain(drain) => drain.run(client).await,
        Verb::Cordon(host) => host.cordon(client).await,
        Verb::Uncordon(host) => host.uncordon(client).await,
        Verb::Rebalance(rebalance) => rebalance.run(client).await,
        Verb::Leave {
            drain,
            force,
            confirmation,
            output,
        } => {
            host::confirm_removal(client, client.own_node().await?, force, confirmation).await?;
            if drain {
                super::drain::drain(client, client.own_node().await?, false).await?;
            }
            let node = client.leave(force).await?;
            let answer = serde_json::json!({ "left": node });
            output.show(
                &answer,
                |_| format!("{} has left the cluster and stops\n", hosts::mention(node)),
                |_| vec![node],
            )
        }
        Verb::Remove(removal) => removal.run(client).await,
        Verb::Recover(recover) => recover::run(client, recover).await,
        Verb::DnsRecord { name, output } => dns::print_records(client, &name, output).await,
        Verb::Token(verb) => run_token(client, verb).await,
        Verb::Grant(grant) => access::grant(&node, client, grant).await,
        Verb::Revoke(revocation) => revocation.run(&node, client).await,
        Verb::Clients(output) => access::list(client, output).await,
        Verb::RotateLogins(rotate) => rotation::run(client, &node, rotate).await,
        Verb::Log(log) => history::run(client, log).await,
    })
    .await
}

async fn run_token(client: &Client, verb: TokenVerb) -> anyhow::Result<()> {
    match verb {
        TokenVerb::Create {
            ttl: Ttl(ttl),
            uses: Uses(uses),
            output,
        } => {
            let ttl_ms = ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
            let created = client.create_token(&CreateToken { ttl_ms, uses }).await?;
            // Standard output has only the ticket, for `--join $(...)`. Its limits go to standard error.
            output.show(
                &created,
                |created| format!("{}\n", output::clean(&created.ticket)),
                |created| vec![created.token.id],
            )?;
            let nodes = match uses {
                None => "any number of hosts".to_owned(),
                Some(1) => "one host".to_owned(),
                Some(uses) => format!("{uses} hosts"),
            };
            let end = match ttl_ms {
                Some(ms) => format!("for {}", output::span(ms)),
                None => "until it is revoked".to_owned(),
            };
            output::note(&format!(
                "the ticket is valid for {nodes} {end}: `blixard node --join TICKET`; token {}",
                created.token.id
            ));
            Ok(())
        }
        TokenVerb::List { output } => TOKENS.list(&client.tokens().await?, output),
        TokenVerb::Show { id, output } => {
            TOKENS.show(&client.tokens().await?, &id.to_string(), output)
        }
        TokenVerb::Revoke { ids, output } => {
            let revoke = async |id| {
                client.revoke_token(id).await?;
                output.show(
                    &serde_json::json!({ "revoked": id }),
                    |_| format!("token {id} is revoked\n"),
                    |_| vec![id],
                )
            };
            listing::for_each(ids, revoke).await
        }
    }
}

const TOKENS: listing::Kind<TokenView> = listing::Kind {
    noun: "token",
    list_command: "cluster token list",
    name: |token| token.id.to_string(),
    table: token_table,
};

fn token_table(tokens: &[TokenView]) -> Table {
    let mut table = Table::new(&["ID", "STATE", "USES LEFT", "EXPIRES IN", "AGE"]);
    for token in tokens {
        let expires = match token.expires_at {
            None => "never".to_owned(),
            Some(at) => match at.since_ms(output::now()) {
                0 => "expired".to_owned(),
                ms => output::span(ms),
            },
        };
        let uses = match token.uses_left {
            Some(uses) => uses.to_string(),
            None => "any".to_owned(),
        };
        table.row([
            &token.id,
            &token.state,
            &uses,
            &expires,
            &output::age(token.created_at),
        ]);
    }
    table
}
