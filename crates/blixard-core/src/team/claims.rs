//! Compares the conditions of a sign-on rule with the claims of a token, and knows the public issuers.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::refusal::TeamRefusal;
use crate::limits::Checked;

type Claims = Map<String, Value>;

/// Claims with an address, which people write in any letter case.
const ADDRESS_CLAIMS: [&str; 2] = ["email", "upn"];

/// Domains in which anyone can get an address.
const PUBLIC_DOMAINS: [&str; 8] = [
    "gmail.com",
    "googlemail.com",
    "hotmail.com",
    "icloud.com",
    "live.com",
    "outlook.com",
    "proton.me",
    "yahoo.com",
];

/// Issuers at which anyone can get a token, each with the claims that name the owner of that token. The holder of a token
/// chooses all others, such as its branch, its workflow or its display name.
const PUBLIC_ISSUERS: [(&str, &[&str]); 5] = [
    (
        "https://token.actions.githubusercontent.com",
        &[
            "repository",
            "repository_owner",
            "repository_id",
            "repository_owner_id",
            "enterprise",
            "enterprise_id",
            "workflow_ref",
            "sub",
        ],
    ),
    (
        "https://gitlab.com",
        &[
            "project_path",
            "namespace_path",
            "project_id",
            "namespace_id",
            "job_project_path",
            "job_project_id",
            "job_namespace_path",
            "job_namespace_id",
            "user_id",
            "user_login",
            "groups",
            "groups_direct",
            "https://gitlab.org/claims/groups/owner",
            "https://gitlab.org/claims/groups/maintainer",
            "https://gitlab.org/claims/groups/developer",
            "email",
            "nickname",
            "preferred_username",
            "sub",
        ],
    ),
    ("https://accounts.google.com", &["email", "hd", "sub"]),
    (
        "https://agent.buildkite.com",
        &["organization_slug", "organization_id", "pipeline_id", "sub"],
    ),
    (
        "https://app.terraform.io",
        &[
            "terraform_organization_name",
            "terraform_organization_id",
            "terraform_workspace_id",
            "terraform_full_workspace",
            "sub",
        ],
    ),
];

/// Returns a claim by its name, or by a path such as `realm_access.roles`.
fn claim<'a>(claims: &'a Claims, name: &str) -> Option<&'a Value> {
    if let Some(value) = claims.get(name) {
        return Some(value);
    }
    let (first, rest) = name.split_once('.')?;
    rest.split('.')
        .try_fold(claims.get(first)?, |value, key| value.get(key))
}

/// Returns true for the claim `email` if the provider marks it as unverified. At many providers, users can enter any
/// address.
fn is_unverified(claims: &Claims, name: &str) -> bool {
    let mark = claims.get("email_verified");
    name == "email" && mark.is_some_and(|mark| *mark == false || *mark == "false")
}

fn fits(name: &str, text: &str, wanted: &str) -> bool {
    if ADDRESS_CLAIMS.contains(&name) {
        return fits_exactly(&text.to_ascii_lowercase(), &wanted.to_ascii_lowercase());
    }
    fits_exactly(text, wanted)
}

fn fits_exactly(text: &str, wanted: &str) -> bool {
    if let Some(domain) = wanted.strip_prefix("*@") {
        return text.split_once('@').is_some_and(|(_, own)| own == domain);
    }
    match wanted.strip_suffix('*') {
        Some(start) => text.starts_with(start),
        None => text == wanted,
    }
}

fn has_value(name: &str, value: &Value, wanted: &str) -> bool {
    match value {
        Value::String(text) => fits(name, text, wanted),
        Value::Bool(_) | Value::Number(_) => fits(name, &value.to_string(), wanted),
        Value::Array(items) => items.iter().any(|item| has_value(name, item, wanted)),
        Value::Null | Value::Object(_) => false,
    }
}

/// Returns true if verified claims meet one condition.
pub(super) fn has(claims: &Claims, name: &str, wanted: &str) -> bool {
    !is_unverified(claims, name)
        && claim(claims, name).is_some_and(|value| has_value(name, value, wanted))
}

/// Returns the reason if a condition fails only because the provider has not verified the claim, or has left it out.
pub(super) fn obstacle(claims: &Claims, name: &str, wanted: &str) -> Option<&'static str> {
    let value = claim(claims, name);
    if is_unverified(claims, name) && value.is_some_and(|value| has_value(name, value, wanted)) {
        return Some("the identity provider has not verified the address: verify it there");
    }
    // Microsoft Entra ID sends one of these in place of a list of more than 200 groups.
    let is_elsewhere =
        claim(claims, "_claim_names.groups").is_some() || claims.contains_key("hasgroups");
    (name == "groups" && value.is_none() && is_elsewhere).then_some(
        "the identity provider has left out the groups, because the user has too many: an admin lets it send only \
         the groups that are assigned to the application",
    )
}

