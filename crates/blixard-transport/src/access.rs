//! Access control by key and protocol. It takes place right after the handshake, before any byte of the protocol is
//! read.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use blixard_core::{ClientRole, EndpointId, Rights, RoleGrant, UnixMs};
use parking_lot::RwLock;
use tokio::sync::{mpsc, oneshot, watch};

use super::Protocol;
use blixard_runtime::clock;

/// Code that closes a connection without access.
pub const REFUSED: u32 = 403;
/// Longest sleep while a grant is due to expire. It is limited because the wall clock may be changed meanwhile.
const CLOCK_CHECK_MS: u64 = 10_000;
/// Longest time for which a `KeyLookup` delays a refusal. In a cluster of 1,000 members, a Raft learner gets new
/// entries about once a second.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Most lookups that the owner of the list has not received yet. Further keys are refused without one.
const LOOKUPS_QUEUED_MAX: usize = 256;

/// Request to update the access list for a key that the list is about to refuse. The handshake waits until this value
/// is dropped.
#[doc(hidden)]
#[derive(Debug)]
pub struct KeyLookup {
    /// Key that has connected.
    pub key: EndpointId,
    /// Protocol that the key has asked for.
    pub protocol: Protocol,
    done: oneshot::Sender<()>,
}

impl KeyLookup {
    /// Waits until the handshake no longer waits for this lookup.
    pub async fn timed_out(&mut self) {
        self.done.closed().await;
    }
}

/// The keys that may connect. Clones share it. A change applies to new connections, and ends open ones that are no
/// longer allowed.
#[derive(Debug, Clone, Default)]
pub struct AccessList {
    keys: Arc<RwLock<Keys>>,
    /// Counts the changes, so that open connections can be checked again.
    changes: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Keys {
    members: HashSet<EndpointId>,
    group: HashSet<EndpointId>,
    clients: HashMap<EndpointId, Vec<RoleGrant>>,
    /// Relay passes of nodes that have a ticket and are about to join, each with its expiry. See `relay::pass`.
    passes: HashMap<String, Option<UnixMs>>,
    /// Queue of the task that looks up missing keys, if there is one.
    lookups: Option<mpsc::Sender<KeyLookup>>,
}

impl Keys {
    /// Keys of members, of nodes that Raft still counts, and of clients.
    fn known(&self) -> impl Iterator<Item = &EndpointId> {
        self.members
            .iter()
            .chain(&self.group)
            .chain(self.clients.keys())
    }
}

impl AccessList {
    /// Replaces the members.
    pub fn set_members(&self, members: impl IntoIterator<Item = EndpointId>) {
        self.keys.write().members = members.into_iter().collect();
        self.changes.send_modify(|changes| *changes += 1);
    }

    /// Adds members that another member confirmed, before the replicated state names them.
    pub fn add_members(&self, members: impl IntoIterator<Item = EndpointId>) {
        self.keys.write().members.extend(members);
    }

    /// Replaces the members of the Raft group. A node that was removed from the cluster may use the Raft protocol
    /// until it is out of the group: if it leads, it has to remove itself.
    pub fn set_group(&self, group: impl IntoIterator<Item = EndpointId>) {
        self.keys.write().group = group.into_iter().collect();
        self.changes.send_modify(|changes| *changes += 1);
    }

    /// Replaces the clients that may use the control API, and their roles.
    pub fn set_clients(&self, clients: impl IntoIterator<Item = (EndpointId, ClientRole)>) {
        let grants = clients
            .into_iter()
            .map(|(key, role)| (key, vec![RoleGrant::new(role, None, None)]));
        self.set_grants(grants);
    }

    /// Replaces the clients and all their grants. This node's clock ends a grant, so that needs no leader.
    pub fn set_grants(&self, clients: impl IntoIterator<Item = (EndpointId, Vec<RoleGrant>)>) {
        self.keys.write().clients = clients.into_iter().collect();
        self.changes.send_modify(|changes| *changes += 1);
    }

