//! Search for the best route to a member: a node asks its helpers whether they reach the member, and they may ask
//! theirs.

use std::time::Duration;

use blixard_core::EndpointId;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use iroh::Endpoint;
use tokio::time::{Instant, timeout_at};

use super::Hops;
use super::links::direct_round_trip;
use super::wire::{self, ASKED_MAX, ReachResponse, Reached, Request};
use blixard_runtime::backoff;

/// Maximum number of helpers that are asked at the same time.
const HELPERS_MAX: usize = 8;
/// Time limit for the answer of a helper that asks no others. It may have to dial the member first.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which further answers are awaited after the first route.
const OTHERS_TIMEOUT: Duration = Duration::from_millis(150);

impl Hops {
    /// Returns the routes to a member that helpers know, the fastest first. If no helper reaches the member directly, a
    /// second round lets the helpers ask other members, up to `further` levels deep. They skip the members in `asked`
    /// and those that have answered the first round.
    pub(super) async fn find_routes(
        &self,
        endpoint: &Endpoint,
        target: EndpointId,
        asked: &[EndpointId],
        further: u8,
    ) -> Vec<Reached> {
        let own = EndpointId(*endpoint.id().as_bytes());
        let asked = [&[own][..], asked].concat();
        let (found, answered) = self
            .ask_all(endpoint, &self.helpers(target, &asked), target, &asked, 0)
            .await;
        if !found.is_empty() || further == 0 {
            return found;
        }
        let asked = [&asked[..], &answered].concat();
        self.ask_all(endpoint, &answered, target, &asked, further)
            .await
            .0
    }

    /// Asks these helpers for a route to a member. Returns the routes, the fastest first, and the helpers that
    /// answered.
    async fn ask_all(
        &self,
        endpoint: &Endpoint,
        helpers: &[EndpointId],
        target: EndpointId,
        asked: &[EndpointId],
        further: u8,
    ) -> (Vec<Reached>, Vec<EndpointId>) {
        let request = &Request::Reach {
            target,
            asked: asked.iter().take(ASKED_MAX).copied().collect(),
            further,
        };
        let mut answers: FuturesUnordered<_> = helpers
            .iter()
            .map(|&helper| async move { (helper, self.ask(endpoint, helper, request).await) })
            .collect();

        // A helper that asks others does so in two rounds, so each further level doubles the time.
        let mut deadline = Instant::now() + ANSWER_TIMEOUT * (1 << further);
        let mut found = vec![];
        let mut answered = vec![];
        while let Ok(Some((helper, answer))) = timeout_at(deadline, answers.next()).await {
            match answer {
                Ok(reached) => {
                    answered.push(helper);
                    if let Some(reached) = reached {
                        deadline = deadline.min(Instant::now() + OTHERS_TIMEOUT);
                        found.push(reached);
                    }
                }
                Err(error) => tracing::debug!(
                    error = format!("{error:#}"),
                    "a helper did not answer a route request"
                ),
            }
        }
        found.sort_by_key(|reached| reached.round_trip_us);
        (found, answered)
    }

    /// Selects the helpers to ask for a member: first the connected ones, the nearest first, then any others.
    fn helpers(&self, target: EndpointId, asked: &[EndpointId]) -> Vec<EndpointId> {
        let Some(transport) = self.transport() else {
            return vec![];
        };
        let own = EndpointId(*transport.endpoint.id().as_bytes());
        let mut members: Vec<EndpointId> = transport.access.members().into_iter().collect();
        members.retain(|member| *member != own && *member != target && !asked.contains(member));
        // The others are in random order, so that each is asked at some time.
        members.sort_by_cached_key(|member| {
            (
                self.reaches(*member).unwrap_or(Duration::MAX),
                backoff::random_byte(),
            )
        });
        members.truncate(HELPERS_MAX);
        members
    }

    /// Asks a helper for a route to a member, and adds the link to the helper to the answer.
    async fn ask(
        &self,
        endpoint: &Endpoint,
        helper: EndpointId,
        request: &Request,
    ) -> anyhow::Result<Option<Reached>> {
        let link = self.shared.links.get(endpoint, helper).await?;
        let (mut send, mut recv) = link.connection.open_bi().await?;
        wire::write(&mut send, request).await?;
        send.finish()?;
        let ReachResponse(answer) = ReachResponse::decode(&wire::read(&mut recv).await?)?;
        Ok(answer.map(|mut reached| {
            reached.through.insert(0, helper);
            reached.round_trip_us = reached
                .round_trip_us
                .saturating_add(microseconds(link.round_trip()));
            reached
        }))
    }

    /// Answers the question of another member whether this node reaches `target`.
    pub(super) async fn answer(
        &self,
        endpoint: &Endpoint,
        target: EndpointId,
        asked: &[EndpointId],
        further: u8,
    ) -> Option<Reached> {
        if !self.shared.limiter.is_enabled() || !self.transport()?.access.is_member(&target) {
            return None;
        }
        let direct = match self.reaches(target) {
            Some(round_trip) => Some(round_trip),
            None => self
                .shared
                .links
                .get(endpoint, target)
                .await
                .ok()
                .map(|link| link.round_trip()),
        };
        match direct {
            Some(round_trip) => Some(Reached {
                through: vec![],
                round_trip_us: microseconds(round_trip),
            }),
            None => self
                .find_routes(endpoint, target, asked, further.checked_sub(1)?)
                .await
                .into_iter()
                .next(),
        }
    }

    /// Returns the round trip to a member that is connected directly or through a relay.
    fn reaches(&self, member: EndpointId) -> Option<Duration> {
        self.transport()?
            .monitor
            .with(member)
            .iter()
            .filter_map(direct_round_trip)
            .min()
    }
}

fn microseconds(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
