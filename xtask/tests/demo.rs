//! Runs the demo as a test, so that it shares the queue of all tests.

#[test]
fn the_demo_passes() -> anyhow::Result<()> {
    blixard_lab::enter_own_session();
    xtask::demo::run(false)
}
