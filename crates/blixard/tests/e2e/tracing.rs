//! Traces of the real binary: from a command to the launch of a guest, across several nodes.

use std::collections::BTreeMap;
use std::net::TcpListener;

use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use prost::Message;

use crate::cluster::{Cluster, Plan};
use crate::http_server::HttpServer;
use crate::program::{CommandResult, eventually};

/// Span, with the process that sent it.
#[derive(Debug, Clone)]
struct Span {
    process: String,
    name: String,
    trace: Vec<u8>,
    id: Vec<u8>,
    parent: Vec<u8>,
}

/// Returns the spans of the trace that contains a span of this name.
fn trace_with(collector: &HttpServer, name: &str) -> Vec<Span> {
    let spans: Vec<Span> = collector
        .posts("/v1/traces")
        .iter()
        .flat_map(|request| spans_in(&request.body))
        .collect();
    let trace = spans
        .iter()
        .find(|span| span.name == name)
        .map(|span| span.trace.clone());
    spans
        .into_iter()
        .filter(|span| Some(&span.trace) == trace.as_ref())
        .collect()
}

fn spans_in(body: &[u8]) -> Vec<Span> {
    let request = ExportTraceServiceRequest::decode(body).expect("a request to export spans");
    let mut spans = vec![];
    for resource in request.resource_spans {
        let attributes = resource
            .resource
            .as_ref()
            .map(|resource| resource.attributes.as_slice())
            .unwrap_or_default();
        let instance = attributes
            .iter()
            .find(|attribute| attribute.key == "service.instance.id");
        let process = match instance.and_then(|attribute| attribute.value.clone()?.value) {
            Some(Value::StringValue(process)) => process,
            other => panic!("a process without an instance id: {other:?}"),
        };
        for span in resource
            .scope_spans
            .into_iter()
            .flat_map(|scope| scope.spans)
        {
            let name = span.name;
            let trace = span.trace_id;
            let id = span.span_id;
            let parent = span.parent_span_id;
            spans.push(Span {
                process: process.clone(),
                name,
                trace,
                id,
                parent,
            });
        }
    }
    spans
}

#[test]
fn one_trace_covers_a_command_up_to_the_launch() {
    let collector = HttpServer::start();
    let mut cluster = Cluster::planned(Plan::fake(3));
    for id in 1..=3 {
        cluster.spawn_with(id, &["--otlp-endpoint", &collector.url], &[]);
        if id == 1 {
            cluster.wait_ready(1);
        }
    }
    cluster.wait_complete();
    let mut disk = vec![7; 1 << 20];
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    let disk = cluster.env.write("disk.raw", disk);
    cluster
        .run(1, &["image", "import", "--name", "base", &disk])
        .succeeds();
    let leader = eventually("a leader", || cluster.leader_seen_by(1));
    // The command contacts one follower, and the guest runs on the other. So all three nodes take part.
    let asked = 1 + leader % 3;
    let placed = 1 + (leader + 1) % 3;
    let node = placed.to_string();
    let create = [
        "vm", "create", "web", "--image", "base", "--memory", "64M", "--node", &node, "--addr",
    ];
    let mut command = cluster
        .env
        .command(&[&create[..], &[&cluster.registry(asked)]].concat());
    command.env("BLIXARD_TRACING_OTLP_ENDPOINT", &collector.url);
    CommandResult::of(command.output().unwrap()).succeeds();

    // Spans arrive when they end, and each process sends its own at its own interval.
    let wait_complete = |spans: &[Span]| {
        let ids: Vec<&Vec<u8>> = spans.iter().map(|span| &span.id).collect();
        let of = |name: &str| spans.iter().filter(|span| span.name == name).count();
        // Every node applies both commands.
        of("driver") == 1
            && of("apply") >= 6
            && spans
                .iter()
                .all(|span| span.parent.is_empty() || ids.contains(&&span.parent))
    };
    let mut spans = vec![];
    eventually("the whole trace", || {
        spans = trace_with(&collector, "blixard vm create");
        wait_complete(&spans).then_some(())
    });
    let mut by_name: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for span in &spans {
        by_name.entry(&span.name).or_default().push(&span.process);
    }
    let leader = format!("node {leader}");
    let asked = format!("node {asked}");
    let placed = format!("node {placed}");
    let of = |name: &str| by_name.get(name).cloned().unwrap_or_default();
    assert_eq!(of("blixard vm create"), ["command"], "{by_name:#?}");
    assert_eq!(of("PUT /v1/definitions/{name}"), [&asked], "{by_name:#?}");
    assert!(
        of("propose").contains(&asked.as_str()) && of("propose").contains(&leader.as_str()),
        "{by_name:#?}"
    );
    assert!(
        of("write").len() >= 2 && of("write").iter().all(|process| *process == leader),
        "{by_name:#?}"
    );
    assert_eq!(of("place"), [&leader], "{by_name:#?}");
    assert_eq!(
        (of("launch"), of("driver")),
        (vec![placed.as_str()], vec![placed.as_str()]),
        "{by_name:#?}"
    );
    for node in [&leader, &asked, &placed] {
        assert!(of("apply").contains(&node.as_str()), "{by_name:#?}");
    }
    // Follows the parents from the launch up to the command.
    let mut path = vec![];
    let mut at = spans.iter().find(|span| span.name == "driver");
    while let Some(span) = at {
        path.push(span.name.as_str());
        at = spans.iter().find(|other| other.id == span.parent);
    }
    let expected = [
        "driver",
        "launch",
        "write",
        "propose",
        "place",
        "write",
        "propose",
        "PUT /v1/definitions/{name}",
        "blixard vm create",
    ];
    assert_eq!(path, expected);

    // A command without an endpoint sends no trace, although the nodes send theirs.
    cluster.run(1, &["vm", "stop", "web"]).succeeds();
    // A collector that accepts connections and never answers must not delay a command for long.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut command = cluster
        .env
        .command(&["vm", "start", "web", "--addr", &cluster.registry(1)]);
    command.env(
        "BLIXARD_TRACING_OTLP_ENDPOINT",
        format!("http://{}", silent.local_addr().unwrap()),
    );
    CommandResult::of(command.output().unwrap()).succeeds();
    assert!(trace_with(&collector, "POST /v1/vms/{name}/stop").is_empty());
}
