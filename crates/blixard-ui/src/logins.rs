//! One-time tokens, the sessions for which browsers exchange them, and the limit on failed logins.
//!
//! All of it is in memory, and found by the hash of its secret, so that the time of a search reveals nothing.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use blixard_core::EndpointId;
use data_encoding::HEXLOWER;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore};
use tokio_util::sync::CancellationToken;

/// Length of each secret: too long to guess, and short enough for a link on one line.
const SECRET_BYTES: usize = 20;
/// Most tokens, and most sessions, of one user. A further one replaces the oldest.
const PER_USER_MAX: usize = 16;
/// Most streams of a session. A tab has up to five.
const SOCKETS_MAX: usize = 128;
/// Failed logins after which an address is refused, and the time for which they count.
const FAILURES_MAX: u32 = 10;
pub(crate) const FAILURES_COUNT_FOR: Duration = Duration::from_secs(60);
/// Most addresses whose failures are counted one by one. Further ones share one count.
const ADDRESSES_MAX: usize = 4096;

/// Reason why a request is not served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refusal {
    Host,
    Origin,
    Token,
    Session,
    TooManyFailures,
    NoRandomness,
}

/// Logins of one dashboard. Cheap to clone.
#[derive(Clone, Default)]
pub struct Logins {
    inner: Arc<Inner>,
}

#[derive(Default)]
struct Inner {
    state: Mutex<State>,
    used: Notify,
}

#[derive(Default)]
struct State {
    tokens: HashMap<blake3::Hash, Token>,
    sessions: HashMap<blake3::Hash, Arc<Session>>,
    /// Time of the first failure that counts, and the number of failures.
    failures: HashMap<Option<IpAddr>, (Instant, u32)>,
}

struct Token {
    user: EndpointId,
    created: Instant,
    valid_for: Duration,
}

/// Browser that has logged in.
pub(crate) struct Session {
    pub(crate) user: EndpointId,
    csrf: blake3::Hash,
    created: Instant,
    /// Cancelled to end the session and its streams.
    pub(crate) ended: CancellationToken,
    pub(crate) sockets: Arc<Semaphore>,
}

/// Secrets with which a browser proves its session.
pub(crate) struct Secrets {
    pub(crate) cookie: String,
    pub(crate) csrf: String,
}

fn secret() -> anyhow::Result<String> {
    let mut bytes = [0; SECRET_BYTES];
    getrandom::fill(&mut bytes).context("generate a secret")?;
    Ok(HEXLOWER.encode(&bytes))
}

fn hash(secret: &str) -> blake3::Hash {
    blake3::hash(secret.as_bytes())
}

/// Returns the key of the oldest of a user's entries, if there is no room for another one.
fn displaced(entries: impl Iterator<Item = (Instant, blake3::Hash)>) -> Option<blake3::Hash> {
    let entries: Vec<_> = entries.collect();
    entries
        .iter()
        .min_by_key(|(created, _)| *created)
        .filter(|_| entries.len() >= PER_USER_MAX)
        .map(|(_, key)| *key)
}

