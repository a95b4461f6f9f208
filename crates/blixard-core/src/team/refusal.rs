//! Reasons to refuse a grant, a rule of single sign-on or a login.

use serde::{Deserialize, Serialize};

use crate::explanation::Explanation;

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TeamRefusal {
    ClaimCannotMatch {
        claim: String,
        value: String,
    },
    PublicDomain {
        value: String,
    },
    PublicIssuer {
        issuer: String,
        first_claim: String,
        second_claim: String,
    },
    GrantHasEnded,
    AdminOfProject,
    NoRuleMatches {
        user: String,
    },
    LoginTimeOutOfRange,
    RuleAdmitsAll,
}

impl TeamRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::ClaimCannotMatch { claim, value } => {
                Explanation::invalid(format!("{claim}={value} can never match"))
                    .then("write * at the end of a value, or *@ before a domain")
            }
            Self::PublicDomain { value } => {
                Explanation::invalid(format!("anyone can get an address that matches {value}"))
                    .then("name each address, or a domain of your own")
            }
            Self::PublicIssuer {
                issuer,
                first_claim,
                second_claim,
            } => Explanation::invalid(format!(
                "anyone can get a token from {issuer} that matches the rule"
            ))
            .then(format!(
                "add the claim {first_claim} or {second_claim} with your whole name"
            )),
            Self::GrantHasEnded => Explanation::invalid("the grant would have ended already")
                .with_hint("choose a later end, and check the clock of this host"),
            Self::AdminOfProject => Explanation::invalid("an admin changes the whole cluster")
                .then("choose the role viewer or operator for a project"),
            Self::NoRuleMatches { user } => {
                Explanation::not_allowed(format!("no rule gives {user} a role"))
                    .then("an admin adds one with `blixard sso allow`")
            }
            Self::LoginTimeOutOfRange => {
                Explanation::invalid("a login holds for 1 second to 30 days")
                    .then("`blixard client create` makes keys that hold longer")
            }
            Self::RuleAdmitsAll => {
                Explanation::invalid("the rule would admit each user of the issuer")
                    .then("name a claim, such as groups=shop")
            }
        }
    }
}