    /// Replaces the grants of one key. Without grants, the key is no longer a client.
    #[doc(hidden)]
    pub fn set_grants_of(&self, key: EndpointId, grants: Vec<RoleGrant>) {
        let mut keys = self.keys.write();
        let earlier = if grants.is_empty() {
            keys.clients.remove(&key)
        } else {
            keys.clients.insert(key, grants.clone())
        };
        drop(keys);

        // A notification wakes every open connection, so it is sent only if the grants of a known key have changed. A
        // new key has no open connections, and an unknown key must not be able to cause that work.
        if earlier.is_some_and(|earlier| earlier != grants) {
            self.changes.send_modify(|changes| *changes += 1);
        }
    }

    /// Returns the keys that are about to be refused at a handshake, so that the caller can add those that the list
    /// lacks by mistake. An earlier receiver gets no further keys.
    #[doc(hidden)]
    pub fn lookups(&self) -> mpsc::Receiver<KeyLookup> {
        let (sender, receiver) = mpsc::channel(LOOKUPS_QUEUED_MAX);
        let mut keys = self.keys.write();
        keys.lookups = Some(sender);
        receiver
    }

    /// Like [`Self::refuse`], but has a key looked up before it is refused.
    pub(super) async fn refuse_after_lookup(
        &self,
        key: &EndpointId,
        alpn: &[u8],
    ) -> Option<&'static str> {
        self.refuse(key, alpn)?;
        if let Some(done) = self.request_lookup(*key, alpn) {
            // The list decides, also after a lookup that took too long.
            let _ = tokio::time::timeout(LOOKUP_TIMEOUT, done).await;
        }
        self.refuse(key, alpn)
    }

    /// Queues a lookup, and returns a channel that closes at its end. Returns `None` if no task takes the lookup.
    fn request_lookup(&self, key: EndpointId, alpn: &[u8]) -> Option<oneshot::Receiver<()>> {
        let (done, ended) = oneshot::channel();
        let lookup = KeyLookup {
            key,
            protocol: Protocol::of_alpn(alpn)?,
            done,
        };
        let keys = self.keys.read();
        keys.lookups.as_ref()?.try_send(lookup).ok()?;
        Some(ended)
    }

    /// Replaces the relay passes and their expiry.
    pub fn set_passes(&self, passes: impl IntoIterator<Item = (String, Option<UnixMs>)>) {
        self.keys.write().passes = passes.into_iter().collect();
        self.changes.send_modify(|changes| *changes += 1);
    }

