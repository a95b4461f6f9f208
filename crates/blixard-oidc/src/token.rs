//! Decodes and verifies ID tokens: JSON Web Tokens that are signed with RS256 or ES256.
//!
//! Keys come only from the issuer's own list, and the token's algorithm must match the type of the key. So a token can
//! neither bring its own key nor choose a weaker algorithm.

use data_encoding::BASE64URL_NOPAD;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, RSA_PKCS1_2048_8192_SHA256, RsaPublicKeyComponents, UnparsedPublicKey,
};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Map, Value};

use crate::{LoginError, quoted};

/// Longest token. One with hundreds of groups takes half of it.
pub const TOKEN_BYTES_MAX: usize = 32 << 10;
/// Keys of an issuer that are tried for one token.
const KEYS_MAX: usize = 32;
/// Difference between the clocks of issuer and node that is tolerated.
const CLOCK_SKEW_S: f64 = 60.0;

/// Statements of an issuer about a user or CI job.
pub type Claims = Map<String, Value>;

fn bad(reason: impl ToString) -> LoginError {
    LoginError::BadToken(reason.to_string())
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    /// Extensions that a verifier has to understand. This crate understands none, and so refuses a token with this
    /// field.
    crit: Option<IgnoredAny>,
}

/// Token that is decoded, and not verified yet.
pub struct Token {
    header: Header,
    claims: Claims,
    /// Header and claims as they were signed.
    signed: String,
    signature: Vec<u8>,
}

/// Values that the claims of a token must have.
#[derive(Debug, Clone, Copy)]
pub struct Expected<'a> {
    /// The issuer.
    pub issuer: &'a str,
    /// The receiver for which the issuer has made the token.
    pub audience: &'a str,
    /// Number that binds the token to the request of one browser.
    pub nonce: Option<&'a str>,
    /// Present time, in seconds since 1970.
    pub now_s: u64,
}

/// Public keys of an issuer.
#[derive(Debug, Deserialize)]
pub struct KeySet {
    /// A key of an unknown kind must not hide the others, so each is decoded when it is needed.
    keys: Vec<Value>,
}

fn decode_part<T: DeserializeOwned>(part: &str) -> Option<T> {
    serde_json::from_slice(&BASE64URL_NOPAD.decode(part.as_bytes()).ok()?).ok()
}

/// Decodes the parameter `name` of a JSON Web Key, a big-endian integer in base64url.
fn number_of(key: &Value, name: &str) -> Option<Vec<u8>> {
    let text = key[name].as_str()?.trim_end_matches('=');
    BASE64URL_NOPAD.decode(text.as_bytes()).ok()
}

impl Token {
    /// Decodes a token.
    ///
    /// # Errors
    /// When it is too long, or is no signed JSON Web Token.
    pub fn decode(text: &str) -> Result<Self, LoginError> {
        if text.len() > TOKEN_BYTES_MAX {
            return Err(bad(format!("it has more than {TOKEN_BYTES_MAX} bytes")));
        }
        Self::decode_parts(text)
            .ok_or_else(|| bad("it is no ID token, which has three parts with dots between them"))
    }

    fn decode_parts(text: &str) -> Option<Self> {
        let (signed, signature) = text.trim().rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        Some(Self {
            header: decode_part(header)?,
            claims: decode_part(claims)?,
            signed: signed.to_owned(),
            signature: BASE64URL_NOPAD.decode(signature.as_bytes()).ok()?,
        })
    }

    /// Returns the issuer that the token claims. Only its keys can confirm that.
    pub fn claimed_issuer(&self) -> &str {
        self.text("iss").unwrap_or_default()
    }

    fn text(&self, claim: &str) -> Option<&str> {
        self.claims.get(claim)?.as_str()
    }

    fn time(&self, claim: &str) -> Option<f64> {
        self.claims.get(claim)?.as_f64()
    }

