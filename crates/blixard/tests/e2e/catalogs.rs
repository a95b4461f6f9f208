//! A cluster follows the catalog of another one, and pulls images from it, by the commands of users.

use crate::cluster::{Cluster, Plan};
use crate::program::{Exit, as_text, eventually};

/// Longer than one request, and than a piece that is sent at once.
const IMAGE_BYTES: usize = 3 << 20;

#[test]
fn another_cluster_follows_a_catalog_and_pulls_an_image() {
    let publisher = Cluster::start(Plan::fake(1));
    let follower = Cluster::start(Plan::fake(1));
    let mut content: Vec<u8> = (0..IMAGE_BYTES).map(|at| ((at * at) >> 5) as u8).collect();
    content[510..512].copy_from_slice(&[0x55, 0xaa]);
    let file = publisher.env.write("appliance.raw", &content);
    publisher
        .run(1, &["image", "import", "--name", "appliance", &file])
        .succeeds();

    let published = publisher
        .run(
            1,
            &["catalog", "publish", "appliance", "--note", "first of May"],
        )
        .succeeds();
    let ticket = published.stdout.trim();
    assert!(
        ticket.starts_with("blixarddoc") && !ticket.contains('\n'),
        "standard output has more than the ticket: {ticket}"
    );
    assert!(
        published.stderr.contains("blixard catalog follow"),
        "{}",
        published.stderr
    );

    follower
        .run(1, &["catalog", "follow", ticket, "--as", "upstream"])
        .succeeds();
    let list = |cluster: &Cluster| cluster.run(1, &["catalog", "list"]).succeeds().stdout;
    eventually("the follower to list the published image", || {
        list(&follower).contains("first of May").then_some(())
    });
    let row = list(&follower);
    for word in ["upstream", "appliance", "3 MiB", "available"] {
        assert!(row.contains(word), "no {word} in:\n{row}");
    }
    follower
        .run(
            1,
            &["catalog", "pull", "upstream", "appliance", "--name", "mine"],
        )
        .succeeds();
    let pulled = follower.env.path("pulled.raw");
    follower
        .run(1, &["image", "export", "mine", "-o", as_text(&pulled)])
        .succeeds();
    assert!(
        std::fs::read(&pulled).unwrap() == content,
        "the pulled image differs from the published one"
    );
    assert!(
        list(&follower).contains("pulled as mine"),
        "{}",
        list(&follower)
    );

    // A catalog cannot be followed under a second name.
    let twice = follower
        .run(1, &["catalog", "follow", ticket, "--as", "other"])
        .ends_with(Exit::Conflict);
    assert!(twice.stderr.contains("upstream"), "{}", twice.stderr);
    // A follower can read the catalog, but has no other access to the cluster.
    let note = follower.env.write("note", "forged");
    let forged = follower.run(1, &["doc", "set", "upstream", "appliance", &note]);
    assert!(
        !forged.is_success(),
        "a follower could write to the catalog"
    );
    let status = follower
        .env
        .run(&["cluster", "status", "--addr", publisher.address(1)]);
    assert!(
        !status.is_success(),
        "a follower could query the other cluster: {}",
        status.stdout
    );

    // A withdrawn image disappears from the list. Pulled copies stay.
    publisher
        .run(1, &["catalog", "withdraw", "appliance"])
        .succeeds();
    eventually(
        "the withdrawn image to disappear from the follower's list",
        || (!list(&follower).contains("first of May")).then_some(()),
    );
    let gone = follower
        .run(
            1,
            &[
                "catalog",
                "pull",
                "upstream",
                "appliance",
                "--name",
                "again",
            ],
        )
        .ends_with(Exit::NotFound);
    assert!(gone.stderr.contains("appliance"), "{}", gone.stderr);
    follower
        .run(1, &["catalog", "unfollow", "upstream"])
        .succeeds();
    assert!(!list(&follower).contains("upstream"), "{}", list(&follower));
    follower.run(1, &["image", "show", "mine"]).succeeds();
}
