//! Runs the demo as a test, so that it shares the queue of all tests.

#[test]
fn the_demo_passes() -> anyhow::Result<()> {
    xtask::demo::run(false)
}
