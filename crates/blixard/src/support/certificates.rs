//! Tells a user the DNS records that a domain needs, and waits for its certificate.

use std::time::Duration;

use anyhow::bail;
use blixard_api::{Client, DomainView};
use blixard_core::DomainRoute;
use tokio::time::{Instant, sleep};

use super::{hosts, output};
use crate::failure::{Exit, Failure};

const WAIT_MAX: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(500);

/// Returns the records that lead to the hosts of a domain.
pub(crate) fn dns_records(view: &DomainView) -> Vec<String> {
    let name = &view.name;
    if view.addresses.is_empty() && !view.nodes.is_empty() {
        let hosts = hosts::mention_all(view.nodes.iter().copied());
        return vec![format!(
            "{name} A, with the address at which visitors reach {hosts}"
        )];
    }
    let records = view.addresses.iter().map(|address| {
        let kind = if address.is_ipv4() { "A" } else { "AAAA" };
        format!("{name} {kind} {address}")
    });
    records.collect()
}

/// Prints the records for the new domains of a VM, and waits for the certificates that they lack.
pub(crate) async fn introduce(client: &Client, routes: &[DomainRoute]) -> anyhow::Result<()> {
    if routes.is_empty() {
        return Ok(());
    }
    let mut views = client.domains().await?;
    views.retain(|view| routes.iter().any(|route| route.name == view.name));
    for record in views.iter().flat_map(dns_records) {
        output::note(&format!("DNS needs the record {record}"));
    }

    let deadline = Instant::now() + WAIT_MAX;
    for mut view in views {
        if view.is_ordering && view.certificate.is_none() {
            view = wait_until(client, view, deadline).await?;
        }
        let name = &view.name;
        let Some(problem) = view.problem.as_deref().map(output::clean) else {
            output::note(&format!("https://{name} is ready"));
            continue;
        };
        if view.certificate.is_none() || view.nodes.is_empty() {
            let message = format!("the VM has the domain {name}, but {problem}");
            let next_step = format!("`blixard domain show {name}` shows when it is ready");
            bail!(Failure::new(Exit::WaitEnded, message).next_step(next_step));
        }
        output::note(&format!("warning: {problem}"));
    }
    Ok(())
}

/// Waits until the cluster has the certificate that it is ordering.
pub(crate) async fn wait_for(client: &Client, view: DomainView) -> anyhow::Result<DomainView> {
    wait_until(client, view, Instant::now() + WAIT_MAX).await
}

async fn wait_until(
    client: &Client,
    mut view: DomainView,
    deadline: Instant,
) -> anyhow::Result<DomainView> {
    let name = view.name.clone();
    output::note(&format!("waiting for the certificate of {name}"));
    while view.is_ordering {
        // Further waiting helps only if the next attempt comes in time.
        let left_ms = deadline
            .saturating_duration_since(Instant::now())
            .as_millis();
        let is_too_late = view
            .next_attempt_at
            .is_some_and(|at| u128::from(at.since_ms(output::now())) > left_ms);
        if is_too_late || left_ms == 0 {
            let reason = view
                .problem
                .as_deref()
                .unwrap_or(match view.next_attempt_at {
                    Some(_) => "it has had four orders in the last hour",
                    None => "the CA is still working",
                });
            let message = format!(
                "{name} has no new certificate yet: {}",
                output::clean(reason)
            );
            bail!(Failure::new(Exit::WaitEnded, message).next_step(format!(
                "the cluster keeps trying; `blixard domain show {name}` shows when"
            )));
        }

        sleep(POLL).await;
        let mut views = client.domains().await?.into_iter();
        let Some(newer) = views.find(|view| view.name == name) else {
            bail!(Failure::new(
                Exit::NotFound,
                format!("the domain {name} was removed meanwhile")
            ));
        };
        view = newer;
    }
    Ok(view)
}
