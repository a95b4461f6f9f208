//! Keys of CI jobs, tokens of identity providers, and the requests of OpenTofu.

use blixard_node::transport::{KeyTicket, SecretKey};
use blixard_oidc::{Expected, KeySet, Token};
use data_encoding::BASE64URL_NOPAD;
use serde_json::json;

type Examples = Vec<(String, Vec<u8>)>;

/// Methods of the plugin protocol whose requests have content. The first byte of an input selects one.
const METHODS: [&str; 7] = [
    "ConfigureProvider",
    "ReadResource",
    "ReadDataSource",
    "PlanResourceChange",
    "ApplyResourceChange",
    "ImportResourceState",
    "UpgradeResourceState",
];

pub(crate) fn key_ticket(text: &[u8]) -> Result<Vec<u8>, String> {
    let ticket = String::from_utf8_lossy(text).parse::<KeyTicket>();
    Ok(ticket.map_err(|error| error.to_string())?.seal().into())
}

pub(crate) fn key_ticket_examples() -> Examples {
    let key = SecretKey::from_bytes(&[5; 32]);
    let ticket = KeyTicket::new(&key, vec![crate::examples::peer()]);
    vec![("one_node".into(), ticket.seal().into())]
}

/// Takes a token's header, its claims and its issuer's keys, each on a line. No key has signed the token.
pub(crate) fn token(lines: &[u8]) -> Result<Vec<u8>, String> {
    // A fuzzer rarely finds valid base64, so it gets both layers.
    let _ = Token::decode(&String::from_utf8_lossy(lines));
    let parts = Vec::from_iter(lines.splitn(3, |byte| *byte == b'\n'));
    let [header, claims, keys] = parts[..] else {
        return Err("the input has no three lines".to_owned());
    };
    let keys: KeySet = serde_json::from_slice(keys).map_err(|error| error.to_string())?;
    let text = [header, claims, &[1; 64]].map(|part| BASE64URL_NOPAD.encode(part));
    let token = Token::decode(&text.join(".")).map_err(|error| error.to_string())?;

    let issuer = token.claimed_issuer().to_owned();
    let expected = Expected {
        issuer: &issuer,
        audience: "blixard",
        nonce: None,
        now_s: 1,
    };
    let verified = token.verify(&keys, expected);
    assert!(verified.is_err(), "a token without a signature is accepted");
    Ok(Vec::new())
}

pub(crate) fn token_examples() -> Examples {
    let claims =
        json!({ "iss": "https://id.example", "aud": ["blixard"], "sub": "ada", "exp": 99 });
    let number = BASE64URL_NOPAD.encode(&[0xc5; 32]);
    let keys = json!({ "keys": [
        { "kty": "EC", "crv": "P-256", "kid": "a", "x": number, "y": number },
        { "kty": "RSA", "kid": "a", "n": number, "e": "AQAB" },
    ] });
    let example = |algorithm: &str| {
        let header = json!({ "alg": algorithm, "kid": "a" });
        let lines = format!("{header}\n{claims}\n{keys}");
        (algorithm.to_lowercase(), lines.into())
    };
    ["ES256", "RS256", "none"].map(example).into()
}

pub(crate) fn plugin(input: &[u8]) -> Result<Vec<u8>, String> {
    let (method, request) = input.split_first().ok_or("the input has no method")?;
    let method = METHODS[usize::from(*method) % METHODS.len()];
    let call =
        blixard_provider::decode_request(method, request).map_err(|error| format!("{error:#}"))?;
    assert!(call.is_some(), "the provider has no method {method}");
    Ok(Vec::new())
}

pub(crate) fn plugin_examples() -> Examples {
    // Each field of these messages is shorter than 128 bytes.
    let field = |number: u8, content: &[u8]| {
        let length = u8::try_from(content.len()).expect("the field is short");
        [&[number << 3 | 2, length], content].concat()
    };
    // This is MessagePack with a text, a list of a number and a null, and an unknown value.
    let value = field(1, b"\x83\xa4name\xa3web\xa1a\x92\x02\xc0\xa2id\xd4\x00\x00");
    let kind = field(1, b"blixard_vm");
    let example = |name: &str, method: u8, fields: &[Vec<u8>]| {
        let request = [&[method][..], &kind, &fields.concat()].concat();
        (name.to_owned(), request)
    };
    vec![
        example("read", 1, &[field(2, &value)]),
        example("apply", 4, &[2, 3, 4].map(|number| field(number, &value))),
        example("import", 5, &[field(2, b"web.shop")]),
        example(
            "upgrade",
            6,
            &[field(3, &field(1, br#"{"name":"web","a":[2]}"#))],
        ),
    ]
}
