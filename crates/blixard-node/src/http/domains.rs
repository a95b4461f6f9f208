//! Metrics of domains: their certificates, and the requests to the proxy of this node.

use std::fmt;
use std::sync::Arc;

use blixard_agent::network::ProxyReport;
use blixard_core::State;
use blixard_runtime::metrics::Labels;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

pub(super) fn add_certificates(now: &mut Registry, state: &State) {
    let expiry = Family::<Labels<1>, Gauge>::default();
    for name in state.terminated_domains() {
        let settings = state.domains.get(&name);
        let certificate = settings.and_then(|settings| settings.certificate.as_ref());
        let seconds = certificate.map_or(0, |certificate| certificate.expires_at.0 / 1000);
        expiry
            .get_or_create(&[("domain", name.to_string().into())])
            .set(i64::try_from(seconds).unwrap_or(i64::MAX));
    }
    now.register_with_unit(
        "domain_certificate_expiry_timestamp",
        "End of the validity of a domain's certificate; 0 without one",
        Unit::Seconds,
        expiry,
    );
}

pub(super) fn add_requests(now: &mut Registry, report: Arc<ProxyReport>) {
    let requests = Family::<Labels<1>, Counter>::default();
    let errors = Family::<Labels<1>, Counter>::default();
    for (name, statistics) in &report.statistics {
        let label = [("domain", name.clone().into())];
        requests.get_or_create(&label).inc_by(statistics.requests);
        errors.get_or_create(&label).inc_by(statistics.errors);
    }
    now.register(
        "domain_requests",
        "Requests to the proxy of this node",
        requests,
    );
    now.register(
        "domain_errors",
        "Those requests that got a status from 500 on",
        errors,
    );
    now.register_collector(Box::new(Latencies(report)));
}

/// Histograms that the proxy has counted. The library's own histogram can only count by itself.
#[derive(Debug)]
struct Latencies(Arc<ProxyReport>);

impl Collector for Latencies {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        // Like the library's families, this one is left out while it has no samples.
        if self.0.statistics.is_empty() {
            return Ok(());
        }
        let mut family = encoder.encode_descriptor(
            "domain_response",
            "Time from a request until the headers of its response.",
            Some(&Unit::Seconds),
            MetricType::Histogram,
        )?;
        for (name, statistics) in &self.0.statistics {
            let buckets = statistics.latency_buckets.iter();
            let buckets =
                Vec::from_iter(buckets.map(|(bound_us, count)| (bound(*bound_us), *count)));
            let count = buckets.iter().map(|(_, count)| count).sum();
            let sum = statistics.latency_us_sum as f64 / 1e6;
            family
                .encode_family(&[("domain", name.as_str())])?
                .encode_histogram::<NoLabelSet>(sum, count, &buckets, None)?;
        }
        Ok(())
    }
}

/// Returns the upper bound of a bucket in seconds. Prometheus computes no quantile without the bound `+Inf`.
fn bound(us: u64) -> f64 {
    if us == u64::MAX {
        f64::INFINITY
    } else {
        us as f64 / 1e6
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use blixard_proxy::DomainStatistics;

    use super::*;

    fn exported(report: ProxyReport) -> String {
        let mut registry = Registry::with_prefix("blixard");
        add_requests(&mut registry, Arc::new(report));
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        text
    }

    #[test]
    fn a_node_without_a_proxy_exports_no_empty_family() {
        assert_eq!(exported(ProxyReport::default()), "# EOF\n");
    }

    #[test]
    fn the_metrics_of_a_proxy_have_its_counts_and_are_documented() {
        let statistics = DomainStatistics {
            requests: 5,
            errors: 1,
            latency_us_sum: 2_500_000,
            latency_buckets: vec![(1000, 3), (u64::MAX, 2)],
            backends: Vec::new(),
        };
        let mut report = ProxyReport::default();
        report.statistics.insert("a.test".to_owned(), statistics);
        let text = exported(report);
        for sample in [
            r#"blixard_domain_requests_total{domain="a.test"} 5"#,
            r#"blixard_domain_errors_total{domain="a.test"} 1"#,
            r#"blixard_domain_response_seconds_sum{domain="a.test"} 2.5"#,
            r#"blixard_domain_response_seconds_count{domain="a.test"} 5"#,
            r#"blixard_domain_response_seconds_bucket{le="0.001",domain="a.test"} 3"#,
            r#"blixard_domain_response_seconds_bucket{le="+Inf",domain="a.test"} 5"#,
        ] {
            assert!(text.lines().any(|line| line == sample), "{sample}\n{text}");
        }

        let document = include_str!("../../../../docs/metrics.md");
        for line in text.lines().filter_map(|line| line.strip_prefix("# HELP ")) {
            let (name, help) = line.split_once(' ').unwrap();
            let start = format!("| `{name}");
            let end = format!("| `domain` | {} |", help.trim_end_matches('.'));
            let mut rows = document.lines();
            assert!(
                rows.any(|row| row.starts_with(&start) && row.ends_with(&end)),
                "docs/metrics.md lacks {line}"
            );
        }
    }
}
