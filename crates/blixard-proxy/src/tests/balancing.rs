//! Tests of domains with several backends: the choice, health checks, and retries.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::fixture::*;
use super::wire::{Wire, eventually};
use crate::Domain;
use crate::limits::Limits;

/// Starts a proxy with two backends that have passed their only probe.
async fn two_backends() -> (Fixture, TestBackend, TestBackend) {
    let first = TestBackend::listen();
    let second = TestBackend::listen();
    let fixture = Fixture::start(
        long_limits(),
        vec![domain(WIKI, &[first.address, second.address])],
    );
    eventually(async || fixture.health() == [true, true]).await;
    (fixture, first, second)
}

/// Returns the bodies of four requests, sorted.
async fn four_answers(fixture: &Fixture, method: &str) -> Vec<String> {
    let mut client = fixture.http1(WIKI).await;
    let mut answers = Vec::new();
    for _ in 0..4 {
        client.ask(method, WIKI, "").await;
        answers.push(client.response().await.1);
    }
    answers.sort();
    answers
}

#[tokio::test]
async fn requests_avoid_a_busy_backend() {
    let (fixture, busy, free) = two_backends().await;
    free.serve("free");
    let mut slow = fixture.http1(WIKI).await;
    slow.ask("GET", WIKI, "").await;
    let _guest = busy.request().await;
    busy.serve("busy");
    assert_eq!(four_answers(&fixture, "GET").await, ["free"; 4]);
}

#[tokio::test]
async fn a_backend_is_ejected_by_its_health_path_and_returns() {
    let first = TestBackend::listen();
    let second = TestBackend::listen();
    let checked = Domain {
        health_path: Some("/up".into()),
        ..domain(WIKI, &[first.address, second.address])
    };
    let limits = Limits {
        probe_interval: Duration::from_millis(150),
        ..long_limits()
    };
    let fixture = Fixture::start(limits, vec![checked]);
    let first = first.serve("first");
    let second = second.serve("second");

    for (statuses, health, answers) in [
        (
            [200, 302],
            [true, true],
            ["first", "first", "second", "second"],
        ),
        ([500, 200], [false, true], ["second"; 4]),
        (
            [500, 404],
            [false, false],
            ["first", "first", "second", "second"],
        ),
        ([200, 404], [true, false], ["first"; 4]),
    ] {
        first.store(statuses[0], Ordering::SeqCst);
        second.store(statuses[1], Ordering::SeqCst);
        eventually(async || fixture.health() == health).await;
        assert_eq!(four_answers(&fixture, "GET").await, answers);
    }
}

#[tokio::test]
async fn only_the_second_failed_probe_ejects() {
    let backend = TestBackend::listen();
    let checked = Domain {
        health_path: Some("/up".into()),
        ..domain(WIKI, &[backend.address])
    };
    let limits = Limits {
        probe_interval: Duration::from_millis(300),
        ..long_limits()
    };
    let fixture = Fixture::start(limits, vec![checked]);

    // The arrival of a probe shows that the one before has been counted.
    for (was_healthy, status) in [(false, 200), (true, 500), (true, 500), (false, 200)] {
        let (mut guest, _) = backend.request().await;
        assert_eq!(fixture.health(), [was_healthy]);
        guest.reply(status, "").await;
    }
}

#[tokio::test]
async fn a_request_goes_to_the_next_backend_if_one_refuses() {
    let (fixture, stopped, running) = two_backends().await;
    drop(stopped);
    running.serve("running");
    assert_eq!(four_answers(&fixture, "POST").await, ["running"; 4]);
}

#[tokio::test]
async fn a_request_goes_to_the_next_backend_if_one_is_slow_to_connect() {
    let (unreachable, _backlog) = TestBackend::unreachable().await;
    let running = TestBackend::listen();
    let limits = Limits {
        slow_connect: Duration::from_millis(20),
        ..long_limits()
    };
    // A backend on its own counts as healthy, and stays so until two probes have failed.
    let fixture = Fixture::start(limits, vec![domain(WIKI, &[unreachable.address])]);
    fixture.configure(vec![domain(WIKI, &[unreachable.address, running.address])]);
    running.serve("running");
    eventually(async || fixture.health() == [true, true]).await;
    assert_eq!(four_answers(&fixture, "POST").await, ["running"; 4]);
}

#[tokio::test]
async fn only_a_harmless_request_is_repeated_after_a_stale_connection() {
    for (method, body, status) in [("GET", "", 200), ("POST", "", 502), ("PUT", "data", 502)] {
        let (fixture, backend) = Fixture::with_backend(long_limits());
        let mut client = fixture.http1(WIKI).await;
        client.ask("GET", WIKI, "").await;
        let (mut pooled, _) = backend.request().await;
        pooled.reply(200, "").await;
        client.response().await;
        backend.serve("repeated");

        client
            .ask(method, WIKI, &format!("Content-Length: {}\r\n", body.len()))
            .await;
        client.put(body).await;
        pooled.head().await;
        drop(pooled);
        assert_eq!(client.status().await, status, "{method}");
    }
}
