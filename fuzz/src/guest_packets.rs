//! Packets of guests. The router answers them, so each target checks that answer, and has no encoding of its own.

use blixard_router::decoders;

type Examples = Vec<(String, Vec<u8>)>;

pub(crate) fn dhcp(request: &[u8]) -> Result<Vec<u8>, String> {
    let reply = decoders::dhcp(request)?;
    assert!(
        reply[0] == 2 && reply[4..8] == request[4..8] && reply[28..34] == request[28..34],
        "a reply to another request"
    );
    assert!(
        matches!(reply[16..20], [10, 0, 0, 2] | [0, 0, 0, 0]),
        "the guest has chosen its address"
    );
    assert!(
        (300..=548).contains(&reply.len()),
        "a reply that a client need not accept"
    );
    Ok(Vec::new())
}

pub(crate) fn dhcp_examples() -> Examples {
    let request = |options: &[u8]| {
        let mut fixed = [0; 236];
        fixed[..8].copy_from_slice(&[1, 1, 6, 0, 9, 8, 7, 6]);
        [&fixed[..], &[99, 130, 83, 99], options, &[255]].concat()
    };
    vec![
        ("discover".into(), request(&[0, 53, 1, 1, 61, 3, 1, 2, 3])),
        ("request".into(), request(&[53, 1, 3, 50, 4, 10, 0, 0, 2])),
        ("foreign".into(), request(&[53, 1, 3, 50, 4, 10, 0, 0, 9])),
    ]
}

pub(crate) fn dns(query: &[u8]) -> Result<Vec<u8>, String> {
    let answer = decoders::dns(query)?;
    assert!(
        answer[..2] == query[..2] && answer[2] & 0x80 != 0,
        "no answer to this query"
    );
    assert!(query[2] & 0x80 == 0, "an answer to an answer");
    Ok(Vec::new())
}

pub(crate) fn dns_examples() -> Examples {
    let query = |name: &str, kind: u8| {
        let labels = name
            .split('.')
            .flat_map(|label| [label.len() as u8].into_iter().chain(label.bytes()));
        [
            vec![7, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0],
            labels.collect(),
            vec![0, 0, kind, 0, 1],
        ]
        .concat()
    };
    vec![
        ("guest".into(), query("Sample.internal", 1)),
        ("address".into(), query("0.0.0.10.in-addr.arpa", 12)),
        ("outside".into(), query("example.org", 28)),
    ]
}

pub(crate) fn ip(packet: &[u8]) -> Result<Vec<u8>, String> {
    let reply = decoders::packet(packet)?;
    let sum = |parts: &[&[u8]]| {
        let word = |pair: &[u8]| u64::from(pair[0]) * 256 + u64::from(*pair.get(1).unwrap_or(&0));
        parts.concat().chunks(2).map(word).sum::<u64>() % 0xffff
    };
    let (addresses, protocol, payload) = if packet[0] >> 4 == 4 {
        (12..20, reply[9], &reply[20..])
    } else {
        (8..40, reply[6], &reply[40..])
    };
    let (source, destination) = packet[addresses.clone()].split_at(addresses.len() / 2);
    assert_eq!(
        reply[addresses.clone()],
        [destination, source].concat(),
        "a reply to another guest"
    );

    let pseudo_header = [
        &reply[addresses],
        &[0, protocol],
        &(payload.len() as u16).to_be_bytes(),
    ]
    .concat();
    assert_eq!(
        sum(&[if protocol == 1 { &[] } else { &pseudo_header }, payload]),
        0,
        "a wrong checksum"
    );
    Ok(Vec::new())
}

pub(crate) fn ip_examples() -> Examples {
    let syn = [
        &[0x80, 0, 0, 80, 0xff, 0xff, 0xff, 0xff, 0, 0, 0, 0, 0x50, 2][..],
        &[0; 6],
    ]
    .concat();
    let v4 = |protocol, payload: &[u8]| {
        [
            &[
                0x45,
                0,
                0,
                20 + payload.len() as u8,
                0,
                0,
                0,
                0,
                64,
                protocol,
                0,
                0,
                10,
                0,
                0,
                2,
                203,
                0,
                113,
                5,
            ],
            payload,
        ]
        .concat()
    };
    let v6 = |protocol, payload: &[u8]| {
        [
            &[0x60, 0, 0, 0, 0, payload.len() as u8, protocol, 64][..],
            &[0xfd; 16],
            &[0x20; 16],
            payload,
        ]
        .concat()
    };
    vec![
        ("syn".into(), v4(6, &syn)),
        ("ping".into(), v4(1, &[8, 0, 0, 0, 0, 1, 0, 1, 42])),
        ("syn6".into(), v6(6, &syn)),
        ("ping6".into(), v6(58, &[128, 0, 0, 0, 0, 1, 0, 1])),
    ]
}
