//! Compose files. An input has several files, with a zero byte between them.

use blixard_client::internal::decoders;

/// Value of a variable that every input has in its `.env`.
const SECRET: &str = "Vk9yq27TbnW4";

/// Translates the files. Panics if a refusal shows the secret, or if the cluster would refuse a definition.
pub(crate) fn translate(input: &[u8]) -> Result<Vec<u8>, String> {
    // The secret joins the input only here, so that no mutation copies it into a Compose file.
    let mut files = Vec::from_iter(input.split(|byte| *byte == 0).map(<[u8]>::to_vec));
    files.resize(files.len().max(3), Vec::new());
    files[2].splice(..0, format!("SECRET='{SECRET}'\n").bytes());
    let is_in_input = String::from_utf8_lossy(input).contains(SECRET);

    match decoders::compose(&files.join(&0)) {
        Ok(definitions) => {
            for definition in definitions {
                assert_eq!(definition.check_limits(), Ok(()), "{definition:?}");
            }
            Ok(Vec::new())
        }
        Err(refusals) => {
            assert!(is_in_input || !refusals.contains(SECRET), "{refusals}");
            Err(refusals)
        }
    }
}

pub(crate) fn examples() -> Vec<(String, Vec<u8>)> {
    let variables = [
        "services:\n  a:\n    image: app:${TAG:-1}\n    user: $SECRET\n    env_file: app.env\n    \
         command: run \"${SECRET:?}\" $$HOME\n    environment: [TAG, \"B=${A:+x${TAG}}\"]\n",
        "",
        "export TAG=2 # new\nA=\"x\\n$TAG\"\n",
        "C='$A'\nD: ${SECRET}\n",
    ];
    let merges = [
        "x-c: &c {restart: always, mem_limit: 1g}\nservices:\n  a:\n    <<: *c\n    \
         extends: {file: base.yaml, service: b}\n    ports: [\"1-2:3-4/udp\"]\n  d: {extends: a}\n",
        "services:\n  a:\n    ports: !override [{target: 5, published: 6}]\n    restart: !reset\n  \
         d:\n    depends_on: {a: {condition: service_healthy}}\n",
        "",
        "",
        "services:\n  b:\n    image: app\n    healthcheck: {test: x, interval: 1m5s}\n",
    ];
    let storage = [
        "services:\n  a:\n    image: app\n    networks: [n]\n    secrets: [s]\n    \
         volumes: [v:/v, ./data:/d, ./config:/c:ro, m:/m]\n    x-blixard: {ha: true, backup: nas}\n\
         volumes:\n  v: {x-blixard: {size: 2G}}\n  m: {driver_opts: {type: nfs, o: addr=h, device: \":/m\"}}\n\
         networks: {n: {internal: true}}\nsecrets: {s: {environment: SECRET}}\n",
        "",
        "",
        "",
        "",
        "port = 80\n",
    ];
    [
        ("merges", &merges[..]),
        ("storage", &storage),
        ("variables", &variables),
    ]
    .map(|(name, files)| (name.to_owned(), files.join("\0").into_bytes()))
    .into()
}