/// Refuses a value that can never match, or that matches the addresses of all the world.
pub(super) fn check_pattern(name: &str, value: &str) -> Checked {
    let domain = value.strip_prefix("*@");
    let literal = domain.or(value.strip_suffix('*')).unwrap_or(value);
    if literal.contains('*') {
        return Err(TeamRefusal::ClaimCannotMatch {
            claim: name.to_string(),
            value: value.to_string(),
        }
        .into());
    }
    if domain.is_some_and(|domain| PUBLIC_DOMAINS.contains(&domain.to_ascii_lowercase().as_str())) {
        return Err(TeamRefusal::PublicDomain {
            value: value.to_string(),
        }
        .into());
    }
    Ok(())
}

/// Returns true if a value has the whole name of an owner. `acme/*` has it, while `acme*` also admits `acme-2`.
fn has_whole_owner(value: &str) -> bool {
    match value.strip_suffix('*') {
        // A subject begins with the kind of its owner, as in `organization:acme:`.
        Some(start) => start.contains('/') || start.matches(':').count() >= 2,
        None => true,
    }
}

/// Checks that conditions name the owner of a token, if anyone can get a token from its issuer.
pub(super) fn check_names_owner(conditions: &BTreeMap<String, String>, issuer: &str) -> Checked {
    let issuer = issuer.trim_end_matches('/');
    let Some((_, owner_claims)) = PUBLIC_ISSUERS.iter().find(|(url, _)| *url == issuer) else {
        return Ok(());
    };
    let mut conditions = conditions.iter();
    if conditions
        .any(|(name, value)| owner_claims.contains(&name.as_str()) && has_whole_owner(value))
    {
        return Ok(());
    }
    Err(TeamRefusal::PublicIssuer {
        issuer: issuer.to_string(),
        first_claim: owner_claims[0].to_string(),
        second_claim: owner_claims[1].to_string(),
    }
    .into())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn addresses_match_by_their_domain_and_in_any_case() {
        for (address, wanted, matches) in [
            ("bob@example.org", "*@example.org", true),
            ("Bob@Example.org", "bob@example.org", true),
            ("bob@example.org", "Bob@example.org", true),
            ("bob@example.org.evil.example", "*@example.org", false),
            ("bob@evil.example@example.org", "*@example.org", false),
            ("bob@sub.example.org", "*@example.org", false),
        ] {
            let claims = Claims::from_iter([("email".to_owned(), json!(address))]);
            assert_eq!(has(&claims, "email", wanted), matches, "{address} {wanted}");
        }
        let claims = Claims::from_iter([("groups".to_owned(), json!(["Admins"]))]);
        assert!(!has(&claims, "groups", "admins"));
    }

    #[test]
    fn a_value_that_matches_no_user_or_all_users_is_refused() {
        for value in ["*bob@example.org", "a*c", "*@*", "*@GMail.com"] {
            assert!(check_pattern("email", value).is_err(), "{value}");
        }
        assert_eq!(check_pattern("email", "*@example.org"), Ok(()));
    }

    #[test]
    fn a_rule_for_a_public_issuer_must_name_an_owner() {
        const GITHUB: &str = "https://token.actions.githubusercontent.com";
        for (issuer, name, value, is_accepted) in [
            (GITHUB, "ref", "refs/heads/main", false),
            (GITHUB, "sub", "repo:*", false),
            (GITHUB, "repository", "acme*", false),
            (GITHUB, "repository", "acme/*", true),
            (GITHUB, "sub", "repo:acme/shop:*", true),
            ("https://gitlab.com/", "ref_protected", "true", false),
            ("https://gitlab.com", "namespace_path", "acme", true),
            (
                "https://accounts.google.com",
                "email_verified",
                "true",
                false,
            ),
            ("https://accounts.google.com", "hd", "example.org", true),
            ("https://gitlab.example.org", "ref", "main", true),
        ] {
            let conditions = BTreeMap::from([(name.to_owned(), value.to_owned())]);
            let checked = check_names_owner(&conditions, issuer);
            assert_eq!(checked.is_ok(), is_accepted, "{issuer} {name}={value}");
        }
    }
}
