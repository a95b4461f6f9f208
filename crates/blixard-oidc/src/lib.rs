//! The client of OpenID Connect with which a node signs users and CI jobs in.
//!
//! It finds an issuer's endpoints, runs the device flow and the code flow, and verifies ID tokens. It returns claims,
//! and takes no decision about roles. It keeps nothing between two logins, so each one sees the issuer's present keys.
//!
//! This crate is a part of `blixard-node`. Its items may change in any release.

mod flows;
mod issuer;
mod token;

pub use flows::{CodeFlow, DeviceCode, Proof, RelyingParty};
pub use issuer::{Issuer, check_url};
pub use token::{Claims, Expected, KeySet, TOKEN_BYTES_MAX, Token};

/// Reason why a login fails. No text contains a token or a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LoginError {
    /// The issuer does not answer.
    #[error("the identity provider is unreachable: {0}")]
    Unreachable(String),
    /// The issuer's answer cannot be used, which an admin has to correct.
    #[error("{0}")]
    Unusable(String),
    /// The issuer refuses the request with an error of OAuth.
    #[error("the identity provider refuses the login: {code}{detail}")]
    Refused {
        /// Code of the error, such as `access_denied`.
        code: String,
        /// Its description after a colon, or nothing.
        detail: String,
    },
    /// The token proves nothing.
    #[error("the token is not accepted: {0}")]
    BadToken(String),
}

impl LoginError {
    fn refused(code: &str, description: Option<&str>) -> Self {
        Self::Refused {
            code: quoted(code),
            detail: description.map_or_else(String::new, |text| format!(": {}", quoted(text))),
        }
    }
}

/// Returns text from outside as one short line.
pub fn quoted(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(200).collect()
}
