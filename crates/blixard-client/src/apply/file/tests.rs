//! Files as people write them, and their mistakes.
#![allow(clippy::unwrap_used)]

use super::super::schema::encode;
use super::*;

fn vms(text: &str) -> Vec<VmDefinition> {
    ClusterFile::parse("c.yaml", text)
        .unwrap()
        .vms
        .into_iter()
        .map(|vm| vm.value)
        .collect()
}

#[test]
fn a_file_may_be_written_in_many_ways() {
    let plain = "vms:\n  - name: web\n    image: tiny\n    memory: 2G\n    firmware: uefi\n    labels: {v: '1.10'}\n    \
                 network_cards:\n      - publish: ['22:22/tcp']\n    first_boot:\n      user_data: |\n        #!/bin/sh\n";
    let expected = vms(plain);
    assert_eq!(
        (expected[0].memory.0, expected[0].labels["v"].as_str()),
        (2048, "1.10")
    );
    for other in [
        plain.replace('\n', "\r\n"),
        format!("# VMs\n{plain}")
            .replace("    ", "\t\t")
            .replace('\n', "\r"),
        plain.replace("    ", "\t\t").replace("\n  -", "\n\t-"),
        plain
            .replace("2G", "2048 MiB")
            .replace("uefi", "UEFI")
            .replace("'1.10'", "1.10"),
        plain.replace("'22:22/tcp'", "22:22"),
        plain.replace("/tcp", "/TCP") + "    vcpus: 1\n    restart: On-Failure\n    screen: no\n",
        format!("---\n# VMs\n{plain}...\n"),
        serde_json::json!({ "vms": expected }).to_string(),
    ] {
        assert_eq!(vms(&other), expected, "{other}");
    }

    let shared = vms("vms:\n- &web {name: a, image: tiny, vcpus: 2}\n- <<: *web\n  name: b\n");
    assert_eq!((shared[1].name.as_str(), shared[1].vcpus), ("b", 2));
}

#[test]
fn a_file_may_have_extensions_and_several_documents() {
    let names = |text: &str| {
        Vec::from_iter(
            vms(text)
                .iter()
                .map(|vm| format!("{} {}", vm.name, vm.vcpus)),
        )
    };
    let extended = "x-small: &small {image: tiny, vcpus: 2}\nvms:\n- {<<: *small, name: a}\n";
    assert_eq!(names(extended), ["a 2"]);
    assert_eq!(names(&format!("{extended}---\n")), ["a 2"]);
    let several = format!("project: p\n---\n{extended}---\nvms: [{{name: b, image: tiny}}]\n");
    assert_eq!(names(&several), ["a 2", "b 1"]);

    let script = "vms:\n- name: a\n  image: tiny\n  first_boot:\n    user_data: >\n      #cloud-config\n      hostname: a\n";
    let shared = "x-data: &data >-\n  #!/bin/sh\n  reboot\nvms: [{name: a, image: tiny, first_boot: {user_data: *data}}]";
    for (text, expected) in [
        (script, "c.yaml:6: `>` joins the lines"),
        (shared, "c.yaml:2: `>` joins the lines"),
        (
            &format!("{extended}---\n{extended}"),
            "c.yaml:7:3: a second VM is named a",
        ),
        (
            &format!("{several}project: q"),
            "c.yaml:8:10: an earlier document has another project",
        ),
        (
            &format!("vms: []\nproject: {}", "p".repeat(1 << 20)),
            "c.yaml:2:10: a project has at most",
        ),
        ("vms: []\n---\nvm: []", "c.yaml:3:1: unknown field `vm`"),
        ("x-vms: []", "c.yaml:1:1: missing field `vms`"),
    ] {
        let refusal = ClusterFile::parse("c.yaml", text).unwrap_err().to_string();
        assert!(
            refusal.starts_with(expected) && refusal.len() < 200,
            "{refusal:.300}"
        );
    }
    let described = format!(
        "{}  description: >\n    #1 of\n    two\n",
        script.replace('>', "|")
    );
    assert_eq!(vms(&described)[0].description.trim(), "#1 of two");
}