    /// Returns the claims, if a key has signed them and they have the expected values. They then have a `sub`.
    ///
    /// # Errors
    /// With the first reason against the token.
    pub fn verify(self, keys: &KeySet, expected: Expected<'_>) -> Result<Claims, LoginError> {
        self.check_signature(keys)?;
        if self.claimed_issuer() != expected.issuer {
            let found = quoted(self.claimed_issuer());
            return Err(bad(format!(
                "its issuer is {found}, and not {}",
                expected.issuer
            )));
        }
        self.check_audience(expected.audience)?;
        self.check_times(expected.now_s as f64)?;
        if expected.nonce.is_some() && self.text("nonce") != expected.nonce {
            return Err(bad("its nonce belongs to another login"));
        }
        if self.text("sub").is_none_or(str::is_empty) {
            return Err(bad("it has no claim sub"));
        }
        Ok(self.claims)
    }

    fn check_signature(&self, keys: &KeySet) -> Result<(), LoginError> {
        let Header { alg, kid, crit } = &self.header;
        if !["RS256", "ES256"].contains(&alg.as_str()) {
            let found = quoted(alg);
            return Err(bad(format!(
                "its algorithm is {found}: have the issuer use RS256 or ES256"
            )));
        }
        if crit.is_some() {
            return Err(bad("it needs an extension that Blixard does not have"));
        }

        // A token that names no key may be signed by any key.
        let mut candidates = keys
            .keys
            .iter()
            .filter(|key| kid.as_ref().is_none_or(|id| key["kid"] == *id))
            .take(KEYS_MAX);
        if candidates.any(|key| self.is_signed_by(key) == Some(true)) {
            return Ok(());
        }
        Err(bad("no key of its issuer has signed it"))
    }

