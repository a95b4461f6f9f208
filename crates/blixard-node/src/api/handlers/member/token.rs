//! Requests about join tokens.

use axum::extract::State;
use blixard_core::{Change, Token, TokenId, UnixMs};

use crate::api::faults::MemberFault;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, RequestContext};
use crate::api::messages::response::Json;
use crate::api::state::Server;
use blixard_api::{CreateToken, CreatedToken, Fault, TokenView};
use blixard_runtime::clock;
use blixard_transport::{Ticket, TicketSecret};

/// Most nodes that a ticket names. Each of them can admit a joining node.
const TICKET_PEERS_MAX: usize = 8;

fn view(token: &Token, now: UnixMs) -> TokenView {
    let state = if token.revoked {
        "revoked"
    } else if token.expires_at.is_some_and(|at| at <= now) {
        "expired"
    } else if token.uses_left == Some(0) {
        "used up"
    } else {
        "valid"
    };
    TokenView {
        id: token.id,
        state: state.into(),
        uses_left: token.uses_left,
        expires_at: token.expires_at,
        created_at: token.created_at,
    }
}

/// Creates a token, and the secret that only its ticket contains.
pub(crate) fn new_token(
    ttl_ms: Option<u64>,
    uses: Option<u32>,
) -> anyhow::Result<(Token, TicketSecret)> {
    let mut secret = TicketSecret {
        token: TokenId([0; 8]),
        secret: [0; 32],
    };
    getrandom::fill(&mut secret.token.0)?;
    getrandom::fill(&mut secret.secret)?;
    let now = clock::now();
    let token = Token {
        id: secret.token,
        secret_hash: secret.hash(),
        uses_left: uses,
        expires_at: ttl_ms.map(|ttl_ms| now.plus_ms(ttl_ms)),
        revoked: false,
        created_at: now,
    };
    Ok((token, secret))
}

pub(crate) async fn create(
    State(server): State<Server>,
    Body(context, request): Body<CreateToken>,
) -> Result<Json<CreatedToken>, Fault> {
    if request.uses == Some(0) || request.ttl_ms == Some(0) {
        return Err(MemberFault::UselessToken.into());
    }
    let (token, secret) = new_token(request.ttl_ms, request.uses)?;
    let view = view(&token, clock::now());
    server.change(context, Change::CreateToken(token)).await?;
    if !server
        .inner
        .raft
        .read(|state| state.tokens.contains_key(&view.id))
    {
        // This is a retry. The first try created the token, and its secret was lost with the response.
        return Err(MemberFault::TicketLost.into());
    }
    let cluster = server.inner.raft.read(|state| state.cluster);
    let cluster =
        cluster.ok_or_else(|| Fault::not_found("this host is not part of a cluster yet"))?;
    let peers = server.addresses(TICKET_PEERS_MAX);
    let ticket = Ticket {
        cluster,
        peers,
        secret: Some(secret),
    }
    .to_string();
    Ok(Json(CreatedToken {
        ticket,
        token: view,
    }))
}

pub(crate) async fn list(State(server): State<Server>) -> Result<Json<Vec<TokenView>>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let now = clock::now();
    Ok(Json(server.inner.raft.read(|state| {
        state
            .tokens
            .values()
            .map(|token| view(token, now))
            .collect()
    })))
}

pub(crate) async fn revoke(
    State(server): State<Server>,
    context: RequestContext,
    Path(token): Path<TokenId>,
) -> Result<Json<()>, Fault> {
    server.change(context, Change::RevokeToken(token)).await?;
    Ok(Json(()))
}
