//! Checks that each address of a name leads to a proxy of this cluster. A CA counts each failed validation against a
//! limit, and its reason names only one address.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use blixard_core::{DomainName, Subnet};
use blixard_runtime::tasks;
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

const HTTP_PORT: u16 = 80;
/// A proxy answers each token, so this one need not be random.
const TOKEN: &str = "blixard-checks-this-address";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Time in which the proxies get a new name or account, and the interval of the checks in that time.
const START_TIME: Duration = Duration::from_secs(8);
const RETRY_WAIT: Duration = Duration::from_millis(500);
const ADDRESSES_MAX: usize = 32;

/// Returns an error for people unless all addresses of the name answer challenges with this thumbprint.
pub(crate) async fn check(
    name: &DomainName,
    thumbprint: &str,
    subnet: Option<Subnet>,
) -> anyhow::Result<()> {
    let addresses = resolve(name, subnet).await?;
    let deadline = Instant::now() + START_TIME;
    loop {
        let answers = addresses.iter().map(|to| ask(name, *to, thumbprint));
        let checked: anyhow::Result<()> = join_all(answers).await.into_iter().collect();
        if checked.is_ok() || Instant::now() >= deadline {
            return checked;
        }
        sleep(RETRY_WAIT).await;
    }
}

/// Returns the addresses to check. A user chooses the name, so this host's own services and its cloud's metadata
/// service are left out.
async fn resolve(name: &DomainName, subnet: Option<Subnet>) -> anyhow::Result<Vec<IpAddr>> {
    let lookup = tokio::net::lookup_host((name.as_str(), HTTP_PORT));
    let Ok(Ok(found)) = timeout(REQUEST_TIMEOUT, lookup).await else {
        bail!(
            "DNS has no A or AAAA record for {name}: add one with the public address of each of its hosts"
        );
    };

    let found = BTreeSet::from_iter(found.take(ADDRESSES_MAX));
    let allowed = tasks::blocking(move || {
        let found = found.into_iter();
        found
            .filter(|address| blixard_router::guest_may_reach(*address, subnet))
            .filter(|address| has_route_to(*address))
            .map(|address| address.ip())
            .collect()
    });
    Ok(allowed.await?)
}

/// Returns false for an address of a family that this host lacks. Connecting a UDP socket sends nothing.
fn has_route_to(address: SocketAddr) -> bool {
    let any = if address.is_ipv4() {
        "0.0.0.0:0"
    } else {
        "[::]:0"
    };
    std::net::UdpSocket::bind(any).is_ok_and(|socket| socket.connect(address).is_ok())
}

async fn ask(name: &DomainName, address: IpAddr, thumbprint: &str) -> anyhow::Result<()> {
    let record = if address.is_ipv4() { "A" } else { "AAAA" };
    let subject = format!("the {record} record of {name} leads to {address}");
    let to = SocketAddr::new(address, HTTP_PORT);

    blixard_outbound::tls::crypto();
    let client = reqwest::Client::builder()
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .tls_certs_only([])
        .timeout(REQUEST_TIMEOUT)
        .build()
        .context("prepare HTTP")?;
    let request = client
        .get(format!("http://{to}/.well-known/acme-challenge/{TOKEN}"))
        .header(http::header::HOST, name.as_str());
    let Ok(mut answer) = request.send().await else {
        bail!("{subject}, whose port 80 does not answer: correct the record, or open that port");
    };

    // The answer of another server may be of any length, and appears in no message.
    let expected = format!("{TOKEN}.{thumbprint}");
    let mut content = Vec::new();
    while content.len() <= expected.len()
        && let Ok(Some(chunk)) = answer.chunk().await
    {
        content.extend_from_slice(&chunk);
    }
    ensure!(
        content == expected.as_bytes(),
        "{subject}, where no proxy of this cluster answers for it: correct the record, or the hosts of the domain"
    );
    Ok(())
}