    /// Returns `None` for a key that is not for this kind of signature.
    fn is_signed_by(&self, key: &Value) -> Option<bool> {
        if key["use"] == "enc" {
            return None;
        }
        let message = self.signed.as_bytes();
        let verified = match (self.header.alg.as_str(), key["kty"].as_str()?) {
            ("RS256", "RSA") => {
                // Some issuers write a leading zero, which ring refuses.
                let mut n = number_of(key, "n")?;
                n.drain(..n.iter().take_while(|byte| **byte == 0).count());
                let key = RsaPublicKeyComponents {
                    n,
                    e: number_of(key, "e")?,
                };
                key.verify(&RSA_PKCS1_2048_8192_SHA256, message, &self.signature)
            }
            ("ES256", "EC") if key["crv"] == "P-256" => {
                // The number 4 marks a point with both coordinates.
                let point = [vec![4], number_of(key, "x")?, number_of(key, "y")?].concat();
                UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, point)
                    .verify(message, &self.signature)
            }
            _ => return None,
        };
        Some(verified.is_ok())
    }

    fn check_audience(&self, audience: &str) -> Result<(), LoginError> {
        let is_for_us = match self.claims.get("aud") {
            Some(Value::Array(all)) if all.len() > 1 => {
                // Another receiver of the token must not sign in with it. So `azp`, the party that the token was issued
                // to, must be this client if the token has that claim.
                all.iter().any(|receiver| receiver == audience)
                    && self.text("azp").is_none_or(|party| party == audience)
            }
            Some(Value::Array(all)) => all.iter().any(|receiver| receiver == audience),
            Some(one) => one == audience,
            None => false,
        };
        if is_for_us {
            return Ok(());
        }
        Err(bad(format!("its audience must be {audience}")))
    }

    fn check_times(&self, now_s: f64) -> Result<(), LoginError> {
        match self.time("exp") {
            None => return Err(bad("it has no claim exp")),
            Some(end) if end + CLOCK_SKEW_S < now_s => {
                return Err(bad(
                    "it has expired: get a new one, and check the clock of the node",
                ));
            }
            Some(_) => {}
        }
        if self
            .time("nbf")
            .is_some_and(|start| start - CLOCK_SKEW_S > now_s)
        {
            return Err(bad("it is not valid yet: check the clock of the node"));
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use ring::rand::SystemRandom;
    use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
    use serde_json::json;

    use super::*;

    const EXPECTED: Expected<'_> = Expected {
        issuer: "https://id.example.org",
        audience: "blixard",
        nonce: Some("once"),
        now_s: 1000,
    };

    fn key_pair() -> (EcdsaKeyPair, KeySet) {
        let random = SystemRandom::new();
        let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let document = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
        let pair = EcdsaKeyPair::from_pkcs8(algorithm, document.as_ref(), &random).unwrap();
        let (x, y) = pair.public_key().as_ref()[1..].split_at(32);
        let [x, y] = [x, y].map(|part| BASE64URL_NOPAD.encode(part));
        let keys = vec![
            json!({ "kty": "OKP" }),
            json!({ "kty": "EC", "crv": "P-256", "x": x, "y": y }),
        ];
        (pair, KeySet { keys })
    }

    /// Returns a valid token with these changes of its header and its claims.
    fn token(pair: &EcdsaKeyPair, changes: &Value) -> String {
        let mut header = json!({ "alg": "ES256" });
        let mut claims = json!({
            "iss": EXPECTED.issuer, "aud": "blixard", "sub": "ada", "exp": 1100, "nonce": "once",
        });
        for (name, value) in changes.as_object().unwrap() {
            let is_header = ["alg", "kid", "crit"].contains(&name.as_str());
            let part = if is_header { &mut header } else { &mut claims };
            part[name] = value.clone();
        }
        let parts =
            [header, claims].map(|part| BASE64URL_NOPAD.encode(part.to_string().as_bytes()));
        let signed = parts.join(".");
        let signature = pair.sign(&SystemRandom::new(), signed.as_bytes()).unwrap();
        format!("{signed}.{}", BASE64URL_NOPAD.encode(signature.as_ref()))
    }

    fn verify(text: &str, keys: &KeySet) -> Result<Claims, LoginError> {
        Token::decode(text)?.verify(keys, EXPECTED)
    }

    #[test]
    fn a_token_with_one_wrong_value_is_refused_for_that_reason() {
        let (pair, keys) = key_pair();
        for changes in [
            json!({}),
            json!({ "aud": ["other", "blixard"], "exp": 941 }),
        ] {
            assert_eq!(
                verify(&token(&pair, &changes), &keys).unwrap()["sub"],
                "ada"
            );
        }
        for (changes, reason) in [
            (json!({ "alg": "none" }), "its algorithm is none"),
            (json!({ "alg": "HS256" }), "its algorithm is HS256"),
            (json!({ "alg": "RS256" }), "no key"),
            (json!({ "kid": "other" }), "no key"),
            (json!({ "crit": ["b64"] }), "extension"),
            (
                json!({ "iss": "https://id.example.org.evil" }),
                "its issuer",
            ),
            (json!({ "aud": "other" }), "audience"),
            (json!({ "aud": [] }), "audience"),
            (
                json!({ "aud": ["other", "blixard"], "azp": "other" }),
                "audience",
            ),
            (json!({ "exp": 939 }), "expired"),
            (json!({ "exp": null }), "no claim exp"),
            (json!({ "nbf": 1061 }), "not valid yet"),
            (json!({ "nonce": "twice" }), "nonce"),
            (json!({ "nonce": null }), "nonce"),
            (json!({ "sub": "" }), "no claim sub"),
        ] {
            let error = verify(&token(&pair, &changes), &keys).unwrap_err();
            assert!(error.to_string().contains(reason), "{changes}: {error}");
        }
    }

    #[test]
    fn the_signature_covers_the_claims_and_needs_a_key_of_the_issuer() {
        let (pair, keys) = key_pair();
        let own = token(&pair, &json!({}));
        let other = token(&pair, &json!({ "sub": "root" }));
        let forged = [
            other.rsplit_once('.').unwrap().0,
            own.rsplit_once('.').unwrap().1,
        ]
        .join(".");
        let foreign = token(&key_pair().0, &json!({}));
        for text in [forged, foreign] {
            assert!(
                verify(&text, &keys)
                    .unwrap_err()
                    .to_string()
                    .contains("no key")
            );
        }
    }
}