impl Logins {
    fn state(&self) -> MutexGuard<'_, State> {
        self.inner.state.lock()
    }

    /// Returns a link that logs one browser in as `user`, to the dashboard at `url`.
    ///
    /// # Errors
    /// When the system has no random numbers.
    pub fn link(&self, url: &str, user: EndpointId, valid_for: Duration) -> anyhow::Result<String> {
        let token = secret()?;
        let mut state = self.state();
        state
            .tokens
            .retain(|_, token| token.created.elapsed() < token.valid_for);
        let own = state.tokens.iter().filter(|(_, token)| token.user == user);
        if let Some(oldest) = displaced(own.map(|(key, token)| (token.created, *key))) {
            state.tokens.remove(&oldest);
        }
        state.tokens.insert(
            hash(&token),
            Token {
                user,
                created: Instant::now(),
                valid_for,
            },
        );
        // Browsers send the fragment of a link to no server, and put it into no `Referer`.
        Ok(format!("{}/#token={token}", url.trim_end_matches('/')))
    }

    /// Waits until a link has been used since the last call.
    pub async fn used(&self) {
        self.inner.used.notified().await;
    }

    /// Ends all sessions and their streams.
    pub fn end_sessions(&self) {
        self.state()
            .sessions
            .drain()
            .for_each(|(_, session)| session.ended.cancel());
    }

    /// Exchanges a token for a session.
    pub(crate) fn log_in(
        &self,
        token: &str,
        from: IpAddr,
        now: Instant,
    ) -> Result<(Arc<Session>, Secrets), Refusal> {
        let secrets = secret().and_then(|cookie| {
            Ok(Secrets {
                cookie,
                csrf: secret()?,
            })
        });
        let secrets = secrets.map_err(|_| Refusal::NoRandomness)?;
        let mut state = self.state();
        state
            .failures
            .retain(|_, (first, _)| now.duration_since(*first) < FAILURES_COUNT_FOR);
        let has_room =
            state.failures.len() < ADDRESSES_MAX || state.failures.contains_key(&Some(from));
        let counted = has_room.then_some(from);
        if state
            .failures
            .get(&counted)
            .is_some_and(|(_, count)| *count >= FAILURES_MAX)
        {
            return Err(Refusal::TooManyFailures);
        }
        let is_valid = |token: &Token| now.duration_since(token.created) < token.valid_for;
        let Some(Token { user, .. }) = state.tokens.remove(&hash(token)).filter(is_valid) else {
            state.failures.entry(counted).or_insert((now, 0)).1 += 1;
            return Err(Refusal::Token);
        };
        state
            .sessions
            .retain(|_, session| !session.ended.is_cancelled());
        let own = state
            .sessions
            .iter()
            .filter(|(_, session)| session.user == user);
        let oldest = displaced(own.map(|(key, session)| (session.created, *key)));
        if let Some(oldest) = oldest.and_then(|oldest| state.sessions.remove(&oldest)) {
            oldest.ended.cancel();
        }
        let ended = CancellationToken::new();
        let sockets = Arc::new(Semaphore::new(SOCKETS_MAX));
        let session = Arc::new(Session {
            user,
            csrf: hash(&secrets.csrf),
            created: now,
            ended,
            sockets,
        });
        state
            .sessions
            .insert(hash(&secrets.cookie), session.clone());
        self.inner.used.notify_one();
        Ok((session, secrets))
    }

    /// Returns the session with these secrets, unless it has ended.
    pub(crate) fn session(&self, cookie: &str, csrf: &str) -> Option<Arc<Session>> {
        let session = self.state().sessions.get(&hash(cookie)).cloned();
        session.filter(|session| session.csrf == hash(csrf) && !session.ended.is_cancelled())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn token(logins: &Logins, user: u8) -> String {
        logins
            .link("", EndpointId([user; 32]), HOUR)
            .unwrap()
            .strip_prefix("/#token=")
            .unwrap()
            .to_owned()
    }

    #[test]
    fn failures_block_one_address_for_a_minute_and_tokens_expire() {
        let logins = Logins::default();
        let [one, other, late] = [(); 3].map(|()| token(&logins, 1));
        let now = Instant::now();
        let refusal =
            |token: &str, host: u8, at| logins.log_in(token, [192, 0, 2, host].into(), at).err();
        assert_eq!(
            [(); 10].map(|()| refusal("guess", 1, now)),
            [Some(Refusal::Token); 10]
        );
        assert_eq!(
            refusal(&one, 1, now + Duration::from_secs(59)),
            Some(Refusal::TooManyFailures)
        );
        assert_eq!(refusal(&other, 2, now), None);
        assert_eq!(refusal(&one, 1, now + Duration::from_secs(60)), None);
        assert_eq!(refusal(&late, 1, now + HOUR), Some(Refusal::Token));
    }

    #[test]
    fn a_user_displaces_only_own_sessions() {
        let logins = Logins::default();
        let mut at = Instant::now();
        let mut log_in = |user| {
            at += Duration::from_millis(1);
            logins
                .log_in(&token(&logins, user), [127, 0, 0, 1].into(), at)
                .unwrap()
                .1
        };
        let all: Vec<Secrets> = [2].into_iter().chain([1; 17]).map(&mut log_in).collect();
        let is_open = |secrets: &Secrets| logins.session(&secrets.cookie, &secrets.csrf).is_some();
        assert_eq!(
            all.iter().map(is_open).collect::<Vec<_>>(),
            [&[true, false][..], &[true; 16]].concat()
        );
        assert!(
            logins.session(&all[0].cookie, &all[2].csrf).is_none(),
            "the token belongs to another session"
        );
    }
}
