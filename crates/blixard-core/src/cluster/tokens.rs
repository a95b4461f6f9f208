//! Join tokens: creation, checks and revocation.

use super::clients::Token;
use super::refusal::ClusterRefusal;
use crate::limits::{self, TOKENS_MAX, check_limit};
use crate::{Answer, Outcome, Rejection, SecretHash, State, TokenId, UnixMs};

/// Time for which an unusable token is kept, in milliseconds, so that a node that presents it gets the reason why it
/// does not work.
const UNUSABLE_TOKEN_KEPT_MS: u64 = 24 * 60 * 60 * 1000;

impl Token {
    /// Returns true if the token has been unusable for so long that it can be removed. The state does not record when a
    /// token was revoked or used up, so the age of the token stands in for that.
    fn is_removable(&self, at: UnixMs) -> bool {
        let is_long_ago = |since: UnixMs| at.since_ms(since) > UNUSABLE_TOKEN_KEPT_MS;
        let is_unusable = self.revoked || self.uses_left == Some(0);
        (is_unusable && is_long_ago(self.created_at)) || self.expires_at.is_some_and(is_long_ago)
    }
}

pub(crate) fn create_token(state: &mut State, token: &Token, at: UnixMs) -> Outcome {
    limits::token(token, at)?;
    if state.tokens.contains_key(&token.id) {
        return Err(ClusterRefusal::TokenIdTaken { token: token.id }.into());
    }
    let kept = state
        .tokens
        .values()
        .filter(|known| !known.is_removable(at))
        .count();
    check_limit(kept, TOKENS_MAX, "join tokens")?;
    state.tokens.retain(|_, known| !known.is_removable(at));
    state.tokens.insert(
        token.id,
        Token {
            created_at: at,
            revoked: false,
            ..token.clone()
        },
    );
    Ok(Answer::Done)
}

pub(crate) fn revoke_token(state: &mut State, id: TokenId) -> Outcome {
    state
        .tokens
        .get_mut(&id)
        .ok_or(Rejection::UnknownToken(id))?
        .revoked = true;
    Ok(Answer::Done)
}

/// Checks that the presented token admits a node at the time `at`. The secret is checked first, so that a token's
/// id alone does not reveal the token's state.
pub(crate) fn check_token(
    state: &State,
    presented: Option<&(TokenId, SecretHash)>,
    at: UnixMs,
) -> Result<(), Rejection> {
    let (id, secret_hash) = presented.ok_or(Rejection::TokenMissing)?;
    let token = state.tokens.get(id).ok_or(Rejection::UnknownToken(*id))?;
    if token.secret_hash != *secret_hash {
        return Err(Rejection::WrongSecret);
    }
    if token.revoked {
        return Err(Rejection::TokenRevoked);
    }
    if token.expires_at.is_some_and(|expires_at| expires_at <= at) {
        return Err(Rejection::TokenExpired);
    }
    if token.uses_left == Some(0) {
        return Err(Rejection::TokenUsedUp);
    }
    Ok(())
}