#[test]
fn errors_name_line_and_column_and_show_no_other_line() {
    let start = "vms:\n- first_boot: {user_data: hunter2}\n  name: web\n  image: tiny\n";
    for (rest, expected) in [
        (
            "  memory: 2048\n",
            "c.yaml:5:11: \"2048\" is not a size: expected a number with a unit",
        ),
        ("\tmemory: lots\n", "c.yaml:5:10: \"lots\" is not a size"),
        ("  Memory: 2G\n", "c.yaml:5:3: unknown field `Memory`"),
        ("  vcpus: many\n", "c.yaml:5:10: expected a whole number"),
        ("  vcpus: 2.0\n", "c.yaml:5:10: expected a whole number"),
        (
            "- db\n",
            "c.yaml:5:3: expected entries of the form `key: value`",
        ),
        ("  name: db\n", "c.yaml:5:3: duplicate"),
        (
            "  network_cards:\n  - publish:\n    - 80:80\n    - http\n",
            "c.yaml:8:7: \"http\" is not a published port",
        ),
        (
            "- name: DB\n  image: tiny\n",
            "c.yaml:5:9: \"DB\" is not a vm name",
        ),
        (
            "- name: web\n  image: tiny\n",
            "c.yaml:5:3: a second VM is named web",
        ),
        ("- name: db\n", "missing field `image`"),
        ("  labels: [\n", "c.yaml:"),
        ("---\nvms: [\n", "c.yaml:"),
    ] {
        let error = ClusterFile::parse("c.yaml", &format!("{start}{rest}"))
            .unwrap_err()
            .to_string();
        assert!(
            error.contains(expected) && !error.contains("hunter2"),
            "{rest}: {error}"
        );
    }
    // A failed `blixard export > FILE` leaves such a file, with which `--prune` would delete all.
    for empty in ["", "# VMs\n---\n", "project: shop\n", "vms:\n"] {
        assert!(ClusterFile::parse("c.yaml", empty).is_err(), "{empty:?}");
    }
}

#[test]
fn mistakes_that_are_hard_to_see_get_advice() {
    for (text, advice) in [
        ("project:\u{a0}shop\nvms: []\n", "no-break spaces"),
        (
            "vms:\n- name: web\n\u{a0}\u{a0}image: tiny\n",
            "no-break spaces that indent line 3",
        ),
        (
            "vms:\n- {name: \u{201c}web\u{201d}, image: tiny}\n",
            "curly quotes",
        ),
        ("```yaml\nvms: []\n```\n", "Markdown"),
        ("// VMs\n{\"vms\": []}\n", "comments with `#`"),
    ] {
        let error = ClusterFile::parse("c.yaml", text).unwrap_err();
        assert!(
            error.next_step().unwrap().contains(advice),
            "{text:?}: {error}"
        );
    }
}

#[test]
fn any_text_is_exported_so_that_it_is_read_back() {
    let texts = [
        "yes",
        "1.10",
        "~",
        "",
        " a ",
        "a: b # c",
        "a\r\nb\r\n",
        "\ta\n\n\n",
        " a\nb",
        "a \n",
        "\u{1b}\u{85}\u{2028}\0",
    ];
    for text in texts
        .into_iter()
        .map(str::to_owned)
        .chain(["long ".repeat(100)])
    {
        let mut vm = VmDefinition::new("007".parse().unwrap(), "1e3".parse().unwrap());
        vm.first_boot.user_data = Some(text.clone());
        vm.labels.insert(text.clone(), text.clone());
        let content = Plain {
            projects: Vec::new(),
            grants: Vec::new(),
            sso: Vec::new(),
            policies: Vec::new(),
            pools: Vec::new(),
            devices: Vec::new(),
            attachments: Vec::new(),
            project: None,
            images: None,
            networks: None,
            volumes: None,
            vms: vec![vm],
        };
        assert_eq!(
            vms(&encode(&content, &Arc::default()).unwrap()),
            content.vms,
            "{text:?}"
        );
    }
}

#[test]
fn numbers_and_switches_may_be_quoted() {
    let quoted = vms("vms:\n- {name: a, image: i, vcpus: \"2\", replicas: '1', ha: \"true\"}\n");
    let plain = vms("vms:\n- {name: a, image: i, vcpus: 2, replicas: 1, ha: true}\n");
    assert_eq!(quoted, plain);
}

#[test]
fn aliases_cannot_multiply_a_file() {
    let keys = format!("[{}]", vec!["k"; 3000].join(","));
    let vms: String = (0..3000)
        .map(|n| format!("- {{name: v{n}, image: i, first_boot: {{ssh_keys: *keys}}}}\n"))
        .collect();
    let text =
        format!("vms:\n- {{name: a, image: i, first_boot: {{ssh_keys: &keys {keys}}}}}\n{vms}");
    assert!(ClusterFile::parse("c.yaml", &text).is_err());
}