    /// Notifies when access rights may have changed.
    pub(super) fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Returns the reason why a key may not use this cluster's relays, if there is one. A joining node needs a pass.
    pub(super) fn refuse_relaying(
        &self,
        key: &EndpointId,
        pass: Option<&str>,
    ) -> Option<&'static str> {
        let keys = self.keys.read();
        if keys.known().any(|known| known == key) {
            return None;
        }
        let Some(pass) = pass else {
            return Some("the relay's cluster does not know this key");
        };
        let is_valid = keys
            .passes
            .get(pass)
            .is_some_and(|end| end.is_none_or(|end| end > clock::now()));
        if is_valid {
            return None;
        }
        Some("the relay's cluster does not accept this ticket: it is invalid or has expired")
    }

    /// Returns everything that may use this cluster's relays: the known keys, and the passes with their expiry.
    pub fn relayed(&self) -> (Vec<EndpointId>, Vec<(String, Option<UnixMs>)>) {
        let keys = self.keys.read();
        let known: HashSet<EndpointId> = keys.known().copied().collect();
        (
            known.into_iter().collect(),
            keys.passes
                .iter()
                .map(|(pass, end)| (pass.clone(), *end))
                .collect(),
        )
    }

    /// Returns true for the key of a member.
    pub fn is_member(&self, key: &EndpointId) -> bool {
        self.keys.read().members.contains(key)
    }

    /// Keys of all members.
    pub(super) fn members(&self) -> HashSet<EndpointId> {
        self.keys.read().members.clone()
    }

    /// Returns the grants of a client's key, also those that have ended.
    fn grants(&self, key: &EndpointId) -> Vec<RoleGrant> {
        let keys = self.keys.read();
        keys.clients.get(key).cloned().unwrap_or_default()
    }

    /// Waits until a key may use the control API.
    pub async fn client_admitted(&self, key: &EndpointId) {
        let is_admitted = |_: &u64| self.refuse(key, Protocol::Api.alpn()).is_none();
        // This list has the sender, so the channel stays open.
        let _ = self.changes.subscribe().wait_for(is_admitted).await;
    }

    /// Returns the reason why a key may not use a protocol, if there is one.
    pub(super) fn refuse(&self, key: &EndpointId, alpn: &[u8]) -> Option<&'static str> {
        match Protocol::of_alpn(alpn) {
            // These protocols check a secret themselves.
            Some(
                Protocol::Join
                | Protocol::Login
                | Protocol::Share
                | Protocol::SharedDocuments
                | Protocol::Published,
            ) => None,
            Some(Protocol::Raft) if self.keys.read().group.contains(key) => None,
            Some(
                Protocol::Raft
                | Protocol::Peer
                | Protocol::Hop
                | Protocol::Blobs
                | Protocol::Documents
                | Protocol::Values
                | Protocol::Replicas
                | Protocol::Guests,
            ) => {
                if self.is_member(key) {
                    None
                } else {
                    Some("this key is not a member of the cluster")
                }
            }
            Some(Protocol::Api) => match &self.grants(key)[..] {
                [] => Some("this client key is not known to the cluster"),
                grants if grants.iter().any(|grant| grant.holds_at(clock::now())) => None,
                _ => Some("the role of this client key has expired"),
            },
            None => Some("unknown protocol"),
        }
    }

    /// Waits until a client is revoked or gets a lower role, and returns the reason.
    pub async fn client_revoked(&self, key: &EndpointId) -> &'static str {
        self.revoked(key, Protocol::Api.alpn()).await
    }

    /// Waits until an open connection is no longer allowed, and returns the reason. A client whose role was lowered
    /// has to connect again: its open streams, such as a console, may need the higher role.
    pub(super) async fn revoked(&self, key: &EndpointId, alpn: &[u8]) -> &'static str {
        let mut changes = self.changes.subscribe();
        let is_client = Protocol::of_alpn(alpn) == Some(Protocol::Api);
        let mut had = Rights::default();
        loop {
            changes.borrow_and_update();
            if let Some(reason) = self.refuse(key, alpn) {
                return reason;
            }
            let mut next_end = None;
            let now = clock::now();
            if is_client {
                let grants = self.grants(key);
                let has = Rights::of(&grants, now);
                if !has.include(&had) {
                    return "the role of this client key was lowered, or has expired";
                }
                // The last grant has expired since the call of `refuse` above. The next round of the loop returns the
                // reason.
                if has.highest().is_none() {
                    continue;
                }
                had = has;
                let ends = grants.iter().filter_map(|grant| grant.expires_at);
                next_end = ends.filter(|end| *end > now).min();
            }

            let wait_ms = next_end.map_or(0, |end| end.since_ms(now).min(CLOCK_CHECK_MS));
            tokio::select! {
                // This list has the sender, so the channel stays open.
                _ = changes.changed() => {}
                () = tokio::time::sleep(Duration::from_millis(wait_ms)), if next_end.is_some() => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn removing_a_member_revokes_its_connections() {
        let member = EndpointId([1; 32]);
        let access = AccessList::default();
        access.set_members([member]);
        let alpn = Protocol::Raft.alpn();
        let (_, reason) = tokio::join!(
            async { access.set_members([]) },
            access.revoked(&member, alpn)
        );
        assert!(reason.contains("not a member"));
    }

    #[tokio::test]
    async fn lowering_a_role_revokes_connections_and_raising_it_does_not() {
        let client = EndpointId([2; 32]);
        let access = AccessList::default();
        access.set_clients([(client, ClientRole::Viewer)]);
        let mut revoked = std::pin::pin!(access.revoked(&client, Protocol::Api.alpn()));
        assert!(futures::poll!(&mut revoked).is_pending());
        access.set_clients([(client, ClientRole::Operator)]);
        assert!(futures::poll!(&mut revoked).is_pending());
        access.set_clients([(client, ClientRole::Viewer)]);
        assert!(revoked.await.contains("lowered"));
    }

    #[tokio::test]
    async fn a_grant_that_ends_revokes_connections_without_a_change_of_the_list() {
        let client = EndpointId([2; 32]);
        let access = AccessList::default();
        let grant =
            |project: &str, end| RoleGrant::new(ClientRole::Operator, project.parse().ok(), end);
        let mut revoked = std::pin::pin!(access.client_revoked(&client));
        access.set_grants([(client, vec![grant("shop", None), grant("lab", None)])]);
        assert!(futures::poll!(&mut revoked).is_pending());
        let soon = Some(clock::now().plus_ms(200));
        access.set_grants([(client, vec![grant("shop", soon), grant("lab", None)])]);
        assert!(revoked.await.contains("expired"));
        assert_eq!(access.refuse(&client, Protocol::Api.alpn()), None);

        access.set_grants([(client, vec![grant("shop", soon)])]);
        let refusal = access.refuse(&client, Protocol::Api.alpn());
        assert_eq!(refusal, Some("the role of this client key has expired"));
    }

    #[test]
    fn relays_admit_known_keys_and_valid_passes() {
        let member = EndpointId([1; 32]);
        let client = EndpointId([2; 32]);
        let unknown_key = EndpointId([3; 32]);
        let access = AccessList::default();
        access.set_members([member]);
        access.set_clients([(client, ClientRole::Viewer)]);
        access.set_passes([
            ("good".to_owned(), None),
            ("over".to_owned(), Some(UnixMs(1))),
        ]);
        let relayed = |key, pass| access.refuse_relaying(key, pass).is_none();
        assert!(relayed(&member, None) && relayed(&client, None) && !relayed(&unknown_key, None));
        assert!(
            relayed(&unknown_key, Some("good"))
                && !relayed(&unknown_key, Some("over"))
                && !relayed(&unknown_key, Some(""))
        );
        access.set_passes([]);
        assert!(!relayed(&unknown_key, Some("good")));
    }

    #[test]
    fn a_removed_node_may_use_raft_until_it_has_left_the_group() {
        let removed = EndpointId([1; 32]);
        let access = AccessList::default();
        access.set_group([removed]);
        assert!(access.refuse(&removed, Protocol::Raft.alpn()).is_none());
        assert!(access.refuse(&removed, Protocol::Peer.alpn()).is_some());
        access.set_group([]);
        assert!(access.refuse(&removed, Protocol::Raft.alpn()).is_some());
    }

    #[test]
    fn unknown_keys_may_use_only_protocols_that_check_a_secret() {
        let member = EndpointId([1; 32]);
        let client = EndpointId([2; 32]);
        let unknown_key = EndpointId([3; 32]);
        let access = AccessList::default();
        access.set_members([member]);
        access.set_clients([(client, ClientRole::Viewer)]);
        let allowed =
            |key: &EndpointId, protocol: Protocol| access.refuse(key, protocol.alpn()).is_none();
        let for_members = [
            Protocol::Raft,
            Protocol::Peer,
            Protocol::Hop,
            Protocol::Blobs,
            Protocol::Documents,
            Protocol::Values,
            Protocol::Replicas,
            Protocol::Guests,
        ];
        for protocol in for_members {
            assert!(
                allowed(&member, protocol)
                    && !allowed(&client, protocol)
                    && !allowed(&unknown_key, protocol)
            );
        }
        assert!(allowed(&client, Protocol::Api) && !allowed(&unknown_key, Protocol::Api));
        assert!(
            !allowed(&member, Protocol::Api),
            "a node key gives no access to the control API"
        );
        for protocol in [
            Protocol::Join,
            Protocol::Share,
            Protocol::SharedDocuments,
            Protocol::Published,
        ] {
            assert!(allowed(&unknown_key, protocol));
        }
        assert!(access.refuse(&member, b"other/1").is_some());
    }
}