#[test]
fn many_vms_may_share_a_long_definition() {
    let labels: String = (0..60).map(|n| format!("k{n}: v, ")).collect();
    let others: String = (0..300)
        .map(|n| format!("- {{<<: *a, name: v{n}}}\n"))
        .collect();
    assert_eq!(
        vms(&format!(
            "vms:\n- &a {{name: a, image: i, labels: {{{labels}}}}}\n{others}"
        ))
        .len(),
        301
    );
}

#[test]
fn oversized_content_is_refused_with_its_position_and_a_short_reason() {
    // Each entry merges the one before it nine times, so the last one has more than 100,000 values.
    let entry = |n: usize| {
        format!(
            "- &a{n} {{<<: [{}], name: v{n}}}\n",
            format!("*a{},", n - 1).repeat(9)
        )
    };
    let nested_aliases = format!(
        "vms:\n- &a0 {{name: a, image: i}}\n{}",
        (1..=5).map(entry).collect::<String>()
    );
    for (text, position) in [
        (nested_aliases, "c.yaml:"),
        ("vms: &a [*a]\n".to_owned(), "c.yaml:1:10: "),
        (format!("vms:\n- {}", "{<<: ".repeat(10_000)), "c.yaml:2:"),
        (format!("vms:\n- {}x\n", "? ".repeat(10_000)), "c.yaml:2:"),
        (format!("vms: {}", "[".repeat(10_000)), "c.yaml:1:"),
        (
            format!("vms:\n- ? {}\n  : 1\n", "x".repeat(10_000)),
            "c.yaml:2:5: unknown field",
        ),
    ] {
        let error = ClusterFile::parse("c.yaml", &text)
            .map(drop)
            .unwrap_err()
            .to_string();
        let has_line = error["c.yaml:".len()..].starts_with(|c: char| c.is_ascii_digit());
        assert!(
            error.starts_with(position) && has_line && error.len() < 2 * REASON_CHARS_MAX,
            "{error}"
        );
    }

    let endless = read_text(std::io::repeat(b'#'), "c.yaml")
        .map(drop)
        .unwrap_err();
    assert_eq!(endless.to_string(), "c.yaml is larger than 32 MiB");
}

#[test]
fn a_key_whose_entries_are_commented_out_has_none() {
    let start = "vms:\n- name: web\n  image: tiny\n";
    let expected = vms(start);
    for rest in [
        "  labels:\n    # team: shop\n",
        "  labels:  # später\n  volumes:\n  # - data\n",
        "  hardware:\n    devices:\n  first_boot:\n    ssh_keys:\n  placement:\n",
        "  container:\n    env:",
    ] {
        assert_eq!(
            vms(&format!("# für web\n{start}{rest}")),
            expected,
            "{rest}"
        );
    }

    let policy = "policies:\n- name: all\n  labels:\n    # env: prod\n  ha: true\n";
    let error = ClusterFile::parse("c.yaml", policy)
        .unwrap_err()
        .to_string();
    assert!(error.starts_with("c.yaml:3:"), "{error}");
}

#[test]
fn a_tag_of_another_program_is_refused_by_its_name() {
    for (rest, tag) in [
        (
            "  labels:\n    owner: !env USER\n",
            "c.yaml:5: the tag !env",
        ),
        ("  labels: !include {a: b}\n", "c.yaml:4: the tag !include"),
        (
            "  description: !vault |\n    hunter2\n",
            "c.yaml:4: the tag !vault",
        ),
        (
            "  volumes: !!python/tuple [a]\n",
            "c.yaml:4: the tag !!python/tuple",
        ),
    ] {
        let text = format!("vms:\n- name: web\n  image: tiny\n{rest}");
        let error = ClusterFile::parse("c.yaml", &text).unwrap_err().to_string();
        assert_eq!(error, format!("{tag} is unknown"));
    }
    let known = vms("vms: [{name: web, image: tiny, description: !!str 1}]");
    assert_eq!(known[0].description, "1");
}

#[test]
fn a_folded_description_is_one_line() {
    let folded = vms("vms:\n- name: web\n  image: tiny\n  description: >\n    one\n    two\n");
    assert_eq!(folded[0].description, "one two");
}

#[test]
fn a_file_needs_no_vms_if_it_has_something_else() {
    let source =
        ClusterFile::parse("c.yaml", "pools: [{name: fast, host: rack, path: /mnt}]").unwrap();
    assert_eq!((source.pools.len(), source.lists_vms), (1, false));
}
